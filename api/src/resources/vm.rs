//! VMs and their snapshots.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Name, VmSpec};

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

/// What somebody asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    Running,
    /// Its disks stay where they are, for a while.
    Stopped,
    /// Nothing of it is on any node.
    Asleep,
    /// The same, and it goes on where it was instead of booting.
    Suspended,
    /// Nor in the store.
    Deleted,
}

/// What is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Waiting,
    Starting,
    Running,
    Stopping,
    Stopped,
    Asleep,
    Suspended,
    /// It does not start; its node tries again.
    Failed,
}

/// What a machine did since it was started. Two of these, and the time between, say what it does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmActivity {
    pub name: Name,
    pub node: Name,
    pub generation: u64,
    /// Processor time.
    pub busy_ms: u64,
    pub written_bytes: u64,
    /// That came in by its ports.
    pub connections: usize,
}

/// What a disk was at a moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub name: String,
    pub taken_at: String,
}
