//! Write-behind: chooses the ranges of a file to write back before the next `fdatasync`. Pure.
//!
//! An `fdatasync` writes all dirty pages of the file, so a client that flushes one page would wait for megabytes from a
//! neighbour that never flushes. Starting writeback after each appended stretch leaves little dirty data
//! (`docs/internals/data-path.md`).

use std::collections::VecDeque;
use std::ops::Range;

/// A stretch is the minimum unit of writeback. If the device keeps up, a flush finds about one stretch dirty.
const STRETCH_BYTES: u64 = 256 << 10;
/// Maximum ranges queued for a slow device. Further ranges are left to the next `fdatasync`.
const RANGES_MAX: usize = 16;

/// Write-behind state of one file, which is written sequentially at a few positions.
#[derive(Debug, Default)]
pub(super) struct Behind {
    due: VecDeque<Range<u64>>,
    /// Bytes written since the last `fdatasync` began.
    unsent_bytes: u64,
    /// The last append went into the page cache.
    was_cached: bool,
}

impl Behind {
    /// Records a buffered (`is_cached`) or direct append, and returns whether writeback is due. Queues only completed
    /// stretches, because the next append would block on a page that is under writeback.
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

    /// Clears the queue, because an `fdatasync` is about to write everything.
    pub(super) fn overtaken(&mut self) {
        self.due.clear();
        self.unsent_bytes = 0;
    }

    /// The next range to write back.
    pub(super) fn next(&mut self) -> Option<Range<u64>> {
        self.due.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4096;

    /// Appends to `stretches`, two pages at a time.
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
        // Of consecutive direct writes, only the first triggers writeback.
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
