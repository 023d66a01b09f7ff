//! Nodes, invitations and events.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::VmDocument;
use crate::model::{Labels, Name, NodeId, Resources};

/// A node and its allocated resources.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeDocument {
    pub id: NodeId,
    pub name: Name,
    pub role: Role,
    /// This node served the request.
    pub is_asked: bool,
    pub resources: Resources,
    pub taken: Resources,
    /// Allocatable vCPUs per CPU.
    pub cpu_overcommit: u32,
    pub vms: usize,
    #[serde(deserialize_with = "crate::model::labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    pub taints: BTreeSet<Name>,
    /// The cluster cannot reach the node.
    pub is_lost: bool,
    /// The node is migrating its VMs away and accepts no new ones.
    pub is_draining: bool,
    /// Its daemon stopped cleanly, and it keeps its VMs until the maintenance window ends.
    #[serde(default)]
    pub is_in_maintenance: bool,
    /// Absent until every node runs a version that reports it.
    pub platform: Option<crate::platform::Platform>,
}

/// A node's Raft role: leader, voter or learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Leads,
    Votes,
    Listens,
}

/// One node's view of the cluster, which may be out of date. It is available without a quorum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct LastKnown {
    pub nodes: Vec<NodeDocument>,
    pub vms: Vec<VmDocument>,
    pub events: Vec<Event>,
    /// The members that the node cannot connect to, with their addresses.
    pub unreachable: std::collections::BTreeMap<NodeId, String>,
}

/// An entry in the cluster's event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    pub revision: u64,
    pub at_ms: u64,
    pub about: Name,
    pub what: String,
}

/// The revision at which a change took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Done {
    pub revision: u64,
}

/// The credentials to join a cluster. Any holder can join as a node.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    /// The address of the inviting node.
    pub address: String,
    pub node: NodeId,
    /// The cluster's certificate, which authenticates the inviting node.
    pub cluster: String,
    pub secret: String,
}

impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Invitation(by {} at {})", self.node, self.address)
    }
}
