//! One shard: a cache, its exports with their sync tasks, and the answers to the operator.
//!
//! Promises: what the log holds unpublished is synced from the start on, client or none; a start
//! while the store is down serves what the log holds (rule 14); `shutdown` with
//! [`Drain::Everything`] returns when all that was answered is in the store, and what no client
//! holds is given up to whoever opens it next. Absent: signals, sockets, HTTP.

mod answer;
mod background;
mod delete;
mod durability;
mod forgotten;
mod forks;
mod gc;
mod groups;
mod leave;
mod loss;
mod meters;
mod placement;
mod prepare;
mod promote;
mod purge;
pub(crate) mod renew;
mod restore;
mod salvage;
mod snapshots;
mod stored;
mod warm;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, CacheConfig, CacheError, CacheVolume, Epoch, Id, LocalVolume};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{BucketConfig, Limits, Owner, VolumeError, VolumeState};
use world::log_throttle::LogThrottle;
use world::sync::{Receiver, Semaphore};
use world::{StoreErrorKind, World};

use crate::backoff::Backoff;
use crate::control::{ExportDocument, Request, ServerDocument};
use crate::export::Role;
use crate::export::clients::Sharing;
use crate::export::clients::departed::Departed;
use crate::export::context::SyncConfig;
use crate::export::context::lazy_bucket::LazyBucket;
use crate::export::context::shard_map::ShardMap;
use crate::export::context::upload_limiter::UploadLimiter;
use crate::export::context::{ExportConfig, ShardContext};
use crate::export::document::of_export;
use crate::export::journal::JournalConfig;
use crate::export::meter::Meters;
use crate::export::open::decide::is_passed_on;
use crate::export::open::options::OpenOptions;
use crate::export::prefetch::residency::Residency;
use crate::export::prefetch::warm_up::READS_MAX as WARM_READS_MAX;
use crate::export::read::fetch_scheduler::FetchScheduler;
use crate::export::read::fork_base::Lineage;
use crate::export::registry::Registry;
use crate::operations::Operations;
use crate::sync::attempt::{PACKING_MAX, TIDYING_MAX};
use answer::Answers;

/// Between two attempts to bring a volume back while the store does not answer.
const BRING_BACK: Backoff = Backoff {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(30),
};

/// The second has only what was written during the first.
const FLUSHES_BEFORE_HANDOVER: u32 = 2;

/// Everything a shard is told.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    pub cache: CacheConfig,
    pub bucket: BucketConfig,
    /// The host's name, for people.
    pub host: String,
    pub exports: ExportConfig,
    /// Of a server with several shards, this one's view of the others.
    pub siblings: ShardMap,
    /// For so long after its start no export is given up: clients of the process before are on their way.
    pub clients_come_for: Duration,
    /// Who lost a disk of this shard in the process before.
    pub departed: Vec<Departed>,
}

impl ShardConfig {
    /// What a config file leaves open.
    pub fn new(cache: CacheConfig, bucket: BucketConfig, host: impl Into<String>) -> Self {
        Self {
            cache,
            bucket,
            host: host.into(),
            siblings: ShardMap::none(),
            clients_come_for: Duration::ZERO,
            departed: Vec::new(),
            exports: ExportConfig {
                create_bytes: None,
                sharing: Sharing::OneClient,
                grace: Duration::from_secs(30),
                read_wait: Duration::from_secs(900),
                guest_users_from: None,
                limits: Limits::default(),
                sync: SyncConfig::default(),
                #[cfg(feature = "planted")]
                trust_any_nonce: false,
                #[cfg(feature = "planted")]
                forgets_intents: false,
                #[cfg(feature = "planted")]
                takes_unasked: false,
                #[cfg(feature = "planted")]
                ignores_generation: false,
                #[cfg(feature = "planted")]
                keeps_rewritten: false,
                #[cfg(feature = "planted")]
                snapshots_of_any_cut: false,
                #[cfg(feature = "planted")]
                forks_of_any_cut: false,
            },
        }
    }
}

/// Why a shard does not start.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// The store answered, and a person must act.
    #[error(transparent)]
    Store(VolumeError),
}

/// What `shutdown` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drain {
    Everything,
    /// What was answered is in the log, nothing is given up, and the next start goes on from there.
    Nothing,
}

/// One shard, running.
#[derive(Debug)]
pub struct Shard<W: World> {
    registry: Rc<Registry<W>>,
}

impl<W: World> Shard<W> {
    /// Opens the cache, reaches for the store, and brings back every volume that the log holds.
    pub async fn open(world: W, store: W::Store, config: ShardConfig) -> Result<Self, ShardError> {
        Self::open_with_journal(world, store, config, JournalConfig::default()).await
    }

    /// Like [`Self::open`], for a node that can serve volumes with `ceph` durability.
    pub async fn open_with_journal(
        world: W,
        store: W::Store,
        config: ShardConfig,
        journal: JournalConfig,
    ) -> Result<Self, ShardError> {
        let cache = Box::pin(Cache::open(world.clone(), config.cache)).await?;
        let lazy_bucket = LazyBucket::new(world.clone(), store, config.bucket);
        config.siblings.introduce(cache.id());
        for local in cache.volumes() {
            // Of one that was given up, what is left here makes it warm.
            match is_held(&cache, &local) {
                true => config.siblings.keep(&local.name),
                false => config.siblings.remember(&local.name),
            }
        }
        let held = cache.volumes().into_iter();
        let held = held.filter(|local| is_held(&cache, local));
        let held: Vec<String> = held.map(|local| local.name).collect();
        let bucket = match held.is_empty() {
            true => Box::pin(lazy_bucket.bucket()).await,
            false => Box::pin(lazy_bucket.bucket_soon()).await,
        };
        if let Err(error) = bucket {
            // Guests that run on what the log holds must not wait for the store. Without any, a
            // mistake in the config is better said at once; and with a wrong password, or a prefix of
            // a later version, nothing can be served either way.
            if !is_of_store(&error) || held.is_empty() && !is_outage(&error) {
                return Err(ShardError::Store(error));
            }
            tracing::error!(%error, "the store is unavailable; serving cached data and retrying (docs/runbooks/store-unavailable.md)");
        }
        let sync = &config.exports.sync;
        let context = Rc::new(ShardContext {
            owner: Owner {
                cache: cache.id(),
                host: config.host,
            },
            uploads: UploadLimiter::new(sync.uploads_total_min, sync.uploads_total_max),
            start_sync: crate::sync::start,
            packing: Semaphore::new(PACKING_MAX),
            cuts: Default::default(),
            tidying: Semaphore::new(TIDYING_MAX),
            turns: FetchScheduler::new(),
            flights: Rc::default(),
            warming: Semaphore::new(WARM_READS_MAX),
            retaining: Semaphore::new(1),
            replaying: Semaphore::new(crate::export::journal::REPLAYS_MAX),
            journal,
            residency: Residency::default(),
            closing: Cell::new(false),
            keeps_maps_offline: Cell::new(false),
            clients_come_until: world.now() + config.clients_come_for,
            world,
            cache,
            lazy_bucket,
            meters: Meters::default(),
            repeats: LogThrottle::default(),
            operations: Operations::default(),
            lineage: Rc::new(Lineage::default()),
            siblings: config.siblings,
            config: config.exports,
        });
        let registry = Rc::new(Registry::new(context, &config.departed));
        for name in held {
            bring_back(&registry, name);
        }
        bring_back_parents(&registry);
        forgotten::ask(&registry);
        Ok(Self { registry })
    }

    /// What front doors connect to.
    pub fn exports(&self) -> Rc<Registry<W>> {
        Rc::clone(&self.registry)
    }

    /// Answers the operator until the sending ends are gone. Slow answers do not hold up others.
    pub async fn serve_control(&self, mut requests: Receiver<Request>) {
        let answers = Answers::new(Rc::clone(&self.registry));
        while let Some(request) = requests.recv().await {
            answers.answer(request);
        }
    }

    /// Gives back the memory that this thread has kept for a load which was over at the last call.
    pub fn trim_memory(&self) {
        self.registry.context().cache.trim_memory();
        glidefs_nbd::buffers::trim();
    }

    /// Copies the map of each writable export into the cache, now and after every publish, for a restart during a store
    /// outage. Call it again periodically to restore evicted copies.
    pub async fn keep_maps_offline(&self) {
        let context = self.registry.context();
        context.keeps_maps_offline.set(true);
        for export in self.registry.exports() {
            context.keep_map_offline(&export);
            context.world.yield_now().await;
        }
    }

    /// Every open export.
    pub fn documents(&self) -> Vec<ExportDocument> {
        let exports = self.registry.exports();
        exports.iter().map(|export| of_export(export)).collect()
    }

    /// Numbers of the whole server.
    pub fn server(&self) -> ServerDocument {
        answer::server(&self.registry)
    }

    /// Brings what was answered to the disk while clients are served still: a start has to wait for all that is not there.
    pub async fn prepare_handover(&self) {
        for _round in 0..FLUSHES_BEFORE_HANDOVER {
            // What is wrong with the disk the next process finds too.
            let _flushed = self.registry.context().cache.flush().await;
        }
        // What waits for its turn was begun, and has to be answered here.
        let exports = self.registry.exports();
        for export in &exports {
            export.lift_limits();
            // Its clients are with the next process in a moment: they are not to find it given up.
            export.clients.hold();
        }
    }

    /// The volumes of which writes are missing, open or not.
    pub fn damaged(&self) -> Vec<String> {
        let locals = self.registry.context().cache.volumes().into_iter();
        let damaged = locals.filter(|local| local.damage.is_some());
        damaged.map(|local| local.name).collect()
    }

    /// The last of all: the next start takes what the cache knows from there, and does not read the whole log again. What is
    /// written behind it costs that, and nothing else.
    pub async fn close(&self) {
        // What is wrong with the disk the next process finds too.
        let _closed = self.registry.context().cache.close().await;
    }

    /// Refuses new connections, drains, then gives up every export that has no client. Open
    /// connections go on being served meanwhile; their exports leave behind them, at the next call.
    /// Returns the volumes that another node cannot open without force.
    pub async fn shutdown(&self, drain: Drain) -> Vec<String> {
        let context = self.registry.context();
        context.closing.set(true);
        // Who waits for something to be opened learns that nothing is any more.
        context.lineage.news.notify_waiters();
        context.lineage.wants.notify_one();
        let mut unclear = Vec::new();
        if drain == Drain::Everything {
            answer::drain_all(&self.registry).await;
            unclear = Box::pin(leave::leave_all(&self.registry)).await;
        }
        // Or a guest's read keeps the process until the store is back.
        self.registry.exports().iter().for_each(|it| it.stop());
        // Those of others are open here too: taken from us, or read as their owner publishes them.
        let exports = self.registry.exports();
        let others = exports
            .iter()
            .filter(|it| matches!(it.role(), Role::Fenced | Role::ReadOnly | Role::Prepared));
        let others: Vec<&str> = others.map(|it| it.name()).collect();
        let mut owned = leave::owned(context.cache.volumes(), unclear);
        owned.retain(|name| !others.contains(&name.as_str()));
        owned
    }
}

/// With an intent open, a detach may not have got through: until it has, nobody else may open the volume. With writes
/// that are not published and no epoch, a loss was accepted and the process died before the volume was opened again; or
/// they are salvage, which is said. With a fork that waits for its cut, nobody else could publish that.
fn is_held<W: World>(cache: &Cache<W>, local: &LocalVolume) -> bool {
    let mut forks = local.forks.iter();
    let is_waited_for = forks.any(|fork| !fork.is_carried && cache.is_pending_fork(fork.child));
    let has_writes = local.last > local.published;
    local.attached || !local.intents.is_empty() || has_writes || is_waited_for
}

/// Opens a volume that this log holds, without a client: its unpublished writes go to the store,
/// and if nobody comes back, it is detached. Tried until the store answers or a client was faster.
fn bring_back<W: World>(registry: &Rc<Registry<W>>, name: String) {
    let (registry, world) = (Rc::clone(registry), registry.context().world.clone());
    world.spawn(async move {
        Box::pin(brought_back(&registry, &name)).await;
        // A fork that waits for it may ask again.
        registry.context().lineage.settled(&name);
    });
}

async fn brought_back<W: World>(registry: &Rc<Registry<W>>, name: &str) {
    let context = registry.context();
    let (mut failures, mut purged) = (0, None);
    while registry.get(name).is_none() && !context.closing.get() {
        let since = Box::pin(since(context, name, purged)).await;
        if let Some(Since::Purged(volume)) = since {
            if purge::go_on(registry, name, volume).await.is_ok() {
                // Another volume may have the name by now, and writes here that are not published.
                purged = Some(volume);
                continue;
            }
            // Too many operations run.
            context.world.sleep(BRING_BACK.longest).await;
            continue;
        }
        let mut door = registry.door(name).await;
        if let Some(Since::PassedOn(local, epoch)) = since.filter(|_| registry.get(name).is_none())
        {
            if let Err(error) = local.passed_on(epoch).await {
                tracing::error!(export = %name, %error, "failed to record in the log that another node took over the volume (docs/runbooks/fsync-failed.md)");
            }
            return;
        }
        // Somebody who deleted it was in the door: it would be taken back from whoever is to have it.
        let mut locals = context.cache.volumes().into_iter();
        let is_meant = |it: &LocalVolume| it.name == name && Some(it.id) != purged;
        if !locals.any(|local| is_meant(&local) && is_held(&context.cache, &local)) {
            return;
        }
        let opened = Box::pin(registry.opened(&mut door, name, OpenOptions::default())).await;
        drop(door);
        match opened {
            Ok(_) => return,
            Err(ConnectError::Unavailable(why)) => {
                failures += 1;
                if failures == 1 {
                    tracing::error!(export = %name, why, "cannot reopen a cached volume yet; retrying (docs/runbooks/store-unavailable.md)");
                }
            }
            Err(error) => {
                tracing::error!(export = %name, %error, "failed to reopen a cached volume (docs/runbooks/volume-read-only.md)");
                return;
            }
        }
        let mut chance = [0; 4];
        context.world.fill_random(&mut chance);
        let wait = BRING_BACK.wait(failures, u32::from_le_bytes(chance), None);
        context.world.sleep(wait).await;
    }
}

/// What became of a volume since this log had it, where nobody needs what that has of it.
enum Since<W: World> {
    /// Others have had it since this epoch.
    PassedOn(CacheVolume<W>, Epoch),
    /// This server ended while it was purged.
    Purged(Id),
}

/// Asked in front of the door: in an outage it takes long, and a client that comes back must not wait for it.
async fn since<W: World>(
    context: &ShardContext<W>,
    name: &str,
    purged: Option<Id>,
) -> Option<Since<W>> {
    let mut locals = context.cache.volumes().into_iter();
    let is_meant = |local: &LocalVolume| {
        local.name == name && Some(local.id) != purged && is_held(&context.cache, local)
    };
    let local = locals.find(|local| is_meant(local) && local.last <= local.published)?;
    let bucket = context.lazy_bucket.bucket().await.ok()?;
    let root = Box::pin(bucket.root(name)).await.ok()??;
    // Another volume may have the name by now.
    let is_gone = root.volume != local.id || root.state == VolumeState::Deleted;
    if is_gone && purge::is_note(&local) {
        return Some(Since::Purged(local.id));
    }
    let held = context.cache.volume(local.id)?;
    is_passed_on(&root, &local).then_some(Since::PassedOn(held, local.epoch))
}

/// Opens parents that forks wait for, until the server ends: such a one was given up because of something that has
/// passed, as a root that was not there for a moment, and nobody need ever connect to it.
fn bring_back_parents<W: World>(registry: &Rc<Registry<W>>) {
    let (registry, world) = (Rc::clone(registry), registry.context().world.clone());
    world.spawn(async move {
        let context = registry.context();
        loop {
            // Made before the look: what is wanted in between wakes it.
            let wants = context.lineage.wants.notified();
            if context.closing.get() {
                return;
            }
            while let Some(name) = context.lineage.take_wanted() {
                bring_back(&registry, name);
            }
            wants.await;
        }
    });
}

fn is_of_store(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Store(_))
}

fn is_outage(error: &VolumeError) -> bool {
    let VolumeError::Store(error) = error else {
        return false;
    };
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}
