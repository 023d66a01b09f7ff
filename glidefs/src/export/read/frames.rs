//! Reads pages missing from the export's log: from the fill cache, a parent's log ([`parent_log`]) or the store.
//!
//! Concurrent readers of a frame share one fetch, even across shards ([`super::in_flight`]), and wait only for that
//! request. Adjacent frames share a request ([`glidefs_volume::together`]), but a damaged frame does not fail its neighbours. Fetches
//! queue in the [`FetchScheduler`]; cache hits never do. A fetched frame is cached in the background, best effort, and
//! served from memory until then. Read-ahead data first waits briefly for its reader.
//!
//! The caller handles retries, and [`super::read_ahead`] predicts reads.

mod fetch;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use blockcache::{Cache, CacheError, FillKey, FillRead, PAGE_BYTES, PageRange};
use glidefs_volume::{Extent, FrameRef, Source, Volume, VolumeError};
use world::race::race;
use world::steps::Steps;
use world::sync::Semaphore;
use world::{Instant, StoreErrorKind, World};

use super::fetch_scheduler::FetchScheduler;
use super::fork_base::{Base, Lineage};
use super::in_flight::Flight;
use super::offline::OfflineReader;
use super::parent_log;
use crate::export::context::shard_map::ShardMap;
use fetch::{FILL_PAGES_MAX, Joined};

/// Lookup attempts per read when the map changes concurrently.
const LOOKS_MAX: u32 = 8;
/// How long a miss waits for another shard's download of the boot object.
const BOOT_WAIT_MAX: Duration = Duration::from_secs(10);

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
    joined: RefCell<BTreeMap<FillKey, Rc<Joined>>>,
    siblings: ShardMap,
    /// Another shard's download of the volume's boot object.
    boot_elsewhere: RefCell<Option<Arc<Flight>>>,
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

/// The part of a read that lies in one frame.
#[derive(Clone)]
pub(crate) struct Piece {
    pub(crate) run: PageRange,
    pub(crate) skip: u32,
    pub(crate) frame: FrameRef,
}

impl Piece {
    /// One result of a lookup. `None` for zeros.
    pub(crate) fn of((run, source): (PageRange, Source)) -> Option<Self> {
        match source {
            Source::Frame { frame, skip } => Some(Self { run, skip, frame }),
            Source::Zero => None,
        }
    }
    fn copy(&self, frame: &[u8], part: &mut [u8]) -> Result<(), VolumeError> {
        let from = index(u64::from(self.skip) * PAGE_BYTES);
        let found = frame.get(from..from + index(self.run.bytes()));
        part.copy_from_slice(found.ok_or_else(|| short_frame(&self.frame))?);
        Ok(())
    }

    /// The page range relative to the frame.
    pub(crate) fn pages(&self) -> Range<u32> {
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
            siblings: parts.siblings.clone(),
            boot_elsewhere: RefCell::default(),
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
            if volume.version() == version {
                // A snapshot that is read without a pin may have been repacked.
                Box::pin(volume.follow_snapshot()).await?;
            }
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
            Box::pin(self.wait_for_boot_elsewhere()).await;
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
            if whole.end >= piece.frame.pages.end {
                fetch.note_read();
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

    /// Makes misses wait until another shard has cached the boot object.
    pub(crate) fn follow_boot(&self, download: Arc<Flight>) {
        self.boot_elsewhere.replace(Some(download));
    }

    async fn wait_for_boot_elsewhere(&self) {
        let download = self.boot_elsewhere.borrow().clone();
        if let Some(download) = download {
            race(download.wait(), self.world.sleep(BOOT_WAIT_MAX)).await;
            self.boot_elsewhere.take();
        }
    }

    /// Whether a download of the boot object is in progress on any shard.
    pub(crate) fn is_booting(&self) -> bool {
        self.follows_boot() || self.volume().is_some_and(|it| it.waking().is_some())
    }

    fn follows_boot(&self) -> bool {
        self.boot_elsewhere
            .borrow()
            .as_ref()
            .is_some_and(|it| !it.has_ended())
    }

    /// Like [`Frames::lacks`], for only the piece's pages.
    fn misses(&self, piece: &Piece) -> bool {
        !self.joined.borrow().contains_key(&key(&piece.frame)) && !self.keeps_piece(piece)
    }

    pub(crate) fn keeps_piece(&self, piece: &Piece) -> bool {
        self.cache.keeps_part(key(&piece.frame), &piece.pages())
    }

    /// Whether to read the piece from the fill cache. Also true for boot object pages while the rest of their frame is
    /// being fetched, or a cache hit would wait for the store and fail with it.
    fn is_of_cache(&self, piece: &Piece) -> bool {
        let fetch = self.joined(&piece.frame);
        fetch.is_none_or(|it| it.is_pending()) && self.keeps_piece(piece)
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
        let (piece, volume) = (Piece::of((run, source))?, self.volume()?);
        let lacks = self.misses(&piece)
            && !self.follows_boot()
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
