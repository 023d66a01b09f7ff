//! Adds older published records beneath an index's entries, newest first. Pure.
//!
//! After each record, the index looks as if all older ones had been evicted (rule 1). The caller must ensure that no
//! newer record was evicted.

use super::{Overlay, Position, Region, VolumeIndex, ZeroedAt, by_region, prune, slots_of};
use crate::extents::ExtentMap;
use crate::log::Written;
use crate::{PageNo, PageRange, Seq};

impl VolumeIndex {
    /// An empty index that accepts older records. Any other index ignores them, because a reset discards earlier data.
    pub(crate) fn awaiting_older() -> Self {
        Self {
            hidden: Some(ExtentMap::default()),
            ..Self::default()
        }
    }

    /// Stops accepting older records.
    pub(crate) fn has_all(&mut self) {
        self.hidden = None;
    }

    /// Adds a published record that is older than all so far.
    pub(crate) fn add_older(&mut self, what: Written, seq: Seq) {
        let Some(mut hidden) = self.hidden.take() else {
            return;
        };
        match what {
            Written::Zeros { pages } => hidden.insert(pages, ZeroedAt(seq)),
            Written::Sectors { page, overlay } => {
                if hidden.get(page).is_none() {
                    self.older_sectors(page, overlay);
                }
            }
            Written::Pages { pages, at } => {
                let end = PageRange::new(pages.end.0, pages.end.0);
                let zeroed = hidden.overlapping(pages).map(|(zeroed, _)| zeroed);
                let mut from = pages.start.0;
                for zeroed in zeroed.chain([end]) {
                    let shown = PageRange::new(from, zeroed.start.0);
                    self.older_pages(shown, Position(at.0 + (from - pages.start.0)));
                    from = zeroed.end.0;
                }
            }
        }
        self.hidden = Some(hidden);
    }

    fn older_sectors(&mut self, page: PageNo, overlay: Overlay) {
        if self.slot(page.0) == 0 {
            let overlays = self.partials.entry(page.0).or_default();
            overlays.insert(0, overlay);
            prune(overlays);
        }
    }

    fn older_pages(&mut self, pages: PageRange, at: Position) {
        for (key, part) in by_region(pages) {
            let first = at.0 + (part.start.0 - pages.start.0);
            self.add_to(key, |region: &mut Region| {
                let slots = slots_of(part);
                if region.next_used(slots.start, slots.end) == slots.end {
                    return region.fill(slots, first);
                }
                for (slot, at) in slots.zip(first..) {
                    if region.get(slot) == 0 {
                        region.set(slot, at);
                    }
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Records that are close together and cross a region boundary.
    fn records() -> impl Strategy<Value = Vec<(Written, Seq)>> {
        let drawn = prop::collection::vec((0..5, 490_u64..530, 1_u64..40, 1_u8..=255), 0..60);
        drawn.prop_map(|drawn| {
            let records = (1..).zip(drawn).map(|(seq, (kind, start, len, mask))| {
                let (pages, at) = (PageRange::new(start, start + len), Position(seq * 100));
                let what = match kind {
                    0 => Written::Zeros { pages },
                    1 => Written::Pages { pages, at },
                    _ => Written::Sectors {
                        page: pages.start,
                        overlay: Overlay { at, mask },
                    },
                };
                (what, Seq(seq))
            });
            records.collect()
        })
    }

    proptest! {
        #[test]
        fn older_and_newer_records_in_any_mix_give_the_index_of_their_order(records in records(), mix: u64) {
            let all = Seq(u64::MAX);
            let mut index = VolumeIndex::awaiting_older();
            let mut known = records.len() / 2..records.len() / 2;
            for step in 0..64 {
                if mix >> step & 1 == 1 && known.start > 0 {
                    known.start -= 1;
                    let (what, seq) = records[known.start];
                    index.add_older(what, seq);
                } else if let Some((what, seq)) = records.get(known.end) {
                    known.end += 1;
                    what.apply(&mut index, *seq);
                    index.sweep_zeros(all);
                }
                let mut in_order = VolumeIndex::default();
                records[known.clone()].iter().for_each(|(what, seq)| what.apply(&mut in_order, *seq));
                let pages = PageRange::new(0, 1024);
                prop_assert_eq!(index.lookup(pages, all), in_order.lookup(pages, all));
                prop_assert_eq!(index.pages(), in_order.pages());
            }
        }
    }

    #[test]
    fn an_index_that_was_begun_anew_takes_nothing_older() {
        let mut index = VolumeIndex::default();
        index.add_older(
            Written::Pages {
                pages: PageRange::new(0, 1),
                at: Position(9),
            },
            Seq(1),
        );
        assert_eq!(index.pages(), 0);
    }
}
