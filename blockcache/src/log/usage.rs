//! Counts the reads of each cached page, and decides which pages outlive their chunk. Pure.
//!
//! As in S3-FIFO (Yang et al., 2023), data that is read at most once leaves after one pass through the cache, and data
//! that is read again is reinserted. Two rules protect exports from each other: counts decay with time instead of with
//! evictions, and the space for hot pages is divided max-min fairly.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Id;

/// A page that is no longer read loses one count per pass through the cache, but at most one in this time.
pub(crate) const DECAY_PERIOD: Duration = Duration::from_secs(600);

const READS_BITS: u32 = 2;
const READS_MAX: u16 = (1 << READS_BITS) - 1;
const HOT_READS: u16 = 2;

/// Identifies the volume that a page is charged to. Volumes whose IDs hash alike have one share between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tenant(u16);

impl Tenant {
    /// Stands for all volumes that are cached whole. Their pages come before any fair share.
    const PINNED: Self = Self(!READS_MAX);

    pub(crate) fn of(volume: Id) -> Self {
        let hash = u16::from_le_bytes([volume.0[0], volume.0[15]]) << READS_BITS;
        Self(hash.min(Self::PINNED.0 - (1 << READS_BITS)))
    }
}

/// An event that changes a page's usage.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access {
    Read(Tenant),
    /// The page is known to be hot, although it has not been read here yet.
    Prefetch(Tenant),
    Pin,
}

/// A page's tenant and its saturating read count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage(u16);

impl Usage {
    pub(crate) fn reads(self) -> u16 {
        self.0 & READS_MAX
    }

    pub(crate) fn tenant(self) -> Tenant {
        Tenant(self.0 & !READS_MAX)
    }

    pub(crate) fn is_hot(self) -> bool {
        self.reads() >= HOT_READS
    }

    /// A hot page keeps its tenant, or a fork that scans a shared image would take over its siblings' working sets.
    /// Reads do not renew a pin, which therefore decays once its volume stops renewing it.
    pub(crate) fn read_by(self, reader: Tenant) -> Self {
        if self.is_hot() && self.tenant() == Tenant::PINNED {
            return self;
        }
        let tenant = if self.is_hot() { self.tenant() } else { reader };
        Self(tenant.0 | (self.reads() + 1).min(READS_MAX))
    }

    pub(crate) fn after(self, access: Access) -> Self {
        match access {
            Access::Read(reader) => self.read_by(reader),
            Access::Prefetch(_) if self.is_hot() => self,
            Access::Prefetch(tenant) => Self(tenant.0 | HOT_READS),
            Access::Pin => Self(Tenant::PINNED.0 | READS_MAX),
        }
    }

    /// Makes a page hot if it was read at all.
    pub(crate) fn promoted(self) -> Self {
        Self(self.0 + u16::from(self.reads() == HOT_READS - 1))
    }
}

/// The number of hot pages of each tenant.
#[derive(Debug, Default)]
pub(crate) struct HotPages {
    counts: BTreeMap<Tenant, u64>,
    /// The last budget of [`Self::fair_share`], all of which pinned pages may use.
    budget: u64,
}

/// The conditions under which one chunk's pages are reinserted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reinsertion {
    /// From [`HotPages::fair_share`].
    pub(crate) share: u64,
    /// A [`DECAY_PERIOD`] has ended since the chunk's counts began.
    pub(crate) decays: bool,
}

impl HotPages {
    pub(crate) fn replace(&mut self, page: &mut Usage, new: Usage) {
        let old = std::mem::replace(page, new);
        if old != new && old.is_hot() {
            *self.counts.entry(old.tenant()).or_default() -= 1;
        }
        if old != new && new.is_hot() {
            *self.counts.entry(new.tenant()).or_default() += 1;
        }
    }

    /// The most pages that a tenant may keep so that all fit into `budget`, beside the pinned pages.
    pub(crate) fn fair_share(&mut self, mut budget: u64) -> u64 {
        self.budget = budget;
        self.counts.retain(|_, pages| *pages > 0);
        budget = budget.saturating_sub(self.counts.get(&Tenant::PINNED).map_or(0, |it| *it));
        let mut counts = Vec::from_iter(self.counts.range(..Tenant::PINNED).map(|(_, it)| *it));
        counts.sort_unstable();
        for (left, pages) in (1..=counts.len() as u64).rev().zip(counts) {
            if pages > budget / left {
                return budget / left;
            }
            budget -= pages;
        }
        u64::MAX
    }

    /// The usage with which a page is reinserted, or `None` if it leaves with its chunk.
    pub(crate) fn reinsert(
        &self,
        page: Usage,
        Reinsertion { share, decays }: Reinsertion,
    ) -> Option<Usage> {
        if !page.is_hot() {
            return None;
        }
        let share = match page.tenant() {
            Tenant::PINNED => self.budget,
            _ => share,
        };
        match self
            .counts
            .get(&page.tenant())
            .map_or(0, |pages| pages.saturating_sub(share))
        {
            0 => Some(Usage(page.0 - u16::from(decays))),
            // Slightly above its share, a tenant keeps the pages that it reads most.
            excess => (excess <= share / 8 && page.reads() == READS_MAX).then(|| Usage(page.0 - 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(hot: &mut HotPages, volume: u8, pages: u64, times: u32) -> Usage {
        let usage = (0..times).fold(Usage::default(), |it, _| {
            it.read_by(Tenant::of(Id([volume; 16])))
        });
        (0..pages).for_each(|_| hot.replace(&mut Usage::default(), usage));
        usage
    }

    #[test]
    fn only_the_tenant_above_its_share_loses_hot_pages() {
        let mut hot = HotPages::default();
        let (quiet, scan, greedy) = (
            read(&mut hot, 1, 100, 2),
            read(&mut hot, 2, 5000, 1),
            read(&mut hot, 3, 5000, 9),
        );
        let rule = Reinsertion {
            share: hot.fair_share(1000),
            decays: false,
        };
        assert_eq!(rule.share, 900);
        assert_eq!(
            [quiet, scan, greedy].map(|it| hot.reinsert(it, rule)),
            [Some(quiet), None, None]
        );
    }

    #[test]
    fn pinned_pages_come_before_fair_shares_until_the_pin_decays() {
        let mut hot = HotPages::default();
        let pinned = Usage::default().after(Access::Pin);
        (0..900).for_each(|_| hot.replace(&mut Usage::default(), pinned));
        let greedy = read(&mut hot, 1, 500, 9);
        let rule = Reinsertion {
            share: hot.fair_share(1000),
            decays: true,
        };
        assert_eq!((rule.share, hot.reinsert(greedy, rule)), (100, None));
        let pass = |page: Usage| {
            hot.reinsert(page, rule)
                .expect("kept")
                .read_by(greedy.tenant())
        };
        assert_eq!(pass(pinned).tenant(), Tenant::PINNED);
        assert_eq!(pass(pass(pinned)).tenant(), greedy.tenant());
        assert_ne!(Tenant::of(Id([255; 16])), Tenant::PINNED);
    }

    #[test]
    fn a_page_that_is_no_longer_read_survives_two_decays() {
        let mut hot = HotPages::default();
        let page = read(&mut hot, 1, 1, 9);
        let rule = Reinsertion {
            share: hot.fair_share(1000),
            decays: true,
        };
        assert_eq!(
            std::iter::successors(hot.reinsert(page, rule), |it| hot.reinsert(*it, rule)).count(),
            2
        );
    }
}
