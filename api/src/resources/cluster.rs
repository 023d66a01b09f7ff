//! Nodes, invitations and events.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::VmDocument;
use crate::model::{Labels, Name, NodeId, Resources};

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

/// Its part in what the cluster decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    Leads,
    Votes,
    Listens,
}

/// One node's view of the cluster, which may be out of date. It is available without a quorum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastKnown {
    pub nodes: Vec<NodeDocument>,
    pub vms: Vec<VmDocument>,
    pub events: Vec<Event>,
    /// The members that the node cannot connect to, with their addresses.
    pub unreachable: std::collections::BTreeMap<NodeId, String>,
}

/// One thing that happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub revision: u64,
    pub at_ms: u64,
    pub about: Name,
    pub what: String,
}

/// At this revision it is so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    pub revision: u64,
}

/// All that a node has to know. Whoever has it may become one.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    /// Of the node that made it.
    pub address: String,
    pub node: NodeId,
    /// The cluster's certificate, so that nobody else can answer.
    pub cluster: String,
    pub secret: String,
}

impl std::fmt::Debug for Invitation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Invitation(by {} at {})", self.node, self.address)
    }
}
