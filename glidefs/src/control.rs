//! Messages from the control plane (HTTP API, signals, status) to a shard.
//!
//! The API runs on the tokio runtime (the "edge") and exports live on shard threads. Only these values pass between
//! them.

mod durability;
mod member;
mod placement;
mod sender;
mod space;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use world::sync::oneshot;

pub use durability::{DurabilityDocument, DurabilityMode, SetDurabilityDocument};
pub use member::{MemberRequest, RegroupDocument, RegroupedDocument};
pub use placement::{CachedDocument, ConfirmDocument, GuestDocument, PlacementRequest};
pub(crate) use sender::REQUESTS_MAX;
pub use sender::{CONTROL_QUEUE_MAX, Control};
pub use space::{HolderDocument, SpaceDocument};
use world::meter::Latency;
use world::meter::store::{StoreRequests, StoreUse};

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
#[derive(Debug)]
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

pub type Reply<T> = oneshot::Sender<Result<T, ControlError>>;

/// The error message when the shard has stopped.
const STOPPING: &str = "the server is shutting down";

/// The status of an export. Sizes are in bytes and times in RFC 3339.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct ExportDocument {
    pub name: String,
    /// The volume's id, which distinguishes volumes that reuse a name. Empty if unknown.
    #[serde(default)]
    pub volume: String,
    pub size_bytes: u64,
    /// `read-write`, `read-only`, `prepared` (advertised as writable, but writes wait for a promote), `fenced`,
    /// `damaged`, `vanished` (root missing), `deleted` (purged), `closed` (in the store or the log, but not open) or
    /// `unreadable` (in the store, but its root cannot be read).
    pub role: String,
    pub epoch: u64,
    /// The generation of the newest placement that an orchestrator applied, or 0 if there is none.
    #[serde(default)]
    pub generation: u64,
    /// The host name and cache id of the owner recorded in the root, for display.
    pub owner: String,
    /// The export that it was forked from.
    #[serde(default)]
    pub parent: Option<String>,
    /// The group that it is a member of, as far as this node knows.
    #[serde(default)]
    pub group: Option<GroupNameDocument>,
    /// Whether the volume is in the store. False for a live fork that exists only on this node.
    #[serde(default = "is_published")]
    pub published: bool,
    pub clients: u32,
    /// Unpublished bytes in this node's log, excluding those on any other node. `dirty_age_ms` is the time since the
    /// oldest of them was written, or recovered at startup.
    pub dirty_bytes: u64,
    pub dirty_age_ms: u64,
    /// The export's bytes in this node's log, including dirty ones. Excludes fetched frames, which exports share.
    #[serde(default)]
    pub cached_bytes: u64,
    /// The sequence number of the published cut.
    pub published_seq: u64,
    pub published_at: String,
    pub last_seq: u64,
    /// The size of the volume's own objects in the store, as far as this node knows. `dead_bytes` is the unreferenced
    /// part that awaits deletion. Both are 0 unless this node has opened the export.
    #[serde(default)]
    pub stored_bytes: u64,
    #[serde(default)]
    pub dead_bytes: u64,
    /// Set while unpublished writes are missing from the cache and nobody has accepted the loss.
    #[serde(default)]
    pub damage: Option<DamageDocument>,
    /// Prefetch progress, after a prepare or warm request.
    #[serde(default)]
    pub warm: Option<WarmDocument>,
    /// The effective rate limits: the lower of the volume's and this server's. Null if unlimited.
    #[serde(default)]
    pub limits: Option<LimitsDocument>,
    pub io: IoDocument,
}

/// Identifies the group of an export.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct GroupNameDocument {
    pub id: String,
    pub name: String,
}

/// Prefetch progress. Sizes are in cache space, which includes one header page per frame.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct WarmDocument {
    pub state: WarmState,
    /// The requested size, capped by the available cache space.
    pub bytes_max: u64,
    /// Bytes cached so far, including those that were cached before the request.
    pub bytes: u64,
    /// Why prefetching ended early.
    pub note: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WarmState {
    Running,
    /// The requested amount is cached, or all the data if there is less.
    Done,
    /// Incomplete. Repeat the request to continue.
    Stopped,
}

fn is_published() -> bool {
    true
}

/// Rate limits, shared by all clients of an export.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitsDocument {
    /// Requests per second, excluding flushes. Unlimited if omitted.
    #[serde(default)]
    pub iops_max: Option<u64>,
    /// Bytes read and written per second. Unlimited if omitted.
    #[serde(default)]
    pub bytes_per_s_max: Option<u64>,
    /// The burst allowed after an idle period, in milliseconds at the full rate. Defaults to 100.
    #[serde(default)]
    pub burst_ms: Option<u64>,
}

/// Unpublished writes that should be in the cache and are not.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct DamageDocument {
    pub what: String,
    /// The sequence number of the last write before the first missing one.
    pub kept_seq: u64,
}

/// Counts since the server started.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct IoDocument {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub flushes: u64,
    pub zeroes: u64,
    /// Pages read from the cache. `miss_pages` counts those read from the store.
    pub hit_pages: u64,
    pub miss_pages: u64,
    pub errors: u64,
    /// Cuts published.
    pub syncs: u64,
    pub sync_errors: u64,
    pub uploaded_segments: u64,
    /// The size of the uploaded segments after compression and encryption, including their indexes.
    pub uploaded_bytes: u64,
    /// The size of the uploaded frames before compression.
    #[serde(default)]
    pub packed_bytes: u64,
    /// Live bytes that garbage collection copied out of partly dead segments.
    #[serde(default)]
    pub repacked_bytes: u64,
    /// Bytes copied from the volumes that it was forked from.
    #[serde(default)]
    pub flattened_bytes: u64,
    #[serde(default)]
    pub collected_objects: u64,
    #[serde(default)]
    pub collected_bytes: u64,
    /// Bytes prefetched for prepare and warm requests.
    #[serde(default)]
    pub warmed_bytes: u64,
    /// Requests delayed by the export's rate limits. `limited_us` is their total delay.
    #[serde(default)]
    pub limited_requests: u64,
    #[serde(default)]
    pub limited_us: u64,
    /// Bytes prefetched by sequential read-ahead.
    #[serde(default)]
    pub ahead_bytes: u64,
    /// Bytes prefetched from a boot object, which holds the data that the guest read first at its last boot.
    /// `boot_bytes` is the size of the boot objects uploaded.
    #[serde(default)]
    pub woken_bytes: u64,
    #[serde(default)]
    pub boot_bytes: u64,
}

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

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct ServerDocument {
    pub version: String,
    pub cache_id: String,
    pub cache_bytes: u64,
    pub cache_used_bytes: u64,
    pub dirty_bytes: u64,
    pub exports: u64,
    pub clients: u64,
    /// Set once the log has stopped after a failed write or fsync.
    pub stopped: Option<String>,
    /// Part of the log is lost, and the server still needs the store to identify the affected exports.
    #[serde(default)]
    pub forgotten: bool,
}

/// Creates or changes an export. Omitted fields keep their values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PutDocument {
    /// The size in GiB (2^30 bytes), which may be fractional. Creates the export if it does not exist.
    pub size_gb: Option<f64>,
    /// Rate limits to store with the volume. `{}` clears them.
    pub limits: Option<LimitsDocument>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptLossDocument {
    /// Must equal the export's `damage.kept_seq`. Later writes are lost, unless a Ceph journal has them.
    pub kept_seq: u64,
}

/// Query parameters for deleting an export.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DeleteQuery {
    /// Unpublished writes that can never be published may be dropped.
    pub accept_loss: bool,
    /// Also delete the volume from the store, and return an operation.
    pub purge: bool,
    /// If false, return an operation instead of waiting. A purge always returns one.
    pub wait: Option<bool>,
    /// Idempotency key for a purge. A retry returns the same operation until the server restarts.
    pub request_id: Option<String>,
    /// Purge only if the export's `volume` is this id. A retry, at any time and on any node, then cannot delete a newer
    /// volume of the same name.
    pub volume: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PrepareDocument {
    /// The maximum bytes to prefetch, newest data first. Defaults to 256 MiB, and 0 disables prefetching.
    pub warm_bytes: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WarmUpDocument {
    /// Prefetch only the byte range between `from` and `to`. Without either, the newest data comes first.
    pub from: Option<u64>,
    pub to: Option<u64>,
    /// The maximum cache space to use, in bytes. Defaults to all the space available for prefetching.
    pub bytes: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PromoteDocument {
    pub force: bool,
    pub expected_epoch: Option<u64>,
    /// An orchestrator's placement generation. A higher one than the root's forces a takeover, and a lower one is
    /// refused (rule 19).
    pub generation: Option<u64>,
    /// Refuse a root that is older than `min_epoch` or `min_seq`. A node that has never seen the volume cannot
    /// otherwise detect a rollback (rule 24).
    pub min_epoch: Option<u64>,
    pub min_seq: Option<u64>,
}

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

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RenewDataDocument {
    /// Idempotency key. A retry returns the same data key.
    pub request_id: Option<String>,
    /// Renew the key only if the export's `volume` is this id.
    pub volume: Option<String>,
}

/// The data key that encrypts a volume's new uploads.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct DataKeyDocument {
    /// The export's name.
    pub name: String,
    pub id: String,
    /// The first epoch that uses this key.
    pub from_epoch: u64,
    /// The number of data keys that the volume has. `left` is how many more can be added.
    pub keys: usize,
    pub left: usize,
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

/// A garbage collection request.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GcDocument {
    /// Defaults to all exports that are open for writing on this node.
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

/// Exports that are cut, published, acquired and released together, which preserves write order across them.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct GroupDocument {
    pub id: String,
    pub name: String,
    /// `forming`, `formed`, `dissolved` (not yet cleaned up) or `given-up` (aborted while forming).
    pub state: String,
    /// In the group's order.
    pub members: Vec<ExportDocument>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FormGroupDocument {
    pub name: String,
    /// The names of the exports.
    pub members: Vec<String>,
    /// Idempotency key. A retry refers to the same group.
    #[serde(default)]
    pub request_id: Option<String>,
}

/// Query parameters for dissolving a group.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EndGroupQuery {
    /// Idempotency key. A retry returns the same operation until the server restarts.
    pub request_id: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForkGroupDocument {
    /// The new group's name.
    pub name: String,
    /// Maps each member's name to the name of its fork.
    pub members: BTreeMap<String, String>,
    /// The snapshot to fork. Defaults to the group's current state.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Idempotency key. A retry returns the same group instead of an error.
    #[serde(default)]
    pub request_id: Option<String>,
}

/// A snapshot of all members of a group at one instant.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
pub struct GroupSnapshotDocument {
    /// The group's name.
    pub group: String,
    pub name: String,
    pub id: String,
    pub taken_at: String,
    /// Each member's snapshot, in the group's order.
    pub members: Vec<SnapshotDocument>,
}

/// A refused or failed request. `kind` determines the HTTP status.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, thiserror::Error, ToSchema)]
#[error("{message}")]
pub struct ControlError {
    pub kind: ControlErrorKind,
    /// What is wrong and what to do.
    pub message: String,
    /// The status of the export that caused the refusal.
    pub export: Option<Box<ExportDocument>>,
    /// The status of all members, if the export is in a group.
    #[serde(default)]
    pub members: Vec<ExportDocument>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ControlErrorKind {
    /// 404
    NotFound,
    /// 400
    Invalid,
    /// 409
    Conflict,
    /// 503
    Unavailable,
    /// 500
    Failed,
}

impl ControlError {
    pub fn new(kind: ControlErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            export: None,
            members: Vec::new(),
        }
    }

    fn stopping() -> Self {
        Self::new(ControlErrorKind::Unavailable, STOPPING)
    }

    /// Whether the request failed because the shard has stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.message == STOPPING
    }
}
