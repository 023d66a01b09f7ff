//! Recovery points: deleted VMs and volumes, backups, and writes that a failover left behind.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Name;
use crate::operations::{BackupStatus, Restored};
use crate::volume::ExportName;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Source {
    Trash,
    Salvage,
    Backup,
}

/// A VM or volume at one point in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct RecoveryPoint {
    pub id: u64,
    pub name: Name,
    pub source: Source,
    /// When it was deleted, backed up or failed over.
    pub at_ms: u64,
    /// `None` if its namespace was deleted. Only an admin sees it then.
    pub namespace: Option<Name>,
    /// It includes a VM's definition.
    pub is_vm: bool,
    pub disks: Vec<Name>,
    /// It includes the memory of a suspended VM.
    pub has_memory: bool,
    pub is_restorable: bool,
    /// It is being deleted from the store.
    pub is_purging: bool,
    /// The time that it has left in the trash.
    pub expires_in_s: Option<u64>,
    /// The policy that made a backup.
    pub policy: Option<Name>,
    /// Its state, in words.
    pub note: String,
}

impl RecoveryPoint {
    pub fn new(id: u64, name: Name, source: Source) -> Self {
        Self {
            id,
            name,
            source,
            at_ms: 0,
            namespace: None,
            is_vm: false,
            disks: Vec::new(),
            has_memory: false,
            is_restorable: true,
            is_purging: false,
            expires_in_s: None,
            policy: None,
            note: String::new(),
        }
    }
}

/// How to restore a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RestorePoint {
    /// A new name. A VM's disks are renamed as those of a fork are.
    pub name: Option<Name>,
    /// Restore a VM's disks as volumes, without the VM.
    pub disks_only: bool,
    /// Read a backup's data from the second store of this backup policy. Needs the role admin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_copy: Option<Name>,
}

/// A volume to restore from a policy's second store. It need not be in a listed backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreVolume {
    /// The backup policy that makes the copy.
    pub from_copy: Name,
    /// The name that the volume has or had.
    pub volume: Name,
    /// Its export, if the copy has several volumes that had this name.
    #[schema(value_type = Option<String>)]
    pub export: Option<ExportName>,
    /// Restore this snapshot instead of the volume's own content.
    pub snapshot: Option<String>,
    /// Restore the newest state up to this time in UTC, such as `2027-01-02` or `2027-01-02 03:00`.
    pub at: Option<String>,
    /// The name of the new volume.
    pub name: Name,
}

/// The resources that a restore created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PointRestored {
    pub vm: Option<Name>,
    pub volumes: Vec<Name>,
    /// How the VM differs from the saved one, such as a port that was taken meanwhile.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The result of a rollback to a snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct VmRestored {
    pub revision: u64,
    /// How the VM differs from the snapshot, and what became of its other disks.
    pub notes: Vec<String>,
}

/// The query parameters of a delete.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Purge {
    /// Skip the trash. Backups stay.
    pub purge: bool,
    /// For an item in the trash: delete its backups too. Needs the role admin.
    pub backups: bool,
}

/// A backup policy, and the Ceph data that its last copy to the second store left out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PolicyStatus {
    #[serde(flatten)]
    pub status: BackupStatus,
    #[serde(default)]
    pub left_out: Vec<String>,
    /// How long the second store keeps what the first one has deleted. `None` leaves that to the second store's own setting.
    #[serde(default)]
    pub keep_deleted_days: Option<u16>,
    /// When the last complete copy to the second store ended.
    #[serde(default)]
    pub copied_ms: Option<u64>,
}

impl From<BackupStatus> for PolicyStatus {
    fn from(status: BackupStatus) -> Self {
        Self {
            status,
            left_out: Vec::new(),
            keep_deleted_days: None,
            copied_ms: None,
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreCluster {
    /// Needed if the store has the state of several clusters.
    pub cluster: Option<Name>,
    /// Restore, and fence the source cluster, even if it is alive.
    pub force: bool,
    /// Restore from forks of the disks, and leave the source cluster alone.
    pub drill: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterRestored {
    #[serde(flatten)]
    pub restored: Restored,
    /// The resources that a drill could not fork.
    #[serde(default)]
    pub left_out: Vec<String>,
}

impl From<Restored> for ClusterRestored {
    fn from(restored: Restored) -> Self {
        Self {
            restored,
            left_out: Vec::new(),
        }
    }
}

/// The name of the snapshots that a policy takes at `time`, which has the form `YYYYMMDD-HHMMSS`.
pub fn backup_snapshot(policy: &Name, time: &str) -> String {
    format!("backup.{policy}.{time}")
}

/// The policy that took a snapshot, or `None` for any other snapshot.
pub fn policy_of(snapshot: &str) -> Option<&str> {
    let (policy, time) = snapshot.strip_prefix("backup.")?.split_once('.')?;
    let (day, second) = time.split_once('-')?;
    let has_digits =
        |text: &str, count| text.len() == count && text.bytes().all(|it| it.is_ascii_digit());
    (has_digits(day, 8) && has_digits(second, 6)).then_some(policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_policys_own_snapshots_count_as_its_backups() {
        let name = backup_snapshot(&"nightly".parse().unwrap(), "20261231-030000");
        assert_eq!(policy_of(&name), Some("nightly"));
        for other in [
            "backup.nightly.keep-me",
            "backup.nightly.20261231-030000.old",
            "nightly.20261231-030000",
        ] {
            assert_eq!(policy_of(other), None, "{other}");
        }
    }
}
