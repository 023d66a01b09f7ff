//! How far a cut may reach whose extents are bounded. Pure.
//!
//! More writes do not always make more extents: those that fill the gaps between others make fewer. A cut that ended where
//! it first met its bound would send a busy region to the store again and again, page by page. So the search goes on a
//! while beyond the bound, and the cut ends with the last write that began within it.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use crate::log::Written;
use crate::{PageNo, PageRange, Seq};

/// The search ends at so many times the bound. It takes some 30 bytes for an extent, a tenth of what a cut does.
const SEARCHED_TIMES: usize = 4;
/// And so many times the bound of records behind the last that fitted, or each cut of a backlog would go through all of it.
const SEARCHED_RECORDS_TIMES: usize = 16;
/// Extents are counted within lines of so many pages, as the store has them: the largest frame (rule 27).
const LINE_PAGES: u64 = u32::BITS as u64;

/// The search for the end of one cut.
#[derive(Debug)]
pub(crate) struct Reach {
    extents_max: usize,
    extents: usize,
    /// Extents that the zeros so far have room for, each of which would split them once more.
    splits_max: usize,
    records_beyond: usize,
    lines: BTreeMap<u64, Line>,
    /// Where the newest record ended in the volume.
    next_page: Option<PageNo>,
    /// The write of the newest record began within the bound.
    is_within: bool,
    end: Option<Seq>,
}

/// A bit for each page.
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

    /// Takes in the next record; breaks where it is no use to look on.
    pub(crate) fn add(&mut self, seq: Seq, what: Written) -> ControlFlow<()> {
        let pages = what.pages();
        // A write is in one cut or none. Its records follow one another in the volume, and those that a start found do not
        // tell more: so small requests one behind the other are taken for one as well.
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

    /// The last record of the cut; none if there was none.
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

    /// Zeros may be of any length, so they have no bits: each record counts as an extent.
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

/// The bits of those of the pages that lie in a line.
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

    /// Every second page from one on.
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
