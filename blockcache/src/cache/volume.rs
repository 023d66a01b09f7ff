//! Writes, reads and state changes of one cached volume.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use world::{Buf, Instant, World};

use super::read::pages::Reading;
use super::read::scan::is_unreadable;
use super::shared::{Look, Waiting};
use super::{
    CacheVolume, Known, LocalVolume, Missing, Patch, Shared, WRITE_BYTES_MAX, dirty_age, local,
};
use crate::index::{Found, Position, Runs};
use crate::log::{Log, Spare, Volume, Written};
use crate::scheduling::dirty_budget::{self, Verdict};
use crate::scheduling::fairness::Lead;
use crate::scheduling::write_order::WritePermit;
use crate::{
    CacheError, Epoch, Id, PAGE_BYTES, PageNo, PageRange, SECTOR_BYTES, Seq, VolumeCounts,
};

impl<W: World> CacheVolume<W> {
    pub fn id(&self) -> Id {
        self.id
    }

    pub(super) fn shared(&self) -> &Rc<Shared<W>> {
        &self.cache.shared
    }

    /// Appends a write and returns its seq once it and all earlier writes would survive a process crash. Waits at the
    /// dirty limit (rule 10); never fails because the store is slow.
    pub async fn write(&self, at: u64, data: Bytes) -> Result<Seq, CacheError> {
        self.write_observed(at, data, |_, _| ()).await
    }

    /// Like [`Self::write`]. `observe` runs at the moment of the append, so observers see writes in log order.
    pub async fn write_observed(
        &self,
        at: u64,
        data: Bytes,
        observe: impl FnOnce(Seq, &[u8]),
    ) -> Result<Seq, CacheError> {
        let len = data.len() as u64;
        assert!(at.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES) && len > 0);
        assert!(
            len <= WRITE_BYTES_MAX,
            "a write of {len} bytes is over the limit"
        );
        let pages = PageRange::touched_by(at, len).pages();
        let turn = self.admit(pages).await?;
        // No await until the append ends, so that a cut includes all records of a write or none.
        let appended = {
            let mut log = self.shared().log.borrow_mut();
            let now = log.moment(self.shared().world.now());
            log.append_write(self.id, at, &data, now)
        };
        observe(appended.seq, &data);
        drop((turn, data));
        self.commit(appended).await
    }

    /// Zeroes a byte range in O(1), for `TRIM` and `WRITE_ZEROES`.
    pub async fn zero(&self, at: u64, len: u64) -> Result<Seq, CacheError> {
        self.zero_observed(at, len, |_| ()).await
    }

    /// Like [`Self::zero`], with an observer as in [`Self::write_observed`].
    pub async fn zero_observed(
        &self,
        at: u64,
        len: u64,
        observe: impl FnOnce(Seq),
    ) -> Result<Seq, CacheError> {
        assert!(at.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES) && len > 0);
        let turn = self.admit(3).await?;
        let appended = {
            let mut log = self.shared().log.borrow_mut();
            let now = log.moment(self.shared().world.now());
            let (end, first) = (at + len, at.next_multiple_of(PAGE_BYTES));
            let last = (at + len) / PAGE_BYTES * PAGE_BYTES;
            let sectors = |log: &mut Log, from: u64, to: u64| {
                let zeros = vec![0; usize::try_from(to - from).expect("within a page")];
                log.append_write(self.id, from, &zeros.into(), now)
            };
            if first > last || first >= end {
                sectors(&mut log, at, end)
            } else {
                // Append in address order, which is how a cut recognizes the records of one write.
                let mut appended = (at < first).then(|| sectors(&mut log, at, first));
                if first < last {
                    let pages = PageRange::new(first / PAGE_BYTES, last / PAGE_BYTES);
                    appended = Some(log.append_zeros(self.id, pages, now));
                }
                if last < end {
                    appended = Some(sectors(&mut log, last, end));
                }
                appended.expect("the range is not empty")
            }
        };
        observe(appended.seq);
        drop(turn);
        self.commit(appended).await
    }

    /// Makes every write of this volume that returned before this call durable.
    pub async fn flush(&self) -> Result<(), CacheError> {
        let lsn = {
            let mut log = self.shared().log.borrow_mut();
            log.flush_predictor.flushed(self.id);
            log.volumes.get(&self.id).map_or(0, |v| v.last_lsn)
        };
        self.shared().flush_to(lsn).await
    }

    /// Admission control: waits for earlier writes, the dirty budget, log space and the fairness limit. An append of
    /// `pages` pages then succeeds at once, provided that the caller does not await first. The caller holds the permit
    /// until after the append, so that writes apply in the order first polled and a stalled write never overwrites its
    /// own retry.
    async fn admit(&self, pages: u64) -> Result<WritePermit, CacheError> {
        let shared = self.shared();
        shared.is_closed.set(false);
        let turn = self.take_turn()?;
        let (mut delayed, mut is_paced) = (false, false);
        let mut throttled = None;
        let since = |throttled: &mut Option<Instant>| {
            throttled.get_or_insert_with(|| shared.world.now());
        };
        loop {
            shared.check()?;
            if self.is_fenced() {
                return Err(CacheError::Fenced);
            }
            let verdict = self.verdict(pages * PAGE_BYTES);
            if verdict != Verdict::Go {
                since(&mut throttled);
            }
            match verdict {
                Verdict::After(delay) if !delayed => {
                    delayed = true;
                    self.signal_pressure();
                    shared.world.sleep(delay).await;
                    continue;
                }
                _ if turn.waits().await => {
                    // Queueing counts as the delay. A delay that began only now would add to those of earlier writers.
                    delayed = true;
                    continue;
                }
                Verdict::Wait => {
                    let _at_bound = Waiting::new(&shared.writers_at_bound);
                    shared.dirty_grown.notify_waiters();
                    shared.waiting(shared.dirty_freed.notified()).await;
                    continue;
                }
                Verdict::Go | Verdict::After(_) => {}
            }
            if !is_paced && let Some(until) = shared.paced_until(Some(self.id), pages) {
                is_paced = true;
                since(&mut throttled);
                shared.world.sleep_until(until).await;
                continue;
            }
            if shared.log.borrow().has_room(pages, Spare::States) {
                if let Err(lsn) = self.take_lead(pages) {
                    shared.commit_wanted.notify_one();
                    shared.reached(&shared.committed, lsn).await?;
                    continue;
                }
                shared.log.borrow_mut().relocated = 0;
                break;
            }
            since(&mut throttled);
            shared.prepare_more();
            let chunks = shared.log.borrow().chunks_for(pages) + Spare::States.chunks();
            shared
                .chunks_wanted
                .set(shared.chunks_wanted.get().max(chunks));
            shared.space_wanted.notify_one();
            shared.commit_wanted.notify_one();
            shared.waiting(shared.space_freed.notified()).await;
        }
        if let Some(since) = throttled {
            self.count_throttled(shared.world.now() - since);
        }
        if shared.is_low() {
            shared.space_wanted.notify_one();
        }
        Ok(turn)
    }

    fn count_throttled(&self, wait: Duration) {
        self.shared().counters.borrow_mut().throttled += 1;
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.counts.throttled += 1;
            volume.counts.throttled_for += wait;
        }
    }

    fn take_turn(&self) -> Result<WritePermit, CacheError> {
        self.shared().check()?;
        let mut log = self.shared().log.borrow_mut();
        log.contention.asked(self.id);
        let volume = log.volumes.get(&self.id).ok_or(CacheError::Fenced)?;
        Ok(volume.turns.take())
    }

    /// Counts the next write against the fairness limit, or returns the LSN that must reach the kernel first.
    fn take_lead(&self, pages: u64) -> Result<(), u64> {
        let shared = self.shared();
        let log = &mut *shared.log.borrow_mut();
        let Some(volume) = log.volumes.get_mut(&self.id) else {
            return Ok(());
        };
        if shared.committed.value() >= volume.last_lsn {
            volume.lead = Lead::default();
        }
        if !log.contention.admits(volume.lead) {
            return Err(volume.last_lsn);
        }
        volume.lead = volume.lead.and(pages);
        Ok(())
    }

    fn verdict(&self, bytes: u64) -> Verdict {
        let shared = self.shared();
        let log = shared.log.borrow();
        let own = log
            .volumes
            .get(&self.id)
            .map_or(0, |volume| volume.dirty_bytes);
        let of_volume = dirty_budget::admit(own, bytes, shared.config.volume_dirty_bytes_max);
        let of_all = match dirty_budget::admit_among(
            log.dirty_bytes,
            own,
            bytes,
            shared.dirty_bytes_max(),
        ) {
            Verdict::Go => Verdict::Go,
            Verdict::After(_) | Verdict::Wait => {
                let (dirty, max) = shared.publishable(Look::Recent);
                match dirty_budget::admit_among(dirty, own, bytes, max) {
                    // Recheck with a fresh total: nothing would wake a writer that was blocked by a stale one.
                    Verdict::Wait => {
                        let (dirty, max) = shared.publishable(Look::Now);
                        dirty_budget::admit_among(dirty, own, bytes, max)
                    }
                    verdict => verdict,
                }
            }
        };
        match (of_volume, of_all) {
            (Verdict::Wait, _) | (_, Verdict::Wait) => Verdict::Wait,
            (Verdict::After(a), Verdict::After(b)) => Verdict::After(a.max(b)),
            (Verdict::After(delay), Verdict::Go) | (Verdict::Go, Verdict::After(delay)) => {
                Verdict::After(delay)
            }
            (Verdict::Go, Verdict::Go) => Verdict::Go,
        }
    }

    async fn commit(&self, appended: crate::log::Appended) -> Result<Seq, CacheError> {
        let shared = self.shared();
        shared.commit_wanted.notify_one();
        if self.pressed() {
            self.signal_pressure();
        }
        shared.reached(&shared.committed, appended.lsn).await?;
        Ok(appended.seq)
    }

    /// The volume's counters since startup.
    pub fn counts(&self) -> VolumeCounts {
        let log = self.shared().log.borrow();
        let volume = log.volumes.get(&self.id);
        volume.map(|volume| volume.counts).unwrap_or_default()
    }

    /// Reads cached pages into `out` (`pages.bytes()` long) and returns the missing ranges in address order. Never
    /// reads from the store.
    pub async fn read(&self, pages: PageRange, out: &mut [u8]) -> Result<Vec<Missing>, CacheError> {
        assert_eq!(
            out.len() as u64,
            pages.bytes(),
            "one buffer for the whole range"
        );
        let (runs, _pins) = self.find(pages).await?;
        let read =
            async |run, found: &Found, into: &mut [u8]| self.read_run(run, found, into).await;
        self.shared().read_runs(pages, &runs, out, read).await
    }

    /// Like [`Self::read`], but the disk fills `out` directly, for long reads. Cancelling the read loses the buffer.
    pub async fn read_in_place(
        &self,
        pages: PageRange,
        out: Buf,
    ) -> (Buf, Result<Vec<Missing>, CacheError>) {
        assert_eq!(out.len() as u64, pages.bytes(), "one buffer for all");
        let shared = self.shared();
        let (mut runs, _pins) = match self.find(pages).await {
            Ok(found) => found,
            Err(error) => return (out, Err(error)),
        };
        let (mut out, is_sound) = shared.read_in_place(pages, &runs, out).await;
        runs.retain(|(_, found)| !(is_sound && matches!(found, Found::Log(_))));
        let read =
            async |run, found: &Found, into: &mut [u8]| self.read_run(run, found, into).await;
        let missing = shared.read_runs(pages, &runs, &mut out, read).await;
        (out, missing)
    }

    /// Reads those of the sorted `wanted` ranges that are cached and published into `out`, which spans `whole`, and
    /// returns them. They are selected before the first await. Best effort: skips pages in chunks with unpublished
    /// records.
    pub async fn read_published(
        &self,
        mut wanted: Vec<PageRange>,
        whole: PageRange,
        out: &mut [u8],
    ) -> Vec<PageRange> {
        let (shared, mut runs, mut pins) = (self.shared(), Runs::new(), Vec::new());
        wanted.retain(|pages| {
            let (found, pinned, is_staged) = shared.look_up(self.id, *pages);
            pins.push(pinned);
            let log = shared.log.borrow();
            let is_clean = |at| log.chunk(log.place_of(at).0).dirty == 0;
            let is_published = !is_staged
                && found
                    .iter()
                    .all(|(_, it)| matches!(it, Found::Log(at) if is_clean(*at)));
            runs.extend(found.into_iter().filter(|_| is_published));
            is_published
        });
        let read = async |run, found: &Found, into: &mut [u8]| {
            let read = shared.read_found(run, found, into, Reading::ForClient);
            read.await.map(|_| Vec::new())
        };
        let read = shared.read_runs(whole, &runs, out, read).await;
        drop(pins);
        read.map(|_| wanted).unwrap_or_default()
    }

    /// Locates the pages. The positions stay valid while the returned guard lives.
    async fn find(&self, pages: PageRange) -> Result<(Runs, impl Sized), CacheError> {
        let shared = self.shared();
        shared.log.borrow_mut().contention.asked(self.id);
        let (runs, pins, staged) = shared.look_up(self.id, pages);
        if staged {
            // Do not repeat the lookup: with a concurrent writer, it could find newer staged pages every time.
            shared.all_committed().await?;
        }
        Ok((runs, pins))
    }

    pub(super) async fn read_run(
        &self,
        run: PageRange,
        found: &Found,
        into: &mut [u8],
    ) -> Result<Vec<Missing>, CacheError> {
        let shared = self.shared();
        let read = shared.read_found(run, found, into, Reading::ForClient);
        match (read.await, found) {
            (Err(error), Found::Log(at)) if is_decay(&error) && run.pages() > 1 => {
                Box::pin(self.read_apart(run, *at, into)).await
            }
            (read, _) => Ok(Vec::from_iter(self.or_of_the_store(run, read)?)),
        }
    }

    /// Reads page by page, so that corrupt published pages can come from the store even if a neighbour is unpublished.
    async fn read_apart(
        &self,
        run: PageRange,
        at: Position,
        into: &mut [u8],
    ) -> Result<Vec<Missing>, CacheError> {
        let mut missing = Vec::new();
        let page_bytes = usize::try_from(PAGE_BYTES).expect("4096");
        for (number, into) in (0..).zip(into.chunks_mut(page_bytes)) {
            let start = run.start.0 + number;
            let read = self.shared().read_log(Position(at.0 + number), into).await;
            let page = PageRange::new(start, start + 1);
            missing.extend(self.or_of_the_store(page, read.map(|()| None))?);
        }
        Ok(missing)
    }

    /// Converts a read result to the pages still missing. Corrupt published pages count as missing, because the store
    /// has the same data.
    fn or_of_the_store(
        &self,
        pages: PageRange,
        read: Result<Option<Vec<Patch>>, CacheError>,
    ) -> Result<Option<Missing>, CacheError> {
        let patches = match read {
            Err(error) if is_decay(&error) && self.is_clean(pages) => {
                self.say_decay(pages);
                Some(Vec::new())
            }
            other => other?,
        };
        Ok(patches.map(|patches| Missing { pages, patches }))
    }

    /// Counts a corrupt read. Warns only at powers of two, because a failing disk is read repeatedly.
    fn say_decay(&self, pages: PageRange) {
        let mut log = self.shared().log.borrow_mut();
        let Some(volume) = log.volumes.get_mut(&self.id) else {
            return;
        };
        volume.counts.decayed_reads += 1;
        let times = volume.counts.decayed_reads;
        if times.is_power_of_two() {
            tracing::warn!(volume = %self.id, %pages, times, "damaged clean pages in the cache log; reading them from the store");
        }
    }

    /// No unpublished record touches these pages.
    fn is_clean(&self, pages: PageRange) -> bool {
        let log = self.shared().log.borrow();
        let Some(volume) = log.volumes.get(&self.id) else {
            return false;
        };
        let mut unpublished = volume
            .dirty
            .iter()
            .filter(|record| record.seq > volume.state.published);
        volume.damage.is_none()
            && !unpublished.any(|record| record.what().pages().overlap(pages).is_some())
    }

    /// The status of `pages`, as runs in address order.
    pub fn known(&self, pages: PageRange) -> Vec<(PageRange, Known)> {
        let log = self.shared().log.borrow();
        let Some(volume) = log.volumes.get(&self.id) else {
            return vec![(pages, Known::Absent)];
        };
        let runs = volume.index.lookup(pages, volume.state.published);
        let kind = |found: &Found| match found {
            Found::Log(_) | Found::Overlaid { .. } => Known::Data,
            Found::Zero => Known::Zero,
            Found::Absent => Known::Absent,
        };
        runs.iter()
            .map(|(run, found)| (*run, kind(found)))
            .collect()
    }

    /// Marks all writes up to `cut` as clean after its root was published. Call this right after installing the root's
    /// map, with no await in between.
    pub fn published(&self, cut: Seq, nonce: Id) {
        {
            let mut log = self.shared().log.borrow_mut();
            let Some(volume) = log.volumes.get_mut(&self.id) else {
                return;
            };
            assert!(
                cut <= volume.last,
                "published {cut} beyond the last write {}",
                volume.last
            );
            let state = &mut volume.state;
            state.published = state.published.max(cut);
            state.nonce = nonce;
            // Keep later intents: a publish from a process that has since been killed may still land.
            let until = state.intents.iter().position(|it| it.nonce == nonce);
            let over = until.map_or(state.intents.len(), |at| at + 1);
            state.intents.drain(..over);
        }
        self.keep_state();
        self.shared().sweep(self.id);
    }

    /// The volume's bytes in the log, published or not. Excludes fills, which belong to no volume.
    pub fn cached_bytes(&self) -> u64 {
        let log = self.shared().log.borrow();
        let volume = log.volumes.get(&self.id);
        volume.map_or(0, |volume| volume.index.pages() * PAGE_BYTES)
    }

    /// The first aligned 2 MiB range that starts at or after `from` and has a page in the log.
    pub fn next_cached_region(&self, from: PageNo) -> Option<PageRange> {
        let log = self.shared().log.borrow();
        log.volumes.get(&self.id)?.index.next_region(from)
    }

    /// The volume page that an unpublished record stores at this log offset, as reported by [`CacheError::Damaged`].
    pub fn unpublished_at(&self, byte: u64) -> Option<PageNo> {
        let at = byte / PAGE_BYTES;
        let log = self.shared().log.borrow();
        let mut dirty = log.volumes.get(&self.id)?.dirty.iter().rev();
        dirty.find_map(|record| match record.what() {
            Written::Pages { pages, at: first } => {
                let place = at.checked_sub(first.0)?;
                (place < pages.pages()).then(|| PageNo(pages.start.0 + place))
            }
            Written::Sectors { page, overlay } => (overlay.at.0 == at).then_some(page),
            Written::Zeros { .. } => None,
        })
    }

    /// Ends the local epoch after another node has owned the volume, so that none of this log's publishes can still
    /// land. Durable when it returns. Does nothing if the epoch is no longer `seen` or writes are unpublished: a client
    /// may have opened the volume meanwhile.
    pub async fn passed_on(&self, seen: Epoch) -> Result<(), CacheError> {
        {
            let mut log = self.shared().log.borrow_mut();
            let volume = log.volumes.get_mut(&self.id);
            let same = |it: &&mut Volume| it.state.epoch == seen && it.last <= it.state.published;
            let Some(volume) = volume.filter(same) else {
                return Ok(());
            };
            volume.state.intents.clear();
        }
        self.detached().await
    }

    /// Records that ownership was released, so that a restart does not resume this epoch (rule 14).
    pub async fn detached(&self) -> Result<(), CacheError> {
        let shared = self.shared();
        shared.room_for_state().await?;
        let lsn = {
            let mut log = shared.log.borrow_mut();
            let Some(volume) = log.volumes.get_mut(&self.id) else {
                return Ok(());
            };
            volume.state.attached = false;
            log.append_state(self.id)
        };
        // The volume's unpublished bytes no longer throttle other volumes.
        shared.dirty_freed.notify_waiters();
        shared.flush_to(lsn).await
    }

    /// The volume grew; durable with the next state record.
    pub fn resized(&self, size_bytes: u64) {
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.state.size_bytes = size_bytes;
        }
        self.keep_state();
    }

    /// Appends a state record in the background. Losing it costs only a store request, because the intent is durable.
    fn keep_state(&self) {
        let (shared, id) = (Rc::clone(&self.cache.shared), self.id);
        self.shared().world.spawn(async move {
            if shared.room_for_state().await.is_ok() {
                let known = shared.log.borrow().volumes.contains_key(&id);
                if known {
                    shared.log.borrow_mut().append_state(id);
                    shared.commit_wanted.notify_one();
                }
            }
        });
    }

    /// The state of the volume, as for [`Cache::volumes`]; none once it is dropped from the log.
    pub fn state(&self) -> Option<LocalVolume> {
        let now = self.shared().world.now();
        let log = self.shared().log.borrow();
        log.volumes.get(&self.id).map(|volume| local(volume, now))
    }

    /// How long the oldest unpublished write has waited.
    pub fn dirty_age(&self) -> Duration {
        let shared = self.shared();
        let log = shared.log.borrow();
        let volume = log.volumes.get(&self.id);
        volume.map_or(Duration::ZERO, |volume| {
            dirty_age(volume, shared.world.now())
        })
    }

    /// Waits until the volume has an unpublished write.
    pub async fn wait_dirty(&self) {
        let dirtied = {
            let log = self.shared().log.borrow();
            log.volumes.get(&self.id).map(|v| Rc::clone(&v.dirtied))
        };
        // A volume that is dropped from the log never becomes dirty.
        let Some(dirtied) = dirtied else {
            return std::future::pending().await;
        };
        loop {
            // Register before checking, so that a write in between is not missed.
            let next = dirtied.notified();
            let state = self.state();
            if state.is_some_and(|state| state.last > state.published) {
                return;
            }
            next.await;
        }
    }

    /// Returns once [`CacheVolume::pressed`].
    pub async fn wait_pressed(&self) {
        let own = self
            .shared()
            .log
            .borrow()
            .volumes
            .get(&self.id)
            .map(|it| Rc::clone(&it.dirtied))
            .unwrap_or_default();
        while !self.pressed() {
            world::race::race(self.shared().dirty_grown.notified(), own.notified()).await;
        }
    }

    /// Wakes this volume's sync, and the others only if the pressure concerns them. There may be thousands.
    fn signal_pressure(&self) {
        if self.shared().is_pressed() {
            self.shared().dirty_grown.notify_waiters();
        } else if let Some(volume) = self.shared().log.borrow().volumes.get(&self.id) {
            volume.dirtied.notify_waiters();
        }
    }

    /// Records that another epoch exists. Waiting and later writes fail with [`CacheError::Fenced`] until the next
    /// attach, because no publish will free space for them.
    pub fn fence(&self) {
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.fenced = true;
        }
        self.shared().dirty_freed.notify_waiters();
        self.shared().space_freed.notify_waiters();
        // Queued writers wake one by one, as each predecessor fails.
    }

    /// Accepts writes again after [`Self::fence`]: this node still owns the epoch, and its root was only briefly
    /// missing.
    pub fn unfence(&self) {
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.fenced = false;
        }
    }

    fn is_fenced(&self) -> bool {
        let log = self.shared().log.borrow();
        log.volumes.get(&self.id).is_none_or(|volume| volume.fenced)
    }

    /// Whether to sync now: dirty bytes exceed half of a limit, or a writer is waiting for a publish. A writer that
    /// waits only for the disk does not count, because a sync would take CPU time from it.
    pub fn pressed(&self) -> bool {
        let shared = self.shared();
        let log = shared.log.borrow();
        let own = log
            .volumes
            .get(&self.id)
            .map_or(0, |volume| volume.dirty_bytes);
        own > 0
            && (dirty_budget::pressed(own, shared.config.volume_dirty_bytes_max)
                || shared.is_pressed())
    }
}

/// Whether the device returned corrupt data or an I/O error.
fn is_decay(error: &CacheError) -> bool {
    matches!(error, CacheError::Damaged { .. }) || is_unreadable(error)
}
