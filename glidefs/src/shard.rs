//! A shard: one cache, its exports with their sync tasks, and the handlers of control requests.
//!
//! Unpublished writes in the log are synced from startup, with or without a client. If the store is down at startup,
//! the shard serves what the log holds (rule 14). `shutdown` with [`Drain::Everything`] returns once all acknowledged
//! writes are published and the volumes without clients are released.
//!
//! Signals, sockets and HTTP belong to the daemon.

mod answer;
mod background;
mod delete;
mod durability;
mod errors;
mod fence;
mod forgotten;
mod forks;
mod gc;
mod groups;
mod heal;
mod leave;
mod loss;
mod members;
mod meters;
mod placement;
mod prepare;
mod promote;
mod purge;
pub(crate) mod renew;
mod restore;
mod salvage;
mod snapshots;
mod space;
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
use crate::control::{Envelope, ExportDocument, Request, ServerDocument};
use crate::export::Role;
use crate::export::clients::Sharing;
use crate::export::clients::departed::Departed;
use crate::export::context::SyncConfig;
use crate::export::context::lazy_bucket::LazyBucket;
use crate::export::context::regroups::Regroups;
use crate::export::context::shard_map::ShardMap;
use crate::export::context::upload_limiter::UploadLimiter;
use crate::export::context::{ExportConfig, ShardContext, inbox};
use crate::export::document::of_export;
use crate::export::journal::JournalConfig;
use crate::export::meter::Meters;
use crate::export::open::decide::is_passed_on;
use crate::export::open::options::OpenOptions;
use crate::export::prefetch::residency::Residency;
use crate::export::prefetch::spill;
use crate::export::prefetch::warm_up::READS_MAX as WARM_READS_MAX;
use crate::export::read::fetch_scheduler::FetchScheduler;
use crate::export::read::fork_base::Lineage;
use crate::export::registry::Registry;
use crate::operations::Operations;
use crate::sync::plan::SegmentLimits;
use answer::Answers;
use glidefs_volume::journal::JournalBucket;

/// Backoff for reopening a cached volume while the store is unavailable.
const BRING_BACK: Backoff = Backoff {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(30),
};

/// The second flush covers only the writes made during the first, so it is short.
const FLUSHES_BEFORE_HANDOVER: u32 = 2;

/// A shard runs one heavy maintenance pass for this many segments of its upload budget. Both take about as much memory.
const UPLOADS_PER_TIDYING: usize = 16;
const LIGHT_TIDYING_MAX: usize = 32;
const RECLAIMING_MAX: usize = 32;

/// A shard's settings.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    pub cache: CacheConfig,
    pub bucket: BucketConfig,
    /// The host name, for display only.
    pub host: String,
    pub exports: ExportConfig,
    /// This shard's view of the server's other shards.
    pub siblings: ShardMap,
    /// No export detaches for this long after startup, while the previous process's clients are handed over.
    pub clients_come_for: Duration,
    /// Clients that disconnected uncleanly from this shard in the previous process.
    pub departed: Vec<Departed>,
}

impl ShardConfig {
    /// Uses defaults for all other settings.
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
    /// The store responded with an error that needs an operator.
    #[error(transparent)]
    Store(VolumeError),
}

/// What `shutdown` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drain {
    Everything,
    /// Acknowledged writes stay in the log and no volume is released. The next start resumes from there.
    Nothing,
}

/// A running shard.
#[derive(Debug)]
pub struct Shard<W: World> {
    registry: Rc<Registry<W>>,
}

impl<W: World> Shard<W> {
    /// Opens the cache, connects to the store, and reopens the volumes that the log still holds.
    pub async fn open(world: W, store: W::Store, config: ShardConfig) -> Result<Self, ShardError> {
        Self::open_with_journal(world, store, config, JournalConfig::default()).await
    }

    /// Applies to the syncs that begin from now on.
    pub fn set_sync_options(&self, options: crate::export::context::SyncOptions) {
        self.exports().context().sync_options.set(options);
    }

    /// Like [`Self::open`], for a node that can serve volumes with `ceph` durability.
    pub async fn open_with_journal(
        world: W,
        store: W::Store,
        config: ShardConfig,
        journal: JournalConfig,
    ) -> Result<Self, ShardError> {
        Box::pin(Self::open_with_journal_bucket(
            world, store, config, journal, None,
        ))
        .await
    }

    /// Like [`Self::open_with_journal`], with another bucket for the journals of `store` durability.
    pub async fn open_with_journal_bucket(
        world: W,
        store: W::Store,
        config: ShardConfig,
        journal: JournalConfig,
        journal_store: Option<W::Store>,
    ) -> Result<Self, ShardError> {
        let directory = config.cache.dir.clone();
        let cache = Box::pin(Cache::open(world.clone(), config.cache)).await?;
        let (regroups, unfinished) = Regroups::open(world.clone(), &directory)
            .await
            .map_err(CacheError::from)?;
        cache.share(&config.siblings.shared().fills, config.siblings.own());
        let held = register_volumes(&cache, &config.siblings);
        let lazy_bucket = LazyBucket::new(world.clone(), store, config.bucket)
            .caching_metadata(&cache)
            .may_be_read_only(held.is_empty());
        reach_store(&lazy_bucket, &held).await?;
        let sync = &config.exports.sync;
        let segment_bytes = SegmentLimits::from_blocks_per_batch(sync.blocks_per_batch).pages_max
            * blockcache::PAGE_BYTES;
        let context = Rc::new(ShardContext {
            owner: Owner {
                cache: cache.id(),
                host: config.host,
            },
            uploads: UploadLimiter::new(
                sync.uploads_total_min,
                sync.uploads_total_max,
                segment_bytes,
            ),
            start_sync: crate::sync::start,
            packing: Semaphore::new(sync.uploads_total_min.max(2)),
            urgency: Default::default(),
            cuts: Default::default(),
            inlining: Default::default(),
            tidying: Semaphore::new((sync.uploads_total_max / UPLOADS_PER_TIDYING).max(1)),
            light_tidying: Semaphore::new(LIGHT_TIDYING_MAX),
            reclaiming: Semaphore::new(RECLAIMING_MAX),
            recoveries: Default::default(),
            turns: FetchScheduler::new(),
            warming: Semaphore::new(WARM_READS_MAX),
            retaining: Semaphore::new(1),
            sync_options: Cell::default(),
            placed_root_format: Cell::new(0),
            replaying: Semaphore::new(crate::export::journal::REPLAYS_MAX),
            journal_bucket: journal_store
                .map(|it| JournalBucket::new(world.clone(), it, &journal.volumes_at)),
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
            readers: crate::export::read::read_only::Readers::new(),
            regroups: Box::new(regroups),
            lineage: Rc::new(Lineage::default()),
            siblings: config.siblings,
            config: config.exports,
        });
        let registry = Rc::new(Registry::new(context, &config.departed));
        for (slot, regroup) in unfinished {
            members::resume(&registry, slot, regroup);
        }
        Ok(Self::start(registry, held))
    }

    /// Starts the background tasks, and reopens the volumes in `held`.
    fn start(registry: Rc<Registry<W>>, held: Vec<String>) -> Self {
        let context = registry.context();
        inbox::serve(context);
        context
            .world
            .spawn(spill::run(context.cache.clone(), Rc::downgrade(context)));
        for name in held {
            bring_back(&registry, name);
        }
        bring_back_parents(&registry);
        forgotten::ask(&registry);
        Self { registry }
    }

    /// The registry that the NBD server connects clients to.
    pub fn exports(&self) -> Rc<Registry<W>> {
        Rc::clone(&self.registry)
    }

    /// Handles control requests concurrently until all senders are dropped.
    pub async fn serve_control(&self, requests: Receiver<Request>) {
        self.serve_queue(requests).await;
    }

    pub(crate) async fn serve_queue(&self, mut requests: Receiver<impl Into<Envelope>>) {
        let answers = Answers::new(Rc::clone(&self.registry));
        while let Some(request) = requests.recv().await {
            answers.answer(request.into());
        }
    }

    /// Frees the buffers of this thread that have been idle since the last call.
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

    /// Server-wide status, for this shard's part.
    pub fn server(&self) -> ServerDocument {
        answer::server(&self.registry)
    }

    /// Flushes the log before an upgrade while clients are still served, because the next process would have to wait
    /// for unflushed data.
    pub async fn prepare_handover(&self) {
        for _round in 0..FLUSHES_BEFORE_HANDOVER {
            // The next process will detect any disk error itself.
            let _flushed = self.registry.context().cache.flush().await;
        }
        // Rate-limited requests have already been received, so this process must complete them.
        let exports = self.registry.exports();
        for export in &exports {
            export.lift_limits();
            // Prevent a detach, because the clients are about to move to the next process.
            export.clients.hold();
        }
    }

    /// The volumes that lost writes, whether open or not.
    pub fn damaged(&self) -> Vec<String> {
        let locals = self.registry.context().cache.volumes().into_iter();
        let damaged = locals.filter(|local| local.damage.is_some());
        damaged.map(|local| local.name).collect()
    }

    /// Saves the cache's state so that the next start need not scan the whole log. Call this last: a later write is
    /// safe, but brings the scan back.
    pub async fn close(&self) {
        let context = self.registry.context();
        // The next process will detect any disk error itself.
        let (_closed, ()) = futures_util::join!(
            Box::pin(context.cache.close()),
            context.readers.release(&context.world)
        );
    }

    /// Rejects new connections, drains, then releases every export that has no client. Existing connections are still
    /// served, and a second call releases their exports once they have closed.
    ///
    /// Returns the volumes that another node cannot open without force.
    pub async fn shutdown(&self, drain: Drain) -> Vec<String> {
        let context = self.registry.context();
        context.closing.set(true);
        // Wake the tasks that wait for a volume to open, so that they see the shutdown.
        context.lineage.news.notify_waiters();
        context.lineage.wants.notify_one();
        let mut unclear = Vec::new();
        if drain == Drain::Everything {
            answer::drain_all(&self.registry).await;
            unclear = Box::pin(leave::leave_all(&self.registry)).await;
        }
        // Otherwise a pending read would keep the process alive until the store returns.
        self.registry.exports().iter().for_each(|it| it.stop());
        // Exclude exports that are open here but owned by another node.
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

/// Guests that can run from the log must not wait for the store. Without any, this reports a configuration mistake at once.
/// With a wrong password or a prefix of a newer format, nothing can be served anyway.
async fn reach_store<W: World>(
    lazy_bucket: &LazyBucket<W>,
    held: &[String],
) -> Result<(), ShardError> {
    let bucket = if held.is_empty() {
        Box::pin(lazy_bucket.bucket()).await
    } else {
        Box::pin(lazy_bucket.bucket_soon()).await
    };
    if let Err(error) = bucket {
        if !is_of_store(&error) || held.is_empty() && !is_outage(&error) {
            return Err(ShardError::Store(error));
        }
        tracing::error!(%error, "the store is unavailable; serving cached data and retrying (docs/runbooks/store-unavailable.md)");
    }
    Ok(())
}

/// Routes the log's volumes to this shard. Returns the names of those that must be reopened.
fn register_volumes<W: World>(cache: &Cache<W>, siblings: &ShardMap) -> Vec<String> {
    siblings.introduce(cache.id());
    let (held, released): (Vec<_>, Vec<_>) = cache
        .volumes()
        .into_iter()
        .partition(|local| is_held(cache, local));
    held.iter().for_each(|local| siblings.keep(&local.name));
    // Prefer this shard for a released volume too, because its data is still cached here.
    released
        .iter()
        .for_each(|local| siblings.remember(&local.name));
    held.into_iter().map(|local| local.name).collect()
}

/// Whether the log still has work to do for a volume, which must then be reopened. Besides being attached, it may have:
///
/// - An open intent. A detach may not have reached the store, and until it does no other node can open the volume.
/// - Unpublished writes but no epoch. Either a loss was accepted and the process died before reopening the volume, or
///   the writes are salvage, which gets reported.
/// - A fork that waits for its cut, which no other node can publish.
fn is_held<W: World>(cache: &Cache<W>, local: &LocalVolume) -> bool {
    let mut forks = local.forks.iter();
    let is_waited_for = forks.any(|fork| !fork.is_carried && cache.is_pending_fork(fork.child));
    let has_writes = local.last > local.published;
    local.attached || !local.intents.is_empty() || has_writes || is_waited_for
}

/// Reopens a volume from the log without a client, so that its dirty writes are published and it detaches if no client
/// returns. Retries until the store responds or a client opens it first.
fn bring_back<W: World>(registry: &Rc<Registry<W>>, name: String) {
    let (registry, world) = (Rc::clone(registry), registry.context().world.clone());
    world.spawn(async move {
        Box::pin(brought_back(&registry, &name)).await;
        // Let a waiting fork request another attempt.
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
                // The name may now belong to another volume with unpublished writes here.
                purged = Some(volume);
                continue;
            }
            // Too many operations are running.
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
        // Recheck under the lock: after a concurrent delete, opening would take the volume from its next owner.
        let mut locals = context.cache.volumes_named(name).into_iter();
        let is_meant = |it: &LocalVolume| Some(it.id) != purged;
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

/// What has happened to a volume that no longer needs to be reopened here.
enum Since<W: World> {
    /// Another node has owned it since this epoch.
    PassedOn(CacheVolume<W>, Epoch),
    /// The server stopped in the middle of purging it.
    Purged(Id),
}

/// Called without the name's lock, because it is slow during an outage and must not block a reconnecting client.
async fn since<W: World>(
    context: &ShardContext<W>,
    name: &str,
    purged: Option<Id>,
) -> Option<Since<W>> {
    let mut locals = context.cache.volumes_named(name).into_iter();
    let is_meant = |local: &LocalVolume| Some(local.id) != purged && is_held(&context.cache, local);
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

/// Until shutdown, reopens the parents that forks are waiting for. Such a parent was closed by a transient problem,
/// such as a briefly missing root, and may never get a client that would reopen it.
fn bring_back_parents<W: World>(registry: &Rc<Registry<W>>) {
    let (registry, world) = (Rc::clone(registry), registry.context().world.clone());
    world.spawn(async move {
        let context = registry.context();
        loop {
            // Register before checking, so that no request is missed.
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
