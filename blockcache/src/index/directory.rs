//! One log's fills, as all shards of a server see them.
//!
//! Only the owner writes its file. Another shard locates a frame here, reads the owner's file directly, and then checks
//! that the chunk was not reused meanwhile. The owner therefore never waits for a reader, and a reader never waits for
//! the owner's event loop. Every method is one short critical section.

#![expect(
    clippy::disallowed_types,
    reason = "shards are threads, and a message for each hit would add two wakeups"
)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use world::sync::Notify;

use super::Position;
use super::fills::{FillAt, FillIndex};
use crate::format::codec::page_crc;
use crate::format::record::PAGE;
use crate::log::ChunkNo;
use crate::log::usage::Access;
use crate::{FillKey, Id};

/// The owner is woken once this many reports wait.
const REPORTS_PER_WAKEUP: usize = 256;
/// Further reports are dropped, which at worst evicts a hot page.
const REPORTS_MAX: usize = 1 << 16;

/// A handle to one log's fill index. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct FillDirectory(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    state: Mutex<State>,
    reported: Notify,
}

#[derive(Debug, Default)]
struct State {
    index: FillIndex,
    /// The chunks that hold fills, by their first position.
    chunks: BTreeMap<u64, FillChunk>,
    reports: Vec<Report>,
}

/// One use of a chunk for fills.
#[derive(Clone, Debug)]
pub(crate) struct FillChunk {
    pub(crate) no: ChunkNo,
    pub(crate) first: Position,
    pub(crate) life: Id,
    /// By page of the chunk.
    pub(crate) crcs: Arc<Vec<u32>>,
}

/// Where some pages of a frame were cached when they were looked up.
#[derive(Clone, Debug)]
pub(crate) struct Located {
    /// The key of the whole or partial frame.
    pub(crate) key: FillKey,
    pub(crate) at: Position,
    pub(crate) end: Position,
    pub(crate) chunk: FillChunk,
}

/// Another shard's access to some pages, which the owner counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Report {
    pub(crate) at: Position,
    pub(crate) end: Position,
    pub(crate) life: Id,
    pub(crate) access: Access,
}

impl Located {
    pub(crate) fn has_checksums_of(&self, pages: &[u8]) -> bool {
        let skip = usize::try_from(self.at.0 - self.chunk.first.0).expect("in one chunk");
        let mut pages = (skip..).zip(pages.as_chunks::<PAGE>().0);
        pages.all(|(page, bytes)| self.chunk.crcs.get(page) == Some(&page_crc(bytes)))
    }

    pub(crate) fn report(&self, access: Access) -> Report {
        Report {
            at: self.at,
            end: self.end,
            life: self.chunk.life,
            access,
        }
    }
}

impl FillDirectory {
    pub(crate) fn with<T>(&self, read: impl FnOnce(&FillIndex) -> T) -> T {
        read(&self.state().index)
    }

    pub(crate) fn get(&self, key: FillKey) -> Option<FillAt> {
        self.with(|index| index.get(key))
    }

    /// Adds a frame whose pages have reached the kernel. Keeps an existing entry.
    pub(crate) fn insert(&self, key: FillKey, fill: FillAt, chunk: FillChunk) {
        let mut state = self.state();
        state.chunks.insert(chunk.first.0, chunk);
        state.index.insert(key, fill);
    }

    /// Forgets a frame, if this position is still one of its pages.
    pub(crate) fn remove(&self, key: FillKey, at: Position) {
        self.state().index.remove(key, at);
    }

    pub(crate) fn evict_positions(&self, gone: &Range<u64>) {
        self.state().index.evict_positions(gone);
    }

    /// Invalidates reads of the chunk that starts at `first`. The owner calls this before it overwrites the chunk.
    pub(crate) fn retire(&self, first: Position) {
        self.state().chunks.remove(&first.0);
    }

    pub(crate) fn locate(&self, key: FillKey, pages: &Range<u32>) -> Option<Located> {
        let state = self.state();
        let (key, at) = state.index.find(key, pages)?;
        let (_, chunk) = state.chunks.range(..=at.0).next_back()?;
        let end = Position(at.0 + pages.len() as u64);
        (end.0 <= chunk.first.0 + chunk.crcs.len() as u64).then(|| Located {
            key,
            at,
            end,
            chunk: chunk.clone(),
        })
    }

    /// Whether the chunk has kept its contents since the lookup. Call it after the read.
    pub(crate) fn is_current(&self, located: &Located) -> bool {
        let state = self.state();
        let chunk = state.chunks.get(&located.chunk.first.0);
        chunk.is_some_and(|it| it.life == located.chunk.life)
    }

    /// Forgets a frame that cannot be read. Returns false if it has been evicted or forgotten already.
    pub(crate) fn discard(&self, located: &Located) -> bool {
        let mut state = self.state();
        let (chunk, before) = (state.chunks.get(&located.chunk.first.0), state.index.len());
        if chunk.is_some_and(|it| it.life == located.chunk.life) {
            state.index.remove(located.key, located.at);
        }
        state.index.len() < before
    }

    pub(crate) fn report(&self, report: Report) {
        let mut state = self.state();
        if state.reports.len() < REPORTS_MAX {
            state.reports.push(report);
        }
        if state.reports.len() == REPORTS_PER_WAKEUP {
            drop(state);
            self.0.reported.notify_one();
        }
    }

    pub(crate) fn take_reports(&self) -> Vec<Report> {
        std::mem::take(&mut self.state().reports)
    }

    /// Returns once enough reports wait to be worth a wakeup.
    pub(crate) async fn reported(&self) {
        self.0.reported.notified().await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic on any shard ends the process.
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: FillKey = FillKey {
        object: Id([1; 16]),
        frame: 0,
    };
    const FILL: FillAt = FillAt {
        at: Position(11),
        pages: 1,
    };

    fn chunk(life: u8) -> FillChunk {
        FillChunk {
            no: 0,
            first: Position(10),
            life: Id([life; 16]),
            crcs: Arc::new(vec![0, 0]),
        }
    }

    /// The methods are atomic, so the races of two threads are the interleavings of their calls. Checksums play no part
    /// here: a collision must not expose another tenant's page either.
    #[test]
    fn no_interleaving_with_a_reuse_of_the_chunk_accepts_other_data() {
        let owner: [fn(&FillDirectory, &mut &str); 6] = [
            |directory, _| directory.remove(KEY, FILL.at),
            |directory, _| directory.retire(Position(10)),
            |_, file| *file = "another tenant's write",
            |directory, _| directory.retire(Position(10)),
            |_, file| *file = "frame",
            |directory, _| directory.insert(KEY, FILL, chunk(2)),
        ];
        let (mut hits, mut rejections) = (0, 0);
        // Each set bit is a step of the reader.
        for schedule in (0_u32..1 << 9).filter(|it| it.count_ones() == 3) {
            let (directory, mut file) = (FillDirectory::default(), "frame");
            directory.insert(KEY, FILL, chunk(1));
            let (mut owner, mut reader) = (owner.iter(), 0..);
            let (mut located, mut read) = (None, "");
            for step in 0..9 {
                if schedule >> step & 1 == 0 {
                    owner.next().expect("six steps")(&directory, &mut file);
                    continue;
                }
                match (reader.next(), &located) {
                    (Some(0), _) => located = directory.locate(KEY, &(0..1)),
                    (Some(1), _) => read = file,
                    (_, Some(located)) if directory.is_current(located) => {
                        assert_eq!(read, "frame", "schedule {schedule:09b}");
                        hits += 1;
                    }
                    (_, Some(located)) => {
                        assert!(!directory.discard(located), "the new entry is sound");
                        rejections += 1;
                    }
                    (_, None) => {}
                }
            }
            assert_eq!(directory.get(KEY), Some(FILL));
        }
        assert!(hits > 0 && rejections > 0, "{hits} and {rejections}");
    }
}
