//! Failover policies, node conditions and the cluster's timeouts.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::resources::{NodeDocument, VmDocument};

/// When a VM may restart elsewhere after its node has failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Failover {
    /// After the node timeout, even if writes are left behind.
    #[default]
    Auto,
    /// Only if no flushed write can be lost.
    Lossless,
    /// Only on request.
    Manual,
}

/// A fault that a node reports about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Condition {
    CacheFailed,
    GlidefsDown,
    DataDiskFull,
    DataDiskFailed,
    StoreUnreachable,
}

impl Condition {
    pub const ALL: &[Self] = &[
        Self::CacheFailed,
        Self::GlidefsDown,
        Self::DataDiskFull,
        Self::DataDiskFailed,
        Self::StoreUnreachable,
    ];

    /// Whether it affects every VM, and not only those with GlideFS disks.
    pub fn is_of_data_disk(self) -> bool {
        matches!(self, Self::DataDiskFull | Self::DataDiskFailed)
    }

    pub fn advice(self) -> &'static str {
        match self {
            Self::CacheFailed => "repair or replace the disk, then restart GlideFS",
            Self::GlidefsDown => "see glidefs.log in the data directory",
            Self::DataDiskFull => "free space in the data directory",
            Self::DataDiskFailed => "check the disk of the data directory",
            Self::StoreUnreachable => "check the store, and this node's network and credentials",
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CacheFailed => "cache disk failed",
            Self::GlidefsDown => "GlideFS is down",
            Self::DataDiskFull => "data disk full",
            Self::DataDiskFailed => "data disk failed",
            Self::StoreUnreachable => "store unreachable",
        })
    }
}

/// Each of a node's conditions, with the error that revealed it.
pub type Conditions = BTreeMap<Condition, String>;

/// Settings that apply to the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// A node that is silent for this long is lost.
    pub node_timeout_s: u32,
    /// After a cold start or a long loss of quorum, VMs that could lose writes wait this long for their nodes.
    pub cold_start_wait_s: u32,
    /// How long deleted disks can be restored. 0 turns the trash off.
    pub trash_s: u32,
    /// The QEMU CPU model of VMs that name none. `None` passes the node's CPU through.
    pub cpu_model: Option<String>,
    /// The ranges in which teams may choose the subnets of their networks, besides 10.208.0.0/12.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub team_subnets: Vec<ipnet::Ipv4Net>,
    /// Nodes offer this much more memory than they have. One that runs short ends idle timeouts early.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_overcommit_percent: u32,
    /// How many vCPUs a node offers for each of its CPUs. `None` means 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vcpus_per_cpu: Option<u32>,
    /// From the start of one scrub of the store to that of the next. `None` means 30 days, and 0 turns the scrub off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_s: Option<u32>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            node_timeout_s: 6,
            cold_start_wait_s: 5 * 60,
            trash_s: 24 * 60 * 60,
            cpu_model: None,
            team_subnets: Vec::new(),
            memory_overcommit_percent: 0,
            vcpus_per_cpu: None,
            scrub_s: None,
        }
    }
}

impl ClusterSettings {
    /// [`Self::scrub_s`], or its default.
    pub fn scrub_interval_s(&self) -> u32 {
        self.scrub_s.unwrap_or(30 * 86_400)
    }

    pub fn check(&self) -> Result<(), &'static str> {
        // A shorter timeout could expire before the node's 4 s lease.
        if !(6..=3600).contains(&self.node_timeout_s) {
            Err("the node timeout must be from 6 seconds to 1 hour")
        } else if self.cold_start_wait_s > 86_400 {
            Err("the wait after a cold start must be at most 1 day")
        } else if self.memory_overcommit_percent > 1000 {
            Err("the memory overcommit must be at most 1000 percent")
        } else if self
            .vcpus_per_cpu
            .is_some_and(|it| !(1..=1000).contains(&it))
        {
            Err("a node must offer from 1 to 1000 vCPUs per CPU")
        } else if self.team_subnets.len() > 64 {
            Err("grant teams at most 64 ranges")
        } else if self.scrub_interval_s() > 365 * 86_400 {
            Err("the interval of the scrub must be at most 365 days")
        } else if self.trash_s > 365 * 86_400 {
            Err("the time in the trash must be at most 365 days")
        } else if self.cpu_model.as_ref().is_some_and(|it| {
            !(1..=64).contains(&it.len())
                || !it
                    .chars()
                    .all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
        }) {
            Err("the CPU model must be a name from `qemu-system-x86_64 -cpu help`")
        } else {
            Ok(())
        }
    }
}

/// Moves a VM off a lost or broken node, whatever its policy.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FailOver {
    /// Required if flushed writes may exist only on that node.
    pub accept_loss: bool,
}

/// A node and its conditions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeStatus {
    #[serde(flatten)]
    pub node: NodeDocument,
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, String>)]
    pub conditions: Conditions,
}

impl From<NodeDocument> for NodeStatus {
    fn from(node: NodeDocument) -> Self {
        Self {
            node,
            conditions: Conditions::new(),
        }
    }
}

/// A VM, and the writes that its failovers left behind.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmStatus {
    #[serde(flatten)]
    pub vm: VmDocument,
    /// One line for each failover, until an operator restores or dismisses its writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub salvage: Vec<String>,
    /// What puts the VM's data at risk, such as a volume that is not mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Box<crate::workload::Workload>>,
    /// The class that was chosen for its disks, as a user writes it. `settings` has `durable` as `replicated` with the pool `store`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_class: Option<Box<str>>,
    /// Disk data that the target of the current migration has cached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warmed_bytes: Option<u64>,
    /// Its last migration failed after the handover, so the guest was booted instead of continuing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebooted_by_migration: bool,
}

impl From<VmDocument> for VmStatus {
    fn from(vm: VmDocument) -> Self {
        Self {
            storage_class: vm.settings.backing().map(|it| it.to_string().into()),
            vm,
            salvage: Vec::new(),
            warnings: Vec::new(),
            workload: None,
            warmed_bytes: None,
            rebooted_by_migration: false,
        }
    }
}

impl std::ops::Deref for VmStatus {
    type Target = VmDocument;

    fn deref(&self) -> &VmDocument {
        &self.vm
    }
}

impl std::ops::Deref for NodeStatus {
    type Target = NodeDocument;

    fn deref(&self) -> &NodeDocument {
        &self.node
    }
}
