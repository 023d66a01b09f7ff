//! Requests and responses that an orchestrator uses to place VMs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{
    AcceptLossDocument, DurabilityDocument, DurabilityMode, ExportDocument, PromoteDocument, Reply,
};

#[derive(Debug)]
#[non_exhaustive]
pub enum PlacementRequest {
    /// Report how much of each known volume is cached, from the samples at hand.
    ListCached(Reply<Vec<CachedDocument>>),
    /// Sample one volume or `VOLUME@SNAPSHOT` again, and report how much of it is cached.
    Cached(String, Reply<CachedDocument>),
    /// Drain a volume and release its ownership, keeping its data in the cache.
    Detach(String, Reply<ExportDocument>),
    /// Check in the store that this node still owns a volume.
    Confirm(String, ConfirmDocument, Reply<ConfirmDocument>),
    /// Lets the VM of an older placement connect to an export.
    AdmitGuest(String, GuestDocument, Reply<GuestDocument>),
    /// Reads an export's durability, after changing it if a mode is given.
    Durability(String, Option<DurabilityMode>, Reply<DurabilityDocument>),
    /// Lists the open exports that have `ceph` durability.
    ListJournals(Reply<Vec<DurabilityDocument>>),
    /// A promote that continues if the volume's Ceph journal cannot be read.
    PromoteWithoutJournal(String, PromoteDocument, Reply<ExportDocument>),
    /// Accepts a loss even if the volume's Ceph journal cannot be read.
    AcceptLossWithoutJournal(String, AcceptLossDocument, Reply<ExportDocument>),
    /// Reports what keeps a volume's stored data.
    Space(String, Reply<super::SpaceDocument>),
    Member(String, super::MemberRequest),
}

impl PlacementRequest {
    /// The export whose shard handles the request. `None`: all shards do.
    pub(crate) fn export(&self) -> Option<&str> {
        match self {
            Self::ListCached(_) | Self::ListJournals(_) => None,
            Self::Cached(name, _)
            | Self::Detach(name, _)
            | Self::Space(name, _)
            | Self::Member(name, _)
            | Self::Confirm(name, ..)
            | Self::AdmitGuest(name, ..)
            | Self::PromoteWithoutJournal(name, ..)
            | Self::AcceptLossWithoutJournal(name, ..)
            | Self::Durability(name, ..) => name.split('@').next(),
        }
    }
}

/// How much of a volume this node can read without the store. All figures are estimates from a sample.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[non_exhaustive]
pub struct CachedDocument {
    pub name: String,
    /// Bytes that hold data, including those shared with ancestors. Holes do not count.
    pub data_bytes: u64,
    pub cached_bytes: u64,
    /// The boot working set, and the cached part of it.
    pub boot_bytes: u64,
    pub boot_cached_bytes: u64,
    /// `cached_bytes`, with the boot working set counted four times.
    pub weighted_bytes: u64,
}

/// The placement generation at which the caller believes that this node owns a volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmDocument {
    pub generation: u64,
}

/// A volume that is attached to a running VM has a newer generation than the one that the VM's UID derives from.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GuestDocument {
    /// The volume's generation. Under any other, this has no effect.
    pub generation: u64,
    pub guest_generation: u64,
}
