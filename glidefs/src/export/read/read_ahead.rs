//! Prefetches data for sequential readers.
//!
//! Read-ahead has a few permits of its own, so it never delays a demand fetch. It pauses while writers wait for space,
//! when the cache is full or stopped, and after a store failure. It uses at most half of the evictable cache, to avoid
//! evicting its own data. Readers join its fetches only once they have started, and fetch anything else on demand.
//!
//! [`super::sequential`] sizes the window. Unpublished forks get no read-ahead.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, CacheVolume, Known, PAGE_BYTES, PageRange};
use futures_util::StreamExt;
use glidefs_volume::{FrameRef, Volume, VolumeError, in_place, together};
use world::{Instant, World};

use super::fetch_scheduler::FetchScheduler;
use super::frames::Frames;
use super::sequential::{SPLIT_PAGES_MIN, SequentialDetector};
use crate::export::meter::Meter;
use crate::export::prefetch::warm_up::half_of_room;

/// Concurrent requests per piece. Sequentially written data needs one or two.
const READS_MAX: usize = 16;

/// A piece that needs more requests than this was written at random.
const FRAGMENTED_REQUESTS: usize = 8;

/// The requests for such a piece grow to this size with frames that the reader needs later. They take hardly longer.
const REQUEST_BYTES: u64 = 256 << 10;

/// Those frames are at most this many lengths of the piece ahead, and at most `MAP_AHEAD_PAGES`.
const EXTENSION_PIECES: u64 = 64;
/// Pause after cache pressure or a store failure.
const REST: Duration = Duration::from_millis(500);
/// How far past a piece the map is prefetched when the window is large.
const MAP_AHEAD_PAGES: u64 = (32 << 20) / PAGE_BYTES;

/// The read-ahead of one export.
#[derive(Debug)]
pub(crate) struct ReadAhead<W: World> {
    world: W,
    cache: Cache<W>,
    /// None for a read-only export.
    local: Option<CacheVolume<W>>,
    frames: Rc<Frames<W>>,
    turns: Rc<FetchScheduler>,
    meter: Rc<Meter>,
    streams: RefCell<SequentialDetector>,
    is_running: Cell<bool>,
    rests_until: Cell<Instant>,
}

impl<W: World> ReadAhead<W> {
    pub(crate) fn new(parts: &crate::export::Parts<W>, frames: Rc<Frames<W>>) -> Rc<Self> {
        Rc::new(Self {
            world: parts.world.clone(),
            cache: parts.cache.clone(),
            local: parts.local.clone(),
            frames,
            turns: Rc::clone(&parts.turns),
            meter: Rc::clone(&parts.meter),
            streams: RefCell::default(),
            is_running: Cell::new(false),
            rests_until: Cell::default(),
        })
    }

    /// Records a client read. `end` is the export's size in pages. `misses` means that some pages were not in the log,
    /// so the following ones may not be either.
    pub(crate) fn follow(self: &Rc<Self>, read: PageRange, end: u64, misses: bool) {
        // The boot object covers exactly the files read at boot. A window would fetch at least as much again.
        if misses && self.frames.is_foreseen(read) && !self.streams.borrow().knows(read) {
            return;
        }
        self.streams.borrow_mut().follow(read);
        if !misses || self.is_running.get() || !self.streams.borrow().lacks(end) {
            return;
        }
        if self.world.now() < self.rests_until.get() {
            return;
        }
        self.is_running.set(true);
        let ahead = Rc::clone(self);
        self.world.spawn(async move {
            ahead.run(end).await;
            ahead.is_running.set(false);
        });
    }

    /// Fetches pieces, choosing each only after acquiring its permit so that the choice is current.
    async fn run(self: &Rc<Self>, end: u64) {
        loop {
            let turn = self.turns.ahead().await;
            let Some(volume) = self.frames.volume() else {
                return self.rest();
            };
            let window_max = self.window_max();
            if window_max == 0 {
                return self.rest();
            }
            let next = self.streams.borrow_mut().next(window_max, end);
            let Some(pages) = next else {
                return;
            };
            let ahead = Rc::clone(self);
            self.world.spawn(async move {
                let brought = ahead.bring(&volume, pages, end);
                let looked = look_far(&volume, pages, end);
                let (brought, ()) = futures_util::join!(Box::pin(brought), Box::pin(looked));
                if !brought {
                    ahead.rest();
                }
                drop(turn);
            });
        }
    }

    /// The window limit in pages. Zero while the cache has no space or writers wait for it.
    fn window_max(&self) -> u64 {
        if self.cache.is_stopped() || self.cache.has_waiting_writers() {
            return 0;
        }
        half_of_room(&self.cache) / PAGE_BYTES
    }

    fn rest(&self) {
        self.rests_until.set(self.world.now() + REST);
        self.streams.borrow_mut().forget();
    }

    /// Fetches the pages that are not in the log, fill cache or boot object. Returns false if the store failed.
    async fn bring(&self, volume: &Volume<W>, pages: PageRange, end: u64) -> bool {
        let Ok(lacking) = self.lacking(volume, pages).await else {
            return false;
        };
        let mut rest = &lacking[..];
        let spans = std::iter::from_fn(|| {
            let (near, next) = rest.split_at(together(rest));
            rest = next;
            (!near.is_empty()).then(|| near.to_vec())
        });
        let mut spans = Vec::from_iter(spans);
        if spans.len() > FRAGMENTED_REQUESTS && pages.end.0 < end {
            let ahead = (pages.pages() * EXTENSION_PIECES)
                .min(MAP_AHEAD_PAGES)
                .min(self.window_max());
            let later = Box::pin(self.lacking(
                volume,
                PageRange::new(pages.end.0, (pages.end.0 + ahead.max(1)).min(end)),
            ))
            .await
            .unwrap_or_default();
            spans.iter_mut().for_each(|span| extend(span, &later));
        }
        let fetches = spans
            .into_iter()
            .map(|near| self.frames.bring(volume, near));
        let fetches = futures_util::stream::iter(fetches).buffer_unordered(READS_MAX);
        let bytes: Option<Vec<u64>> = fetches.collect::<Vec<_>>().await.into_iter().collect();
        let brought_bytes: u64 = bytes.iter().flatten().sum();
        let mut io = self.meter.io.get();
        io.ahead_bytes += brought_bytes;
        self.meter.io.set(io);
        bytes.is_some()
    }

    async fn lacking(
        &self,
        volume: &Volume<W>,
        pages: PageRange,
    ) -> Result<Vec<FrameRef>, VolumeError> {
        let known = match &self.local {
            Some(local) => local.known(pages),
            None => vec![(pages, Known::Absent)],
        };
        let absent = known.into_iter().filter(|(_, it)| *it == Known::Absent);
        let absent: Vec<PageRange> = absent.map(|(run, _)| run).collect();
        let sources = Box::pin(volume.lookup_among(&absent)).await?.into_iter();
        let frames = sources.filter_map(|(run, source)| self.frames.wanted(run, source));
        Ok(in_place(frames.collect()))
    }
}

/// Prefetches the map, so that each new leaf does not stall the reader for a round trip.
async fn look_far<W: World>(volume: &Volume<W>, piece: PageRange, end: u64) {
    let far = piece.end.0 + MAP_AHEAD_PAGES;
    if piece.pages() > SPLIT_PAGES_MIN && far < end {
        // Best effort: a later read reports any error.
        drop(volume.lookup(PageRange::new(far, far + 1)).await);
    }
}

/// Adds the frames that follow a request's last one in its segment. `later` is sorted by segment and offset.
fn extend(span: &mut Vec<FrameRef>, later: &[FrameRef]) {
    let (Some(first), Some(last)) = (span.first(), span.last()) else {
        return;
    };
    let (segment, end_max) = (last.segment, first.bytes.start + REQUEST_BYTES);
    let next = &later
        [later.partition_point(|it| (it.segment, it.bytes.start) < (segment, last.bytes.end))..];
    span.extend(
        next.iter()
            .take_while(|it| it.segment == segment && it.bytes.end <= end_max)
            .cloned(),
    );
    // A corrupt map may list one frame at two offsets.
    *span = in_place(std::mem::take(span));
}
