//! Keeps the direct I/O of one file apart from changes of its size.
//!
//! A size change blocks in the kernel, and so stalls the shard, until the file has no direct I/O in flight. Some kernels
//! (6.6) even complete that I/O on the blocked thread. The change therefore waits asynchronously here.

use std::cell::Cell;

use crate::sync::Notify;

/// Uses plain counters instead of a lock, because under load every request starts a direct read.
#[derive(Debug, Default)]
pub(super) struct DirectIo {
    in_flight: Cell<u32>,
    /// Callers of `stop` that are waiting or hold its guard.
    stoppers: Cell<u32>,
    /// Notified when either counter reaches zero.
    changed: Notify,
}

impl DirectIo {
    /// Waits until a direct read or write may start. It counts as in flight until the guard is dropped.
    pub(super) async fn begin(&self) -> impl Sized {
        while self.stoppers.get() > 0 {
            // Boxed to keep the future of every request small.
            Box::pin(self.changed.notified()).await;
        }
        self.counted(&self.in_flight)
    }

    /// Waits until nothing is in flight. Blocks new transfers from the first poll until the guard is dropped.
    pub(super) async fn stop(&self) -> impl Sized {
        let stopper = self.counted(&self.stoppers);
        while self.is_in_flight() {
            self.changed.notified().await;
        }
        stopper
    }

    fn is_in_flight(&self) -> bool {
        self.in_flight.get() > 0
    }

    fn counted<'a>(&'a self, count: &'a Cell<u32>) -> Counted<'a> {
        count.update(|it| it + 1);
        Counted { of: self, count }
    }
}

/// Guard for a transfer or a stopper. Also decrements the counter on cancellation.
struct Counted<'a> {
    of: &'a DirectIo,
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
        let reads = DirectIo::default();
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
}
