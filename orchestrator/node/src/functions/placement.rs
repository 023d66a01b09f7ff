//! Chooses the node for a function's next instance, and each node's share of its minimum. Pure.
//!
//! ```text
//! score = 2 if it has the snapshot + 2 if it has the disks of a `near` VM + 1 if the trigger is there - 4 * load
//! ```
//!
//! The load is the higher of two shares: vCPUs of instances per CPU, and reserved memory.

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
        2.0 * f64::from(has_snapshot) + 2.0 * f64::from(has_data) + f64::from(id == trigger)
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
    let node = eligible.max_by(|a, b| score(*a).total_cmp(&score(*b)))?;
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

/// The instances that a node keeps while the function is idle. The nodes cover the minimum in the order of their IDs.
pub(super) fn floor(function: &Function, node: NodeId) -> u32 {
    let earlier: u32 = function.grants.range(..node).map(|it| it.1).sum();
    function
        .spec
        .min_instances
        .saturating_sub(earlier)
        .min(function.grant(node))
}
