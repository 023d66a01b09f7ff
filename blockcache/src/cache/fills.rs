//! Kept frames: immutable pieces of the store, by (object, frame), never by LBA, so nothing has to be
//! invalidated and all forks of an image share them. Best effort: losing one costs a fetch.
//!
//! Fills have chunks of their own, written straight to the kernel; each frame is a batch by itself, also where several
//! go by one write. Where not all of a
//! frame is at hand, some pages of it are kept as if they were a frame, whose number says which ([`FillKey::part`]).

use std::ops::{Range, RangeInclusive};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use world::disk::LONG_WRITE_BYTES_MIN;
use world::sync::{Semaphore, SemaphorePermit};
use world::{Buf, File, Loan, World};

use super::shared::Pins;
use super::{Cache, FillKey, Shared};
use crate::PAGE_BYTES;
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
/// Of frames that are written together: one huge page.
const TOGETHER_BYTES_MAX: usize = 2 << 20;
/// Writes of one frame that may be under way.
const SINGLES_MAX: u32 = 256;

const _: () = assert!(PAGES_MAX as u64 <= RECORD_PAGES_MAX);

/// Whose turn it is to write fills. A write of several frames may be a long one, beside which no other may be.
#[derive(Debug)]
pub(super) struct Filling {
    turns: Semaphore,
    /// Passed by one write of several at a time, or each single frame would stand in line behind them all.
    gate: Semaphore,
}

impl Filling {
    pub(super) fn new() -> Self {
        Self {
            turns: Semaphore::new(SINGLES_MAX as usize),
            gate: Semaphore::new(1),
        }
    }

    async fn turn(&self, frames: usize) -> [Option<SemaphorePermit<'_>>; 2] {
        let (passed, turns) = match frames {
            ..=1 => (None, 1),
            _ => (self.gate.acquire().await.ok(), SINGLES_MAX),
        };
        [self.turns.acquire_many(turns).await.ok(), passed]
    }
}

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
    fn fits_fill(&self, open: &Open, (key, data): &(FillKey, Bytes)) -> bool {
        let crcs = data.chunks_exact(PAGE).map(|_| 0).collect();
        let used = BATCH_HEAD_BYTES + Record::Fill { key: *key, crcs }.encoded_len();
        let footer = open.footer.pages_with(footer_cost(used));
        open.next_page + 1 + pages_of(data) + footer <= self.chunk_pages
    }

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
        self.shared.fill_some(&[(key, data.clone())]).await;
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
        self.fill_all(&[(key, data.clone())], patience, gives_up)
            .await;
        self.keeps(key)
    }

    /// The same of several, by as few writes as can be. Those are long ones, and leave nothing in memory: for frames that are
    /// not read again soon. So they wait for no room that a writer waits for. To be awaited to its end: a long write that is given
    /// up goes on, and nothing would keep its chunk from being used again meanwhile.
    pub async fn fill_together(&self, frames: &[(FillKey, Bytes)], mut patience: Duration) {
        let gives_up = || self.shared.writers_waiting.get() > 0;
        self.fill_all(frames, &mut patience, gives_up).await;
    }

    async fn fill_all(
        &self,
        mut frames: &[(FillKey, Bytes)],
        patience: &mut Duration,
        gives_up: impl Fn() -> bool,
    ) {
        // A frame goes into the page cache without waiting: many in a row would keep clients out for milliseconds.
        self.shared.world.yield_now().await;
        while !frames.is_empty() {
            match self.shared.fill_some(frames).await {
                0 if patience.is_zero() || gives_up() => return,
                0 => {
                    *patience = patience.saturating_sub(ROOM_PAUSE);
                    self.shared.world.sleep(ROOM_PAUSE).await;
                }
                done => frames = &frames[done..],
            }
        }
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
        let (found, at, chunk) = {
            let mut log = self.shared.log.borrow_mut();
            log.rhythm.read();
            let Some((found, at)) = log.find_fill(key, &pages) else {
                return false;
            };
            (found, at, log.place_of(at).0)
        };
        let pins = Pins::of(&self.shared, chunk);
        self.shared.expect_read(at, pages.len() as u64);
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
    /// Writes the first frames, as many as lie in one chunk and one buffer. Returns how many are done with, which is none for want of
    /// room alone: one that the disk refused would take another place with each try.
    async fn fill_some(self: &Rc<Self>, frames: &[(FillKey, Bytes)]) -> usize {
        let _turn = self.filling.turn(frames.len()).await;
        let wanted = frames.iter().take_while(|it| self.wants(it));
        let lens = wanted.scan(0, |len, (_, data)| {
            *len += PAGE + data.len();
            (*len <= TOGETHER_BYTES_MAX).then_some(*len)
        });
        let Some((last, len)) = lens.enumerate().last() else {
            return 1;
        };
        let Some((chunk, page)) = self.room_for_fill(&frames[0]) else {
            self.space_wanted.notify_one();
            return 0;
        };
        let _pins = Pins::of(self, chunk);
        let (mut buf, mut loans, mut end) = (self.fill_buffer(len), Vec::new(), 0);
        for frame @ (_, data) in &frames[..=last] {
            if !self.place_fill(frame, &mut buf[end..end + PAGE]) {
                break;
            }
            loans.push(Loan {
                at: end + PAGE,
                bytes: data.clone(),
                whole_bytes: data.len(),
            });
            end += PAGE + data.len();
        }
        buf.set_len(end);
        let first = self.log.borrow().position(chunk, page).0;
        let at = first * PAGE_BYTES;
        let (buf, written) = self.file.write_lent_at(at, buf, &loans).await;
        let spare = self.spare_fill.take();
        self.spare_fill
            .set(std::cmp::max_by_key(spare, buf, Buf::capacity));
        let mut log = self.log.borrow_mut();
        if log.company.has_neighbours() {
            self.file.write_behind(at..at + end as u64);
        }
        // A chunk that is being evicted has forgotten its frames already, these were not among
        // them, and soon its space holds something else.
        if written.is_ok() && log.chunk(chunk).state != ChunkState::Evicting {
            for ((key, data), loan) in frames.iter().zip(&loans) {
                let at = Position(first + (loan.at / PAGE) as u64);
                let pages = pages_of(data);
                log.fills.insert(*key, FillAt { at, pages });
            }
        }
        loans.len()
    }

    fn wants(&self, (key, data): &(FillKey, Bytes)) -> bool {
        let pages = (data.len() / PAGE) as u64;
        let is_frame = data.len().is_multiple_of(PAGE) && (1..=RECORD_PAGES_MAX).contains(&pages);
        is_frame && !self.is_over() && !self.log.borrow().fills.contains_key(key)
    }

    fn fill_buffer(&self, len: usize) -> Buf {
        let mut buf = self.spare_fill.take();
        if buf.capacity() < len {
            buf = match len {
                LONG_WRITE_BYTES_MIN.. => Buf::contiguous(TOGETHER_BYTES_MAX),
                _ => Buf::zeroed(len),
            };
        }
        buf.set_len(len);
        buf
    }

    /// Where this frame goes, in the next chunk if need be.
    fn room_for_fill(&self, frame: &(FillKey, Bytes)) -> Option<(ChunkNo, u32)> {
        let mut log = self.log.borrow_mut();
        log.rhythm.read();
        let mut open = self.open_fills.borrow_mut();
        if !open.as_ref().is_some_and(|open| log.fits_fill(open, frame)) {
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
        let open = open.as_ref().filter(|open| log.fits_fill(open, frame))?;
        Some((open.chunk, open.next_page))
    }

    /// Gives a frame the next pages of the open chunk, and builds the header of its batch; false if it does not fit there.
    fn place_fill(&self, frame @ (key, data): &(FillKey, Bytes), header: &mut [u8]) -> bool {
        let (mut log, mut open) = (self.log.borrow_mut(), self.open_fills.borrow_mut());
        let Some(open) = open.as_mut().filter(|open| log.fits_fill(open, frame)) else {
            return false;
        };
        let (page, pages) = (open.next_page, pages_of(data));
        open.next_page += 1 + pages;
        let crcs = data.chunks_exact(PAGE).map(page_crc).collect();
        let record = Record::Fill { key: *key, crcs };
        let mut descriptor = Vec::new();
        record.encode(&mut descriptor);
        let used = BATCH_HEAD_BYTES + descriptor.len();
        header[BATCH_HEAD_BYTES..used].copy_from_slice(&descriptor);
        open.footer.add(u64::from(page), page, &descriptor);
        let head = BatchHead {
            lsn: u64::from(page),
            durable_lsn: 0,
            data_pages: pages,
        };
        let chunk = log.chunk_mut(open.chunk);
        seal_batch(header, used, head, chunk.life);
        chunk.set_crcs(page + 1, record.crcs());
        true
    }

    /// Hands a full chunk to the sealer. Its footer needs no wait for its data: what a power cut
    /// takes fails its checksum and is fetched again.
    fn seal_fills(&self, full: Open) {
        let queue = &mut self.sealing_fills.borrow_mut();
        queue.push_back(full);
        self.seal_wanted.notify_one();
    }
}

fn pages_of(frame: &[u8]) -> u32 {
    u32::try_from(frame.len() / PAGE).expect("a frame that is wanted")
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
