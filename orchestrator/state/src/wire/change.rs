//! Every change that the Raft log can hold, grouped by topic. Its JSON form is a stored format. Pure.

use std::collections::BTreeSet;

use blixard_api::definition::VmDefinition;
use blixard_api::model::{Generation, Labels, Name, NodeId, Resources, VmSpec};
use blixard_api::namespace::SEPARATOR;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::variant::is_variant_of;
use crate::{
    ArchiveChange, AutomationChange, CephChange, CheckpointChange, Define, DeploymentChange,
    FailoverChange, Found, FunctionChange, GrantChange, HealthChange, ImageChange, KeyChange, Kind,
    LiveChange, Memory, Moving, NetworkChange, OperationChange, OwnerChange, Rebuilt, RouteChange,
    SandboxChange, SnapshotChange, SnapshotTaken, TenancyChange, UsageChange, VolumeChange, Wanted,
    downtime_max_ms, first_schema, is_first_schema,
};

/// A change with its request ID and timestamp.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub at_ms: u64,
    pub command: Change,
}

/// The variants of `Node` and `Vm` are stored without their topic, as in `{"wake": {"vm": "web"}}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
pub enum Change {
    #[serde(skip)]
    Node(NodeChange),
    Health(HealthChange),
    Keys(KeyChange),
    /// The leader's clock is behind timestamps in the state, so one of them was wrong.
    Rewind,

    #[serde(skip)]
    Vm(VmChange),
    Live(LiveChange),
    Failover(FailoverChange),
    Sandbox(SandboxChange),
    Operation(OperationChange),

    Snapshot(SnapshotChange),
    Checkpoint(CheckpointChange),
    Archive(ArchiveChange),

    Image(ImageChange),
    Volume(VolumeChange),
    Ceph(CephChange),
    Network(NetworkChange),
    Route(RouteChange),
    Certificate(crate::CertificateChange),
    Deployment(DeploymentChange),
    #[serde(rename = "operations")]
    Automation(AutomationChange),
    TrustNixKey(String),
    /// Stops trusting the Nix signing keys of all other rotations, if this one is still the latest.
    RevokeNixKeys {
        rotation: u64,
    },
    /// A node is about to copy this closure to the binary cache.
    NixPublished(String),

    Function(FunctionChange),
    Grant(GrantChange),
    Rebuilt(Rebuilt),
    SnapshotTaken(SnapshotTaken),

    Tenancy(TenancyChange),
    Owner(OwnerChange),
    Usage(UsageChange),
    /// A client is about to delete the resource with this key.
    Deleting(Kind, Name),
    /// See [`Self::unless_changed_since`].
    Conditional {
        revision: u64,
        change: Box<Self>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// Registers a node or updates its registration.
    Join {
        node: NodeId,
        name: Name,
        resources: Resources,
        #[serde(
            default,
            deserialize_with = "blixard_api::model::labels",
            skip_serializing_if = "Labels::is_empty"
        )]
        labels: Labels,
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        taints: BTreeSet<Name>,
        /// The newest schema that the node supports.
        #[serde(default = "first_schema", skip_serializing_if = "is_first_schema")]
        schema: u32,
    },
    Invite {
        hash: String,
        until_ms: u64,
    },
    /// Admits a node that presented an invitation.
    Admit {
        hash: String,
        node: NodeId,
    },
    /// Removes a node permanently.
    Leave {
        node: NodeId,
    },
    /// Starts or stops draining a node.
    Drain {
        node: NodeId,
        is_draining: bool,
    },
    /// The leader lost or regained contact with a node.
    Hear {
        node: NodeId,
        is_lost: bool,
    },
    /// Starts a node's maintenance window, or ends it with `None`.
    Maintain {
        node: NodeId,
        window_s: Option<u32>,
    },
    Advertise {
        node: NodeId,
        platform: blixard_api::platform::Platform,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmChange {
    Create {
        spec: VmSpec,
    },
    /// Replaces a VM's spec for its next start.
    Change {
        spec: VmSpec,
    },
    Want {
        vm: Name,
        wanted: Wanted,
        /// If the VM has to stop, power it off without a guest shutdown.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        at_once: bool,
    },
    /// Stops and starts a VM, with the spec `next` if given.
    Restart {
        vm: Name,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        at_once: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Box<VmSpec>>,
    },
    /// The VM reached the idle timeout in its spec.
    Rest {
        vm: Name,
        generation: Generation,
    },
    Place {
        vm: Name,
        node: NodeId,
    },
    /// Wakes a VM for an incoming connection. A stopped VM stays stopped.
    Wake {
        vm: Name,
    },
    /// Records that the VM's memory is saved in the store. The instance on its node must not resume after this.
    Keep {
        vm: Name,
        generation: Generation,
        memory: Memory,
    },
    /// Claims the saved memory for this node, so that it is restored at most once.
    Recall {
        vm: Name,
        generation: Generation,
    },
    /// Starts a live migration.
    Migrate {
        vm: Name,
        node: NodeId,
        #[serde(default = "downtime_max_ms")]
        downtime_max_ms: u32,
    },
    Moving {
        vm: Name,
        generation: Generation,
        step: Moving,
    },
    /// Removes a VM from a lost node. Its disks continue from their last published cut.
    Evict {
        vm: Name,
        node: NodeId,
    },
    Report {
        vm: Name,
        generation: Generation,
        found: Found,
    },
    /// Adds an event about a VM from the VM's own node.
    Note {
        vm: Name,
        generation: Generation,
        what: String,
    },
    /// Records that the VM is about to create this disk, which does not exist yet.
    ClaimDisk {
        vm: Name,
        generation: Generation,
        disk: Name,
        /// False withdraws the claim, after the disk could not be created.
        is_claimed: bool,
    },
    /// Creates a VM whose disks were just forked for it.
    CreateFork {
        spec: VmSpec,
    },
    /// Deletes a VM and leaves all of its disks in the store.
    DeleteKeepingDisks {
        vm: Name,
    },
    /// Adds an event about a VM from any node.
    Warn {
        vm: Name,
        what: String,
    },
    /// Creates or changes a VM that has network or guest settings.
    Define {
        vm: Box<VmDefinition>,
        how: Define,
    },
    Guest {
        vm: Name,
        generation: Generation,
        report: crate::GuestReport,
    },
    /// Creates a VM whose disks and memory were just forked from a suspended VM at the revision `changed`.
    ForkMemory {
        vm: Box<VmDefinition>,
        source: Name,
        changed: u64,
        memory: Memory,
    },
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Node(change) => change.serialize(serializer),
            Self::Vm(change) => change.serialize(serializer),
            // The inherent method that `remote = "Self"` derives, so this does not recurse.
            _ => Self::serialize(self, serializer),
        }
    }
}

/// `#[serde(untagged)]` could not read maps with numbers as keys.
impl<'de> Deserialize<'de> for Change {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = serde_json::Value::deserialize(deserializer)?;
        let read = if is_variant_of::<VmChange>(&json) {
            VmChange::deserialize(&json).map(Self::Vm)
        } else if is_variant_of::<NodeChange>(&json) {
            NodeChange::deserialize(&json).map(Self::Node)
        } else {
            Self::deserialize(&json)
        };
        read.map_err(D::Error::custom)
    }
}

impl Change {
    /// Whether every node of a cluster at this schema can decode it.
    pub fn is_supported(&self, schema: u32) -> bool {
        self.schema() <= schema && (schema >= 11 || !self.has_qualified_key())
    }

    /// The replacement makes a name invalid, and leaves labels and free text valid.
    fn has_qualified_key(&self) -> bool {
        let json = serde_json::json!(self).to_string();
        json.contains(SEPARATOR)
            && serde_json::from_str::<Self>(&json.replace(SEPARATOR, "._")).is_err()
    }
}

macro_rules! topics {
    ($($topic:ident($change:ty))*) => {$(
        impl From<$change> for Change {
            fn from(change: $change) -> Self {
                Self::$topic(change)
            }
        }
    )*};
}

topics! {
    Node(NodeChange)
    Vm(VmChange)
    Image(ImageChange)
    Operation(OperationChange)
    Rebuilt(Rebuilt)
    SnapshotTaken(SnapshotTaken)
    Health(HealthChange)
    Failover(FailoverChange)
    Archive(ArchiveChange)
    Owner(OwnerChange)
    Usage(UsageChange)
    Checkpoint(CheckpointChange)
    Snapshot(SnapshotChange)
    Live(LiveChange)
    Sandbox(SandboxChange)
    Keys(KeyChange)
    Volume(VolumeChange)
    Ceph(CephChange)
    Network(NetworkChange)
    Route(RouteChange)
    Deployment(DeploymentChange)
    Automation(AutomationChange)
    Function(FunctionChange)
    Grant(GrantChange)
    Tenancy(TenancyChange)
    Certificate(crate::CertificateChange)
}

impl VmChange {
    /// Uses a command that older nodes know, if the VM has no settings.
    pub fn define(vm: VmDefinition, how: Define) -> Self {
        if !vm.settings.is_default() {
            return Self::Define {
                vm: Box::new(vm),
                how,
            };
        }
        let spec = vm.spec;
        match how {
            Define::Create => Self::Create { spec },
            Define::Fork => Self::CreateFork { spec },
            Define::Change => Self::Change { spec },
            Define::Restart { at_once } => Self::Restart {
                vm: spec.name.clone(),
                at_once,
                next: Some(Box::new(spec)),
            },
        }
    }

    pub(crate) fn vm(&self) -> &Name {
        match self {
            Self::Create { spec } | Self::Change { spec } | Self::CreateFork { spec } => &spec.name,
            Self::Define { vm, .. } | Self::ForkMemory { vm, .. } => &vm.spec.name,
            Self::Want { vm, .. }
            | Self::Restart { vm, .. }
            | Self::Rest { vm, .. }
            | Self::Place { vm, .. }
            | Self::Wake { vm }
            | Self::Keep { vm, .. }
            | Self::Recall { vm, .. }
            | Self::Migrate { vm, .. }
            | Self::Moving { vm, .. }
            | Self::Evict { vm, .. }
            | Self::Report { vm, .. }
            | Self::Note { vm, .. }
            | Self::ClaimDisk { vm, .. }
            | Self::DeleteKeepingDisks { vm }
            | Self::Warn { vm, .. }
            | Self::Guest { vm, .. } => vm,
        }
    }
}

impl Entry {
    /// Converts the entry from its proposer's clock to the leader's, so that only one clock decides.
    pub fn restamp(&mut self, now_ms: u64) {
        if let Change::Node(NodeChange::Invite { until_ms, .. }) = &mut self.command {
            *until_ms = until_ms.saturating_sub(self.at_ms).saturating_add(now_ms);
        }
        self.at_ms = now_ms;
    }
}
