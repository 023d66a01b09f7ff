//! Zones, which are the values of the node label `zone`. Pure.
//!
//! A zone is only ever a preference. For spreading, all nodes without the label count as one zone.

use std::collections::BTreeMap;

use blixard_api::model::{Name, NodeId};

use super::why_not;
use crate::{State, Vm};

const LABEL: &str = "zone";

impl State {
    pub fn zone(&self, node: NodeId) -> Option<&Name> {
        let mut labels = self.nodes.get(&node)?.labels.iter();
        labels.find_map(|(key, value)| (key.as_str() == LABEL).then_some(value))
    }

    /// The nodes in the zone of `node`, which is one of them.
    pub fn zone_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let zone = self.zone(node);
        let nodes = self.nodes.keys().copied();
        nodes.filter(move |other| self.zone(*other) == zone)
    }
}

/// The zone of the node that a VM is leaving in a failover or a migration, if another node there can take it.
pub(super) fn to_stay_in<'a>(state: &'a State, vm: &Vm) -> Option<&'a Name> {
    let failed = vm.guest.takeover.map(|it| it.home);
    let home = failed.or(vm.placement.map(|it| it.node))?;
    let zone = state.zone(home)?;
    let mut nodes = state.zone_of(home);
    nodes
        .any(|node| why_not(state, vm, node).is_none())
        .then_some(zone)
}

/// For each node, how many other replicas of the VM's deployment its zone has, and how many it has itself. Replicas
/// spread out, so that the failure of a zone or a node leaves some running.
pub(super) fn crowding(
    state: &State,
    vm: &Vm,
    counts_outdated: bool,
) -> BTreeMap<NodeId, (usize, usize)> {
    let is_sibling = |it: &&Vm| {
        it.guest.deployment == vm.guest.deployment
            && it.spec.name != vm.spec.name
            && it.guest.retired_ms.is_none()
            && (counts_outdated || !state.is_outdated_replica(it))
    };
    let count = |node: &NodeId| (*node, state.on(*node).filter(is_sibling).count());
    let on_node = Vec::from_iter(state.nodes.keys().map(count));
    let mut in_zone = BTreeMap::<_, usize>::new();
    for (node, count) in &on_node {
        *in_zone.entry(state.zone(*node)).or_default() += count;
    }
    let both = |(node, count)| (node, (in_zone[&state.zone(node)], count));
    on_node.into_iter().map(both).collect()
}
