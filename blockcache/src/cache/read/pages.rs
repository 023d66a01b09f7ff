//! Reads and verifies pages of an open log (rule 4). Page cache hits complete immediately; disk reads run concurrently.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use smallvec::SmallVec;
use world::buf::Pool;
use world::steps::Steps;
use world::{Buf, File, World};

use crate::cache::{Missing, Patch, Shared};
use crate::format::codec::page_crc;
use crate::format::record::PAGE;
use crate::index::{Base, Found, Overlay, Position, Runs, covered};
use crate::{CacheError, PAGE_BYTES, PageNo, PageRange};

/// Maximum runs that one request reads from disk concurrently. Each randomly written page is its own run.
pub(crate) const WAITING_RUNS_MAX: usize = 16;
/// Byte limit for those runs: the shard allocates, and later copies, all of them without yielding.
const WAITING_BYTES_MAX: u64 = 2 << 20;
/// Maximum size of one disk read. If the pool is empty, the heap serves this size cheaply; a larger buffer needs a new
/// mapping and a fault per page.
pub(crate) const PIECE_BYTES: usize = 128 << 10;
/// Maximum pooled single-page buffers.
const SPARE_PAGES_MAX: usize = 256;
/// Pooled buffers of `PIECE_BYTES`, in two huge pages. Each takes one contiguous transfer and needs no zeroing.
const SPARE_PIECES: usize = 32;
/// The smallest read that uses a pooled piece.
const LONG_BYTES_MIN: usize = 32 << 10;

/// Buffer pool for disk reads. When empty, it allocates from the heap instead of waiting.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    pages: Vec<Buf>,
    pieces: Pool,
    /// Counts the reads that hold a piece. A cancelled read drops its reference but does not return the piece.
    readers: Rc<()>,
}

impl Spares {
    /// Returns `len` bytes (at most `PIECE_BYTES`) with arbitrary content, and a token for [`Self::give_back`].
    pub(crate) fn take(&mut self, len: usize) -> (Buf, Option<Rc<()>>) {
        if len >= LONG_BYTES_MIN {
            let pieces = self.pieces.bufs();
            if pieces.is_empty() && Rc::strong_count(&self.readers) == 1 {
                let memory = Buf::contiguous(SPARE_PIECES * PIECE_BYTES);
                pieces.extend(memory.split(PIECE_BYTES));
            }
            if let Some(mut piece) = pieces.pop() {
                piece.set_len(len);
                return (piece, Some(Rc::clone(&self.readers)));
            }
        }
        let page = self.pages.pop_if(|_| len == PAGE);
        (page.unwrap_or_else(|| Buf::zeroed(len)), None)
    }

    pub(crate) fn give_back(&mut self, buf: Buf, reader: Option<Rc<()>>) {
        match reader {
            Some(_) => self.pieces.bufs().push(buf),
            None if buf.len() == PAGE && self.pages.len() < SPARE_PAGES_MAX => self.pages.push(buf),
            None => {}
        }
    }

    /// Does nothing while a piece is in use: it would keep the whole allocation alive and return as the only piece.
    pub(crate) fn trim(&mut self) {
        if Rc::strong_count(&self.readers) == 1 {
            self.pieces.trim();
        }
    }
}

/// The purpose of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// Populates the page cache.
    ForClient,
    /// Does not populate the page cache: a sync's read does not predict client reads.
    ForSync,
}

impl<W: World> Shared<W> {
    /// Reads `runs` into `out`, which spans `pages`, and returns the missing ranges in address order. Calls `read` for
    /// each run that is not in memory or fails its checksum there.
    pub(crate) async fn read_runs(
        &self,
        pages: PageRange,
        runs: &Runs,
        mut out: &mut [u8],
        read: impl AsyncFn(PageRange, &Found, &mut [u8]) -> Result<Vec<Missing>, CacheError>,
    ) -> Result<Vec<Missing>, CacheError> {
        let mut waiting = SmallVec::<_, 1>::new();
        let (mut at, mut steps) = (pages.start, Steps::of(out.len()));
        for (run, found) in runs {
            let into;
            (into, out) = out[len(at, run.start)..].split_at_mut(len(run.start, run.end));
            at = run.end;
            match found {
                Found::Zero => steps.zero(&self.world, into).await,
                Found::Log(at) if self.read_from_memory(*at, into, &mut steps).await => {}
                _ => waiting.push((*run, found, into)),
            }
        }
        match &mut waiting[..] {
            [] => Ok(Vec::new()),
            [(run, found, into)] => read(*run, found, into).await,
            // Boxed to keep every request's future small.
            several => {
                let at_once = runs_at_once(several.iter().map(|(run, found, _)| (*run, *found)));
                let reads = stream::iter(several).map(|(run, found, into)| read(*run, found, into));
                Box::pin(reads.buffered(at_once).try_concat()).await
            }
        }
    }

    /// Reads the `Found::Log` runs directly into `out`, which spans `pages`; a copy would be a fifth of the cost.
    /// Returns false on an I/O or checksum error, and the caller must then fall back to [`Self::read_runs`].
    pub(crate) async fn read_in_place(
        &self,
        pages: PageRange,
        runs: &Runs,
        mut out: Buf,
    ) -> (Buf, bool) {
        let (mut waiting, mut steps) = (Vec::new(), Steps::of(out.len()));
        for (run, found) in runs {
            let Found::Log(at) = found else { continue };
            let place = len(pages.start, run.start)..len(pages.start, run.end);
            let into = &mut out[place.clone()];
            if !self.read_from_memory(*at, into, &mut steps).await {
                let starts = (at.0..).step_by(PIECE_BYTES / PAGE).map(Position);
                let pieces = place.clone().step_by(PIECE_BYTES);
                waiting.extend(starts.zip(pieces.map(|it| it..place.end.min(it + PIECE_BYTES))));
            }
        }
        let (mut filled, mut is_sound, mut taken) = (Buf::default(), true, 0);
        let reads = stream::iter(waiting).map(|(at, place)| {
            let before = out.split_to(place.start - taken);
            let piece = out.split_to(place.len());
            taken = place.end;
            async move {
                let (piece, read) = self
                    .read_bytes(Reading::ForClient, at.0 * PAGE_BYTES, piece)
                    .await;
                let is_sound = read.is_ok() && self.check_pages(at, &piece).is_ok();
                (before, piece, is_sound)
            }
        });
        let reads = reads.buffered(WAITING_RUNS_MAX);
        let joined = reads.for_each(|(before, piece, is_piece_sound)| {
            filled.unsplit(before);
            filled.unsplit(piece);
            is_sound &= is_piece_sound;
            std::future::ready(())
        });
        joined.await;
        filled.unsplit(out);
        (filled, is_sound)
    }

    /// Reads one run. If its pages must come from the store, returns the patches to apply to them.
    pub(crate) async fn read_found(
        &self,
        run: PageRange,
        found: &Found,
        into: &mut [u8],
        reading: Reading,
    ) -> Result<Option<Vec<Patch>>, CacheError> {
        match found {
            Found::Zero => into.fill(0),
            Found::Log(at) => self.read_log_as(reading, *at, into).await?,
            Found::Absent => return Ok(Some(Vec::new())),
            Found::Overlaid { base, overlays } => {
                return Box::pin(self.overlay_patches(run.start, *base, overlays, into)).await;
            }
        }
        Ok(None)
    }

    /// Hints that a client is about to read these pages.
    pub(crate) fn expect_read(&self, at: Position, pages: u64) {
        let bytes = at.0 * PAGE_BYTES..(at.0 + pages) * PAGE_BYTES;
        self.file.expect_read(bytes);
    }

    /// Succeeds only if all pages are in memory and pass their checksums.
    pub(crate) fn read_now(&self, at: Position, into: &mut [u8]) -> bool {
        self.read_bytes_now(at.0 * PAGE_BYTES, into) && self.check_pages(at, into).is_ok()
    }

    /// Like [`Self::read_now`], but yields between steps.
    async fn read_from_memory(&self, mut at: Position, into: &mut [u8], steps: &mut Steps) -> bool {
        for piece in into.chunks_mut(steps.piece_bytes()) {
            steps.before(&self.world, piece.len()).await;
            if !self.read_now(at, piece) {
                return false;
            }
            at.0 += (piece.len() / PAGE) as u64;
        }
        true
    }

    /// Reads consecutive pages of the log through the page cache.
    pub(crate) fn read_log(
        &self,
        at: Position,
        into: &mut [u8],
    ) -> impl Future<Output = Result<(), CacheError>> {
        self.read_log_as(Reading::ForClient, at, into)
    }

    async fn read_log_as(
        &self,
        reading: Reading,
        at: Position,
        into: &mut [u8],
    ) -> Result<(), CacheError> {
        if self.read_bytes_now(at.0 * PAGE_BYTES, into) {
            return self.check_pages(at, into);
        }
        if into.len() <= PIECE_BYTES {
            return self.read_piece(reading, at, into).await;
        }
        let starts = (at.0..).step_by(PIECE_BYTES / PAGE).map(Position);
        let pieces = stream::iter(starts.zip(into.chunks_mut(PIECE_BYTES)));
        let reads = pieces.map(|(at, into)| self.read_piece(reading, at, into));
        Box::pin(reads.buffered(WAITING_RUNS_MAX).try_collect()).await
    }

    async fn read_piece(
        &self,
        reading: Reading,
        at: Position,
        into: &mut [u8],
    ) -> Result<(), CacheError> {
        let byte = at.0 * PAGE_BYTES;
        let (buf, reader) = self.spares.borrow_mut().take(into.len());
        let (buf, read) = self.read_bytes(reading, byte, buf).await;
        read?;
        into.copy_from_slice(&buf);
        self.spares.borrow_mut().give_back(buf, reader);
        self.check_pages(at, into)
    }

    pub(crate) fn check_pages(&self, first: Position, pages: &[u8]) -> Result<(), CacheError> {
        let log = self.log.borrow();
        for (at, page) in (first.0..).zip(pages.as_chunks::<PAGE>().0) {
            let (chunk, page_no) = log.place_of(Position(at));
            if log.chunk(chunk).crcs.get(page_no as usize) != Some(&page_crc(page)) {
                let what = "page checksum mismatch";
                return Err(CacheError::Damaged {
                    at: at * PAGE_BYTES,
                    what,
                });
            }
        }
        Ok(())
    }

    /// Assembles a page from its base and newer sectors. If the base must come from the store, returns the sectors as
    /// patches.
    async fn overlay_patches(
        &self,
        page: PageNo,
        base: Base,
        overlays: &[Overlay],
        into: &mut [u8],
    ) -> Result<Option<Vec<Patch>>, CacheError> {
        let complete = covered(overlays) == crate::index::FULL_MASK;
        match base {
            _ if complete => {}
            Base::Zero => into.fill(0),
            Base::Log(at) => self.read_log(at, into).await?,
            Base::Absent => {}
        }
        let mut patches = Vec::new();
        for overlay in overlays {
            let mut sectors = vec![0; PAGE];
            self.read_log(overlay.at, &mut sectors).await?;
            for run in mask_runs(overlay.mask) {
                into[run.clone()].copy_from_slice(&sectors[run.clone()]);
                let at = page.byte() + run.start as u64;
                patches.push(Patch {
                    at,
                    bytes: Bytes::copy_from_slice(&sectors[run]),
                });
            }
        }
        let needs_base = !complete && base == Base::Absent;
        Ok(needs_base.then_some(patches))
    }
}

/// Bytes between two pages of one buffer.
fn len(from: PageNo, to: PageNo) -> usize {
    usize::try_from(to.0 - from.0).expect("in one buffer") * PAGE
}

/// How many runs to read concurrently. Uses their mean length, so that one long run cannot serialize many short ones.
fn runs_at_once<'a>(runs: impl Iterator<Item = (PageRange, &'a Found)>) -> usize {
    let on_disk = runs.filter(|(_, found)| **found != Found::Absent);
    let (count, bytes) = on_disk.fold((0, 0), |(count, bytes), (run, _)| {
        (count + 1, bytes + run.bytes())
    });
    let fitting = WAITING_BYTES_MAX * count / bytes.max(1);
    usize::try_from(fitting).map_or(WAITING_RUNS_MAX, |it| it.clamp(2, WAITING_RUNS_MAX))
}

/// The bytes of a page that a sector mask covers, as runs.
fn mask_runs(mask: u8) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for sector in (0..8).filter(|sector| mask >> sector & 1 == 1) {
        let bytes = sector * 512..(sector + 1) * 512;
        match runs.last_mut() {
            Some(last) if last.end == bytes.start => last.end = bytes.end,
            _ => runs.push(bytes),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_used_again_and_made_anew_only_when_all_are_gone() {
        let mut spares = Spares::default();
        let (first, reader) = spares.take(LONG_BYTES_MIN);
        let memory = first.as_ptr();
        spares.give_back(first, reader);
        let all: Vec<_> = (0..SPARE_PIECES)
            .map(|_| spares.take(PIECE_BYTES))
            .collect();
        assert_eq!((all[0].0.as_ptr(), all[0].0.len()), (memory, PIECE_BYTES));
        let (more, reader) = spares.take(PIECE_BYTES);
        spares.give_back(more, reader);
        assert!(spares.pieces.bufs().is_empty());
        drop(all);
        assert!(spares.take(PIECE_BYTES).1.is_some());
    }

    #[test]
    fn pieces_go_together_when_none_is_in_use() {
        let mut spares = Spares::default();
        let left = |spares: &mut Spares| {
            (0..2).for_each(|_| spares.trim());
            spares.pieces.bufs().len()
        };
        let (piece, reader) = spares.take(PIECE_BYTES);
        assert_eq!(left(&mut spares), SPARE_PIECES - 1);
        spares.give_back(piece, reader);
        assert_eq!(left(&mut spares), 0);
    }
}
