//! What the API answers with.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Labels, Name, NodeId, Resources, VmSpec};
use crate::schedule::CPU_OVERCOMMIT;
use crate::state::{Phase, State, Vm, Wanted};

/// A machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VmDocument {
    pub name: Name,
    pub phase: Phase,
    pub wanted: Wanted,
    /// Why it is not as it is wanted.
    pub why: Option<String>,
    /// Where it runs.
    pub node: Option<Name>,
    /// Where it goes while it runs.
    pub moving_to: Option<Name>,
    /// Where its disks are in the cache.
    pub warm_on: Option<Name>,
    pub generation: Option<u64>,
    /// The revision of its last change.
    pub changed: u64,
    /// The disks that the VM created. Deleting the VM deletes these and keeps the others.
    #[serde(default)]
    pub created_disks: BTreeSet<Name>,
    pub spec: VmSpec,
}

/// A node, and what is promised of it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeDocument {
    pub id: NodeId,
    pub name: Name,
    pub role: Role,
    /// It is the one that answers.
    pub is_asked: bool,
    pub resources: Resources,
    pub taken: Resources,
    /// Processors may be promised so many times.
    pub cpu_overcommit: u32,
    pub vms: usize,
    pub labels: Labels,
    pub taints: BTreeSet<Name>,
    /// The others do not hear it.
    pub is_lost: bool,
    /// Its machines move away, and none comes.
    pub is_draining: bool,
    /// Its daemon stopped cleanly, and it keeps its VMs until the maintenance window ends.
    #[serde(default)]
    pub is_in_maintenance: bool,
}

/// One node's view of the cluster, which may be out of date. It is available without a quorum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastKnown {
    pub nodes: Vec<NodeDocument>,
    pub vms: Vec<VmDocument>,
    pub events: Vec<crate::state::Event>,
    /// The members that the node cannot connect to, with their addresses.
    pub unreachable: std::collections::BTreeMap<NodeId, String>,
}

/// Its part in what the cluster decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Leads,
    Votes,
    Listens,
}

impl VmDocument {
    pub(super) fn of(state: &State, vm: &Vm) -> Self {
        let name = |id: NodeId| state.nodes.get(&id).map(|it| it.name.clone());

        Self {
            name: vm.spec.name.clone(),
            phase: vm.phase,
            wanted: vm.wanted,
            why: vm.why.clone().or_else(|| obstacle(state, vm)),
            created_disks: vm.created.clone(),
            node: vm.placement.and_then(|it| name(it.node)),
            moving_to: vm.moving.and_then(|it| name(it.to.node)),
            warm_on: vm.last_node.and_then(name),
            generation: vm.placement.map(|it| it.generation.0),
            changed: vm.changed,
            spec: vm.spec.clone(),
        }
    }
}

/// What keeps the cluster from acting on a VM.
fn obstacle(state: &State, vm: &Vm) -> Option<String> {
    let Some(placement) = vm.placement else {
        let is_stuck = vm.needs_a_node() && crate::schedule::choose(state, vm).is_none();
        return is_stuck.then(|| {
            format!(
                "no node can take the VM; see `blixard plan {}`",
                vm.spec.name
            )
        });
    };
    let node = state.nodes.get(&placement.node)?;
    if node.maintenance_s.is_some() {
        return Some(format!(
            "blixardd is stopped on {}; this is the last reported phase",
            node.name
        ));
    }
    vm.must_fence
        .then(|| "waiting for the lease of the instance on the lost node to expire".to_owned())
}

impl NodeDocument {
    pub(super) fn all(state: &State, me: NodeId, role: impl Fn(NodeId) -> Role) -> Vec<Self> {
        let nodes = state.nodes.iter();
        let document = |(id, node): (&NodeId, &crate::state::Node)| Self {
            id: *id,
            name: node.name.clone(),
            role: role(*id),
            is_asked: *id == me,
            resources: node.resources,
            taken: state.taken(*id),
            cpu_overcommit: CPU_OVERCOMMIT,
            vms: state.on(*id).count(),
            labels: node.labels.clone(),
            taints: node.taints.clone(),
            is_lost: node.is_lost,
            is_draining: node.is_draining,
            is_in_maintenance: node.maintenance_s.is_some() && !node.is_lost,
        };
        nodes.map(document).collect()
    }
}
