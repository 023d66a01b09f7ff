//! Chooses the node for a function's next instance, and each node's share of its minimum. Pure.
//!
//! ```text
//! score = 2 if it has the snapshot + 2 if it has the disks of a `near` VM + 1 if the trigger is there
//!         + 2 if it is in the trigger's zone - 4 * load
//! ```
//!
//! The load is the higher of two shares: vCPUs of instances per CPU, and reserved memory. The instances of the minimum go to the
//! zones with the fewest first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use blixard_api::function::Version;
use blixard_api::model::NodeId;

use orchestrator_state::Kind;
use orchestrator_state::{Change, Function, GrantChange, State};

/// The command that adds one instance on the best of the allowed nodes.
pub(super) fn grow(
    state: &State,
    function: &Function,
    version: &Version,
    trigger: NodeId,
    is_allowed: impl Fn(NodeId) -> bool,
) -> Option<Change> {
    let score = |id: NodeId| {
        let total = state.nodes[&id].resources;
        let cpus = f64::from(state.functions.hosts[&id].cpus) / f64::from(total.cpus.max(1));
        let memory = (state.taken(id).memory_mb + state.function_memory_mb(id)) as f64
            / total.memory_mb.max(1) as f64;
        let has_snapshot = function.cached.get(&id) == Some(&version.number);
        let has_data = state
            .labelled(&function.spec.near)
            .filter(|it| {
                state.namespace_of(Kind::Vm, &it.spec.name)
                    == state.namespace_of(Kind::Function, &function.spec.name)
            })
            .any(|it| it.disks_are_on() == Some(id));
        2.0 * f64::from(has_snapshot)
            + 2.0 * f64::from(has_data)
            + f64::from(id == trigger)
            + 2.0 * f64::from(state.zone(id) == state.zone(trigger))
            - 4.0 * cpus.max(memory)
    };
    if function.granted() >= function.spec.max_instances {
        return None;
    }
    let eligible = state
        .nodes
        .keys()
        .copied()
        .filter(|id| is_allowed(*id) && state.may_grant(function, version, *id).is_ok());
    let is_minimum = function.granted() < function.spec.min_instances;
    let spread = |id: NodeId| {
        let grants = state.zone_of(id).map(|it| function.grant(it));
        is_minimum.then(|| Reverse(grants.sum::<u32>()))
    };
    let node = eligible.max_by(|a, b| {
        let by_zone = spread(*a).cmp(&spread(*b));
        by_zone.then_with(|| score(*a).total_cmp(&score(*b)))
    })?;
    let from = function.grant(node);
    Some(Change::Grant(GrantChange::Set {
        name: function.spec.name.clone(),
        node,
        version: version.number,
        from,
        to: from + 1,
    }))
}

/// Why no node can take an instance, or `None` if one can.
pub(super) fn obstacles(state: &State, function: &Function, version: &Version) -> Option<String> {
    let reasons = state.nodes.iter().map(|(id, node)| {
        Some(format!(
            "{}: {}",
            node.name,
            state.may_grant(function, version, *id).err()?
        ))
    });
    Some(format!(
        "no node can run function `{}` ({})",
        function.spec.name,
        reasons.collect::<Option<Vec<_>>>()?.join("; ")
    ))
}

/// The instances that a node keeps while the function is idle.
pub(super) fn floor(state: &State, function: &Function, node: NodeId) -> u32 {
    let grants = function.grants.iter();
    let grants = grants.map(|(id, count)| (state.zone(*id), *id, *count));
    share_of_minimum(grants, function.spec.min_instances, node)
}

/// The zones cover the minimum in turns, and the nodes of a zone in the order of their IDs.
fn share_of_minimum<Zone: Ord>(
    grants: impl Iterator<Item = (Zone, NodeId, u32)>,
    minimum: u32,
    node: NodeId,
) -> u32 {
    let (mut turns, mut instances) = (BTreeMap::<Zone, u32>::new(), Vec::new());
    for (zone, id, count) in grants {
        let next = turns.entry(zone).or_default();
        instances.extend((*next..*next + count.min(minimum)).map(|turn| (turn, id)));
        *next += count;
    }
    instances.sort_unstable();
    let kept = instances.into_iter().take(minimum as usize);
    kept.map(|(_, id)| u32::from(id == node)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_is_spread_over_the_zones() {
        for (zones, minimum, expected) in [
            (["a", "a", "b"], 2, [1, 0, 1]),
            (["a", "a", "b"], 4, [2, 1, 1]),
            (["a", "a", "a"], 3, [2, 1, 0]),
        ] {
            let grants = || (0..3).map(|it| (zones[it], NodeId(it as u64), [2, 2, 1][it]));
            let shares = [0, 1, 2].map(|it| share_of_minimum(grants(), minimum, NodeId(it)));
            assert_eq!(shares, expected, "{zones:?}, {minimum}");
        }
    }
}
