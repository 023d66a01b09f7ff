//! Chunks that recovery may index after it starts serving, because the store has all their data. Pure.
//!
//! ```text
//!  oldest                          first unpublished record          end
//!    | evicted -->     <-- backlog | replayed before anything is served | new writes -->
//! ```
//!
//! Indexing runs newest first, so an unindexed chunk behaves like an evicted one (rule 1) and reads go to the store.
//! Eviction continues meanwhile, and the backlog is done where the two meet (`docs/internals/cache.md`).

use std::collections::{BTreeMap, VecDeque};

use super::accept::learn_pages;
use super::written;
use crate::cache::recovered;
use crate::format::chunk::{Batch, ChunkHeader, ChunkKind};
use crate::format::record::{Record, Stamp, VolumeState};
use crate::index::fills::FillAt;
use crate::log::{Chunk, ChunkNo, ChunkState, Log};
use crate::{Epoch, Id, Seq};

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Each chunk with its life ID, oldest first within each kind.
    chunks: Vec<(ChunkNo, Id, ChunkKind)>,
    /// A write chunk was skipped. Indexing older ones could expose pages that it overwrote.
    has_gap: bool,
}

impl Backlog {
    /// Adds a chunk, which must be the newest of its kind so far, and marks its space as used.
    pub(super) fn push(&mut self, log: &mut Log, no: ChunkNo, header: &ChunkHeader) {
        log.chunks.set(no, recovered(header, header.ordinal, 1));
        self.chunks.push((no, header.life, header.kind));
    }

    /// The remaining chunks, in indexing order.
    pub(crate) fn left(&self) -> impl ExactSizeIterator<Item = (ChunkNo, Id, ChunkKind)> {
        self.chunks.iter().rev().copied()
    }

    /// Indexes the next chunk, if its batches could be read.
    pub(crate) fn index_next(&mut self, log: &mut Log, footer: Option<&[Batch]>) {
        let (no, life, kind) = self.chunks.pop().expect("its footer was read");
        let is_here = log.chunk(no).state == ChunkState::Sealed && log.chunk(no).life == life;
        match (kind, footer.filter(|_| is_here)) {
            (ChunkKind::Writes, Some(batches)) if !self.has_gap => index(log, no, batches),
            (ChunkKind::Writes, _) => self.has_gap = true,
            (ChunkKind::Fills, Some(batches)) => index(log, no, batches),
            // Unused or unreadable. Its frames are fetched again.
            (ChunkKind::Fills, None) if is_here => log.chunks.set(no, Chunk::free()),
            (ChunkKind::Fills, None) => {}
        }
    }
}

fn index(log: &mut Log, no: ChunkNo, batches: &[Batch]) {
    learn_pages(log, no, batches);
    let mut records = Vec::new();
    for batch in batches.iter().rev() {
        records.extend(batch.placed());
        while let Some((page, record)) = records.pop() {
            let at = log.position(no, page);
            if let Record::Fill { key, crcs } = record {
                let pages = u16::try_from(crcs.len()).expect("bounded by the parser");
                log.insert_fill(*key, FillAt { at, pages });
            } else if let Some((stamp, what)) = written(record, at)
                && let Some(volume) = log.volumes.get_mut(&stamp.volume)
                && volume.state.counts(batch.lsn, stamp.seq)
            {
                volume.index.add_older(what, stamp.seq);
            }
        }
    }
}

/// Tracks, for each volume, the chunks that may hold its unpublished records.
#[derive(Debug, Default)]
pub(super) struct Writers(BTreeMap<Id, Writer>);

#[derive(Debug)]
struct Writer {
    epoch: Epoch,
    /// Starts at the first chunk that no state record has shown to be published.
    chunks: VecDeque<Newest>,
}

/// The newest LSN and seq of one volume's records in one chunk.
#[derive(Clone, Copy, Debug)]
struct Newest {
    ordinal: u64,
    lsn: u64,
    seq: Seq,
}

impl Newest {
    fn is_settled(&self, state: &VolumeState) -> bool {
        self.seq <= state.published || self.lsn < state.valid_lsn
    }
}

impl Writers {
    /// Adds the next valid chunk.
    pub(super) fn learn(&mut self, ordinal: u64, batches: &[Batch]) {
        for Batch { lsn, records, .. } in batches {
            for record in records {
                self.meet(ordinal, *lsn, record);
            }
        }
    }

    fn meet(&mut self, ordinal: u64, lsn: u64, record: &Record) {
        // Include relocated records: they may be all that remains of a volume.
        if let Record::Moved(copied) = record {
            self.meet(ordinal, lsn, copied);
        } else if let Record::State(state) = record
            && let Some(writer) = self.0.get_mut(&state.id)
        {
            while writer
                .chunks
                .pop_front_if(|it| it.is_settled(state))
                .is_some()
            {}
        } else if let Some(stamp) = record.stamp() {
            let new = || Writer {
                epoch: stamp.epoch,
                chunks: VecDeque::new(),
            };
            let writer = self.0.entry(stamp.volume).or_insert_with(new);
            writer.epoch = stamp.epoch;
            let before = writer.chunks.pop_back_if(|it| it.ordinal == ordinal);
            let seq = before.map_or(stamp.seq, |it| it.seq.max(stamp.seq));
            writer.chunks.push_back(Newest { ordinal, lsn, seq });
        }
    }

    /// Volumes with writes that no state record has shown to be published. Copies of published pages do not count.
    pub(super) fn clients(&self) -> impl Iterator<Item = Id> {
        let has_written = |it: &Writer| it.chunks.iter().any(|it| it.seq != Stamp::COPY);
        let all = self.0.iter();
        all.filter_map(move |(id, writer)| has_written(writer).then_some(*id))
    }

    /// Each volume with the epoch of its last record.
    pub(super) fn epochs(&self) -> impl Iterator<Item = (Id, Epoch)> {
        self.0.iter().map(|(id, writer)| (*id, writer.epoch))
    }

    /// The first ordinal with an unpublished record of a known volume, or `u64::MAX`.
    pub(super) fn first_unpublished(&self, log: &Log) -> u64 {
        let firsts = self.0.iter().filter_map(|(id, writer)| {
            let state = &log.volumes.get(id)?.state;
            writer.chunks.iter().find(|it| !it.is_settled(state))
        });
        firsts.map(|it| it.ordinal).min().unwrap_or(u64::MAX)
    }
}
