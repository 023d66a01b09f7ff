//! A cut: a position in a volume's write order, and an immutable list of where everything up to it
//! is. A sync reads those positions, never the index, so that what is written meanwhile does not
//! leak into it (rule 2). The one exception is [`Cut::read_completed`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::ControlFlow;
use std::rc::Rc;

use world::{ETag, World};

use super::fork::Newer;
use super::read::pages::Reading;
use super::together::{End, NewIntent};
use super::{CacheVolume, Missing, Shared};
use crate::index::{Base, FULL_MASK, Found, Runs, VolumeIndex, covered};
use crate::log::{Chunk, Dirty, Log};
use crate::reach::Reach;
use crate::{CacheError, Id, PAGE_BYTES, PageNo, PageRange, Seq};

/// Dirty records that a cut goes through between two yields.
const STEP: usize = 1024;
/// Regions of its index whose extents are listed between two.
const STEP_REGIONS: usize = 16;

/// The immutable content of a cut: what changed since the last published one. It may outlive its publish: what it
/// holds stays as it is. But chunks go in their order, so as long as it lives nothing behind the oldest chunk that it
/// holds comes free: to be dropped as soon as the store has it.
pub struct Cut<W: World> {
    pub seq: Seq,
    /// In order of address, disjoint.
    pub extents: Vec<CutExtent>,
    /// Of its records alone.
    index: VolumeIndex,
    pub(super) volume: CacheVolume<W>,
    /// What was written since: [`Cut::read_all`] goes by it.
    pub(super) newer: RefCell<Newer>,
    /// Whatever becomes of the volume meanwhile, the space is not reused under the reader: the bytes
    /// of another life would have sound checksums too.
    _held: Held<W>,
}

/// Chunks that a cut reads from.
struct Held<W: World> {
    shared: Rc<Shared<W>>,
    chunks: BTreeSet<u32>,
}

impl<W: World> Drop for Held<W> {
    fn drop(&mut self) {
        let mut log = self.shared.log.borrow_mut();
        for chunk in &self.chunks {
            log.chunk_mut(*chunk).cuts -= 1;
        }
        drop(log);
        self.shared.space_wanted.notify_one();
    }
}

/// A run of pages of a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutExtent {
    pub pages: PageRange,
    pub content: CutContent,
}

/// What the pages of a cut's extent hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutContent {
    Data,
    /// Data, to be completed from the volume's published map below: [`Cut::read`] returns patches.
    Partial,
    Zero,
}

impl CutContent {
    /// None: the cut does not hold the pages.
    fn of(found: &Found) -> Option<Self> {
        match found {
            Found::Absent => None,
            Found::Zero => Some(Self::Zero),
            Found::Overlaid {
                base: Base::Absent,
                overlays,
            } if covered(overlays) != FULL_MASK => Some(Self::Partial),
            Found::Log(_) | Found::Overlaid { .. } => Some(Self::Data),
        }
    }
}

impl<W: World> fmt::Debug for Cut<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cut")
            .field("seq", &self.seq)
            .field("extents", &self.extents.len())
            .finish()
    }
}

impl<W: World> CacheVolume<W> {
    /// Takes a cut after making it, and the intent to publish it, durable (rules 5, 11). It holds the
    /// oldest writes: all, or as many as fit `extents_max`, which bounds its memory, and the rest of
    /// the write that was the last to fit. None if nothing is dirty, or nothing of it may be published before a fork
    /// that begins at the published cut (rule 22).
    ///
    /// Only who publishes takes cuts, one at a time, so nothing is published meanwhile. A fork's cut is taken beside it:
    /// [`CacheVolume::cut_for_fork`]. What is committed together is cut together: [`Cache::cut_together`](super::Cache::cut_together).
    ///
    /// `nonce` and `unsent` as in [`NewIntent`].
    pub async fn cut(
        &self,
        nonce: Id,
        replaces: ETag,
        unsent: Option<Id>,
        extents_max: usize,
    ) -> Result<Option<Cut<W>>, CacheError> {
        let intent = NewIntent {
            nonce,
            replaces,
            unsent,
        };
        let alone = std::slice::from_ref(self);
        let parts = self.cache.cut_together(alone, &intent, extents_max).await?;
        let only = parts.and_then(|mut parts| parts.pop());
        Ok(only.and_then(|part| part.cut))
    }

    /// Where its next cut ends. None if there is nothing to cut, or nothing that may be published.
    pub(super) async fn cut_end(&self, extents_max: usize) -> Result<Option<End>, CacheError> {
        let Some(state) = self.state().filter(|state| state.last > state.published) else {
            return Ok(None);
        };
        let end = self
            .fork_cut()
            .map_or(state.last, |cut| cut.min(state.last));
        if end <= state.published {
            return Ok(None);
        }
        // Every record is one extent, or a few where it splits an older one.
        if end.0 - state.published.0 <= extents_max as u64 {
            return Ok(Some(End::Last));
        }
        // Looked for without holding what it reads: an intent waits for room in the log, and
        // what is held cannot make room.
        let add =
            |reach: &mut Reach, record: &Dirty, _: &mut Chunk| reach.add(record.seq, record.what());
        let reach = self
            .fold(None, end, || Reach::new(extents_max), add)
            .await?;
        Ok(reach.end().map(End::At))
    }

    /// The cut at `seq` once more, with the extents that it had. For one that was dropped because it
    /// could not be uploaded: the chunks that a cut holds can neither go nor be moved, and all chunks
    /// behind them wait.
    ///
    /// `seq` is that of a cut of this volume that is not published.
    pub async fn cut_again(&self, seq: Seq) -> Result<Cut<W>, CacheError> {
        self.pieces(seq).await
    }

    /// Pages that were written or trimmed behind the write `after`, up to `until`, in order of address. Of a cut at
    /// `after` these hold something else in a cut at `until`, and all others the same. Both are unpublished: `after` is
    /// at or above the last published cut.
    pub async fn rewritten(&self, after: Seq, until: Seq) -> Result<Vec<PageRange>, CacheError> {
        let (index, _) = self.replay(Some(after), until).await?;
        let extents = self.extents(&index).await;
        Ok(extents.iter().map(|extent| extent.pages).collect())
    }

    /// Makes an intent to publish everything written so far durable, or everything up to where a fork begins that no
    /// snapshot holds, and returns that cut. For a publish that only changes other fields of the root, or when nothing is
    /// dirty. `nonce` and `unsent` as in [`NewIntent`].
    pub async fn intend(
        &self,
        nonce: Id,
        replaces: ETag,
        unsent: Option<Id>,
    ) -> Result<Seq, CacheError> {
        let intent = NewIntent {
            nonce,
            replaces,
            unsent,
        };
        let alone = std::slice::from_ref(self);
        let cuts = self.cache.intend_together(alone, &intent).await?;
        cuts.first()
            .copied()
            .ok_or(CacheError::UnknownVolume(self.id))
    }

    /// Where its cut ends that was to end there: a fork may have been noted since that was thought of.
    pub(super) fn end_now(&self, end: End) -> Result<Seq, CacheError> {
        #[cfg(feature = "planted")]
        let passes = self.passes_forks();
        #[cfg(not(feature = "planted"))]
        let passes = false;
        let log = self.cache.shared.log.borrow();
        let volume = log.volumes.get(&self.id);
        let volume = volume.ok_or(CacheError::UnknownVolume(self.id))?;
        let cut = match end {
            End::Last => volume.last,
            End::At(cut) => cut,
        };
        let fork_cut = volume.fork_cut().filter(|_| !passes);
        Ok(fork_cut.map_or(cut, |fork_cut| cut.min(fork_cut)))
    }

    /// Where the oldest fork begins that no snapshot holds.
    fn fork_cut(&self) -> Option<Seq> {
        #[cfg(feature = "planted")]
        if self.passes_forks() {
            return None;
        }
        let log = self.cache.shared.log.borrow();
        log.volumes.get(&self.id)?.fork_cut()
    }

    #[cfg(feature = "planted")]
    fn passes_forks(&self) -> bool {
        self.cache.shared.config.planted == Some(super::Planted::ForkCutPassed)
    }

    pub(super) async fn pieces(&self, seq: Seq) -> Result<Cut<W>, CacheError> {
        let shared = &self.cache.shared;
        let (index, held) = self.replay(None, seq).await?;
        // Records that were moved just before may be on their way to the kernel still.
        shared.all_committed().await?;
        let valid_lsn = {
            let log = shared.log.borrow();
            let volume = log.volumes.get(&self.id);
            volume.map(|volume| volume.state.valid_lsn)
        };
        let extents = self.extents(&index).await;
        Ok(Cut {
            seq,
            extents,
            index,
            newer: RefCell::new(Newer::since(seq, valid_lsn)),
            volume: self.clone(),
            _held: held,
        })
    }

    /// What an index holds. Neighbours are one extent, wherever they lie in the log.
    async fn extents(&self, index: &VolumeIndex) -> Vec<CutExtent> {
        let mut extents: Vec<CutExtent> = Vec::new();
        let mut stretch = index.stretch(PageNo(0), STEP_REGIONS);
        loop {
            for (pages, found) in index.lookup(stretch, Seq(0)) {
                let Some(content) = CutContent::of(&found) else {
                    continue;
                };
                let is_whole = content != CutContent::Partial;
                match extents.last_mut() {
                    Some(last)
                        if is_whole && last.content == content && last.pages.end == pages.start =>
                    {
                        last.pages.end = pages.end;
                    }
                    _ => extents.push(CutExtent { pages, content }),
                }
            }
            if stretch.end.0 == u64::MAX {
                return extents;
            }
            stretch = index.stretch(stretch.end, STEP_REGIONS);
            self.cache.shared.world.yield_now().await;
        }
    }

    /// What the dirty records up to `until` come to, all or those behind `after`, and the chunks that they lie in.
    async fn replay(
        &self,
        after: Option<Seq>,
        until: Seq,
    ) -> Result<(VolumeIndex, Held<W>), CacheError> {
        let begin = || {
            let held = Held {
                shared: Rc::clone(&self.cache.shared),
                chunks: BTreeSet::new(),
            };
            (VolumeIndex::default(), held)
        };
        let replayed = self.fold(after, until, begin, |(index, held), record, chunk| {
            record.what().apply(index, record.seq);
            if held.chunks.insert(record.chunk) {
                chunk.cuts += 1;
            }
            ControlFlow::Continue(())
        });
        replayed.await
    }

    /// Goes through the same records in small steps, each with its chunk, until `add` has enough.
    async fn fold<T>(
        &self,
        after: Option<Seq>,
        until: Seq,
        begin: impl Fn() -> T,
        add: impl Fn(&mut T, &Dirty, &mut Chunk) -> ControlFlow<()>,
    ) -> Result<T, CacheError> {
        let published = || self.state().map_or(until, |state| state.published);
        let first = |from: Seq| after.unwrap_or(from).max(from).next();
        let mut from = published();
        let (mut sum, mut next) = (begin(), first(from));
        while next <= until {
            // A fork's cut is taken while others are published. What it has so far may be older than what the store
            // has now, so it begins anew; there is less to go through each time.
            if published() != from {
                from = published();
                (sum, next) = (begin(), first(from));
                continue;
            }
            match self.fold_step(next, until, |record, chunk| add(&mut sum, record, chunk))? {
                ControlFlow::Continue(left) => next = left,
                ControlFlow::Break(()) => break,
            }
            self.cache.shared.world.yield_now().await;
        }
        Ok(sum)
    }

    /// Shows some of the dirty records `first..=until`; goes on with the first that is left.
    fn fold_step(
        &self,
        first: Seq,
        until: Seq,
        mut add: impl FnMut(&Dirty, &mut Chunk) -> ControlFlow<()>,
    ) -> Result<ControlFlow<(), Seq>, CacheError> {
        let mut log = self.cache.shared.log.borrow_mut();
        let Log {
            volumes, chunks, ..
        } = &mut *log;
        let volume = volumes
            .get(&self.id)
            .ok_or(CacheError::UnknownVolume(self.id))?;
        let oldest = volume
            .dirty
            .front()
            .map_or(until.next(), |record| record.seq);
        // Dense seqs make the list an array.
        let skip = usize::try_from(first.0.saturating_sub(oldest.0)).unwrap_or(usize::MAX);
        let some = volume.dirty.iter().skip(skip).take(STEP);
        let mut next = first;
        for record in some.take_while(|record| record.seq <= until) {
            assert_eq!(record.seq, next, "dirty records are dense");
            if add(record, &mut chunks[record.chunk]).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            next = next.next();
        }
        if next == first {
            // Its records were dropped meanwhile.
            return Err(CacheError::UnknownVolume(self.id));
        }
        Ok(ControlFlow::Continue(next))
    }
}

impl<W: World> Cut<W> {
    fn shared(&self) -> &Rc<Shared<W>> {
        &self.volume.cache.shared
    }

    /// Reads pages of the cut as they were when it was taken, whatever was written since. Pages
    /// that the cut does not hold are left as they are. `Missing` only for `Partial` extents.
    pub async fn read(&self, pages: PageRange, out: &mut [u8]) -> Result<Vec<Missing>, CacheError> {
        assert_eq!(
            out.len() as u64,
            pages.bytes(),
            "one buffer for the whole range"
        );
        let mut runs = self.index.lookup(pages, Seq(0));
        runs.retain(|(_, found)| *found != Found::Absent);
        self.read_runs(pages, &runs, out, Reading::ForSync).await
    }

    /// Reads a page of a `Partial` extent with what was published of it before, if the log still has that and nobody has written the page
    /// since the cut. False: `out` holds anything, and the store is to be asked, for a whole frame.
    pub async fn read_completed(&self, page: PageRange, out: &mut [u8]) -> bool {
        let newest = |runs: &Runs| match &runs[..] {
            [(_, Found::Overlaid { overlays, .. })] => overlays.last().map(|it| it.at),
            _ => None,
        };
        let (shared, own) = (self.shared(), newest(&self.index.lookup(page, Seq(0))));
        let (now, _pins, is_staged) = shared.look_up_as(Reading::ForSync, self.volume.id, page);
        // The cut holds its chunks, so no other record has that position. Any later write would lie over it, or in its place.
        if own.is_none() || newest(&now) != own || is_staged {
            return false;
        }
        let found = &now[0].1;
        let read = shared.read_found(page, found, out, Reading::ForSync);
        CutContent::of(found) == Some(CutContent::Data) && matches!(read.await, Ok(None))
    }

    /// As [`Cut::read`] for a client of a fork, and what the cut does not hold is missing too.
    pub(super) async fn read_or_miss(
        &self,
        pages: PageRange,
        out: &mut [u8],
        missing: &mut Vec<Missing>,
    ) -> Result<(), CacheError> {
        let runs = self.index.lookup(pages, Seq(0));
        for (run, found) in &runs {
            if let Found::Log(at) = found {
                self.shared().expect_read(*at, run.pages());
            }
        }
        let read = self.read_runs(pages, &runs, out, Reading::ForClient);
        missing.extend(read.await?);
        Ok(())
    }

    async fn read_runs(
        &self,
        pages: PageRange,
        runs: &Runs,
        out: &mut [u8],
        reading: Reading,
    ) -> Result<Vec<Missing>, CacheError> {
        let shared = self.shared();
        let read = async |pages: PageRange, found: &Found, into: &mut [u8]| {
            let patches = shared.read_found(pages, found, into, reading).await?;
            Ok(Vec::from_iter(
                patches.map(|patches| Missing { pages, patches }),
            ))
        };
        shared.read_runs(pages, runs, out, read).await
    }
}

/// The part of `out`, which holds `pages`, that holds `run`.
pub(super) fn part(pages: PageRange, run: PageRange, out: &mut [u8]) -> &mut [u8] {
    let from = usize::try_from((run.start.0 - pages.start.0) * PAGE_BYTES).expect("in out");
    let len = usize::try_from(run.bytes()).expect("in out");
    &mut out[from..from + len]
}
