//! Decides where to write zeros ahead of the log. Pure.
//!
//! The file grows by unwritten extents. An fdatasync after the first write to one must also update filesystem metadata,
//! which is negligible for a bulk copy but a third of a small commit's cost. Zeroing everything would halve bulk
//! throughput, so zeros are written one stretch at a time, just ahead of small commits.
//!
//! Short unflushed appends benefit differently. Allocating page cache pages one by one is 80% of their system call
//! time; writing a short stretch of zeros allocates many at once.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::log::ChunkNo;

/// Pages zeroed at a time. About one commit in a hundred has to wait for this.
const STRETCH_PAGES: u32 = 256;
/// Maximum pages between fdatasyncs for zeroing to pay off.
const SMALL_PAGES_MAX: u32 = 24;
/// Consecutive small commits required before zeroing. More than an open or a sync produces.
const ROUNDS_MIN: u32 = 16;
/// Maximum stretch for the page cache. A long write would bypass it.
const CACHED_STRETCH_PAGES_MAX: u32 = 64;
/// The largest append that benefits. Longer ones already allocate in bulk, so zeroing would only delay other volumes.
const PAVED_PAGES_MAX: u32 = 5;
/// Stretches appended without an fdatasync before zeroing starts. An fdatasync needlessly writes any leftover zeros to
/// the device.
const UNFLUSHED_STRETCHES_MIN: u32 = 8;

/// Tracks the file's unwritten extents, and whether the current workload benefits from zeroing them.
#[derive(Debug, Default)]
pub(crate) struct Prezero {
    /// Unfilled chunks that this process added, each with its first unzeroed page.
    reserved: BTreeMap<ChunkNo, u32>,
    /// Pages written since the last fdatasync began.
    pages: u32,
    small_rounds: u32,
    /// How many of `pages` followed the last long append. Long appends gain nothing from zeros.
    short_pages: u32,
    /// The end of the last stretch zeroed in the page cache.
    cached: (ChunkNo, u32),
}

impl Prezero {
    /// Records chunks newly added to the file.
    pub(crate) fn reserved(&mut self, chunks: Range<ChunkNo>) {
        self.reserved.extend(chunks.map(|no| (no, 0)));
    }

    /// A chunk is full.
    pub(crate) fn sealed(&mut self, chunk: ChunkNo) {
        self.reserved.remove(&chunk);
    }

    /// An fdatasync begins.
    pub(crate) fn persists(&mut self) {
        self.short_pages = 0;
        self.small_rounds = match std::mem::take(&mut self.pages) {
            0..=SMALL_PAGES_MAX => self.small_rounds.saturating_add(1),
            _ => 0,
        };
    }

    /// Returns the range to zero before appending `pages`. It never starts before `pages` or leaves the chunk.
    pub(crate) fn before(
        &mut self,
        chunk: ChunkNo,
        pages: Range<u32>,
        chunk_pages: u32,
    ) -> Option<Range<u32>> {
        let (count, stretch) = (pages.end - pages.start, cached_stretch(chunk_pages));
        self.pages = self.pages.saturating_add(count);
        self.short_pages = match count < 2 * stretch {
            true => self.short_pages.saturating_add(count),
            false => 0,
        };
        if self.small_rounds >= ROUNDS_MIN && self.pages <= SMALL_PAGES_MAX {
            self.for_device(chunk, pages, chunk_pages)
        } else if count <= PAVED_PAGES_MAX && self.short_pages > UNFLUSHED_STRETCHES_MIN * stretch {
            self.for_page_cache(chunk, pages, chunk_pages)
        } else {
            None
        }
    }

    /// The stretch in which `pages` ends, unless it is already zeroed.
    fn for_page_cache(
        &mut self,
        chunk: ChunkNo,
        pages: Range<u32>,
        chunk_pages: u32,
    ) -> Option<Range<u32>> {
        let stretch = cached_stretch(chunk_pages);
        let end = pages.end.next_multiple_of(stretch);
        let is_new = std::mem::replace(&mut self.cached, (chunk, end)) != (chunk, end);
        (is_new && pages.end < end).then(|| pages.start.max(end - stretch)..end.min(chunk_pages))
    }

    fn for_device(
        &mut self,
        chunk: ChunkNo,
        pages: Range<u32>,
        chunk_pages: u32,
    ) -> Option<Range<u32>> {
        let paved = self
            .reserved
            .get_mut(&chunk)
            .filter(|paved| **paved < pages.end)?;
        let start = pages.start.max(*paved);
        // The last stretch includes the remainder, because a short write would go through the page cache.
        *paved = match start + 2 * STRETCH_PAGES > chunk_pages {
            true => chunk_pages,
            false => start + STRETCH_PAGES,
        };
        Some(start..*paved)
    }
}

/// Scales with the chunk size. Otherwise small chunks would be sealed, and thus flushed, before zeroing began.
fn cached_stretch(chunk_pages: u32) -> u32 {
    (chunk_pages / 32).clamp(3, CACHED_STRETCH_PAGES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_PAGES: u32 = 1024;

    /// Fills chunk 0 with commits of `pages` pages and returns the zeroed ranges.
    fn zeroed(prezero: &mut Prezero, pages: u32) -> Vec<Range<u32>> {
        let starts = (1..CHUNK_PAGES - pages).step_by(pages as usize);
        let commit = |start| {
            let zeros = prezero.before(0, start..start + pages, CHUNK_PAGES);
            assert!(
                zeros.as_ref().is_none_or(|zeros| zeros.start >= start),
                "over records"
            );
            prezero.persists();
            zeros
        };
        starts.filter_map(commit).collect()
    }

    #[test]
    fn small_commits_find_zeros_in_the_first_life_of_a_chunk() {
        let mut prezero = Prezero::default();
        prezero.reserved(0..2);
        assert_eq!(zeroed(&mut prezero, 3), [49..305, 305..561, 561..1024]);
        prezero.sealed(0);
        assert_eq!(zeroed(&mut prezero, 3), []);
    }

    /// Repeats unflushed appends of these lengths and returns the zeroed ranges.
    fn zeroed_unflushed(lengths: &[u32]) -> Vec<Range<u32>> {
        let (mut prezero, mut at, mut zeroed) = (Prezero::default(), 1, Vec::new());
        for pages in lengths.iter().cycle() {
            if at + pages >= CHUNK_PAGES {
                break;
            }
            let zeros = prezero.before(0, at..at + pages, CHUNK_PAGES);
            zeroed.extend(zeros.inspect(|zeros| assert!(zeros.start >= at, "over records")));
            at += pages;
        }
        zeroed
    }

    #[test]
    fn short_appends_find_their_pages_once_nobody_has_flushed_for_a_while() {
        let zeroed = zeroed_unflushed(&[2]);
        assert_eq!(zeroed[..2], [257..288, 288..320]);
        assert_eq!((zeroed.len(), zeroed[23].end), (24, CHUNK_PAGES));
        assert_eq!(zeroed_unflushed(&[2, 2, 2, 64]), [], "among long ones");
        assert_eq!(zeroed_unflushed(&[PAVED_PAGES_MAX + 1]), []);
    }

    #[test]
    fn long_commits_are_written_once() {
        let mut prezero = Prezero::default();
        prezero.reserved(0..2);
        assert_eq!(zeroed(&mut prezero, SMALL_PAGES_MAX + 1), []);
    }
}
