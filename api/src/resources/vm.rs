//! VMs and their snapshots.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::definition::{Hardware, Health, VmDefinition, VmSettings};
use crate::model::{Name, VmSpec};

/// A VM's spec and status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VmDocument {
    pub name: Name,
    pub phase: Phase,
    pub wanted: Wanted,
    /// Why the VM is not in its desired state.
    pub why: Option<String>,
    /// The node that runs the VM.
    pub node: Option<Name>,
    /// The target of a live migration in progress.
    pub moving_to: Option<Name>,
    /// The node that has the VM's disks cached.
    pub warm_on: Option<Name>,
    pub generation: Option<u64>,
    /// The revision of its last change.
    pub changed: u64,
    /// The disks that the VM created. Deleting the VM deletes these and keeps the others.
    #[serde(default)]
    pub created_disks: BTreeSet<Name>,
    /// The VM's address on its named network.
    #[schema(value_type = Option<String>)]
    pub address: Option<std::net::Ipv4Addr>,
    /// Set while a VM with a health check is on a node, or while its workload is down.
    pub health: Option<Health>,
    pub spec: VmSpec,
    #[serde(default, skip_serializing_if = "VmSettings::is_default")]
    pub settings: Box<VmSettings>,
    pub hardware: Option<Box<Hardware>>,
    /// Memory that the current migration has sent. Pages that the guest changes are sent again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migrated_bytes: Option<u64>,
    /// Why the VM is on its node, as recorded when it was placed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub placement_reason: Option<Box<str>>,
}

impl VmDocument {
    pub fn definition(&self) -> VmDefinition {
        VmDefinition {
            spec: self.spec.clone(),
            settings: self.settings.clone(),
        }
    }
}

/// A VM's desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    Running,
    /// Shut down. The disks stay on the node for a while.
    Stopped,
    /// Shut down, with the disks drained and released.
    Asleep,
    /// Like `Asleep`, but the VM resumes from saved memory instead of booting.
    Suspended,
    /// Removed from the nodes and the store.
    Deleted,
}

/// A VM's observed state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Waiting,
    Starting,
    Running,
    Stopping,
    Stopped,
    Asleep,
    Suspended,
    /// The VM failed to start; its node retries.
    Failed,
}

/// A VM's usage counters since it started. Compare two samples to get rates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmActivity {
    pub name: Name,
    pub node: Name,
    pub generation: u64,
    /// CPU time.
    pub busy_ms: u64,
    pub written_bytes: u64,
    /// Connections through the VM's forwarded ports.
    pub connections: usize,
}

/// A point-in-time snapshot of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    pub name: String,
    pub taken_at: String,
}
