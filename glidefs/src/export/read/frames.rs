//! Pages that the own log lacks: fill cache, else the log of a [`parent`], else a fetch, however many wait for it.
//!
//! Promises: a frame is fetched once at a time, and neighbours of one object by one request ([`together`]): whoever needs a
//! frame that is under way waits for the request that brings it, and for no other; also if that is of another export
//! ([`InFlightFetches`]). What cannot be read of one frame fails nobody who reads its neighbours. Fetches wait their turn ([`FetchScheduler`]);
//! what is here already waits for none of them. A fetched frame goes into the fill cache behind the reader's back, best effort,
//! and is served from memory until it is there; what is read ahead waits a little for its reader first. Absent: retries (the
//! reader decides how long it is worth waiting), and what will be read next ([`super::read_ahead`]).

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
use super::parent_log;

/// Look-ups of one read: each one but the last met a map that changed under it.
const LOOKS_MAX: u32 = 8;
/// Pages that are on their way to the SSD, of one export; what comes beyond that is not kept, and so is missing from the
/// next boot object.
const FILL_PAGES_MAX: u32 = 8192;
/// Parts of one request that are checked and decoded at a time.
const OPENED_MAX: usize = 2;
/// Frames of a request that failed which are asked for by themselves at a time.
const APART_MAX: usize = 4;
/// How long what one request has brought waits for room in the fill cache.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same once it was read: for the flush that the next chunk takes, and so short that read-ahead keeps its pace where none comes.
const READ_ROOM_WAIT_MAX: Duration = Duration::from_millis(50);
/// How long what was read ahead waits in memory for its reader, who may be waiting for a piece before it.
const READER_WAIT_MAX: Duration = Duration::from_millis(100);

/// Where an export reads what its cache does not hold.
#[derive(Debug)]
pub(crate) struct Frames<W: World> {
    world: W,
    cache: Cache<W>,
    /// None after a restart during an outage, until the store has been asked.
    volume: RefCell<Option<Volume<W>>>,
    /// Of a fork that is not in the store: what it is made of. Then there is no volume.
    base: RefCell<Option<Rc<Base<W>>>>,
    /// Frames that are being fetched, or that the fill cache does not have yet.
    joined: Fetches,
    flights: Rc<InFlightFetches>,
    lineage: Rc<Lineage<W>>,
    turns: Rc<FetchScheduler>,
    /// As which it is in line for them.
    place: u64,
    fills: Semaphore,
    /// For [`Frames::expect_lookup`].
    is_looking: Cell<bool>,
    /// Of the last fetch that ended or look-up that failed, and when: if the store may answer it later.
    failure: RefCell<Option<(Instant, VolumeError)>>,
}

/// Frames that an export of the shard has asked the store for, until the fill cache has them: forks of one image boot together.
///
/// A fetch that still waits for its turn is not among them, or a quiet export would stand in the line of a flooding one.
#[derive(Debug, Default)]
pub(crate) struct InFlightFetches(Fetches);

type Fetches = RefCell<BTreeMap<FillKey, Rc<Joined>>>;

/// One frame of a fetch, and all who wait for it.
#[derive(Debug, Default)]
struct Joined {
    result: RefCell<Option<Result<Bytes, VolumeError>>>,
    /// Of the result, and of `is_read`.
    changed: Notify,
    /// Somebody has read it to its end.
    is_read: Cell<bool>,
}

/// Neighbours that one request brings, as they lie in their object.
type Span = Vec<(FrameRef, Rc<Joined>)>;

/// A part of what a read wants, in a frame.
#[derive(Clone)]
pub(crate) struct Piece {
    pub(crate) run: PageRange,
    pub(crate) skip: u32,
    pub(crate) frame: FrameRef,
}

impl Piece {
    /// In the frame.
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
    /// The parent of a fork, as it is here, cannot be read.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

impl ReadError {
    /// It passes by itself.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::NotYet => true,
            Self::Volume(error) => is_temporary(error),
            Self::Cache(_) => false,
        }
    }

    /// For how long the store asked to be left alone, if it did.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NotYet | Self::Cache(_) => None,
            Self::Volume(error) => error.retry_after(),
        }
    }

    /// A reader had better wait: also where credentials ran out, a clock is off, or a gateway knows no
    /// bucket. Such a thing is put right in a moment, and a guest's filesystem does not survive an error.
    pub(crate) fn may_pass(&self) -> bool {
        let is_refused = match self {
            Self::Volume(VolumeError::Store(error)) => error.kind == StoreErrorKind::Refused,
            Self::NotYet | Self::Volume(_) | Self::Cache(_) => false,
        };
        is_refused || self.is_temporary()
    }
}

/// The store may answer the same request later.
pub(crate) fn is_temporary(error: &VolumeError) -> bool {
    let VolumeError::Store(error) = error else {
        return false;
    };
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}

impl<W: World> Frames<W> {
    pub(crate) fn new(
        (world, cache): (W, Cache<W>),
        volume: Option<Volume<W>>,
        base: Option<Rc<Base<W>>>,
        turns: Rc<FetchScheduler>,
        (flights, lineage): (Rc<InFlightFetches>, Rc<Lineage<W>>),
    ) -> Rc<Self> {
        if let Some(volume) = &volume {
            volume.keep_frames_in(&cache);
        }
        Rc::new(Self {
            world,
            cache,
            volume: RefCell::new(volume),
            base: RefCell::new(base),
            joined: RefCell::default(),
            flights,
            lineage,
            place: turns.newcomer(),
            turns,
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

    /// The fork is in the store: from here on it is read there.
    pub(crate) fn settle(&self, volume: Volume<W>) {
        self.set_volume(volume);
        self.base.take();
    }

    /// The store has answered at last.
    pub(crate) fn set_volume(&self, volume: Volume<W>) {
        volume.keep_frames_in(&self.cache);
        let before = self.volume.replace(Some(volume));
        assert!(before.is_none(), "an export's volume is set once");
    }

    /// Fills `out` with a few pages, if they and their part of the map are in memory. Without a task, a timer or an allocation: for a guest
    /// that woke here this is the hot path. False: `out` holds anything, and [`Frames::read`] is to be asked.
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

    /// Fills the parts of `out` (which holds `whole`) that belong to `wanted` (in order, within
    /// `whole`) as the published map has them. All fetches are begun before one is waited for.
    ///
    /// What a look-up found may be collected before it is fetched, if the map was changed in between: then
    /// it is looked up again.
    pub(crate) async fn read(
        self: &Rc<Self>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<(), ReadError> {
        assert_eq!(out.len(), index(whole.bytes()), "buffer of {whole}");
        while let Some(base) = self.base() {
            let version = base.version();
            let read = Box::pin(base.read(self, wanted, whole, out)).await;
            // It changes a few times in its life. What was read or failed before may be of another cut.
            if base.version() == version {
                return read;
            }
        }
        let volume = self.volume().ok_or(ReadError::NotYet)?;
        self.read_of(&volume, wanted, whole, out).await
    }

    /// The same, as a volume has them.
    pub(crate) async fn read_of(
        self: &Rc<Self>,
        volume: &Volume<W>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<(), ReadError> {
        // That of a parent too.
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
    ) -> Result<(), ReadError> {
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
            // They may have come meanwhile.
            pieces.extend(lacking.extract_if(.., |piece| !lacks(piece)));
        }
        let mut waiting = self.join(volume, lacking);
        let kept = pieces.iter().map(|piece| FillRead {
            key: key(&piece.frame),
            pages: piece.pages(),
            to: place(whole, piece.run).start,
        });
        // They were damaged or evicted meanwhile.
        let lost = self.cache.all_filled(kept, out).await.into_iter();
        waiting.extend(self.join(volume, lost.map(|at| pieces[at].clone()).collect()));
        for (piece, fetch) in waiting {
            let part = &mut out[place(whole, piece.run)];
            steps.before(world, part.len()).await;
            fetch.copy(&piece, part).await?;
            // Also where its last pages were overwritten, and are never read.
            if whole.end >= piece.frame.pages.end && !fetch.is_read.replace(true) {
                fetch.changed.notify_waiters();
            }
        }
        Ok(())
    }

    /// Has the map of these pages come into memory, for one look-up at a time.
    pub(crate) fn expect_lookup(self: &Rc<Self>, pages: PageRange) {
        let Some(volume) = self.volume().filter(|_| !self.is_looking.replace(true)) else {
            return;
        };
        let frames = Rc::clone(self);
        self.world.spawn(async move {
            // Best effort: who needs it will hear what is wrong.
            drop(volume.lookup(pages).await);
            frames.is_looking.set(false);
        });
    }

    /// Whether the fill cache has it, as far as is known without reading it. From a boot object a whole one is a part too.
    pub(crate) fn keeps(&self, frame: &FrameRef) -> bool {
        let pages = u32::try_from(frame.pages.pages());
        pages.is_ok_and(|pages| self.cache.keeps_part(key(frame), &(0..pages)))
    }

    /// What the guest read first last time may be on its way in one piece ([`crate::export::prefetch::boot`]): that is waited for, and not
    /// asked for again. Returns the other pieces.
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

    /// As [`Frames::lacks`], of these pages of a frame alone.
    fn misses(&self, piece: &Piece) -> bool {
        !self.joined.borrow().contains_key(&key(&piece.frame)) && !self.keeps_piece(piece)
    }

    fn keeps_piece(&self, piece: &Piece) -> bool {
        self.cache.keeps_part(key(&piece.frame), &piece.pages())
    }

    /// Whether it is to come from the fill cache. Also while a fetch is under way for the rest of a frame of which the boot object has brought
    /// these pages: a hit would wait for the store, and fail with it.
    fn is_of_cache(&self, piece: &Piece) -> bool {
        let fetch = self.joined(&piece.frame);
        fetch.is_none_or(|it| it.result.borrow().is_none()) && self.keeps_piece(piece)
    }

    /// Whether the boot object provides for these pages ([`Volume::is_foreseen`]).
    pub(crate) fn is_foreseen(&self, pages: PageRange) -> bool {
        // Zeros never are: whatever was written there since would go without read-ahead for as long as the object stays.
        let is_kept = |extent: &Extent| {
            let key = extent.fill_key();
            key.is_some_and(|key| self.cache.keeps_part(key, &extent.in_frame()))
        };
        self.volume()
            .is_some_and(|volume| volume.is_foreseen(pages, is_kept))
    }

    /// The frame that is to be fetched for these pages, unless they are here, on their way, or come with the boot object.
    pub(crate) fn wanted(&self, run: PageRange, source: Source) -> Option<FrameRef> {
        let Source::Frame { frame, skip } = source else {
            return None;
        };
        let piece = Piece { run, skip, frame };
        let volume = self.volume()?;
        let lacks = self.misses(&piece) && !volume.is_foreseen(run, |_| false);
        (lacks && !parent_log::has(&self.lineage, &volume, &piece)).then_some(piece.frame)
    }

    /// Why the last fetch has failed, if that was since then, and may pass.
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

    /// It is neither here nor on its way.
    fn lacks(&self, frame: &FrameRef) -> bool {
        !self.joined.borrow().contains_key(&key(frame)) && !self.keeps(frame)
    }

    /// Fetches frames that are lacking, in place, and that somebody waits for. That runs as tasks of its own, so that those who wait
    /// do not depend on the one who came first.
    fn begin(self: &Rc<Self>, volume: &Volume<W>, mut lacking: &[FrameRef]) {
        while !lacking.is_empty() {
            let (near, rest) = lacking.split_at(together(lacking));
            lacking = rest;
            let span = self.announce(near.iter().cloned());
            let (frames, volume) = (Rc::clone(self), volume.clone());
            self.world.spawn(async move {
                {
                    let _turn = frames.turns.turn(frames.place).await;
                    // Their readers have given up: only `joined` and this task have them. In a long outage the line would grow for ever.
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

    /// Each piece with the fetch in flight for its frame, or a new one. In one step: a fetch that is done may be forgotten.
    fn join(self: &Rc<Self>, volume: &Volume<W>, pieces: Vec<Piece>) -> Vec<(Piece, Rc<Joined>)> {
        let frames = pieces.iter().map(|piece| &piece.frame);
        let new = frames.filter(|frame| self.joined(frame).is_none());
        self.begin(volume, &in_place(new.cloned().collect()));
        let joined = pieces.into_iter().map(|piece| {
            let fetch = self.joined(&piece.frame).expect("begun right now");
            (piece, fetch)
        });
        joined.collect()
    }

    /// Fetches frames as they lie in their object before anybody has asked for them, as far as they are lacking still.
    /// Returns once they take no memory that has no other bound: how many bytes came, none if the store failed.
    pub(crate) async fn bring(
        self: &Rc<Self>,
        volume: &Volume<W>,
        mut near: Vec<FrameRef>,
    ) -> Option<u64> {
        // Before they are announced: a reader must not stand in this line.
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

    /// A reader who is close behind has them from where they are, and the page cache is spared what he is done with: its
    /// pages would cost more than to fetch and open the frames. For one who is not, they are kept as all others.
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

    /// From here on others wait for these frames.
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

    /// Gives each of these neighbours to those who wait for it: from the request of another export, or else from its own.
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
            // What the store says holds for all. Another error may be of that export's keys or root, and names them.
            if let result @ (Ok(_) | Err(VolumeError::Store(_))) = other.wait().await {
                self.finish(it, result);
            }
        };
        let followed = stream::iter(others).for_each_concurrent(None, follow);
        futures_util::join!(self.ask(volume, &own, asking), followed);
        let left = span.iter().filter(|(_, it)| it.result.borrow().is_none());
        self.ask(volume, &left.cloned().collect(), None).await;
    }

    /// Gets neighbours by one request. `asking` is held until the answer has come.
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
            // An object that was cut short lacks its last frames only.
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
            // The next read tries anew.
            self.forget(std::slice::from_ref(it));
        }
        it.1.finish(result);
    }

    /// For those who stand in line behind it.
    fn note(&self, failure: Option<&VolumeError>) {
        let failure = failure.filter(|error| is_temporary(error));
        let failure = failure.map(|error| (self.world.now(), error.clone()));
        self.failure.replace(failure);
    }

    /// Puts what was fetched into the fill cache. Where no room is ready some is made, and meanwhile it stays in memory:
    /// for [`ROOM_WAIT_MAX`] all together, or for [`READ_ROOM_WAIT_MAX`] if it was read to its end.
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

    /// What was fetched leaves the memory. What failed left it before, and may be on its way again.
    fn forget(&self, span: &[(FrameRef, Rc<Joined>)]) {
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

    /// None if it was not fetched.
    fn bytes(&self) -> Option<Bytes> {
        self.result.borrow().clone()?.ok()
    }

    async fn wait(&self) -> Result<Bytes, VolumeError> {
        loop {
            // Made before the look: a result that comes in between wakes it.
            let done = self.changed.notified();
            if let Some(result) = self.result.borrow().clone() {
                return result;
            }
            done.await;
        }
    }

    async fn copy(&self, piece: &Piece, part: &mut [u8]) -> Result<(), VolumeError> {
        let bytes = self.wait().await?;
        let from = index(u64::from(piece.skip) * PAGE_BYTES);
        let to = from + index(piece.run.bytes());
        let found = bytes.get(from..to);
        part.copy_from_slice(found.ok_or_else(|| short_frame(&piece.frame))?);
        Ok(())
    }

    /// Waits until somebody has read it to its end.
    async fn read(&self) {
        while !self.is_read.get() {
            self.changed.notified().await;
        }
    }
}

/// What has come of these frames, as the fill cache takes it.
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

/// A length in memory: buffers are far smaller than the address space.
pub(crate) fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a buffer's length fits the address space")
}
