//! GitOps sources, backups and diagnostics.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::{Labels, Name};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GitSource {
    pub name: Name,
    pub url: String,
    /// The default is the repository's.
    pub branch: Option<String>,
    /// The directory with the resource files.
    pub path: Option<String>,
    /// A secret with `USER:PASSWORD` for HTTPS.
    pub secret: Option<Name>,
    pub namespace: Option<Name>,
    pub interval_s: Option<u32>,
    /// Delete resources that were removed from the files. Data is never deleted.
    #[serde(default)]
    pub prune: bool,
    /// Undo drift without waiting for a commit.
    #[serde(default)]
    pub self_heal: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitSync {
    /// The last commit that was applied completely.
    pub revision: Option<String>,
    /// The newest commit of the branch.
    pub head: Option<String>,
    pub error: Option<String>,
    /// How the cluster differs from the files.
    pub drift: Vec<String>,
    /// The resources that this source has applied, as `KIND/NAME`.
    pub managed: BTreeSet<String>,
    /// The last request for a sync that was carried out.
    pub handled: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GitStatus {
    pub name: Name,
    pub source: GitSource,
    pub sync: GitSync,
    /// The cluster revision at which a sync was last requested.
    pub requested: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupPolicy {
    pub name: Name,
    /// A cron expression, in UTC.
    pub schedule: String,
    /// Snapshots to keep of each volume.
    pub keep: u8,
    /// Snapshot only the disks of VMs with these labels. The default is every volume.
    #[serde(default, deserialize_with = "crate::model::labels")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub selector: Labels,
    /// A second store for a copy of the whole first one: a URL, or the path of a GlideFS configuration on the nodes.
    pub copy_to: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStatus {
    pub name: Name,
    pub policy: BackupPolicy,
    pub created_ms: u64,
    /// The cluster revision at which a run was last requested.
    pub requested: u64,
    pub last: Option<BackupRun>,
    pub last_success_ms: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupRun {
    pub started_ms: u64,
    /// The last request for a run before it started.
    pub handled: u64,
    pub snapshots: u64,
    pub copied_bytes: u64,
    /// The first failure.
    pub error: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// Needed if the store has the state of several clusters.
    pub cluster: Option<Name>,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Restored {
    pub cluster: Name,
    pub taken_at: String,
    pub vms: usize,
    pub functions: usize,
    /// Secrets and TLS keys that must be set again, because the store has no password and so no keys.
    pub lost_secrets: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    Warning,
    Failed,
}

#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Diagnosis {
    pub node: String,
    pub check: String,
    pub result: Severity,
    /// What is wrong, and how to fix it.
    pub advice: Option<String>,
}

/// Where the time of a start went.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct StartTrace {
    /// Of the VM or function.
    pub name: String,
    pub node: String,
    /// `boot`, `resume`, `fork`, `sandbox` or `function`.
    pub kind: String,
    pub ended_ms: u64,
    /// Milliseconds for each of `raft`, `store`, `hypervisor`, `paging` and `guest`.
    pub phases_ms: BTreeMap<String, f64>,
}

/// How much of a VM's data each node has cached.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct VmWarmth {
    pub name: Name,
    pub node: Option<Name>,
    pub cached_percent: BTreeMap<String, u64>,
}

/// The volume with a cluster's state. `suffix` selects a snapshot (`@NAME`) or the fence marker (`.fenced`).
pub fn state_volume(cluster: &Name, suffix: &str) -> Name {
    Name(format!("cluster.{cluster}{suffix}"))
}

/// The check that names the suspended VMs which a hypervisor upgrade may reboot.
pub const SUSPENDED_CHECK: &str = "suspended VMs";
