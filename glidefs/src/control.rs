//! Messages from the control plane (HTTP API, signals, status) to a shard.
//!
//! The API runs on the tokio runtime (the "edge") and exports live on shard threads. Only these values pass between
//! them.

mod error;
mod member;
mod placement;
mod sender;

#[cfg(test)]
pub(crate) mod testing;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use world::sync::oneshot;

pub use error::{ControlError, ControlErrorKind};
pub(crate) use error::{Envelope, RequestError, Responder, Routing};
pub(crate) use glidefs_client::types::Reason;
pub use glidefs_client::types::{
    AcceptLossDocument, CacheSetting, CachedDocument, CollectedDocument, ConfirmDocument,
    DamageDocument, DataKeyDocument, DeleteQuery, DiffDocument, DiffQuery, DurabilityDocument,
    DurabilityLevel, DurabilityMode, DurabilityStatus, EndGroupQuery, ExportDocument,
    FenceDocument, FlattenDocument, ForkDocument, ForkGroupDocument, ForkWait, ForkedDocument,
    FormGroupDocument, FormatsDocument, GcDocument, GroupDocument, GroupNameDocument,
    GroupSnapshotDocument, GuestDocument, HealDocument, HealedDocument, HolderDocument, IoDocument,
    LimitsDocument, MakeForkDocument, OperationDocument, OperationState, PrepareDocument,
    PromoteDocument, PruneQuery, PutDocument, RegroupDocument, RegroupedDocument,
    RenewDataDocument, RestoreDocument, RootDocument, SalvageDocument, SalvageKind, SalvageRange,
    SalvageRanges, ScrubDocument, ScrubSetting, ServerDocument, SetDurability,
    SetDurabilityDocument, SnapshotDocument, SpaceDocument, TakeSnapshotDocument, WarmDocument,
    WarmState, WarmUpDocument,
};
pub use member::MemberRequest;
pub use placement::PlacementRequest;
pub(crate) use sender::REQUESTS_MAX;
pub use sender::{CONTROL_QUEUE_MAX, Control};

use world::meter::Latency;
use world::meter::store::{StoreRequests, StoreUse};

/// `VOLUME@HEAD` is the published state, which is read like a snapshot. No snapshot can have this name.
pub(crate) const HEAD: &str = "HEAD";

/// A request to a shard. Each carries its reply channel.
#[derive(Debug)]
pub enum Request {
    List(Reply<Vec<ExportDocument>>),
    /// Lists a page of all volumes after the given name, including those that exist only in the store. Also carries the
    /// exports that other shards have open.
    ListStored(String, Vec<ExportDocument>, Reply<Vec<ExportDocument>>),
    Get(String, Reply<ExportDocument>),
    /// Creates or grows an export, or sets its rate limits.
    Put(String, PutDocument, Reply<ExportDocument>),
    /// Drains and detaches an export, and drops it from the cache. Rejected while clients are connected, or if it would
    /// lose data and the loss has not been accepted.
    Delete(String, DeleteQuery, Reply<ExportDocument>),
    /// Like `Delete`, then deletes the volume from the store.
    Purge(String, DeleteQuery, Reply<OperationDocument>),
    /// Accepts the loss of a damaged export's missing writes.
    AcceptLoss(String, AcceptLossDocument, Reply<ExportDocument>),
    /// Returns once all writes acknowledged before the call are published and the boot object is built.
    Drain(String, Reply<ExportDocument>),
    /// Like `Drain` without the boot object, for a guest that is paused meanwhile.
    DrainOnly(String, Reply<ExportDocument>),
    /// Starts a long-running change as an operation. Returns at once.
    Begin(Begin, Reply<OperationDocument>),
    /// Opens a volume for a later promote, or advances an already prepared export to the newest cut.
    Prepare(String, PrepareDocument, Reply<ExportDocument>),
    /// Loads an export's data into the cache. Returns at once.
    Warm(String, WarmUpDocument, Reply<ExportDocument>),
    /// Read-only to read-write.
    Promote(String, PromoteDocument, Reply<ExportDocument>),
    /// All snapshots of a volume, oldest first.
    Snapshots(String, Reply<Vec<SnapshotDocument>>),
    Snapshot(String, String, Reply<SnapshotDocument>),
    /// Returns once the snapshot is published.
    TakeSnapshot(String, TakeSnapshotDocument, Reply<SnapshotDocument>),
    /// Returns once the deletion is published.
    DeleteSnapshot(String, String, Reply<SnapshotDocument>),
    /// Returns once the root in the store lists a new data key of the volume.
    RenewData(String, RenewDataDocument, Reply<DataKeyDocument>),
    /// Deletes snapshots by count or age, and returns the deleted ones.
    PruneSnapshots(String, PruneQuery, Reply<Vec<SnapshotDocument>>),
    /// Restores a snapshot. Rejected while clients are connected.
    Restore(String, RestoreDocument, Reply<ExportDocument>),
    /// Lists a page of a volume's forks after the given id.
    Forks(String, String, Reply<Vec<ForkedDocument>>),
    /// Forks a volume or one of its snapshots.
    Fork(String, MakeForkDocument, Reply<ForkDocument>),
    Group(GroupRequest),
    /// Lists the writes in the log that can no longer be published.
    Salvage(Reply<Vec<SalvageDocument>>),
    /// Lists the salvaged ranges, starting at an offset.
    SalvageRanges(String, u64, Reply<SalvageRanges>),
    /// Reads salvaged data, given its offset and length.
    SalvageData(String, u64, u64, Reply<Bytes>),
    /// Starts garbage collection or a dry run of it. Returns at once.
    Gc(GcDocument, Reply<OperationDocument>),
    Operations(Reply<Vec<OperationDocument>>),
    Operation(String, Reply<OperationDocument>),
    /// Drains all exports without detaching them: the first half of what SIGTERM does.
    DrainAll(Reply<Vec<ExportDocument>>),
    /// Server-wide status.
    Server(Reply<ServerDocument>),
    /// A consistent sample of all metrics.
    Meters(Reply<MetersDocument>),
    /// Cache reports, detach and confirmation of ownership.
    Placement(PlacementRequest),
}

/// Changes that can run as background operations. Each carries the name of its export.
#[derive(Clone, Debug)]
pub enum Begin {
    Drain(String),
    DrainOnly(String),
    Delete(String, DeleteQuery),
    Restore(String, RestoreDocument),
}

/// A request about groups, which are identified by id or name.
#[derive(Debug)]
pub enum GroupRequest {
    /// Lists a page of the prefix's groups after the given id.
    List(String, Reply<Vec<GroupDocument>>),
    Get(String, Reply<GroupDocument>),
    /// Releases the members and forms a group of them. Returns at once.
    Form(FormGroupDocument, Reply<OperationDocument>),
    /// Releases the members and dissolves the group. Returns at once.
    End(String, EndGroupQuery, Reply<OperationDocument>),
    /// Forks a group or one of its snapshots.
    Fork(String, ForkGroupDocument, Reply<GroupDocument>),
    /// Lists the snapshots that all members have, oldest first.
    Snapshots(String, Reply<Vec<GroupSnapshotDocument>>),
    /// Returns once the snapshot is published.
    TakeSnapshot(String, TakeSnapshotDocument, Reply<GroupSnapshotDocument>),
    /// Releases the members and restores a snapshot of the group. Returns at once.
    Restore(String, RestoreDocument, Reply<OperationDocument>),
}

/// Joins the ids of per-shard operations into the single id that the client sees.
pub(crate) const OPERATION_ID_SEPARATOR: char = '+';

pub type Reply<T> = oneshot::Sender<Result<T, ControlError>>;

/// A consistent sample of all metrics, as shown by `/metrics` and `glidefs top`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
pub struct MetersDocument {
    /// Monotonic time. Only the difference between two samples is meaningful.
    pub at_ms: u64,
    pub server: ServerDocument,
    pub cache: CacheDocument,
    pub store: StoreUse,
    pub exports: Vec<ExportMeters>,
    /// Exports omitted because of the limit per sample.
    pub exports_left_out: u64,
}

/// Cache metrics. Counters start at 0 when the server starts.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct CacheDocument {
    /// Chunks of the log that were evicted.
    pub evicted_chunks: u64,
    /// Published 4 KiB pages that were appended to the log again to keep them cached.
    #[serde(default)]
    pub copied_pages: u64,
    /// Calls to `fdatasync`. Concurrent flushes share one call.
    pub persists: u64,
    pub throttled_writes: u64,
    /// Writes currently waiting for cache space.
    pub writers_waiting: u64,
    /// Fetched frames in the cache. `index_bytes` is the memory used by the cache index.
    pub kept_frames: u64,
    pub index_bytes: u64,
    /// The disk is full, so the cache cannot grow to its configured size.
    pub disk_full: bool,
    /// Crash recovery is still indexing published pages. Reads of those pages go to the store meanwhile.
    #[serde(default)]
    pub indexing: bool,
}

/// One export and its metrics.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
pub struct ExportMeters {
    #[serde(flatten)]
    pub export: ExportDocument,
    /// When the current cut was published, or 0 if unknown.
    pub published_unix_ms: u64,
    /// By how much the oldest unpublished write has waited longer than `sync_delay_ms`.
    pub sync_lag_ms: u64,
    /// Writes delayed by the dirty limit or a full log, and their total delay.
    pub throttled_writes: u64,
    pub throttled_ms: u64,
    /// Pages of 4 KiB evicted from the cache.
    pub evicted_pages: u64,
    /// Reads that found corrupt pages in the cache of which the store has a copy.
    pub decayed_reads: u64,
    /// Bytes in the log that can no longer be published: see `glidefs salvage list`.
    #[serde(default)]
    pub salvage_bytes: u64,
    pub store: Vec<StoreRequests>,
    pub latency: LatenciesDocument,
}

/// Latencies of successful requests, by kind.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct LatenciesDocument {
    pub read: Latency,
    pub write: Latency,
    pub flush: Latency,
    pub zero: Latency,
    /// From the beginning of a sync to its publish.
    pub sync: Latency,
}
