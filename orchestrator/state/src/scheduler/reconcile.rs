//! Computes the commands that move the cluster toward its desired state. Pure; the leader proposes them, and each is
//! validated again when applied.

use std::collections::BTreeSet;

use blixard_api::model::{Name, NodeId};

use crate::scheduler;
use crate::scheduler::warmth::Warmth;
use crate::{
    Change, Command, FailoverChange, Moving, Phase, State, VmChange, Wanted, downtime_max_ms,
};

/// Commands per pass. Limited because each is computed without the effects of the others.
const COMMANDS_MAX: usize = 64;

/// Concurrent migrations from a draining node, which share its bandwidth.
const MOVES_MAX: usize = 2;

/// Placement attempts per pass. A VM that fits nowhere costs a scan of many nodes.
const LOOKS_MAX: usize = 256;

/// The next commands to propose. A VM that fits on no node yields none.
pub fn missing(state: &State) -> Vec<Command> {
    missing_behind(state, &mut None)
}

/// Like [`missing`], but continues after `last`, so that unschedulable VMs do not starve others.
pub fn missing_behind(state: &State, last: &mut Option<Name>) -> Vec<Command> {
    let changes = next_commands(state, &Warmth::default(), last);
    changes
        .into_iter()
        .filter_map(Change::into_command)
        .collect()
}

/// Like [`missing_behind`], using the nodes' cache reports for placement.
pub fn next_commands(state: &State, warmth: &Warmth, last: &mut Option<Name>) -> Vec<Change> {
    let lost = state.left().filter(|(_, it)| it.is_lost);
    let evicted = lost.flat_map(|(node, _)| evicted(state, node));
    let broken = state.health.conditions.keys().copied();
    let vacating: BTreeSet<NodeId> = state.left().map(|it| it.0).chain(broken).collect();
    let drained = vacating
        .into_iter()
        .filter(|it| state.is_vacating(*it) && state.nodes[it].maintenance_s.is_none())
        .flat_map(|node| leaving(state, warmth, node));
    let urgent = evicted.chain(stranded(state)).chain(drained);
    let mut commands: Vec<Change> = urgent.take(COMMANDS_MAX).map(Change::Vm).collect();
    let behind = last.clone();
    let mut given = BTreeSet::new();
    for vm in state.waiting(behind.as_ref()).take(LOOKS_MAX) {
        if commands.len() == COMMANDS_MAX {
            break;
        }
        let vm_name = &vm.spec.name;
        *last = Some(vm_name.clone());
        if let Some(node) = scheduler::choose_with(state, warmth, vm, &given) {
            given.insert(node);
            let vm = vm_name.clone();
            commands.push(VmChange::Place { vm, node }.into());
        }
    }
    commands
}

/// Adds the scheduler's reason to a placement, once all nodes can store it.
pub fn with_reason(state: &State, warmth: &Warmth, command: Change) -> Change {
    match command {
        Change::Vm(VmChange::Place { vm, node })
            if state.schema >= 9 && state.vms[&vm].wanted == Wanted::Running =>
        {
            let reason = scheduler::explain::reason(state, warmth, &state.vms[&vm], node);
            Change::Automation(crate::AutomationChange::Place { vm, node, reason })
        }
        other => other,
    }
}

/// Evicts the VMs of a lost node.
fn evicted(state: &State, node: NodeId) -> impl Iterator<Item = VmChange> {
    let there = state
        .on(node)
        .filter(move |vm| vm.placement.is_some_and(|it| it.node == node));
    there.map(move |vm| {
        let vm = vm.spec.name.clone();
        VmChange::Evict { vm, node }
    })
}

/// Evicts the VMs that a broken node can neither run nor hand over by itself.
pub fn evacuations(state: &State) -> impl Iterator<Item = FailoverChange> {
    let broken = state.health.conditions.keys();
    let reachable =
        broken.filter(|it| !state.nodes[it].is_lost && state.nodes[it].maintenance_s.is_none());
    let vms = reachable.flat_map(|node| state.on(*node).map(|vm| (*node, vm)));
    let evacuations = vms.filter_map(|(node, vm)| {
        Some(FailoverChange::Evacuate {
            generation: vm.placement.filter(|it| it.node == node)?.generation,
            cause: scheduler::evacuation_cause(state, node, vm)?,
            vm: vm.spec.name.clone(),
        })
    });
    evacuations.take(COMMANDS_MAX)
}

/// Fails migrations whose target is lost or in maintenance.
fn stranded(state: &State) -> impl Iterator<Item = VmChange> {
    let moving = state.moving_ones();
    let moving = moving.filter_map(|vm| Some((vm, vm.moving?.to)));
    let is_lost = |node| {
        state
            .nodes
            .get(&node)
            .is_none_or(|it| it.is_lost || it.maintenance_s.is_some())
    };
    let stranded = moving.filter(move |(_, to)| is_lost(to.node));
    stranded.map(|(vm, to)| VmChange::Moving {
        vm: vm.spec.name.clone(),
        generation: to.generation,
        step: Moving::Failed {
            why: "the target node is lost or in maintenance".to_owned(),
        },
    })
}

/// Migrates VMs off a draining node. A failed migration is retried only on request.
fn leaving(state: &State, warmth: &Warmth, node: NodeId) -> Vec<VmChange> {
    let there = || {
        let on = state.on(node);
        on.filter(|vm| vm.placement.is_some_and(|it| it.node == node))
    };
    let moving = there().filter(|vm| vm.moving.is_some()).count();
    let ready = there().filter(|vm| {
        let runs = vm.phase == Phase::Running && vm.wanted == Wanted::Running;
        runs && vm.moving.is_none()
            && vm.why.is_none()
            && vm.guest.settings.migration_obstacle().is_none()
    });
    let mut disturbed = BTreeSet::new();
    let ready = ready.filter(|vm| {
        state.may_disturb(vm)
            && vm
                .guest
                .deployment
                .as_ref()
                .is_none_or(|it| disturbed.insert(it))
    });
    let moves = ready.filter_map(|vm| {
        let node =
            scheduler::choose_with(state, warmth, &scheduler::leaving(vm), &BTreeSet::new())?;
        let vm = vm.spec.name.clone();
        Some(VmChange::Migrate {
            vm,
            node,
            downtime_max_ms: downtime_max_ms(),
        })
    });
    moves.take(MOVES_MAX.saturating_sub(moving)).collect()
}
