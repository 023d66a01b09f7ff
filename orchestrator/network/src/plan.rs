//! The bridges and tap devices that one node should have. Pure.

use std::net::Ipv4Addr;
use std::num::NonZeroU32;

use blixard_api::model::{Generation, Name, NodeId};
use ipnet::Ipv4Net;

use orchestrator_state::{State, Vm};

pub(super) const TAP_PREFIX: &str = "bxt";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) bridges: Vec<Bridge>,
    pub(super) taps: Vec<Tap>,
    /// A change of the members changes the overlay's peers.
    nodes: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bridge {
    pub(super) network: Name,
    pub(super) vni: u32,
    pub(super) subnet: Ipv4Net,
    pub(super) mtu: u16,
    pub(super) internal: bool,
    pub(super) has_functions: bool,
    /// The same on every node.
    pub(super) gateway: Ipv4Addr,
    /// Unique to this node.
    pub(super) address: Ipv4Addr,
    /// The kernel's index of the bridge, once it exists. Sockets must be reopened when it changes.
    pub(super) index: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tap {
    pub(super) generation: Generation,
    pub(super) network: Name,
    pub(super) address: Ipv4Addr,
    pub(super) bandwidth_mbit: Option<NonZeroU32>,
    pub(super) queues: u32,
    pub(super) has_idle_timeout: bool,
    /// Traffic has woken the VM, and its health check has not passed yet.
    pub(super) holds_connections: bool,
    /// The addresses of the nodes that the VM has migrated from.
    pub(super) earlier_nodes: Vec<Ipv4Addr>,
}

impl Plan {
    pub(super) fn new(state: &State, me: NodeId, now_ms: u64) -> Self {
        let functions = state
            .functions
            .all
            .values()
            .take_while(|_| !state.networks.is_empty());
        let with_functions = std::collections::BTreeSet::from_iter(
            functions.filter_map(|it| it.spec.network.as_ref()),
        );
        let bridges = state.networks.iter().filter_map(|(name, it)| {
            Some(Bridge {
                network: name.clone(),
                vni: it.vni,
                subnet: it.subnet,
                mtu: it.mtu,
                internal: it.internal,
                has_functions: with_functions.contains(name),
                gateway: it.gateway(),
                address: *it.nodes.get(&me)?,
                index: 0,
            })
        });
        Self {
            bridges: bridges.collect(),
            taps: state
                .on(me)
                .filter_map(|vm| Tap::new(state, vm, me, now_ms))
                .collect(),
            nodes: state.nodes.keys().copied().collect(),
        }
    }
}

/// The names leave out the node, so that nodes on one host share a bridge.
impl Bridge {
    pub(super) fn name(&self) -> String {
        format!("bxn{:06x}", self.vni)
    }

    pub(super) fn vxlan(&self) -> String {
        format!("bxv{:06x}", self.vni)
    }

    /// The daemon's end of the monitor port.
    pub(super) fn monitor(&self) -> String {
        format!("bxm{:06x}", self.vni)
    }

    /// The bridge's end of the monitor port.
    pub(super) fn monitor_peer(&self) -> String {
        format!("bxp{:06x}", self.vni)
    }

    pub(super) fn domain(&self) -> String {
        format!("{}.internal", self.network.local())
    }
}

impl Tap {
    fn new(state: &State, vm: &Vm, me: NodeId, now_ms: u64) -> Option<Self> {
        let name = vm.guest.settings.network.as_ref()?;
        let network = state.networks.get(name)?;
        let earlier = vm.guest.earlier_nodes.iter().filter(|it| **it != me);
        Some(Self {
            generation: vm
                .placement
                .into_iter()
                .chain(vm.moving.map(|it| it.to))
                .find(|it| it.node == me)?
                .generation,
            network: name.clone(),
            address: vm.guest.address?,
            bandwidth_mbit: vm.guest.settings.bandwidth_mbit,
            queues: vm.network_queues(),
            has_idle_timeout: vm.spec.idle.is_some(),
            holds_connections: vm.holds_connections(now_ms),
            earlier_nodes: earlier
                .filter_map(|it| network.nodes.get(it).copied())
                .collect(),
        })
    }

    pub(super) fn name(&self) -> String {
        format!("{TAP_PREFIX}{:x}", self.generation.0)
    }

    /// The device that shapes the traffic from the guest.
    pub(super) fn shaper(&self) -> String {
        format!("bxs{:x}", self.generation.0)
    }
}

/// A locally administered MAC address. It is unique because subnets do not overlap.
pub fn mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0xb1, a, b, c, d]
}

pub fn mac_text(address: Ipv4Addr) -> String {
    mac(address).map(|it| format!("{it:02x}")).join(":")
}

/// The device group that marks a node's links.
pub(super) fn group(node: NodeId) -> u64 {
    node.0 % (1 << 30) + (1 << 30)
}
