//! Deployments, namespaces, CA rotation and restores in the state machine.

use blixard_api::deployment::{DeploymentStatus, Rollout};
use serde_json::{Value, json};

use super::resource::{apply, drive, vm};
use crate::scheduler::reconcile::missing;
use crate::*;

/// A replica with this much memory never passes its health check.
const BROKEN_MB: u64 = 666;

fn cluster(nodes: &[u64]) -> State {
    let mut state = State::default();
    for node in nodes {
        apply(&mut state, json!({"join": {"node": node, "name": format!("n{node}"), "resources": {"cpus": 64, "memory_mb": 65536}, "schema": 9}})).unwrap();
    }
    state
}

fn define(name: &str, from: Option<&str>) -> Value {
    json!({"name": name, "disks": [{"name": name, "from": from}]})
}

fn create(state: &mut State, name: &str) -> Result<(), String> {
    apply(
        state,
        json!({"define": {"vm": define(name, None), "how": "create"}}),
    )
}

/// Runs an update. The leader's proposals and the nodes' reports arrive late, twice and out of order.
fn roll(state: &mut State, seed: u64, memory_mb: u64, now_ms: &mut u64) -> DeploymentStatus {
    let floor = state.deployments.len() * 3;
    let put = json!({"deployment": {"put": {"name": "web", "replicas": 3, "timeout_s": 100, "template": {"memory_mb": memory_mb, "disks": [{"name": "web"}], "health": {"port": 80}}}}});
    let (mut pending, mut status) = (vec![put], None);
    for _ in 0..500 {
        *now_ms += 1000;
        let random = *blake3::hash(format!("{seed} {now_ms}").as_bytes()).as_bytes();
        let mut coins = random.iter().cycle();
        for command in pending.extract_if(.., |_| {
            status.is_none() || coins.next().unwrap().is_multiple_of(3)
        }) {
            state
                .apply(
                    &serde_json::from_value(json!({"at_ms": now_ms, "command": command})).unwrap(),
                )
                .ok();
        }
        let now =
            status.insert(state.deployment_status(state.deployments.values().next().unwrap()));
        assert!((floor..=4).contains(&now.ready), "seed {seed}: {now:?}");
        pending.extend(
            state
                .rollout_commands(*now_ms)
                .into_iter()
                .chain(missing(state).into_iter().map(Change::from))
                .map(|it| json!(it)),
        );
        pending.extend(state.vms.values().filter_map(|vm| {
            let (name, generation) = (&vm.spec.name, vm.placement?.generation);
            match (vm.wanted, vm.phase) {
                (Wanted::Deleted, _) => {
                    Some(json!({"report": {"vm": name, "generation": generation, "found": "gone"}}))
                }
                (_, Phase::Starting) => Some(
                    json!({"report": {"vm": name, "generation": generation, "found": "running"}}),
                ),
                _ => (!vm.is_ready() && vm.spec.memory_mb != BROKEN_MB).then(
                    || json!({"guest": {"vm": name, "generation": generation, "report": "ready"}}),
                ),
            }
        }));
    }
    status.unwrap()
}

#[test]
fn updates_and_rollbacks_keep_every_replica_available() {
    for seed in 0..8 {
        let (mut state, mut now_ms) = (cluster(&[1, 2]), 0);
        for (memory_mb, rollout, running_mb) in [
            (128, Rollout::Complete, 128),
            (256, Rollout::Complete, 256),
            (BROKEN_MB, Rollout::RolledBack, 256),
            (512, Rollout::Complete, 512),
        ] {
            assert_eq!(
                roll(&mut state, seed, memory_mb, &mut now_ms).rollout,
                rollout,
                "seed {seed}"
            );
            assert_eq!(
                Vec::from_iter(state.vms.values().map(|it| it.spec.memory_mb)),
                [running_mb; 3],
                "seed {seed}"
            );
        }
        assert_eq!(
            serde_json::from_str::<State>(&json!(state).to_string()).unwrap(),
            state
        );
    }
}

#[test]
fn a_namespace_stays_within_its_quota_and_its_own_volumes() {
    let mut state = cluster(&[1]);
    create(&mut state, "old").unwrap();
    apply(
        &mut state,
        json!({"tenancy": {"put_namespace": {"name": "shop", "quota": {"vms": 1}}}}),
    )
    .unwrap();
    let shop = "shop".parse().unwrap();
    let footprint =
        |state: &State, vm| Footprint::of_vm(state, &serde_json::from_value(vm).unwrap(), None);
    for theirs in [
        define("old", None),
        define("new", Some("old")),
        define("new", Some("old@v1")),
        json!({"name": "new", "disks": [{"name": "old"}]}),
    ] {
        assert!(
            footprint(&state, theirs.clone())
                .check(&state, &shop, 7)
                .is_err(),
            "{theirs}"
        );
    }
    let [first, second] = ["one", "two"].map(|name| {
        state
            .claim(&shop, &footprint(&state, define(name, None)).defines, 7)
            .unwrap();
        create(&mut state, name)
    });
    first.unwrap();
    assert!(second.unwrap_err().contains("quota"));
    apply(&mut state, json!({"tenancy": {"delete_namespace": "shop"}})).unwrap_err();
}

#[test]
fn a_removal_rotates_the_ca_and_each_phase_waits_for_all_nodes() {
    let mut state = cluster(&[1, 2, 3]);
    apply(&mut state, json!({"leave": {"node": 3}})).unwrap();
    assert!(state.keys.wants_rotation);
    let version = state.keys.version;
    apply(
        &mut state,
        json!({"keys": {"share": {"version": version, "copies": {}, "rotates": true}}}),
    )
    .unwrap();
    for phase in ["trust", "reissue", "revoke"] {
        for node in [1, 1, 2] {
            assert_eq!(json!(state.keys.step), json!([1, phase]));
            apply(
                &mut state,
                json!({"keys": {"acknowledge": {"node": node, "step": [1, phase]}}}),
            )
            .unwrap();
        }
    }
    assert!(!state.keys.is_rotating());
}

#[test]
fn a_restored_cluster_outranks_the_old_one() {
    let (mut old, mut new) = (cluster(&[1]), cluster(&[2]));
    create(&mut old, "db").unwrap();
    drive(&mut old, "db", "running", "running");
    let restore = json!({"operations": {"restore": old}});
    for phase in ["stopped", "running"].repeat(10) {
        drive(&mut old, "db", phase, phase);
    }
    apply(&mut new, restore.clone()).unwrap();
    apply(&mut new, restore).unwrap_err();
    apply(&mut new, json!({"place": {"vm": "db", "node": 2}})).unwrap();
    assert!(vm(&new, "db").placement.unwrap().generation > old.newest_generation());

    apply(&mut old, json!({"operations": "fence"})).unwrap();
    assert_eq!(
        (vm(&old, "db").placement, missing(&old)),
        (None, Vec::new())
    );
    apply(&mut old, json!({"want": {"vm": "db", "wanted": "deleted"}})).unwrap_err();
}

#[test]
fn replicas_spread_over_the_nodes() {
    let mut state = cluster(&[1, 2, 3]);
    apply(&mut state, json!({"define": {"vm": {"name": "large", "memory_mb": 8192, "disks": [{"name": "large"}]}, "how": "create"}})).unwrap();
    drive(&mut state, "large", "running", "running");
    apply(&mut state, json!({"deployment": {"put": {"name": "web", "replicas": 3, "template": {"disks": [{"name": "web"}], "health": {"port": 80}}}}})).unwrap();
    for _ in 0..4 {
        for command in missing(&state)
            .into_iter()
            .map(Change::from)
            .chain(state.rollout_commands(7))
        {
            apply(&mut state, json!(command)).unwrap();
        }
    }
    assert_eq!([1, 2, 3].map(|it| state.on(NodeId(it)).count()), [2, 1, 1]);
}
