//! What a flush of an export guarantees, and the state of its journal.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The durabilities of release 0.3.0. [`DurabilityLevel`] has them all.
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
    /// Whether flushes go to the journal now. If not, flushes with `store` or `ceph` durability wait for a publish.
    pub journaling: bool,
    /// Why the journal is not in use.
    pub error: Option<String>,
    /// Bytes in the journal, which a group shares. The counters start when the export is opened.
    pub journal_bytes: u64,
    pub batches: u64,
    /// Flushes that requested a publish because the journal was unavailable, slow or full.
    pub fallback_flushes: u64,
}

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, ToSchema,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DurabilityLevel {
    /// Flushed writes survive a crash or power loss
    #[default]
    Local,
    /// Flushed writes also survive the loss of the node, because a flush waits for the store
    Store,
    /// The same, but a flush waits for a journal in Ceph, which is faster
    Ceph,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SetDurability {
    pub durability: DurabilityLevel,
}

/// A [`DurabilityDocument`] for any [`DurabilityLevel`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DurabilityStatus {
    pub name: String,
    pub durability: DurabilityLevel,
    /// Whether flushes go to the journal now. If not, flushes with `store` or `ceph` durability wait for a publish.
    pub journaling: bool,
    /// Why the journal is not in use.
    pub error: Option<String>,
    /// Bytes in the journal, which a group shares. The counters start when the export is opened.
    pub journal_bytes: u64,
    pub batches: u64,
    /// Flushes that requested a publish because the journal was unavailable, slow or full.
    pub fallback_flushes: u64,
}

impl From<DurabilityMode> for DurabilityLevel {
    fn from(mode: DurabilityMode) -> Self {
        match mode {
            DurabilityMode::Local => Self::Local,
            DurabilityMode::Ceph => Self::Ceph,
        }
    }
}

/// `store` durability becomes `local`.
impl From<DurabilityStatus> for DurabilityDocument {
    fn from(status: DurabilityStatus) -> Self {
        let DurabilityStatus {
            name,
            durability,
            journaling,
            error,
            journal_bytes,
            batches,
            fallback_flushes,
        } = status;
        let durability = match durability {
            DurabilityLevel::Local | DurabilityLevel::Store => DurabilityMode::Local,
            DurabilityLevel::Ceph => DurabilityMode::Ceph,
        };
        Self {
            name,
            durability,
            journaling,
            error,
            journal_bytes,
            batches,
            fallback_flushes,
        }
    }
}
