//! A bounded, decaying record of the pages that a volume's clients read again and again. Pure.
//!
//! Each page has a read count of at most 3, and is *hot* from 2 on, so a scan makes nothing hot. The record holds
//! addresses rather than frames, because repacking moves frames.
//!
//! As in `TinyLFU` (Einziger, Friedman, Manes, 2017), counts decay after a number of repeated reads that is proportional
//! to the set's size. A disk that sleeps, idles or is only scanned therefore forgets nothing.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use blockcache::PageRange;
use serde::{Deserialize, Serialize};

pub(crate) const BLOCK_PAGES: u64 = u64::BITS as u64;
/// Covers 32 GiB of a volume. At the limit, the coldest eighth is dropped.
pub(crate) const BLOCKS_MAX: usize = 1 << 17;
/// Counts decay once there have been this many repeated reads per hot page, and at most once per period.
const REREADS_PER_DECAY: u64 = 4;
const DECAY_PERIOD: Duration = Duration::from_secs(600);

/// The read counts of a volume's pages.
#[derive(Clone, Debug, Default)]
pub struct HotSet {
    /// By first page, divided by [`BLOCK_PAGES`].
    blocks: BTreeMap<u64, Block>,
    hot_pages: u64,
    changes: u64,
    first_reads: u64,
    rereads: u64,
    /// The time of the last decay, and the repeated reads until then.
    decayed_at: Option<Duration>,
    decayed_rereads: u64,
}

/// The counts of [`BLOCK_PAGES`] pages. The field order is part of the stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    /// The low bit of each page's count.
    pub(crate) low: u64,
    /// The high bit, which marks the hot pages.
    pub(crate) high: u64,
    /// Repeated page reads, halved at each decay.
    pub(crate) heat: u32,
}

/// The hot pages of a short address range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HotBlock {
    number: u64,
    mask: u64,
}

impl Block {
    /// Blocks of one rank have similar reads per hot page. A block without hot pages has rank 0.
    fn rank(&self) -> usize {
        let per_page = self.heat.checked_div(self.high.count_ones());
        per_page.map_or(0, |it| 1 + it.max(1).ilog2() as usize)
    }
}

impl HotBlock {
    /// Sorted and disjoint.
    pub fn ranges(self) -> impl Iterator<Item = PageRange> {
        let (first, mut mask) = (self.number * BLOCK_PAGES, self.mask);
        std::iter::from_fn(move || {
            let start = (mask != 0).then(|| mask.trailing_zeros())?;
            let end = start + (mask >> start).trailing_ones();
            mask &= u64::MAX.checked_shl(end).unwrap_or(0);
            Some(PageRange::new(
                first + u64::from(start),
                first + u64::from(end),
            ))
        })
    }
}

impl HotSet {
    pub fn hot_pages(&self) -> u64 {
        self.hot_pages
    }

    /// How often a page has turned hot or cold through reads and decay.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// How often a page without a count has been read.
    pub fn first_reads(&self) -> u64 {
        self.first_reads
    }

    /// How often a page with a count has been read.
    pub fn rereads(&self) -> u64 {
        self.rereads
    }

    /// Counts one read of each page. `now` is the time on a monotonic clock.
    pub fn record(&mut self, pages: PageRange, now: impl FnOnce() -> Duration) {
        let (mut start, rereads) = (pages.start.0, self.rereads);
        while start < pages.end.0 {
            let skip = start % BLOCK_PAGES;
            let count = (BLOCK_PAGES - skip).min(pages.end.0 - start);
            let mask = u64::MAX >> (BLOCK_PAGES - count) << skip;
            let block = self.blocks.entry(start / BLOCK_PAGES).or_default();
            let again = mask & (block.low | block.high);
            let turned = u64::from((again & !block.high).count_ones());
            block.low = block.low & !mask | mask & (!block.low | block.high);
            block.high |= again;
            block.heat = block.heat.saturating_add(again.count_ones());
            self.hot_pages += turned;
            self.changes += turned;
            self.rereads += u64::from(again.count_ones());
            self.first_reads += u64::from((mask & !again).count_ones());
            start += count;
        }
        self.trim();
        if self.rereads > rereads.max(self.decayed_rereads + REREADS_PER_DECAY * self.hot_pages) {
            let now = now();
            if now.saturating_sub(*self.decayed_at.get_or_insert(now)) >= DECAY_PERIOD {
                self.decay(now);
            }
        }
    }

    /// Keeps the higher count of each page.
    pub fn merge(&mut self, other: Self) {
        for (number, theirs) in other.blocks {
            let ours = self.blocks.entry(number).or_default();
            self.hot_pages += u64::from((theirs.high & !ours.high).count_ones());
            ours.low =
                ours.low & (ours.high | !theirs.high) | theirs.low & (theirs.high | !ours.high);
            ours.high |= theirs.high;
            ours.heat = ours.heat.max(theirs.heat);
        }
        self.trim();
    }

    /// Groups of blocks, the hottest group first. Each is in address order, so that neighbours share requests.
    pub fn ranked(&self) -> Vec<Vec<HotBlock>> {
        let mut ranks: BTreeMap<Reverse<usize>, Vec<HotBlock>> = BTreeMap::new();
        for (&number, block) in self.blocks.iter().filter(|(_, it)| it.high != 0) {
            let mask = block.high;
            let rank = ranks.entry(Reverse(block.rank())).or_default();
            rank.push(HotBlock { number, mask });
        }
        ranks.into_values().collect()
    }

    /// At most `count` hot pages, evenly spaced.
    pub fn sample(&self, count: u64) -> Vec<PageRange> {
        let count = count.min(self.hot_pages);
        let wanted = (0..count).map(|slice| (2 * slice + 1) * self.hot_pages / (2 * count));
        let (mut wanted, mut passed, mut pages) = (wanted.peekable(), 0, Vec::new());
        for (number, block) in &self.blocks {
            let end = passed + u64::from(block.high.count_ones());
            while let Some(at) = wanted.next_if(|at| *at < end) {
                let rest = (passed..at).fold(block.high, |mask, _| mask & (mask - 1));
                let page = number * BLOCK_PAGES + u64::from(rest.trailing_zeros());
                pages.push(PageRange::new(page, page + 1));
            }
            passed = end;
        }
        pages
    }

    /// The blocks worth storing, in address order. Scattered single reads are among them, because a guest with a page
    /// cache reads its working set only once per boot. A block that was merely scanned is not.
    pub(crate) fn stored(&self) -> impl Iterator<Item = (u64, Block)> {
        let blocks = self.blocks.iter().map(|(number, block)| (*number, *block));
        blocks.filter(|(_, it)| (it.low, it.high) != (u64::MAX, 0))
    }

    pub(crate) fn of(blocks: BTreeMap<u64, Block>) -> Self {
        Self {
            hot_pages: hot_pages(&blocks),
            blocks,
            ..Self::default()
        }
    }

    fn decay(&mut self, now: Duration) {
        self.blocks.retain(|_, block| {
            (block.low, block.high) = (block.high & !block.low, block.high & block.low);
            block.heat /= 2;
            block.low | block.high != 0
        });
        (self.decayed_rereads, self.decayed_at) = (self.rereads, Some(now));
        self.recount();
    }

    fn trim(&mut self) {
        if self.blocks.len() <= BLOCKS_MAX {
            return;
        }
        let mut excess = self.blocks.len() - BLOCKS_MAX / 8 * 7;
        let mut dropped = [0; u32::BITS as usize + 1];
        self.blocks.values().for_each(|it| dropped[it.rank()] += 1);
        for count in &mut dropped {
            *count = excess.min(*count);
            excess -= *count;
        }
        self.blocks.retain(|_, block| {
            let left = &mut dropped[block.rank()];
            let is_kept = *left == 0;
            *left = left.saturating_sub(1);
            is_kept
        });
        self.recount();
    }

    /// Accounts for the pages that have turned cold.
    fn recount(&mut self) {
        let left = hot_pages(&self.blocks);
        self.changes += self.hot_pages - left;
        self.hot_pages = left;
    }
}

fn hot_pages(blocks: &BTreeMap<u64, Block>) -> u64 {
    let counts = blocks.values().map(|it| u64::from(it.high.count_ones()));
    counts.sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(set: &mut HotSet, pages: std::ops::Range<u64>, times: u32, minute: u64) {
        let now = || Duration::from_secs(minute * 60);
        (0..times).for_each(|_| set.record(PageRange::new(pages.start, pages.end), now));
    }

    fn hot(set: &HotSet) -> Vec<u64> {
        let ranges = set
            .ranked()
            .into_iter()
            .flatten()
            .flat_map(HotBlock::ranges);
        ranges.flat_map(|it| it.start.0..it.end.0).collect()
    }

    #[test]
    fn the_most_read_pages_come_first_and_a_scan_larger_than_the_record_displaces_none() {
        let mut set = HotSet::default();
        read(&mut set, 3..5, 2, 0);
        read(&mut set, 1000..1001, 50, 0);
        for block in 100..100 + 2 * BLOCKS_MAX as u64 {
            read(&mut set, block * 64..block * 64 + 64, 1, block);
        }
        assert_eq!(hot(&set), [1000, 3, 4]);
        assert!(set.blocks.len() <= BLOCKS_MAX);
        assert_eq!(set.stored().count(), 2);
    }

    #[test]
    fn a_new_working_set_replaces_the_old_one_but_time_alone_does_not() {
        let mut set = HotSet::default();
        read(&mut set, 0..10, 9, 0);
        read(&mut set, 500..501, 1, 100_000);
        assert_eq!(hot(&set), Vec::from_iter(0..10));
        for minute in 100_000..100_021 {
            read(&mut set, 200..210, 20, minute);
        }
        assert_eq!(hot(&set), Vec::from_iter(200..210));
        // The new pages turned hot twice, because a decay followed their second read.
        assert_eq!((set.hot_pages(), set.changes()), (10, 50));
    }

    proptest! {
        #[test]
        fn counts_saturate_and_a_merge_keeps_the_higher(
            reads in prop::collection::vec((any::<bool>(), 0_u64..200, 1_u64..140), 0..20),
        ) {
            let (mut sets, mut model) = ([HotSet::default(), HotSet::default()], [[0_u64; 2]; 340]);
            for (side, start, len) in reads {
                read(&mut sets[usize::from(side)], start..start + len, 1, 0);
                (start..start + len).for_each(|page| model[usize::try_from(page).unwrap()][usize::from(side)] += 1);
            }
            let [mut set, other] = sets;
            set.merge(other);
            for (page, [ours, theirs]) in (0..).zip(model) {
                let block = set.blocks.get(&(page / 64)).copied().unwrap_or_default();
                let count = (block.high >> (page % 64) & 1) * 2 + (block.low >> (page % 64) & 1);
                prop_assert_eq!(count, ours.max(theirs).min(3), "page {}", page);
            }
            let mut pages = hot(&set);
            pages.sort_unstable();
            prop_assert_eq!(pages.len() as u64, set.hot_pages());
            prop_assert!(set.sample(u64::MAX).iter().map(|it| it.start.0).eq(pages));
        }
    }
}
