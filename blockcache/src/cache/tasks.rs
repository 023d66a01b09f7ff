//! The cache's five background tasks.
//!
//! - *committer*: copies staged bytes to the ring, in order, from where they are written to the log (`ring.rs`);
//! - *flusher*: runs one fdatasync or durable write at a time, for all earlier requests. No other task may run one while
//!   the log is live: the kernel reports an error only once, so a concurrent call could succeed although its data was lost;
//! - *sealer*: writes the footer of a full chunk once its records are durable (rule 4);
//! - *reclaimer*: keeps chunks ready by using free ones, growing the file, or evicting;
//! - *copier*: copies hot published pages forward before the reclaimer evicts them (`evict/copier.rs`).
//!
//! All end when the log stops (promise 8).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use world::{Buf, DiskError, DiskErrorKind, File, World};

use super::evict::copier::copier;
use super::evict::relocate::{is_held_by_cuts, lacks_room};
use super::open::{put_superblock, write_superblock};
use super::{Cache, Shared, Spare};
use crate::format::chunk::{ChunkKind, Superblock, Trailer, open_footer};
use crate::format::record::{PAGE, Record};
use crate::index::Position;
use crate::log::{Chunk, ChunkNo, ChunkState, Log, Sealing, Staged};
use crate::{CacheError, Id, PageRange};

/// Initial and maximum number of write chunks that the reclaimer keeps ready. Recovery reads each in full.
pub(super) const READY_CHUNKS_MIN: usize = 3;
pub(super) const READY_CHUNKS_MAX: usize = 16;
/// The ready target grows to at most `1 / READY_SHARE` of the log, because ready chunks cache nothing.
pub(super) const READY_SHARE: u64 = 48;
/// Minimum chunks by which the file grows at once.
const GROW_CHUNKS_MIN: usize = 4;
/// Chunks that the file may have beyond its configured size if nothing could be published otherwise. Each restart uses
/// up a chunk, so a full log survives about this many crashes in a store outage. After that it needs a larger
/// `cache.disk_size_gb`.
pub(super) const OVERGROWN_CHUNKS_MAX: u64 = 64;
/// Full chunks that may wait for a client's flush before the sealer forces one, which would stall writes. Each unsealed
/// chunk lengthens a client's flush and must be read in full after a crash.
const UNSEALED_CHUNKS_MAX: usize = 4;
/// At most `1 / UNSEALED_SHARE` of the log may be unsealed.
const UNSEALED_SHARE: usize = 8;
/// Chunks whose headers share one fdatasync.
const PREPARE_CHUNKS_MAX: usize = 16;
/// Delay between attempts to grow the file on a full disk.
const FULL_DISK_WAIT: Duration = Duration::from_secs(10);

impl<W: World> Cache<W> {
    pub(super) fn start_log(&self) {
        self.shared.log.borrow_mut().index_all_names();
        let world = &self.shared.world;
        world.spawn(committer(Rc::clone(&self.shared)));
        world.spawn(flusher(Rc::clone(&self.shared)));
        world.spawn(sealer(Rc::clone(&self.shared)));
    }

    /// Must be called last: until then, `open` reclaims space itself.
    pub(super) fn start_reclaimer(&self) {
        let reclaimer = reclaimer(Rc::clone(&self.shared));
        self.shared.world.spawn(reclaimer);
        self.shared.world.spawn(copier(Rc::clone(&self.shared)));
    }
}

async fn committer<W: World>(shared: Rc<Shared<W>>) {
    let mut zeros = Buf::default();
    loop {
        shared.commit_wanted.notified().await;
        loop {
            if shared.failed.borrow().is_some() {
                return;
            }
            let Some(mut staged) = shared.log.borrow_mut().take_staged() else {
                break;
            };
            if let Err(error) = shared.pave(&staged, &mut zeros).await {
                return shared.stop(error).await;
            }
            let buf = match shared.append(&mut staged).await {
                Ok(buf) => buf,
                Err(error) => return shared.stop_for(error).await,
            };
            let (chunk, end_page, lsn) = (staged.chunk, staged.end_page, staged.last_lsn);
            shared.log.borrow_mut().written(chunk, end_page, buf);
            shared.answered_lsn.set(staged.needed_lsn);
            shared.committed.advance(lsn);
            shared.persist_early();
            if !shared.log.borrow().sealing.is_empty() {
                shared.seal_wanted.notify_one();
            }
            shared.space_freed.notify_waiters();
        }
    }
}

async fn flusher<W: World>(shared: Rc<Shared<W>>) {
    loop {
        shared.persist_wanted.notified().await;
        while shared.persists_started.get() < shared.persists_wanted.get() {
            if shared.failed.borrow().is_some() {
                return;
            }
            // This round covers everything that the kernel already has (rule 3).
            let covered = shared.committed.value();
            let round = shared.persists_started.get() + 1;
            shared.persists_started.set(round);
            shared.persisting.set(covered);
            shared.prezero.borrow_mut().persists();
            let only_batches = if shared.whole_file_wanted.take() {
                None
            } else {
                shared.write_back_durably().await
            };
            let persisted = match only_batches {
                Some(persisted) => persisted,
                None if shared.write_back_to(covered).await.is_err() => return,
                None => shared.file.persist().await,
            };
            if let Err(error) = persisted {
                return shared.stop(error).await;
            }
            shared.counters.borrow_mut().persists += 1;
            shared.log.borrow_mut().durable_lsn = covered;
            shared.durable.advance(covered);
            shared.persists_done.advance(round);
            if !shared.log.borrow().sealing.is_empty() {
                shared.seal_wanted.notify_one();
            }
        }
    }
}

async fn sealer<W: World>(shared: Rc<Shared<W>>) {
    loop {
        shared.seal_wanted.notified().await;
        while let Some(sealing) = shared.take_sealing() {
            if let Err(error) = shared.seal(sealing).await {
                return shared.stop_for(error).await;
            }
            shared.space_wanted.notify_one();
        }
        loop {
            let Some(full) = shared.sealing_fills.borrow_mut().pop_front() else {
                break;
            };
            // Fills need no flush first: pages lost in a power failure fail their checksums and are fetched again.
            let sealing = Sealing {
                chunk: full.chunk,
                footer: full.footer,
                last_lsn: 0,
            };
            if let Err(error) = shared.seal(sealing).await {
                return shared.stop_for(error).await;
            }
            shared.space_wanted.notify_one();
        }
    }
}

async fn reclaimer<W: World>(shared: Rc<Shared<W>>) {
    let mut is_failing = false;
    loop {
        shared.reclaim_wanted().await;
        if !shared.is_low() {
            shared.chunks_wanted.set(0);
            continue;
        }
        // Stop above the low-water mark: a busy writer never lets all be ready, and each chunk would cost a flush.
        while shared.is_low() {
            shared.is_reclaiming.set(true);
            let reclaimed = shared.reclaim_once().await;
            shared.is_reclaiming.set(false);
            match reclaimed {
                Ok(true) => is_failing = false,
                Ok(false) => break,
                Err(CacheError::Stopped(_)) => return,
                Err(CacheError::Disk(error)) => return shared.stop(error).await,
                Err(error) => {
                    // Log once, not for each waiting writer.
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::error!(%error, "the cache cannot reclaim space; replace the disk of `cache.dir` (docs/runbooks/fsync-failed.md)");
                    }
                    break;
                }
            }
        }
        // Keep an unmet target. Freeing chunks later wakes this task, not the writer, which would wait forever if the
        // target were cleared.
        let is_enough = shared.log.borrow().ready.len() >= shared.chunks_wanted.get();
        let is_sealed = shared.log.borrow().sealing.is_empty();
        shared.is_full.set(!is_enough && is_sealed);
        if is_enough {
            shared.chunks_wanted.set(0);
        } else {
            shared.dirty_grown.notify_waiters();
        }
    }
}

impl<W: World> Shared<W> {
    /// Stops the log and sets `stopped` in the superblock, so that recovery bypasses the page cache (rule 8). If that
    /// write fails too, recovery detects the loss by checksums.
    pub(super) async fn stop(&self, error: DiskError) {
        self.fail(error);
        let page = self.next_superblock(|superblock| {
            superblock.stopped = true;
            // Recovery must account for all acknowledged writes, flushed or not.
            superblock.answered_lsn = self.answered_lsn.get().max(self.durable.value());
        });
        if write_superblock(&self.file, &page).await.is_ok() {
            tracing::warn!("the next start will read the log from the device");
        }
    }

    /// Applies a change to the in-memory superblock and returns the new generation for writing.
    pub(super) fn next_superblock(&self, change: impl FnOnce(&mut Superblock)) -> Superblock {
        let mut superblock = self.superblock.borrow_mut();
        change(&mut superblock);
        superblock.generation += 1;
        *superblock
    }

    /// Durably changes the superblock of a running log, using the flusher.
    pub(super) async fn change_superblock(
        &self,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), CacheError> {
        let superblock = self.next_superblock(change);
        put_superblock(&self.file, &superblock).await?;
        self.persist_once().await
    }

    /// Calls [`Shared::stop`] after a disk error. A failed footer write must stop the log: without the sealer no chunk
    /// could be evicted, and writers would wait forever.
    async fn stop_for(&self, error: CacheError) {
        if let CacheError::Disk(error) = error {
            self.stop(error).await;
        }
    }

    /// Pre-zeroes the space for `next` and later appends, if worthwhile. Only the committer may call this, before
    /// writing `next`: the space is then still unused, and the footer is not yet written. `kept` is a reusable buffer
    /// of zeros.
    async fn pave(&self, next: &Staged, kept: &mut Buf) -> Result<(), DiskError> {
        let (pages, chunk_pages) = (
            next.first_page..next.end_page,
            self.log.borrow().chunk_pages,
        );
        let Some(zeros) = self
            .prezero
            .borrow_mut()
            .before(next.chunk, pages, chunk_pages)
        else {
            return Ok(());
        };
        let at = self.log.borrow().byte_of(next.chunk, zeros.start);
        let len = zeros.len() * PAGE;
        if kept.capacity() < len {
            *kept = Buf::zeroed(len);
        }
        kept.set_len(len);
        let written;
        (*kept, written) = self.file.write_at(at, std::mem::take(kept)).await;
        written
    }

    /// The next full chunk that is due for its footer.
    fn take_sealing(&self) -> Option<Sealing> {
        let mut log = self.log.borrow_mut();
        let Some(first) = log.sealing.front() else {
            self.must_seal.set(false);
            return None;
        };
        let may_wait = (log.chunks.len() / UNSEALED_SHARE).min(UNSEALED_CHUNKS_MAX);
        let is_due = self.durable.value() >= first.last_lsn
            || log.sealing.len() > may_wait
            || self.must_seal.get();
        is_due.then(|| log.sealing.pop_front()).flatten()
    }

    /// Forces the sealing of all full chunks, which eviction requires. Returns false if there are none.
    fn seal_now(&self) -> bool {
        if self.log.borrow().sealing.is_empty() {
            return false;
        }
        self.must_seal.set(true);
        self.seal_wanted.notify_one();
        true
    }

    /// Writes the footer after the records are durable, so that it never vouches for data that a power failure could
    /// still lose (rule 4).
    pub(super) async fn seal(&self, sealing: Sealing) -> Result<(), CacheError> {
        self.flush_to(sealing.last_lsn).await?;
        let (at, footer) = {
            let log = self.log.borrow();
            let footer = sealing.footer.encode(log.chunk(sealing.chunk).life);
            let pages = u32::try_from(footer.len() / PAGE).expect("within a chunk");
            (log.byte_of(sealing.chunk, log.chunk_pages - pages), footer)
        };
        let (_, written) = self.file.write_at(at, Buf::copy_of(&footer)).await;
        written?;
        self.log
            .borrow_mut()
            .chunks
            .set_state(sealing.chunk, ChunkState::Sealed);
        self.prezero.borrow_mut().sealed(sealing.chunk);
        Ok(())
    }

    /// Waits for a reason to reclaim. Polls while the disk is full: no event signals free space, and if publishing and
    /// relocation both need that space, nothing else would wake this task.
    async fn reclaim_wanted(&self) {
        let wanted = self.space_wanted.notified();
        match self.full_at.get() {
            Some(_) if self.chunks_wanted.get() > 0 => {
                select(pin!(wanted), pin!(self.world.sleep(FULL_DISK_WAIT))).await;
            }
            Some(_) | None => wanted.await,
        }
    }

    /// Takes one step towards the target of ready chunks. Returns false if it is met or no progress is possible.
    pub(super) async fn reclaim_once(self: &Rc<Self>) -> Result<bool, CacheError> {
        self.check()?;
        let (wanted, fills_wanted) = {
            let log = self.log.borrow();
            let target = match self.is_low_for_writes() {
                true => self.chunks_ahead.get().max(self.chunks_wanted.get()),
                false => 0,
            };
            (
                target.saturating_sub(log.ready.len()),
                log.ready_fills.is_none(),
            )
        };
        if wanted == 0 && !fills_wanted {
            return Ok(false);
        }
        let free = self.free_chunks(wanted.clamp(1, PREPARE_CHUNKS_MAX));
        if !free.is_empty() {
            // Writes take priority, because fills are optional.
            let kind = if wanted > 0 {
                ChunkKind::Writes
            } else {
                ChunkKind::Fills
            };
            let count = if kind == ChunkKind::Writes {
                free.len()
            } else {
                1
            };
            self.prepare(&free[..count], kind).await?;
            return Ok(true);
        }
        if self.grow().await? {
            return Ok(true);
        }
        match self.victim() {
            Some(first) => self.evict_from(first, wanted).await.map(|()| true),
            // The sealer wakes the reclaimer.
            None if self.chunks_wanted.get() > 0 && self.seal_now() => Ok(false),
            // A writer waits and nothing is evictable, perhaps because of a few old unpublished records.
            None if wanted > 0 && self.chunks_wanted.get() > 0 => {
                if is_held_by_cuts(&self.log.borrow()) {
                    self.cuts_wanted.notify_waiters();
                }
                Ok(self.relocate().await? || self.is_stuck() && self.overgrow())
            }
            None => Ok(false),
        }
    }

    fn victim(&self) -> Option<ChunkNo> {
        #[cfg(feature = "planted")]
        if self.config.planted == Some(super::Planted::EvictionOrder) {
            return newest_clean(&self.log.borrow());
        }
        victim(&self.log.borrow())
    }

    /// Evicts `first` and further chunks, up to `count`, so that preparing them shares the same flushes.
    async fn evict_from(self: &Rc<Self>, first: ChunkNo, count: usize) -> Result<(), CacheError> {
        self.evict(first).await?;
        for _ in 1..count.min(PREPARE_CHUNKS_MAX) {
            self.world.yield_now().await;
            let Some(next) = self.victim() else { break };
            self.evict(next).await?;
        }
        Ok(())
    }

    fn free_chunks(&self, count: usize) -> Vec<ChunkNo> {
        let log = self.log.borrow();
        debug_assert!(log.chunks.are_in_order());
        let free = log.chunks.free();
        let free = free.filter(|(_, chunk)| chunk.pins == 0 && chunk.cuts == 0);
        free.map(|(no, _)| no).take(count).collect()
    }

    /// Prepares free chunks for reuse. Each header is durable before any record with its life ID (rule 4). Two things
    /// are made durable first: the state and relocated records that supersede the old contents, then `oldest_live`.
    pub(super) async fn prepare(
        &self,
        free: &[ChunkNo],
        kind: ChunkKind,
    ) -> Result<(), CacheError> {
        let state_lsn = self.log.borrow().last_kept_lsn;
        self.flush_to(state_lsn).await?;
        let oldest_live = self.log.borrow().oldest_live();
        let before = *self.superblock.borrow();
        let remembers = before.forgot && self.remembers.get();
        if oldest_live > before.oldest_live || remembers {
            self.change_superblock(|superblock| {
                superblock.oldest_live = superblock.oldest_live.max(oldest_live);
                superblock.forgot &= !remembers;
            })
            .await?;
        }
        for &no in free {
            let life = Id(self.world.random_id());
            #[cfg(feature = "planted")]
            let life = match self.config.planted {
                Some(super::Planted::LifeStays) => Id([no.to_le_bytes()[0]; 16]),
                _ => life,
            };
            let (at, header) = {
                let mut log = self.log.borrow_mut();
                (log.byte_of(no, 0), log.prepare(no, kind, life).encode())
            };
            self.ring.borrow_mut().forget_chunk(at);
            let (_, written) = self.file.write_at(at, Buf::copy_of(&header)).await;
            written?;
        }
        self.persist_once().await?;
        free.iter()
            .for_each(|&no| self.log.borrow_mut().prepared(no));
        self.space_freed.notify_waiters();
        self.turned.notify_one();
        Ok(())
    }

    /// Adds chunks to the file. Returns false at the size limit or on a full disk, which caps the cache size until the
    /// file can grow again (rule 10).
    async fn grow(&self) -> Result<bool, CacheError> {
        let (count, chunk_bytes) = {
            let log = self.log.borrow();
            (
                u32::try_from(log.chunks.len()).expect("chunk numbers fit"),
                log.chunk_bytes(),
            )
        };
        let start = crate::format::chunk::SUPERBLOCK_BYTES + u64::from(count) * chunk_bytes;
        let room = match self.full_at.get() {
            // Retry with a single chunk.
            Some(at) => u64::from(self.world.now() - at >= FULL_DISK_WAIT),
            None => self.size_limit.get().saturating_sub(start) / chunk_bytes,
        };
        let more = GROW_CHUNKS_MIN.max(self.chunks_ahead.get() / 2);
        let mut more = u32::try_from(room.min(more as u64)).expect("READY_CHUNKS_MAX at most");
        if more == 0 {
            return Ok(false);
        }
        let grow = |more: u32| self.file.grow(start + u64::from(more) * chunk_bytes);
        let mut grown = grow(more).await;
        if more > 1
            && grown
                .as_ref()
                .is_err_and(|error| error.kind == DiskErrorKind::Full)
        {
            // The disk may still have space for one chunk.
            more = 1;
            grown = grow(more).await;
        }
        match grown {
            Ok(()) => {
                let mut log = self.log.borrow_mut();
                log.chunks.resize((count + more) as usize);
                self.prezero.borrow_mut().reserved(count..count + more);
                if self.full_at.take().is_some() {
                    tracing::info!("the disk of `cache.dir` has space again; the cache can grow");
                    let size = start + chunk_bytes;
                    self.size_limit.set(self.config.size_bytes_max.max(size));
                }
                Ok(true)
            }
            Err(error) if error.kind == DiskErrorKind::Full => {
                if self.full_at.replace(Some(self.world.now())).is_none() {
                    tracing::error!(
                        bytes = start,
                        "the disk of `cache.dir` is full: the cache stays at this size; free space or lower `cache.disk_size_gb` (docs/runbooks/cache-disk-full.md)"
                    );
                }
                self.size_limit.set(start);
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Finds space for a record of the reclaimer, which must not wait for space that only it can free.
    async fn room_of_its_own(&self) -> Result<(), CacheError> {
        while !self.log.borrow().has_room(0, Spare::None) {
            if self.free_chunks(1).is_empty() && !self.grow().await? && self.overgrow() {
                self.grow().await?;
            }
            let free = self.free_chunks(1);
            if !free.is_empty() {
                self.prepare(&free, ChunkKind::Writes).await?;
                break;
            }
            if self.full_at.get().is_none() {
                break;
            }
            self.world.sleep(FULL_DISK_WAIT).await;
            self.check()?;
        }
        self.room(Spare::None).await
    }

    /// Whether reclaiming is deadlocked: a state record waits while only the reclaimer's reserve is ready and eviction
    /// needs a publish, or relocation needs more space than the reserve has.
    fn is_stuck(&self) -> bool {
        let log = self.log.borrow();
        let are_spared = log.ready.len() <= Spare::Reclaim.chunks();
        self.states_waiting.get() > 0 && are_spared || lacks_room(&log)
    }

    /// Lets the file grow one chunk beyond its configured size. Returns false at the limit or on a full disk.
    pub(super) fn overgrow(&self) -> bool {
        let log = self.log.borrow();
        let chunks = log.chunks.len() as u64 + 1;
        let need = crate::format::chunk::SUPERBLOCK_BYTES + chunks * log.chunk_bytes();
        let most = self.config.size_bytes_max + OVERGROWN_CHUNKS_MAX * log.chunk_bytes();
        if self.full_at.get().is_some() || need > most {
            return false;
        }
        tracing::warn!(
            bytes = need,
            "the cache is full of unpublished writes; growing its file slightly beyond the configured size to publish them"
        );
        self.size_limit.set(need);
        true
    }

    /// Frees a chunk whose records are all in the store (promise 6).
    async fn evict(self: &Rc<Self>, victim: ChunkNo) -> Result<(), CacheError> {
        let (kind, life) = {
            let log = self.log.borrow();
            (log.chunk(victim).kind, log.chunk(victim).life)
        };
        let batches = self.read_footer(victim, life).await;
        // Fill chunks hold no volume states. Also, backlog indexing may have freed this one meanwhile, and
        // `carry_states` could then prepare it for writes, which would be freed below.
        if kind == ChunkKind::Writes {
            self.carry_states(victim).await?;
        }
        {
            let mut log = self.log.borrow_mut();
            match batches {
                Ok(batches) => batches.iter().for_each(|batch| {
                    for (page, record) in batch.placed() {
                        let at = log.position(victim, page);
                        forget_record(&mut log, record, at);
                    }
                }),
                // Expected of a fill chunk that was open at a crash.
                Err(_) if kind == ChunkKind::Fills => forget_chunk(&mut log, victim),
                // The store has all its data, so evict it unread. Keeping it would block all later chunks, and writers
                // would wait forever.
                Err(error) => {
                    tracing::warn!(%error, chunk = victim, "evicting a chunk whose footer is not readable");
                    forget_chunk(&mut log, victim);
                }
            }
            log.chunks.set_state(victim, ChunkState::Evicting);
        }
        // Reads that looked up a page earlier may still be waiting for the disk.
        while self.log.borrow().chunk(victim).pins > 0 {
            self.unpinned.notified().await;
        }
        let mut log = self.log.borrow_mut();
        assert_eq!(
            log.chunk(victim).dirty,
            0,
            "evicting dirty {kind:?} chunk {victim}"
        );
        log.chunks.set(victim, Chunk::free());
        drop(log);
        self.counters.borrow_mut().evictions += 1;
        Ok(())
    }

    pub(super) async fn read_footer(
        &self,
        no: ChunkNo,
        life: Id,
    ) -> Result<Vec<crate::format::chunk::Batch>, CacheError> {
        let (end, chunk_bytes) = {
            let log = self.log.borrow();
            (log.byte_of(no, log.chunk_pages), log.chunk_bytes())
        };
        let damaged = || CacheError::Damaged {
            at: end,
            what: "the footer of a chunk is not readable",
        };
        let (last, read) = self
            .file
            .read_at(end - PAGE as u64, Buf::zeroed(PAGE))
            .await;
        read?;
        let chunk_len = usize::try_from(chunk_bytes).map_err(|_too_big| damaged())?;
        let trailer = Trailer::peek(&last, chunk_len).ok_or_else(damaged)?;
        let len = trailer.footer_bytes();
        let (footer, read) = self.file.read_at(end - len as u64, Buf::zeroed(len)).await;
        read?;
        open_footer(&footer, life).ok_or_else(damaged)
    }

    /// Rewrites the state records that are in the victim or have a stale published seq, so that recovery knows that the
    /// store has the evicted records. Drops volumes with nothing left instead.
    async fn carry_states(&self, victim: ChunkNo) -> Result<(), CacheError> {
        let concerned: Vec<Id> = {
            let log = self.log.borrow();
            let due = log.volumes.values().filter(|volume| {
                volume.state_chunk == victim || volume.noted < volume.state.published
            });
            due.map(|volume| volume.state.id).collect()
        };
        for id in concerned {
            self.room_of_its_own().await?;
            let mut log = self.log.borrow_mut();
            let Some(volume) = log.volumes.get(&id) else {
                continue;
            };
            // Keep a volume until its publish is recorded, or recovery would take its relocated records for damage.
            let idle = volume.state_chunk == victim
                && volume.noted >= volume.state.published
                && !volume.state.attached
                && volume.state.intents.is_empty()
                && volume.dirty.is_empty()
                && volume.damage.is_none()
                && volume.index.memory_bytes() == 0;
            if idle {
                log.volumes.remove(&id);
            } else {
                log.append_state(id);
            }
        }
        self.commit_wanted.notify_one();
        Ok(())
    }
}

#[cfg(feature = "planted")]
fn newest_clean(log: &Log) -> Option<ChunkNo> {
    let clean = (0..)
        .zip(log.chunks.iter())
        .filter(|(_, chunk)| chunk.state == ChunkState::Sealed && chunk.dirty == 0);
    let newest = clean.max_by_key(|(_, chunk)| chunk.age);
    newest.map(|(no, _)| no)
}

/// The next chunk to evict: the oldest write chunk if it is evictable (no later one may precede it, rule 1), or the
/// next fill chunk if that is older or the write chunk must stay. A chunk that the copier has yet to examine goes last.
fn victim(log: &Log) -> Option<ChunkNo> {
    let write = log
        .chunks
        .oldest_writes()
        .filter(|(_, chunk)| chunk.state == ChunkState::Sealed && chunk.dirty == 0)
        .filter(|(_, chunk)| chunk.cuts == 0);
    let candidates = write.into_iter().chain(log.chunks.fills().next());
    candidates
        .min_by_key(|(no, it)| (it.awaits_copier(), it.age, *no))
        .map(|(no, _)| no)
}

/// Like [`forget_record`], for a whole chunk whose records are unknown.
fn forget_chunk(log: &mut Log, victim: ChunkNo) {
    let first = log.position(victim, 0);
    let gone = first.0..first.0 + u64::from(log.chunk_pages);
    for volume in log.volumes.values_mut() {
        volume.index.evict_positions(&gone);
    }
    log.fills.evict_positions(&gone);
}

/// Removes a record from the index, where the index still points to it.
fn forget_record(log: &mut Log, record: &Record, at: Position) {
    match record {
        Record::Moved(record) => forget_record(log, record, at),
        Record::Write { stamp, start, crcs } => {
            let pages = PageRange::new(start.0, start.0 + crcs.len() as u64);
            if let Some(volume) = log.volumes.get_mut(&stamp.volume) {
                volume.index.evict(pages, at);
                volume.counts.evicted_pages += pages.pages();
            }
        }
        Record::Partial { stamp, page, .. } => {
            if let Some(volume) = log.volumes.get_mut(&stamp.volume) {
                volume.index.evict_partial(*page, at);
                volume.counts.evicted_pages += 1;
            }
        }
        Record::Fill { key, .. } => log.fills.remove(*key, at),
        Record::Zero { .. } | Record::State(_) => {}
    }
}
