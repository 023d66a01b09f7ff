//! Keeps the direct reads of one file apart from the system calls that would block on them.
//!
//! Some calls block in the kernel, and so stall the shard, until the file has no direct I/O in flight: a size change,
//! and on ext4 in Linux 7.3 every buffered write. Those calls wait asynchronously here instead. Once a data write has
//! had to wait, a *detour* begins and lasts while such writes continue: short reads avoid direct I/O, and long ones are
//! limited (`docs/internals/data-path.md`).

use std::cell::Cell;
use std::time::Duration;

use crate::Instant;
use crate::sync::Notify;

/// How long the detour lasts after the last write. A less frequent writer waits for in-flight reads each time.
const DETOUR_FOR: Duration = Duration::from_secs(1);

/// Uses plain counters instead of a lock, because under load every request starts a direct read.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    in_flight: Cell<u32>,
    /// Callers of `stop` that are waiting or hold its guard.
    stoppers: Cell<u32>,
    /// Notified when either counter reaches zero.
    changed: Notify,
    detour_until: Cell<Option<Instant>>,
}

impl DirectReads {
    /// Waits until a direct read may start. The read counts as in flight until the guard is dropped.
    pub(super) async fn begin(&self) -> impl Sized {
        while self.stoppers.get() > 0 {
            // Boxed to keep the future of every request small.
            Box::pin(self.changed.notified()).await;
        }
        self.counted(&self.in_flight)
    }

    /// Waits until no read is in flight. Blocks new reads from the first poll until the guard is dropped.
    pub(super) async fn stop(&self) -> impl Sized {
        let stopper = self.counted(&self.stoppers);
        while self.are_in_flight() {
            self.changed.notified().await;
        }
        stopper
    }

    pub(super) fn are_in_flight(&self) -> bool {
        self.in_flight.get() > 0
    }

    /// Records a buffered data write. It starts a detour only if a read is in flight, because each sync begins with
    /// such a write and then reads gigabytes.
    pub(super) fn writes(&self, now: impl Fn() -> Instant) {
        if self.are_in_flight() || self.has_detour(&now) {
            self.detour_until.set(Some(now() + DETOUR_FOR));
        }
    }

    /// Whether a new direct read would have to wait, or would probably delay a write.
    pub(super) fn are_in_the_way(&self, now: impl Fn() -> Instant) -> bool {
        self.stoppers.get() > 0 || self.has_detour(now)
    }

    fn has_detour(&self, now: impl Fn() -> Instant) -> bool {
        let until = self.detour_until.get().filter(|until| now() < *until);
        self.detour_until.set(until);
        until.is_some()
    }

    fn counted<'a>(&'a self, count: &'a Cell<u32>) -> Counted<'a> {
        count.update(|it| it + 1);
        Counted { of: self, count }
    }
}

/// Guard for a read or a stopper. Also decrements the counter on cancellation.
struct Counted<'a> {
    of: &'a DirectReads,
    count: &'a Cell<u32>,
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        // Check before decrementing, since this may be the last stopper. Without a stopper there are no waiters.
        if self.count.get() == 1 && self.of.stoppers.get() > 0 {
            self.of.changed.notify_waiters();
        }
        self.count.update(|it| it - 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_stop_waits_for_the_reads_before_it_and_later_ones_for_the_stop() {
        let reads = DirectReads::default();
        let [first, second] = [(); 2].map(|()| reads.begin().now_or_never().expect("no stop"));
        let (mut stop, mut late) = (Box::pin(reads.stop()), Box::pin(reads.begin()));
        drop(first);
        assert!((&mut stop).now_or_never().is_none() && (&mut late).now_or_never().is_none());
        drop(second);
        let stopped = stop.now_or_never().expect("none is in flight");
        assert!((&mut late).now_or_never().is_none());
        drop(stopped);
        let _late = late.now_or_never().expect("the stop is over");
        assert!(reads.stop().now_or_never().is_none());
        assert!(reads.begin().now_or_never().is_some(), "it was given up");
    }

    #[test]
    fn reads_are_in_the_way_from_a_write_that_met_one_until_writes_pause() {
        let reads = DirectReads::default();
        let at = |halves: u32| move || Instant::default() + DETOUR_FOR / 2 * halves;
        reads.writes(at(0));
        assert!(!reads.are_in_the_way(at(0)));
        let read = reads.begin().now_or_never();
        reads.writes(at(0));
        drop(read);
        (1..=5).for_each(|halves| reads.writes(at(halves)));
        assert!(reads.are_in_the_way(at(6)));
        reads.writes(at(7));
        assert!(!reads.are_in_the_way(at(7)));
    }
}
