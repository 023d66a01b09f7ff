//! The fill cache: immutable frames from the store. Keys are (object, frame), never LBAs, so entries need no
//! invalidation and all forks of an image share them. Best effort: a lost entry costs one fetch.
//!
//! Fills have their own chunks and are written directly to the file, one batch per write. A partial frame is cached
//! under a frame number that encodes its page range ([`FillKey::part`]). [`super::fill_reads`] is the read path.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use world::disk::LONG_WRITE_BYTES_MIN;
use world::sync::{Semaphore, SemaphorePermit, oneshot};
use world::{Buf, File, Loan, World};

use crate::PAGE_BYTES;
use crate::cache::shared::Pins;
use crate::cache::siblings::Sibling;
use crate::cache::{Cache, FillKey, Shared};
use crate::format::chunk::{ChunkKind, FooterBuilder, footer_cost};
use crate::format::codec::page_crc;
use crate::format::record::{
    BATCH_HEAD_BYTES, BatchHead, PAGE, RECORD_PAGES_MAX, Record, seal_batch,
};
use crate::index::Position;
use crate::index::fills::FillAt;
use crate::log::{ChunkNo, ChunkState, Log, Open};

/// Poll interval for space. It is short because space takes one disk flush and read-ahead holds its slot meanwhile.
const ROOM_PAUSE: Duration = Duration::from_millis(2);
/// Maximum concurrent short writes.
const SHORT_WRITES_MAX: usize = 32;

/// How frames are written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Up to the largest frame size, many at a time.
    Short,
    /// Up to one huge page, one at a time.
    Long,
    /// Like `Long`, for pages that leave this shard's log. They go to other shards, because its writes evict fills too.
    Spill,
    /// Like `Short`, for the copier. The frames replace their cached versions.
    Copy,
}

impl Way {
    /// Maximum size of one write, excluding its header.
    fn bytes_max(self) -> usize {
        match self {
            Self::Short | Self::Copy => 128 << 10,
            Self::Long | Self::Spill => (2 << 20) - PAGE,
        }
    }
}

/// Limits concurrent fill writes, so that client I/O does not queue behind them.
#[derive(Debug)]
pub(crate) struct Filling {
    short: Semaphore,
    long: Semaphore,
}

impl Filling {
    pub(crate) fn new() -> Self {
        Self {
            short: Semaphore::new(SHORT_WRITES_MAX),
            long: Semaphore::new(1),
        }
    }

    async fn turn(&self, way: Way) -> Option<SemaphorePermit<'_>> {
        let turns = match way {
            Way::Short | Way::Copy => &self.short,
            Way::Long | Way::Spill => &self.long,
        };
        turns.acquire().await.ok()
    }
}

impl Log {
    /// How many of the first frames fit into the chunk as one batch.
    fn fitting_fills(&self, open: &Open, frames: &[(FillKey, Bytes)]) -> usize {
        let (mut used, mut end) = (BATCH_HEAD_BYTES, open.next_page + 1);
        let fitting = frames.iter().take_while(|(_, data)| {
            used += Record::fill_len(data.len() / PAGE);
            end += u32::from(pages_of(data));
            used <= PAGE && end + open.footer.pages_with(footer_cost(used)) <= self.chunk_pages
        });
        fitting.count()
    }
}

impl<W: World> Cache<W> {
    /// Caches a decoded frame (a multiple of 4 KiB, at most 1 MiB). Drops it if no chunk is available.
    pub async fn fill(&self, key: FillKey, data: &Bytes) {
        let (shared, frames) = (&self.shared, [(key, data.clone())]);
        let home = shared.sibling(shared.home_of(key, Way::Short));
        shared.fill_step(home, &frames, Way::Short).await;
    }

    /// Like [`Cache::fill`] for each frame, but waits for space until `patience` is used up or `gives_up` returns true.
    /// Returns whether all frames are cached.
    pub async fn fill_within(
        &self,
        frames: &[(FillKey, Bytes)],
        patience: &mut Duration,
        gives_up: impl Fn() -> bool,
    ) -> bool {
        self.shared
            .fill_all(frames, Way::Short, patience, gives_up)
            .await;
        frames.iter().all(|(key, _)| self.keeps(*key))
    }

    /// Caches many frames with few long writes. Does not wait for space while a writer needs it.
    pub async fn fill_together(&self, frames: &[(FillKey, Bytes)], mut patience: Duration) {
        let gives_up = || self.shared.writers_waiting.get() > 0;
        self.shared
            .fill_all(frames, Way::Long, &mut patience, gives_up)
            .await;
    }

    /// Like [`Cache::fill_together`], for the pages of [`Cache::next_spill`].
    pub async fn fill_spilled(&self, frames: &[(FillKey, Bytes)], mut patience: Duration) {
        self.shared
            .fill_all(frames, Way::Spill, &mut patience, || false)
            .await;
    }
}

impl<W: World> Shared<W> {
    /// Caches each frame in its home shard.
    async fn fill_all(
        self: &Rc<Self>,
        frames: &[(FillKey, Bytes)],
        way: Way,
        patience: &mut Duration,
        gives_up: impl Fn() -> bool,
    ) {
        let mut by_home: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for frame in frames {
            let home = self.home_of(frame.0, way);
            by_home.entry(home).or_default().push(frame.clone());
        }
        for (home, frames) in by_home {
            let wait = (&mut *patience, &gives_up);
            self.fill_in(self.sibling(home), &frames, way, wait).await;
        }
    }

    /// Caches frames in a sibling's log, or else in this one. Waits for space until the patience is used up or the
    /// function returns true. Returns the number of frames consumed.
    pub(in crate::cache) async fn fill_in(
        self: &Rc<Self>,
        home: Option<&Sibling<W>>,
        frames: &[(FillKey, Bytes)],
        way: Way,
        (patience, gives_up): (&mut Duration, impl Fn() -> bool),
    ) -> usize {
        let mut done = 0;
        while done < frames.len() {
            // Without direct I/O a write never yields, so a series of them would block clients for milliseconds.
            self.world.yield_now().await;
            match self.fill_step(home, &frames[done..], way).await {
                0 if patience.is_zero() || gives_up() => break,
                0 => {
                    *patience = patience.saturating_sub(ROOM_PAUSE);
                    self.world.sleep(ROOM_PAUSE).await;
                }
                count => {
                    let written = frames[done..done + count].iter();
                    let pages = written.map(|(_, data)| (data.len() / PAGE) as u64).sum();
                    if way != Way::Copy
                        && home.is_none()
                        && let Some(until) = self.paced_until(None, pages)
                    {
                        self.world.sleep_until(until).await;
                    }
                    done += count;
                }
            }
        }
        done
    }

    /// Like [`Self::fill_some`], in the home's log unless that has stopped.
    async fn fill_step(
        self: &Rc<Self>,
        home: Option<&Sibling<W>>,
        frames: &[(FillKey, Bytes)],
        way: Way,
    ) -> usize {
        if let Some(home) = home
            && let Some(count) = Box::pin(home.fill(frames, way)).await
        {
            return count;
        }
        self.fill_some(frames, way).await
    }

    /// Writes as many leading frames as fit in one chunk and buffer. Returns the number consumed, which is zero only if
    /// space is lacking. Failed writes count as consumed, because each retry would use more space.
    async fn fill_some(self: &Rc<Self>, frames: &[(FillKey, Bytes)], way: Way) -> usize {
        let replaces = way == Way::Copy;
        // The index of a boot object may be longer than any frame.
        let is_longer = frames[0].1.len() > Way::Short.bytes_max();
        let way = if is_longer { Way::Long } else { way };
        let _turn = self.filling.turn(way).await;
        let mut bytes = 0;
        let wanted = frames.iter().take_while(|frame| {
            bytes += frame.1.len();
            bytes <= way.bytes_max() && (self.wants(frame) || replaces && !self.is_over())
        });
        let frames = &frames[..wanted.count()];
        if frames.is_empty() {
            return 1;
        }
        if !replaces && self.must_defer_fills() {
            return 0;
        }
        let Some(count) = self.room_for_fills(frames) else {
            self.space_wanted.notify_one();
            return 0;
        };
        let (frames, mut end) = (&frames[..count], PAGE);
        let loans = frames.iter().map(|(_, data)| {
            end += data.len();
            Loan {
                at: end - data.len(),
                bytes: data.clone(),
                whole_bytes: data.len(),
            }
        });
        let loans: Vec<Loan> = loans.collect();
        let mut buf = self.fill_buffer(end);
        let (chunk, page) = self.place_fills(frames, &mut buf[..PAGE]);
        let pins = Pins::of(self, chunk);
        let first = self.log.borrow().position(chunk, page).0;
        let at = first * PAGE_BYTES;
        // A write outlives its future. In a task, it keeps the chunk from being reused even if the caller gives up.
        let (file, (sender, receiver)) = (self.file.clone(), oneshot::channel());
        self.world.spawn(async move {
            let outcome = file.write_lent_at(at, buf, &loans).await;
            let _unless_given_up = sender.send((outcome, loans, pins));
        });
        let Ok(((buf, written), loans, _pins)) = receiver.await else {
            return count;
        };
        let spare = self.spare_fill.take();
        self.spare_fill
            .set(std::cmp::max_by_key(spare, buf, Buf::capacity));
        let log = self.log.borrow();
        // Do not index frames in a chunk under eviction: its entries were already removed, and its space will be
        // reused.
        if written.is_ok() && log.chunk(chunk).state != ChunkState::Evicting {
            for ((key, data), loan) in frames.iter().zip(&loans) {
                let at = Position(first + (loan.at / PAGE) as u64);
                let pages = pages_of(data);
                if let Some(old) = log.fills.get(*key).filter(|_| replaces) {
                    log.fills.remove(*key, old.at);
                }
                log.insert_fill(*key, FillAt { at, pages });
            }
        }
        loans.len()
    }

    fn wants(&self, (key, data): &(FillKey, Bytes)) -> bool {
        let pages = (data.len() / PAGE) as u64;
        let is_frame = data.len().is_multiple_of(PAGE) && (1..=RECORD_PAGES_MAX).contains(&pages);
        is_frame && !self.is_over() && self.search(*key, |_, it| it.get(*key)).is_none()
    }

    fn fill_buffer(&self, len: usize) -> Buf {
        let mut buf = self.spare_fill.take();
        if buf.capacity() < len {
            buf = match len {
                LONG_WRITE_BYTES_MIN.. => Buf::contiguous(PAGE + Way::Long.bytes_max()),
                _ => Buf::zeroed(len),
            };
        }
        buf.set_len(len);
        buf
    }

    /// How many leading frames fit in the open chunk. Opens the next chunk if needed.
    fn room_for_fills(&self, frames: &[(FillKey, Bytes)]) -> Option<usize> {
        let mut log = self.log.borrow_mut();
        let mut open = self.open_fills.borrow_mut();
        if open
            .as_ref()
            .is_none_or(|open| log.fitting_fills(open, &frames[..1]) == 0)
        {
            let next = log.ready_fills.take()?;
            self.space_wanted.notify_one();
            if let Some(full) = open.take() {
                self.seal_fills(full);
            }
            let age = log.next_age;
            log.next_age += 1;
            assert_eq!(log.chunk(next).kind, ChunkKind::Fills);
            log.chunks.change(next, |it| {
                (it.state, it.age, it.written) = (ChunkState::Open, age, u32::MAX);
            });
            *open = Some(Open {
                chunk: next,
                next_page: 1,
                footer: FooterBuilder::default(),
            });
        }
        Some(log.fitting_fills(open.as_ref()?, frames)).filter(|count| *count > 0)
    }

    /// Allocates pages in the open chunk and builds the batch header. The frames must fit. Returns the header's
    /// position.
    fn place_fills(&self, frames: &[(FillKey, Bytes)], header: &mut [u8]) -> (ChunkNo, u32) {
        let (mut log, mut open) = (self.log.borrow_mut(), self.open_fills.borrow_mut());
        let open = open.as_mut().expect("room was made");
        let (chunk, page) = (log.chunk_mut(open.chunk), open.next_page);
        let (mut descriptors, mut data_pages) = (Vec::new(), 0);
        for (key, data) in frames {
            let crcs = data
                .as_chunks::<PAGE>()
                .0
                .iter()
                .map(|page| page_crc(page))
                .collect();
            let record = Record::Fill { key: *key, crcs };
            record.encode(&mut descriptors);
            chunk.set_crcs(page + 1 + data_pages, record.crcs());
            data_pages += u32::from(pages_of(data));
        }
        open.next_page += 1 + data_pages;
        let used = BATCH_HEAD_BYTES + descriptors.len();
        header[BATCH_HEAD_BYTES..used].copy_from_slice(&descriptors);
        open.footer.add(u64::from(page), page, &descriptors);
        let head = BatchHead {
            lsn: u64::from(page),
            durable_lsn: 0,
            data_pages,
        };
        seal_batch(header, used, head, chunk.life);
        (open.chunk, page)
    }

    /// Queues a full chunk for sealing. The footer need not wait for the data: pages lost in a power failure fail their
    /// checksums and are fetched again.
    fn seal_fills(&self, full: Open) {
        let queue = &mut self.sealing_fills.borrow_mut();
        queue.push_back(full);
        self.seal_wanted.notify_one();
    }
}

fn pages_of(frame: &[u8]) -> u16 {
    u16::try_from(frame.len() / PAGE).expect("a frame that is wanted")
}
