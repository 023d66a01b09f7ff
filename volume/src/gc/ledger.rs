//! A volume's ledger: how much of each of its own objects the map references, and which unreferenced objects await
//! deletion. Pure. See `docs/format/ledger.md`.
//!
//! The ledger is part of the map, so the two stay consistent across crashes. Finding garbage needs no map scan: folds
//! and merges count the references they add and drop ([`Tally`]), and the counts are published with their edits.
//!
//! ```text
//! born --publish--> live --last reference dropped--> dead --deleted from the store--> forgotten
//! ```
//!
//! An object's **span** runs from the first to the last cut that referenced it. No snapshot or fork outside the span
//! can need the object (`docs/internals/model.md`).

use std::collections::{BTreeMap, BTreeSet};

use blockcache::Id;
use serde::{Deserialize, Serialize};

use crate::format::container::{Kind, ObjectRef};
use crate::format::extent::{Extent, ObjectName};
use crate::format::root::{Content, Snapshot, TailSegment};

/// Maximum entries stored inline in the map index, excluding replaced chunks. More spill into chunks. Small in unit
/// tests, to exercise chunks.
pub(crate) const RECENT_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// A chunk with more entries is split.
pub(crate) const CHUNK_ENTRIES_MAX: usize = if cfg!(test) { 16 } else { 64 << 10 };
/// Maximum chunks per ledger, more than the largest volume needs.
pub(crate) const CHUNKS_MAX: usize = 4096;
/// Page and cut counters increase by one, so a larger value indicates corruption.
const COUNT_MAX: u64 = 1 << 62;
/// Upper bounds on per-object and per-chunk counts, so that sums and ratios cannot overflow.
const OF_OBJECT_MAX: u64 = 1 << 32;
const OF_CHUNK_MAX: u64 = 1 << 50;

pub(crate) type ObjectId = [u8; 16];

/// One of the volume's own objects that its map references.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: ObjectId,
    pub(crate) kind: Kind,
    pub(crate) epoch: u64,
    /// Size of the whole object.
    pub(crate) bytes: u64,
    /// The first cut that referenced the object.
    pub(crate) birth: u64,
    /// Total content, of which `live` is referenced. In pages for a segment, in bytes for a map part.
    pub(crate) whole: u64,
    pub(crate) live: u64,
}

/// One of the volume's own objects that only earlier maps reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dead {
    pub(crate) id: ObjectId,
    pub(crate) kind: Kind,
    pub(crate) epoch: u64,
    pub(crate) bytes: u64,
    /// The span `birth..=last` includes every cut that referenced the object, and may be wider.
    pub(crate) birth: u64,
    pub(crate) last: u64,
}

/// A part of the ledger in an object of its own: everything with ids from `first` on, up to the next chunk's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) first: ObjectId,
    pub(crate) object: ObjectRef,
    /// The first cut that referenced the chunk.
    pub(crate) birth: u64,
    pub(crate) totals: Totals,
}

/// The part of the ledger in the map index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// Sorted by `first`, starting at zero.
    pub(crate) chunks: Vec<Chunk>,
    /// Not in a chunk yet.
    pub(crate) recent: Table,
    /// The ledger omits objects of an earlier map, for example one that was unreadable during a restore. That map may
    /// reference unlisted objects, so sweeping is forbidden.
    pub(crate) has_gaps: bool,
}

/// Entries sorted by id. Each id appears once, in one of the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Table {
    pub(crate) live: Vec<Entry>,
    pub(crate) dead: Vec<Dead>,
}

/// Bytes in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Total size of the objects that the map references.
    pub named_bytes: u64,
    /// The referenced portion of `named_bytes`.
    pub live_bytes: u64,
    /// Total size of the objects that only earlier maps reference.
    pub dead_bytes: u64,
    pub dead_objects: u64,
}

/// The effect of one map edit on the ledger.
#[derive(Clone, Debug)]
pub(crate) struct Tally {
    /// Objects new to the map. A `birth` of 0 stands for the cut that publishes the edit.
    pub(crate) born: Vec<Entry>,
    /// Reference count changes for all other objects.
    pub(crate) counts: Counts,
    /// New objects that only the `replacements` refer to.
    pub(crate) dead: Vec<Dead>,
    pub(crate) replacements: Vec<Replacement>,
}

/// A snapshot's new map, which has the same contents as its `old` map and tail.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    pub(crate) snapshot: [u8; 16],
    pub(crate) old: Content,
    pub(crate) map: ObjectRef,
}

impl Replacement {
    /// Does nothing if the snapshot is deleted or already replaced.
    pub(crate) fn apply(&self, snapshots: &mut [Snapshot]) {
        let mut all = snapshots.iter_mut();
        if let Some(found) = all.find(|it| it.id == self.snapshot && it.content == self.old) {
            found.content.map = Some(self.map);
            found.content.tail.clear();
        }
    }
}

/// Reference count deltas by object. Ignores other volumes' objects, which this volume must not delete.
#[derive(Clone, Debug)]
pub(crate) struct Counts {
    volume: Id,
    by_id: BTreeMap<ObjectId, i64>,
}

impl Tally {
    pub(crate) fn new(volume: Id) -> Self {
        Self {
            born: Vec::new(),
            counts: Counts::new(volume),
            dead: Vec::new(),
            replacements: Vec::new(),
        }
    }

    /// Records tail segments that are folded into the map, with their referenced page counts.
    pub(crate) fn takes_in(&mut self, segments: &[TailSegment]) {
        for segment in segments {
            let object = &segment.object;
            if self.counts.volume.0 != object.volume {
                continue;
            }
            let live = self.counts.take(&object.id);
            self.born.push(Entry {
                id: object.id,
                kind: Kind::Segment,
                epoch: object.epoch,
                bytes: object.bytes,
                birth: segment.birth,
                // A root allows larger counts than ledger validation does.
                whole: segment.pages.min(OF_OBJECT_MAX),
                live: u64::try_from(live).unwrap_or(0),
            });
        }
    }
}

impl Counts {
    pub(crate) fn new(volume: Id) -> Self {
        Self {
            volume,
            by_id: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, object: &ObjectName, more: i64) {
        if object.volume == self.volume {
            *self.by_id.entry(object.id.0).or_default() += more;
        }
    }

    /// Adds (`sign` 1) or removes (`sign` -1) a reference to the extent's pages.
    pub(crate) fn extent(&mut self, extent: &Extent, sign: i64) {
        if let Some(spot) = &extent.spot {
            let pages = i64::try_from(extent.pages.pages()).unwrap_or(i64::MAX);
            self.add(&spot.segment, sign * pages);
        }
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (id, more) in &other.by_id {
            *self.by_id.entry(*id).or_default() += more;
        }
        // Merging a large map visits every object but changes few counts.
        self.by_id.retain(|_, more| *more != 0);
    }

    pub(crate) fn take(&mut self, id: &ObjectId) -> i64 {
        self.by_id.remove(id).unwrap_or(0)
    }

    fn sorted(&self) -> Vec<(ObjectId, i64)> {
        let changed = self.by_id.iter().filter(|(_, more)| **more != 0);
        changed.map(|(id, more)| (*id, *more)).collect()
    }
}

impl Entry {
    pub(crate) fn live_bytes(&self) -> u64 {
        share(self.bytes, self.live, self.whole)
    }

    /// `last` is the last cut that references the object.
    pub(crate) fn into_dead(self, last: u64) -> Dead {
        Dead {
            id: self.id,
            kind: self.kind,
            epoch: self.epoch,
            bytes: self.bytes,
            birth: self.birth,
            last,
        }
    }
}

impl Dead {
    /// An entry for an object that was referenced only by the map index or the root.
    pub(crate) fn of(kind: Kind, object: &ObjectRef, birth: u64, last: u64) -> Self {
        Self {
            id: object.id,
            kind,
            epoch: object.epoch,
            bytes: object.bytes,
            birth,
            last,
        }
    }

    /// Stands for objects whose spans are unknown.
    pub(crate) fn at_every_cut(bytes: u64) -> Self {
        Self {
            id: ObjectId::default(),
            kind: Kind::Segment,
            epoch: 0,
            bytes,
            birth: 0,
            last: u64::MAX,
        }
    }

    /// Whether any of `cuts` is in the span, so that a snapshot or pin may need the object.
    pub(crate) fn is_held(&self, cuts: &BTreeSet<u64>) -> bool {
        self.birth <= self.last && cuts.range(self.birth..=self.last).next().is_some()
    }
}

impl Totals {
    /// Unreferenced bytes in partly live objects.
    pub(crate) fn waste_bytes(&self) -> u64 {
        self.named_bytes.saturating_sub(self.live_bytes)
    }

    pub fn add(&mut self, other: &Self) {
        self.named_bytes += other.named_bytes;
        self.live_bytes += other.live_bytes;
        self.dead_bytes += other.dead_bytes;
        self.dead_objects += other.dead_objects;
    }
}

impl Table {
    pub(crate) fn len(&self) -> usize {
        self.live.len() + self.dead.len()
    }

    pub(crate) fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for entry in &self.live {
            totals.named_bytes += entry.bytes;
            totals.live_bytes += entry.live_bytes();
        }
        for dead in &self.dead {
            totals.dead_bytes += dead.bytes;
            totals.dead_objects += 1;
        }
        totals
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes")
    }

    /// Reads a chunk's table, which must lie between `first` and `next`.
    pub(crate) fn parse(
        bytes: &[u8],
        first: &ObjectId,
        next: Option<&ObjectId>,
    ) -> Result<Self, &'static str> {
        let (table, rest) = postcard::take_from_bytes::<Self>(bytes)
            .map_err(|_bad| "a chunk of the ledger does not decode")?;
        if !rest.is_empty() {
            return Err("a chunk of the ledger has trailing bytes");
        }
        table.check()?;
        let inside = |id: &ObjectId| id >= first && next.is_none_or(|next| id < next);
        let mut ids = table.live.iter().map(|entry| &entry.id);
        let mut dead = table.dead.iter().map(|dead| &dead.id);
        if ids.all(inside) && dead.all(inside) {
            Ok(table)
        } else {
            Err("a chunk of the ledger is out of range")
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let sorted = self.live.is_sorted_by(|a, b| a.id < b.id)
            && self.dead.is_sorted_by(|a, b| a.id < b.id);
        if !sorted {
            return Err("the ledger is not in order");
        }
        let sound = self.live.iter().all(|entry| {
            let is_small = entry.whole.max(entry.bytes) <= OF_OBJECT_MAX;
            entry.live <= entry.whole && is_small && entry.birth <= COUNT_MAX
        });
        let is_wrong = |dead: &Dead| dead.last > COUNT_MAX || dead.bytes > OF_OBJECT_MAX;
        if !sound || self.dead.iter().any(is_wrong) {
            return Err("the ledger has an invalid count");
        }
        Ok(())
    }

    /// Adds new entries and applies count deltas. Entries that reach zero become dead, with spans ending at `last`.
    /// Returns the number of inconsistent deltas, whose objects stay unchanged and are never collected.
    pub(crate) fn apply(
        &mut self,
        news: Self,
        counts: &[(ObjectId, i64)],
        last: u64,
        gone: &BTreeSet<ObjectId>,
    ) -> usize {
        self.live.extend(news.live);
        self.dead.extend(news.dead);
        self.live.sort_unstable_by_key(|entry| entry.id);
        let mut wrong = 0;
        for (id, more) in counts {
            let at = self.live.binary_search_by_key(id, |entry| entry.id);
            let entry = at.ok().map(|at| &mut self.live[at]);
            let live = entry.as_ref().and_then(|entry| {
                let live = entry.live.checked_add_signed(*more);
                live.filter(|live| *live <= entry.whole)
            });
            match (entry, live) {
                (Some(entry), Some(live)) => entry.live = live,
                _ => wrong += 1,
            }
        }
        let dead = self.live.extract_if(.., |entry| entry.live == 0);
        self.dead.extend(dead.map(|entry| entry.into_dead(last)));
        self.dead.retain(|dead| !gone.contains(&dead.id));
        self.dead.sort_unstable_by_key(|dead| dead.id);
        wrong
    }

    /// Halves the table by id until no part exceeds `entries_max`.
    pub(crate) fn split(self, entries_max: usize) -> Vec<(ObjectId, Self)> {
        let mut whole = vec![([0; 16], self)];
        while let Some(at) = whole.iter().position(|(_, it)| it.len() > entries_max) {
            let (first, mut low) = whole.remove(at);
            let mut ids: Vec<ObjectId> = low.live.iter().map(|entry| entry.id).collect();
            ids.extend(low.dead.iter().map(|dead| dead.id));
            ids.sort_unstable();
            let middle = ids[ids.len() / 2];
            let live_at = low.live.partition_point(|entry| entry.id < middle);
            let dead_at = low.dead.partition_point(|dead| dead.id < middle);
            let high = Self {
                live: low.live.split_off(live_at),
                dead: low.dead.split_off(dead_at),
            };
            whole.insert(at, (middle, high));
            whole.insert(at, (first, low));
        }
        whole
    }

    /// Removes and returns the entries with ids in `first..next`.
    pub(crate) fn take_range(&mut self, first: &ObjectId, next: Option<&ObjectId>) -> Self {
        let inside = |id: &ObjectId| id >= first && next.is_none_or(|next| id < next);
        Self {
            live: self
                .live
                .extract_if(.., |entry| inside(&entry.id))
                .collect(),
            dead: self.dead.extract_if(.., |dead| inside(&dead.id)).collect(),
        }
    }
}

impl Ledger {
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let from_zero = self
            .chunks
            .first()
            .is_none_or(|chunk| chunk.first == [0; 16]);
        let sorted = self.chunks.is_sorted_by(|a, b| a.first < b.first);
        if !from_zero || !sorted || self.chunks.len() > CHUNKS_MAX {
            return Err("the chunks of the ledger are not in order");
        }
        for chunk in &self.chunks {
            chunk.object.check()?;
            let sums = &chunk.totals;
            let bytes = sums.named_bytes.max(sums.live_bytes).max(sums.dead_bytes);
            if bytes.max(sums.dead_objects) > OF_CHUNK_MAX {
                return Err("a chunk of the ledger has an invalid sum");
            }
        }
        if self.recent.len() > RECENT_MAX + CHUNKS_MAX {
            return Err("the ledger in the map index is too long");
        }
        self.recent.check()
    }

    /// Totals for the whole ledger, which excludes tail segments.
    pub(crate) fn totals(&self) -> Totals {
        let mut totals = self.recent.totals();
        for chunk in &self.chunks {
            totals.add(&chunk.totals);
        }
        totals
    }

    /// Where the chunk after this one begins.
    pub(crate) fn next(&self, chunk: usize) -> Option<&ObjectId> {
        self.chunks.get(chunk + 1).map(|next| &next.first)
    }
}

/// The ledger updates to publish with a set of map edits.
#[derive(Clone, Debug)]
pub(crate) struct News {
    pub(crate) table: Table,
    pub(crate) counts: Vec<(ObjectId, i64)>,
}

impl News {
    /// Combines the tallies, in order, for the publish of `cut`.
    pub(crate) fn new(volume: Id, tallies: &[Tally], cut: u64) -> Self {
        let mut table = Table::default();
        let mut counts = Counts::new(volume);
        for tally in tallies {
            table.live.extend(tally.born.iter().map(|entry| Entry {
                birth: if entry.birth == 0 { cut } else { entry.birth },
                ..*entry
            }));
            table.dead.extend(&tally.dead);
            counts.extend(&tally.counts);
        }
        Self {
            table,
            counts: counts.sorted(),
        }
    }
}

/// `bytes * part / whole`, rounded up.
pub(crate) fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    if whole == 0 {
        return 0;
    }
    let product = u128::from(bytes) * u128::from(part);
    u64::try_from(product.div_ceil(u128::from(whole))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(id: u8, whole: u64, live: u64) -> Entry {
        Entry {
            id: [id; 16],
            kind: Kind::Segment,
            epoch: 1,
            bytes: 1000,
            birth: 5,
            whole,
            live,
        }
    }

    fn dead(birth: u64, last: u64) -> Dead {
        Dead {
            birth,
            ..entry(1, 1, 0).into_dead(last)
        }
    }

    #[test]
    fn what_nothing_is_left_of_is_dead_and_nothing_else() {
        let mut table = Table {
            live: vec![entry(1, 10, 10), entry(2, 10, 4)],
            dead: Vec::new(),
        };
        let news = Table {
            live: vec![entry(0, 7, 7), entry(3, 8, 0)],
            dead: Vec::new(),
        };
        let counts = [([0; 16], -3), ([1; 16], -9), ([2; 16], -4)];
        assert_eq!(table.apply(news, &counts, 9, &BTreeSet::new()), 0);
        assert_eq!(table.live, [entry(0, 7, 4), entry(1, 10, 1)]);
        let gone: Vec<ObjectId> = table.dead.iter().map(|dead| dead.id).collect();
        assert_eq!(gone, [[2; 16], [3; 16]]);
        assert_eq!((table.dead[0].birth, table.dead[0].last), (5, 9));
        let forget = BTreeSet::from([[2; 16]]);
        table.apply(Table::default(), &[], 9, &forget);
        assert_eq!(table.dead.len(), 1);
    }

    #[test]
    fn a_count_that_makes_no_sense_changes_nothing_and_is_told() {
        let mut table = Table {
            live: vec![entry(1, 10, 3)],
            dead: Vec::new(),
        };
        let counts = [([1; 16], -4), ([7; 16], 1)];
        assert_eq!(
            table.apply(Table::default(), &counts, 9, &BTreeSet::new()),
            2
        );
        assert_eq!(table.live, [entry(1, 10, 3)]);
        let counts = [([1; 16], 8)];
        assert_eq!(
            table.apply(Table::default(), &counts, 9, &BTreeSet::new()),
            1
        );
        assert_eq!(table.live, [entry(1, 10, 3)]);
    }

    #[test]
    fn numbers_whose_sums_or_shares_would_overflow_are_refused() {
        let check = |live, dead| Table { live, dead }.check();
        let vast = Entry {
            bytes: 1 << 63,
            ..entry(1, 1, 1)
        };
        assert_eq!(check(vec![entry(1, 1, 1)], vec![dead(1, 2)]), Ok(()));
        assert!(check(vec![entry(1, 1 << 62, 1)], Vec::new()).is_err());
        assert!(check(vec![vast], Vec::new()).is_err());
        assert!(check(Vec::new(), vec![vast.into_dead(9)]).is_err());
    }

    #[test]
    fn a_span_holds_by_its_ends_too_and_an_empty_one_never() {
        let cuts = BTreeSet::from([4, 9]);
        for (birth, last, held) in [
            (4, 4, true),
            (1, 4, true),
            (9, 20, true),
            (5, 8, false),
            (10, 20, false),
            (9, 8, false),
        ] {
            assert_eq!(dead(birth, last).is_held(&cuts), held, "{birth} to {last}");
        }
    }

    proptest! {
        #[test]
        fn a_split_table_is_the_same_table(
            ids in prop::collection::btree_set(any::<u8>(), 0..60), entries_max in 1_usize..9,
        ) {
            let mut table = Table::default();
            for id in ids {
                if id % 3 == 0 {
                    table.dead.push(entry(id, 1, 0).into_dead(1));
                } else {
                    table.live.push(entry(id, 9, 5));
                }
            }
            let split = table.clone().split(entries_max);
            prop_assert_eq!(split[0].0, [0; 16]);
            let mut all = Table::default();
            for (at, (first, part)) in split.iter().enumerate() {
                prop_assert!(part.len() <= entries_max);
                let next = split.get(at + 1).map(|(first, _)| first);
                let back = Table::parse(&part.encode(), first, next);
                prop_assert_eq!(back.as_ref(), Ok(part));
                let mut rest = table.clone();
                prop_assert_eq!(&rest.take_range(first, next), part);
                all.live.extend(&part.live);
                all.dead.extend(&part.dead);
            }
            prop_assert_eq!(all, table);
        }

        #[test]
        fn any_bytes_are_refused_or_sound(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(table) = Table::parse(&bytes, &[0; 16], None) {
                prop_assert!(table.check().is_ok());
                let _ = table.totals();
            }
        }
    }
}
