//! Opens a cache directory: rebuilds the index, invalidates torn tails, and makes the start record in the chunk headers
//! durable before serving (rules 3, 4, 8). `recover.rs` decides which records are valid.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use world::sync::Notify;
use world::{Buf, DiskError, DiskErrorKind, File, OpenMode, World};

use super::close::remember;
use super::read::scan::{READS_MAX, Reader};
use super::tasks::READY_CHUNKS_MIN;
use super::{Cache, CacheConfig, Counters, Looked, Shared, WRITE_BYTES_MAX};
use crate::format::checkpoint::Checkpoint;
use crate::format::chunk::{ChunkKind, FORMAT, SUPERBLOCK_AT, SUPERBLOCK_BYTES, Superblock};
use crate::format::record::{PAGE, PAGE_U32};
use crate::index::LOG_PAGES_MAX;
use crate::log::ring::Ring;
use crate::log::{ChunkNo, Log, Run, Sealing, Spare, Volume};
use crate::recover::{Backlog, Known, Outcome, Plan, plan, replay};
use crate::watermark::Watermark;
use crate::{CacheError, Id};

/// The chunk size of a large log.
const CHUNK_BYTES_MAX: u64 = 8 * 1024 * 1024;
const CHUNK_BYTES_MIN: u64 = 1024 * 1024;
/// A log has at least this many chunks, so that evicting one loses little.
const CHUNKS_MIN: u64 = 64;
/// The smallest workable log: two reserve chunks, one to write, one to read, and slack for reuse.
const CHUNKS_LEAST: u64 = 8;
/// The cap on [`CacheConfig::size_bytes_max`]: the largest addressable log, less headroom for growth past the limit.
pub const CACHE_BYTES_MAX: u64 = LOG_PAGES_MAX * PAGE as u64 - (16 << 30);
/// Well above the data written between two disk flushes. Without direct I/O those pages are dirty and cannot be dropped.
const MEMORY_BYTES_MIN: u64 = 16 * CHUNK_BYTES_MAX;
const EIO: i32 = 5;
/// Attempts, and the pause between them, to open a directory that is in use.
const BUSY_ATTEMPTS_MAX: u32 = 100;
const BUSY_PAUSE: Duration = Duration::from_millis(50);

impl<W: World> Cache<W> {
    /// Opens or creates the cache, recovers the index, invalidates torn tails and durably writes the start record.
    /// Fails if another process holds the directory, or the format is unknown or newer.
    pub async fn open(world: W, mut config: CacheConfig) -> Result<Self, CacheError> {
        config.size_bytes_max = config.size_bytes_max.min(CACHE_BYTES_MAX);
        let path = config.dir.join("log");
        let file = match open_once_free(&world, &path, OpenMode::Create).await {
            Err(error) if error.kind == DiskErrorKind::Busy => {
                return Err(CacheError::InUse(config.dir));
            }
            other => other?,
        };
        let (mut cache, mut backlog) =
            Box::pin(Self::recovered(world.clone(), &file, config.clone())).await?;
        if cache.empty_if_oversized().await? {
            (cache, backlog) = Box::pin(Self::recovered(world, &file, config)).await?;
        }
        // Only after recovery, which compares the page cache with the device (rule 8).
        file.bound_memory(cache.shared.config.memory_bytes_max.max(MEMORY_BYTES_MIN));
        Box::pin(cache.shared.begin_indexing(backlog)).await;
        cache.start_log();
        cache.first_chunks().await?;
        // On a nearly full disk, the first chunks need the space more.
        cache.shared.open_ring().await?;
        cache.start_reclaimer();
        Ok(cache)
    }

    /// Reads or creates the log, and starts no task.
    async fn recovered(
        world: W,
        file: &W::File,
        config: CacheConfig,
    ) -> Result<(Self, Backlog), CacheError> {
        let (mut superblock, fresh) = match read_superblock(file, &config).await? {
            Some(superblock) => (superblock, false),
            None => (create(&world, file, &config).await?, true),
        };
        let file_bytes = file.size().await?;
        if !fresh && file_bytes == SUPERBLOCK_BYTES {
            super::shrink::reset_superblock(file, &config, &mut superblock).await?;
        }
        let chunk_bytes = u64::from(superblock.chunk_bytes);
        let count = chunks_in(file_bytes, chunk_bytes)?;
        check_size(&config, chunk_bytes, count)?;
        if superblock.stopped {
            // Recovery reads the device, and later reads must see the same data. A page whose writeback failed differs
            // in the page cache, where it is marked clean.
            file.forget_cached().await?;
        }
        let clock = world.clone();
        let reader = Reader {
            world: &clock,
            file,
            chunk_bytes,
            from_device: superblock.stopped,
            patient_until: Cell::default(),
        };
        let chunks = 0..u32::try_from(count).unwrap_or(u32::MAX);
        let heads = stream::iter(chunks).map(|no| reader.scan_head(no));
        let scans: Vec<_> = heads.buffered(READS_MAX).try_collect().await?;
        Box::pin(super::ring::replay(&reader, &config.dir, &scans)).await?;
        let plan = plan(scans, superblock.oldest_live);
        let remembered = remember(&world, &config, &reader, (&superblock, &plan));
        let remembered = Box::pin(remembered).await;
        let shared = Shared::new(world, file.clone(), config, superblock);
        let cache = Self {
            shared: Rc::new(shared),
            tenant: Default::default(),
        };
        let backlog = Box::pin(cache.recover(&reader, (plan, remembered), count)).await?;
        if !fresh {
            cache.report();
        }
        Ok((cache, backlog))
    }

    /// Inspects the cache directory without changing it, briefly holding the log's lock. Fails where [`Cache::open`]
    /// would fail before recovery, but does not wait for a directory that is in use.
    pub async fn look(world: &W, config: &CacheConfig) -> Result<Looked, CacheError> {
        let file = match world
            .open(&config.dir.join("log"), OpenMode::Existing)
            .await
        {
            Ok(file) => file,
            Err(error) if error.kind == DiskErrorKind::NotFound => return Ok(Looked::Empty),
            Err(error) if error.kind == DiskErrorKind::Busy => {
                return Err(CacheError::InUse(config.dir.clone()));
            }
            Err(error) => return Err(error.into()),
        };
        let Some(superblock) = read_superblock(&file, config).await? else {
            return Ok(Looked::Empty);
        };
        let chunk_bytes = u64::from(superblock.chunk_bytes);
        let count = chunks_in(file.size().await?, chunk_bytes)?;
        check_size(config, chunk_bytes, count)?;
        Ok(Looked::Kept(superblock.cache))
    }

    /// Loads the checkpoint or replays the log, then seals chunks that have no footer.
    async fn recover(
        &self,
        reader: &Reader<'_, W>,
        (plan, remembered): (Plan, Option<Checkpoint>),
        count: u64,
    ) -> Result<Backlog, CacheError> {
        let shared = &self.shared;
        let count = usize::try_from(count).expect("bounded");
        let (mut log, mut outcome) = match remembered {
            Some(Checkpoint {
                mut log, outcome, ..
            }) => {
                log.chunks.resize(count);
                shared.is_remembered.set(true);
                (log, outcome)
            }
            None => self.replayed(reader, &plan, count).await?,
        };
        log.run = Run {
            process: Id(shared.world.random_id()),
            previous: plan.newest_process,
            accepted_lsn: outcome.accepted_lsn,
        };
        log.next_lsn = outcome.accepted_lsn + 1;
        log.durable_lsn = outcome.accepted_lsn;
        #[cfg(feature = "planted")]
        {
            let planted = shared.config.planted;
            log.superseded_is_free = planted == Some(super::Planted::SupersededIsFree);
        }
        *shared.log.borrow_mut() = log;
        shared.committed.advance(outcome.accepted_lsn);
        shared.written.advance(outcome.accepted_lsn);
        shared.durable.advance(outcome.accepted_lsn);
        let backlog = std::mem::take(&mut outcome.backlog);
        for no in &plan.doubtful {
            // If the disk has recovered meanwhile, fail instead of discarding the chunk.
            if reader.scan_head(*no).await?.header.is_some() {
                return Err(reader.changed(*no));
            }
        }
        let settled = Box::pin(self.settle(reader, outcome, &plan.doubtful)).await;
        if let Err(CacheError::Disk(error)) = &settled {
            // The kernel reports a writeback error only once, so the next recovery must not trust the page cache
            // (rule 8).
            shared.stop(error.clone()).await;
        }
        settled.map(|()| backlog)
    }

    /// Makes the recovered state durable, and seals chunks without a footer.
    async fn settle(
        &self,
        reader: &Reader<'_, W>,
        outcome: Outcome,
        doubtful: &[ChunkNo],
    ) -> Result<(), CacheError> {
        let shared = &self.shared;
        let before = *shared.superblock.borrow();
        if outcome.damaged && !before.damaged || outcome.forgot && !before.forgot {
            // The next steps destroy the evidence, so record the damage first in case of a crash.
            let superblock = shared.next_superblock(|superblock| {
                superblock.damaged |= outcome.damaged;
                superblock.forgot |= outcome.forgot;
            });
            write_superblock(&shared.file, &superblock).await?;
        }
        // Zero corrupt headers. Their chunks' LSNs will be reused, so a chunk that became readable again would displace
        // writes flushed since.
        for no in doubtful {
            let zeros = Buf::zeroed(PAGE);
            let (_, written) = shared.file.write_at(reader.start(*no), zeros).await;
            written?;
        }
        // Accepted records must be durable before a footer vouches for them: after a kill they may
        // only be in the page cache, and a power cut later would contradict what was served.
        shared.file.persist().await?;
        if !reader.from_device && !shared.is_remembered.get() {
            self.check_tail(reader, &outcome).await?;
        }
        for (no, footer) in outcome.unsealed {
            let sealing = Sealing {
                chunk: no,
                footer,
                last_lsn: 0,
            };
            shared.seal(sealing).await?;
        }
        shared.file.persist().await?;
        shared
            .unused
            .borrow_mut()
            .extend(outcome.unused.iter().map(|(no, _)| *no));
        Ok(())
    }

    /// Fails if the device lacks records that were found in the page cache. A successful fdatasync proves nothing: the
    /// previous process may have received the error and been killed before recording it.
    async fn check_tail(
        &self,
        reader: &Reader<'_, W>,
        outcome: &Outcome,
    ) -> Result<(), CacheError> {
        let device = reader.of_device();
        for (no, footer) in &outcome.unsealed {
            if footer.last_lsn() <= outcome.durable_lsn {
                continue;
            }
            let life = self.shared.log.borrow().chunk(*no).life;
            let there = device.scan(*no, life, None, u64::MAX).await?;
            if there.footer.last_lsn() < footer.last_lsn() {
                return Err(CacheError::Disk(DiskError {
                    operation: "verify data written to",
                    path: self.shared.config.dir.join("log"),
                    kind: DiskErrorKind::Io(EIO),
                }));
            }
        }
        Ok(())
    }

    async fn replayed(
        &self,
        reader: &Reader<'_, W>,
        plan: &Plan,
        count: usize,
    ) -> Result<(Log, Outcome), CacheError> {
        let shared = &self.shared;
        let mut log = Log::new(reader.chunk_pages(), Run::default(), 1);
        log.chunks.resize(count);
        let before = *shared.superblock.borrow();
        let known = Known {
            answered_lsn: if before.stopped {
                before.answered_lsn
            } else {
                0
            },
            damaged: before.damaged,
        };
        let outcome = replay(&mut log, plan, reader, known, shared.world.now()).await?;
        log.next_ordinal = outcome.next_ordinal;
        log.next_fill_ordinal = plan.next_fill_ordinal;
        log.next_age = plan.newest_ordinal + plan.next_fill_ordinal + 1;
        Ok((log, outcome))
    }

    /// Prepares chunks for the first writes, with the start record in their headers.
    async fn first_chunks(&self) -> Result<(), CacheError> {
        let shared = &self.shared;
        let unused = std::mem::take(&mut *shared.unused.borrow_mut());
        if !unused.is_empty() {
            // Prepare all of them in order, so that each keeps its ordinal and gets a new life ID.
            shared.prepare(&unused, ChunkKind::Writes).await?;
        }
        self.ready_chunks().await?;
        self.note_damage().await?;
        // Clear the flags only now, when the stopped process's unpersisted data is known to be gone.
        let superblock = *shared.superblock.borrow();
        if superblock.stopped || superblock.damaged {
            let clear = |superblock: &mut Superblock| {
                superblock.stopped = false;
                superblock.damaged = false;
            };
            shared.change_superblock(clear).await?;
        }
        Ok(())
    }

    /// Prepares chunks until writers can proceed or no progress is possible. If the log is full of unpublished records,
    /// startup must not wait for a publish, which can only follow it.
    async fn ready_chunks(&self) -> Result<(), CacheError> {
        let shared = &self.shared;
        let wanted = Spare::States.chunks() + 1;
        while shared.log.borrow().ready.len() < wanted {
            shared.chunks_wanted.set(wanted);
            if shared.reclaim_once().await? {
                continue;
            }
            // All other chunks are dirty. Space for state records is enough to publish, which frees chunks. Without it
            // the cache would stay stuck, because each crash uses up a chunk.
            let publishes = shared.log.borrow().ready.len() > Spare::Reclaim.chunks();
            if publishes || !shared.overgrow() {
                break;
            }
        }
        let ready = shared.log.borrow().ready.len();
        if ready >= wanted {
            return Ok(());
        }
        if shared.log.borrow().volumes.is_empty() {
            return Err(CacheError::TooSmall {
                have: shared.size_limit.get(),
                need: SUPERBLOCK_BYTES + CHUNKS_LEAST * shared.log.borrow().chunk_bytes(),
            });
        }
        tracing::error!(
            ready,
            "the cache is full of unpublished writes; writers wait until some are published (docs/runbooks/store-unavailable.md; raise `cache.disk_size_gb` if this persists)"
        );
        Ok(())
    }

    /// Records which volumes are damaged, because the next recovery could not detect it again.
    async fn note_damage(&self) -> Result<(), CacheError> {
        let shared = &self.shared;
        let damaged: Vec<Id> = {
            let log = shared.log.borrow();
            let news = |v: &&Volume| v.damage.is_some() && !v.state.damaged;
            let news = log.volumes.values().filter(news);
            news.map(|volume| volume.state.id).collect()
        };
        let mut lsn = 0;
        for id in damaged {
            // The reclaimer is not running yet, so waiting for space would hang.
            if !shared.log.borrow().has_room(0, Spare::None) {
                let have = shared.size_limit.get();
                let need = have + shared.log.borrow().chunk_bytes();
                return Err(CacheError::TooSmall { have, need });
            }
            lsn = shared.log.borrow_mut().append_state(id);
        }
        shared.flush_to(lsn).await
    }

    fn report(&self) {
        for volume in self.volumes() {
            match &volume.damage {
                Some(damage) => tracing::error!(
                    volume = volume.name, %damage,
                    "unpublished writes in the cache log are not readable; the export rejects writes until the loss is accepted (docs/runbooks/fsync-failed.md)"
                ),
                None => tracing::info!(
                    volume = volume.name, epoch = %volume.epoch, last = %volume.last,
                    published = %volume.published, dirty_bytes = volume.dirty_bytes,
                    "recovered from the cache log"
                ),
            }
        }
    }
}

impl<W: World> Shared<W> {
    fn new(world: W, file: W::File, config: CacheConfig, superblock: Superblock) -> Self {
        let chunk_pages = superblock.chunk_bytes / PAGE_U32;
        Self {
            world,
            file,
            ring_file: Default::default(),
            ring: RefCell::new(Ring::new(superblock.chunk_bytes.into())),
            size_limit: Cell::new(config.size_bytes_max),
            full_at: Cell::new(None),
            states_waiting: Cell::new(0),
            config,
            log: RefCell::new(Log::new(chunk_pages, Run::default(), 1)),
            superblock: RefCell::new(superblock),
            failed: RefCell::new(None),
            counters: RefCell::new(Counters::default()),
            committed: Watermark::default(),
            written: Watermark::default(),
            durable: Watermark::default(),
            persists_started: Cell::new(0),
            persists_wanted: Cell::new(0),
            whole_file_wanted: Cell::new(false),
            persists_done: Watermark::default(),
            persisting: Cell::new(0),
            commit_wanted: Notify::new(),
            persist_wanted: Notify::new(),
            seal_wanted: Notify::new(),
            must_seal: Cell::new(false),
            space_wanted: Notify::new(),
            chunks_wanted: Cell::new(0),
            cuts_wanted: Notify::new(),
            space_freed: Notify::new(),
            dirty_freed: Notify::new(),
            dirty_grown: Notify::new(),
            unpinned: Notify::new(),
            turned: Notify::new(),
            pacing: Default::default(),
            answered_lsn: 0.into(),
            is_closed: false.into(),
            is_reclaiming: false.into(),
            writers_waiting: Cell::new(0),
            writers_at_bound: Cell::new(0),
            is_full: Cell::new(false),
            chunks_ahead: Cell::new(READY_CHUNKS_MIN),
            stranded: Cell::default(),
            prezero: RefCell::default(),
            filling: super::read::fills::Filling::new(),
            siblings: Default::default(),
            spills: Default::default(),
            spare_fill: Cell::default(),
            spares: RefCell::default(),
            open_fills: RefCell::new(None),
            sealing_fills: RefCell::new(VecDeque::new()),
            is_remembered: Cell::new(false),
            is_indexed: Cell::new(false),
            indexed: Notify::new(),
            unused: RefCell::new(Vec::new()),
            settled: RefCell::default(),
            remembers: Cell::default(),
        }
    }
}

/// Opens a file, retrying for a while if it is locked. The kernel releases a killed
/// process's lock only after its in-flight writes end, which may be after its parent learns of the exit. An immediate
/// restart must wait for those writes, neither failing nor racing with them.
pub(super) async fn open_once_free<W: World>(
    world: &W,
    path: &Path,
    mode: OpenMode,
) -> Result<W::File, DiskError> {
    for _ in 0..BUSY_ATTEMPTS_MAX {
        match world.open(path, mode).await {
            Err(error) if error.kind == DiskErrorKind::Busy => world.sleep(BUSY_PAUSE).await,
            other => return other,
        }
    }
    world.open(path, mode).await
}

/// The newer of the two superblock copies, or `None` for an unused file.
async fn read_superblock<F: File>(
    file: &F,
    config: &CacheConfig,
) -> Result<Option<Superblock>, CacheError> {
    let path = config.dir.join("log");
    let foreign = |what: String| CacheError::Foreign {
        path: path.clone(),
        what,
    };
    let size = file.size().await?;
    if size == 0 {
        return Ok(None);
    }
    let mut newest: Option<Superblock> = None;
    let (mut sound, mut unreadable) = (0, None);
    let mut unborn = size <= SUPERBLOCK_BYTES;
    for at in SUPERBLOCK_AT {
        if size < at + PAGE as u64 {
            continue;
        }
        let (page, read) = file.read_at(at, Buf::zeroed(PAGE)).await;
        if let Err(error) = read {
            tracing::warn!(%error, "a copy of the cache log's superblock is not readable");
            unreadable = Some(error);
            continue;
        }
        unborn &= Superblock::may_be_torn(&page);
        if let Some(found) = Superblock::decode(&page, foreign)? {
            sound += 1;
            let newer = newest.is_none_or(|known| found.generation > known.generation);
            newest = if newer { Some(found) } else { newest };
        }
    }
    match (newest, unreadable) {
        (Some(superblock), _) if sound == SUPERBLOCK_AT.len() => Ok(Some(superblock)),
        // The bad copy may have had `stopped` set. Clearing that flag also rewrites the bad copy; otherwise the log
        // would depend on one copy until the next eviction.
        (Some(superblock), _) => Ok(Some(Superblock {
            stopped: true,
            answered_lsn: match superblock.stopped {
                true => superblock.answered_lsn,
                false => 0,
            },
            ..superblock
        })),
        (None, Some(error)) => Err(error.into()),
        // A power failure interrupted the creation. Chunks are added only after the superblock is durable, so nothing
        // was served.
        (None, None) if unborn => Ok(None),
        (None, None) => Err(foreign(
            "this is not a glidefs cache log, or both copies of its superblock are damaged; point \
             `cache.dir` at an empty directory, or move this file away (which loses any \
             unpublished writes in it)"
                .to_owned(),
        )),
    }
}

pub(super) fn chunk_bytes_for(config: &CacheConfig) -> u32 {
    let by_size = config.size_bytes_max / CHUNKS_MIN / 2;
    let chosen = by_size.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
    let floor = 1_u64 << (u64::BITS - 1 - chosen.leading_zeros());
    let chosen = u32::try_from(floor).expect("at most 8 MiB");
    let chunk_bytes = config.chunk_bytes.unwrap_or(chosen);
    assert!(
        chunk_bytes.is_power_of_two() && chunk_bytes >= crate::format::chunk::CHUNK_BYTES_MIN,
        "chunks of {chunk_bytes} bytes"
    );
    chunk_bytes
}

async fn create<W: World>(
    world: &W,
    file: &W::File,
    config: &CacheConfig,
) -> Result<Superblock, CacheError> {
    let superblock = Superblock {
        cache: Id(world.random_id()),
        chunk_bytes: chunk_bytes_for(config),
        generation: 1,
        oldest_live: 1,
        stopped: false,
        damaged: false,
        answered_lsn: 0,
        forgot: false,
    };
    if file.size().await? < SUPERBLOCK_BYTES {
        file.grow(SUPERBLOCK_BYTES).await?;
    }
    // Write both copies, because the next change may be months away.
    let other = Superblock {
        generation: 0,
        ..superblock
    };
    put_superblock(file, &other).await?;
    write_superblock(file, &superblock).await?;
    tracing::info!(dir = %config.dir.display(), cache = %superblock.cache, format = FORMAT, "created a cache");
    Ok(superblock)
}

/// Writes and persists the superblock directly, for use while the flusher is not running.
pub(super) async fn write_superblock<F: File>(
    file: &F,
    superblock: &Superblock,
) -> Result<(), CacheError> {
    put_superblock(file, superblock).await?;
    file.persist().await?;
    Ok(())
}

pub(super) async fn put_superblock<F: File>(
    file: &F,
    superblock: &Superblock,
) -> Result<(), CacheError> {
    let at = SUPERBLOCK_AT[usize::from(superblock.generation % 2 == 1)];
    let (_, written) = file.write_at(at, Buf::copy_of(&superblock.encode())).await;
    Ok(written?)
}

/// The number of whole chunks in a log file.
fn chunks_in(file_bytes: u64, chunk_bytes: u64) -> Result<u64, CacheError> {
    let chunks_bytes = file_bytes.checked_sub(SUPERBLOCK_BYTES);
    let chunks_bytes = chunks_bytes.ok_or(CacheError::Damaged {
        at: file_bytes,
        what: "the file is truncated",
    })?;
    Ok(chunks_bytes / chunk_bytes)
}

/// A cache must hold the largest write several times over, and not lose chunks by shrinking.
pub(super) fn check_size(
    config: &CacheConfig,
    chunk_bytes: u64,
    count: u64,
) -> Result<(), CacheError> {
    if SUPERBLOCK_BYTES + count * chunk_bytes > LOG_PAGES_MAX * PAGE as u64 {
        return Err(CacheError::Foreign {
            path: config.dir.join("log"),
            what: "larger than the 16 TiB that this version supports; drain it with the glidefs \
                   version that wrote it, then use an empty `cache.dir`"
                .to_owned(),
        });
    }
    let chunks_for_writes = if config.chunk_bytes.is_some() {
        CHUNKS_LEAST
    } else {
        (2 * WRITE_BYTES_MAX).div_ceil(chunk_bytes) + CHUNKS_LEAST
    };
    let need = SUPERBLOCK_BYTES + chunk_bytes * chunks_for_writes;
    let have = config
        .size_bytes_max
        .max(SUPERBLOCK_BYTES + count * chunk_bytes);
    if have < need {
        return Err(CacheError::TooSmall {
            have: config.size_bytes_max,
            need,
        });
    }
    Ok(())
}
