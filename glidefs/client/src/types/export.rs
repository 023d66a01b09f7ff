//! Exports, and the requests that change one.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

fn is_published() -> bool {
    true
}

impl ExportDocument {
    /// Whether the volume was purged, and only its tombstone is left.
    pub fn is_deleted(&self) -> bool {
        self.role == "deleted"
    }

    /// Whether this node has writes that the store lacks, or has lost some.
    pub fn has_unpublished(&self) -> bool {
        self.dirty_bytes > 0 || self.last_seq > self.published_seq || self.damage.is_some()
    }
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
    /// Bytes prefetched for the hot set, for a volume that is cached whole, and for prepare and warm requests.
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
    /// Must equal the export's `damage.kept_seq`. Later writes are lost, unless a journal has them.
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
    /// The maximum bytes to prefetch: hot pages first, then the newest data. 0 disables prefetching. By default, only the
    /// hot pages are prefetched, or 256 MiB of the newest data if there are none.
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
