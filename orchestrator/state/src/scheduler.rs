//! Chooses a node for a VM, and explains why each other node was not chosen. Pure.
//!
//! The baseline is the choice that ignores caches: a node with a VM that this one wants to be near, else the node with
//! the most free memory. A node with cached data beats the baseline if its advantage is positive:
//!
//! ```text
//! advantage = cached bytes relative to the warmest node / (1 + forks of the same image there) - 0.75 * extra load
//! ```
//!
//! The divisor applies only to a fork's first start. Warming one more node with an image benefits all later forks, so
//! they spread.
//!
//! Zones come first: replicas spread over them, and a VM that fails over or migrates stays in its own if it can.

pub(crate) mod explain;
pub mod reconcile;
#[cfg(test)]
mod tests;
pub mod warmth;
mod zones;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_api::failover::Condition;
use blixard_api::model::{DiskSpec, NodeId, Resources};
pub use blixard_api::resources::{Plan, Verdict, WhyNot};

use crate::{Cause, Node, Phase, State, Vm, Wanted, includes};
use blixard_api::resources::PlanDetails;
use warmth::{Cached, Warmth};

/// How much a node's extra load counts against its cache. Below 1, so the warmest node wins as long as it has room.
const LOAD_WEIGHT: f64 = 0.75;
/// A cache smaller than this takes one request to rebuild, and counts proportionally less.
const WARM_BYTES_MIN: u64 = 1 << 20;

/// vCPUs that a node may reserve per CPU, unless the cluster's settings say otherwise.
pub const CPU_OVERCOMMIT: u32 = 4;

pub fn vcpus_per_cpu(state: &State) -> u32 {
    state
        .health
        .settings
        .vcpus_per_cpu
        .unwrap_or(CPU_OVERCOMMIT)
}

/// Ranks all nodes without cache reports: the node that last had the disks counts as warm.
pub fn plan(state: &State, vm: &Vm) -> Plan {
    plan_with(state, &Warmth::default(), vm)
}

/// Ranks all nodes.
pub fn plan_with(state: &State, warmth: &Warmth, vm: &Vm) -> Plan {
    let (cached, near) = (cached(state, warmth, vm), near(state, vm));
    let preferred = preferred(state, vm, &cached);
    let verdicts = state.nodes.iter().map(|(node, it)| {
        let cached = cached.get(node).copied().unwrap_or_default();
        Verdict {
            node: *node,
            name: it.name.clone(),
            why_not: why_not(state, vm, *node),
            is_warm: cached.weighted_bytes > 0,
            cached_bytes: cached.bytes,
            cached_percent: cached.percent,
            is_near: near.contains(node),
            free: free(state, *node),
        }
    });
    let mut nodes: Vec<Verdict> = verdicts.collect();
    let zone = zones::to_stay_in(state, vm);
    nodes.sort_by_cached_key(|it| {
        let rank = preferred
            .iter()
            .position(|node| *node == it.node)
            .unwrap_or(usize::MAX);
        (
            it.why_not.is_some(),
            rank,
            zone.is_some() && state.zone(it.node) != zone,
            !it.is_near,
            Reverse(it.free.memory_mb),
            it.node,
        )
    });
    Plan { nodes }
}

/// Like [`plan_with`], with the hot data of each node.
pub fn plan_details(state: &State, warmth: &Warmth, vm: &Vm) -> PlanDetails {
    let mut details = PlanDetails::from(plan_with(state, warmth, vm));
    let chosen = details.plan.chosen();
    details.reason = chosen.map(|it| explain::reason(state, warmth, vm, it.node));
    let zones = state
        .nodes
        .iter()
        .filter_map(|(id, node)| Some((node.name.clone(), state.zone(*id)?.to_string())));
    details.zones = zones.collect();
    for (node, cached) in warmth.of(state, vm) {
        details.hot_bytes = cached.hot_bytes;
        let name = state.nodes.get(&node).map(|it| it.name.clone());
        details
            .hot_cached_percent
            .extend(name.zip(cached.hot_percent()));
    }
    details
}

/// The node that [`plan`] puts first, usually found without looking at all nodes.
pub fn choose(state: &State, vm: &Vm) -> Option<NodeId> {
    choose_with(state, &Warmth::default(), vm, &BTreeSet::new())
}

/// The node that [`plan_with`] puts first. The `pending` nodes were just given VMs that the state does not show yet. A
/// cold VM skips them. A VM that is warm on one of them waits for the next pass, which sees the node's real load.
pub(crate) fn choose_with(
    state: &State,
    warmth: &Warmth,
    vm: &Vm,
    pending: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    match preferred(state, vm, &cached(state, warmth, vm)).first() {
        Some(node) => Some(*node).filter(|it| !pending.contains(it)),
        None => baseline(state, vm, pending),
    }
}

/// What each node has cached. Until reports arrive, the node that last had the disks is assumed to be the warmest.
fn cached(state: &State, warmth: &Warmth, vm: &Vm) -> BTreeMap<NodeId, Cached> {
    let mut cached = warmth.of(state, vm);
    if let Some(last) =
        last_user(state, vm).filter(|it| cached.is_empty() || !warmth.has_report(*it))
    {
        let weighted_bytes = cached
            .values()
            .map(|it| it.weighted_bytes)
            .fold(WARM_BYTES_MIN, u64::max);
        cached.insert(
            last,
            Cached {
                weighted_bytes,
                ..Cached::default()
            },
        );
    }
    cached
}

/// The nodes that beat the baseline, the best first.
fn preferred(state: &State, vm: &Vm, cached: &BTreeMap<NodeId, Cached>) -> Vec<NodeId> {
    let may = |node: &NodeId| why_not(state, vm, *node).is_none();
    // An instance that is still there continues, and cleanup runs where the disks may still be open.
    let cleanup = last_user(state, vm).filter(|_| vm.wanted != Wanted::Running);
    if let Some(node) = vm
        .evicted
        .filter(|_| vm.guest.takeover.is_none())
        .map(|it| it.node)
        .into_iter()
        .chain(cleanup)
        .find(may)
    {
        return vec![node];
    }
    if vm.guest.deployment.is_some() {
        let mut nodes: Vec<NodeId> = state.by_room().map(|it| it.1).filter(may).collect();
        let [current, all] = [false, true].map(|it| zones::crowding(state, vm, it));
        nodes.sort_by_cached_key(|node| {
            let warmth = cached.get(node).map(|it| it.weighted_bytes);
            (current[node], all[node], Reverse(warmth))
        });
        return nodes;
    }
    let zone = zones::to_stay_in(state, vm);
    let warm = cached.iter().filter(|(node, it)| {
        it.weighted_bytes > 0 && may(node) && (zone.is_none() || state.zone(**node) == zone)
    });
    let warm: Vec<(NodeId, u64)> = warm.map(|(node, it)| (*node, it.weighted_bytes)).collect();
    let Some(warmest) = warm.iter().map(|(_, bytes)| *bytes).max() else {
        return Vec::new();
    };
    let base_load = baseline(state, vm, &BTreeSet::new()).map_or(0.0, |it| load(state, vm, it));
    let advantages = warm.into_iter().map(|(node, bytes)| {
        let share = bytes as f64 / warmest.max(WARM_BYTES_MIN) as f64;
        let gain = share / (1 + sibling_forks(state, vm, node)) as f64;
        (
            node,
            gain - LOAD_WEIGHT * (load(state, vm, node) - base_load),
        )
    });
    let mut advantages: Vec<(NodeId, f64)> = advantages.filter(|(_, it)| *it > 0.0).collect();
    advantages.sort_by(|a, b| b.1.total_cmp(&a.1));
    advantages.into_iter().map(|(node, _)| node).collect()
}

/// The share of a node's vCPUs or memory that other VMs have reserved, whichever is higher.
fn load(state: &State, vm: &Vm, node: NodeId) -> f64 {
    let total = state
        .nodes
        .get(&node)
        .map(|it| it.resources)
        .unwrap_or_default();
    let free = free_for(state, vm, node);
    let cpus =
        f64::from(free.cpus) / f64::from(total.cpus.saturating_mul(vcpus_per_cpu(state)).max(1));
    1.0 - cpus.min(free.memory_mb as f64 / total.memory_mb.max(1) as f64)
}

/// For a fork that has never run: how many forks of the same image the node has.
fn sibling_forks(state: &State, vm: &Vm, node: NodeId) -> usize {
    match image(vm).filter(|_| vm.made.is_empty()) {
        Some(ours) => state.on(node).filter(|it| image(it) == Some(ours)).count(),
        None => 0,
    }
}

fn image(vm: &Vm) -> Option<&str> {
    let (export, _) = vm.spec.disks.iter().find_map(DiskSpec::parent)?;
    Some(export)
}

/// The best node if caches are ignored.
fn baseline(state: &State, vm: &Vm, skipped: &BTreeSet<NodeId>) -> Option<NodeId> {
    let zone = zones::to_stay_in(state, vm);
    let may = |node: &NodeId| {
        !skipped.contains(node)
            && (zone.is_none() || state.zone(*node) == zone)
            && why_not(state, vm, *node).is_none()
    };
    let near = near(state, vm).into_iter().filter(may);
    let nearest = near.min_by_key(|node| (Reverse(free(state, *node).memory_mb), *node));
    if nearest.is_some() {
        return nearest;
    }
    let wanted = match vm.wanted {
        Wanted::Running => vm.spec.memory_mb,
        _ => 0,
    };
    let roomy = state.by_room().take_while(|(free, _)| *free >= wanted);
    roomy.map(|(_, node)| node).find(may)
}

/// The node that last had the VM's disks, or for a new fork, its parent's.
fn last_user(state: &State, vm: &Vm) -> Option<NodeId> {
    vm.last_node
        .or_else(|| state.owner(&image(vm)?.parse().ok()?)?.disks_are_on())
}

/// The nodes of the VMs that match this VM's `near` selector.
fn near(state: &State, vm: &Vm) -> BTreeSet<NodeId> {
    let others = state.labelled(&vm.spec.place.near);
    let others = others.filter(|it| {
        it.spec.name != vm.spec.name && state.are_neighbors(&vm.spec.name, &it.spec.name)
    });
    others.filter_map(|it| Some(it.placement?.node)).collect()
}

/// The best migration target for a running VM.
pub fn elsewhere(state: &State, vm: &Vm) -> Option<NodeId> {
    choose(state, &leaving(vm))
}

/// The VM as the scheduler sees it for a migration: its current node is ruled out.
pub fn leaving(vm: &Vm) -> Vm {
    let mut vm = vm.clone();
    let here = vm.placement.into_iter().chain(vm.moving.map(|it| it.to));
    vm.unfit
        .extend(here.map(|it| (it.node, "the VM is already there".to_owned())));
    vm
}

/// Why the VM has to be evicted from its broken node, if it has to.
pub fn evacuation_cause(state: &State, node: NodeId, vm: &Vm) -> Option<Cause> {
    state.condition_against(node, vm)?;
    if state.has_condition(node, Condition::CacheFailed) && state.uses_glidefs(vm) {
        return Some(Cause::CacheFailed);
    }
    let is_new = vm.made.is_empty() && vm.guest.started.is_none();
    let has_failed_to_leave = match vm.wanted {
        Wanted::Running => state.nodes[&node].is_draining && vm.why.is_some(),
        _ => vm.phase == Phase::Failed,
    };
    let is_stuck = is_new || has_failed_to_leave && state.disks_at_risk(vm).next().is_none();
    (is_stuck && elsewhere(state, vm).is_some()).then_some(Cause::Requested)
}

/// What each node lacks, if none has room to start the VM and none is about to make room.
pub fn shortage(state: &State, vm: &Vm) -> Option<String> {
    let mut reasons = Vec::new();
    for (id, node) in &state.nodes {
        match why_not(state, vm, *id)? {
            WhyNot::Unfit(_) => return None,
            why @ (WhyNot::Memory { .. } | WhyNot::Cpus { .. }) => {
                if state.on(*id).any(|it| it.wanted != Wanted::Running) {
                    return None;
                }
                reasons.push(format!("{}: {why}", node.name));
            }
            _ => {}
        }
    }
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

/// Why no other node can take the VM, or `None` if one can.
pub fn stuck(state: &State, vm: &Vm) -> Option<String> {
    if let Some(why) = vm.guest.settings.migration_obstacle()
        && vm.guest.deployment.is_none()
    {
        return Some(why);
    }
    let plan = plan(state, vm);
    let others = plan.nodes.iter().filter(|it| !vm.is_on(it.node));
    let reasons: Option<Vec<String>> = others
        .map(|it| Some(format!("{}: {}", it.name, it.why_not.as_ref()?)))
        .collect();
    Some(match reasons?.join("; ") {
        none if none.is_empty() => "there is no other node".to_owned(),
        reasons => format!("no other node can take the VM ({reasons})"),
    })
}

/// Why the node cannot take the VM, or `None` if it can.
pub fn why_not(state: &State, vm: &Vm, node: NodeId) -> Option<WhyNot> {
    let is_there = state.nodes.get(&node).filter(|it| !it.is_lost);
    let Some(is_there) = is_there else {
        return Some(WhyNot::Lost);
    };
    if is_there.maintenance_s.is_some() {
        return Some(WhyNot::Unfit(
            "the node is in a maintenance window".to_owned(),
        ));
    }
    if let Some(disk) = vm
        .spec
        .disks
        .iter()
        .find(|it| state.volume_locks.contains_key(&it.name))
    {
        return Some(WhyNot::Unfit(format!(
            "an operation on volume `{}` is in progress",
            disk.name
        )));
    }
    if let Some(why) = vm.unfit.get(&node) {
        return Some(WhyNot::Unfit(why.clone()));
    }
    if let Some(why) = state.failover_obstacle(vm) {
        return Some(WhyNot::Unfit(why));
    }
    if let Some(condition) = state.condition_against(node, vm) {
        return Some(WhyNot::Unfit(condition.to_string()));
    }
    if vm.wanted != Wanted::Running {
        // The VM only needs cleanup, which reserves no resources.
        return None;
    }
    if let Some(why) = vm.unfinished_rollback() {
        return Some(WhyNot::Unfit(why));
    }
    if is_there.is_draining {
        return Some(WhyNot::Drains);
    }
    if let Some(why) = unsuited(state, vm, (node, is_there)) {
        return Some(why);
    }
    let (free, wanted) = (free_for(state, vm, node), vm.spec.resources());
    if wanted.memory_mb > free.memory_mb {
        return Some(WhyNot::Memory {
            wanted: wanted.memory_mb,
            free: free.memory_mb,
        });
    }
    (wanted.cpus > free.cpus).then_some(WhyNot::Cpus {
        wanted: wanted.cpus,
        free: free.cpus,
    })
}

/// Checks node labels, taints and anti-affinity.
fn unsuited(state: &State, vm: &Vm, (id, node): (NodeId, &Node)) -> Option<WhyNot> {
    if let Some(why) = platform_obstacle(state, &vm.guest.settings, id)
        .or_else(|| state.hardware_obstacle(vm, id))
        .or_else(|| state.busy_devices(vm, id))
    {
        return Some(WhyNot::Unfit(why));
    }
    let place = &vm.spec.place;
    let mut wanted = place.on.iter();
    if let Some((key, value)) = wanted.find(|(key, value)| node.labels.get(key) != Some(value)) {
        return Some(WhyNot::Label(format!("{key}={value}")));
    }
    let mut taints = node.taints.iter();
    if let Some(taint) = taints.find(|it| !place.tolerates.contains(it)) {
        return Some(WhyNot::Taint(taint.clone()));
    }
    let avoids = |one: &Vm, other: &Vm| {
        let apart = &one.spec.place.apart;
        !apart.is_empty()
            && includes(&other.spec.labels, apart)
            && state.are_neighbors(&one.spec.name, &other.spec.name)
    };
    // Older logs replay with the rule that they were written under.
    let can_be_avoided = state.schema >= 6 && !vm.spec.labels.is_empty();
    if place.apart.is_empty() && !can_be_avoided {
        return None;
    }
    let mut others = state.on(id).filter(|it| it.spec.name != vm.spec.name);
    let other = others.find(|it| avoids(vm, it) || can_be_avoided && avoids(it, vm))?;
    Some(WhyNot::Apart(other.spec.name.clone()))
}

/// The node's free resources, counting this VM's own reservation as free.
fn free_for(state: &State, vm: &Vm, node: NodeId) -> Resources {
    let free = free(state, node);
    let own = match vm.is_on(node) {
        true => vm.spec.resources(),
        false => Resources::default(),
    };
    Resources {
        cpus: free.cpus.saturating_add(own.cpus),
        memory_mb: free.memory_mb.saturating_add(own.memory_mb),
    }
}

/// Whether a VM of this size would fit on some node without other workloads.
pub fn fits_some_node(state: &State, size: Resources) -> bool {
    let mut sizes = state.nodes.values().map(|it| it.resources);
    sizes.any(|it| {
        size.memory_mb <= it.memory_mb && size.cpus <= it.cpus.saturating_mul(vcpus_per_cpu(state))
    })
}

fn free(state: &State, node: NodeId) -> Resources {
    let has = state.nodes.get(&node).map(|it| it.resources);
    let (has, taken) = (has.unwrap_or_default(), state.taken(node));
    let cpus = has.cpus.saturating_mul(vcpus_per_cpu(state));
    Resources {
        cpus: cpus.saturating_sub(taken.cpus),
        memory_mb: has
            .memory_mb
            .saturating_sub(taken.memory_mb + state.function_memory_mb(node)),
    }
}

/// A node that has not advertised its platform runs only plain QEMU VMs.
pub fn platform_obstacle(
    state: &State,
    settings: &blixard_api::definition::VmSettings,
    node: NodeId,
) -> Option<String> {
    if let Some(why) = state.missing_devices(&settings.devices, node) {
        return Some(why);
    }
    match state.platforms.get(&node) {
        Some(platform) => platform.obstacle(settings),
        None => blixard_api::platform::Platform::default()
            .obstacle(settings)
            .map(|_| "it has not reported its hypervisors; upgrade all nodes".to_owned()),
    }
}
