//! Records a guest's first reads after an open. A drain or detach builds the boot object from them (rule 28).
//!
//! Ranges are recorded in first-access order, until [`TIME`] after the first read or until they would fill a boot
//! object. After that a read costs one flag check. They are filtered later, because that needs the current map.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use blockcache::{PAGE_BYTES, PageRange};
use glidefs_volume::BOOT_BYTES_MAX;
use world::Instant;

/// A guest is assumed to boot within this time.
const TIME: Duration = Duration::from_secs(60);
/// Limit on separate ranges. A boot object cannot hold more.
const RANGES_MAX: usize = 4096;

/// The first reads of an export.
#[derive(Debug, Default)]
pub(crate) struct WorkingSet {
    is_on: Cell<bool>,
    /// Time of the first read.
    since: Cell<Option<Instant>>,
    ranges: RefCell<Ranges>,
    /// Page count at the last drain that built a boot object.
    laid_pages: Cell<u64>,
    /// Page count for the build in progress.
    laying_pages: Cell<Option<u64>>,
}

/// Disjoint, non-adjacent ranges, keyed by first page.
#[derive(Debug, Default)]
struct Ranges {
    by_start: BTreeMap<u64, Range>,
    pages: u64,
    next: u32,
}

#[derive(Clone, Copy, Debug)]
struct Range {
    end: u64,
    /// Position in first-access order.
    order: u32,
}

impl WorkingSet {
    /// Starts recording.
    pub(crate) fn begin(&self) {
        self.is_on.set(true);
    }

    /// Stops and discards the recording: the reads of an already running guest are not a boot.
    pub(crate) fn forget(&self) {
        self.is_on.set(false);
        self.ranges.take();
    }

    pub(crate) fn are_on(&self) -> bool {
        self.is_on.get()
    }

    pub(crate) fn pages(&self) -> u64 {
        self.ranges.borrow().pages
    }

    /// Whether this drain should build a boot object, and then call [`WorkingSet::laid_out`]. Builds run one at a time,
    /// and only once the set has more than doubled, so all uploads total less than twice the last.
    pub(crate) fn begin_lay_out(&self) -> bool {
        let is_due = self.laying_pages.get().is_none() && self.pages() > 2 * self.laid_pages.get();
        if is_due {
            self.laying_pages.set(Some(self.pages()));
        }
        is_due
    }

    /// Ends a build. Unless `is_done`, the next drain retries.
    pub(crate) fn laid_out(&self, is_done: bool) {
        if let Some(pages) = self.laying_pages.take().filter(|_| is_done) {
            self.laid_pages.set(pages);
        }
    }

    /// Records a read.
    pub(crate) fn touch(&self, pages: PageRange, now: Instant) {
        let since = self.since.get().unwrap_or(now);
        self.since.set(Some(since));
        let mut ranges = self.ranges.borrow_mut();
        if now.since(since) < TIME {
            ranges.add(pages);
        }
        let is_full = ranges.pages * PAGE_BYTES >= BOOT_BYTES_MAX;
        if is_full || ranges.by_start.len() >= RANGES_MAX || now.since(since) >= TIME {
            self.is_on.set(false);
        }
    }

    /// All ranges, in first-access order.
    pub(crate) fn in_order(&self) -> Vec<PageRange> {
        let ranges = self.ranges.borrow();
        let all = ranges.by_start.iter();
        let mut all: Vec<(u32, PageRange)> = all
            .map(|(start, range)| (range.order, PageRange::new(*start, range.end)))
            .collect();
        all.sort_unstable_by_key(|(order, _)| *order);
        all.into_iter().map(|(_, pages)| pages).collect()
    }
}

impl Ranges {
    /// Merges overlapping and adjacent ranges, keeping the earliest position.
    fn add(&mut self, pages: PageRange) {
        let (mut start, mut end, mut order) = (pages.start.0, pages.end.0, self.next);
        self.next = self.next.saturating_add(1);
        while let Some((&at, &range)) = self.by_start.range(..=end).next_back() {
            if range.end < start {
                break;
            }
            self.by_start.remove(&at);
            self.pages -= range.end - at;
            (start, end) = (start.min(at), end.max(range.end));
            order = order.min(range.order);
        }
        self.pages += end - start;
        self.by_start.insert(start, Range { end, order });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn at(secs: u64) -> Instant {
        Instant::from_nanos(secs * 1_000_000_000)
    }

    fn read(working_set: &WorkingSet, pages: std::ops::Range<u64>, secs: u64) {
        if working_set.are_on() {
            working_set.touch(PageRange::new(pages.start, pages.end), at(secs));
        }
    }

    fn ranges(working_set: &WorkingSet) -> Vec<(u64, u64)> {
        let all = working_set.in_order().into_iter();
        all.map(|pages| (pages.start.0, pages.end.0)).collect()
    }

    #[test]
    fn ranges_stand_in_the_order_in_which_they_were_touched_first() {
        let working_set = WorkingSet::default();
        read(&working_set, 5..6, 0);
        assert!(ranges(&working_set).is_empty(), "nothing has begun");
        working_set.begin();
        read(&working_set, 100..108, 10);
        read(&working_set, 0..1, 11);
        read(&working_set, 50..60, 12);
        // Adjacent and overlapping reads merge.
        read(&working_set, 108..110, 13);
        read(&working_set, 55..70, 14);
        assert_eq!(ranges(&working_set), [(100, 110), (0, 1), (50, 70)]);
        working_set.forget();
        read(&working_set, 1..2, 15);
        assert!(ranges(&working_set).is_empty());
    }

    #[test]
    fn it_ends_after_a_while_and_when_there_is_enough() {
        let late = WorkingSet::default();
        late.begin();
        read(&late, 1..2, 100);
        read(&late, 3..4, 159);
        assert!(late.are_on());
        read(&late, 5..6, 160);
        assert!(!late.are_on());
        assert_eq!(ranges(&late), [(1, 2), (3, 4)]);
        let large = WorkingSet::default();
        large.begin();
        read(&large, 0..BOOT_BYTES_MAX / PAGE_BYTES, 0);
        assert!(!large.are_on());
        let scattered = WorkingSet::default();
        scattered.begin();
        for page in 0..2 * RANGES_MAX as u64 {
            read(&scattered, page * 2..page * 2 + 1, 0);
        }
        assert_eq!(ranges(&scattered).len(), RANGES_MAX);
    }

    proptest! {
        #[test]
        fn each_page_is_there_once(reads in prop::collection::vec((0_u64..200, 1_u64..20), 1..60)) {
            let working_set = WorkingSet::default();
            working_set.begin();
            let mut pages = BTreeSet::new();
            for (start, len) in reads {
                read(&working_set, start..start + len, 0);
                pages.extend(start..start + len);
            }
            let mut found: Vec<u64> = ranges(&working_set).into_iter().flat_map(|(a, b)| a..b).collect();
            found.sort_unstable();
            prop_assert!(found.into_iter().eq(pages.iter().copied()));
            prop_assert_eq!(working_set.ranges.borrow().pages, pages.len() as u64);
        }
    }
}
