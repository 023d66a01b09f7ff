//! One volume of the cache: writes, reads, its state.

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

    /// Appends a write and returns its seq once it, and all before it, outlive the process.
    /// Waits while the dirty bound is reached (rule 10); never fails because the store is slow.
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
        // No await from here to the end of the append: all pieces of a write are in one cut or none.
        let appended = {
            let mut log = self.shared().log.borrow_mut();
            let now = log.moment(self.shared().world.now());
            log.append_write(self.id, at, &data, now)
        };
        observe(appended.seq, &data);
        drop((turn, data));
        self.commit(appended).await
    }

    /// Appends "these bytes are zero": O(1) in the length. For TRIM and WRITE_ZEROES.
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
                // In order of address, as a cut expects it of the pieces of one write.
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

    /// Waits for those who came before, for the dirty budget, for room in the log, and in company for its own volume. When it
    /// returns, an append of so many pages succeeds without waiting, if nothing is awaited before
    /// it. The turn is kept until after the append: writes take effect in the order in which they
    /// were first polled, so that a stalled one never lands on top of its own repetition.
    async fn admit(&self, pages: u64) -> Result<WritePermit, CacheError> {
        let shared = self.shared();
        shared.is_closed.set(false);
        let turn = self.take_turn()?;
        let mut delayed = false;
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
                    shared.dirty_grown.notify_waiters();
                    shared.world.sleep(delay).await;
                    continue;
                }
                _ if turn.waits().await => {
                    // Delays overlap. One that began only now would be added to those of all before it.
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
            shared.counters.borrow_mut().throttled += 1;
            if let Some(volume) = shared.log.borrow_mut().volumes.get_mut(&self.id) {
                volume.counts.throttled += 1;
                volume.counts.throttled_for += shared.world.now() - since;
            }
        }
        if shared.is_low() {
            shared.space_wanted.notify_one();
        }
        Ok(turn)
    }

    fn take_turn(&self) -> Result<WritePermit, CacheError> {
        self.shared().check()?;
        let mut log = self.shared().log.borrow_mut();
        log.contention.asked(self.id);
        let volume = log.volumes.get(&self.id).ok_or(CacheError::Fenced)?;
        Ok(volume.turns.take())
    }

    /// Counts a write that is appended next, or says which batch the kernel must have first.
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
                    // Nobody would wake one who waits for nothing.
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
            shared.dirty_grown.notify_waiters();
        }
        shared.reached(&shared.committed, appended.lsn).await?;
        Ok(appended.seq)
    }

    /// What happened to it since the start.
    pub fn counts(&self) -> VolumeCounts {
        let log = self.shared().log.borrow();
        let volume = log.volumes.get(&self.id);
        volume.map(|volume| volume.counts).unwrap_or_default()
    }

    /// Reads whole pages into `out` (`pages.bytes()` long) as far as they are here; the rest is
    /// returned, in order of address. Nothing is read from the store.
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

    /// The same for a long read: the disk fills `out` itself, which is lost if the read is given up.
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

    /// Of some stretches within `whole`, in order, fills the parts of `out` for those whose newest bytes are here and published, and returns
    /// them. Which they are is decided before it first waits. Best effort: not those that lie near a record that is not published.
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

    /// Where these pages can be read, as long as the second is kept.
    async fn find(&self, pages: PageRange) -> Result<(Runs, impl Sized), CacheError> {
        let shared = self.shared();
        shared.log.borrow_mut().contention.asked(self.id);
        let (runs, pins, staged) = shared.look_up(self.id, pages);
        if staged {
            // No second look: beside a writer of these pages each would find newer ones on their way.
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

    /// Page by page: of those that are published the store has what the disk has lost, also where one beside them is not.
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

    /// What is missing after a read of the log. Of pages that are published the store holds the same bytes: decay of the SSD
    /// costs a fetch, not data.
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

    /// Says the first, second, fourth, eighth time that pages are damaged: a disk that decays is read
    /// again and again.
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

    /// What is known of the range, as runs in order that cover it.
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

    /// The root with this cut is published and its map is installed: all up to it is clean now.
    /// To be called in the same step that installs the map (no await between).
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
            // What was sent behind it may land still, from a process that was killed since.
            let until = state.intents.iter().position(|it| it.nonce == nonce);
            let over = until.map_or(state.intents.len(), |at| at + 1);
            state.intents.drain(..over);
        }
        self.keep_state();
        self.shared().sweep(self.id);
    }

    /// Bytes of it that the log holds, published or not. Frames that were fetched belong to no volume.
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

    /// The page that an unpublished record has at a byte of the log, as [`CacheError::Damaged`] names it.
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

    /// Somebody else has had the volume since, and this log has nothing of it that is not published: its epoch is over,
    /// and no publish of it can land any more. Durable when it returns. Nothing is done where the log has more of it by now
    /// than the caller saw: a client may have had it in between.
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

    /// Ownership was given up: a later start does not resume this epoch by itself (rule 14).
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
        // What it has unpublished does not count for the others any more.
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

    /// Writes the state down soon. Losing it costs nothing but a question to the store: the intent
    /// is durable already.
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

    /// Returns once something is unpublished.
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
            // Made before the look: a write between the two wakes it.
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
        loop {
            let next = self.shared().dirty_grown.notified();
            if self.pressed() {
                return;
            }
            next.await;
        }
    }

    /// Another epoch of the volume exists: writes that wait for room, and all later ones, fail with
    /// [`CacheError::Fenced`] until the next attach, for nothing will be published that could make
    /// room for them.
    pub fn fence(&self) {
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.fenced = true;
        }
        self.shared().dirty_freed.notify_waiters();
        self.shared().space_freed.notify_waiters();
        // Those who wait for their turn follow one by one, as each before them gives up.
    }

    /// The epoch that was given up for lost is held still: its root was gone for a moment alone. Writes are taken again.
    pub fn unfence(&self) {
        if let Some(volume) = self.shared().log.borrow_mut().volumes.get_mut(&self.id) {
            volume.fenced = false;
        }
    }

    fn is_fenced(&self) -> bool {
        let log = self.shared().log.borrow();
        log.volumes.get(&self.id).is_none_or(|volume| volume.fenced)
    }

    /// True once the dirty bytes are at half of a bound or more, or a writer waits for what only a publish
    /// gives: sync now. One that waits for the disk alone is no reason: the sync would take the processor from
    /// the very writes that it is to help.
    pub fn pressed(&self) -> bool {
        let shared = self.shared();
        let log = shared.log.borrow();
        let own = log
            .volumes
            .get(&self.id)
            .map_or(0, |volume| volume.dirty_bytes);
        own > 0
            && (shared.awaits_publish()
                || dirty_budget::pressed(own, shared.config.volume_dirty_bytes_max)
                || dirty_budget::pressed(log.dirty_bytes, shared.dirty_bytes_max()) && {
                    let (dirty, max) = shared.publishable(Look::Recent);
                    dirty_budget::pressed(dirty, max)
                })
    }
}

/// The device gives other bytes than were written, or none.
fn is_decay(error: &CacheError) -> bool {
    matches!(error, CacheError::Damaged { .. }) || is_unreadable(error)
}
