//! Requests and responses that an orchestrator uses to place VMs.

use std::collections::BTreeMap;

use glidefs_client::types::Reason;

use super::{
    AcceptLossDocument, CachedDocument, ConfirmDocument, DurabilityDocument, DurabilityMode,
    ExportDocument, GuestDocument, PromoteDocument, Reply,
};

#[derive(Debug)]
#[non_exhaustive]
pub enum PlacementRequest {
    /// Report how much of each known volume is cached, from the samples at hand.
    ListCached(Reply<Vec<CachedDocument>>),
    /// Sample one volume or `VOLUME@SNAPSHOT` again, and report how much of it is cached.
    Cached(String, Reply<CachedDocument>),
    /// Sets whether a volume is cached whole.
    SetCache(String, super::CacheSetting, Reply<super::CacheSetting>),
    /// Shortens a fork's chain of ancestors.
    Flatten(
        String,
        super::FlattenDocument,
        Reply<super::FlattenDocument>,
    ),
    /// Uploads the data of damaged objects again, from the cache.
    Heal(String, super::HealDocument, Reply<super::HealedDocument>),
    /// Drain a volume and release its ownership, keeping its data in the cache.
    Detach(String, Reply<ExportDocument>),
    /// Check in the store that this node still owns a volume.
    Confirm(String, ConfirmDocument, Reply<ConfirmDocument>),
    /// Lets the VM of an older placement connect to an export.
    AdmitGuest(String, GuestDocument, Reply<GuestDocument>),
    /// Reads an export's durability, after changing it if a mode is given.
    Durability(String, Option<DurabilityMode>, Reply<DurabilityDocument>),
    /// Like `Durability`, for any level.
    DurabilityLevel(
        String,
        Option<super::DurabilityLevel>,
        Reply<super::DurabilityStatus>,
    ),
    /// Sets the formats that placed volumes may have, and reports those that this server reads.
    AllowFormats(super::FormatsDocument, Reply<super::FormatsDocument>),
    /// Lists the open exports that use a journal. `store` durability shows as `local`.
    ListJournals(Reply<Vec<DurabilityDocument>>),
    /// Stops recording an open export's first reads, so that its release builds no boot object.
    DiscardWorkingSet(String, Reply<ExportDocument>),
    /// A promote that continues if the volume's journal cannot be read.
    PromoteWithoutJournal(String, PromoteDocument, Reply<ExportDocument>),
    /// Accepts a loss even if the volume's journal cannot be read.
    AcceptLossWithoutJournal(String, AcceptLossDocument, Reply<ExportDocument>),
    /// Reports what keeps a volume's stored data.
    Space(String, Reply<super::SpaceDocument>),
    Member(String, super::MemberRequest),
    /// Reads a volume's root from the store.
    Root(String, Reply<super::RootDocument>),
    /// Releases a volume whichever node has it, and invalidates its sessions.
    Fence(String, super::FenceDocument, Reply<ExportDocument>),
    /// Compares the map of a volume or `VOLUME@SNAPSHOT` with that of another.
    Diff(String, super::DiffQuery, Reply<super::DiffDocument>),
    /// Lists the reasons of the operations that failed, by ID.
    FailedOperations(Reply<BTreeMap<String, Reason>>),
}

impl PlacementRequest {
    /// The export whose shard handles the request. `None`: all shards do.
    pub(crate) fn export(&self) -> Option<&str> {
        match self {
            Self::ListCached(_)
            | Self::ListJournals(_)
            | Self::AllowFormats(..)
            | Self::FailedOperations(_) => None,
            Self::Cached(name, _)
            | Self::SetCache(name, ..)
            | Self::Flatten(name, ..)
            | Self::Heal(name, ..)
            | Self::Detach(name, _)
            | Self::DiscardWorkingSet(name, _)
            | Self::Space(name, _)
            | Self::Root(name, _)
            | Self::Fence(name, ..)
            | Self::Diff(name, ..)
            | Self::Member(name, _)
            | Self::Confirm(name, ..)
            | Self::AdmitGuest(name, ..)
            | Self::PromoteWithoutJournal(name, ..)
            | Self::AcceptLossWithoutJournal(name, ..)
            | Self::DurabilityLevel(name, ..)
            | Self::Durability(name, ..) => name.split('@').next(),
        }
    }
}
