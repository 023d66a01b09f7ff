//! Which bytes of a file go to the device before anybody asks for that. Pure.
//!
//! An fdatasync writes all that is dirty, whoever wrote it: one page of a client that commits would wait for the megabytes of
//! a neighbour that never flushes. So what was appended is sent on its way a stretch at a time, and little is left
//! (`docs/internals/data-path.md`).

use std::collections::VecDeque;
use std::ops::Range;

/// Of one request to the device, at least. About as much is left for a flush, if the device keeps up.
const STRETCH_BYTES: u64 = 256 << 10;
/// Places in the file that wait for a slow device. What finds no room is left to the next fdatasync.
const RANGES_MAX: usize = 16;

/// Of one file, which is written in order at a few places.
#[derive(Debug, Default)]
pub(super) struct Behind {
    due: VecDeque<Range<u64>>,
    /// Written since the device was last given everything.
    unsent_bytes: u64,
    /// The last append went into the page cache.
    was_cached: bool,
}

impl Behind {
    /// These bytes went into the page cache, or past it. Whether something is due: the stretches that they leave behind. Not
    /// that in which the next write begins, which would have to wait for a page that is being sent.
    pub(super) fn appended(&mut self, bytes: Range<u64>, is_cached: bool) -> bool {
        if !std::mem::replace(&mut self.was_cached, is_cached) && !is_cached {
            return false;
        }
        self.unsent_bytes += bytes.end - bytes.start;
        let stretch_of = |at: u64| at / STRETCH_BYTES * STRETCH_BYTES;
        let left = stretch_of(bytes.start)..stretch_of(bytes.end);
        if left.is_empty() || self.unsent_bytes < STRETCH_BYTES {
            return false;
        }
        if let Some(before) = self.due.iter_mut().find(|it| it.end == left.start) {
            before.end = left.end;
        } else if self.due.len() < RANGES_MAX {
            self.due.push_back(left);
        }
        true
    }

    /// The device gets all that was written by another way.
    pub(super) fn overtaken(&mut self) {
        self.due.clear();
        self.unsent_bytes = 0;
    }

    /// What is to be sent next.
    pub(super) fn next(&mut self) -> Option<Range<u64>> {
        self.due.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4096;

    /// Appends to so many stretches, two pages at a time.
    fn append(behind: &mut Behind, stretches: Range<u64>, between: impl Fn(&mut Behind)) {
        let bytes = stretches.start * STRETCH_BYTES..stretches.end * STRETCH_BYTES;
        for at in bytes.step_by(8192) {
            behind.appended(at..at + 2 * PAGE, true);
            between(behind);
        }
    }

    fn due(behind: &mut Behind) -> Vec<(u64, u64)> {
        let ranges = std::iter::from_fn(|| behind.next());
        let stretches = ranges.map(|it| (it.start / STRETCH_BYTES, it.end / STRETCH_BYTES));
        stretches.collect()
    }

    #[test]
    fn all_but_the_stretch_that_is_being_written_goes_once() {
        let mut behind = Behind::default();
        append(&mut behind, 0..3, |_| {});
        let (border, next) = (3 * STRETCH_BYTES, 4 * STRETCH_BYTES);
        assert!(!behind.appended(border..next - PAGE, true));
        assert_eq!(due(&mut behind), [(0, 3)]);
        assert!(behind.appended(next - PAGE..next + PAGE, true));
        assert_eq!(due(&mut behind), [(3, 4)]);
        // Of long writes only the first leaves anything behind.
        assert!(behind.appended(next + PAGE..2 * next, false));
        assert!(!behind.appended(2 * next..3 * next, false));
        assert_eq!(due(&mut behind), [(4, 8)]);
    }

    #[test]
    fn nothing_is_due_among_commits() {
        let mut behind = Behind::default();
        append(&mut behind, 0..3, |behind| {
            assert_eq!(behind.next(), None);
            behind.overtaken();
        });
    }

    #[test]
    fn a_device_that_hangs_costs_no_memory() {
        let mut behind = Behind::default();
        for place in 0..100 {
            append(&mut behind, 10 * place..10 * place + 2, |_| {});
        }
        assert_eq!(due(&mut behind).len(), RANGES_MAX);
    }
}
