//! Tracks what the ring file holds, and decides which of it to write to the log next. Pure.
//!
//! The ring has one *slot* for each of the newest write chunks. The chunk's ordinal selects the slot, and its batches
//! have the same offsets there as in the chunk. Batches carry their own checksums, so the ring needs no metadata.

use std::collections::VecDeque;
use std::ops::Range;

use crate::format::chunk::SUPERBLOCK_BYTES;

/// Part of the format: recovery must find a chunk in the slot where the last process put it.
pub(crate) const SLOTS: usize = 4;
/// Appends are merged up to this length, unless a flush needs them sooner.
const PIECE_BYTES: u64 = 1 << 20;
/// Enough to keep the device busy. More would only delay its reads.
const IN_FLIGHT_MAX: usize = 4;

pub(crate) fn slot_of(ordinal: u64) -> usize {
    usize::try_from(ordinal % SLOTS as u64).expect("below SLOTS")
}

#[derive(Debug)]
pub(crate) struct Ring {
    chunk_bytes: u64,
    /// The bytes of the log that each slot holds.
    slots: [Range<u64>; SLOTS],
    /// The appends that the log file may still lack, oldest first. The first `started` have been handed out.
    queue: VecDeque<Queued>,
    started: usize,
    in_flight: usize,
    /// Further appends may join the last piece.
    is_last_open: bool,
}

/// Consecutive appends that go to the log in one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    /// The offset in the log.
    pub(crate) at: u64,
    /// The bytes of the ring.
    pub(crate) source: Range<u64>,
    last_lsn: u64,
}

#[derive(Debug)]
struct Queued {
    piece: Piece,
    slot: usize,
    is_written: bool,
}

impl Ring {
    pub(crate) fn new(chunk_bytes: u64) -> Self {
        Self {
            chunk_bytes,
            slots: Default::default(),
            queue: VecDeque::new(),
            started: 0,
            in_flight: 0,
            is_last_open: false,
        }
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        SLOTS as u64 * self.chunk_bytes
    }

    /// The ring offset for an append at log offset `at`. If the slot holds the only copy of another chunk's batches,
    /// the error is the LSN that must be in the log first.
    pub(crate) fn claim(&mut self, slot: usize, at: u64) -> Result<u64, u64> {
        if self.slots[slot].end != at {
            self.is_last_open = false;
            if let Some(queued) = self.queue.iter().rfind(|it| it.slot == slot) {
                return Err(queued.piece.last_lsn);
            }
            self.slots[slot] = at..at;
        }
        Ok(self.offset(slot, at))
    }

    /// Records that the ring has the `len` bytes that follow the last claim of this slot.
    pub(crate) fn appended(&mut self, slot: usize, len: u64, last_lsn: u64) {
        let at = self.slots[slot].end;
        self.slots[slot].end += len;
        if !self.is_last_open {
            let start = self.offset(slot, at);
            let source = start..start;
            self.queue.push_back(Queued {
                piece: Piece {
                    at,
                    source,
                    last_lsn,
                },
                slot,
                is_written: false,
            });
        }
        let piece = &mut self.queue.back_mut().expect("one is open").piece;
        piece.source.end += len;
        piece.last_lsn = last_lsn;
        self.is_last_open = piece.source.end - piece.source.start < PIECE_BYTES;
    }

    /// Makes all appends so far due.
    pub(crate) fn close_piece(&mut self) {
        self.is_last_open = false;
    }

    /// The next piece to write. The caller reports its completion to [`Self::written`].
    pub(crate) fn take_due(&mut self) -> Option<Piece> {
        let closed = self.queue.len() - usize::from(self.is_last_open);
        if self.started == closed || self.in_flight == IN_FLIGHT_MAX {
            return None;
        }
        self.started += 1;
        self.in_flight += 1;
        Some(self.queue[self.started - 1].piece.clone())
    }

    /// Like [`Self::take_due`], if one piece has all appends that the log lacks.
    pub(crate) fn take_only(&mut self) -> Option<Piece> {
        if self.queue.len() != 1 || self.started > 0 {
            return None;
        }
        self.close_piece();
        self.take_due()
    }

    /// Returns the LSN up to which the log now has no gap, if that has advanced.
    pub(crate) fn written(&mut self, piece: &Piece) -> Option<u64> {
        let queued = self.queue.iter_mut().find(|it| it.piece == *piece);
        queued.expect("it was handed out").is_written = true;
        self.in_flight -= 1;
        let count = self.queue.iter().take_while(|it| it.is_written).count();
        self.started -= count;
        let last = self.queue.drain(..count).next_back();
        last.map(|it| it.piece.last_lsn)
    }

    /// The ring offset of `len` bytes of the log, if the ring holds them all.
    pub(crate) fn locate(&self, at: u64, len: usize) -> Option<u64> {
        let holds = |it: &Range<u64>| it.contains(&at) && at + len as u64 <= it.end;
        Some(self.offset(self.slots.iter().position(holds)?, at))
    }

    /// The chunk at this log offset gets new contents.
    pub(crate) fn forget_chunk(&mut self, start: u64) {
        let chunk = start..start + self.chunk_bytes;
        let slots = self.slots.iter_mut();
        for slot in slots.filter(|it| chunk.contains(&it.start)) {
            *slot = 0..0;
        }
    }

    fn offset(&self, slot: usize, at: u64) -> u64 {
        slot as u64 * self.chunk_bytes + (at - SUPERBLOCK_BYTES) % self.chunk_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 8 * PIECE_BYTES;
    const PAGE: u64 = 4096;

    fn first_batch(chunk: u64) -> u64 {
        SUPERBLOCK_BYTES + chunk * CHUNK + PAGE
    }

    fn append(ring: &mut Ring, slot: usize, bytes: Range<u64>, lsn: u64) {
        ring.claim(slot, bytes.start).expect("the slot is free");
        ring.appended(slot, bytes.end - bytes.start, lsn);
    }

    #[test]
    fn short_appends_share_a_write_that_waits_for_a_flush() {
        let (mut ring, at) = (Ring::new(CHUNK), first_batch(7));
        append(&mut ring, 1, at..at + PAGE, 1);
        append(&mut ring, 1, at + PAGE..at + 3 * PAGE, 2);
        assert_eq!(ring.take_due(), None);
        ring.close_piece();
        let piece = ring.take_due().expect("closed");
        assert_eq!(
            (piece.at, &piece.source),
            (at, &(CHUNK + PAGE..CHUNK + 4 * PAGE))
        );
        append(&mut ring, 1, at + 3 * PAGE..at + 4 * PAGE, 3);
        assert_eq!((ring.written(&piece), ring.take_due()), (Some(2), None));
    }

    #[test]
    fn a_piece_is_the_only_one_unless_another_is_unwritten() {
        let (mut ring, at) = (Ring::new(CHUNK), first_batch(0));
        assert_eq!(ring.take_only(), None);
        append(&mut ring, 0, at..at + PAGE, 1);
        append(&mut ring, 0, at + PAGE..at + 2 * PAGE, 2);
        let piece = ring.take_only().expect("they merged");
        assert_eq!(ring.take_only(), None);
        append(&mut ring, 0, at + 2 * PAGE..at + 3 * PAGE, 3);
        assert_eq!(ring.take_only(), None);
        assert_eq!(ring.written(&piece), Some(2));
        assert_eq!(ring.take_only().map(|it| it.at), Some(at + 2 * PAGE));
    }

    #[test]
    fn writes_in_flight_are_limited_and_count_only_without_a_gap() {
        let mut ring = Ring::new(CHUNK);
        for number in 0..6 {
            let at = first_batch(0) + number * PIECE_BYTES;
            append(&mut ring, 0, at..at + PIECE_BYTES, number + 1);
        }
        let pieces = Vec::from_iter(std::iter::from_fn(|| ring.take_due()));
        assert_eq!(pieces.len(), IN_FLIGHT_MAX);
        let written = [2, 1, 0, 3].map(|number| ring.written(&pieces[number]));
        assert_eq!(written, [None, None, Some(3), Some(4)]);
    }

    #[test]
    fn a_slot_is_read_until_its_batches_are_in_the_log_and_another_chunk_takes_it() {
        let (mut ring, old, new) = (Ring::new(CHUNK), first_batch(0), first_batch(9));
        append(&mut ring, 2, old..old + PAGE, 5);
        assert_eq!(ring.claim(2, new), Err(5));
        let piece = ring.take_due().expect("its chunk is full");
        ring.written(&piece);
        assert_eq!(ring.locate(old, 4096), Some(2 * CHUNK + PAGE));
        assert_eq!(ring.locate(old, 8192), None);
        assert_eq!(ring.claim(2, new), Ok(2 * CHUNK + PAGE));
        assert_eq!([old, new].map(|at| ring.locate(at, 4096)), [None, None]);
        ring.appended(2, PAGE, 6);
        ring.forget_chunk(new - PAGE);
        assert_eq!(ring.locate(new, 4096), None);
    }
}
