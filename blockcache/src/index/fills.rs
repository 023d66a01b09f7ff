//! Maps cached frames to their positions in the log. Pure.
//!
//! A randomly written volume has one frame per page, so entries must be as compact as those of the page index. Frames
//! of one object with nearby numbers share a key, which leaves 8 bytes per frame.

use std::collections::BTreeMap;
use std::ops::Range;

use smallvec::SmallVec;

use super::{Position, short};
use crate::{FillKey, Id};

/// Marks a partial frame's number. The lower bits hold the frame number, the first page and the last page.
const PART: u32 = 1 << 31;
const PAGE_BITS: u32 = 5;
const PAGES_MAX: u32 = 1 << PAGE_BITS;
/// Frame numbers that differ only in these bits share a group, as do all parts of one frame.
const LOW_BITS: u32 = 2 * PAGE_BITS;
/// Only frames with a lower number can be cached in part.
const PARTED_FRAMES_MAX: u32 = PART >> LOW_BITS;

const _: () = assert!(PAGES_MAX as u64 <= crate::format::record::RECORD_PAGES_MAX);

impl FillKey {
    /// The key for some pages of the frame. `None` if the range is empty or too long, or the frame number is too large.
    pub fn part(self, pages: &Range<u32>) -> Option<Self> {
        let is_part = pages.start < pages.end && pages.end <= PAGES_MAX;
        (is_part && self.frame < PARTED_FRAMES_MAX).then(|| {
            let pages = pages.start << PAGE_BITS | (pages.end - 1);
            Self {
                frame: PART | self.frame << LOW_BITS | pages,
                ..self
            }
        })
    }

    /// Like [`Self::part`], but this key may already be that of a partial frame, to which `pages` are then relative.
    pub(crate) fn narrow(self, pages: &Range<u32>) -> Option<Self> {
        if self.frame & PART == 0 {
            return self.part(pages);
        }
        let own = self.pages();
        self.whole()
            .part(&(own.start + pages.start..own.start + pages.end))
            .filter(|_| own.start + pages.end <= own.end)
    }

    /// The key of the frame that this key names, or names a part of.
    pub(crate) fn whole(self) -> Self {
        let frame = match self.frame & PART {
            0 => self.frame,
            _ => (self.frame & !PART) >> LOW_BITS,
        };
        Self { frame, ..self }
    }

    /// The pages that a partial frame's key encodes.
    fn pages(self) -> Range<u32> {
        let low = PAGES_MAX - 1;
        (self.frame >> PAGE_BITS & low)..(self.frame & low) + 1
    }

    fn group(self) -> Name {
        let halves = self.object.0.as_chunks().0;
        let half = |at: usize| u64::from_be_bytes(halves[at]);
        (half(0), half(1), self.frame >> LOW_BITS)
    }

    fn low(self) -> u16 {
        u16::try_from(self.frame % (1 << LOW_BITS)).expect("ten bits")
    }
}

/// The location of a cached frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FillAt {
    pub(crate) at: Position,
    pub(crate) pages: u16,
}

/// A group's key: the object ID, as integers for fast comparison, and the high bits of the frame number.
type Name = (u64, u64, u32);
/// Sorted by frame number, and never empty.
type Group = SmallVec<Entry, 2>;

#[derive(Clone, Copy, Debug)]
struct Entry {
    at: u32,
    low: u16,
    pages: u16,
}

impl Entry {
    fn key(self, (first, second, high): Name) -> FillKey {
        FillKey {
            object: Id((u128::from(first) << u64::BITS | u128::from(second)).to_be_bytes()),
            frame: high << LOW_BITS | u32::from(self.low),
        }
    }

    fn fill(self) -> FillAt {
        FillAt {
            at: Position(self.at.into()),
            pages: self.pages,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct FillIndex {
    groups: BTreeMap<Name, Group>,
    len: usize,
    /// Memory of the groups that spilled to the heap.
    heap_bytes: usize,
}

impl FillIndex {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// An estimate that assumes B-tree nodes are two thirds full.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.groups.len() * size_of::<(Name, Group)>() * 3 / 2 + self.heap_bytes) as u64
    }

    pub(crate) fn get(&self, key: FillKey) -> Option<FillAt> {
        let group = self.groups.get(&key.group())?;
        Some(group[place(group, key).ok()?].fill())
    }

    /// The position of some pages of a frame, and the key of the whole or partial frame that contains them.
    pub(crate) fn find(&self, key: FillKey, pages: &Range<u32>) -> Option<(FillKey, Position)> {
        let at = |fill: FillAt, skip: u32| Position(fill.at.0 + u64::from(skip));
        if let Some(fill) = self.get(key).filter(|it| pages.end <= it.pages.into()) {
            return Some((key, at(fill, pages.start)));
        }
        let name = key.part(pages)?.group();
        self.groups.get(&name)?.iter().find_map(|entry| {
            let part = entry.key(name);
            let skip = pages.start.checked_sub(part.pages().start)?;
            (pages.end <= part.pages().end).then(|| (part, at(entry.fill(), skip)))
        })
    }

    /// In key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (FillKey, FillAt)> {
        let groups = self.groups.iter();
        groups.flat_map(|(name, group)| group.iter().map(|it| (it.key(*name), it.fill())))
    }

    /// Keeps the existing entry if the frame is already cached.
    pub(crate) fn insert(&mut self, key: FillKey, FillAt { at, pages }: FillAt) {
        self.change(key.group(), |group| {
            let Err(place) = place(group, key) else {
                return;
            };
            if group.len() == group.capacity() {
                // Doubling would leave a quarter of the index unused.
                group.reserve_exact(group.len() / 8 + 4);
            }
            let (at, low) = (short(at.0), key.low());
            group.insert(place, Entry { at, low, pages });
        });
    }

    /// Forgets a frame, if this position is still one of its pages.
    pub(crate) fn remove(&mut self, key: FillKey, at: Position) {
        let is_there = |it: FillAt| (it.at.0..it.at.0 + u64::from(it.pages)).contains(&at.0);
        self.change(key.group(), |group| {
            if let Ok(place) = place(group, key)
                && is_there(group[place].fill())
            {
                group.remove(place);
            }
        });
    }

    pub(crate) fn evict_positions(&mut self, gone: &Range<u64>) {
        let lost = self.iter().filter(|(_, it)| gone.contains(&it.at.0));
        for (key, fill) in lost.collect::<Vec<_>>() {
            self.remove(key, fill.at);
        }
    }

    fn change(&mut self, name: Name, change: impl FnOnce(&mut Group)) {
        let heap = |it: &Group| usize::from(it.spilled()) * it.capacity() * size_of::<Entry>();
        let group = self.groups.entry(name).or_default();
        self.len -= group.len();
        self.heap_bytes -= heap(group);
        change(group);
        if group.len() < group.capacity() / 2 {
            group.shrink_to_fit();
        }
        self.len += group.len();
        self.heap_bytes += heap(group);
        if group.is_empty() {
            self.groups.remove(&name);
        }
    }
}

fn place(group: &Group, key: FillKey) -> Result<usize, usize> {
    group.binary_search_by_key(&key.low(), |entry| entry.low)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(object: u8, frame: u32) -> FillKey {
        let mut id = [1; 16];
        id[usize::from(object % 16)] += object;
        let object = Id(id);
        FillKey { object, frame }
    }

    fn page_at(at: u64) -> FillAt {
        let at = Position(at);
        FillAt { at, pages: 1 }
    }

    fn some_pages() -> impl Strategy<Value = Range<u32>> {
        (0..PAGES_MAX).prop_flat_map(|from| (from + 1..=PAGES_MAX).prop_map(move |to| from..to))
    }

    proptest! {
        #[test]
        fn a_part_is_found_by_the_pages_that_it_has_and_never_for_another_frame(
            number in 0..PARTED_FRAMES_MAX, bit in 0..21_u32, has in some_pages(), wanted in some_pages(),
        ) {
            let part = frame(0, number).part(&has).expect("a part");
            prop_assert!(part.frame >= PART, "no frame has this number");
            let mut index = FillIndex::default();
            index.insert(part, page_at(100 + u64::from(has.start)));
            let holds = has.start <= wanted.start && wanted.end <= has.end;
            let found = holds.then_some((part, Position(100 + u64::from(wanted.start))));
            prop_assert_eq!(index.find(frame(0, number), &wanted), found);
            prop_assert_eq!(index.find(frame(0, number ^ 1 << bit), &wanted), None);
        }

        #[test]
        fn it_is_a_map_and_gives_its_memory_back(
            steps in prop::collection::vec((7..9_u8, 1010..1040_u32, 0..3_u64, any::<bool>()), 0..300),
        ) {
            let (mut index, mut model) = (FillIndex::default(), BTreeMap::new());
            for (object, number, at, comes) in steps {
                let (key, fill) = (frame(object, number), page_at(at));
                if comes {
                    index.insert(key, fill);
                    model.entry(key).or_insert(fill);
                } else {
                    index.remove(key, fill.at);
                    model.retain(|it, found| (*it, *found) != (key, fill));
                }
                prop_assert_eq!((index.get(key), index.len()), (model.get(&key).copied(), model.len()));
            }
            prop_assert!(index.iter().eq(model));
            index.evict_positions(&(0..3));
            prop_assert_eq!((index.len(), index.memory_bytes()), (0, 0));
        }
    }

    /// `docs/reference/performance.md` quotes this size.
    #[test]
    fn a_frame_among_its_neighbours_takes_nine_bytes() {
        let mut index = FillIndex::default();
        for number in 0..100_000 {
            index.insert(frame(1, number), page_at(number.into()));
        }
        assert!(index.memory_bytes() <= 910_000, "{}", index.memory_bytes());
    }

    #[test]
    fn what_is_no_part_has_no_key() {
        for (number, pages) in [
            (PARTED_FRAMES_MAX, 0..1),
            (0, 1..1),
            (0, 31..33),
            (PART, 0..1),
        ] {
            assert_eq!(frame(0, number).part(&pages), None, "{number} {pages:?}");
        }
    }
}
