//! Placement by cache reports.

use blixard_api::definition::Health;
use serde_json::{Value, json};

use super::warmth::{CachedVolume, REPORT_VOLUMES_MAX};
use super::*;
use crate::scheduler::reconcile::{next_commands, with_reason};
use crate::{Request, SCHEMA};

const MIB: u64 = 1 << 20;

fn apply(state: &mut State, command: Value) {
    let command = serde_json::from_value(command).expect("a command");
    state
        .apply(&Request {
            id: None,
            at_ms: 1,
            command,
        })
        .expect("accepted");
}

fn cluster(nodes: u64) -> State {
    let mut state = State::default();
    for node in 1..=nodes {
        let resources = json!({"cpus": 64, "memory_mb": 262_144});
        apply(
            &mut state,
            json!({"join": {"node": node, "name": format!("n{node}"), "resources": resources, "schema": SCHEMA}}),
        );
    }
    state
}

fn report(name: &str, cached_mib: u64, weighted_mib: u64) -> Vec<CachedVolume> {
    vec![CachedVolume {
        name: name.to_owned(),
        data_bytes: 1000 * MIB,
        cached_bytes: cached_mib * MIB,
        weighted_bytes: weighted_mib * MIB,
        ..CachedVolume::default()
    }]
}

/// Applies the leader's decisions until it has none. The first placement of each pass must be what `plan` showed.
fn settle(state: &mut State, warmth: &Warmth) {
    loop {
        let commands = next_commands(state, warmth, &mut None);
        match commands.first() {
            None => return,
            Some(crate::Change::Vm(crate::VmChange::Place { vm, node })) => assert_eq!(
                plan_with(state, warmth, &state.vms[vm])
                    .chosen()
                    .map(|it| it.node),
                Some(*node)
            ),
            Some(_) => {}
        }
        for command in commands {
            apply(state, json!(with_reason(state, warmth, command)));
        }
    }
}

fn vm<'a>(state: &'a State, name: &str) -> &'a Vm {
    &state.vms[&name.parse().expect("a name")]
}

#[test]
fn create_drain_and_failover_follow_the_weighted_bytes() {
    let (mut state, mut warmth) = (cluster(4), Warmth::default());
    warmth.replace(NodeId(2), report("web", 300, 300));
    // Fewer bytes, but they include the boot working set.
    warmth.replace(NodeId(3), report("web", 200, 500));
    warmth.replace(NodeId(4), report("web", 900, 900));
    apply(
        &mut state,
        json!({"create": {"spec": {"name": "web", "disks": [{"name": "web"}]}}}),
    );
    let plan = plan_with(&state, &warmth, vm(&state, "web"));
    let ranked: Vec<_> = plan
        .nodes
        .iter()
        .map(|it| (it.node.0, it.cached_bytes / MIB, it.cached_percent))
        .collect();
    assert_eq!(
        ranked,
        [(4, 900, 90), (3, 200, 20), (2, 300, 30), (1, 0, 0)]
    );
    settle(&mut state, &warmth);
    assert_eq!(
        vm(&state, "web").guest.placement_reason.as_deref(),
        Some("it had 90% of the VM's data in its cache")
    );
    let generation = vm(&state, "web").placement.expect("placed").generation;
    apply(
        &mut state,
        json!({"report": {"vm": "web", "generation": generation, "found": "running"}}),
    );
    for command in [
        json!({"drain": {"node": 4, "is_draining": true}}),
        json!({"hear": {"node": 4, "is_lost": true}}),
    ] {
        let mut state = state.clone();
        apply(&mut state, command);
        settle(&mut state, &warmth);
        assert!(vm(&state, "web").is_on(NodeId(3)));
    }
}

#[test]
fn a_report_overrules_the_last_node() {
    let (state, mut warmth) = (cluster(3), Warmth::default());
    let spec =
        serde_json::from_value(json!({"name": "web", "disks": [{"name": "web"}]})).expect("a spec");
    let web = Vm {
        last_node: Some(NodeId(3)),
        ..Vm::new(spec, 0)
    };
    assert_eq!(choose(&state, &web), Some(NodeId(3)));
    warmth.replace(NodeId(2), report("web", 100, 100));
    warmth.replace(NodeId(3), report("web", 0, 0));
    assert_eq!(
        choose_with(&state, &warmth, &web, &BTreeSet::new()),
        Some(NodeId(2))
    );
    // Entries beyond the limit are dropped.
    let mut volumes = vec![CachedVolume::default(); REPORT_VOLUMES_MAX];
    volumes.extend(report("web", 100, 100));
    warmth.replace(NodeId(2), volumes);
    assert!(!warmth.of(&state, &web).contains_key(&NodeId(2)));
}

#[test]
fn a_hundred_forks_prefer_the_warm_node_and_still_spread() {
    let (mut state, mut warmth) = (cluster(3), Warmth::default());
    warmth.replace(NodeId(3), report("golden", 1000, 1000));
    for number in 0..100 {
        let name = format!("ci-{number}");
        apply(
            &mut state,
            json!({"create": {"spec": {"name": name, "disks": [{"name": name, "from": "golden@v1"}]}}}),
        );
    }
    settle(&mut state, &warmth);
    let [first, second, warm] = [1, 2, 3].map(|node| state.on(NodeId(node)).count());
    assert_eq!(first + second + warm, 100);
    assert!(
        warm > first.max(second) && warm <= 45,
        "{first}, {second}, {warm}"
    );
    assert!(vm(&state, "ci-0").is_on(NodeId(3)));
}

#[test]
fn apart_holds_whichever_vm_comes_first() {
    let db = json!({"name": "db", "kernel": "/k", "place": {"apart": {"app.kubernetes.io/name": "web"}}});
    let web = json!({"name": "web", "kernel": "/k", "labels": {"app.kubernetes.io/name": "web"}});
    for order in [[&db, &web], [&web, &db]] {
        let mut state = cluster(1);
        for spec in order {
            apply(&mut state, json!({"create": {"spec": spec}}));
            settle(&mut state, &Warmth::default());
        }
        assert_eq!(state.on(NodeId(1)).count(), 1);
    }
}

/// Nodes 1 and 2 are in zone `a`, and node 3 is in zone `b`.
fn cluster_with_zones() -> State {
    let mut state = cluster(3);
    for (id, node) in &mut state.nodes {
        let zone = if *id == NodeId(3) { "b" } else { "a" };
        node.labels = serde_json::from_value(json!({"zone": zone})).expect("labels");
    }
    state
}

#[test]
fn a_failover_or_drain_stays_in_the_zone_while_a_node_there_has_room() {
    let (mut state, mut warmth) = (cluster_with_zones(), Warmth::default());
    let spec = json!({"name": "web", "disks": [{"name": "web"}]});
    apply(&mut state, json!({"create": {"spec": spec}}));
    settle(&mut state, &warmth);
    let placed = vm(&state, "web").placement.expect("placed");
    assert_eq!(placed.node, NodeId(1));
    let report_running = json!({"vm": "web", "generation": placed.generation, "found": "running"});
    apply(&mut state, json!({"report": report_running}));
    warmth.replace(NodeId(3), report("web", 900, 900));
    let details = plan_details(&state, &warmth, &leaving(vm(&state, "web")));
    let reason = details.reason.expect("a node is eligible");
    assert!(reason.starts_with("it was in the VM's zone a"), "{reason}");
    assert!(reason.ends_with("it was in another zone"), "{reason}");
    for (is_zone_full, expected) in [(false, 2), (true, 3)] {
        for command in [
            json!({"drain": {"node": 1, "is_draining": true}}),
            json!({"hear": {"node": 1, "is_lost": true}}),
        ] {
            let mut state = state.clone();
            apply(
                &mut state,
                json!({"drain": {"node": 2, "is_draining": is_zone_full}}),
            );
            apply(&mut state, command);
            settle(&mut state, &warmth);
            assert!(vm(&state, "web").is_on(NodeId(expected)));
        }
    }
}

#[test]
fn replicas_spread_over_zones_before_nodes() {
    let mut state = cluster_with_zones();
    let template = json!({"disks": [{"name": "web"}], "health": {"port": 80}});
    let spec = json!({"name": "web", "replicas": 4, "template": template});
    let spec = serde_json::from_value(spec).expect("a deployment");
    let mut commands = vec![crate::Change::Deployment(crate::DeploymentChange::Put(
        spec,
    ))];
    while let Some(command) = commands.pop() {
        apply(&mut state, json!(command));
        settle(&mut state, &Warmth::default());
        commands = state.rollout_commands(1);
    }
    assert_eq!([1, 2, 3].map(|it| state.on(NodeId(it)).count()), [1, 1, 2]);
}

#[test]
fn a_rollout_keeps_the_replicas_in_different_zones() {
    let mut state = cluster_with_zones();
    for revision in 0..5 {
        let template = json!({"disks": [{"name": "web"}], "health": {"port": 80 + revision}});
        let spec = json!({"name": "web", "replicas": 2, "template": template});
        let spec = serde_json::from_value(spec).expect("a deployment");
        let put = crate::DeploymentChange::Put(spec);
        let mut commands = vec![crate::Change::Deployment(put)];
        while let Some(command) = commands.pop() {
            apply(&mut state, json!(command));
            settle(&mut state, &Warmth::default());
            let names = Vec::from_iter(state.vms.keys().cloned());
            for name in names {
                let vm = state.vm(&name).expect("listed");
                (vm.phase, vm.guest.health) = match vm.wanted {
                    Wanted::Running => (Phase::Running, Health::Ready),
                    _ => (Phase::Stopped, Health::Starting),
                };
            }
            commands = state.rollout_commands(1);
        }
        let is_current = |it: &&Vm| !state.is_outdated_replica(it);
        let count = |node| state.on(NodeId(node)).filter(is_current).count();
        assert_eq!([count(1) + count(2), count(3)], [1, 1], "{revision}");
    }
}
