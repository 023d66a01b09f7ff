//! The background of a cache: five tasks, each with one duty.
//!
//! - *committer*: hands staged bytes to the kernel, in order;
//! - *flusher*: one fdatasync at a time, for everybody who asked before it was submitted. Nobody else
//!   asks for one while the log runs: the kernel tells of an error once, so of two at a time one may
//!   succeed although the other has lost its data;
//! - *sealer*: writes the footer of a full chunk once its records are durable (rule 4);
//! - *reclaimer*: keeps chunks ready: free ones, new ones while the file may grow, evicted ones;
//! - *copier*: appends published pages that are in use again, ahead of the reclaimer (`second_chance.rs`).
//!
//! All end when the log stops (promise 8).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use world::{Buf, DiskError, DiskErrorKind, File, World};

use super::evict::relocate::{is_held_by_cuts, lacks_room};
use super::evict::second_chance::{copier, next_fills};
use super::open::{put_superblock, write_superblock};
use super::{Cache, Shared, Spare};
use crate::format::chunk::{ChunkKind, Superblock, Trailer, open_footer};
use crate::format::record::{PAGE, Record};
use crate::index::Position;
use crate::log::{Chunk, ChunkNo, ChunkState, Log, Sealing, Staged};
use crate::{CacheError, Id, PageRange};

/// Ready write chunks that the reclaimer keeps ahead of the writers, at first and at most. A start reads them wholly.
pub(super) const READY_CHUNKS_MIN: usize = 3;
pub(super) const READY_CHUNKS_MAX: usize = 16;
/// Of a log of so many chunks one more may be kept ready: what is ready holds nothing.
pub(super) const READY_SHARE: u64 = 48;
/// Chunks that the file grows by at once, at least.
const GROW_CHUNKS_MIN: usize = 4;
/// Chunks that the file may have beyond its configured size, where nothing could be published without
/// them. Each start ends a chunk, so this is also about how many crashes a log bears that is full and
/// whose store is down. At the bound it waits for a larger `cache.disk_size_gb`.
pub(super) const OVERGROWN_CHUNKS_MAX: u64 = 64;
/// Full chunks that wait for a flush of the disk, which somebody asks for anyway, before one is made for them:
/// each holds up the writes behind it. And each is read wholly by a start after a crash, and makes a
/// client's flush longer.
const UNSEALED_CHUNKS_MAX: usize = 4;
/// Of a log of so many chunks one may wait.
const UNSEALED_SHARE: usize = 8;
/// Chunks whose headers share one fdatasync.
const PREPARE_CHUNKS_MAX: usize = 16;
/// Between two tries to grow on a disk that was full.
const FULL_DISK_WAIT: Duration = Duration::from_secs(10);

impl<W: World> Cache<W> {
    pub(super) fn start_log(&self) {
        let world = &self.shared.world;
        world.spawn(committer(Rc::clone(&self.shared)));
        world.spawn(flusher(Rc::clone(&self.shared)));
        world.spawn(sealer(Rc::clone(&self.shared)));
    }

    /// Last: until then the opener reclaims by itself.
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
            let Some(staged) = shared.log.borrow_mut().take_staged() else {
                break;
            };
            if let Err(error) = shared.pave(&staged, &mut zeros).await {
                return shared.stop(error).await;
            }
            let (chunk, end_page, lsn) = (staged.chunk, staged.end_page, staged.last_lsn);
            let bytes = staged.at..staged.at + staged.buf.len() as u64;
            let (at, loans) = (staged.at, staged.loans);
            let (buf, written) = match loans.is_empty() && shared.is_lone_commit() {
                true => shared.file.write_in_place_at(at, staged.buf).await,
                false => shared.file.write_cached_at(at, staged.buf, &loans).await,
            };
            if let Err(error) = written {
                return shared.stop(error).await;
            }
            shared.log.borrow_mut().written(chunk, end_page, buf);
            shared.answered_lsn.set(staged.needed_lsn);
            shared.committed.advance(lsn);
            shared.persist_early(bytes);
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
            // What is with the kernel now is covered by a persist submitted from here on (rule 3).
            let covered = shared.committed.value();
            let round = shared.persists_started.get() + 1;
            shared.persists_started.set(round);
            shared.persisting.set(covered);
            shared.prezero.borrow_mut().persists();
            let is_alone = shared.log.borrow().flush_predictor.is_alone();
            let persisted = match is_alone {
                true => shared.file.persist_in_place().await,
                false => shared.file.persist().await,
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
            // No wait for the data: what a power cut takes fails its checksum and is fetched again.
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
        // Not until all are ready: beside a busy writer that is never, and each chunk would have a flush of its own.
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
                    // Once, not for each writer that waits for room.
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::error!(%error, "the cache cannot reclaim space; replace the disk of `cache.dir` (docs/runbooks/fsync-failed.md)");
                    }
                    break;
                }
            }
        }
        // Kept where it could not be met: what frees chunks later wakes this task and not the
        // writer, who would wait for ever behind a target that was forgotten.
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
    /// Stops the log, and leaves a mark for the next start, which must not trust the page cache
    /// (rule 8). The mark may fail as well; then the next start finds out by checksums.
    pub(super) async fn stop(&self, error: DiskError) {
        self.fail(error);
        let page = self.next_superblock(|superblock| {
            superblock.stopped = true;
            // What was answered, flushed or not, is what the next start must account for.
            superblock.answered_lsn = self.answered_lsn.get().max(self.durable.value());
        });
        if write_superblock(&self.file, &page).await.is_ok() {
            tracing::warn!("the next start will read the log from the device");
        }
    }

    /// The superblock with a change, to be written.
    pub(super) fn next_superblock(&self, change: impl FnOnce(&mut Superblock)) -> Superblock {
        let mut superblock = self.superblock.borrow_mut();
        change(&mut superblock);
        superblock.generation += 1;
        *superblock
    }

    /// Writes the superblock with a change, durably. Of a running log: the flusher persists it.
    pub(super) async fn change_superblock(
        &self,
        change: impl FnOnce(&mut Superblock),
    ) -> Result<(), CacheError> {
        let superblock = self.next_superblock(change);
        put_superblock(&self.file, &superblock).await?;
        self.persist_once().await
    }

    /// As [`Shared::stop`], for a task that cannot go on. A footer that fails is a write that fails:
    /// without a sealer no chunk would ever be evicted, and writers would wait for ever.
    async fn stop_for(&self, error: CacheError) {
        if let CacheError::Disk(error) = error {
            self.stop(error).await;
        }
    }

    /// Writes zeros where these bytes and the next ones go, if that pays. Only the committer may, and before it writes
    /// them: then nothing lies there yet, and the chunk's footer waits for them. `kept` holds nothing but zeros.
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

    /// Whether the next append is all that a flush will find, which is about to come and to be waited for in place.
    fn is_lone_commit(&self) -> bool {
        self.log.borrow().flush_predictor.is_alone()
            && self.durable.value() == self.committed.value()
    }

    /// The next full chunk that is to have its footer.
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

    /// Has all full chunks sealed, as only then they can go; false if there are none.
    fn seal_now(&self) -> bool {
        if self.log.borrow().sealing.is_empty() {
            return false;
        }
        self.must_seal.set(true);
        self.seal_wanted.notify_one();
        true
    }

    /// The footer goes out after the records are durable, so that it never vouches for what a power
    /// cut can still take (rule 4).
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

    /// Waits for a reason to reclaim. Nobody tells when a full disk has room again, and where nothing can be published or
    /// moved without that, nothing else happens either.
    async fn reclaim_wanted(&self) {
        let wanted = self.space_wanted.notified();
        match self.full_at.get() {
            Some(_) if self.chunks_wanted.get() > 0 => {
                select(pin!(wanted), pin!(self.world.sleep(FULL_DISK_WAIT))).await;
            }
            Some(_) | None => wanted.await,
        }
    }

    /// One step towards enough ready chunks; false if nothing is wanted or nothing can be done.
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
            // Writers first: fills are a convenience.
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
            // Somebody waits, and nothing may go: perhaps because of a few old records at the end.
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

    /// Evicts a chunk, and more that may go, up to `count`: their new lives share the flushes that one would cost.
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

    /// Gives free chunks a new life: header first, durable, before any record of that life (rule 4).
    /// Before that, durable knowledge of what was published, as the old life may hold records that
    /// only this knowledge makes superfluous; then of the end of the old life.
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

    /// Adds chunks to the file while it may grow; false if it may not, or the disk is full (which
    /// is then the size that the cache has, rule 10, until it gives a chunk again).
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
            // The one that was refused.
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
            // What is left of the disk may do for one.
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

    /// Room for a record of the reclaimer, who must not wait for what only he makes.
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

    /// A state record waits, and what is ready is spared for the reclaimer, who has nothing to
    /// reclaim before something is published; or he has, and needs more for it than was spared.
    fn is_stuck(&self) -> bool {
        let log = self.log.borrow();
        let are_spared = log.ready.len() <= Spare::Reclaim.chunks();
        self.states_waiting.get() > 0 && are_spared || lacks_room(&log)
    }

    /// Lets the file grow by one chunk beyond its configured size; false at the bound, and on a full
    /// disk.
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
        // Fills know nothing of volumes. And the backlog of a start may have freed one of theirs meanwhile: to carry
        // states may prepare that very chunk for writes, which would be freed below with them.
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
                // Everything in it is in the store: it may go without being read. If it stayed, so
                // would all after it, and writers would wait for ever.
                Err(error) => {
                    tracing::warn!(%error, chunk = victim, "evicting a chunk whose footer is not readable");
                    forget_chunk(&mut log, victim);
                }
            }
            log.chunks.set_state(victim, ChunkState::Evicting);
        }
        // Who looked a page up before this line may still wait for the disk.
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

    /// Writes again what a chunk that goes is the last to know of volumes, and what was published since
    /// a volume's state was last written: of records that a start does not find it must know that
    /// the store has them. Volumes of which nothing is left are dropped instead.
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
            // Before its publish is noted, moved records of it may lie behind its state: a start would take them for damage.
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

/// The next chunk to go: the oldest write chunk if it may go (no later one may before it, rule 1),
/// or the oldest fill chunk if that is older or the write chunk must stay.
fn victim(log: &Log) -> Option<ChunkNo> {
    let write = log
        .chunks
        .oldest_writes()
        .filter(|(_, chunk)| chunk.state == ChunkState::Sealed && chunk.dirty == 0)
        .filter(|(_, chunk)| chunk.cuts == 0)
        .map(|(no, chunk)| (chunk.age, no));
    let fill = next_fills(log).map(|it| (it.age, it.chunk));
    write.into_iter().chain(fill).min().map(|(_, no)| no)
}

/// The same for a chunk whose records are not known.
fn forget_chunk(log: &mut Log, victim: ChunkNo) {
    let first = log.position(victim, 0);
    let gone = first.0..first.0 + u64::from(log.chunk_pages);
    for volume in log.volumes.values_mut() {
        volume.index.evict_positions(&gone);
    }
    log.fills.evict_positions(&gone);
}

/// The index forgets a record, where it still points to it.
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
