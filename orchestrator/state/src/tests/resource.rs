//! Networks, services and volumes in the state machine.

use serde_json::{Value, json};

use crate::scheduler::reconcile::missing;
use crate::*;

pub(crate) fn apply(state: &mut State, command: Value) -> Result<(), String> {
    let request = serde_json::from_value(json!({"at_ms": 7, "command": command})).unwrap();
    state
        .apply_entry(&request)
        .map(drop)
        .map_err(|it| it.to_string())
}

fn join(state: &mut State, node: u64) {
    let resources = json!({"cpus": 64, "memory_mb": 65536});
    apply(state, json!({"join": {"node": node, "name": format!("n{node}"), "resources": resources, "schema": 7}})).unwrap();
}

/// Two nodes, and a network with room for eleven VMs.
fn cluster() -> State {
    let mut state = State::default();
    join(&mut state, 1);
    let network =
        json!({"name": "app", "vni": 9, "subnet": "10.0.0.0/28", "mtu": 1450, "internal": false});
    apply(&mut state, json!({"network": {"put": network}})).unwrap();
    join(&mut state, 2);
    state
}

fn create(state: &mut State, name: &str) -> Result<(), String> {
    let vm =
        json!({"name": name, "network": "app", "disks": [{"name": name}], "health": {"port": 80}});
    apply(state, json!({"define": {"vm": vm, "how": "create"}}))
}

pub(crate) fn vm<'a>(state: &'a State, name: &str) -> &'a Vm {
    &state.vms[&name.parse().unwrap()]
}

/// Requests a state, places the VM, and reports as its node would.
pub(crate) fn drive(state: &mut State, name: &str, wanted: &str, found: &str) {
    apply(state, json!({"want": {"vm": name, "wanted": wanted}})).unwrap();
    apply(state, json!({"place": {"vm": name, "node": 1}})).ok();
    let generation = vm(state, name).placement.unwrap().generation;
    apply(
        state,
        json!({"report": {"vm": name, "generation": generation, "found": found}}),
    )
    .unwrap();
}

#[test]
fn addresses_are_unique_survive_sleep_and_are_reused_last() {
    let mut state = cluster();
    create(&mut state, "first").unwrap();
    drive(&mut state, "first", "asleep", "asleep");
    assert_eq!(vm(&state, "first").guest.address, "10.0.0.2".parse().ok());
    drive(&mut state, "first", "deleted", "gone");
    let addresses: Vec<u8> = (0..11)
        .map(|it| {
            create(&mut state, &format!("vm{it}")).unwrap();
            vm(&state, &format!("vm{it}"))
                .guest
                .address
                .unwrap()
                .octets()[3]
        })
        .collect();
    assert_eq!(addresses, [3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 2]);
    assert!(
        create(&mut state, "more")
            .unwrap_err()
            .contains("no free address")
    );
    assert_eq!(
        serde_json::from_str::<State>(&json!(state).to_string()).unwrap(),
        state
    );
}

#[test]
fn traffic_prefers_ready_then_starting_then_sleeping_vms() {
    let mut state = cluster();
    let choice = |state: &State| match Endpoints::of(state.vms.values()) {
        Endpoints::Ready(vms) => format!("use {}", vms[0].spec.name),
        Endpoints::Starting(vm) => format!("wait for {}", vm.spec.name),
        Endpoints::Asleep(vm) => format!("wake {}", vm.spec.name),
        Endpoints::None => "refuse".to_owned(),
    };
    for (name, phase) in [("a", "asleep"), ("b", "running")] {
        create(&mut state, name).unwrap();
        drive(&mut state, name, phase, phase);
    }
    assert_eq!(choice(&state), "wait for b");
    let generation = vm(&state, "b").runs_at().unwrap().1;
    for (report, expected) in [
        (json!("ready"), "use b"),
        (json!({"unhealthy": {"why": "500"}}), "wake a"),
    ] {
        apply(
            &mut state,
            json!({"guest": {"vm": "b", "generation": generation, "report": report}}),
        )
        .unwrap();
        assert_eq!(choice(&state), expected);
    }
    apply(
        &mut state,
        json!({"want": {"vm": "a", "wanted": "stopped"}}),
    )
    .unwrap();
    assert_eq!(choice(&state), "refuse");
}

#[test]
fn a_volume_is_never_locked_and_in_use_at_once_and_a_lost_lock_is_fenced() {
    let mut state = cluster();
    let lock = |access| json!({"volume": {"lock": {"name": "db", "node": 2, "token": "t", "access": access}}});
    create(&mut state, "db").unwrap();
    drive(&mut state, "db", "running", "running");
    assert!(apply(&mut state, lock("offline")).is_err());
    drive(&mut state, "db", "stopped", "stopped");
    assert!(apply(&mut state, lock("detached")).is_err());
    apply(&mut state, lock("offline")).unwrap();
    let locked = state.newest_generation();

    apply(
        &mut state,
        json!({"want": {"vm": "db", "wanted": "running"}}),
    )
    .unwrap();
    assert_eq!(missing(&state), []);
    assert!(apply(&mut state, json!({"place": {"vm": "db", "node": 1}})).is_err());

    apply(&mut state, json!({"hear": {"node": 2, "is_lost": true}})).unwrap();
    drive(&mut state, "db", "running", "running");
    assert!(vm(&state, "db").runs_at().unwrap().1 > locked);
    assert!(
        apply(
            &mut state,
            json!({"volume": {"unlock": {"name": "db", "token": "t", "outcome": "deleted"}}})
        )
        .is_err()
    );
}

#[test]
fn a_vm_of_schema_8_goes_only_to_a_node_with_its_platform() {
    let mut state = State::default();
    for line in include_str!("../wire/golden/8.jsonl").lines() {
        state
            .apply(&serde_json::from_str(line).unwrap())
            .expect(line);
    }
    assert_eq!(
        serde_json::from_slice::<State>(&serde_json::to_vec(&state).unwrap()).unwrap(),
        state
    );
    assert_eq!(
        Change::from(VmChange::define(
            vm(&state, "web").definition(),
            Define::Create
        ))
        .schema(),
        8
    );
    assert_eq!(
        json!(missing(&state)),
        json!([{"place": {"vm": "web", "node": 2}}])
    );
    apply(&mut state, json!({"place": {"vm": "web", "node": 1}})).unwrap_err();
}

fn newest_cluster() -> State {
    let mut state = State::default();
    for node in [1, 2] {
        let resources = json!({"cpus": 64, "memory_mb": 65536});
        apply(&mut state, json!({"join": {"node": node, "name": format!("n{node}"), "resources": resources, "schema": 12}})).unwrap();
    }
    state
}

fn define(state: &mut State, name: &str, key: &str, value: &Value) -> Result<(), String> {
    apply(
        state,
        json!({"define": {"vm": {"name": name, "disks": [{"name": name}], key: value}, "how": "create"}}),
    )
}

#[test]
fn a_vm_waits_until_a_node_has_its_devices_free() {
    let mut state = newest_cluster();
    apply(
        &mut state,
        json!({"health": {"describe": {"node": 2, "abilities": {"devices": {"gpu": 2}}}}}),
    )
    .unwrap();
    define(&mut state, "large", "devices", &json!({"gpu": 2})).unwrap();
    assert_eq!(
        json!(missing(&state)),
        json!([{"place": {"vm": "large", "node": 2}}])
    );
    apply(&mut state, json!({"place": {"vm": "large", "node": 2}})).unwrap();
    define(&mut state, "small", "devices", &json!({"gpu": 1})).unwrap();
    assert_eq!(json!(missing(&state)), json!([]));
    drive(&mut state, "large", "deleted", "gone");
    assert_eq!(
        json!(missing(&state)),
        json!([{"place": {"vm": "small", "node": 2}}])
    );
}

#[test]
fn the_new_root_format_is_used_only_when_every_node_reads_it() {
    let mut state = newest_cluster();
    let report = |state: &mut State, node: u64, format: u16| {
        apply(
            state,
            json!({"health": {"root_format": {"node": node, "format": format}}}),
        )
        .unwrap();
    };
    report(&mut state, 1, 4);
    assert_eq!(state.common_root_format(), 0);
    report(&mut state, 2, 3);
    assert_eq!(state.common_root_format(), 3);
    let error = define(&mut state, "db", "storage_class", &json!("durable")).unwrap_err();
    assert!(error.contains("newer GlideFS on node `n2`"), "{error}");
    report(&mut state, 2, 4);
    assert_eq!(state.common_root_format(), 4);
    define(&mut state, "db", "storage_class", &json!("durable")).unwrap();
    assert!(state.backing(&"db".parse().unwrap()).is_durable());
    assert_eq!(
        serde_json::from_slice::<State>(&serde_json::to_vec(&state).unwrap()).unwrap(),
        state
    );
}
