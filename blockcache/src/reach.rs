//! Finds the furthest end for a cut with a limited number of extents. Pure.
//!
//! Writes that fill gaps reduce the extent count. A cut that ended on first reaching the limit would upload a busy
//! region repeatedly, page by page. The search therefore continues past the limit for a while, and the cut ends with
//! the last write that began within it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::log::Written;
use crate::{PageNo, PageRange, Seq};

/// The search stops at this multiple of the limit. It uses about 30 bytes per extent, a tenth of what a cut uses.
const SEARCHED_TIMES: usize = 4;
/// The search also stops this multiple of the limit in records after the last fit, so that it never scans a whole
/// backlog.
const SEARCHED_RECORDS_TIMES: usize = 16;
/// Extents are counted per aligned block ("line") of this many pages, as in the store: the largest frame (rule 27).
const LINE_PAGES: u64 = u32::BITS as u64;

/// The search for the end of one cut.
#[derive(Debug)]
pub(crate) struct Reach {
    extents_max: usize,
    extents: usize,
    /// Upper bound on how often later writes can split the zeroed ranges.
    splits_max: usize,
    records_beyond: usize,
    lines: BTreeMap<u64, Line>,
    /// The page after the newest record.
    next_page: Option<PageNo>,
    /// The newest record's write began within the limit.
    is_within: bool,
    end: Option<Seq>,
}

/// Bitmaps of the fully and partly written pages in one block.
#[derive(Clone, Copy, Debug, Default)]
struct Line {
    whole: u32,
    partial: u32,
}

impl Line {
    fn extents(self) -> usize {
        let firsts = self.whole & !(self.whole << 1);
        (firsts.count_ones() + self.partial.count_ones()) as usize
    }
}

impl Reach {
    pub(crate) fn new(extents_max: usize) -> Self {
        Self {
            extents_max,
            extents: 0,
            splits_max: 0,
            records_beyond: 0,
            lines: BTreeMap::new(),
            next_page: None,
            is_within: true,
            end: None,
        }
    }

    /// Adds the next record. Breaks when searching further is pointless.
    pub(crate) fn add(&mut self, seq: Seq, what: Written) -> ControlFlow<()> {
        let pages = what.pages();
        // A cut must not split a write. A write's records cover consecutive pages, and recovered records carry no other
        // clue, so sequential small writes are also treated as one.
        if self
            .next_page
            .replace(pages.end)
            .is_some_and(|next| next != pages.start)
        {
            self.is_within = self.extents + self.extents.min(self.splits_max) < self.extents_max;
        }
        if self.is_within {
            (self.end, self.records_beyond) = (Some(seq), 0);
        } else {
            self.records_beyond += 1;
        }
        let times = |times| self.extents_max.saturating_mul(times);
        let is_far = self.extents >= times(SEARCHED_TIMES)
            || self.records_beyond > times(SEARCHED_RECORDS_TIMES);
        if is_far && !self.is_within {
            return ControlFlow::Break(());
        }
        match what {
            Written::Pages { .. } => self.change(pages, |line, mask| {
                line.whole |= mask;
                line.partial &= !mask;
            }),
            Written::Sectors { .. } => self.change(pages, |line, mask| line.partial |= mask),
            Written::Zeros { .. } => self.zero(pages),
        }
        ControlFlow::Continue(())
    }

    /// The cut's last record, or `None` if no record was added.
    pub(crate) fn end(&self) -> Option<Seq> {
        self.end
    }

    fn change(&mut self, pages: PageRange, change: impl Fn(&mut Line, u32)) {
        for number in lines(pages) {
            let line = self.lines.entry(number).or_default();
            self.extents -= line.extents();
            change(line, mask(number, pages));
            self.extents += line.extents();
        }
    }

    /// Zeroed ranges can have any length, so they use no bitmap. Each record counts as one extent.
    fn zero(&mut self, pages: PageRange) {
        let splits = usize::try_from(pages.pages() / 2).unwrap_or(usize::MAX);
        self.splits_max = self.splits_max.saturating_add(splits);
        let extents = &mut self.extents;
        *extents += 1;
        let emptied = self.lines.extract_if(lines(pages), |number, line| {
            let kept = !mask(*number, pages);
            *extents -= line.extents();
            (line.whole, line.partial) = (line.whole & kept, line.partial & kept);
            *extents += line.extents();
            line.extents() == 0
        });
        emptied.for_each(drop);
    }
}

fn lines(pages: PageRange) -> std::ops::Range<u64> {
    pages.start.0 / LINE_PAGES..pages.end.0.div_ceil(LINE_PAGES)
}

/// The bitmap of `pages` within one block.
fn mask(line: u64, pages: PageRange) -> u32 {
    let below =
        |page: PageNo| (1_u64 << page.0.saturating_sub(line * LINE_PAGES).min(LINE_PAGES)) - 1;
    u32::try_from(below(pages.end) & !below(pages.start)).expect("a line has 32 pages")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::Position;

    fn data(start: u64, end: u64) -> Written {
        Written::Pages {
            pages: PageRange::new(start, end),
            at: Position(1),
        }
    }

    /// Writes to every second page, starting at `from`.
    fn scattered(from: u64, count: u64) -> impl Iterator<Item = Written> {
        (0..count).map(move |n| data(from + 2 * n, from + 2 * n + 1))
    }

    /// Where a cut of at most four extents ends, and how many records were looked at.
    fn search(records: impl Iterator<Item = Written>) -> (u64, usize) {
        let mut reach = Reach::new(4);
        let numbered = (1..).map(Seq).zip(records);
        let seen = numbered
            .take_while(|(seq, what)| reach.add(*seq, *what).is_continue())
            .count();
        (reach.end().expect("there were records").0, seen)
    }

    #[test]
    fn scattered_writes_end_at_the_bound_and_the_search_soon_after() {
        assert_eq!(search(scattered(0, 1000)), (4, 4 * SEARCHED_TIMES));
    }

    #[test]
    fn a_backlog_of_the_same_scattered_pages_is_not_searched_to_its_end() {
        let backlog = (0..1000).flat_map(|_| scattered(0, 6));
        assert_eq!(search(backlog), (4, 4 + 4 * SEARCHED_RECORDS_TIMES));
    }

    #[test]
    fn writes_that_fill_the_gaps_are_taken_along() {
        assert_eq!(search(scattered(0, 10).chain(scattered(1, 10))), (20, 20));
    }

    #[test]
    fn a_write_that_began_beyond_the_bound_is_not_split_where_it_comes_within() {
        let long = [data(0, 20), data(20, 30)];
        assert_eq!(search(scattered(0, 10).chain(long)), (4, 12));
    }

    #[test]
    fn what_is_written_into_zeros_counts_whatever_was_there_before() {
        let zeros = Written::Zeros {
            pages: PageRange::new(0, 1 << 40),
        };
        let records = [data(0, 64), zeros].into_iter().chain(scattered(0, 10));
        assert_eq!(search(records), (3, 12));
    }
}
