//! The newest part of the map: the segments listed directly in the root, merged into one in-memory extent map. Later
//! segments shadow earlier ones.
//!
//! Every open volume, even an idle one, has a tail of up to tens of thousands of extents, so it is a compact sorted
//! array. Updates arrive as whole sorted segments, and a tree needs four times the memory.

use std::ops::Range;

use blockcache::{Id, PageRange};

use crate::format::extent::{Extent, Spot};
use crate::format::root::{TAIL_SEGMENTS_MAX, TailSegment};

#[derive(Clone, Debug, Default)]
pub(crate) struct Tail {
    /// Oldest first.
    segments: Vec<TailSegment>,
    /// Disjoint, in order of address.
    pieces: Vec<Piece>,
}

/// An [`Extent`] without the name of its segment.
#[derive(Clone, Copy, Debug)]
struct Piece {
    pages: PageRange,
    /// Index into `Tail::segments`.
    segment: u8,
    /// 0 marks a zero extent, for which the other [`Spot`] fields are unused.
    frame_pages: u8,
    skip: u8,
    codec: u8,
    number: u32,
    offset: u32,
    stored: u32,
    hash: [u8; 16],
}

// This size is documented in `docs/reference/performance.md`.
const _: () = assert!(size_of::<Piece>() == 48);
const _: () = assert!(TAIL_SEGMENTS_MAX <= u8::MAX as usize);

impl Piece {
    fn new(extent: &Extent, segment: u8) -> Self {
        let spot = extent.spot.as_ref();
        Self {
            pages: extent.pages,
            segment,
            frame_pages: spot.map_or(0, |it| it.frame_pages),
            skip: spot.map_or(0, |it| it.skip),
            codec: spot.map_or(0, |it| it.codec),
            number: spot.map_or(0, |it| it.number),
            offset: spot.map_or(0, |it| it.offset),
            stored: spot.map_or(0, |it| it.stored),
            hash: spot.map_or([0; 16], |it| it.hash),
        }
    }

    fn is_zero(&self) -> bool {
        self.frame_pages == 0
    }
}

impl Tail {
    pub(crate) fn segments(&self) -> impl Iterator<Item = &TailSegment> {
        self.segments.iter()
    }

    pub(crate) fn holds(&self, segment: Id) -> bool {
        self.segments().any(|it| it.id() == segment.0)
    }

    pub(crate) fn extents_count(&self) -> usize {
        self.pieces.len()
    }

    /// Logical bytes zeroed. The store may hold no data for these ranges.
    pub(crate) fn trimmed_bytes(&self) -> u64 {
        let zeros = self.pieces.iter().filter(|piece| piece.is_zero());
        zeros.map(|piece| piece.pages.bytes()).sum()
    }

    /// The segment's data extents that no later segment shadows, sorted by address.
    pub(crate) fn of_segment(&self, segment: Id) -> Vec<Extent> {
        let all = self.pieces.iter().map(|it| self.extent(it));
        all.filter(|it| it.spot.is_some_and(|spot| spot.segment.id == segment))
            .collect()
    }

    /// The visible extents, including zeros, of the segments from index `first` on.
    pub(crate) fn since(&self, first: usize) -> impl Iterator<Item = Extent> {
        self.of_segments(first..self.segments.len())
    }

    /// The visible extents, including zeros, of the segments at these indexes, sorted by address.
    pub(crate) fn of_segments(&self, indexes: Range<usize>) -> impl Iterator<Item = Extent> {
        self.pieces
            .iter()
            .filter(move |it| indexes.contains(&usize::from(it.segment)))
            .map(|it| self.extent(it))
    }

    /// The extents that overlap `pages`, clipped to that range and sorted by address.
    pub(crate) fn within(&self, pages: PageRange) -> impl Iterator<Item = Extent> {
        let first = self
            .pieces
            .partition_point(|it| it.pages.end <= pages.start);
        self.pieces[first..].iter().map_while(move |piece| {
            let part = piece.pages.overlap(pages)?;
            Some(self.extent(piece).part(part.start.0, part.end.0))
        })
    }

    /// Adds a segment that shadows all earlier ones. Its extents must be disjoint and sorted by address.
    pub(crate) fn push(&mut self, segment: TailSegment, extents: &[Extent]) {
        assert!(
            extents.is_sorted_by(|a, b| a.end() <= b.start()),
            "a segment's index is in order"
        );
        let number = u8::try_from(self.segments.len()).expect("a root names few segments");
        self.segments.push(segment);
        let Some((first, last)) = extents.first().zip(extents.last()) else {
            return;
        };
        let met = self.meeting(PageRange::new(first.start(), last.end()));
        let all = covered(
            &self.pieces[met.clone()],
            extents.iter().map(|it| Piece::new(it, number)),
            |piece| piece.pages,
            |piece, start, end| Piece::new(&self.extent(piece).part(start, end), piece.segment),
        );
        self.pieces
            .reserve_exact(all.len().saturating_sub(met.len()));
        self.pieces.splice(met, all);
    }

    /// Drops the segments that are not `kept`, with their extents. Only the oldest may be dropped, because the tail
    /// does not retain shadowed extents. The run that replaces the segments holds their data.
    pub(crate) fn keep(&mut self, kept: impl Fn(Id) -> bool) {
        let gone = self.first_kept(kept);
        if gone == 0 {
            return;
        }
        self.segments.drain(..usize::from(gone));
        self.pieces.retain(|piece| piece.segment >= gone);
        for piece in &mut self.pieces {
            piece.segment -= gone;
        }
        self.pieces.shrink_to_fit();
    }

    /// Drops the youngest segments that are not `kept`. The next [`Tail::push`] must cover all of their pages, because the
    /// tail does not retain what they shadowed.
    pub(crate) fn truncate(&mut self, kept: impl Fn(Id) -> bool) {
        let count = self.segments().take_while(|it| kept(Id(it.id()))).count();
        if count < self.segments.len() {
            self.segments.truncate(count);
            self.pieces
                .retain(|piece| usize::from(piece.segment) < count);
        }
    }

    /// The extents that would result from [`Tail::keep`] and a [`Tail::push`] of each of `new`, with no limit on the
    /// segment count.
    pub(crate) fn with(&self, kept: impl Fn(Id) -> bool, new: &[&[Extent]]) -> Vec<Extent> {
        let from = self.first_kept(kept);
        let old = self.pieces.iter().filter(|piece| piece.segment >= from);
        let old: Vec<Extent> = old.map(|it| self.extent(it)).collect();
        // The segments of one cut cover ascending, disjoint ranges.
        let cuts = new.chunk_by(|a, b| {
            a.last()
                .zip(b.first())
                .is_some_and(|(a, b)| a.end() <= b.start())
        });
        cuts.fold(old, |under, cut| {
            let over = cut.iter().copied().flatten().copied();
            covered(&under, over, |it| it.pages, Extent::part)
        })
    }

    /// Index of the first kept segment.
    fn first_kept(&self, kept: impl Fn(Id) -> bool) -> u8 {
        let gone = self.segments().take_while(|it| !kept(Id(it.id())));
        u8::try_from(gone.count()).expect("a root names few segments")
    }

    /// Indexes of the pieces that overlap `pages`.
    fn meeting(&self, pages: PageRange) -> Range<usize> {
        let first = self
            .pieces
            .partition_point(|it| it.pages.end <= pages.start);
        first..first + self.pieces[first..].partition_point(|it| it.pages.start < pages.end)
    }

    fn extent(&self, piece: &Piece) -> Extent {
        let spot = (!piece.is_zero()).then(|| Spot {
            segment: self.segments[usize::from(piece.segment)].object.name(),
            number: piece.number,
            offset: piece.offset,
            stored: piece.stored,
            codec: piece.codec,
            skip: piece.skip,
            frame_pages: piece.frame_pages,
            hash: piece.hash,
        });
        Extent {
            pages: piece.pages,
            spot,
        }
    }
}

/// [`covered`] for extents.
pub(crate) fn overlaid(under: &[Extent], over: &[Extent]) -> Vec<Extent> {
    covered(under, over.iter().copied(), |it| it.pages, Extent::part)
}

/// Overlays `over` on `under`. Each input, and the result, is disjoint and sorted by address. `part` clips an item like
/// [`Extent::part`].
fn covered<T: Copy>(
    under: &[T],
    over: impl Iterator<Item = T> + Clone,
    pages: impl Fn(&T) -> PageRange,
    part: impl Fn(&T, u64, u64) -> T,
) -> Vec<T> {
    let (start, end) = (|it: &T| pages(it).start.0, |it: &T| pages(it).end.0);
    let mut all = Vec::with_capacity(under.len() + over.clone().count());
    let mut over = over.peekable();
    for old in under {
        let mut from = start(old).max(all.last().map_or(0, end));
        while let Some(new) = over.next_if(|new| start(new) < end(old)) {
            if from < start(&new) {
                all.push(part(old, from, start(&new)));
            }
            all.push(new);
            from = from.max(end(&new));
        }
        if from == start(old) {
            all.push(*old);
        } else if from < end(old) {
            all.push(part(old, from, end(old)));
        }
    }
    all.extend(over);
    all
}

#[cfg(test)]
mod tests {
    use blockcache::Epoch;
    use proptest::prelude::*;

    use super::*;
    use crate::format::container::ObjectRef;
    use crate::format::extent::ObjectName;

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
            number: 5,
            offset: 4,
            stored: 3,
            codec: 2,
            skip: 0,
            frame_pages: pages,
            hash: [segment; 16],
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
            prop_assert_eq!(foreseen, tail.since(0).collect::<Vec<_>>());
        }

        #[test]
        fn later_segments_cover_earlier_ones_and_folding_takes_only_what_was_folded(
            segments in prop::collection::vec(prop::collection::vec((0_u64..9, 1_u8..9, any::<bool>()), 0..5), 1..30),
            fold in 0_usize..30,
        ) {
            let mut tail = Tail::default();
            let mut model: Model = vec![None; 70];
            let mut younger: Model = vec![None; 70];
            for (segment, writes) in (0..).zip(&segments) {
                let mut extents: Vec<Extent> = Vec::new();
                for &(gap, pages, zero) in writes {
                    let start = extents.last().map_or(0, Extent::end) + gap;
                    extents.push(extent(segment, start, pages, zero));
                    for page in 0..u64::from(pages) {
                        let at = usize::try_from(start + page).expect("small");
                        model[at] = Some(if zero { (None, 0) } else { (Some(segment), page) });
                        younger[at] = model[at].filter(|_| usize::from(segment) >= fold);
                    }
                }
                tail.push(reference(segment), &extents);
                for extent in extents {
                    let last = extent.part(extent.end() - 1, extent.end());
                    prop_assert!(tail.within(last.pages).eq([last]));
                }
            }
            prop_assert_eq!(read(&tail, 70), model);
            tail.keep(|id| usize::from(id.0[0]) >= fold);
            prop_assert_eq!(read(&tail, 70), younger);
            prop_assert_eq!(tail.segments().count(), segments.len().saturating_sub(fold));
        }
    }
}
