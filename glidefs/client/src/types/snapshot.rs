//! Snapshots and forks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A snapshot of a volume.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct SnapshotDocument {
    pub export: String,
    pub name: String,
    pub id: String,
    pub size_bytes: u64,
    /// The snapshot includes all writes up to this sequence number.
    pub cut_seq: u64,
    /// RFC 3339, by the clock of the node that took it.
    pub taken_at: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TakeSnapshotDocument {
    /// Defaults to a timestamp.
    pub name: Option<String>,
    /// Idempotency key. A retry returns the same snapshot.
    pub request_id: Option<String>,
}

/// Query parameters for pruning snapshots. Requires `keep`, `older_than_s` or both.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneQuery {
    /// Also delete snapshots that a user named. By default, only those named by timestamp are deleted.
    pub named: bool,
    /// Keep this many of the newest snapshots.
    pub keep: Option<usize>,
    /// Keep snapshots younger than this many seconds, by this server's clock.
    pub older_than_s: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreDocument {
    pub snapshot: String,
    /// The name of the snapshot that saves the current state. Defaults to `before-` and a timestamp.
    #[serde(default)]
    pub before: Option<String>,
    /// Idempotency key. A retry does not restore again.
    #[serde(default)]
    pub request_id: Option<String>,
}

/// A newly created fork.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct ForkDocument {
    pub name: String,
    pub parent: String,
    pub snapshot: Option<String>,
    pub size_bytes: u64,
    /// The fork includes all of the parent's writes up to this sequence number.
    pub cut_seq: u64,
    /// Whether the fork is in the store. If false, it exists only on this node, which is publishing it.
    pub published: bool,
}

/// An entry in a volume's list of descendants.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct ForkedDocument {
    pub name: String,
    pub id: String,
    /// False for a fork of a fork.
    pub direct: bool,
    /// Set if the fork's pin cannot be read, in which case only its id is known.
    #[serde(default)]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MakeForkDocument {
    /// The fork's name.
    pub name: String,
    /// The snapshot to fork. Defaults to the export's current state.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Idempotency key. A retry returns the same fork instead of an error.
    #[serde(default)]
    pub request_id: Option<String>,
    #[serde(default)]
    pub wait: Option<ForkWait>,
}

/// When a fork request returns.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ForkWait {
    /// Once the fork is in the store. This is the default.
    Published,
    /// Once the fork is as durable on this node as a flushed write. Acts like `Published` unless the parent is open for
    /// writing on this node.
    Local,
}
