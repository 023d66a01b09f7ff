//! Per-chunk state, and the indexes that order allocation and eviction. Pure.
//!
//! A terabyte has 131,072 chunks and a busy log reuses one every few milliseconds, so reuse never scans them all.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use super::usage::{HotPages, Usage};
use crate::Id;
use crate::format::chunk::ChunkKind;

/// The number of a chunk in the file.
pub(crate) type ChunkNo = u32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkState {
    Free,
    Preparing,
    Ready,
    Open,
    Sealing,
    Sealed,
    Evicting,
}

/// A chunk's in-memory state.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) state: ChunkState,
    pub(crate) kind: ChunkKind,
    pub(crate) life: Id,
    pub(crate) ordinal: u64,
    /// Logical time at which the chunk was opened, counted in chunks. Lower is older.
    pub(crate) age: u64,
    /// Reads by page, since the chunk was reused or the server started. Pages beyond its length have none.
    pub(crate) usage: Vec<Usage>,
    /// The decay period in which `usage` began.
    pub(crate) period: u64,
    /// The copier has reinserted the hot pages.
    pub(crate) is_examined: bool,
    /// The number of leading pages that have reached the kernel.
    pub(crate) written: u32,
    /// Unpublished records in the chunk. They prevent eviction (promise 6).
    pub(crate) dirty: u32,
    /// Reads in flight. They prevent reuse of the space.
    pub(crate) pins: u32,
    /// Cuts that will read the chunk. They also prevent reuse, but last long, so eviction does not wait for them.
    pub(crate) cuts: u32,

    /// The CRC of each data page, by page of the chunk. Other shards share those of fills.
    pub(crate) crcs: Arc<Vec<u32>>,
}

impl Chunk {
    pub(crate) fn free() -> Self {
        Self {
            state: ChunkState::Free,
            kind: ChunkKind::Writes,
            life: Id::default(),
            ordinal: 0,
            age: 0,
            usage: Vec::new(),
            period: 0,
            is_examined: false,
            written: 0,
            dirty: 0,
            pins: 0,
            cuts: 0,

            crcs: Arc::default(),
        }
    }

    /// Whether evicting the chunk now may lose pages that the copier would keep.
    pub(crate) fn awaits_copier(&self) -> bool {
        !self.is_examined && !self.usage.is_empty()
    }

    pub(crate) fn set_crcs(&mut self, first_page: u32, crcs: &[u32]) {
        let first = usize::try_from(first_page).expect("a page number fits");
        let all = Arc::make_mut(&mut self.crcs);
        if all.len() < first + crcs.len() {
            // Default `Vec` growth could reach nearly twice the chunk's page count.
            all.reserve_exact((first + crcs.len()).next_power_of_two() - all.len());
            all.resize(first + crcs.len(), 0);
        }
        all[first..first + crcs.len()].copy_from_slice(crcs);
    }
}

/// All chunks of the file, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Chunks {
    all: Vec<Chunk>,
    orders: Orders,
    pub(crate) hot: HotPages,
    /// The current decay period.
    pub(crate) period: u64,
}

/// Indexes derived from each chunk's state, kind, ordinal and age.
#[derive(Debug, Default, PartialEq, Eq)]
struct Orders {
    free: BTreeSet<ChunkNo>,
    /// Write chunks in use, by ordinal.
    writes: BTreeSet<(u64, ChunkNo)>,
    /// Sealed fill chunks, by age.
    fills: BTreeSet<(u64, ChunkNo)>,
    sealed_writes: usize,
}

impl Chunks {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Visits every chunk, so it is too slow to call for each allocation.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Chunk> {
        self.all.iter()
    }

    /// Adds a chunk at the end of the file.
    pub(crate) fn push(&mut self, chunk: Chunk) {
        let no = ChunkNo::try_from(self.len()).expect("chunk numbers fit");
        self.orders.add(no, &chunk);
        self.all.push(chunk);
    }

    /// Adds free chunks or removes the last ones, leaving `count`.
    pub(crate) fn resize(&mut self, count: usize) {
        while self.len() > count {
            let last = self.all.pop().expect("there are more");
            let no = ChunkNo::try_from(self.len()).expect("it was pushed");
            self.orders.remove(no, &last);
        }
        (self.len()..count).for_each(|_| self.push(Chunk::free()));
    }

    /// The only way to change a chunk's state, kind, ordinal or age.
    pub(crate) fn change(&mut self, no: ChunkNo, change: impl FnOnce(&mut Chunk)) {
        let chunk = &mut self.all[no as usize];
        self.orders.remove(no, chunk);
        change(chunk);
        self.orders.add(no, chunk);
    }

    pub(crate) fn set(&mut self, no: ChunkNo, chunk: Chunk) {
        self.clear_usage(no);
        self.change(no, |it| *it = chunk);
    }

    pub(crate) fn update_usage(
        &mut self,
        no: ChunkNo,
        pages: std::ops::Range<usize>,
        change: impl Fn(usize, Usage) -> Usage,
    ) {
        let chunk = &mut self.all[no as usize];
        if chunk.usage.is_empty() {
            chunk.period = self.period;
        }
        if chunk.usage.len() < pages.end {
            chunk
                .usage
                .resize(pages.end.next_power_of_two(), Usage::default());
        }
        for (at, page) in chunk.usage[pages].iter_mut().enumerate() {
            self.hot.replace(page, change(at, *page));
        }
    }

    pub(crate) fn clear_usage(&mut self, no: ChunkNo) {
        for mut page in std::mem::take(&mut self.all[no as usize].usage) {
            self.hot.replace(&mut page, Usage::default());
        }
    }

    pub(crate) fn set_state(&mut self, no: ChunkNo, state: ChunkState) {
        self.change(no, |it| it.state = state);
    }

    /// Counts one more unpublished record in the chunk.
    pub(crate) fn dirtied(&mut self, no: ChunkNo) {
        self.all[no as usize].dirty += 1;
    }

    /// Counts one fewer unpublished record in the chunk.
    pub(crate) fn cleaned(&mut self, no: ChunkNo) {
        self.all[no as usize].dirty -= 1;
    }

    /// Whether the indexes match the chunks. Scans every chunk, so it is meant for `debug_assert!`.
    pub(crate) fn are_in_order(&self) -> bool {
        let mut orders = Orders::default();
        (0..).zip(&self.all).for_each(|(no, it)| orders.add(no, it));
        orders == self.orders
    }

    /// The number of chunks that are not free.
    pub(crate) fn used_count(&self) -> usize {
        self.len() - self.orders.free.len()
    }

    pub(crate) fn sealed_writes_count(&self) -> usize {
        self.orders.sealed_writes
    }

    /// Free chunks, in file order.
    pub(crate) fn free(&self) -> impl Iterator<Item = (ChunkNo, &Chunk)> {
        self.orders.free.iter().map(|&no| (no, &self[no]))
    }

    /// Write chunks in use, in ordinal order from `ordinal`.
    pub(crate) fn writes_from(
        &self,
        ordinal: u64,
    ) -> impl DoubleEndedIterator<Item = (ChunkNo, &Chunk)> {
        let writes = self.orders.writes.range((ordinal, 0)..);
        writes.map(|&(_, no)| (no, &self[no]))
    }

    /// The oldest write chunk that has been opened. It must be evicted before any later one (rule 1).
    pub(crate) fn oldest_writes(&self) -> Option<(ChunkNo, &Chunk)> {
        let empty = [ChunkState::Preparing, ChunkState::Ready];
        self.writes_from(0)
            .find(|(_, it)| !empty.contains(&it.state))
    }

    /// Sealed fill chunks, oldest first.
    pub(crate) fn fills(&self) -> impl Iterator<Item = (ChunkNo, &Chunk)> {
        self.orders.fills.iter().map(|&(_, no)| (no, &self[no]))
    }
}

impl Index<ChunkNo> for Chunks {
    type Output = Chunk;

    fn index(&self, no: ChunkNo) -> &Chunk {
        &self.all[no as usize]
    }
}

/// Not for the fields that [`Chunks::change`], [`Chunks::dirtied`] and [`Chunks::cleaned`] maintain.
impl IndexMut<ChunkNo> for Chunks {
    fn index_mut(&mut self, no: ChunkNo) -> &mut Chunk {
        &mut self.all[no as usize]
    }
}

impl Orders {
    fn add(&mut self, no: ChunkNo, chunk: &Chunk) {
        match (chunk.state, chunk.kind) {
            (ChunkState::Free, _) => self.free.insert(no),
            (state, ChunkKind::Writes) => {
                self.sealed_writes += usize::from(state == ChunkState::Sealed);

                self.writes.insert((chunk.ordinal, no))
            }
            (ChunkState::Sealed, ChunkKind::Fills) => self.fills.insert((chunk.age, no)),
            (_, ChunkKind::Fills) => true,
        };
    }

    fn remove(&mut self, no: ChunkNo, chunk: &Chunk) {
        let was_there = match (chunk.state, chunk.kind) {
            (ChunkState::Free, _) => self.free.remove(&no),
            (state, ChunkKind::Writes) => {
                self.sealed_writes -= usize::from(state == ChunkState::Sealed);

                self.writes.remove(&(chunk.ordinal, no))
            }
            (ChunkState::Sealed, ChunkKind::Fills) => self.fills.remove(&(chunk.age, no)),
            (_, ChunkKind::Fills) => true,
        };
        assert!(was_there, "chunk {no} was changed past its orders");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers<'a>(chunks: impl Iterator<Item = (ChunkNo, &'a Chunk)>) -> Vec<ChunkNo> {
        chunks.map(|(no, _)| no).collect()
    }

    #[test]
    fn the_orders_follow_each_change_and_one_that_passes_them_by_is_found() {
        let mut chunks = Chunks::default();
        chunks.resize(7);
        let found = [
            (ChunkKind::Writes, ChunkState::Ready, 9),
            (ChunkKind::Fills, ChunkState::Sealed, 6),
            (ChunkKind::Writes, ChunkState::Open, 8),
            (ChunkKind::Writes, ChunkState::Sealed, 7),
            (ChunkKind::Fills, ChunkState::Sealed, 5),
        ];
        for (no, (kind, state, age)) in (0..).zip(found) {
            chunks.change(no, |it| {
                (it.kind, it.state, it.ordinal, it.age) = (kind, state, age, age);
            });
        }
        assert_eq!(numbers(chunks.writes_from(8)), [2, 0]);
        assert_eq!(numbers(chunks.oldest_writes().into_iter()), [3]);
        assert_eq!(numbers(chunks.fills()), [4, 1]);
        (0..2).for_each(|_| chunks.dirtied(3));
        chunks.cleaned(3);
        assert_eq!((chunks.sealed_writes_count(), chunks[3].dirty), (1, 1));
        chunks.cleaned(3);
        assert_eq!(chunks[3].dirty, 0);

        chunks.set_state(4, ChunkState::Evicting);
        [2, 3]
            .into_iter()
            .for_each(|no| chunks.set(no, Chunk::free()));
        chunks.resize(6);
        assert!(chunks.oldest_writes().is_none(), "a ready one is empty");
        assert_eq!(numbers(chunks.fills()), [1]);
        assert_eq!(numbers(chunks.free()), [2, 3, 5]);
        assert_eq!(chunks.used_count(), 3);
        assert!(chunks.are_in_order());

        chunks[1].age += 1;
        assert!(!chunks.are_in_order());
    }
}
