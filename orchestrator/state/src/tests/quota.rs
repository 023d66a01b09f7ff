//! Every way in which a namespace's storage grows.

use serde_json::{Value, json};

use super::resource::{apply, drive, vm};
use crate::*;

/// The namespace `lab` has 14 GiB, and the image `os` has a disk of 10 GiB.
fn cluster() -> State {
    let mut state = State::default();
    apply(&mut state, json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 64, "memory_mb": 65536}, "schema": SCHEMA}})).unwrap();
    apply(
        &mut state,
        json!({"tenancy": {"put_namespace": {"name": "lab", "quota": {"storage_mb": 14 << 10}}}}),
    )
    .unwrap();
    import(&mut state, "v1");
    state
}

fn import(state: &mut State, id: &str) {
    let parts = json!({"disk": {"size_bytes": 10_u64 << 30, "sha256": ""}});
    let image = json!({"id": id, "name": "lab__os", "version": 0, "is_ready": false, "created_ms": 0, "command_line": "", "parts": parts});
    apply(state, json!({"image": {"add": image}})).unwrap();
    apply(state, json!({"image": {"ready": {"id": id}}})).unwrap();
}

fn create(name: &str, from: &str) -> Value {
    json!({"create": {"spec": {"name": name, "memory_mb": 5000, "disks": [{"name": name, "from": from}]}}})
}

fn lock(name: &str) -> Value {
    json!({"volume": {"lock": {"name": name, "node": 1, "token": "t", "access": "detached"}}})
}

fn exceeds(state: &mut State, command: Value) {
    let error = apply(state, command).unwrap_err();
    assert!(error.contains("of storage"), "{error}");
}

#[test]
fn forks_snapshots_images_and_memory_count() {
    let mut state = cluster();
    apply(&mut state, create("lab__a", "image:lab__os")).unwrap();
    drive(&mut state, "lab__a", "running", "running");
    assert_eq!(state.all_volumes()[0].size_gb, 10.0);
    let snapshot = |mb: Option<u64>| json!({"usage": {"snapshots": {"volume": "lab__a", "mb": {"s": mb}, "is_checked": true}}});
    let image = |mb| json!({"usage": {"image": {"id": "v1", "mb": mb}}});
    let idle = json!({"create": {"spec": {"name": "lab__b", "kernel": "/k", "memory_mb": 5000, "idle": {"after_s": 5}}}});
    let suspend = json!({"want": {"vm": "lab__a", "wanted": "suspended"}});
    for command in [
        create("lab__b", "lab__a"),
        snapshot(Some(5000)),
        image(5000),
        idle,
        suspend,
    ] {
        exceeds(&mut state, command);
    }
    apply(&mut state, snapshot(Some(3000))).unwrap();
    exceeds(&mut state, image(3000));
    apply(&mut state, snapshot(None)).unwrap();
    apply(&mut state, image(3000)).unwrap();
}

#[test]
fn concurrent_volumes_share_the_quota() {
    let mut state = cluster();
    let reserve = |name| json!({"usage": {"reserve": {"name": name, "size_gb": 8}}});
    for command in [lock("lab__a"), lock("lab__b"), reserve("lab__a")] {
        apply(&mut state, command).unwrap();
    }
    exceeds(&mut state, reserve("lab__b"));
}

#[test]
fn a_fork_counts_at_the_size_that_its_source_has_grown_to() {
    let mut state = cluster();
    let unlock = |size_gb| json!({"volume": {"unlock": {"name": "lab__v", "token": "t", "outcome": {"exists": {"size_gb": size_gb}}}}});
    let place = json!({"place": {"vm": "lab__a", "node": 1}});
    for command in [
        lock("lab__v"),
        unlock(1),
        create("lab__a", "lab__v"),
        lock("lab__v"),
        unlock(12),
        place,
    ] {
        apply(&mut state, command).unwrap();
    }
    let generation = vm(&state, "lab__a").placement.unwrap().generation;
    exceeds(
        &mut state,
        json!({"claim_disk": {"vm": "lab__a", "generation": generation, "disk": "lab__a", "is_claimed": true}}),
    );
}

#[test]
fn a_kept_disk_keeps_its_size_and_image_version() {
    let mut state = cluster();
    apply(&mut state, create("lab__a", "image:lab__os")).unwrap();
    drive(&mut state, "lab__a", "running", "running");
    apply(
        &mut state,
        json!({"delete_keeping_disks": {"vm": "lab__a"}}),
    )
    .unwrap();
    drive(&mut state, "lab__a", "deleted", "gone");
    import(&mut state, "v2");
    exceeds(&mut state, create("lab__b", "image:lab__os"));
    apply(&mut state, create("lab__a", "image:lab__os")).unwrap();
    let again = vm(&state, "lab__a");
    assert_eq!(
        (json!(again.images), again.made.len()),
        (json!({"lab__a": "v1"}), 1)
    );
}

#[test]
fn a_function_counts_at_its_largest_version_with_an_alias() {
    let mut state = cluster();
    apply(
        &mut state,
        json!({"tenancy": {"put_namespace": {"name": "lab", "quota": {"memory_mb": 512}}}}),
    )
    .unwrap();
    for (id, memory_mb, instances) in [(1, 512, 1), (2, 128, 4)] {
        let spec = json!({"name": "lab__f", "runtime": "nix", "handler": "default.nix", "memory_mb": memory_mb, "max_instances": instances});
        let version = json!({"id": format!("f{id}"), "number": id, "created_ms": 0, "platform": "p", "cpus": 1, "memory_mb": memory_mb, "timeout_s": 30, "digest": "d"});
        apply(
            &mut state,
            json!({"function": {"begin": {"name": "lab__f", "id": version["id"], "node": 1}}}),
        )
        .unwrap();
        let mut publish = |percent| {
            apply(
                &mut state,
                json!({"function": {"publish": {"spec": spec, "percent": percent, "version": version}}}),
            )
        };
        assert!(id == 1 || publish(50).unwrap_err().contains("of memory"));
        publish(100).unwrap();
    }
    let error = apply(
        &mut state,
        json!({"function": {"rollback": {"name": "lab__f"}}}),
    )
    .unwrap_err();
    assert!(error.contains("of memory"), "{error}");
    let function = state.functions.all.values().next().unwrap();
    assert_eq!(
        Vec::from_iter(
            function
                .versions
                .iter()
                .map(|it| state.has_quota_for(function, it))
        ),
        [false, true]
    );
}
