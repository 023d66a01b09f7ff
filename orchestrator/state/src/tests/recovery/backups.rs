//! The catalog of backups and the record of a run.

use serde_json::{Value, json};

use super::{Log, name};
use crate::{SCHEMA, State};

const DAYS: [&str; 3] = [
    "backup.all.20270101-030000",
    "backup.all.20270102-030000",
    "backup.all.20270103-030000",
];

/// The VM `old` has the disks `old` and `data`, and `all` is a policy with a second store.
fn cluster(schema: u32) -> Log {
    let mut log = Log {
        state: State::default(),
        at_ms: 1000,
    };
    log.apply(json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 64, "memory_mb": 65536}, "schema": schema}}));
    log.apply(json!({"define": {"vm": {"name": "old", "disks": [{"name": "old"}, {"name": "data"}]}, "how": "create"}}));
    log.apply(policy("/second"));
    log
}

fn policy(copy_to: &str) -> Value {
    json!({"operations": {"put_backup": {"name": "all", "schedule": "@daily", "keep": 1, "copy_to": copy_to}}})
}

fn backed_up(log: &Log, snapshot: &str) -> Value {
    let saved = log.state.save_vm(
        &log.state.vms[&name("old")],
        &[name("old"), name("data")],
        0,
    );
    json!({"archive": {"backed_up": {"snapshot": snapshot, "saved": saved}}})
}

fn forget(log: &mut Log, export: &str) {
    log.apply(json!({"archive": {"forget_backup": {"snapshot": DAYS[0], "export": export}}}));
}

fn listed(log: &Log) -> Vec<usize> {
    log.state
        .recovery_points()
        .iter()
        .map(|it| it.disks.len())
        .collect()
}

#[test]
fn a_backup_leaves_the_catalog_whole_with_any_of_its_disks() {
    for (schema, export, left) in [
        (SCHEMA, "old", vec![]),
        (SCHEMA, "data", vec![]),
        (12, "data", vec![1]),
    ] {
        let mut log = cluster(schema);
        log.apply(backed_up(&log, DAYS[0]));
        assert_eq!(listed(&log), [2]);
        forget(&mut log, export);
        assert_eq!(listed(&log), left);
    }
}

#[test]
fn a_backup_restores_under_a_new_name_whatever_its_disks_are_called() {
    for (schema, other) in [SCHEMA, 12]
        .into_iter()
        .flat_map(|it| [(it, "db-log".to_owned()), (it, "x".repeat(63))])
    {
        let mut log = cluster(schema);
        let disks = ["db", &other, "log"].map(name);
        let specs = disks.each_ref().map(|it| json!({"name": it}));
        let mounts = json!({"/a": other, "/b": "log"});
        log.apply(json!({"define": {"vm": {"name": "db", "disks": specs, "mounts": mounts}, "how": "create"}}));
        let saved = log.state.save_vm(&log.state.vms[&name("db")], &disks, 0);
        log.apply(json!({"archive": {"backed_up": {"snapshot": DAYS[0], "saved": saved}}}));
        let id = log.state.revision;
        let how = serde_json::from_value(json!({"name": "new"})).unwrap();
        let plan = log.state.plan_restore(id, &how, log.at_ms);
        // An older node refuses the command, so all nodes must.
        assert_eq!(log.restore(id, Some("new")).is_ok(), schema == SCHEMA);
        if schema == SCHEMA {
            let vm = log.state.vms[&name("new")].definition();
            let forks = log.state.forks_for(&plan.unwrap(), Some("s"));
            let forks = forks
                .iter()
                .map(|it| (&it.0.name, it.0.parent().unwrap().0));
            let names = Vec::from_iter(vm.spec.disks.iter().map(|it| &it.name));
            assert!(forks.eq(names.iter().copied().zip(["db", &other, "log"])));
            assert!(vm.settings.mounts.values().eq(names[1..].iter().copied()));
        } else {
            assert!(plan.is_err_and(|it| it.to_string().contains("upgrade all nodes")));
        }
    }
}

#[test]
fn a_backup_pins_its_other_disks_until_its_first_one_expires() {
    let mut log = cluster(SCHEMA);
    log.apply(backed_up(&log, DAYS[0]));
    let all = [
        "backup.all.mine",
        "backup.other.20260101-000000",
        DAYS[0],
        DAYS[2],
        DAYS[1],
    ];
    let expired = |log: &Log, disk| {
        log.state
            .expired_snapshots(&name(disk), all.map(str::to_owned).into(), &name("all"), 1)
    };
    assert_eq!(expired(&log, "old"), [DAYS[0], DAYS[2]]);
    assert_eq!(expired(&log, "data"), [DAYS[2]]);
    forget(&mut log, "old");
    assert_eq!(expired(&log, "data"), [DAYS[0], DAYS[2]]);
}

#[test]
fn a_backup_is_listed_once_and_only_while_its_vm_has_its_disks() {
    let mut log = cluster(SCHEMA);
    let (first, second) = (backed_up(&log, DAYS[0]), backed_up(&log, DAYS[1]));
    log.apply(first.clone());
    log.attempt(first).unwrap_err();
    log.apply(
        json!({"define": {"vm": {"name": "old", "disks": [{"name": "old"}]}, "how": "change"}}),
    );
    log.attempt(second).unwrap_err();
    assert_eq!(listed(&log), [2]);
}

#[test]
fn a_policy_has_one_run_at_a_time_which_finishes_once() {
    let mut log = cluster(SCHEMA);
    let begin = json!({"archive": {"run": {"begin": {"policy": "all", "snapshot": DAYS[0], "after": null}}}});
    log.apply(begin.clone());
    let id = log.state.revision;
    log.attempt(begin.clone()).unwrap_err();

    log.apply(backed_up(&log, DAYS[1]));
    assert_eq!(
        log.state
            .backed_up_disks(&name("old"), &name("all"), DAYS[0]),
        Some(2)
    );

    let result =
        json!({"started_ms": 1000, "handled": 0, "snapshots": 2, "copied_bytes": 0, "error": null});
    let finish = json!({"archive": {"run": {"finish": {"policy": "all", "id": id, "result": result, "is_counted": true, "is_copied": true, "left_out": []}}}});
    log.apply(finish.clone());
    log.attempt(finish).unwrap_err();
    // A former steward has not seen that result.
    log.attempt(begin).unwrap_err();
}

#[test]
fn only_a_new_second_store_keeps_deleted_data_by_default() {
    let days = |log: &Log| {
        log.state
            .archive
            .keep_deleted_days
            .get(&name("all"))
            .copied()
    };
    let mut log = cluster(12);
    log.apply(json!({"join": {"node": 1, "name": "n1", "resources": {"cpus": 64, "memory_mb": 65536}, "schema": SCHEMA}}));
    log.apply(policy("/second"));
    assert_eq!((log.state.schema, days(&log)), (SCHEMA, None));

    let mut log = cluster(SCHEMA);
    assert_eq!(days(&log), Some(7));
    log.apply(json!({"archive": {"keep_deleted": {"policy": "all", "days": 0}}}));
    log.apply(policy("/third"));
    assert_eq!(days(&log), Some(0));
}

#[test]
fn the_last_copied_backup_stays_while_copies_fail() {
    let mut log = cluster(SCHEMA);
    let mut run = |snapshot, is_copied| {
        let last = log.state.automation.backups[&name("all")].last.clone();
        log.apply(json!({"archive": {"run": {"begin": {"policy": "all", "snapshot": snapshot, "after": last}}}}));
        let result = json!({"started_ms": 1000, "handled": 0, "snapshots": 2, "copied_bytes": 0, "error": null});
        let finish = json!({"policy": "all", "id": log.state.revision, "result": result, "is_counted": true, "is_copied": is_copied, "left_out": []});
        log.apply(json!({"archive": {"run": {"finish": finish}}}));
        log.state.expired_snapshots(
            &name("old"),
            DAYS.map(str::to_owned).into(),
            &name("all"),
            1,
        )
    };
    assert_eq!(run(DAYS[0], true), DAYS[..2]);
    assert_eq!(run(DAYS[1], false), [DAYS[1]]);
    assert_eq!(run(DAYS[2], true), DAYS[..2]);
}

#[test]
fn a_retired_memory_image_expires_with_the_last_backup_that_includes_it() {
    let mut log = cluster(SCHEMA);
    for snapshot in &DAYS[..2] {
        let disks = [name("old"), name("data"), name("old").of_memory()];
        let mut saved = json!(log.state.save_vm(&log.state.vms[&name("old")], &disks, 0));
        saved["vm"]["memory"] = json!([{"bytes": 4096, "cuts": {}}, null]);
        log.apply(json!({"archive": {"backed_up": {"snapshot": snapshot, "saved": saved}}}));
    }
    log.apply(json!({"archive": {"retire_memory": {"vm": "old", "export": "old.memory"}}}));
    let id = log.state.revision;
    for (snapshot, retention) in [
        (DAYS[0], crate::Retention::Backups),
        (DAYS[1], crate::Retention::Expired { with_backups: true }),
    ] {
        log.apply(json!({"archive": {"forget_backup": {"snapshot": snapshot, "export": "old"}}}));
        assert_eq!(log.state.archive.held[&id].retention, retention);
    }
}
