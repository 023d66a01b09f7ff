//! Builds API responses from the cluster state.

use std::collections::BTreeMap;

use blixard_api::definition::Health;
use blixard_api::failover::VmStatus;
use blixard_api::kinds;
use blixard_api::model::{Name, NodeId};
use blixard_api::resource::Namespaced;
use blixard_api::resources::{Event, NodeDocument, Role, VmDocument};

use super::Caller;
use super::resources::Rules as _;
use super::resources::names::Localizer;
use orchestrator_state::scheduler::vcpus_per_cpu;
use orchestrator_state::{Kind, Phase, State, Vm};

pub(crate) fn vm(state: &State, vm: &Vm) -> VmDocument {
    let name = |id: NodeId| state.nodes.get(&id).map(|it| it.name.clone());
    let is_failing = vm.runs_at().is_some() && vm.has_failing_workload();
    VmDocument {
        name: vm.spec.name.clone(),
        phase: vm.phase,
        wanted: vm.wanted,
        why: state
            .failover_obstacle(vm)
            .filter(|_| vm.needs_a_node())
            .or_else(|| vm.why.clone())
            .or_else(|| obstacle(state, vm))
            .or_else(|| {
                Some(
                    vm.guest
                        .workload
                        .as_ref()
                        .filter(|_| is_failing)?
                        .to_string(),
                )
            }),
        created_disks: match state.schema {
            6.. => state.own_disks(vm),
            // A node that is not upgraded yet deletes every disk.
            _ => vm.spec.disks.iter().map(|it| it.name.clone()).collect(),
        },
        node: vm.placement.and_then(|it| name(it.node)),
        moving_to: vm.moving.and_then(|it| name(it.to.node)),
        warm_on: vm.last_node.and_then(name),
        generation: vm.placement.map(|it| it.generation.0),
        changed: vm.changed,
        spec: vm.spec.clone(),
        settings: Box::new(vm.guest.settings.clone()),
        address: vm.guest.address,
        placement_reason: vm.placement.and(vm.guest.placement_reason.clone()),
        migrated_bytes: vm.moving.and(vm.guest.migrated_bytes),
        hardware: vm.guest.hardware.clone().map(Box::new),
        health: match is_failing {
            true => Some(Health::Unhealthy),
            false => (vm.placement.is_some() && vm.guest.settings.health.is_some())
                .then_some(vm.guest.health),
        },
    }
}

pub(super) fn with_workload(state: &State, it: &Vm) -> VmStatus {
    let mut status = VmStatus::from(vm(state, it));
    status.rebooted_by_migration = it.placement.is_some_and(|now| {
        it.guest.arrival == Some(orchestrator_state::Arrival::Rebooted(now.generation))
    });
    status.warmed_bytes = it.moving.and(it.guest.warmed_bytes);
    status.workload.clone_from(&it.guest.workload);
    status.warnings = warnings(state, it).collect();
    status
}

pub(super) fn warnings(state: &State, vm: &Vm) -> impl Iterator<Item = String> {
    vm.guest
        .mount_error
        .iter()
        .map(|why| format!("cannot mount {why}"))
        .chain(vm.unfinished_rollback())
        .chain(state.mixed_classes(vm))
        .chain(state.ungrouped(vm))
}

pub(super) fn vm_status(state: &State, it: &Vm) -> VmStatus {
    let mut status = with_workload(state, it);
    status.salvage = salvage_notes(state)
        .remove(&it.spec.name)
        .unwrap_or_default();
    status
}

pub(super) fn salvage_notes(state: &State) -> BTreeMap<Name, Vec<String>> {
    let mut notes = BTreeMap::<_, Vec<String>>::new();
    for (name, note) in state.salvage_notes() {
        notes.entry(name.clone()).or_default().push(note);
    }
    notes
}

/// The VMs that the caller may see, under their names.
pub(crate) fn present_vms(
    state: &State,
    caller: &Caller,
    vms: Vec<VmDocument>,
) -> Vec<Namespaced<VmStatus>> {
    let visible = vms
        .into_iter()
        .filter(|it| caller.sees(state, Kind::Vm, &it.name));
    visible
        .map(|it| {
            caller.present(
                state,
                (Kind::Vm, &it.name.clone()),
                it.into(),
                kinds::Vm::localize,
            )
        })
        .collect()
}

pub(super) fn events(state: &State, caller: &Caller) -> Vec<Namespaced<Event>> {
    let present = |event: &Event| {
        let (namespace, reader) = (
            state.namespace_of_event(&event.about),
            caller.namespace.as_ref(),
        );
        if reader.is_some_and(|it| Some(it.as_str()) != namespace) {
            return None;
        }
        let (names, mut event) = (Localizer { namespace, reader }, event.clone());
        // Events about unqualified keys keep their released form.
        let is_qualified = event.about.qualifier().is_some();
        names.name(&mut event.about);
        names.text(&mut event.what);
        Some(Namespaced::new(
            namespace
                .and_then(|it| it.parse().ok())
                .filter(|_| is_qualified),
            event,
        ))
    };
    state.events.iter().filter_map(present).collect()
}

/// What keeps the cluster from acting on a VM.
fn obstacle(state: &State, vm: &Vm) -> Option<String> {
    let Some(placement) = vm.placement else {
        let is_stuck =
            vm.needs_a_node() && orchestrator_state::scheduler::choose(state, vm).is_none();
        return is_stuck.then(|| {
            vm.unfinished_rollback().unwrap_or_else(|| {
                format!(
                    "no node can take the VM; see `blixard plan {}`",
                    vm.spec.name
                )
            })
        });
    };
    let node = state.nodes.get(&placement.node)?;
    if node.maintenance_s.is_some() {
        return Some(format!(
            "blixardd is stopped on {}; this is the last reported phase",
            node.name
        ));
    }
    if let Some(condition) = state
        .condition_against(placement.node, vm)
        .filter(|_| vm.phase != Phase::Running)
    {
        return Some(format!(
            "{}: {condition}; to move the VM anyway, see `blixard vm failover --help`",
            node.name
        ));
    }
    let why = match vm.guest.takeover {
        Some(_) => "taking its disks over, which needs the store",
        None => "waiting for the lease of the instance on the lost node to expire",
    };
    vm.must_fence.then(|| why.to_owned())
}

pub(crate) fn nodes(state: &State, me: NodeId, role: impl Fn(NodeId) -> Role) -> Vec<NodeDocument> {
    let nodes = state.nodes.iter();
    let document = |(id, node): (&NodeId, &orchestrator_state::Node)| NodeDocument {
        id: *id,
        name: node.name.clone(),
        role: role(*id),
        is_asked: *id == me,
        resources: node.resources,
        taken: state.taken(*id),
        cpu_overcommit: vcpus_per_cpu(state),
        vms: state.on(*id).count(),
        labels: node.labels.clone(),
        taints: node.taints.clone(),
        is_lost: node.is_lost,
        is_draining: node.is_draining,
        platform: state.platforms.get(id).cloned(),
        is_in_maintenance: node.maintenance_s.is_some() && !node.is_lost,
    };
    nodes.map(document).collect()
}

pub(super) fn vms(state: &State) -> Vec<VmDocument> {
    state.vms.values().map(|it| vm(state, it)).collect()
}

pub(super) fn count_phases(state: &State, namespace: Option<&Name>) -> [(&'static str, u64); 8] {
    // In the order of `Phase`.
    let names = [
        "waiting",
        "starting",
        "running",
        "stopping",
        "stopped",
        "asleep",
        "suspended",
        "failed",
    ];
    let counts = state.phase_counts(namespace);
    std::array::from_fn(|at| (names[at], counts[at]))
}
