//! The recent output of a job.
//!
//! A reader makes the job wait, but only for a while, so a client that has gone or never reads cannot stop it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use blixard_guest::protocol::DATA_BYTES_MAX;

const KEPT_BYTES_MAX: u64 = 1 << 20;
/// The rest of the backlog covers output that was in transit when a connection broke.
const UNREAD_BYTES_MAX: u64 = KEPT_BYTES_MAX / 4;
/// The reader that is expected to connect, or to reconnect.
pub(super) const AWAITED: u64 = 0;

#[derive(Default)]
pub(super) struct Backlog {
    /// Each with its offset, and whether it is from stderr.
    chunks: VecDeque<(u64, bool, Vec<u8>)>,
    end: u64,
    read: u64,
    /// The offset of each reader, and when the job stops waiting for it.
    pub(super) readers: BTreeMap<u64, (u64, Instant)>,
}

impl Backlog {
    pub(super) fn push(&mut self, is_stderr: bool, data: &[u8]) {
        match self.chunks.back_mut() {
            Some(last) if last.1 == is_stderr && last.2.len() + data.len() <= DATA_BYTES_MAX => {
                last.2.extend(data);
            }
            _ => self.chunks.push_back((self.end, is_stderr, data.to_vec())),
        }
        self.end += data.len() as u64;
        while self
            .chunks
            .pop_front_if(|it| self.end - it.0 > KEPT_BYTES_MAX)
            .is_some()
        {}
    }

    /// Returns `None` if the output at this offset was dropped, or does not exist yet.
    pub(super) fn read(&mut self, offset: u64) -> Option<(bool, Vec<u8>)> {
        let index = self
            .chunks
            .partition_point(|it| it.0 <= offset)
            .checked_sub(1)?;
        let (start, is_stderr, data) = &self.chunks[index];
        let rest = data
            .get(usize::try_from(offset - start).ok()?..)
            .filter(|it| !it.is_empty())?;
        self.read = self.read.max(offset + rest.len() as u64);
        Some((*is_stderr, rest.to_vec()))
    }

    pub(super) fn first_unread(&self) -> u64 {
        self.read.max(self.chunks.front().map_or(0, |it| it.0))
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn blocked_until(&self) -> Option<Instant> {
        let behind = self
            .readers
            .values()
            .filter(|it| self.end.saturating_sub(it.0) > UNREAD_BYTES_MAX);
        behind.map(|it| it.1).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_continues_inside_a_chunk_and_never_skips_dropped_output() {
        let (mut backlog, deadline) = (Backlog::default(), Instant::now());
        backlog.readers.insert(1, (0, deadline));
        backlog.push(false, b"ab");
        backlog.push(false, b"c");
        backlog.push(true, b"d");
        assert_eq!(backlog.read(1), Some((false, b"bc".to_vec())));
        assert_eq!((backlog.first_unread(), backlog.blocked_until()), (3, None));
        assert_eq!(backlog.read(3), Some((true, b"d".to_vec())));
        assert_eq!(backlog.read(4), None);
        for _ in 0..40 {
            backlog.push(false, &[0; DATA_BYTES_MAX]);
        }
        assert_eq!(
            (backlog.read(4), backlog.blocked_until()),
            (None, Some(deadline))
        );
        assert_eq!(backlog.end() - backlog.first_unread(), KEPT_BYTES_MAX);
    }
}
