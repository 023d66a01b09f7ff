//! Finds the rows for a page range in a leaf that is not in memory. Pure.
//!
//! This is an interpolation search (Peterson: "Addressing for random-access storage", 1957). Rows are sorted,
//! fixed-size and, in large leaves, evenly spread. The first guess is therefore usually right, and the search needs
//! only the leaf's directory row.

use std::ops::Range;

use blockcache::PageRange;

use crate::format::row::{self, ROW_BYTES};
use crate::map::leaf::LeafRow;

/// Rows read on each side of a guess: twice the standard deviation at the middle of a full leaf of random pages.
const MARGIN: usize = 48;

#[derive(Debug)]
pub(super) struct Search {
    wanted: PageRange,
    head_bytes: usize,
    entries: usize,
    /// Lower and upper bounds on the first wanted row, as (row number, start page).
    low: (usize, u64),
    high: (usize, u64),
}

impl Search {
    /// Returns `None` if the directory row claims more entries than fit in the leaf.
    pub(super) fn new(leaf: &LeafRow, wanted: PageRange) -> Option<Self> {
        let entries = leaf.entries as usize;
        Some(Self {
            wanted,
            head_bytes: (leaf.plain as usize).checked_sub(entries * ROW_BYTES)?,
            entries,
            low: (0, leaf.pages.start.0),
            high: (entries, leaf.pages.end.0),
        })
    }

    /// The bytes to read next.
    pub(super) fn guess(&self) -> Range<usize> {
        let rows = self.rows();
        self.head_bytes + rows.start * ROW_BYTES..self.head_bytes + rows.end * ROW_BYTES
    }

    /// Returns the rows of `guessed` that cover the wanted pages. On a miss, tightens the bounds and returns `None`.
    pub(super) fn narrow<'a>(&mut self, guessed: &'a [u8]) -> Option<&'a [u8]> {
        let (numbers, rows) = (self.rows(), guessed.as_chunks::<ROW_BYTES>().0);
        let (first, last) = (row::start(rows.first()?), row::start(rows.last()?));
        if numbers.start > 0 && first > self.wanted.start.0 {
            self.high = (numbers.start, first);
            return None;
        }
        if numbers.end < self.entries && last < self.wanted.end.0 {
            self.low = (numbers.end - 1, last);
            return None;
        }
        let before = |page: u64| rows.partition_point(|it| row::start(it) < page).max(1);
        let wanted = before(self.wanted.start.0 + 1) - 1..before(self.wanted.end.0);
        Some(rows.get(wanted)?.as_flattened())
    }

    fn rows(&self) -> Range<usize> {
        let ((low, from), (high, to)) = (self.low, self.high);
        let span = to.saturating_sub(from).max(1);
        let way = self.wanted.start.0.saturating_sub(from).min(span);
        let further = high.saturating_sub(low) as u64 * way / span;
        let at = low + usize::try_from(further).expect("fewer than the leaf has");
        let pages = usize::try_from(self.wanted.pages()).unwrap_or(self.entries);
        at.saturating_sub(MARGIN)..(at + pages + MARGIN).min(self.entries)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::extent::{Extent, Spot};
    use crate::map::leaf::{Excerpt, Leaf, LeafBuilder};

    /// Counts the guesses needed to find `pages` pages, `place` thousandths into a leaf of (gap, length) extents.
    fn guesses(extents: &[(u64, u64)], (place, pages): (u64, u64)) -> usize {
        let (mut builder, mut end) = (LeafBuilder::default(), 40);
        for (gap, len) in extents {
            let pages = PageRange::new(end + gap, end + gap + len);
            let spot = (end % 5 > 0).then(|| Spot {
                segment: row::tests::segment_name((end % 301).try_into().expect("small")),
                number: 1,
                offset: 2,
                stored: 3,
                codec: 0,
                skip: 0,
                frame_pages: 4,
                hash: [0; 16],
            });
            end = builder
                .push(Extent { pages, spot })
                .map_or(end, |()| pages.end.0);
        }
        let body = builder.take().expect("a leaf");
        let wanted = PageRange::new(end * place / 1000, end * place / 1000 + pages);
        let row = LeafRow {
            pages: body.pages,
            object: row::tests::segment_name(0),
            number: 0,
            offset: 0,
            stored: 0,
            plain: body.bytes.len().try_into().expect("short"),
            entries: body.entries,
            codec: 0,
            has_zeros: true,
            hash: [0; 16],
        };
        let mut search = Search::new(&row, wanted).expect("sound");
        let found = (1..50).find_map(|n| Some((n, search.narrow(&body.bytes[search.guess()])?)));
        let (count, rows) = found.expect("each guess narrows");
        let excerpt = Excerpt::new(rows, wanted).expect("sound");
        let objects = &body.bytes[excerpt.objects().unwrap_or_default()];
        let excerpt = excerpt.leaf(objects).expect("sound");
        let whole = Leaf::parse(row.pages, &body.bytes).expect("sound");
        assert!(excerpt.within(wanted).eq(whole.within(wanted)));
        count
    }

    proptest! {
        #[test]
        fn an_excerpt_says_what_the_leaf_does(
            extents in prop::collection::vec((prop_oneof![300 => 0..2_u64, 1 => 0..4000_u64], 1..4_u64), 1..2048),
            wanted in (0..=1000_u64, 1..=32_u64),
        ) {
            guesses(&extents, wanted);
        }

        #[test]
        fn rows_that_are_spread_evenly_are_found_at_once(
            extents in prop::collection::vec((0..8_u64, 1..2_u64), 2048),
            wanted in (0..=1000_u64, 1..=32_u64),
        ) {
            prop_assert!(guesses(&extents, wanted) <= 2);
        }
    }
}
