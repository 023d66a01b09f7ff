//! Zones, which are the values of the node label `zone`. Pure.
//!
//! A zone is only ever a preference. All nodes without the label form one zone.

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
