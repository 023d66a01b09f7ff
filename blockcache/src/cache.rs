//! The cache's public API, and the I/O ordering behind its guarantees.
//!
//! A write is appended in memory, copied to the ring file in a group commit, and acknowledged once the kernel has it and
//! all earlier writes (promise 2). A flush waits until the log file has those writes, and then for an fdatasync
//! (promise 1). A cut and the intent to publish it are durable before the store is contacted (rules 5, 11). Background
//! tasks (`tasks.rs`) write, persist, seal and evict.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use world::sync::Notify;
use world::{DiskError, ETag, Instant, World};

use crate::format::chunk::Superblock;
use crate::format::record::{INTENTS_MAX, TEXT_BYTES_MAX, VolumeState};
use crate::index::fills::FillIndex;
use crate::log::ring::Ring;
use crate::log::usage::Tenant;
use crate::log::{Log, Open, Spare, Volume};
use crate::scheduling::prezero::Prezero;
use crate::watermark::Watermark;
use crate::{CacheError, Epoch, Id, PageRange, Seq};

mod close;
mod cut;
mod evict;
mod fork;
mod indexing;
mod open;
mod read;
mod ring;
mod shared;
mod shrink;
mod siblings;
mod tasks;
mod together;
mod volume;

pub use cut::{Cut, CutContent, CutExtent};
pub use fork::{ForkBase, NewFork, PendingFork};
pub use open::CACHE_BYTES_MAX;
pub use read::fill_reads::FillRead;
pub(crate) use read::scan::{READS_MAX, Reader, is_fill, recovered};
pub use siblings::SharedFills;
pub use together::{CutPart, NewIntent};

/// The largest single write; a client's request is at most this long.
pub const WRITE_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Maximum volumes per log.
const VOLUMES_MAX: usize = 65_536;

/// The cache's location, size and limits.
#[derive(Clone, Debug)]
pub struct CacheConfig {
    /// The directory of this shard's `log` and `ring` files.
    pub dir: PathBuf,
    /// The log's size limit. The file exceeds it by a few chunks only if nothing could be published otherwise.
    pub size_bytes_max: u64,
    /// Writers wait once all volumes together have this many unpublished log bytes.
    pub dirty_bytes_max: u64,
    /// The dirty limit for one volume.
    pub volume_dirty_bytes_max: u64,
    /// Approximate limit on the log's use of the page cache.
    pub memory_bytes_max: u64,
    /// How long recovery indexes published pages before serving. Reading an unindexed page costs a store request.
    pub index_wait: Duration,
    /// The chunk size of a new log. `None` derives it from the cache size.
    pub chunk_bytes: Option<u32>,
    /// A deliberate bug for the simulation to find.
    #[cfg(feature = "planted")]
    pub planted: Option<Planted>,
}

/// An injected bug: the protocol rule that a test build breaks.
#[cfg(feature = "planted")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Rule 1: the newest clean chunk is evicted first.
    EvictionOrder,
    /// Rule 2: an overwritten record stops pinning its chunk, although its replacement may be lost.
    SupersededIsFree,
    /// Rule 3: a flush joins any running fdatasync, even one that began before its writes.
    FlushJoinsAny,
    /// Rule 4: a reused chunk keeps its life ID.
    LifeStays,
    /// Rule 22: a volume publishes past the cut of an unpublished fork.
    ForkCutPassed,
    /// Rule 2: a fork reads its parent's current data instead of its cut.
    ForkReadsIndex,
    /// Rule 30: group members are cut one after another, with writes in between.
    CutsApart,
    /// Rule 30: a group cut's size limit applies to each volume separately.
    BoundsApart,
}

impl CacheConfig {
    /// A cache of this size where half may be dirty, a quarter by one volume.
    pub fn new(dir: impl Into<PathBuf>, size_bytes_max: u64) -> Self {
        Self {
            dir: dir.into(),
            size_bytes_max,
            dirty_bytes_max: size_bytes_max / 2,
            volume_dirty_bytes_max: size_bytes_max / 4,
            memory_bytes_max: u64::MAX,
            index_wait: Duration::from_millis(100),
            chunk_bytes: None,
            #[cfg(feature = "planted")]
            planted: None,
        }
    }
}

/// A planned publish, made durable in the log before it is sent to the store (rule 11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The nonce that the new root will carry.
    pub nonce: Id,
    /// The cut that it publishes.
    pub cut: Seq,
    /// The `ETag` of the root that it replaces; empty if there is none.
    pub replaces: ETag,
}

/// A volume's state in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalVolume {
    pub id: Id,
    pub name: String,
    pub size_bytes: u64,
    pub epoch: Epoch,
    /// The nonce of the last root that this log is known to have published or opened.
    pub nonce: Id,
    /// Everything up to here is in the store.
    pub published: Seq,
    /// The last write.
    pub last: Seq,
    /// The volume was not detached, so this log may still own the epoch (rule 14).
    pub attached: bool,
    /// Publishes whose outcome is not known, oldest first.
    pub intents: Vec<Intent>,
    /// Unpublished bytes in the log.
    pub dirty_bytes: u64,
    /// Time since the oldest unpublished write was made or recovered.
    pub dirty_age: Duration,
    /// Set if unpublished records are missing or unreadable. Writes are refused until [`Cache::accept_loss`] or
    /// [`Cache::forget`].
    pub damage: Option<String>,
    /// The last write of the gap-free prefix, which is what reads of a damaged volume return.
    pub kept: Seq,
    /// Forks of this volume that are not yet complete in the store, oldest first.
    pub forks: Vec<PendingFork>,
    /// Set if the volume is a fork that is not yet in the store. Until it is, none of its writes may be published.
    pub base: Option<ForkBase>,
}

/// The fields of the root that [`Cache::attach`] needs.
#[derive(Clone, Debug)]
pub struct Opened {
    pub id: Id,
    pub name: String,
    pub size_bytes: u64,
    pub epoch: Epoch,
    pub nonce: Id,
    pub published: Seq,
}

/// A frame of an immutable object in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FillKey {
    pub object: Id,
    pub frame: u32,
}

/// Pages that the cache does not hold. The caller fetches them from the store, then applies the patches in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    pub pages: PageRange,
    pub patches: Vec<Patch>,
}

/// Newer bytes for a part of a missing page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch {
    /// Byte offset in the volume.
    pub at: u64,
    pub bytes: Bytes,
}

/// The cached status of a run of pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    Data,
    Zero,
    /// Must be looked up in the store's map.
    Absent,
}

/// What [`Cache::open`] would find in a cache directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Looked {
    /// No log: opening would create a new cache.
    Empty,
    /// An existing log with this cache ID.
    Kept(Id),
}

/// A volume's counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeCounts {
    /// Writes delayed or blocked by the dirty limit or a full log, and their total wait.
    pub throttled: u64,
    pub throttled_for: Duration,
    /// Evicted pages, including overwritten ones.
    pub evicted_pages: u64,
    /// Reads of clean pages that were corrupt on disk and fell back to the store.
    pub decayed_reads: u64,
}

/// Cache usage and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    pub size_bytes: u64,
    /// Bytes in chunks that are not free.
    pub used_bytes: u64,
    pub dirty_bytes: u64,
    pub index_bytes: u64,
    pub volumes: u64,
    pub fills: u64,
    /// fdatasync calls and evicted chunks since startup.
    pub persists: u64,
    pub evictions: u64,
    /// Published pages copied forward since startup to save them from eviction.
    pub copied_pages: u64,
    /// Writes that had to wait or were delayed because of the dirty bound or a full log.
    pub throttled: u64,
    /// Startup loaded the previous process's checkpoint instead of replaying the log.
    pub is_remembered: bool,
    /// Recovery is still indexing published data.
    pub is_indexing: bool,
    /// Writes that are currently waiting.
    pub writers_waiting: u32,
    /// The file could not grow to its size: the disk is full.
    pub disk_full: bool,
    /// Set once the log stopped (promise 8).
    pub stopped: Option<String>,
}

/// The log-structured cache of one shard: a cheap handle.
pub struct Cache<W: World> {
    shared: Rc<Shared<W>>,
    /// The frames that this handle reads are charged to it.
    tenant: Tenant,
}

/// One volume in the cache: a cheap handle. All offsets and lengths are multiples of 512 bytes.
pub struct CacheVolume<W: World> {
    cache: Cache<W>,
    id: Id,
}

/// State shared by a cache's tasks, which all run on one thread.
struct Shared<W: World> {
    world: W,
    file: W::File,
    /// Unset if the disk had no space for it. Appends then go straight to the log.
    ring_file: OnceCell<W::File>,
    ring: RefCell<Ring>,
    config: CacheConfig,
    log: RefCell<Log>,
    superblock: RefCell<Superblock>,
    failed: RefCell<Option<DiskError>>,
    counters: RefCell<Counters>,
    committed: Watermark,
    /// The last committed batch that holds a record other than a copy.
    answered_lsn: std::cell::Cell<u64>,
    /// The log file has all batches up to this one.
    written: Watermark,
    durable: Watermark,
    /// Counts fdatasync rounds. A waiter needs a round that starts after its request.
    persists_started: std::cell::Cell<u64>,
    persists_wanted: std::cell::Cell<u64>,
    persists_done: Watermark,
    /// The next round must also cover the writes that are not batches, such as chunk headers.
    whole_file_wanted: std::cell::Cell<bool>,
    /// The last batch that the current or latest round covers.
    persisting: std::cell::Cell<u64>,
    commit_wanted: Notify,
    persist_wanted: Notify,
    seal_wanted: Notify,
    /// A waiter needs the full chunks sealed now.
    must_seal: std::cell::Cell<bool>,
    space_wanted: Notify,
    /// Ready chunks that a waiting writer needs.
    chunks_wanted: std::cell::Cell<usize>,
    /// Asks holders of cuts that can be retaken to drop them, because they block space that a writer needs.
    cuts_wanted: Notify,
    space_freed: Notify,
    dirty_freed: Notify,
    dirty_grown: Notify,
    unpinned: Notify,
    /// Wakes the copier when chunks are reused, which brings others closer to eviction.
    turned: Notify,
    pacing: evict::copier::Pacing,
    /// [`Cache::close`] was called, and no client has written since.
    is_closed: std::cell::Cell<bool>,
    /// The reclaimer is running, so a chunk may be reused at any time.
    is_reclaiming: std::cell::Cell<bool>,
    /// Writers that are currently waiting.
    writers_waiting: std::cell::Cell<u32>,
    /// The waiting writers that are blocked by a dirty limit.
    writers_at_bound: std::cell::Cell<u32>,
    /// The reclaimer found nothing to evict, because the remaining candidates are unpublished.
    is_full: std::cell::Cell<bool>,
    /// Chunks that are kept ready for writers.
    chunks_ahead: std::cell::Cell<usize>,
    /// The expiry time and cached value of [`Log::stranded_bytes`].
    stranded: std::cell::Cell<(Instant, u64)>,
    prezero: RefCell<Prezero>,
    filling: read::fills::Filling,
    /// Unset on a server with one shard.
    siblings: OnceCell<siblings::Siblings<W>>,
    spills: evict::spill::Spills,
    /// A reusable buffer for writing fills.
    spare_fill: std::cell::Cell<world::Buf>,
    /// Buffers for disk reads.
    spares: RefCell<read::pages::Spares>,
    /// State records waiting for space. Publishing, and thus eviction, depends on them.
    states_waiting: std::cell::Cell<u32>,
    /// The current file size limit: the configured size, less on a full disk, or slightly more if nothing could be
    /// published otherwise.
    size_limit: std::cell::Cell<u64>,
    /// When the file last failed to grow. Cleared once it grows again.
    full_at: std::cell::Cell<Option<Instant>>,
    /// The fill chunk in use, and those that wait for their footer.
    open_fills: RefCell<Option<Open>>,
    sealing_fills: RefCell<VecDeque<Open>>,
    is_remembered: std::cell::Cell<bool>,
    /// The recovery backlog is fully indexed.
    is_indexed: std::cell::Cell<bool>,
    indexed: Notify,
    /// The previous process's empty chunks, which are prepared first.
    unused: RefCell<Vec<u32>>,
    /// Volumes opened or discarded since a recovery that lost state records. Their current state is authoritative.
    settled: RefCell<BTreeSet<Id>>,
    /// All volumes whose state records were lost have been accounted for.
    remembers: std::cell::Cell<bool>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    persists: u64,
    evictions: u64,
    copied_pages: u64,
    throttled: u64,
}

impl<W: World> Clone for Cache<W> {
    fn clone(&self) -> Self {
        Self {
            shared: Rc::clone(&self.shared),
            tenant: self.tenant,
        }
    }
}

impl<W: World> fmt::Debug for Cache<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache")
            .field("dir", &self.shared.config.dir)
            .finish_non_exhaustive()
    }
}

impl<W: World> Clone for CacheVolume<W> {
    fn clone(&self) -> Self {
        Self {
            cache: self.cache.clone(),
            id: self.id,
        }
    }
}

impl<W: World> fmt::Debug for CacheVolume<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CacheVolume({})", self.id)
    }
}

impl<W: World> Cache<W> {
    /// This cache's random ID, which a root stores as its owner (rule 18).
    pub fn id(&self) -> Id {
        self.shared.superblock.borrow().cache
    }

    /// A handle whose reads of frames count towards this volume's share of the cache.
    #[must_use]
    pub fn for_volume(&self, volume: Id) -> Self {
        Self {
            tenant: Tenant::of(volume),
            ..self.clone()
        }
    }

    /// Every volume that the log knows, by name.
    pub fn volumes(&self) -> Vec<LocalVolume> {
        let log = self.shared.log.borrow();
        let now = self.shared.world.now();
        let volumes = log.volumes.values();
        let mut volumes: Vec<LocalVolume> = volumes.map(|volume| local(volume, now)).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        volumes
    }

    /// The volumes with this name. Unlike [`Self::volumes`], this does not visit the others.
    pub fn volumes_named(&self, name: &str) -> Vec<LocalVolume> {
        let (log, now) = (self.shared.log.borrow(), self.shared.world.now());
        log.named(name).map(|volume| local(volume, now)).collect()
    }

    /// The volumes that have lost unpublished writes.
    pub fn damaged_volumes(&self) -> Vec<LocalVolume> {
        let (log, now) = (self.shared.log.borrow(), self.shared.world.now());
        log.volumes
            .values()
            .filter(|it| it.damage.is_some())
            .map(|it| local(it, now))
            .collect()
    }

    /// Whether a write is waiting for space. Optional work should then use none.
    pub fn has_waiting_writers(&self) -> bool {
        self.shared.writers_waiting.get() > 0
    }

    /// Bytes that are free or evictable. On a full disk, only the file's current size counts. Shards that share their
    /// fills are assumed to have as much as this one.
    pub fn clean_room_bytes(&self) -> u64 {
        let log = self.shared.log.borrow();
        let size = match self.shared.full_at.get() {
            Some(_) => log.chunks.len() as u64 * log.chunk_bytes(),
            None => self.shared.config.size_bytes_max,
        };
        size.saturating_sub(log.dirty_bytes) * self.shard_count()
    }

    /// The pages that can stay [pinned](Self::pin) in all caches that share their fills, even at the limit of dirty data.
    pub fn pin_room_bytes(&self) -> u64 {
        let config = &self.shared.config;
        let clean_bytes = config.size_bytes_max.saturating_sub(config.dirty_bytes_max);
        clean_bytes / 8 * evict::copier::LIVE_EIGHTHS_MAX * self.shard_count()
    }

    /// Whether the disk has failed.
    pub fn is_stopped(&self) -> bool {
        self.shared.failed.borrow().is_some()
    }

    /// Frees pooled buffers left from earlier load. Optional; call it every few seconds.
    pub fn trim_memory(&self) {
        self.shared.log.borrow_mut().drop_spares();
        self.shared.spares.borrow_mut().trim();
    }

    /// Scans all chunks, so it is too slow to call per request.
    pub fn stats(&self) -> CacheStats {
        let log = self.shared.log.borrow();
        let counters = *self.shared.counters.borrow();
        CacheStats {
            size_bytes: self.shared.config.size_bytes_max,
            used_bytes: log.chunks.used_count() as u64 * log.chunk_bytes(),
            dirty_bytes: log.dirty_bytes,
            index_bytes: log.fills.with(FillIndex::memory_bytes)
                + log
                    .volumes
                    .values()
                    .map(|volume| volume.index.memory_bytes())
                    .sum::<u64>()
                + log
                    .chunks
                    .iter()
                    .map(|chunk| (size_of_val(&**chunk.crcs) + size_of_val(&*chunk.usage)) as u64)
                    .sum::<u64>(),
            volumes: log.volumes.len() as u64,
            fills: log.fills.with(FillIndex::len) as u64,
            persists: counters.persists,
            evictions: counters.evictions,
            copied_pages: counters.copied_pages,
            throttled: counters.throttled,
            is_remembered: self.shared.is_remembered.get(),
            is_indexing: !self.shared.is_indexed.get(),
            writers_waiting: self.shared.writers_waiting.get(),
            disk_full: self.shared.full_at.get().is_some(),
            stopped: self
                .shared
                .failed
                .borrow()
                .as_ref()
                .map(ToString::to_string),
        }
    }

    /// Durably records an intent to create or take over a volume, before the store is contacted. If the process dies
    /// before [`Cache::attach`], recovery still knows the nonce.
    pub async fn intend_open(&self, opened: &Opened) -> Result<(), CacheError> {
        let intent = Intent {
            nonce: opened.nonce,
            cut: opened.published,
            replaces: ETag(String::new()),
        };
        let epoch = opened.epoch;
        self.change_state(opened, |state| {
            // `forget` resets the epoch to 0. Left at 0, a later loss would look like an operator's discard.
            state.epoch = state.epoch.max(epoch);
            if state.intents.len() == INTENTS_MAX {
                state.intents.remove(0);
            }
            state.intents.push(intent);
        })
        .await
    }

    /// Begins or resumes writing a volume under `epoch`. Durable when it returns. The next write gets seq
    /// `max(last local, published) + 1`, and writes up to `published` become clean. If the root is ahead of the log,
    /// the volume's records are dropped (rule 5).
    pub async fn attach(&self, opened: Opened) -> Result<CacheVolume<W>, CacheError> {
        let behind = {
            let log = self.shared.log.borrow();
            // A damaged volume's missing writes may be unpublished, so an operator must decide.
            log.volumes
                .get(&opened.id)
                .is_some_and(|volume| volume.last < opened.published && volume.damage.is_none())
        };
        if behind {
            self.shared.log.borrow_mut().forget(opened.id);
        }
        let changed = opened.clone();
        self.change_state(&opened, move |state| {
            state.name = changed.name;
            state.size_bytes = changed.size_bytes;
            state.epoch = changed.epoch;
            state.nonce = changed.nonce;
            state.published = state.published.max(changed.published);
            state.attached = true;
            state.intents.clear();
            // The caller has read the volume's root, so any fork is now in the store.
            state.base = None;
        })
        .await?;
        self.shared.sweep(opened.id);
        Ok(CacheVolume {
            cache: self.clone(),
            id: opened.id,
        })
    }

    /// Whether recovery may have lost entire volumes, and the store has not been checked since ([`Cache::remembered`]).
    /// Until then, a volume that this cache owns but does not know has lost its unpublished writes.
    pub fn has_forgotten(&self) -> bool {
        self.shared.superblock.borrow().forgot && !self.shared.remembers.get()
    }

    /// Reports that every volume this cache owns is known again or presumed lost. Persisted when the next chunk is
    /// prepared; a restart before that repeats the check.
    pub fn remembered(&self) {
        self.shared.remembers.set(true);
    }

    /// Marks a volume as damaged because the log has no record of its last epoch, so writes after the published cut are
    /// lost. Durable when it returns. Does nothing if the volume has unpublished writes, is already damaged, or was
    /// opened or forgotten since startup.
    pub async fn presume_lost(&self, opened: &Opened) -> Result<(), CacheError> {
        self.shared.room_for_state().await?;
        let lsn = {
            let mut log = self.shared.log.borrow_mut();
            let known = log.volumes.get(&opened.id);
            let is_settled = self.shared.settled.borrow().contains(&opened.id);
            let is_known = |it: &Volume| it.damage.is_some() || it.last > it.state.published;
            if is_settled || known.is_some_and(is_known) {
                return Ok(());
            }
            if known.is_none() {
                log.room_for_volume(VOLUMES_MAX)?;
            }
            // Any remaining records are older than the published cut.
            log.forget(opened.id);
            let mut volume = Volume::new(VolumeState {
                published: opened.published,
                attached: true,
                ..new_state(opened, log.next_lsn)
            });
            volume.last = opened.published;
            let what = "part of the cache log is lost, including all records of the volume";
            volume.damage = Some(what.to_owned());
            log.volumes.insert(opened.id, volume);
            // Damage extends to the group, as in recovery.
            log.spread_damage();
            log.append_state(opened.id)
        };
        self.shared.flush_to(lsn).await
    }

    /// Exempts a volume from [`Self::presume_lost`]: callers that change its state have already read its root.
    fn note_settled(&self, volume: Id) {
        if self.has_forgotten() {
            self.shared.settled.borrow_mut().insert(volume);
        }
    }

    /// Durably changes a volume's state, adding the volume if it is new.
    async fn change_state(
        &self,
        opened: &Opened,
        change: impl FnOnce(&mut VolumeState),
    ) -> Result<(), CacheError> {
        assert!(
            opened.name.len() <= TEXT_BYTES_MAX,
            "volume names are checked at the border"
        );
        self.shared.room_for_state().await?;
        self.note_settled(opened.id);
        let lsn = {
            let mut log = self.shared.log.borrow_mut();
            let known = log.volumes.contains_key(&opened.id);
            // Invalidate all earlier records of a new volume. An evicted chunk that is not yet overwritten can reappear
            // in recovery, with pages that another node has since replaced.
            let valid_lsn = log.next_lsn;
            if !known {
                log.room_for_volume(VOLUMES_MAX)?;
            }
            let volume = log
                .volumes
                .entry(opened.id)
                .or_insert_with(|| Volume::new(new_state(opened, valid_lsn)));
            if let Some(damage) = &volume.damage {
                return Err(CacheError::VolumeDamaged {
                    name: volume.state.name.clone(),
                    what: damage.clone(),
                });
            }
            change(&mut volume.state);
            volume.fenced = false;
            volume.last = volume.last.max(volume.state.published);
            log.append_state(opened.id)
        };
        self.shared.flush_to(lsn).await
    }

    /// Drops all LBA-keyed records of a volume, including dirty ones (rule 11: another node has published since). Fills
    /// stay. Durable when it returns.
    pub async fn forget(&self, volume: Id) -> Result<(), CacheError> {
        self.shared.room_for_state().await?;
        self.note_settled(volume);
        let lsn = {
            let mut log = self.shared.log.borrow_mut();
            log.forget(volume);
            if !log.volumes.contains_key(&volume) {
                return Ok(());
            }
            let forgotten = log.volumes.get_mut(&volume).expect("just seen");
            forgotten.state.attached = false;
            forgotten.state.intents.clear();
            forgotten.state.base = None;
            // Also forget the published cut, so that an operator can accept a root that was rolled back.
            (forgotten.state.published, forgotten.state.epoch) = (Seq(0), Epoch(0));
            forgotten.last = Seq(0);
            log.append_state(volume)
        };
        self.shared.dirty_freed.notify_waiters();
        self.shared.space_wanted.notify_one();
        self.shared.flush_to(lsn).await
    }

    /// A handle to a known volume. A detached volume can be read through it too.
    pub fn volume(&self, id: Id) -> Option<CacheVolume<W>> {
        let known = self.shared.log.borrow().volumes.contains_key(&id);
        known.then(|| CacheVolume {
            cache: self.clone(),
            id,
        })
    }

    /// Fails once the log has stopped (promise 8).
    pub fn check(&self) -> Result<(), CacheError> {
        self.shared.check()
    }

    /// Checks that the log can take another volume.
    pub fn check_room_for_volume(&self) -> Result<(), CacheError> {
        self.check()?;
        self.shared.log.borrow_mut().room_for_volume(VOLUMES_MAX)
    }

    /// Makes all writes that returned before this call durable. Concurrent flushes share one fdatasync.
    pub async fn flush(&self) -> Result<(), CacheError> {
        let lsn = self.shared.log.borrow().next_lsn - 1;
        self.shared.flush_to(lsn).await
    }
}

fn new_state(opened: &Opened, valid_lsn: u64) -> VolumeState {
    VolumeState {
        id: opened.id,
        name: opened.name.clone(),
        size_bytes: opened.size_bytes,
        epoch: opened.epoch,
        nonce: opened.nonce,
        published: Seq(0),
        last: Seq(0),
        valid_lsn,
        attached: false,
        damaged: false,
        intents: Vec::new(),
        losses: Vec::new(),
        forks: Vec::new(),
        base: None,
    }
}

fn local(volume: &Volume, now: Instant) -> LocalVolume {
    let state = &volume.state;
    let dirty = volume.last > state.published;
    LocalVolume {
        id: state.id,
        name: state.name.clone(),
        size_bytes: state.size_bytes,
        epoch: state.epoch,
        nonce: state.nonce,
        published: state.published,
        last: volume.last,
        attached: state.attached,
        intents: state.intents.clone(),
        // Records that are published and not yet swept are not dirty.
        dirty_bytes: if dirty { volume.dirty_bytes } else { 0 },
        dirty_age: dirty_age(volume, now),
        damage: volume.damage.clone(),
        kept: volume.kept(),
        forks: state.forks.clone(),
        base: state.base.clone(),
    }
}

/// How long the oldest unpublished write has waited.
fn dirty_age(volume: &Volume, now: Instant) -> Duration {
    let published = volume.state.published;
    // Binary search, because a million published records may await the sweep.
    let first = volume.dirty.partition_point(|it| it.seq <= published);
    let first = volume.dirty.get(first);
    first.map_or(Duration::ZERO, |record| now.since(record.since))
}
