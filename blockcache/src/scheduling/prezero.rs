//! Where zeros are written ahead of the log. Pure.
//!
//! The file grows by blocks that are only reserved. An fdatasync after the first write to such a block also changes the
//! file system's map, which a long copy does not notice and which is a third of a small commit. Zeros for all would halve
//! what the disk takes of a copy. So they are written for those who gain: a stretch at a time, just ahead of small commits.
//!
//! Short appends that nobody flushes gain from zeros of another kind. Each would have the page cache find its pages one by
//! one, which is four fifths of the call. Short stretches of zeros have it find many at once, in large pieces.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::log::ChunkNo;

/// Pages of one stretch: one commit in a hundred waits for it.
const STRETCH_PAGES: u32 = 256;
/// Pages between two fdatasyncs up to which their zeros cost less than they save.
const SMALL_PAGES_MAX: u32 = 24;
/// Small rounds in a row before more are counted on. More than an open or a sync makes.
const ROUNDS_MIN: u32 = 16;
/// Pages of a stretch for the page cache: no long write, which would go past it.
const CACHED_STRETCH_PAGES_MAX: u32 = 64;
/// Pages of an append that gains from them. Longer ones find their pages in few pieces anyway, and beside them a stretch only
/// keeps neighbours waiting.
const PAVED_PAGES_MAX: u32 = 5;
/// So many such stretches are appended without an fdatasync before zeros are: those that are left over when one comes go to
/// the device for nothing.
const UNFLUSHED_STRETCHES_MIN: u32 = 8;

/// Which blocks of the file were never written, and whether that matters now.
#[derive(Debug, Default)]
pub(crate) struct Prezero {
    /// Chunks that this run added and has not filled, with the page from which on they have no zeros.
    reserved: BTreeMap<ChunkNo, u32>,
    /// Written since the last fdatasync began.
    pages: u32,
    small_rounds: u32,
    /// Those of `pages` since the last append that was not short. A long one would wait for the zeros to be written.
    short_pages: u32,
    /// Up to where the page cache was given zeros last.
    cached: (ChunkNo, u32),
}

impl Prezero {
    /// The file grew by these.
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

    /// These pages are appended next to a chunk of `chunk_pages`. Returns those that are to be zeroed first: never one
    /// before them, never one of another chunk.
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

    /// The stretch in which these pages end, unless it has its zeros.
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
        // The last stretch takes the rest along: a short write would go through the page cache.
        *paved = match start + 2 * STRETCH_PAGES > chunk_pages {
            true => chunk_pages,
            false => start + STRETCH_PAGES,
        };
        Some(start..*paved)
    }
}

/// In proportion, or small chunks would be sealed, and flushed for that, before any got zeros.
fn cached_stretch(chunk_pages: u32) -> u32 {
    (chunk_pages / 32).clamp(3, CACHED_STRETCH_PAGES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_PAGES: u32 = 1024;

    /// Fills chunk 0 with commits of so many pages; what is zeroed meanwhile.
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

    /// Appends of these lengths, again and again, that nobody flushes; what is zeroed meanwhile.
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
