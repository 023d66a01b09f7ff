//! Background operations, such as garbage collection.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Reason;

/// A garbage collection request.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GcDocument {
    /// Defaults to all exports that are open for writing on this node, and the volumes that no node has open.
    pub export: Option<String>,
    /// Only report the space that would be reclaimed.
    pub dry_run: bool,
    /// Copy the data that a fork shares with its ancestors, so that it no longer depends on them.
    pub flatten: bool,
    /// Idempotency key. A retry returns the same operation.
    pub request_id: Option<String>,
}

/// A long-running request that continues in the background.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct OperationDocument {
    pub id: String,
    pub kind: String,
    pub state: OperationState,
    pub dry_run: bool,
    /// Progress towards `total`. Garbage collection counts finished or failed exports, and `at` names the current one.
    /// A purge counts deleted objects, with a `total` of 0. A drain, delete or restore counts published writes.
    pub done: u64,
    pub total: u64,
    pub at: String,
    /// RFC 3339.
    pub started_at: String,
    pub ended_at: Option<String>,
    /// The most recent error. Other exports may still have succeeded.
    pub error: Option<String>,
    pub exports: Vec<CollectedDocument>,
}

/// An operation as `GET /api/operations` shows it.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct OperationStatus {
    #[serde(flatten)]
    pub operation: OperationDocument,
    /// The reason of `error`. Servers up to 0.4.0 send none.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "Reason::or_failed"
    )]
    pub reason: Option<Reason>,
}

impl OperationStatus {
    pub fn new(operation: OperationDocument, reason: Option<Reason>) -> Self {
        Self { operation, reason }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    Running,
    Done,
    Failed,
}

/// The result of garbage collection for one export, or the estimate from a dry run.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct CollectedDocument {
    pub export: String,
    /// Live bytes copied out of partly dead segments.
    pub repacked_bytes: u64,
    /// Copied from the volumes that the export was forked from.
    pub flattened_bytes: u64,
    /// Objects deleted because they were no longer referenced.
    pub deleted_objects: u64,
    pub deleted_bytes: u64,
    /// Objects kept only for snapshots, forks or remote readers.
    pub held_objects: u64,
    pub held_bytes: u64,
    /// Objects deleted because they were never referenced, as after an interrupted upload.
    pub swept_objects: u64,
    pub swept_bytes: u64,
    /// The volume's size in the store afterwards. `live_bytes` is the part in use.
    pub stored_bytes: u64,
    pub live_bytes: u64,
    pub note: Option<String>,
}
