//! Warming up: what an export holds is brought into the cache before anybody reads it. Of one that is prepared, so that its
//! guest does not begin on a cold disk; of any that is open, if an operator asks. What was written last comes first, or
//! some stretch of addresses.
//!
//! ```text
//! asked -> Running --> Done      what was asked for is there, or all that there is
//!             |  '---> Stopped   something is left out: the store fails too often, or the cache takes no more
//!             '------> over: promoted, closed, or prepared anew (which goes on with the newer cut)
//! ```
//!
//! A level: what is in the cache already counts, so asking again costs next to nothing, and never brings more than was
//! asked for last. It stands behind everybody else: [`READS_MAX`] short requests at a time of all warm-ups of a shard, or a few
//! long ones; none while clients wait for room in the cache; and never more than half of what the cache
//! may give. Nobody waits for it, and what it could not bring is fetched when it is read.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Cache, Known, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use glidefs_volume::{FrameRef, Volume, VolumeError, openings, span_bytes, together};
use world::World;
use world::sync::{Semaphore, SemaphorePermit};

use crate::control::{WarmDocument, WarmState};
use crate::export::context::ShardContext;
use crate::export::{Export, Role};

/// Requests of all warm-ups under way at a time; further ones wait their turn.
pub(crate) const READS_MAX: usize = 32;
/// A request counts once for each so many bytes that it holds: 8 MiB for all. What was written at random comes by a few pages each.
const READ_BYTES: u64 = 256 << 10;
/// A look at the map counts as so many: it may ask for as many leaves at a time.
const LOOKUP_READS: u32 = 16;
/// Where nobody says how much.
pub(crate) const BYTES_DEFAULT: u64 = 256 << 20;
/// A leaf of the map is looked at for each so many bytes that are asked for: where little lies far apart the map would
/// cost more than it brings. Full ones stand for 8 MiB at least.
const LEAF_WORTH_BYTES: u64 = 2 << 20;
/// Times that requests fail, each after several attempts. Then it is over, until somebody prepares again.
const FAILURES_MAX: u32 = 4;
/// Over what is wanted. Each one but the last has left something out: a request failed, or pages were moved since the look.
const PASSES_MAX: u32 = 4;
/// How long a few frames wait for room in the cache.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// Before it is looked again whether clients still wait for room.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// Half a minute of those in a row end it: it keeps its export open, and so its volume from other nodes.
const BUSY_PAUSES_MAX: u32 = 150;

/// Addresses that are looked up at a time: 64 MiB.
const WINDOW_PAGES: u64 = (64 << 20) / PAGE_BYTES;

/// What is to be brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// At most.
    pub(crate) bytes: u64,
    /// None: what was written last first, from anywhere.
    pub(crate) pages: Option<PageRange>,
}

/// One is under way that brings other pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Busy;

/// How warm an export is.
#[derive(Debug, Default)]
pub(crate) struct Warm {
    /// None: nobody asked.
    state: Cell<Option<WarmState>>,
    wanted: Cell<Option<Wanted>>,
    bytes_max: Cell<u64>,
    bytes: Cell<u64>,
    note: RefCell<Option<String>>,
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

    fn end(&self, state: WarmState, note: Option<String>) {
        self.state.set(Some(state));
        self.note.replace(note);
    }
}

/// Brings what is wanted of an export into the cache, in the background; one that is under way for the same pages goes on
/// to the new bound.
pub(crate) fn start<W: World>(
    context: &Rc<ShardContext<W>>,
    export: &Rc<Export<W>>,
    wanted: Wanted,
) -> Result<(), Busy> {
    let warm = &export.warm;
    let before = warm.wanted.get().filter(|_| warm.is_running());
    if before.is_some_and(|before| before.pages != wanted.pages) {
        return Err(Busy);
    }
    let bytes_max = wanted.bytes.min(half_of_room(&context.cache));
    warm.wanted.set(Some(wanted));
    warm.bytes_max.set(bytes_max);
    if before.is_some() {
        return Ok(());
    }
    warm.bytes.set(0);
    warm.end(WarmState::Running, None);
    let (context, export) = (Rc::clone(context), Rc::clone(export));
    let world = context.world.clone();
    world.spawn(async move { run(&context, &export, wanted.pages).await });
    Ok(())
}

/// A prepared export that takes the place of another one is as warm as that was asked to be.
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

/// What is fetched before anybody asks for it gets no more, or its own frames would push each other out.
pub(crate) fn half_of_room<W: World>(cache: &Cache<W>) -> u64 {
    cache.clean_room_bytes() / 2
}

/// What a frame takes in the cache at most.
fn cost(frame: &FrameRef) -> u64 {
    frame.pages.bytes() + PAGE_BYTES
}

/// Why it ends before all is there.
enum Stop {
    /// Nobody wants it any more.
    Over,
    Failed(String),
}

async fn run<W: World>(context: &ShardContext<W>, export: &Export<W>, pages: Option<PageRange>) {
    let Some(volume) = export.frames().volume() else {
        let why = "the volume is not published yet, or the store has been unreachable since startup; drain the export and try again";
        return export.warm.end(WarmState::Stopped, Some(why.to_owned()));
    };
    let before = export.meter().io.get().warmed_bytes;
    let mut warming = Warming {
        context,
        export,
        volume,
        role: export.role(),
        pass: Pass::default(),
        failures: 0,
        keeping: Semaphore::new(1),
    };
    match Box::pin(warming.bring_all(pages)).await {
        Ok(()) => export.warm.end(WarmState::Done, None),
        Err(Stop::Over) => export.warm.end(WarmState::Stopped, None),
        Err(Stop::Failed(why)) => export.warm.end(WarmState::Stopped, Some(why)),
    }
    // Whoever asked is to find it open, and so is the guest that it was for.
    export.clients.renew(context.world.now());
    export.orders.wake.notify_one();
    let fetched_bytes = export.meter().io.get().warmed_bytes - before;
    let bytes = export.warm.bytes.get();
    tracing::info!(export = %export.name(), bytes, fetched_bytes, "warm-up finished");
}

/// A warm-up under way.
struct Warming<'a, W: World> {
    context: &'a ShardContext<W>,
    export: &'a Export<W>,
    volume: Volume<W>,
    /// With which it began.
    role: Role,
    pass: Pass,
    failures: u32,
    /// One fetch at a time waits for room, or some would lose their patience to the others.
    keeping: Semaphore,
}

/// Once over what is wanted.
#[derive(Default)]
struct Pass {
    /// Of the map when it began.
    version: u64,
    /// Bytes that are there, or were asked for.
    planned: u64,
    /// There is more than this bound allows.
    cut_at: Option<u64>,
    /// Another one may bring what this one could not.
    has_skipped: bool,
}

impl<W: World> Warming<'_, W> {
    async fn bring_all(&mut self, pages: Option<PageRange>) -> Result<(), Stop> {
        let warm = &self.export.warm;
        for _ in 0..PASSES_MAX {
            warm.bytes.set(0);
            self.pass = Pass {
                version: self.volume.version(),
                ..Pass::default()
            };
            match pages {
                None => Box::pin(self.bring_recent()).await?,
                Some(pages) => Box::pin(self.bring_pages(pages)).await?,
            }
            // Somebody may have asked for more since.
            let is_raised = self.pass.cut_at.is_some_and(|it| it < self.bytes_max());
            if self.pass.has_skipped || is_raised {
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
                Ok(frames) => Box::pin(self.bring(frames)).await?,
                Err(error) => self.failed(&error)?,
            }
            start = end;
            // Where nothing is, nothing is waited for.
            self.context.world.yield_now().await;
        }
        Ok(())
    }

    async fn bring_recent(&mut self) -> Result<(), Stop> {
        let mut recent = self.volume.recent();
        while self.pass.cut_at.is_none() && recent.leaves() < self.leaves_max() {
            self.calm().await?;
            let looked = {
                // It may read leaves.
                let turn = self.context.warming.acquire_many(LOOKUP_READS).await;
                let _turn = turn.expect("never closed");
                Box::pin(recent.more()).await
            };
            match looked {
                Ok(Some(frames)) => Box::pin(self.bring(frames)).await?,
                Ok(None) => return Ok(()),
                Err(error) => self.failed(&error)?,
            }
        }
        let bytes_max = self.bytes_max();
        self.pass.cut_at.get_or_insert(bytes_max);
        Ok(())
    }

    async fn bring(&mut self, frames: Vec<FrameRef>) -> Result<(), Stop> {
        let lacking = self.lacking(frames);
        let mut rest = &lacking[..];
        while !rest.is_empty() {
            if let Err(error) = self.fetch_until_failure(&mut rest).await? {
                self.failed(&error)?;
            }
        }
        Ok(())
    }

    /// Takes frames away and fetches them, side by side. Those that are under way when one fails are awaited, and count as one failure.
    async fn fetch_until_failure(
        &self,
        rest: &mut &[FrameRef],
    ) -> Result<Result<(), VolumeError>, Stop> {
        let (has_failed, mut outcome) = (Cell::new(false), Ok(Ok(())));
        let batches = std::iter::from_fn(|| match rest.is_empty() || has_failed.get() {
            true => None,
            false => rest.split_off(..together(rest)),
        });
        // One at a time stands in line: warm-ups take turns, and one that is over leaves nothing there.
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

    /// The right to have the bytes of these neighbours in memory.
    async fn turn(&self, batch: &[FrameRef]) -> Result<SemaphorePermit<'_>, Stop> {
        self.calm().await?;
        let opened = &batch[openings(batch).next().unwrap_or_default()];
        let plain_bytes: u64 = opened.iter().map(|it| it.pages.bytes()).sum();
        let turns = (span_bytes(batch) + plain_bytes)
            .div_ceil(READ_BYTES)
            .clamp(1, READS_MAX as u64);
        let turn = self
            .context
            .warming
            .acquire_many(u32::try_from(turns).expect("few"));
        Ok(turn.await.expect("never closed"))
    }

    /// Those of the frames that are not here, as many as there is room for.
    fn lacking(&mut self, frames: Vec<FrameRef>) -> Vec<FrameRef> {
        let mut lacking = Vec::new();
        for frame in frames {
            let cost = cost(&frame);
            if self.pass.planned + cost > self.bytes_max() {
                // Enough: what is smaller is not worth another look.
                self.pass.cut_at = Some(self.bytes_max());
                break;
            }
            self.pass.planned += cost;
            if self.export.frames().keeps(&frame) || self.is_in_log(&frame) {
                self.has(&frame);
            } else {
                lacking.push(frame);
            }
        }
        lacking
    }

    /// It was written here.
    fn is_in_log(&self, frame: &FrameRef) -> bool {
        let known = self.export.known(frame.pages);
        known.iter().all(|(_, known)| *known != Known::Absent)
    }

    /// Neighbours, by one request. The inner error is the store's.
    async fn fetch(&self, batch: &[FrameRef]) -> Result<Result<(), VolumeError>, Stop> {
        let span = match Box::pin(self.volume.span(batch)).await {
            Ok(span) => span,
            Err(error) => return Ok(Err(error)),
        };
        for some in openings(batch).map(|some| &batch[some]) {
            let opened = Box::pin(self.volume.opened(batch, &span, some)).await;
            if self.is_over() {
                return Err(Stop::Over);
            }
            let sound = opened.iter().map_while(|it| it.as_ref().ok().cloned());
            self.keep(some, sound.collect()).await?;
            if let Some(error) = opened.into_iter().find_map(Result::err) {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    /// The first of these frames, as many as have bytes.
    async fn keep(&self, frames: &[FrameRef], bytes: Vec<Bytes>) -> Result<(), Stop> {
        let _turn = self.keeping.acquire().await.map_err(|_closed| no_room())?;
        let (frames, cache) = (&frames[..bytes.len()], &self.context.cache);
        let is_here = |frame: &FrameRef| self.export.frames().keeps(frame);
        // A reader may have been faster.
        let new = frames.iter().zip(bytes).filter(|(it, _)| !is_here(it));
        let new: Vec<_> = new
            .map(|(it, bytes)| (crate::export::read::frames::key(it), bytes))
            .collect();
        let mut patience = ROOM_WAIT_MAX;
        let are_kept = cache
            .fill_within(&new, &mut patience, || self.is_over())
            .await;
        for (_, bytes) in new.iter().filter(|(key, _)| cache.keeps(*key)) {
            self.export
                .count(|io| io.warmed_bytes += bytes.len() as u64);
        }
        frames
            .iter()
            .filter(|it| is_here(it))
            .for_each(|it| self.has(it));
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
        if error.is_missing() && self.volume.version() != self.pass.version {
            // It was moved since the look.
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

    /// Promoted, prepared anew, or let go.
    fn is_over(&self) -> bool {
        self.export.role() != self.role || self.export.stops()
    }

    fn has(&self, frame: &FrameRef) {
        let bytes = &self.export.warm.bytes;
        bytes.set(bytes.get() + cost(frame));
    }

    fn bytes_max(&self) -> u64 {
        self.export.warm.bytes_max.get()
    }

    fn leaves_max(&self) -> u64 {
        self.bytes_max().div_ceil(LEAF_WORTH_BYTES)
    }
}

fn no_room() -> Stop {
    let why = "the cache cannot accept more data: it has too much dirty data, or has stopped";
    Stop::Failed(why.to_owned())
}
