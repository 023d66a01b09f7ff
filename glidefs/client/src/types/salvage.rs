//! Writes that a node can no longer publish.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Acknowledged but unpublished writes in this node's log, for a volume that the node no longer owns.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct SalvageDocument {
    /// The volume's id.
    pub id: String,
    pub export: String,
    pub size_bytes: u64,
    /// The epoch in which the writes were made.
    pub epoch: u64,
    pub first_seq: u64,
    pub last_seq: u64,
    pub dirty_bytes: u64,
    /// Describes the damage if some of the writes are unreadable.
    pub damage: Option<String>,
}

/// A page of the byte ranges that have salvaged writes, in offset order.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct SalvageRanges {
    pub salvage: SalvageDocument,
    pub ranges: Vec<SalvageRange>,
    /// Pass this as `from` to get the next page.
    pub next: Option<u64>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct SalvageRange {
    pub at: u64,
    pub len: u64,
    pub kind: SalvageKind,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SalvageKind {
    Data,
    /// Trimmed, or written as zeros.
    Zero,
}
