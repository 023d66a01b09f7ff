//! Kept frames: immutable pieces of the store, by (object, frame), never by LBA, so nothing has to be
//! invalidated and all forks of an image share them. Best effort: losing one costs a fetch.
//!
//! Fills have chunks of their own, written straight to the kernel; each frame is a batch by itself. Where not all of a
//! frame is at hand, some pages of it are kept as if they were a frame, whose number says which ([`FillKey::part`]).

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use bytes::Bytes;
use world::{Buf, File, Loan, World};

use super::shared::Pins;
use super::{Cache, FillKey, Shared};
use crate::chunk::{ChunkKind, FooterBuilder, footer_cost};
use crate::codec::page_crc;
use crate::index::Position;
use crate::log::{ChunkNo, ChunkState, FillAt, Log, Open};
use crate::record::{BATCH_HEAD_BYTES, BatchHead, PAGE, RECORD_PAGES_MAX, Record, seal_batch};

/// The number of a part: this bit, the number of its frame, its first page, its last.
const PART: u32 = 1 << 31;
const PAGE_BITS: u32 = 5;
const PAGES_MAX: u32 = 1 << PAGE_BITS;
/// Frames of one object whose parts can be kept.
const PARTED_FRAMES_MAX: u32 = PART >> (2 * PAGE_BITS);
/// Room for fills is one flush of the disk away, and read-ahead keeps its turn meanwhile: so the pauses are short.
const ROOM_PAUSE: Duration = Duration::from_millis(2);

const _: () = assert!(PAGES_MAX as u64 <= RECORD_PAGES_MAX);

impl FillKey {
    /// The key of some pages of the frame. None: they are none, or too many, or the number of the frame is too large.
    pub fn part(self, pages: &Range<u32>) -> Option<Self> {
        let is_part = pages.start < pages.end && pages.end <= PAGES_MAX;
        (is_part && self.frame < PARTED_FRAMES_MAX).then(|| {
            let pages = pages.start << PAGE_BITS | (pages.end - 1);
            Self {
                frame: PART | self.frame << (2 * PAGE_BITS) | pages,
                ..self
            }
        })
    }

    /// The keys of all parts of the frame that begin no later than at this page.
    fn parts_from(self, start: u32) -> Option<RangeInclusive<Self>> {
        Some(self.part(&(0..1))?..=self.part(&(start..PAGES_MAX))?)
    }

    /// Of the key of a part: its pages.
    fn pages(self) -> Range<u32> {
        let low = PAGES_MAX - 1;
        (self.frame >> PAGE_BITS & low)..(self.frame & low) + 1
    }
}

impl Log {
    /// Where some pages of a frame lie, and under which key: that of the frame, or of a part that has them all.
    fn find_fill(&self, key: FillKey, pages: &Range<u32>) -> Option<(FillKey, Position)> {
        let at = |fill: &FillAt, skip: u32| Position(fill.at.0 + u64::from(skip));
        let whole = self.fills.get(&key);
        if let Some(fill) = whole.filter(|fill| pages.end <= fill.pages) {
            return Some((key, at(fill, pages.start)));
        }
        let parts = self.fills.range(key.parts_from(pages.start)?);
        let mut holding = parts.filter(|(part, _)| pages.end <= part.pages().end);
        let (part, fill) = holding.next()?;
        Some((*part, at(fill, pages.start - part.pages().start)))
    }
}

impl<W: World> Cache<W> {
    /// Keeps decoded frame bytes (a multiple of 4 KiB, at most 128 KiB) under (object, frame).
    /// Best effort: where no chunk is at hand, it is dropped.
    pub async fn fill(&self, key: FillKey, data: &Bytes) {
        self.fill_once(key, data).await;
    }

    /// Whether it was dropped for want of room alone. One that the disk refused would take another place with each try.
    async fn fill_once(&self, key: FillKey, data: &Bytes) -> bool {
        let shared = &self.shared;
        let pages = (data.len() / PAGE) as u64;
        if !data.len().is_multiple_of(PAGE) || pages == 0 || pages > RECORD_PAGES_MAX {
            return false;
        }
        if shared.failed.borrow().is_some() || shared.log.borrow().fills.contains_key(&key) {
            return false;
        }
        let Some((chunk, page, buf)) = shared.place_fill(key, data) else {
            shared.space_wanted.notify_one();
            return true;
        };
        let at = shared.log.borrow().byte_of(chunk, page);
        let frame = [Loan {
            at: PAGE,
            bytes: data.clone(),
        }];
        let (buf, written) = shared.file.write_lent_at(at, buf, &frame).await;
        shared.spare_fill.set(buf);
        let mut log = shared.log.borrow_mut();
        let entry = log.chunk_mut(chunk);
        entry.pins -= 1;
        // A chunk that is being evicted has forgotten its frames already, this one was not among
        // them, and soon its space holds something else.
        if written.is_ok() && entry.state != ChunkState::Evicting {
            let at = log.position(chunk, page + 1);
            let pages = u32::try_from(pages).expect("bounded above");
            log.fills.insert(key, FillAt { at, pages });
        }
        drop(log);
        shared.unpinned.notify_waiters();
        false
    }

    /// As [`Cache::fill`], but where no chunk is at hand it waits for one to be made: while there is `patience`, which that uses up, and
    /// until the caller `gives_up`. Whether the frame is here then.
    pub async fn fill_within(
        &self,
        key: FillKey,
        data: &Bytes,
        patience: &mut Duration,
        gives_up: impl Fn() -> bool,
    ) -> bool {
        // A frame goes into the page cache without waiting: many in a row would keep clients out for milliseconds.
        self.shared.world.yield_now().await;
        while self.fill_once(key, data).await && !patience.is_zero() && !gives_up() {
            *patience = patience.saturating_sub(ROOM_PAUSE);
            self.shared.world.sleep(ROOM_PAUSE).await;
        }
        self.keeps(key)
    }

    /// Whether a frame is here, as far as is known without reading it.
    pub fn keeps(&self, key: FillKey) -> bool {
        self.shared.log.borrow().fills.contains_key(&key)
    }

    /// The same of some pages of it.
    pub fn keeps_part(&self, key: FillKey, pages: &Range<u32>) -> bool {
        self.shared.log.borrow().find_fill(key, pages).is_some()
    }

    /// Copies pages `pages` (relative to the frame) of a kept frame into `out`; false if the frame
    /// is not here, or no longer what it was.
    pub async fn filled(&self, key: FillKey, pages: Range<u32>, out: &mut [u8]) -> bool {
        let (found, at, pins) = {
            let mut log = self.shared.log.borrow_mut();
            log.rhythm.read();
            let Some((found, at)) = log.find_fill(key, &pages) else {
                return false;
            };
            let (chunk, _) = log.place_of(at);
            log.chunk_mut(chunk).pins += 1;
            let pins = Pins {
                shared: std::rc::Rc::clone(&self.shared),
                chunks: smallvec::smallvec![chunk],
            };
            (found, at, pins)
        };
        let read = self.shared.read_log(at, out).await;
        drop(pins);
        if let Err(error) = read {
            tracing::warn!(%error, "dropping a damaged frame from the cache; it is fetched again");
            self.shared.log.borrow_mut().fills.remove(&found);
            return false;
        }
        true
    }
}

impl<W: World> Shared<W> {
    /// Finds a place for a frame and builds its batch, but for the data. The chunk is pinned until it is written.
    fn place_fill(&self, key: FillKey, data: &[u8]) -> Option<(ChunkNo, u32, Buf)> {
        // The checksums come once there is a place: who finds none asks again.
        let crcs = data.chunks_exact(PAGE).map(|_| 0).collect();
        let record = Record::Fill { key, crcs };
        let used = BATCH_HEAD_BYTES + record.encoded_len();
        let pages = u32::try_from(record.data_pages()).expect("bounded by the caller");
        let mut log = self.log.borrow_mut();
        log.rhythm.read();
        let chunk_pages = log.chunk_pages;
        let fits = |open: &Open| {
            open.next_page + 1 + pages + open.footer.pages_with(footer_cost(used)) <= chunk_pages
        };
        let mut open = self.open_fills.borrow_mut();
        if !open.as_ref().is_some_and(fits) {
            let next = log.ready_fills.take()?;
            self.space_wanted.notify_one();
            if let Some(full) = open.take() {
                self.seal_fills(full);
            }
            let age = log.next_age;
            log.next_age += 1;
            let chunk = log.chunk_mut(next);
            assert_eq!(chunk.kind, ChunkKind::Fills);
            (chunk.state, chunk.age, chunk.written) = (ChunkState::Open, age, u32::MAX);
            *open = Some(Open {
                chunk: next,
                next_page: 1,
                footer: FooterBuilder::default(),
            });
        }
        let place = open.as_mut().filter(|open| fits(open))?;
        let (chunk, page) = (place.chunk, place.next_page);
        place.next_page += 1 + pages;
        let crcs = data.chunks_exact(PAGE).map(page_crc).collect();
        let record = Record::Fill { key, crcs };
        let mut buf = self.spare_fill.take();
        if buf.capacity() < PAGE + data.len() {
            buf = Buf::zeroed(PAGE + data.len());
        }
        buf.set_len(PAGE + data.len());
        let mut descriptor = Vec::new();
        record.encode(&mut descriptor);
        buf[BATCH_HEAD_BYTES..used].copy_from_slice(&descriptor);
        place.footer.add(u64::from(page), page, &descriptor);
        let head = BatchHead {
            lsn: u64::from(page),
            durable_lsn: 0,
            data_pages: pages,
        };
        seal_batch(&mut buf, used, head, log.chunk(chunk).life);
        let Record::Fill { crcs, .. } = &record else {
            unreachable!("made above")
        };
        let entry = log.chunk_mut(chunk);
        entry.set_crcs(page + 1, crcs);
        entry.pins += 1;
        Some((chunk, page, buf))
    }

    /// Hands a full chunk to the sealer. Its footer needs no wait for its data: what a power cut
    /// takes fails its checksum and is fetched again.
    fn seal_fills(&self, full: Open) {
        let queue = &mut self.sealing_fills.borrow_mut();
        queue.push_back(full);
        self.seal_wanted.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Id;

    fn frame(number: u32) -> FillKey {
        FillKey {
            object: Id([1; 16]),
            frame: number,
        }
    }

    proptest! {
        #[test]
        fn a_part_is_found_by_the_pages_that_it_has_and_never_for_another_frame(
            number in 0..PARTED_FRAMES_MAX, other in 0..PARTED_FRAMES_MAX,
            (from, to) in (0..PAGES_MAX).prop_flat_map(|from| (Just(from), from + 1..=PAGES_MAX)),
            (start, end) in (0..PAGES_MAX).prop_flat_map(|start| (Just(start), start + 1..=PAGES_MAX)),
        ) {
            let part = frame(number).part(&(from..to)).expect("a part");
            prop_assert_eq!(part.pages(), from..to);
            prop_assert!(part.frame >= PART, "no frame has this number");
            let parts = frame(number).parts_from(start).expect("a frame");
            prop_assert_eq!(parts.contains(&part), from <= start);
            let parts = frame(other).parts_from(end - 1).expect("a frame");
            prop_assert!(number == other || !parts.contains(&part));
        }
    }

    #[test]
    fn what_is_no_part_has_no_key() {
        for (number, pages) in [
            (PARTED_FRAMES_MAX, 0..1),
            (0, 1..1),
            (0, 31..33),
            (PART, 0..1),
        ] {
            assert_eq!(frame(number).part(&pages), None, "{number} {pages:?}");
        }
    }
}
