//! The youngest part of the map: the segments that the root names one by one, as one extent map in
//! memory, later ones over earlier ones.

use blockcache::{Cover, ExtentMap, Id, PageRange};

use super::extent::{Extent, Spot};
use super::root::TailSegment;

#[derive(Clone, Debug, Default)]
pub(crate) struct Tail {
    /// Oldest first, each with its place in the order of all segments this handle has seen.
    segments: Vec<(u64, TailSegment)>,
    extents: ExtentMap<Piece>,
    next: u64,
}

#[derive(Clone, Copy, Debug)]
struct Piece {
    spot: Option<Spot>,
    /// The segment that said so. A zero names none, so this cannot be read from the spot.
    order: u64,
}

impl Cover for Piece {
    fn skip(&self, pages: u64) -> Self {
        Self {
            spot: self.spot.map(|spot| spot.skip_pages(pages)),
            order: self.order,
        }
    }
}

impl Tail {
    pub(crate) fn segments(&self) -> impl Iterator<Item = &TailSegment> {
        self.segments.iter().map(|(_, segment)| segment)
    }

    pub(crate) fn holds(&self, segment: Id) -> bool {
        self.segments().any(|it| it.id() == segment.0)
    }

    pub(crate) fn extents_count(&self) -> usize {
        self.extents.len()
    }

    /// Of the volume, not of the store: what lies under it may be nothing.
    pub(crate) fn trimmed_bytes(&self) -> u64 {
        let zeros = self
            .extents
            .iter()
            .filter(|(_, piece)| piece.spot.is_none());
        zeros.map(|(pages, _)| pages.bytes()).sum()
    }

    /// Everything, in order of address.
    pub(crate) fn extents(&self) -> Vec<Extent> {
        let all = self.extents.iter();
        all.map(|(pages, piece)| Extent {
            pages,
            spot: piece.spot,
        })
        .collect()
    }

    /// What is left of one of its segments: data that no later one covers, in order of address.
    pub(crate) fn of_segment(&self, segment: Id) -> Vec<Extent> {
        let all = self.extents.iter();
        let own = all.filter_map(|(pages, piece)| {
            let spot = piece.spot.filter(|spot| spot.segment.id == segment)?;
            Some(Extent {
                pages,
                spot: Some(spot),
            })
        });
        own.collect()
    }

    /// What it says of the pages, in order of address, cut to them.
    pub(crate) fn within(&self, pages: PageRange) -> Vec<Extent> {
        let met = self.extents.overlapping(pages);
        met.map(|(pages, piece)| Extent {
            pages,
            spot: piece.spot,
        })
        .collect()
    }

    /// Adds the next segment over all that is there.
    pub(crate) fn push(&mut self, segment: TailSegment, extents: &[Extent]) {
        let order = self.next;
        self.next += 1;
        self.segments.push((order, segment));
        for extent in extents {
            let spot = extent.spot;
            self.extents.insert(extent.pages, Piece { spot, order });
        }
    }

    /// Drops the segments that are not `kept`, and what only they said. Only the oldest may go:
    /// what lies under a younger one is gone already, and is in the run that took their place.
    pub(crate) fn keep(&mut self, kept: impl Fn(Id) -> bool) {
        let (gone, from) = self.first_kept(kept);
        if gone == 0 {
            return;
        }
        self.segments.drain(..gone);
        self.extents.retain(|piece| piece.order >= from);
    }

    /// Its extents as they would be after [`Tail::keep`] and a [`Tail::push`] of each of `new`. Without a second tree, which
    /// for a large cut kept the shard from its clients for tens of milliseconds.
    pub(crate) fn with(&self, kept: impl Fn(Id) -> bool, new: &[&[Extent]]) -> Vec<Extent> {
        let (_, from) = self.first_kept(kept);
        let old = self.extents.iter().filter(|(_, piece)| piece.order >= from);
        let old = old.map(|(pages, piece)| Extent {
            pages,
            spot: piece.spot,
        });
        // The segments of one cut follow one another.
        let cuts = new.chunk_by(|a, b| {
            a.last()
                .zip(b.first())
                .is_some_and(|(a, b)| a.end() <= b.start())
        });
        cuts.fold(old.collect(), covered)
    }

    /// How many segments are before the first that is kept, and the order of that.
    fn first_kept(&self, kept: impl Fn(Id) -> bool) -> (usize, u64) {
        let gone = self
            .segments
            .iter()
            .take_while(|(_, it)| !kept(Id(it.id())))
            .count();
        (
            gone,
            self.segments
                .get(gone)
                .map_or(self.next, |(order, _)| *order),
        )
    }
}

/// `over`, and what it leaves of `under`. Both are disjoint and in order of address, and so is the result.
fn covered(under: Vec<Extent>, over: &[&[Extent]]) -> Vec<Extent> {
    let mut all = Vec::with_capacity(under.len() + over.iter().map(|it| it.len()).sum::<usize>());
    let mut over = over.iter().copied().flatten().peekable();
    for old in under {
        let mut from = old.start().max(all.last().map_or(0, Extent::end));
        while let Some(new) = over.next_if(|new| new.start() < old.end()) {
            if from < new.start() {
                all.push(old.part(from, new.start()));
            }
            all.push(*new);
            from = from.max(new.end());
        }
        if from < old.end() {
            all.push(old.part(from, old.end()));
        }
    }
    all.extend(over);
    all
}

#[cfg(test)]
mod tests {
    use blockcache::Epoch;
    use proptest::prelude::*;

    use super::super::extent::ObjectName;
    use super::super::sealed::ObjectRef;
    use super::*;

    fn reference(number: u8) -> TailSegment {
        let object = ObjectRef {
            volume: [0; 16],
            epoch: 1,
            id: [number; 16],
            bytes: 0,
            offset: 0,
            stored: 1,
            plain: 0,
            codec: 0,
            hash: [0; 32],
        };
        TailSegment {
            object,
            birth: 1,
            pages: 1,
        }
    }

    fn extent(segment: u8, start: u64, pages: u8, zero: bool) -> Extent {
        let spot = Spot {
            segment: ObjectName {
                volume: Id([0; 16]),
                epoch: Epoch(1),
                id: Id([segment; 16]),
            },
            number: 0,
            offset: 0,
            stored: 1,
            codec: 0,
            skip: 0,
            frame_pages: pages,
            hash: [0; 16],
        };
        Extent {
            pages: PageRange::new(start, start + u64::from(pages)),
            spot: (!zero).then_some(spot),
        }
    }

    /// Segment and page in its frame, per page of the volume.
    type Model = Vec<Option<(Option<u8>, u64)>>;

    fn read(tail: &Tail, pages: u64) -> Model {
        let mut model = vec![None; usize::try_from(pages).expect("small")];
        for extent in tail.within(PageRange::new(0, pages)) {
            for page in extent.start()..extent.end() {
                let value = match extent.spot {
                    Some(spot) => (
                        Some(spot.segment.id.0[0]),
                        u64::from(spot.skip) + page - extent.start(),
                    ),
                    None => (None, 0),
                };
                model[usize::try_from(page).expect("small")] = Some(value);
            }
        }
        model
    }

    proptest! {
        #[test]
        fn what_it_would_be_with_more_segments_is_what_it_becomes(
            writes in prop::collection::vec((0_u64..60, 1_u8..20, any::<bool>()), 1..30),
            (old, fold) in (0_usize..30, 0_u8..8),
        ) {
            let numbered = (0..).zip(writes);
            let all: Vec<_> = numbered.map(|(number, (start, pages, zero))| (number, [extent(number, start, pages, zero)])).collect();
            let (old, new) = all.split_at(old.min(all.len()));
            let mut tail = Tail::default();
            old.iter().for_each(|(number, extents)| tail.push(reference(*number), extents));
            let lists: Vec<&[Extent]> = new.iter().map(|(_, extents)| &extents[..]).collect();
            let foreseen = tail.with(|id| id.0[0] >= fold, &lists);
            tail.keep(|id| id.0[0] >= fold);
            new.iter().for_each(|(number, extents)| tail.push(reference(*number), extents));
            prop_assert_eq!(foreseen, tail.extents());
        }

        #[test]
        fn later_segments_cover_earlier_ones_and_folding_takes_only_what_was_folded(
            writes in prop::collection::vec((0_u64..60, 1_u8..9, any::<bool>()), 1..30),
            fold in 0_usize..30,
        ) {
            let mut tail = Tail::default();
            let mut model: Model = vec![None; 70];
            let mut younger: Model = vec![None; 70];
            for (number, &(start, pages, zero)) in writes.iter().enumerate() {
                let segment = u8::try_from(number).expect("few");
                let extent = extent(segment, start, pages, zero);
                tail.push(reference(segment), &[extent]);
                for page in 0..u64::from(pages) {
                    let at = usize::try_from(start + page).expect("small");
                    let value = if zero { (None, 0) } else { (Some(segment), page) };
                    model[at] = Some(value);
                    if number >= fold {
                        younger[at] = Some(value);
                    }
                }
            }
            prop_assert_eq!(read(&tail, 70), model);
            tail.keep(|id| usize::from(id.0[0]) >= fold);
            prop_assert_eq!(read(&tail, 70), younger);
            prop_assert_eq!(tail.segments().count(), writes.len().saturating_sub(fold));
        }
    }
}
