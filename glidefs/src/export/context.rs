//! What all exports of a shard stand on: cache, store, identity, settings.

pub mod lazy_bucket;
pub mod shard_map;
mod sync_config;
pub(crate) mod upload_limiter;

use std::cell::Cell;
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
use super::read::frames::InFlightFetches;
use crate::operations::Operations;
use lazy_bucket::LazyBucket;
use shard_map::ShardMap;
pub use sync_config::SyncConfig;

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
    pub(crate) lineage: Rc<Lineage<W>>,
    /// The other shards of this server.
    pub(crate) siblings: ShardMap,
    /// What our roots name as owner (rule 18).
    pub(crate) owner: Owner,
    pub(crate) config: ExportConfig,
    pub(crate) start_sync: StartSync<W>,
    /// Segments of all exports in memory and on their way to the store; whoever waits is served in turn.
    pub(crate) uploads: UploadLimiter,
    /// Of them, those that are being read and sealed.
    pub(crate) packing: Semaphore,
    /// Exports whose maps and segments are being tidied: each pass has up to 16 MiB of what it moves in memory,
    /// compressed, and again as it was.
    pub(crate) tidying: Semaphore,
    /// Of exports that read from the store.
    pub(crate) turns: Rc<FetchScheduler>,
    pub(crate) flights: Rc<InFlightFetches>,
    /// Requests of warm-ups under way.
    pub(crate) warming: Semaphore,
    /// One closed volume at a time is copied into the fill cache.
    pub(crate) retaining: Semaphore,
    pub(crate) residency: super::prefetch::residency::Residency,
    /// The server is going down: nothing new is opened, and nothing detaches but by its order.
    pub(crate) closing: Cell<bool>,
    /// Until then clients of the process before may be on their way.
    pub(crate) clients_come_until: Instant,
}

impl<W: World> ShardContext<W> {
    /// How often this was held back since it was said last, if it is to be said now.
    pub(crate) fn news(&self, what: &'static str, name: &str) -> Option<u64> {
        self.repeats.news(what, name, self.world.now())
    }
}

/// How exports behave.
#[derive(Clone, Debug)]
pub struct ExportConfig {
    /// Set: connecting to a name that nobody has creates a volume of this size.
    pub create_bytes: Option<u64>,
    pub sharing: Sharing,
    /// From the end of the last connection to drain and detach (rule 15).
    pub grace: Duration,
    /// How long a read asks a store that is down before it is an error, which few filesystems survive. And then as long as
    /// its last request takes.
    pub read_wait: Duration,
    /// Users from here on are machines of an orchestrator: see [`glidefs_volume::GUESTS_MAX`].
    pub guest_users_from: Option<u32>,
    /// Of each export on this server; its volume may have lower ones.
    pub limits: Limits,
    pub sync: SyncConfig,
    /// Rule 11 is broken on purpose, for the simulation to find: whoever published last, the log's
    /// records count.
    #[cfg(feature = "planted")]
    pub trust_any_nonce: bool,
    /// Rule 13 the same way: a write of the root that landed unheard is taken for a stranger's.
    #[cfg(feature = "planted")]
    pub forgets_intents: bool,
    /// Rule 15 the same way: a promotion without force takes a volume from its owner.
    #[cfg(feature = "planted")]
    pub takes_unasked: bool,
    /// Rule 19 the same way: an order of an orchestrator that comes late is carried out.
    #[cfg(feature = "planted")]
    pub ignores_generation: bool,
    /// Rule 2 the same way: what is in the store of an older cut counts for the newer one, whatever was written since.
    #[cfg(feature = "planted")]
    pub keeps_rewritten: bool,
    /// Rule 22 the same way: a snapshot goes with any cut.
    #[cfg(feature = "planted")]
    pub snapshots_of_any_cut: bool,
    /// The same for the cut of a fork, with `blockcache::Planted::ForkCutPassed`.
    #[cfg(feature = "planted")]
    pub forks_of_any_cut: bool,
}

impl<W: World> ShardContext<W> {
    /// An error: the log has a volume of this name that can go on without the store, and had better (rule 14).
    pub(super) async fn reaches_store_for(&self, name: &str) -> Result<(), VolumeError> {
        match self.local_volume(name, None) {
            Some(local) if local.attached => self.lazy_bucket.bucket_soon().await.map(drop),
            _ => Ok(()),
        }
    }
}
