//! Where zeros are written ahead of the log. Pure.
//!
//! The file grows by blocks that are only reserved. An fdatasync after the first write to such a block also changes the
//! file system's map, which a long copy does not notice and which is a third of a small commit. Zeros for all would halve
//! what the disk takes of a copy. So they are written for those who gain: a stretch at a time, just ahead of small commits.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::log::ChunkNo;

/// Pages of one stretch: one commit in a hundred waits for it.
const STRETCH_PAGES: u32 = 256;
/// Pages between two fdatasyncs up to which their zeros cost less than they save.
const SMALL_PAGES_MAX: u32 = 24;
/// Small rounds in a row before more are counted on. More than an open or a sync makes.
const ROUNDS_MIN: u32 = 16;

/// Which blocks of the file were never written, and whether that matters now.
#[derive(Debug, Default)]
pub(crate) struct Paving {
    /// Chunks that this run added and has not filled, with the page from which on they have no zeros.
    reserved: BTreeMap<ChunkNo, u32>,
    /// Written since the last fdatasync began.
    pages: u32,
    small_rounds: u32,
}

impl Paving {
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
        self.pages = self.pages.saturating_add(pages.end - pages.start);
        if self.small_rounds < ROUNDS_MIN || self.pages > SMALL_PAGES_MAX {
            return None;
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_PAGES: u32 = 1024;

    /// Fills chunk 0 with commits of so many pages; what is zeroed meanwhile.
    fn zeroed(paving: &mut Paving, pages: u32) -> Vec<Range<u32>> {
        let starts = (1..CHUNK_PAGES - pages).step_by(pages as usize);
        let commit = |start| {
            let zeros = paving.before(0, start..start + pages, CHUNK_PAGES);
            assert!(
                zeros.as_ref().is_none_or(|zeros| zeros.start >= start),
                "over records"
            );
            paving.persists();
            zeros
        };
        starts.filter_map(commit).collect()
    }

    #[test]
    fn small_commits_find_zeros_in_the_first_life_of_a_chunk() {
        let mut paving = Paving::default();
        paving.reserved(0..2);
        assert_eq!(zeroed(&mut paving, 3), [49..305, 305..561, 561..1024]);
        paving.sealed(0);
        assert_eq!(zeroed(&mut paving, 3), []);
    }

    #[test]
    fn long_commits_are_written_once() {
        let mut paving = Paving::default();
        paving.reserved(0..2);
        assert_eq!(zeroed(&mut paving, SMALL_PAGES_MAX + 1), []);
    }
}
