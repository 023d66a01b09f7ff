//! The scheduler's ranking of the nodes for one VM.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Name, NodeId, Resources};

/// The evaluated nodes, best first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Plan {
    pub nodes: Vec<Verdict>,
}

/// The scheduler's evaluation of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Verdict {
    pub node: NodeId,
    pub name: Name,
    /// `None` if the node is eligible.
    pub why_not: Option<WhyNot>,
    /// The node has the VM's disks cached.
    pub is_warm: bool,
    /// Estimated bytes of the VM's data in that cache, and their share of all its data.
    #[serde(default)]
    pub cached_bytes: u64,
    #[serde(default)]
    pub cached_percent: u64,
    /// The node has a VM that matches the `near` affinity.
    pub is_near: bool,
    pub free: Resources,
}

/// Why a node is ineligible.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WhyNot {
    #[error("the node is unreachable")]
    Lost,
    #[error("the node is draining")]
    Drains,
    #[error("{0}")]
    Unfit(String),
    #[error("the node has no label {0}")]
    Label(String),
    #[error("the VM does not tolerate the taint `{0}`")]
    Taint(Name),
    #[error("anti-affinity with VM `{0}` on this node")]
    Apart(Name),
    #[error("{wanted} vCPUs requested, {free} free")]
    Cpus { wanted: u32, free: u32 },
    #[error("{wanted} MB of memory requested, {free} free")]
    Memory { wanted: u64, free: u64 },
}

/// A [`Plan`], and how much of the VM's hot data each node has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PlanDetails {
    #[serde(flatten)]
    pub plan: Plan,
    /// The estimated size of the pages that the VM reads repeatedly.
    #[serde(default)]
    pub hot_bytes: u64,
    /// The share of those pages in the cache of each node that reports on the VM.
    #[serde(default)]
    pub hot_cached_percent: std::collections::BTreeMap<Name, u64>,
    /// The zone of each node that has the label `zone`.
    #[serde(default)]
    pub zones: std::collections::BTreeMap<Name, String>,
    /// Why the first node is the best.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl From<Plan> for PlanDetails {
    fn from(plan: Plan) -> Self {
        Self {
            plan,
            hot_bytes: 0,
            hot_cached_percent: Default::default(),
            zones: Default::default(),
            reason: None,
        }
    }
}

impl Plan {
    /// The best eligible node.
    pub fn chosen(&self) -> Option<&Verdict> {
        self.nodes.first().filter(|it| it.why_not.is_none())
    }
}
