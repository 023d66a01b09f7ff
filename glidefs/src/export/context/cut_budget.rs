//! Limits the memory that a shard's unpublished cuts take together.
//!
//! It applies to exports with a backlog. They take smaller cuts and never wait, so a stalled export cannot stop them.

use std::cell::Cell;
use std::rc::Rc;

/// The budget, in cuts of the maximum size.
const FULL_CUTS: usize = 4;
/// With no budget left, a cut gets the maximum size divided by this.
const SMALL_CUT_DIVISOR: usize = 8;

/// Counts the extents of all cuts in progress.
#[derive(Debug, Default)]
pub(crate) struct CutBudget {
    used: Rc<Cell<usize>>,
}

/// Extents that count against the budget until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    used: Rc<Cell<usize>>,
    extents: usize,
}

impl CutBudget {
    /// The extent limit for the next cut, where `extents_max` is the limit on an idle shard.
    pub(crate) fn limit(&self, extents_max: usize) -> usize {
        let left = extents_max
            .saturating_mul(FULL_CUTS)
            .saturating_sub(self.used.get());
        left.clamp(extents_max.div_ceil(SMALL_CUT_DIVISOR), extents_max)
    }

    pub(crate) fn reserve(&self, extents: usize) -> Reservation {
        self.used.update(|used| used + extents);
        Reservation {
            used: Rc::clone(&self.used),
            extents,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.update(|used| used - self.extents);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_shrink_to_a_floor_and_recover() {
        let budget = CutBudget::default();
        for (used, limit) in [(240, 80), (290, 30), (1000, 10), (0, 80)] {
            let _held = budget.reserve(used);
            assert_eq!(budget.limit(80), limit, "with {used} in use");
            assert_eq!(budget.limit(1), 1);
        }
        assert_eq!(budget.limit(usize::MAX), usize::MAX);
    }
}
