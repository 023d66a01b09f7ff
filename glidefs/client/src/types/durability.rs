//! What a flush of an export guarantees, and the state of its journal.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum DurabilityMode {
    /// Flushed writes survive a crash or power loss
    #[default]
    Local,
    /// Flushed writes also survive the loss of the node
    Ceph,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetDurabilityDocument {
    pub durability: DurabilityMode,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DurabilityDocument {
    pub name: String,
    pub durability: DurabilityMode,
    /// Whether flushes go to the journal now. If not, flushes with `ceph` durability wait for a publish.
    pub journaling: bool,
    /// Why the journal is not in use.
    pub error: Option<String>,
    /// Bytes in the journal, which a group shares. The counters start when the export is opened.
    pub journal_bytes: u64,
    pub batches: u64,
    /// Flushes that requested a publish because the journal was unavailable, slow or full.
    pub fallback_flushes: u64,
}
