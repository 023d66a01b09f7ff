//! The entries of the Raft log. Their JSON form is a stored format. Pure.

use std::collections::BTreeSet;

use blixard_api::model::{Generation, Labels, Name, NodeId, Resources, VmSpec, is_plain_label};
use serde::{Deserialize, Serialize};

use super::{Memory, Wanted, downtime_max_ms, first_schema, is_first_schema};

/// A command with what belongs to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Asked again with the same one, it is not done again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub at_ms: u64,
    pub command: Command,
}

/// All that can change the state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// A node is there, with this.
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
        /// The rules that it knows.
        #[serde(default = "first_schema", skip_serializing_if = "is_first_schema")]
        schema: u32,
    },
    Invite {
        hash: String,
        until_ms: u64,
    },
    /// A node has what it takes to come in.
    Admit {
        hash: String,
        node: NodeId,
    },
    /// A node leaves for good.
    Leave {
        node: NodeId,
    },
    /// A node is to be empty, or is to be used again.
    Drain {
        node: NodeId,
        is_draining: bool,
    },
    /// The leader hears a node no more, or again.
    Hear {
        node: NodeId,
        is_lost: bool,
    },
    Create {
        spec: VmSpec,
    },
    /// For its next start.
    Change {
        spec: VmSpec,
    },
    Want {
        vm: Name,
        wanted: Wanted,
        /// With its power cut, where it has to stop for that.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        at_once: bool,
    },
    /// Stop it, and start it again, as another one if that is said.
    Restart {
        vm: Name,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        at_once: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next: Option<Box<VmSpec>>,
    },
    /// Nobody has used it for as long as its spec says.
    Rest {
        vm: Name,
        generation: Generation,
    },
    Place {
        vm: Name,
        node: NodeId,
    },
    /// By who comes to it. One that was stopped stays stopped.
    Wake {
        vm: Name,
    },
    /// All that it has in memory is in the store. From here on what is left of it on its node must not go on.
    Keep {
        vm: Name,
        generation: Generation,
        memory: Memory,
    },
    /// Its memory is used now, or never: by this node, once.
    Recall {
        vm: Name,
        generation: Generation,
    },
    /// To another node, while it runs.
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
    /// Takes a machine from a node that is lost. Its disks go on from what was published last.
    Evict {
        vm: Name,
        node: NodeId,
    },
    Report {
        vm: Name,
        generation: Generation,
        found: Found,
    },
    /// What people should know of it, by the node that has it.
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
}

/// How far it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moving {
    Ready,
    /// Only the target may run it from here on.
    HandOver,
    /// It goes on there.
    Arrived {
        paused_ms: u64,
    },
    Failed {
        why: String,
    },
}

/// What a node found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Found {
    Running,
    Stopping,
    Failed {
        why: String,
    },
    /// This node cannot have its disks, and another one may.
    Unfit {
        why: String,
    },
    /// It ran, and nothing of it is there any more. It is started again.
    Died,
    /// Ended by its own guest.
    PoweredOff,
    Stopped,
    Asleep,
    Suspended,
    /// Its disks are deleted too.
    Gone,
}

impl Command {
    /// The first rules that have it. A node that does not know them would read something else, or nothing.
    pub(crate) fn schema(&self) -> u32 {
        let are_plain =
            |labels: &Labels| labels.iter().all(|(key, value)| is_plain_label(key, value));
        let of_spec = |spec: &VmSpec| {
            let labels = [
                &spec.labels,
                &spec.place.on,
                &spec.place.near,
                &spec.place.apart,
            ];
            match (labels.into_iter().all(are_plain), spec.stop_wait_s) {
                (false, _) => 6,
                (true, Some(_)) => 2,
                (true, None) => 1,
            }
        };
        match self {
            Self::Create { spec } | Self::Change { spec } => of_spec(spec),
            Self::Restart { next, .. } => next.as_deref().map_or(1, of_spec).max(2),
            Self::Want { at_once: true, .. } | Self::Note { .. } => 2,
            Self::Join { labels, .. } if !are_plain(labels) => 6,
            Self::Maintain { .. }
            | Self::ClaimDisk { .. }
            | Self::CreateFork { .. }
            | Self::DeleteKeepingDisks { .. }
            | Self::Warn { .. } => 6,
            _ => 1,
        }
    }

    /// The machine and the node that it may change, as far as the index knows anything of that.
    pub(super) fn about(&self) -> (Option<&Name>, Option<NodeId>) {
        match self {
            Self::Create { spec } | Self::Change { spec } | Self::CreateFork { spec } => {
                (Some(&spec.name), None)
            }
            Self::Want { vm, .. }
            | Self::Rest { vm, .. }
            | Self::Place { vm, .. }
            | Self::Wake { vm }
            | Self::Keep { vm, .. }
            | Self::Recall { vm, .. }
            | Self::Migrate { vm, .. }
            | Self::Moving { vm, .. }
            | Self::Evict { vm, .. }
            | Self::Restart { vm, .. }
            | Self::Note { vm, .. }
            | Self::ClaimDisk { vm, .. }
            | Self::DeleteKeepingDisks { vm }
            | Self::Report { vm, .. } => (Some(vm), None),
            Self::Join { node, .. }
            | Self::Leave { node }
            | Self::Drain { node, .. }
            | Self::Maintain { node, .. }
            | Self::Hear { node, .. } => (None, Some(*node)),
            Self::Invite { .. } | Self::Admit { .. } | Self::Warn { .. } => (None, None),
        }
    }
}
