//! State shared by all exports of a shard: cache, store, identity and settings.

pub(crate) mod cut_budget;
pub(crate) mod inbox;
mod inline_budget;
pub mod lazy_bucket;
pub(crate) mod regroups;
pub mod shard_map;
pub(crate) mod shared;
mod sync_config;
pub(crate) mod upload_limiter;
mod urgency;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use blockcache::Cache;
use world::log_throttle::LogThrottle;
use world::sync::Semaphore;
use world::{Instant, World};

use super::clients::Sharing;
use super::meter::Meters;
use super::read::fetch_scheduler::FetchScheduler;
use super::read::fork_base::Lineage;

use crate::operations::Operations;
use cut_budget::CutBudget;
use lazy_bucket::LazyBucket;
use shard_map::ShardMap;
pub use sync_config::{SyncConfig, SyncOptions};

use glidefs_volume::{Limits, Owner, VolumeError};
use upload_limiter::UploadLimiter;

/// Starts the task that publishes a group of exports. The shard supplies it, because `sync` is the layer above.
type StartSync<W> = fn(&Rc<ShardContext<W>>, &[Rc<super::Export<W>>]);

/// Shared by the registry and the sync tasks.
#[derive(Debug)]
pub struct ShardContext<W: World> {
    pub(crate) world: W,
    pub(crate) cache: Cache<W>,
    pub(crate) lazy_bucket: LazyBucket<W>,
    pub(crate) meters: Meters,
    pub(crate) repeats: LogThrottle,
    pub(crate) operations: Operations,
    pub(crate) readers: super::read::read_only::Readers<W>,
    pub(crate) regroups: Box<regroups::Regroups<W>>,
    pub(crate) lineage: Rc<Lineage<W>>,
    /// The other shards of this server.
    pub(crate) siblings: ShardMap,
    /// The owner that this shard writes into roots (rule 18).
    pub(crate) owner: Owner,
    pub(crate) config: ExportConfig,
    pub(crate) sync_options: Cell<SyncOptions>,
    /// The newest root format that the orchestrator allows for the volumes that it has placed.
    pub(crate) placed_root_format: Cell<u16>,
    pub(crate) start_sync: StartSync<W>,
    /// Limits the segments in memory or uploading, across all exports.
    pub(crate) uploads: UploadLimiter,
    /// Limits how many large segments are being read and sealed.
    pub(crate) packing: Semaphore,
    pub(crate) urgency: urgency::Urgency,
    pub(crate) cuts: CutBudget,
    pub(crate) inlining: RefCell<inline_budget::InlineBudget>,
    /// Limits concurrent map and segment maintenance. Each pass holds up to 16 MiB of data in memory, both compressed
    /// and uncompressed.
    pub(crate) tidying: Semaphore,
    /// Limits maintenance passes that need little memory and mostly wait for the store.
    pub(crate) light_tidying: Semaphore,
    /// Limits concurrent purges and requested garbage collections.
    pub(crate) reclaiming: Semaphore,
    /// Counts the syncs that succeeded after a failure, so the other exports can shorten their backoff.
    pub(crate) recoveries: world::sync::watch::Sender<u64>,
    /// Schedules the exports' reads from the store.
    pub(crate) turns: Rc<FetchScheduler>,

    /// Limits in-flight warm-up requests.
    pub(crate) warming: Semaphore,
    /// One closed volume at a time is copied into the fill cache.
    pub(crate) retaining: Semaphore,
    pub(crate) journal: super::journal::JournalConfig,
    /// `journal.url`, if it is set.
    pub(crate) journal_bucket: Option<glidefs_volume::journal::JournalBucket<W>>,
    /// Limits concurrent journal replays.
    pub(crate) replaying: Semaphore,
    pub(crate) residency: super::prefetch::residency::Residency,
    /// The server is shutting down: no export opens, and only the shutdown sequence detaches exports.
    pub(crate) closing: Cell<bool>,
    pub(crate) keeps_maps_offline: Cell<bool>,
    /// Clients of the previous server process may still be reconnecting until this time.
    pub(crate) clients_come_until: Instant,
}

impl<W: World> ShardContext<W> {
    pub(crate) fn keep_map_offline(&self, export: &super::Export<W>) {
        if self.keeps_maps_offline.get()
            && !self.closing.get()
            && export.role() == super::Role::ReadWrite
            && let Some(volume) = export.frames().volume()
        {
            volume.keep_map_offline();
        }
    }

    /// The other nodes of an orchestrator must be able to take these exports over without a drain (rule 31).
    pub(crate) fn may_use_format<'a>(
        &self,
        format: u16,
        mut exports: impl Iterator<Item = &'a super::Export<W>>,
    ) -> bool {
        let is_placed = |it: &super::Export<W>| {
            it.orders.generation().is_some() || it.root().is_some_and(|root| root.generation > 0)
        };
        self.placed_root_format.get() >= format || !exports.any(is_placed)
    }

    /// If the message should be logged now, returns how many repeats were suppressed.
    pub(crate) fn news(&self, what: &'static str, name: &str) -> Option<u64> {
        self.repeats.news(what, name, self.world.now())
    }
}

/// How exports behave.
#[derive(Clone, Debug)]
pub struct ExportConfig {
    /// If set, connecting to an unknown name creates a volume of this size.
    pub create_bytes: Option<u64>,
    pub sharing: Sharing,
    /// Delay between the last disconnect and the drain and detach (rule 15).
    pub grace: Duration,
    /// How long a read retries an unavailable store, plus the duration of its last request. It then returns an error,
    /// which few filesystems survive.
    pub read_wait: Duration,
    /// The first UID of an orchestrator's VMs: see [`glidefs_volume::GUESTS_MAX`].
    pub guest_users_from: Option<u32>,
    /// Rate limits for each export. A volume may have lower ones.
    pub limits: Limits,
    pub sync: SyncConfig,
    /// Planted bug for the simulation to find, breaking rule 11: the log's records stay valid regardless of which node
    /// published last.
    #[cfg(feature = "planted")]
    pub trust_any_nonce: bool,
    /// Breaks rule 13: a root write whose response was lost is attributed to another node.
    #[cfg(feature = "planted")]
    pub forgets_intents: bool,
    /// Breaks rule 15: an unforced promotion takes a volume from its owner.
    #[cfg(feature = "planted")]
    pub takes_unasked: bool,
    /// Breaks rule 19: a stale orchestrator request is executed.
    #[cfg(feature = "planted")]
    pub ignores_generation: bool,
    /// Breaks rule 2: data uploaded for an older cut is reused even if it was overwritten since.
    #[cfg(feature = "planted")]
    pub keeps_rewritten: bool,
    /// Breaks rule 22: a snapshot uses any cut.
    #[cfg(feature = "planted")]
    pub snapshots_of_any_cut: bool,
    /// Likewise for a fork's cut, together with `blockcache::Planted::ForkCutPassed`.
    #[cfg(feature = "planted")]
    pub forks_of_any_cut: bool,
}

impl<W: World> ShardContext<W> {
    /// Fails if the bucket does not open promptly and the log has this volume attached. The volume should then resume
    /// without the store (rule 14).
    pub(super) async fn reaches_store_for(&self, name: &str) -> Result<(), VolumeError> {
        match self.local_volume(name, None) {
            Some(local) if local.attached => self.lazy_bucket.bucket_soon().await.map(drop),
            _ => Ok(()),
        }
    }
}
