//! Reads pages missing from the export's log: from the fill cache, a parent's log ([`parent_log`]) or the store.
//!
//! Concurrent readers of a frame share one fetch, even across exports ([`InFlightFetches`]), and wait only for that
//! request. Adjacent frames share a request ([`together`]), but a damaged frame does not fail its neighbours. Fetches
//! queue in the [`FetchScheduler`]; cache hits never do. A fetched frame is cached in the background, best effort, and
//! served from memory until then. Read-ahead data first waits briefly for its reader.
//!
//! The caller handles retries, and [`super::read_ahead`] predicts reads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, CacheError, FillKey, FillRead, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use glidefs_volume::{
    Extent, FrameRef, Source, Volume, VolumeError, in_place, openings, span_bytes, together,
};
use world::disk::LONG_WRITE_BYTES_MIN;
use world::race::{First, race};
use world::steps::Steps;
use world::sync::{Notify, Semaphore, SemaphorePermit};
use world::{Instant, StoreErrorKind, World};

use super::fetch_scheduler::FetchScheduler;
use super::fork_base::{Base, Lineage};
use super::offline::OfflineReader;
use super::parent_log;

/// Lookup attempts per read when the map changes concurrently.
const LOOKS_MAX: u32 = 8;
/// Fetched pages per export awaiting a write to the SSD. Any excess is not cached, so the next boot object omits it.
const FILL_PAGES_MAX: u32 = 8192;
/// Parts of one response that are verified and decoded concurrently.
const OPENED_MAX: usize = 2;
/// Concurrent single-frame fetches after a combined request fails.
const APART_MAX: usize = 4;
/// How long a response waits for space in the fill cache.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// The wait for space once the data has been read. Long enough for the flush that a new chunk needs, and short enough
/// not to slow read-ahead if no space appears.
const READ_ROOM_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long read-ahead data stays in memory for a reader that may be waiting for an earlier piece.
const READER_WAIT_MAX: Duration = Duration::from_millis(100);

/// An export's read path for pages missing from its log.
#[derive(Debug)]
pub(crate) struct Frames<W: World> {
    world: W,
    cache: Cache<W>,
    /// `None` after a restart during an outage, until the store responds.
    volume: RefCell<Option<Volume<W>>>,
    /// Stands in for `volume` until then.
    offline: RefCell<Option<Rc<OfflineReader<W>>>>,
    /// Set instead of `volume` for an unpublished fork.
    base: RefCell<Option<Rc<Base<W>>>>,
    /// Frames that are being fetched, or that the fill cache does not have yet.
    joined: Fetches,
    flights: Rc<InFlightFetches>,
    lineage: Rc<Lineage<W>>,
    turns: Rc<FetchScheduler>,
    /// This export's ID in the fetch scheduler.
    place: u64,
    fills: Semaphore,
    /// A [`Frames::expect_lookup`] task is running.
    is_looking: Cell<bool>,
    /// Time and error of the latest fetch or failed lookup, if it failed transiently.
    failure: RefCell<Option<(Instant, VolumeError)>>,
}

/// Frames requested by any export of the shard and not cached yet. Shared because forks of one image boot together.
///
/// Queued fetches are excluded, or a quiet export would wait in a busy export's queue.
#[derive(Debug, Default)]
pub(crate) struct InFlightFetches(Fetches);

type Fetches = RefCell<BTreeMap<FillKey, Rc<Joined>>>;

/// The fetch state of one frame, shared by its waiters.
#[derive(Debug, Default)]
struct Joined {
    result: RefCell<Option<Result<Bytes, VolumeError>>>,
    /// Signals changes to `result` and `is_read`.
    changed: Notify,
    /// A reader has reached the end of the frame.
    is_read: Cell<bool>,
    /// The pages that readers took from here, which the cache cannot count itself.
    reads: RefCell<Vec<Range<u32>>>,
}

/// Adjacent frames fetched by one request, in object order.
type Span = Vec<(FrameRef, Rc<Joined>)>;

/// The part of a read that lies in one frame.
#[derive(Clone)]
pub(crate) struct Piece {
    pub(crate) run: PageRange,
    pub(crate) skip: u32,
    pub(crate) frame: FrameRef,
}

impl Piece {
    fn copy(&self, frame: &[u8], part: &mut [u8]) -> Result<(), VolumeError> {
        let from = index(u64::from(self.skip) * PAGE_BYTES);
        let found = frame.get(from..from + index(self.run.bytes()));
        part.copy_from_slice(found.ok_or_else(|| short_frame(&self.frame))?);
        Ok(())
    }

    /// The page range relative to the frame.
    fn pages(&self) -> Range<u32> {
        self.skip..self.skip + u32::try_from(self.run.pages()).expect("a frame has few pages")
    }
}

/// Why pages could not be read from the store.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// The volume was resumed during an outage and the store has not answered since.
    #[error("the store has been unreachable since startup")]
    NotYet,
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The local log of a fork's parent cannot be read.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl ReadError {
    /// Whether the error can clear without intervention.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::NotYet => true,
            Self::Volume(error) => is_temporary(error),
            Self::Cache(_) => false,
        }
    }

    /// The retry delay that the store requested, if any.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotYet | Self::Cache(_) => None,
            Self::Volume(error) => error.retry_after(),
        }
    }

    /// Whether the reader should wait and retry. Includes expired credentials, clock skew and a gateway reporting no
    /// bucket: these are quick to fix, and a guest filesystem does not survive an I/O error.
    pub(crate) fn may_pass(&self) -> bool {
        let is_refused = match self {
            Self::Volume(VolumeError::Store(error)) => error.kind == StoreErrorKind::Refused,
            Self::NotYet | Self::Volume(_) | Self::Cache(_) => false,
        };
        is_refused || self.is_temporary()
    }
}

/// Whether the same request may succeed later.
pub(crate) fn is_temporary(error: &VolumeError) -> bool {
    let VolumeError::Store(error) = error else {
        return false;
    };
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}

impl<W: World> Frames<W> {
    pub(crate) fn new(parts: &crate::export::Parts<W>) -> Rc<Self> {
        let id = parts
            .local
            .as_ref()
            .map(blockcache::CacheVolume::id)
            .or_else(|| Some(parts.volume.as_ref()?.root().volume));
        let cache = parts.cache.for_volume(id.unwrap_or_default());
        if let Some(volume) = &parts.volume {
            volume.keep_frames_in(&cache);
        }
        let is_resumed = parts.role == crate::export::Role::ReadWrite
            && parts.volume.is_none()
            && parts.base.is_none();
        let resumed = parts
            .local
            .as_ref()
            .filter(|_| is_resumed)
            .and_then(blockcache::CacheVolume::state);
        Rc::new(Self {
            world: parts.world.clone(),
            offline: RefCell::new(resumed.map(|it| Rc::new(OfflineReader::new(it)))),
            cache,
            volume: RefCell::new(parts.volume.clone()),
            base: RefCell::new(parts.base.clone()),
            joined: RefCell::default(),
            flights: Rc::clone(&parts.flights),
            lineage: Rc::clone(&parts.lineage),
            place: parts.turns.newcomer(),
            turns: Rc::clone(&parts.turns),
            fills: Semaphore::new(FILL_PAGES_MAX as usize),
            is_looking: Cell::new(false),
            failure: RefCell::default(),
        })
    }

    pub(crate) fn volume(&self) -> Option<Volume<W>> {
        self.volume.borrow().clone()
    }

    pub(crate) fn base(&self) -> Option<Rc<Base<W>>> {
        self.base.borrow().clone()
    }

    /// Switches a newly published fork from its base to its own volume.
    pub(crate) fn settle(&self, volume: Volume<W>) {
        self.set_volume(volume);
        self.base.take();
    }

    /// Sets the volume once it is available from the store.
    pub(crate) fn set_volume(&self, volume: Volume<W>) {
        volume.keep_frames_in(&self.cache);
        self.offline.take();
        let before = self.volume.replace(Some(volume));
        assert!(before.is_none(), "an export's volume is set once");
    }

    /// Reads a few pages if they and their map entries are in memory. This is the hot path after a boot prefetch, so it
    /// uses no task, timer or allocation. On `false`, `out` is unspecified: use [`Frames::read`].
    pub(crate) fn read_now(&self, pages: PageRange, out: &mut [u8]) -> bool {
        let Some(volume) = &*self.volume.borrow() else {
            return false;
        };
        volume.lookup_now(pages, |extent| {
            let part = &mut out[place(pages, extent.pages)];
            let Some(key) = extent.fill_key() else {
                part.fill(0);
                return true;
            };
            volume.note_read(extent.pages);
            self.cache.filled_now(key, &extent.in_frame(), part)
        })
    }

    /// Reads `wanted` through the published map into `out`, which covers `whole`. The ranges must be sorted and within
    /// `whole`. Starts all fetches before awaiting any. Returns the number of pages that the cache lacked.
    ///
    /// If the map changes and a segment is garbage collected before the fetch, the lookup is repeated.
    pub(crate) async fn read(
        self: &Rc<Self>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, ReadError> {
        assert_eq!(out.len(), index(whole.bytes()), "buffer of {whole}");
        while let Some(base) = self.base() {
            let version = base.version();
            let read = Box::pin(base.read(self, wanted, whole, out)).await;
            // The base changes only a few times. A result from before a change may belong to another cut.
            if base.version() == version {
                return read;
            }
        }
        let offline = self.offline.borrow().clone();
        if let Some(offline) = offline
            && Box::pin(offline.read(&self.cache, wanted, whole, out))
                .await
                .is_some()
        {
            return Ok(0);
        }
        let volume = self.volume().ok_or(ReadError::NotYet)?;
        self.read_of(&volume, wanted, whole, out).await
    }

    /// Like [`Frames::read`], through the map of `volume`.
    pub(crate) async fn read_of(
        self: &Rc<Self>,
        volume: &Volume<W>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, ReadError> {
        // `volume` may be a parent, which needs this too.
        volume.keep_frames_in(&self.cache);
        let mut looks = 1;
        loop {
            let version = volume.version();
            let error = match self.read_once(volume, wanted, whole, out).await {
                Err(ReadError::Volume(error)) if error.is_missing() => error,
                outcome => return outcome,
            };
            if volume.version() == version || looks == LOOKS_MAX {
                return Err(error.into());
            }
            looks += 1;
        }
    }

    async fn read_once(
        self: &Rc<Self>,
        volume: &Volume<W>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, ReadError> {
        let (mut pieces, mut steps, world) = (Vec::new(), Steps::of(out.len()), &self.world);
        let found = volume.lookup_among(wanted).await;
        for (run, source) in found.inspect_err(|error| self.note(Some(error)))? {
            match source {
                Source::Zero => steps.zero(world, &mut out[place(whole, run)]).await,
                Source::Frame { frame, skip } => pieces.push(Piece { run, skip, frame }),
            }
        }
        if let Some(first) = pieces.first() {
            volume.note_read(first.run);
        }
        // These must not wait in the fetch queue, because the next publish may replace their segment.
        let inline = Vec::from_iter(pieces.extract_if(.., |it| volume.is_inline(&it.frame)));
        if !inline.is_empty() {
            Box::pin(read_inline(volume, &inline, whole, out)).await?;
        }
        let mut pieces = self.without_woken(volume, pieces, whole, out).await;
        let lacks = |piece: &mut Piece| !self.is_of_cache(piece);
        let mut lacking: Vec<Piece> = pieces.extract_if(.., lacks).collect();
        if !lacking.is_empty() {
            Box::pin(parent_log::read(
                &self.lineage,
                volume,
                &mut lacking,
                whole,
                out,
            ))
            .await;
            // Some pieces may have been cached during the await.
            pieces.extend(lacking.extract_if(.., |piece| !lacks(piece)));
        }
        let mut waiting = self.join(volume, lacking);
        let kept = pieces.iter().map(|piece| FillRead {
            key: key(&piece.frame),
            pages: piece.pages(),
            to: place(whole, piece.run).start,
        });
        // Fetch the pieces that turn out to be damaged or evicted.
        let lost = self.cache.all_filled(kept, out).await.into_iter();
        waiting.extend(self.join(volume, lost.map(|at| pieces[at].clone()).collect()));
        let fetched_pages = waiting.iter().map(|(piece, _)| piece.run.pages()).sum();
        for (piece, fetch) in waiting {
            let part = &mut out[place(whole, piece.run)];
            steps.before(world, part.len()).await;
            fetch.copy(&piece, part).await?;
            // Compare with `whole`: the frame's last pages may be overwritten and so never read.
            if whole.end >= piece.frame.pages.end && !fetch.is_read.replace(true) {
                fetch.changed.notify_waiters();
            }
        }
        Ok(fetched_pages)
    }

    /// Loads the map for `pages` in the background, unless such a lookup is already running.
    pub(crate) fn expect_lookup(self: &Rc<Self>, pages: PageRange) {
        let Some(volume) = self.volume().filter(|_| !self.is_looking.replace(true)) else {
            return;
        };
        let frames = Rc::clone(self);
        self.world.spawn(async move {
            // Best effort: a later read reports any error.
            drop(volume.lookup(pages).await);
            frames.is_looking.set(false);
        });
    }

    /// Whether the fill cache lists the frame, without reading it. Boot objects cache even whole frames as parts.
    pub(crate) fn keeps(&self, frame: &FrameRef) -> bool {
        let pages = u32::try_from(frame.pages.pages());
        pages.is_ok_and(|pages| self.cache.keeps_part(key(frame), &(0..pages)))
    }

    /// Serves pieces from a boot object download in progress ([`crate::export::prefetch::boot`]), to avoid fetching
    /// them twice. Returns the other pieces.
    async fn without_woken(
        &self,
        volume: &Volume<W>,
        pieces: Vec<Piece>,
        whole: PageRange,
        out: &mut [u8],
    ) -> Vec<Piece> {
        if volume.waking().is_none() {
            return pieces;
        }
        let mut rest = Vec::with_capacity(pieces.len());
        for piece in pieces {
            let woken = match self.misses(&piece) {
                true => Box::pin(volume.woken(&piece.frame, piece.pages())).await,
                false => None,
            };
            match woken {
                Some(bytes) => out[place(whole, piece.run)].copy_from_slice(&bytes),
                None => rest.push(piece),
            }
        }
        rest
    }

    /// Like [`Frames::lacks`], for only the piece's pages.
    fn misses(&self, piece: &Piece) -> bool {
        !self.joined.borrow().contains_key(&key(&piece.frame)) && !self.keeps_piece(piece)
    }

    fn keeps_piece(&self, piece: &Piece) -> bool {
        self.cache.keeps_part(key(&piece.frame), &piece.pages())
    }

    /// Whether to read the piece from the fill cache. Also true for boot object pages while the rest of their frame is
    /// being fetched, or a cache hit would wait for the store and fail with it.
    fn is_of_cache(&self, piece: &Piece) -> bool {
        let fetch = self.joined(&piece.frame);
        fetch.is_none_or(|it| it.result.borrow().is_none()) && self.keeps_piece(piece)
    }

    /// Whether the boot object covers these pages ([`Volume::is_foreseen`]).
    pub(crate) fn is_foreseen(&self, pages: PageRange) -> bool {
        // Zero extents never count, or data written there later would get no read-ahead until the object is replaced.
        let is_kept = |extent: &Extent| {
            let key = extent.fill_key();
            key.is_some_and(|key| self.cache.keeps_part(key, &extent.in_frame()))
        };
        self.volume()
            .is_some_and(|volume| volume.is_foreseen(pages, is_kept))
    }

    /// The frame to fetch for `run`, unless the pages are local, in flight or covered by the boot object.
    pub(crate) fn wanted(&self, run: PageRange, source: Source) -> Option<FrameRef> {
        let Source::Frame { frame, skip } = source else {
            return None;
        };
        let piece = Piece { run, skip, frame };
        let volume = self.volume()?;
        let lacks = self.misses(&piece)
            && !volume.is_inline(&piece.frame)
            && !volume.is_foreseen(run, |_| false);
        (lacks && !parent_log::has(&self.lineage, &volume, &piece)).then_some(piece.frame)
    }

    /// The last fetch's error, if it is transient and no older than `since`.
    pub(crate) fn failure_since(&self, since: Instant) -> Option<ReadError> {
        if let Some(parent) = self.base().and_then(|base| base.parent()) {
            return parent.frames().failure_since(since);
        }
        let (at, error) = self.failure.borrow().clone()?;
        (at >= since).then(|| error.into())
    }

    fn joined(&self, frame: &FrameRef) -> Option<Rc<Joined>> {
        self.joined.borrow().get(&key(frame)).map(Rc::clone)
    }

    /// Whether the frame is neither cached nor being fetched.
    fn lacks(&self, frame: &FrameRef) -> bool {
        !self.joined.borrow().contains_key(&key(frame)) && !self.keeps(frame)
    }

    /// Starts demand fetches for `lacking`, which is in object order. Each runs in its own task, so cancelling the
    /// first reader does not affect the others.
    fn begin(self: &Rc<Self>, volume: &Volume<W>, mut lacking: &[FrameRef]) {
        while !lacking.is_empty() {
            let (near, rest) = lacking.split_at(together(lacking));
            lacking = rest;
            let span = self.announce(near.iter().cloned());
            let (frames, volume) = (Rc::clone(self), volume.clone());
            self.world.spawn(async move {
                {
                    let _turn = frames.turns.turn(frames.place).await;
                    // Only `joined` and this task hold references, so all readers gave up. Skip the fetch, or the queue
                    // would grow without bound in a long outage.
                    if span.iter().all(|(_, it)| Rc::strong_count(it) == 2) {
                        return frames.forget(&span);
                    }
                    Box::pin(frames.fetch(&volume, &span, None)).await;
                }
                let pages: u64 = span.iter().map(|(frame, _)| frame.pages.pages()).sum();
                let pages = u32::try_from(pages).unwrap_or(u32::MAX).min(FILL_PAGES_MAX);
                if let Ok(_room) = frames.fills.try_acquire_many(pages) {
                    frames.keep_all(&span).await;
                }
                frames.forget(&span);
            });
        }
    }

    /// Pairs each piece with an existing or new fetch. Must not await, because a finished fetch could be removed.
    fn join(self: &Rc<Self>, volume: &Volume<W>, pieces: Vec<Piece>) -> Vec<(Piece, Rc<Joined>)> {
        let frames = pieces.iter().map(|piece| &piece.frame);
        let new = frames.filter(|frame| self.joined(frame).is_none());
        self.begin(volume, &in_place(new.cloned().collect()));
        let joined = pieces.into_iter().map(|piece| {
            let fetch = self.joined(&piece.frame).expect("begun right now");
            fetch.reads.borrow_mut().push(piece.pages());
            (piece, fetch)
        });
        joined.collect()
    }

    /// Reads ahead the frames of `near` (in object order) that are still missing. Returns once their memory is freed or
    /// covered by another limit. The result is the bytes fetched, or `None` if the store failed.
    pub(crate) async fn bring(
        self: &Rc<Self>,
        volume: &Volume<W>,
        mut near: Vec<FrameRef>,
    ) -> Option<u64> {
        // Acquire before `announce`, so that no client read waits in the read-ahead queue.
        let [_room, asking] = self.turns.ask_ahead(span_bytes(&near)).await;
        near.retain(|frame| self.lacks(frame));
        let span = self.announce(near.into_iter());
        Box::pin(self.fetch(volume, &span, Some(asking))).await;
        let bytes = span.iter().map(|(frame, fetch)| {
            let is_here = fetch.bytes().is_some();
            is_here.then(|| frame.pages.bytes())
        });
        let bytes: Option<u64> = bytes.sum();
        let long = bytes.filter(|bytes| index(*bytes) >= LONG_WRITE_BYTES_MIN);
        if let Some(room) = long.and_then(|bytes| self.turns.hold_ahead(bytes)) {
            let frames = Rc::clone(self);
            self.world.spawn(async move {
                Box::pin(frames.keep_behind_reader(&span)).await;
                frames.forget(&span);
                drop(room);
            });
        } else {
            self.keep_all(&span).await;
            self.forget(&span);
        }
        bytes
    }

    /// Lets a prompt reader consume the frames from memory, then caches them bypassing the page cache, which would cost
    /// more than fetching and decoding them. If the reader is late, caches them normally.
    async fn keep_behind_reader(&self, span: &Span) {
        let read = async {
            for (_, fetch) in span {
                fetch.read().await;
            }
        };
        if let First::Right(()) = race(read, self.world.sleep(READER_WAIT_MAX)).await {
            return self.keep_all(span).await;
        }
        self.cache
            .fill_together(&fetched(span), ROOM_WAIT_MAX)
            .await;
    }

    /// Registers frames as being fetched, so that other readers wait for them.
    fn announce(&self, near: impl Iterator<Item = FrameRef>) -> Span {
        let mut joined = self.joined.borrow_mut();
        let span = near.map(|frame| {
            let fetch = Rc::<Joined>::default();
            let before = joined.insert(key(&frame), Rc::clone(&fetch));
            assert!(before.is_none(), "a frame is fetched once at a time");
            (frame, fetch)
        });
        span.collect()
    }

    /// Delivers each frame to its waiters, from another export's request if one is in flight, or else from a new one.
    async fn fetch(&self, volume: &Volume<W>, span: &Span, asking: Option<SemaphorePermit<'_>>) {
        let (mut own, mut others) = (Span::new(), Vec::new());
        for it in span {
            match self.flights.0.borrow_mut().entry(key(&it.0)) {
                Entry::Occupied(other) => others.push((it, Rc::clone(other.get()))),
                Entry::Vacant(place) => {
                    place.insert(Rc::clone(&it.1));
                    own.push(it.clone());
                }
            }
        }
        let follow = async |(it, other): (&(FrameRef, _), Rc<Joined>)| {
            // Store errors apply to every export. Other errors may concern, and name, that export's keys or root.
            if let result @ (Ok(_) | Err(VolumeError::Store(_))) = other.wait().await {
                self.finish(it, result);
            }
        };
        let followed = stream::iter(others).for_each_concurrent(None, follow);
        futures_util::join!(self.ask(volume, &own, asking), followed);
        let left = span.iter().filter(|(_, it)| it.result.borrow().is_none());
        self.ask(volume, &left.cloned().collect(), None).await;
    }

    /// Fetches adjacent frames with one request. Holds `asking` until the response arrives.
    async fn ask(&self, volume: &Volume<W>, span: &Span, asking: Option<SemaphorePermit<'_>>) {
        if span.is_empty() {
            return;
        }
        let near: Vec<FrameRef> = span.iter().map(|(frame, _)| frame.clone()).collect();
        let stored = volume.span(&near).await;
        drop(asking);
        match &stored {
            Ok(stored) => {
                let open = async |some: Range<usize>| {
                    let opened = volume.opened(&near, stored, &near[some.clone()]).await;
                    for (it, result) in span[some].iter().zip(opened) {
                        self.finish(it, result);
                    }
                };
                let parts = stream::iter(openings(&near));
                parts.for_each_concurrent(OPENED_MAX, open).await;
            }
            // A truncated object has lost only its last frames.
            Err(VolumeError::Damaged { .. }) if near.len() > 1 => {
                let fetch = async |it: &(FrameRef, _)| self.finish(it, volume.fetch(&it.0).await);
                stream::iter(span)
                    .for_each_concurrent(APART_MAX, fetch)
                    .await;
            }
            Err(error) => span
                .iter()
                .for_each(|it| self.finish(it, Err(error.clone()))),
        }
    }

    fn finish(&self, it: &(FrameRef, Rc<Joined>), result: Result<Bytes, VolumeError>) {
        self.note(result.as_ref().err());
        if result.is_err() {
            // Let the next read retry.
            self.forget(std::slice::from_ref(it));
        }
        it.1.finish(result);
    }

    /// Records the outcome for queued readers ([`Frames::failure_since`]).
    fn note(&self, failure: Option<&VolumeError>) {
        let failure = failure.filter(|error| is_temporary(error));
        let failure = failure.map(|error| (self.world.now(), error.clone()));
        self.failure.replace(failure);
    }

    /// Writes fetched frames to the fill cache. They stay in memory while space is freed: up to [`ROOM_WAIT_MAX`] in
    /// total, or [`READ_ROOM_WAIT_MAX`] once fully read.
    async fn keep_all(&self, span: &Span) {
        let mut patience = ROOM_WAIT_MAX;
        let is_read = || {
            span.iter()
                .all(|(frame, it)| it.is_read.get() || self.keeps(frame))
        };
        let late = self.world.now() + READ_ROOM_WAIT_MAX;
        let gives_up = || self.world.now() >= late && is_read();
        self.cache
            .fill_within(&fetched(span), &mut patience, gives_up)
            .await;
    }

    /// Unregisters these fetches. A failed one was removed earlier, and its key may now belong to a retry.
    fn forget(&self, span: &[(FrameRef, Rc<Joined>)]) {
        for (frame, fetch) in span {
            fetch
                .reads
                .take()
                .iter()
                .for_each(|pages| self.cache.note_read(key(frame), pages));
        }
        for mut fetches in [&self.joined, &self.flights.0].map(RefCell::borrow_mut) {
            for (frame, fetch) in span {
                let key = key(frame);
                if fetches.get(&key).is_some_and(|it| Rc::ptr_eq(it, fetch)) {
                    fetches.remove(&key);
                }
            }
        }
    }
}

impl Joined {
    fn finish(&self, result: Result<Bytes, VolumeError>) {
        *self.result.borrow_mut() = Some(result);
        self.changed.notify_waiters();
    }

    /// `None` if the fetch is pending or failed.
    fn bytes(&self) -> Option<Bytes> {
        self.result.borrow().clone()?.ok()
    }

    async fn wait(&self) -> Result<Bytes, VolumeError> {
        loop {
            // Register before checking, to avoid a lost wakeup.
            let done = self.changed.notified();
            if let Some(result) = self.result.borrow().clone() {
                return result;
            }
            done.await;
        }
    }

    async fn copy(&self, piece: &Piece, part: &mut [u8]) -> Result<(), VolumeError> {
        piece.copy(&self.wait().await?, part)
    }

    /// Waits until a reader reaches the end of the frame.
    async fn read(&self) {
        while !self.is_read.get() {
            self.changed.notified().await;
        }
    }
}

async fn read_inline<W: World>(
    volume: &Volume<W>,
    pieces: &[Piece],
    whole: PageRange,
    out: &mut [u8],
) -> Result<(), VolumeError> {
    let frames = futures_util::future::try_join_all(
        pieces.iter().map(|it| Box::pin(volume.fetch(&it.frame))),
    )
    .await?;
    for (piece, frame) in pieces.iter().zip(frames) {
        piece.copy(&frame, &mut out[place(whole, piece.run)])?;
    }
    Ok(())
}

/// The successfully fetched frames, as fill cache entries.
fn fetched(span: &Span) -> Vec<(FillKey, Bytes)> {
    let frames = span.iter();
    frames
        .filter_map(|(frame, fetch)| Some((key(frame), fetch.bytes()?)))
        .collect()
}

pub(crate) fn key(frame: &FrameRef) -> FillKey {
    FillKey {
        object: frame.segment,
        frame: frame.number,
    }
}

fn short_frame(frame: &FrameRef) -> VolumeError {
    VolumeError::Damaged {
        key: format!("segment {}", frame.segment),
        what: format!("frame {} is shorter than its map entry", frame.number),
    }
}

/// Where the bytes of `run` lie in a buffer that holds `pages`.
pub(crate) fn place(pages: PageRange, run: PageRange) -> Range<usize> {
    assert!(
        pages.start <= run.start && run.end <= pages.end,
        "{run} lies outside {pages}"
    );
    let from = index((run.start.0 - pages.start.0) * PAGE_BYTES);
    from..from + index(run.bytes())
}

/// Converts a buffer length or offset, which always fits in `usize`.
pub(crate) fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a buffer's length fits the address space")
}
