//! Loads an export's data into the cache before it is read: when it opens, when it is prepared, or on request.
//!
//! ```text
//! start -> Running --> Done      the requested amount, or all data, is cached
//!             |  '---> Stopped   incomplete: repeated store failures, or no cache space
//!             '------> cancelled: promoted, closed, or prepared again (continues with the newer cut)
//! ```
//!
//! Requests are idempotent: cached data counts toward the latest target, so repeating one is cheap. Warm-up has the
//! lowest priority. A shard runs at most [`READS_MAX`] small requests, or a few large ones, and none while clients wait
//! for cache space. A warm-up uses at most half of the evictable cache. Nothing blocks on it, and data that it skips is
//! fetched on demand.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, FillKey, Known, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use glidefs_volume::{
    FrameRef, HotSet, Source, Volume, VolumeError, in_place, span_bytes, together,
};
use world::World;
use world::sync::{Semaphore, SemaphorePermit};

use crate::control::{WarmDocument, WarmState};
use crate::export::context::ShardContext;
use crate::export::read::frames::{Piece, is_temporary, key};
use crate::export::{Export, Role};

/// Permits for concurrent store requests, shared by a shard's warm-ups.
pub(crate) const READS_MAX: usize = 32;
/// Buffered bytes per permit, 8 MiB in total. Randomly written data yields only a few pages per request.
const READ_BYTES: u64 = 256 << 10;
/// Permits per map lookup, which can fetch this many leaves concurrently.
const LOOKUP_READS: u32 = 16;
const BYTES_DEFAULT: u64 = 256 << 20;
/// At most one map leaf is read per this many requested bytes, or a sparse map would cost more than its data. A full
/// leaf covers at least 8 MiB.
const LEAF_WORTH_BYTES: u64 = 2 << 20;
/// Failed requests, each already retried, after which the warm-up stops until it is requested again.
const FAILURES_MAX: u32 = 4;
/// Limit on passes. A pass is repeated if a request failed or pages were relocated after the lookup.
const PASSES_MAX: u32 = 4;
/// How long a batch of frames waits for cache space.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// Poll interval while clients wait for cache space.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// Give up after 30 s of consecutive pauses: a warm-up keeps its export open, which blocks other nodes.
const BUSY_PAUSES_MAX: u32 = 150;

/// Pages per map lookup.
const WINDOW_PAGES: u64 = (64 << 20) / PAGE_BYTES;

/// Blocks of the hot set per step. Their frames are fetched in the order in which they are stored.
const HOT_BLOCKS_MAX: usize = 1024;
/// Decoded bytes per request.
const BATCH_BYTES_MAX: u64 = 4 << 20;
/// A request for hot frames reads at most this fraction more, in the gaps between them.
const HOT_GAP_SHARE: u64 = 8;

/// Which data comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Range(PageRange),
    /// The most recently written data first.
    Recent,
    /// The hot set, the hottest pages first.
    Hot,
    /// The hot set. If there is none, [`BYTES_DEFAULT`] of recent data.
    HotOrRecent,
    HotThenRecent,
    /// All data, which is then pinned in the cache.
    Whole,
    HotThenWhole,
}

/// The data to prefetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Upper limit.
    pub(crate) bytes: u64,
    pub(crate) selection: Selection,
}

/// A warm-up of a different range is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Busy;

/// An export's warm-up progress.
#[derive(Debug, Default)]
pub(crate) struct Warm {
    /// `None` if no warm-up was requested.
    state: Cell<Option<WarmState>>,
    wanted: Cell<Option<Wanted>>,
    bytes_max: Cell<u64>,
    bytes: Cell<u64>,
    note: RefCell<Option<String>>,
    /// It was requested again while it ran, so the hint may have changed.
    is_repeated: Cell<bool>,
    /// The latest run met a store error that may pass.
    pub(super) has_met_outage: Cell<bool>,
}

impl Warm {
    pub(crate) fn document(&self) -> Option<WarmDocument> {
        let document = |state| WarmDocument {
            state,
            bytes_max: self.bytes_max.get(),
            bytes: self.bytes.get(),
            note: self.note.borrow().clone(),
        };
        self.state.get().map(document)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.get() == Some(WarmState::Running)
    }

    pub(super) fn clear(&self) {
        self.state.set(None);
    }

    pub(crate) fn stop(&self, note: String) {
        self.end(WarmState::Stopped, Some(note));
    }

    fn end(&self, state: WarmState, note: Option<String>) {
        self.state.set(Some(state));
        self.note.replace(note);
    }
}

/// Starts a background warm-up. If one is running for the same range, updates its byte limit.
pub(crate) fn start<W: World>(
    context: &Rc<ShardContext<W>>,
    export: &Rc<Export<W>>,
    wanted: Wanted,
) -> Result<(), Busy> {
    let warm = &export.warm;
    let before = warm.wanted.get().filter(|_| warm.is_running());
    let range = |it: Wanted| match it.selection {
        Selection::Range(pages) => Some(pages),
        _ => None,
    };
    if before.is_some_and(|before| range(before) != range(wanted)) {
        return Err(Busy);
    }
    let bytes_max = wanted.bytes.min(half_of_room(&context.cache));
    warm.wanted.set(Some(wanted));
    warm.bytes_max.set(bytes_max);
    warm.is_repeated.set(before.is_some());
    if before.is_some() {
        return Ok(());
    }
    warm.bytes.set(0);
    warm.end(WarmState::Running, None);
    let (context, export) = (Rc::clone(context), Rc::clone(export));
    let world = context.world.clone();
    world.spawn(async move {
        let before = export.meter().io.get().warmed_bytes;
        run(&context, &export, &export.warm).await;
        // Restart the idle timer so that the requester and the guest find the export still open.
        export.clients.renew(context.world.now());
        export.orders.wake.notify_one();
        let fetched_bytes = export.meter().io.get().warmed_bytes - before;
        let bytes = export.warm.bytes.get();
        tracing::info!(export = %export.name(), bytes, fetched_bytes, "warm-up finished");
    });
    Ok(())
}

/// Runs the warm-up that nobody has requested, which does not keep the export open. Returns whether it is complete.
pub(super) async fn prefetch<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    selection: Selection,
) -> bool {
    let (warm, bytes) = (&export.hot.progress, u64::MAX);
    warm.wanted.set(Some(Wanted { bytes, selection }));
    warm.bytes_max.set(half_of_room(&context.cache));
    warm.end(WarmState::Running, None);
    warm.has_met_outage.set(false);
    run(context, export, warm).await;
    warm.state.get() == Some(WarmState::Done)
}

/// Carries the warm-up request of `before` over to the prepared export that replaces it.
pub(crate) fn go_on<W: World>(
    context: &Rc<ShardContext<W>>,
    before: &Export<W>,
    export: &Rc<Export<W>>,
) {
    if let Some(wanted) = before.warm.wanted.get() {
        let started = start(context, export, wanted);
        assert_eq!(started, Ok(()), "it was opened just now");
    }
}

/// The limit for any prefetch, so that it does not evict its own frames.
pub(crate) fn half_of_room<W: World>(cache: &Cache<W>) -> u64 {
    cache.clean_room_bytes() / 2
}

/// Upper bound on a frame's size in the cache.
fn cost(frame: &FrameRef) -> u64 {
    frame.pages.bytes() + PAGE_BYTES
}

/// Why a warm-up ended early.
enum Stop {
    /// Cancelled.
    Over,
    Failed(String),
}

async fn run<W: World>(context: &ShardContext<W>, export: &Export<W>, warm: &Warm) {
    let Some(volume) = export.frames().volume() else {
        let why = "the volume is not published yet, or the store has been unreachable since startup; drain the export and try again";
        return warm.stop(why.to_owned());
    };
    let mut warming = Warming {
        context,
        export,
        warm,
        volume,
        role: export.role(),
        pass: Pass::default(),
        failures: 0,
        keeping: Semaphore::new(1),
    };
    match Box::pin(warming.bring_all()).await {
        Ok(()) => warm.end(WarmState::Done, None),
        Err(Stop::Over) => warm.end(WarmState::Stopped, None),
        Err(Stop::Failed(why)) => warm.stop(why),
    }
}

/// A running warm-up.
struct Warming<'a, W: World> {
    context: &'a ShardContext<W>,
    export: &'a Export<W>,
    warm: &'a Warm,
    volume: Volume<W>,
    /// The export's role at the start.
    role: Role,
    pass: Pass,
    failures: u32,
    /// Only one fetch at a time waits for space, so that fetches do not time out competing with each other.
    keeping: Semaphore,
}

/// One pass over the requested data.
#[derive(Default)]
struct Pass {
    /// The map version at the start of the pass.
    version: u64,
    /// Bytes cached or requested.
    planned: u64,
    /// The byte limit that truncated this pass, if any.
    cut_at: Option<u64>,
    /// Some data was skipped, and another pass may get it.
    has_skipped: bool,
    /// The hot frames that are counted in `planned`.
    hot: BTreeSet<FillKey>,
    /// Requests read little besides the wanted frames.
    is_sparing: bool,
    /// Progress counts the volume's pages instead of frames.
    is_whole: bool,
}

impl<W: World> Warming<'_, W> {
    async fn bring_all(&mut self) -> Result<(), Stop> {
        let warm = self.warm;
        for passes in 1..=PASSES_MAX {
            warm.bytes.set(0);
            warm.is_repeated.set(false);
            self.pass = Pass {
                version: self.volume.version(),
                ..Pass::default()
            };
            Box::pin(self.bring_selection()).await?;
            // The limit may have been raised during the pass.
            let is_raised = self.pass.cut_at.is_some_and(|it| it < self.bytes_max());
            let has_new_hint = warm.is_repeated.get()
                && self.export.hot.with(HotSet::hot_pages) > 0
                && passes < PASSES_MAX;
            if self.pass.has_skipped || is_raised || has_new_hint {
                continue;
            }
            let wanted_bytes = warm.wanted.get().map_or(0, |wanted| wanted.bytes);
            if self.pass.cut_at.is_some_and(|it| it < wanted_bytes) {
                let why = "the warm-up reached its limit of half the cache; request a smaller range, or raise `cache.disk_size_gb`";
                return Err(Stop::Failed(why.to_owned()));
            }
            return Ok(());
        }
        let why =
            "some data was repeatedly relocated in the store or could not be fetched; try again";
        Err(Stop::Failed(why.to_owned()))
    }

    fn selection(&self) -> Selection {
        self.warm
            .wanted
            .get()
            .map_or(Selection::Recent, |it| it.selection)
    }

    async fn bring_selection(&mut self) -> Result<(), Stop> {
        match self.selection() {
            Selection::Range(pages) => Box::pin(self.bring_pages(pages)).await,
            Selection::Whole => Box::pin(self.bring_whole()).await,
            Selection::HotThenWhole => {
                Box::pin(self.bring_hot()).await?;
                Box::pin(self.bring_whole()).await
            }
            Selection::Recent => Box::pin(self.bring_recent()).await,
            Selection::HotOrRecent if self.export.hot.with(HotSet::hot_pages) == 0 => {
                self.warm.bytes_max.set(self.bytes_max().min(BYTES_DEFAULT));
                Box::pin(self.bring_recent()).await?;
                // Reaching the default size completes the request.
                self.pass.cut_at = None;
                Ok(())
            }
            Selection::Hot | Selection::HotOrRecent => Box::pin(self.bring_hot()).await,
            Selection::HotThenRecent => {
                Box::pin(self.bring_hot()).await?;
                Box::pin(self.bring_recent()).await
            }
        }
    }

    async fn bring_hot(&mut self) -> Result<(), Stop> {
        let ranks = self.export.hot.with(HotSet::ranked);
        self.pass.is_sparing = true;
        for blocks in ranks.iter().flat_map(|it| it.chunks(HOT_BLOCKS_MAX)) {
            if self.pass.cut_at.is_some() {
                break;
            }
            let mut pieces = self
                .pieces(blocks.iter().map(|it| it.ranges().collect()))
                .await?;
            let frames = in_place(pieces.iter().map(|it| it.frame.clone()).collect());
            pieces.retain(|it| !self.is_in_log(it.run));
            let is_wanted = |it: &&Piece| {
                let source = Source::Frame {
                    frame: it.frame.clone(),
                    skip: it.skip,
                };
                self.export.frames().wanted(it.run, source).is_some()
            };
            let missing =
                BTreeSet::from_iter(pieces.iter().filter(is_wanted).map(|it| key(&it.frame)));
            let keys = Vec::from_iter(frames.iter().map(key));
            Box::pin(self.bring(frames, Some(&missing))).await?;
            self.pass.hot.extend(keys);
            let cache = self.context.cache.for_volume(self.volume.root().volume);
            pieces
                .iter()
                .for_each(|it| cache.mark_hot(key(&it.frame), &it.pages()));
        }
        self.pass.is_sparing = false;
        Ok(())
    }

    async fn bring_whole(&mut self) -> Result<(), Stop> {
        (self.pass.cut_at, self.pass.planned, self.pass.is_whole) = (None, 0, true);
        self.warm.bytes.set(0);
        self.warm.bytes_max.set(self.export.size_bytes());
        let end = self.export.size_bytes().div_ceil(PAGE_BYTES);
        for start in (0..end.div_ceil(WINDOW_PAGES)).map(|it| it * WINDOW_PAGES) {
            if !self.export.hot.is_whole() {
                return Err(Stop::Over);
            }
            let window = PageRange::new(start, (start + WINDOW_PAGES).min(end));
            let pieces = self.pieces([vec![window]].into_iter()).await?;
            self.warm
                .bytes
                .update(|it| it + pieces.iter().map(|it| it.run.bytes()).sum::<u64>());
            // Pages in the log count as missing, because only fills can be pinned.
            let missing = pieces
                .iter()
                .filter(|it| !self.export.frames().keeps_piece(it));
            let missing = in_place(missing.map(|it| it.frame.clone()).collect());
            Box::pin(self.fetch_all(&missing)).await?;
            pieces
                .iter()
                .for_each(|it| self.context.cache.pin(key(&it.frame), &it.pages()));
        }
        Ok(())
    }

    /// Looks up groups of sorted, nearby ranges. Waits first until the log's index and the boot object are complete,
    /// because they may have the same pages.
    async fn pieces(
        &mut self,
        groups: impl Iterator<Item = Vec<PageRange>>,
    ) -> Result<Vec<Piece>, Stop> {
        while !self.is_over()
            && (self.export.frames().is_booting()
                || self.export.local().is_some_and(|it| !it.is_indexed()))
        {
            self.context.world.sleep(BUSY_PAUSE).await;
        }
        self.calm().await?;
        let (volume, world) = (&self.volume, &self.context.world);
        let lookups = stream::iter(groups).map(async |ranges| {
            let _turn = self.context.warming.acquire().await;
            // Lookups in memory never suspend.
            world.yield_now().await;
            Box::pin(volume.lookup_among(&ranges)).await
        });
        let found: Vec<_> = lookups.buffered(LOOKUP_READS as usize).collect().await;
        if let Some(error) = found.iter().find_map(|it| it.as_ref().err()) {
            self.failed(error)?;
        }
        Ok(found
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(Piece::of)
            .collect())
    }

    async fn bring_pages(&mut self, pages: PageRange) -> Result<(), Stop> {
        let mut start = pages.start.0;
        while self.pass.cut_at.is_none() && start < pages.end.0 {
            self.calm().await?;
            let end = (start + WINDOW_PAGES).min(pages.end.0);
            let looked = {
                let turn = self.context.warming.acquire_many(LOOKUP_READS).await;
                let _turn = turn.expect("never closed");
                Box::pin(self.volume.frames_of(PageRange::new(start, end))).await
            };
            match looked {
                Ok(frames) => Box::pin(self.bring(frames, None)).await?,
                Err(error) => self.failed(&error)?,
            }
            start = end;
            // Empty ranges never suspend, so yield explicitly.
            self.context.world.yield_now().await;
        }
        Ok(())
    }

    async fn bring_recent(&mut self) -> Result<(), Stop> {
        let mut recent = self.volume.recent();
        while self.pass.cut_at.is_none() && recent.leaves() < self.leaves_max() {
            self.calm().await?;
            let looked = {
                // The lookup may fetch map leaves.
                let turn = self.context.warming.acquire_many(LOOKUP_READS).await;
                let _turn = turn.expect("never closed");
                Box::pin(recent.more()).await
            };
            match looked {
                Ok(Some(frames)) => Box::pin(self.bring(frames, None)).await?,
                Ok(None) => return Ok(()),
                Err(error) => self.failed(&error)?,
            }
        }
        let bytes_max = self.bytes_max();
        self.pass.cut_at.get_or_insert(bytes_max);
        Ok(())
    }

    /// Caches frames up to the byte limit. With `missing`, the others count as cached.
    async fn bring(
        &mut self,
        frames: Vec<FrameRef>,
        missing: Option<&BTreeSet<FillKey>>,
    ) -> Result<(), Stop> {
        let lacking = self.lacking(frames, missing);
        self.fetch_all(&lacking).await
    }

    async fn fetch_all(&mut self, mut rest: &[FrameRef]) -> Result<(), Stop> {
        while !rest.is_empty() {
            if let Err(error) = self.fetch_until_failure(&mut rest).await? {
                self.failed(&error)?;
            }
        }
        Ok(())
    }

    /// Removes frames from `rest` and fetches them concurrently. After a failure, awaits the fetches in flight and
    /// reports only the first error.
    async fn fetch_until_failure(
        &self,
        rest: &mut &[FrameRef],
    ) -> Result<Result<(), VolumeError>, Stop> {
        let (has_failed, mut outcome) = (Cell::new(false), Ok(Ok(())));
        let batches = std::iter::from_fn(|| match rest.is_empty() || has_failed.get() {
            true => None,
            false => rest.split_off(..batch_len(rest, self.pass.is_sparing)),
        });
        // Queue one batch at a time, so that warm-ups alternate and a cancelled one leaves no waiters.
        let begun = stream::iter(batches).then(async |batch| (batch, self.turn(batch).await));
        let fetches = begun.map(async |(batch, turn)| {
            let _turn = turn?;
            Box::pin(self.fetch(batch)).await
        });
        let mut fetches = pin!(fetches.buffer_unordered(READS_MAX));
        while let Some(fetched) = fetches.next().await {
            if !matches!(fetched, Ok(Ok(()))) && !has_failed.replace(true) {
                outcome = fetched;
            }
        }
        outcome
    }

    /// Acquires permits for the memory that `batch` needs.
    async fn turn(&self, batch: &[FrameRef]) -> Result<SemaphorePermit<'_>, Stop> {
        self.calm().await?;
        let plain_bytes: u64 = batch.iter().map(|it| it.pages.bytes()).sum();
        let turns = (span_bytes(batch) + plain_bytes)
            .div_ceil(READ_BYTES)
            .clamp(1, READS_MAX as u64);
        let turn = self
            .context
            .warming
            .acquire_many(u32::try_from(turns).expect("few"));
        Ok(turn.await.expect("never closed"))
    }

    /// Returns the uncached frames that fit within the byte limit.
    fn lacking(
        &mut self,
        mut frames: Vec<FrameRef>,
        missing: Option<&BTreeSet<FillKey>>,
    ) -> Vec<FrameRef> {
        frames.retain(|it| !self.pass.hot.contains(&key(it)));
        let mut lacking = Vec::new();
        for frame in frames {
            let cost = cost(&frame);
            if self.pass.planned + cost > self.bytes_max() {
                // Searching for a smaller frame that fits is not worthwhile.
                self.pass.cut_at = Some(self.bytes_max());
                break;
            }
            self.pass.planned += cost;
            let is_cached = match missing {
                Some(missing) => !missing.contains(&key(&frame)),
                None => self.export.frames().keeps(&frame) || self.is_in_log(frame.pages),
            };
            if is_cached {
                self.has(&frame);
            } else {
                lacking.push(frame);
            }
        }
        lacking
    }

    fn is_in_log(&self, pages: PageRange) -> bool {
        let known = self.export.known(pages);
        known.iter().all(|(_, known)| *known != Known::Absent)
    }

    /// Fetches adjacent frames with one request. The inner error comes from the store.
    async fn fetch(&self, batch: &[FrameRef]) -> Result<Result<(), VolumeError>, Stop> {
        let keep = async |frames| Box::pin(self.keep(frames)).await;
        let (kept, error) = self
            .export
            .frames()
            .prefetch(&self.volume, batch, keep)
            .await;
        let cached = batch.iter().filter(|it| self.export.frames().keeps(it));
        cached.for_each(|it| self.has(it));
        kept.map(|()| error.map_or(Ok(()), Err))
    }

    async fn keep(&self, mut new: Vec<(FillKey, Bytes)>) -> Result<(), Stop> {
        let _turn = self.keeping.acquire().await.map_err(|_closed| no_room())?;
        let cache = &self.context.cache;
        // Another export may have cached some already.
        new.retain(|(key, _)| !cache.keeps(*key));
        let mut patience = ROOM_WAIT_MAX;
        let are_kept = cache
            .fill_within(&new, &mut patience, || self.is_over())
            .await;
        for (_, bytes) in new.iter().filter(|(key, _)| cache.keeps(*key)) {
            self.export
                .count(|io| io.warmed_bytes += bytes.len() as u64);
        }
        match are_kept {
            true => Ok(()),
            false if self.is_over() => Err(Stop::Over),
            false => {
                self.keeping.close();
                Err(no_room())
            }
        }
    }

    /// Waits until no client waits for room in the cache.
    async fn calm(&self) -> Result<(), Stop> {
        for _ in 0..BUSY_PAUSES_MAX {
            if self.is_over() {
                return Err(Stop::Over);
            }
            if self.pass.planned > half_of_room(&self.context.cache) {
                return Err(no_room());
            }
            if !self.context.cache.has_waiting_writers() {
                return Ok(());
            }
            self.context.world.sleep(BUSY_PAUSE).await;
        }
        Err(no_room())
    }

    fn failed(&mut self, error: &VolumeError) -> Result<(), Stop> {
        self.pass.has_skipped = true;
        self.warm
            .has_met_outage
            .update(|it| it || is_temporary(error));
        if error.is_missing() && self.volume.version() != self.pass.version {
            // The data was relocated after the lookup.
            return Ok(());
        }
        self.failures += 1;
        if self.failures < FAILURES_MAX {
            return Ok(());
        }
        Err(Stop::Failed(format!(
            "cannot read from the store ({error}); try again when it is available"
        )))
    }

    /// Whether the export was promoted, prepared again or closed.
    fn is_over(&self) -> bool {
        self.export.role() != self.role || self.export.stops()
    }

    fn has(&self, frame: &FrameRef) {
        if !self.pass.is_whole {
            self.warm.bytes.update(|it| it + cost(frame));
        }
    }

    fn bytes_max(&self) -> u64 {
        self.warm.bytes_max.get()
    }

    fn leaves_max(&self) -> u64 {
        self.bytes_max().div_ceil(LEAF_WORTH_BYTES)
    }
}

/// The number of leading frames that share a request.
fn batch_len(frames: &[FrameRef], is_sparing: bool) -> usize {
    let (mut plain, mut stored) = (0, 0);
    let batch = frames[..together(frames)].iter().take_while(|it| {
        plain += it.pages.bytes();
        stored += it.bytes.end.saturating_sub(it.bytes.start);
        let span = it.bytes.end.saturating_sub(frames[0].bytes.start);
        plain <= BATCH_BYTES_MAX && (!is_sparing || span <= stored + stored / HOT_GAP_SHARE)
    });
    batch.count().max(1)
}

fn no_room() -> Stop {
    let why = "the cache cannot accept more data: it has too much dirty data, or has stopped";
    Stop::Failed(why.to_owned())
}
