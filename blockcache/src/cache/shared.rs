//! Operations that the cache's tasks share: waiting for space, flushing, stopping and lookups.

use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;
use world::{DiskError, World};

use super::Shared;
use super::read::pages::Reading;
use super::tasks::{READY_CHUNKS_MAX, READY_CHUNKS_MIN, READY_SHARE};
use crate::index::{Base, Found, Position, Runs};
use crate::log::usage::Tenant;
use crate::log::{ChunkNo, ChunkState, Spare};
use crate::scheduling::dirty_budget;
use crate::watermark::Watermark;
use crate::{CacheError, Id, PageRange};

/// How long the total of stranded bytes is cached. Every write needs it, and computing it visits all volumes.
const STRANDED_LOOK_EVERY: Duration = Duration::from_millis(10);

/// Whether a cached total is acceptable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Look {
    Now,
    Recent,
}

/// Keeps chunks from being reused while bytes are read from them.
pub(super) struct Pins<W: World> {
    shared: Rc<Shared<W>>,
    chunks: SmallVec<u32, 4>,
}

impl<W: World> Pins<W> {
    pub(super) fn of(shared: &Rc<Shared<W>>, chunk: ChunkNo) -> Self {
        shared.log.borrow_mut().chunk_mut(chunk).pins += 1;
        Self {
            shared: Rc::clone(shared),
            chunks: SmallVec::from([chunk]),
        }
    }
}

impl<W: World> Drop for Pins<W> {
    fn drop(&mut self) {
        let mut log = self.shared.log.borrow_mut();
        for no in &self.chunks {
            let chunk = log.chunk_mut(*no);
            chunk.pins -= 1;
            if chunk.state == ChunkState::Evicting {
                self.shared.unpinned.notify_waiters();
            }
        }
    }
}

/// Counts a waiter until it is dropped, which also covers cancellation.
pub(super) struct Waiting<'a>(&'a std::cell::Cell<u32>);

impl<'a> Waiting<'a> {
    pub(super) fn new(count: &'a std::cell::Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl<W: World> Shared<W> {
    /// Fails once the log has stopped.
    pub(super) fn check(&self) -> Result<(), CacheError> {
        match &*self.failed.borrow() {
            None => Ok(()),
            Some(error) => Err(CacheError::Stopped(error.clone())),
        }
    }

    /// Whether to skip fills and copies, because the log has stopped or they would invalidate the checkpoint.
    pub(super) fn is_over(&self) -> bool {
        self.is_closed.get() || self.failed.borrow().is_some()
    }

    pub(super) async fn reached(&self, mark: &Watermark, target: u64) -> Result<(), CacheError> {
        mark.reached(target).await.or_else(|_broken| self.check())
    }

    /// The configured dirty limit, capped so that the log can still reuse chunks, even if a full disk keeps it small.
    pub(super) fn dirty_bytes_max(&self) -> u64 {
        let holds = self.size_limit.get() / 8 * 5;
        self.config.dirty_bytes_max.min(holds)
    }

    /// The dirty bytes that can be published, and their limit. Excludes stranded bytes, which stay until an operator
    /// acts and would block writers that long. Including them, a quarter of the log must stay free for relocation.
    pub(super) fn publishable(&self, look: Look) -> (u64, u64) {
        let (log, now) = (self.log.borrow(), self.world.now());
        let (until, mut kept) = self.stranded.get();
        if look == Look::Now || now >= until {
            kept = log.stranded_bytes();
            self.stranded.set((now + STRANDED_LOOK_EVERY, kept));
        }
        let max = self.dirty_bytes_max();
        let room = (self.size_limit.get() / 4 * 3).saturating_sub(kept);
        match kept {
            0 => (log.dirty_bytes, max),
            // Stranded data may have been dropped since the total was cached.
            _ => (log.dirty_bytes.saturating_sub(kept), max.min(room)),
        }
    }

    /// Counts a waiting writer while it waits.
    pub(super) async fn waiting(&self, freed: impl Future<Output = ()>) {
        let _waiting = Waiting::new(&self.writers_waiting);
        freed.await;
    }

    /// Whether a writer is waiting for a publish, as opposed to the disk.
    pub(super) fn awaits_publish(&self) -> bool {
        self.writers_at_bound.get() > 0 || self.is_full.get() && self.writers_waiting.get() > 0
    }

    /// Whether all dirty volumes should sync now.
    pub(super) fn is_pressed(&self) -> bool {
        self.awaits_publish()
            || dirty_budget::pressed(self.log.borrow().dirty_bytes, self.dirty_bytes_max()) && {
                let (dirty, max) = self.publishable(Look::Recent);
                dirty_budget::pressed(dirty, max)
            }
    }

    /// Raises the target of ready chunks after a writer found no space. Preparing chunks takes a disk flush, and the
    /// ready ones must absorb a busy writer's data meanwhile.
    pub(super) fn prepare_more(&self) {
        let holds = self.size_limit.get() / self.log.borrow().chunk_bytes();
        let most = usize::try_from(holds / READY_SHARE).unwrap_or(usize::MAX);
        let more = (2 * self.chunks_ahead.get())
            .min(READY_CHUNKS_MAX)
            .min(most);
        self.chunks_ahead.set(self.chunks_ahead.get().max(more));
    }

    /// Whether to prepare chunks. They are refilled in bulk, because each refill costs a disk flush.
    pub(super) fn is_low(&self) -> bool {
        self.is_low_for_writes() || self.log.borrow().ready_fills.is_none()
    }

    pub(super) fn is_low_for_writes(&self) -> bool {
        let (log, ahead) = (self.log.borrow(), self.chunks_ahead.get());
        let enough = if ahead > READY_CHUNKS_MIN {
            ahead / 2
        } else {
            ahead
        };
        log.ready.len() < enough.max(self.chunks_wanted.get())
    }

    /// Waits until a state record fits. It may use a chunk from the reserve.
    pub(super) async fn room_for_state(&self) -> Result<(), CacheError> {
        self.room(Spare::Reclaim).await
    }

    /// Waits until a state record fits without using the given reserve.
    pub(super) async fn room(&self, spare: Spare) -> Result<(), CacheError> {
        let _waiting = Waiting::new(&self.states_waiting);
        loop {
            self.check()?;
            if self.log.borrow().has_room(0, spare) {
                // The reclaimer's own appends do not justify another relocation pass.
                if spare != Spare::None {
                    self.log.borrow_mut().relocated = 0;
                }
                return Ok(());
            }
            self.chunks_wanted.set(self.chunks_wanted.get().max(3));
            self.space_wanted.notify_one();
            self.commit_wanted.notify_one();
            self.space_freed.notified().await;
        }
    }

    /// Waits until the kernel has all that was appended before this call.
    pub(super) async fn all_committed(&self) -> Result<(), CacheError> {
        let lsn = self.log.borrow().next_lsn - 1;
        self.commit_wanted.notify_one();
        self.reached(&self.committed, lsn).await
    }

    /// Waits until the batch `lsn` and all before it survive a power cut.
    pub(super) async fn flush_to(&self, lsn: u64) -> Result<(), CacheError> {
        if self.durable.value() >= lsn {
            return self.check();
        }
        self.commit_wanted.notify_one();
        self.reached(&self.committed, lsn).await?;
        #[cfg(feature = "planted")]
        if self.config.planted == Some(super::Planted::FlushJoinsAny) {
            let under_way = self.persists_started.get();
            if self.persists_done.value() < under_way {
                return self.reached(&self.persists_done, under_way).await;
            }
        }
        while self.durable.value() < lsn {
            // A running fdatasync suffices if the kernel had these batches before it began (rule 3).
            if self.persisting.get() >= lsn {
                self.reached(&self.durable, lsn).await?;
            } else {
                self.next_round().await?;
            }
        }
        Ok(())
    }

    /// Starts an fdatasync if a flush is predicted to follow the last append and none is running: a client that
    /// flushes meanwhile would wait for both.
    pub(super) fn persist_early(&self) {
        let (mut log, started) = (self.log.borrow_mut(), self.persists_started.get());
        let is_idle =
            self.persists_done.value() == started && self.persists_wanted.get() <= started;
        if !log.is_building() && log.flush_predictor.take_due() && is_idle {
            self.persists_wanted.set(started + 1);
            self.persist_wanted.notify_one();
        }
    }

    /// Waits for one fdatasync that is submitted after this call.
    pub(super) async fn persist_once(&self) -> Result<(), CacheError> {
        self.whole_file_wanted.set(true);
        self.next_round().await
    }

    /// Waits until the batches that are committed now are durable. Other writes to the file may not be.
    async fn next_round(&self) -> Result<(), CacheError> {
        let wanted = self.persists_started.get() + 1;
        self.persists_wanted
            .set(self.persists_wanted.get().max(wanted));
        self.persist_wanted.notify_one();
        self.reached(&self.persists_done, wanted).await
    }

    /// Stops the log permanently after a failed write or fsync (promise 8).
    pub(super) fn fail(&self, error: DiskError) {
        if self.failed.borrow().is_some() {
            return;
        }
        tracing::error!(%error, "the cache log has stopped: writes and flushes are refused; replace or free the disk, then restart (docs/runbooks/fsync-failed.md)");
        *self.failed.borrow_mut() = Some(error);
        self.committed.break_off();
        self.written.break_off();
        self.durable.break_off();
        self.persists_done.break_off();
        self.turned.notify_one();
        for waiters in [&self.space_freed, &self.dirty_freed, &self.dirty_grown] {
            waiters.notify_waiters();
        }
    }

    /// Looks up pages and pins their chunks. The flag is true if some pages have not yet reached the kernel.
    pub(super) fn look_up(self: &Rc<Self>, id: Id, pages: PageRange) -> (Runs, Pins<W>, bool) {
        self.look_up_as(Reading::ForClient, id, pages)
    }

    /// Like [`Self::look_up`], for any kind of read. Only client reads mark data as in use.
    pub(super) fn look_up_as(
        self: &Rc<Self>,
        reading: Reading,
        id: Id,
        pages: PageRange,
    ) -> (Runs, Pins<W>, bool) {
        let (mut log, is_used) = (self.log.borrow_mut(), reading == Reading::ForClient);
        let runs = match log.volumes.get(&id) {
            Some(volume) => volume.index.lookup(pages, volume.state.published),
            None => SmallVec::from([(pages, Found::Absent)]),
        };
        let mut chunks = SmallVec::new();
        let mut staged = false;
        for (run, found) in &runs {
            let mut touch = |at: Position, count: u64| {
                // A run never spans chunks, because a footer and a header separate their data.
                let (chunk, page) = log.place_of(at);
                staged |= u64::from(page) + count > u64::from(log.chunk(chunk).written);
                chunks.push(chunk);
                if is_used {
                    self.expect_read(at, count);
                    log.update_usage(at, count, |_, page| page.read_by(Tenant::of(id)));
                }
            };
            match found {
                Found::Log(at) => touch(*at, run.pages()),
                Found::Overlaid { base, overlays } => {
                    if let Base::Log(at) = base {
                        touch(*at, 1);
                    }
                    overlays.iter().for_each(|overlay| touch(overlay.at, 1));
                }
                Found::Zero | Found::Absent => {}
            }
        }
        for no in &chunks {
            log.chunk_mut(*no).pins += 1;
        }
        drop(log);
        (
            runs,
            Pins {
                shared: Rc::clone(self),
                chunks,
            },
            staged,
        )
    }

    /// Removes published records from the dirty list in small steps, so that a long list does not delay requests.
    pub(super) fn sweep(self: &Rc<Self>, id: Id) {
        const STEP: usize = 1024;
        let shared = Rc::clone(self);
        self.world.spawn(async move {
            while shared.log.borrow_mut().sweep_published(id, STEP) {
                shared.dirty_freed.notify_waiters();
                shared.world.yield_now().await;
            }
            shared.dirty_freed.notify_waiters();
            shared.space_wanted.notify_one();
        });
    }
}
