//! The direct reads of one file, and who must not meet them.
//!
//! The kernel has some calls wait until no direct transfer of the file is in flight, and with them the whole shard: a change of
//! the length, and on ext4 of Linux 7.3 each write to the page cache. They wait here instead. And once a write of data has had
//! to, short reads take another way and long ones are few, for as long as such writes keep coming
//! (`docs/internals/data-path.md`).

use std::cell::Cell;
use std::time::Duration;

use crate::Instant;
use crate::sync::Notify;

/// Behind the last write. Who writes less often waits for the reads in flight each time.
const DETOUR_FOR: Duration = Duration::from_secs(1);

/// Counted without a lock: a flood has one for each request.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    in_flight: Cell<u32>,
    /// Those that wait for the last of them, or have.
    stoppers: Cell<u32>,
    /// One of the two has become zero.
    changed: Notify,
    detour_until: Cell<Option<Instant>>,
}

impl DirectReads {
    /// Waits until one may begin. It is in flight while the result is kept.
    pub(super) async fn begin(&self) -> impl Sized {
        while self.stoppers.get() > 0 {
            // Boxed, or each request would carry the memory for it.
            Box::pin(self.changed.notified()).await;
        }
        self.counted(&self.in_flight)
    }

    /// Waits until none is in flight. None begins from the first poll on, and while the result is kept.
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

    /// A write of data is about to go to the page cache. One that meets no read changes nothing: each sync
    /// begins with such a write, and then reads gigabytes.
    pub(super) fn writes(&self, now: impl Fn() -> Instant) {
        if self.are_in_flight() || self.has_detour(&now) {
            self.detour_until.set(Some(now() + DETOUR_FOR));
        }
    }

    /// Whether one more would wait, or is likely to keep a write waiting.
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

/// A read or a stopper, also one that is given up.
struct Counted<'a> {
    of: &'a DirectReads,
    count: &'a Cell<u32>,
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        // Before it is counted out: without a stopper nobody waits.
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
