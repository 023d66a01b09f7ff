//! Records a guest's working set, and decides when to read ahead. Pure.
//!
//! The kernel's own read-ahead is off, because it would hide which pages the guest touches.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::memory::image::WORKING_SET_PAGES_MAX;

/// The most that the kernel reads for one hint.
pub(super) const BLOCK_PAGES: u32 = 32;
/// After this many misses in a block, the rest of it is read.
const DENSE_MISSES: u8 = 12;
const SCAN_BLOCKS: u32 = 8;

#[derive(Default)]
pub(super) struct Faults {
    pub(super) working_set: BTreeSet<u32>,
    misses: BTreeMap<u32, u8>,
    /// The blocks that were read ahead.
    dense: BTreeSet<u32>,
}

impl Faults {
    pub(super) fn record(&mut self, page: u32) {
        if self.working_set.len() < WORKING_SET_PAGES_MAX as usize {
            self.working_set.insert(page);
        }
    }

    /// Returns the blocks to read ahead. The pages of a scan stay out of the working set.
    pub(super) fn miss(&mut self, page: u32) -> Range<u32> {
        self.record(page);
        let block = page / BLOCK_PAGES;
        let misses = self.misses.entry(block).or_default();
        *misses += 1;
        if *misses < DENSE_MISSES {
            return 0..0;
        }
        self.misses.remove(&block);
        let blocks = if self.dense.contains(&block.wrapping_sub(1)) {
            block..block + SCAN_BLOCKS
        } else if self.dense.contains(&(block + 1)) {
            (block + 1).saturating_sub(SCAN_BLOCKS)..block + 1
        } else {
            (0..BLOCK_PAGES).for_each(|it| self.record(block * BLOCK_PAGES + it));
            block..block + 1
        };
        self.dense.extend(blocks.clone());
        blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of faults, and the size of the working set.
    fn touch(pages: impl Iterator<Item = u32>) -> (usize, usize) {
        let (mut faults, mut cached, mut count) = (Faults::default(), BTreeSet::new(), 0);
        for page in pages {
            if !cached.contains(&(page / BLOCK_PAGES)) {
                cached.extend(faults.miss(page));
                count += 1;
            }
        }
        (count, faults.working_set.len())
    }

    #[test]
    fn scattered_pages_are_recorded_exactly() {
        assert_eq!(touch((0..8000).step_by(8)), (1000, 1000));
    }

    #[test]
    fn a_scan_in_either_direction_faults_twelve_times_per_mib() {
        assert_eq!(touch(0..32 + 2560), (132, 152));
        assert_eq!(touch((0..32 + 2560).rev()), (132, 152));
    }
}
