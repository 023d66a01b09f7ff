//! A cut: a position in a volume's write order, with an immutable index of the data up to it. A sync reads that index
//! instead of the live one, so that later writes do not leak in (rule 2). [`Cut::read_completed`] is the only
//! exception.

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

/// Dirty records processed between yields.
const STEP: usize = 1024;
/// Index regions processed between yields.
const STEP_REGIONS: usize = 16;

/// An immutable view of the changes since the last published cut. It stays valid after its publish, but blocks the
/// reuse of its oldest chunk and all later ones, so drop it as soon as the store has its data.
pub struct Cut<W: World> {
    pub seq: Seq,
    /// In order of address, disjoint.
    pub extents: Vec<CutExtent>,
    /// Covers only the cut's records.
    index: VolumeIndex,
    pub(super) volume: CacheVolume<W>,
    /// Pages written after the cut, for [`Cut::read_all`].
    pub(super) newer: RefCell<Newer>,
    /// Prevents reuse of the chunks, whatever happens to the volume. A reused chunk's data would also pass its
    /// checksums.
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
    /// Some sectors, to be merged with the published page: [`Cut::read`] returns patches.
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
    /// Takes a cut after making it, and the intent to publish it, durable (rules 5, 11). It holds the oldest writes
    /// that fit in `extents_max`, which bounds its memory, and never splits a write. Returns `None` if nothing is
    /// dirty, or a pending fork at the published cut blocks publishing (rule 22).
    ///
    /// Only the publisher takes cuts, one at a time, so nothing is published meanwhile. Forks use
    /// [`CacheVolume::cut_for_fork`], which may run concurrently, and groups use
    /// [`Cache::cut_together`](super::Cache::cut_together).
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

    /// Where the next cut ends, or `None` if nothing can be published.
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
        // Search without pinning chunks: the intent may wait for log space, and pinned chunks cannot be freed.
        let add =
            |reach: &mut Reach, record: &Dirty, _: &mut Chunk| reach.add(record.seq, record.what());
        let reach = self
            .fold(None, end, || Reach::new(extents_max), add)
            .await?;
        Ok(reach.end().map(End::At))
    }

    /// Rebuilds the cut at `seq` with the same extents. A cut that cannot be uploaded should be dropped and rebuilt
    /// later, because its chunks cannot be evicted or relocated and block all later ones.
    ///
    /// `seq` is that of a cut of this volume that is not published.
    pub async fn cut_again(&self, seq: Seq) -> Result<Cut<W>, CacheError> {
        self.pieces(seq).await
    }

    /// The pages written or trimmed after seq `after`, up to `until`, in address order: the difference between those
    /// two cuts. `after` must be at or above the last published cut.
    pub async fn rewritten(&self, after: Seq, until: Seq) -> Result<Vec<PageRange>, CacheError> {
        let (index, _) = self.replay(Some(after), until).await?;
        let extents = self.extents(&index).await;
        Ok(extents.iter().map(|extent| extent.pages).collect())
    }

    /// Durably records an intent to publish all writes so far, or those up to a pending fork's cut, and returns that
    /// cut. For a publish that changes only other fields of the root, or when nothing is dirty. `nonce` and `unsent` as
    /// in [`NewIntent`].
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

    /// Resolves `end` to a seq, limited by any fork recorded since `end` was chosen.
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

    /// The oldest fork cut that no snapshot holds yet.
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
        // Recently relocated records may not have reached the kernel yet.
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

    /// Lists an index's extents. Adjacent pages merge, wherever they are in the log.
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

    /// Indexes the dirty records up to `until`, optionally only those after `after`, and pins their chunks.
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

    /// Folds over the same records and their chunks in small steps, until `add` breaks.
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
            // A publish can complete while a fork's cut is built. The partial result may then be older than the store's
            // data, so restart. Each restart has fewer records to visit.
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

    /// Visits up to `STEP` of the dirty records `first..=until`, and returns the seq to continue from.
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
        // Seqs are consecutive, so they can index the list.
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
            // The volume's records were dropped meanwhile.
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

    /// Reads a page of a `Partial` extent, completed from the log's published copy. Returns false if that is gone or
    /// the page was written after the cut. `out` is then undefined, and the caller must fetch a whole frame from the
    /// store.
    pub async fn read_completed(&self, page: PageRange, out: &mut [u8]) -> bool {
        let newest = |runs: &Runs| match &runs[..] {
            [(_, Found::Overlaid { overlays, .. })] => overlays.last().map(|it| it.at),
            _ => None,
        };
        let (shared, own) = (self.shared(), newest(&self.index.lookup(page, Seq(0))));
        let (now, _pins, is_staged) = shared.look_up_as(Reading::ForSync, self.volume.id, page);
        // The cut pins its chunks, so the position is unique. Any later write would cover or replace this overlay.
        if own.is_none() || newest(&now) != own || is_staged {
            return false;
        }
        let found = &now[0].1;
        let read = shared.read_found(page, found, out, Reading::ForSync);
        CutContent::of(found) == Some(CutContent::Data) && matches!(read.await, Ok(None))
    }

    /// Like [`Cut::read`] for a fork's client, but also reports pages outside the cut as missing.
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

/// The slice of `out` for `run`, where `out` spans `pages`.
pub(super) fn part(pages: PageRange, run: PageRange, out: &mut [u8]) -> &mut [u8] {
    let from = usize::try_from((run.start.0 - pages.start.0) * PAGE_BYTES).expect("in out");
    let len = usize::try_from(run.bytes()).expect("in out");
    &mut out[from..from + len]
}
