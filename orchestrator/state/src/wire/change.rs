//! Everything that the Raft log can hold. Pure.
//!
//! [`Command`] is released and cannot gain variants, so later commands are in [`Added`]. Both have the same stored form.

use blixard_api::model::Name;
use blixard_api::namespace::SEPARATOR;
use serde::{Deserialize, Serialize};

use crate::{
    ArchiveChange, Command, FailoverChange, HealthChange, OwnerChange, Rebuilt, Refused,
    ResourceError, State, UsageChange,
};
use crate::{CheckpointChange, LiveChange, SandboxChange, SnapshotTaken};
use crate::{Kind, SnapshotChange};

/// Like [`crate::Request`], for any change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub at_ms: u64,
    pub command: Change,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, try_from = "serde_json::Value")]
pub enum Change {
    Command(Command),
    Added(Added),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Added {
    Health(HealthChange),
    Failover(FailoverChange),
    Archive(ArchiveChange),
    Rebuilt(Rebuilt),
    /// A node is about to copy this closure to the binary cache.
    NixPublished(String),
    /// The leader's clock is behind timestamps in the state, so one of them was wrong.
    Rewind,
    Owner(OwnerChange),
    Usage(UsageChange),
    Checkpoint(CheckpointChange),
    Live(LiveChange),
    SnapshotTaken(SnapshotTaken),
    Sandbox(SandboxChange),
    Snapshot(SnapshotChange),
    /// A client is about to delete the resource with this key.
    Deleting(Kind, Name),
}

/// A derived implementation could not read maps with numbers as keys.
impl TryFrom<serde_json::Value> for Change {
    type Error = serde_json::Error;

    fn try_from(json: serde_json::Value) -> Result<Self, Self::Error> {
        match Command::deserialize(&json) {
            Ok(command) => Ok(Self::Command(command)),
            Err(error) => Added::deserialize(&json).map(Self::Added).or(Err(error)),
        }
    }
}

impl Change {
    /// The first schema that supports it; see [`super::schema`].
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn schema(&self) -> u32 {
        match self {
            Self::Command(command) => command.schema(),
            Self::Added(Added::Rewind | Added::Rebuilt(_) | Added::NixPublished(_)) => 10,
            Self::Added(Added::Health(HealthChange::Configure(it)))
                if it.vcpus_per_cpu > Some(100) =>
            {
                12
            }
            Self::Added(Added::Health(HealthChange::Configure(it)))
                if !it.team_subnets.is_empty()
                    || it.memory_overcommit_percent > 0
                    || it.vcpus_per_cpu.is_some() =>
            {
                11
            }
            Self::Added(Added::Health(
                HealthChange::Configure(_)
                | HealthChange::Describe { .. }
                | HealthChange::Report { .. }
                | HealthChange::Await { .. },
            )) => 10,
            Self::Added(Added::Failover(
                FailoverChange::Evacuate { .. }
                | FailoverChange::Request { .. }
                | FailoverChange::Begin { .. }
                | FailoverChange::Fenced { .. },
            )) => 10,
            Self::Added(Added::Checkpoint(
                CheckpointChange::Add { .. }
                | CheckpointChange::Remove { .. }
                | CheckpointChange::Fork { .. }
                | CheckpointChange::Restore { .. },
            )) => 11,
            Self::Added(Added::Live(LiveChange::Workload { .. } | LiveChange::Disks { .. })) => 11,
            Self::Added(Added::SnapshotTaken(_)) => 11,
            Self::Added(
                Added::Deleting(..)
                | Added::Live(
                    LiveChange::MountError { .. }
                    | LiveChange::Grouping { .. }
                    | LiveChange::RetryNodes { .. },
                )
                | Added::Snapshot(
                    SnapshotChange::Add { .. }
                    | SnapshotChange::Fork { .. }
                    | SnapshotChange::Begin { .. }
                    | SnapshotChange::Restore { .. },
                ),
            ) => 12,
            Self::Added(Added::Sandbox(
                SandboxChange::Create { .. }
                | SandboxChange::Timeout { .. }
                | SandboxChange::Retain { .. }
                | SandboxChange::Expire { .. }
                | SandboxChange::Seal { .. }
                | SandboxChange::Tag { .. },
            )) => 11,
            Self::Added(Added::Archive(change)) => super::schema::of_archive(change),
            Self::Added(Added::Owner(
                OwnerChange::Take { .. }
                | OwnerChange::Release { .. }
                | OwnerChange::Approve { .. },
            )) => 11,
            Self::Added(Added::Usage(
                UsageChange::Reserve(_) | UsageChange::Image { .. } | UsageChange::Snapshots { .. },
            )) => 11,
        }
    }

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

    pub const REWIND: Self = Self::Added(Added::Rewind);

    pub fn deleting(kind: Kind, key: Name) -> Self {
        Self::Added(Added::Deleting(kind, key))
    }

    pub fn nix_published(path: &str) -> Self {
        Self::Added(Added::NixPublished(path.to_owned()))
    }
}

impl From<Rebuilt> for Change {
    fn from(rebuilt: Rebuilt) -> Self {
        Self::Added(Added::Rebuilt(rebuilt))
    }
}

impl From<SnapshotTaken> for Change {
    fn from(taken: SnapshotTaken) -> Self {
        Self::Added(Added::SnapshotTaken(taken))
    }
}

impl From<Command> for Change {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

impl From<HealthChange> for Change {
    fn from(change: HealthChange) -> Self {
        Self::Added(Added::Health(change))
    }
}

impl From<FailoverChange> for Change {
    fn from(change: FailoverChange) -> Self {
        Self::Added(Added::Failover(change))
    }
}

impl From<ArchiveChange> for Change {
    fn from(change: ArchiveChange) -> Self {
        Self::Added(Added::Archive(change))
    }
}

impl From<OwnerChange> for Change {
    fn from(change: OwnerChange) -> Self {
        Self::Added(Added::Owner(change))
    }
}

impl From<UsageChange> for Change {
    fn from(change: UsageChange) -> Self {
        Self::Added(Added::Usage(change))
    }
}

impl From<CheckpointChange> for Change {
    fn from(change: CheckpointChange) -> Self {
        Self::Added(Added::Checkpoint(change))
    }
}

impl From<SnapshotChange> for Change {
    fn from(change: SnapshotChange) -> Self {
        Self::Added(Added::Snapshot(change))
    }
}

impl From<LiveChange> for Change {
    fn from(change: LiveChange) -> Self {
        Self::Added(Added::Live(change))
    }
}

impl From<SandboxChange> for Change {
    fn from(change: SandboxChange) -> Self {
        Self::Added(Added::Sandbox(change))
    }
}

impl Entry {
    /// Converts the entry from its proposer's clock to the leader's, so that only one clock decides.
    pub fn restamp(&mut self, now_ms: u64) {
        if let Change::Command(Command::Invite { until_ms, .. }) = &mut self.command {
            *until_ms = until_ms.saturating_sub(self.at_ms).saturating_add(now_ms);
        }
        self.at_ms = now_ms;
    }
}

impl State {
    pub(crate) fn run_added(&mut self, added: &Added, at_ms: u64) -> Result<(), Refused> {
        match added {
            Added::Health(change @ HealthChange::Configure(_)) => self
                .change_health(change, at_ms)
                .map(|()| self.overcommit_all()),
            Added::Health(change) => self.change_health(change, at_ms),
            Added::Rewind => {
                self.rewind(at_ms);
                Ok(())
            }
            _ if self.operations.is_fenced => Err(ResourceError::Fenced.into()),
            Added::Failover(change) => {
                self.reindexing(change.vm(), |state| state.change_failover(change, at_ms))
            }
            Added::Owner(change) => Ok(self.change_owners(change)?),
            Added::Checkpoint(change) => {
                self.reindexing(change.vm(), |state| state.change_checkpoints(change, at_ms))
            }
            Added::Live(change) => {
                self.reindexing(change.vm(), |state| state.change_live(change, at_ms))
            }
            Added::Sandbox(change) => {
                self.reindexing(change.vm(), |state| state.change_sandbox(change, at_ms))
            }
            Added::SnapshotTaken(taken) => self.functions.record_snapshot(taken),
            Added::Snapshot(change) => {
                self.reindexing(change.vm(), |state| state.change_snapshots(change, at_ms))
            }
            Added::Deleting(kind, key) => {
                self.record_deletion(*kind, key, at_ms);
                Ok(())
            }
            Added::Usage(change) => self.change_usage(change),
            Added::Archive(change) => self.change_archive(change, at_ms),
            Added::Rebuilt(rebuilt) => self.replace_snapshot(rebuilt, at_ms),
            Added::NixPublished(path) => {
                self.archive.record_closure(path);
                Ok(())
            }
        }
    }
}
