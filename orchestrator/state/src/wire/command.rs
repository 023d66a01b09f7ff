//! The released form of the older changes, which cannot gain variants. The daemon uses [`Change`], whose JSON is the same. Pure.

use std::collections::BTreeSet;

use blixard_api::definition::VmDefinition;
use blixard_api::model::{Generation, Labels, Name, NodeId, Resources, VmSpec};
use serde::{Deserialize, Serialize};

use crate::{
    Change, Memory, NodeChange, VmChange, Wanted, downtime_max_ms, first_schema, is_first_schema,
};

/// A command with its request id and timestamp.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Idempotency key: a request with the same id is applied only once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub at_ms: u64,
    pub command: Command,
}

/// A change to the cluster state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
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
    /// Starts a node's maintenance window, or ends it with `None`.
    Maintain {
        node: NodeId,
        window_s: Option<u32>,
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
    Image(crate::ImageChange),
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
    Network(crate::NetworkChange),
    Route(crate::RouteChange),
    Volume(crate::VolumeChange),
    Function(crate::FunctionChange),
    Grant(crate::GrantChange),
    Ceph(crate::CephChange),
    Keys(crate::KeyChange),
    Tenancy(crate::TenancyChange),
    Operations(crate::AutomationChange),
    Deployment(crate::DeploymentChange),
    Advertise {
        node: NodeId,
        platform: blixard_api::platform::Platform,
    },
    TrustNixKey(String),
    /// Creates a VM whose disks and memory were just forked from a suspended VM at the revision `changed`.
    ForkMemory {
        vm: Box<VmDefinition>,
        source: Name,
        changed: u64,
        memory: Memory,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Define {
    Create,
    Fork,
    Change,
    Restart { at_once: bool },
}

/// Progress of a live migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moving {
    Ready,
    /// From now on only the target may run the VM.
    HandOver,
    /// The VM resumed on the target.
    Arrived {
        paused_ms: u64,
    },
    Failed {
        why: String,
    },
}

/// The status of a VM as observed by its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    Running,
    Stopping,
    Failed {
        why: String,
    },
    /// This node cannot open the VM's disks, but another node might.
    Unfit {
        why: String,
    },
    /// The running VM disappeared and will be restarted.
    Died,
    /// The guest powered itself off.
    PoweredOff,
    Stopped,
    Asleep,
    Suspended,
    /// The VM is deleted and its disks are cleaned up.
    Gone,
}

/// Converts in both directions. A variant of `$kind` has the same name and fields as that of `Command`.
macro_rules! adapt {
    ($($topic:ident($kind:ident) { $($variant:ident { $($field:ident),* })* })* ; { $($command:ident => $change:ident)* }) => {
        impl From<Command> for Change {
            fn from(command: Command) -> Self {
                match command {
                    $($(Command::$variant { $($field),* } => Self::$topic($kind::$variant { $($field),* }),)*)*
                    $(Command::$command(it) => Self::$change(it),)*
                }
            }
        }

        impl Change {
            /// `None` for a change that is newer than [`Command`].
            pub(crate) fn into_command(self) -> Option<Command> {
                Some(match self {
                    $($(Self::$topic($kind::$variant { $($field),* }) => Command::$variant { $($field),* },)*)*
                    $(Self::$change(it) => Command::$command(it),)*
                    _ => return None,
                })
            }
        }
    };
}

adapt! {
    Node(NodeChange) {
        Join { node, name, resources, labels, taints, schema }
        Invite { hash, until_ms }
        Admit { hash, node }
        Leave { node }
        Drain { node, is_draining }
        Hear { node, is_lost }
        Maintain { node, window_s }
        Advertise { node, platform }
    }
    Vm(VmChange) {
        Create { spec }
        Change { spec }
        Want { vm, wanted, at_once }
        Restart { vm, at_once, next }
        Rest { vm, generation }
        Place { vm, node }
        Wake { vm }
        Keep { vm, generation, memory }
        Recall { vm, generation }
        Migrate { vm, node, downtime_max_ms }
        Moving { vm, generation, step }
        Evict { vm, node }
        Report { vm, generation, found }
        Note { vm, generation, what }
        ClaimDisk { vm, generation, disk, is_claimed }
        CreateFork { spec }
        DeleteKeepingDisks { vm }
        Warn { vm, what }
        Define { vm, how }
        Guest { vm, generation, report }
        ForkMemory { vm, source, changed, memory }
    }
    ; {
        Image => Image
        Network => Network
        Route => Route
        Volume => Volume
        Function => Function
        Grant => Grant
        Ceph => Ceph
        Keys => Keys
        Tenancy => Tenancy
        Operations => Automation
        Deployment => Deployment
        TrustNixKey => TrustNixKey
    }
}
