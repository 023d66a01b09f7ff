//! Adaptive busy-polling: decides how long a shard spins before it sleeps. Pure.
//!
//! Waking from a sleep costs tens of microseconds, for an interrupt to a possibly idle CPU and a context switch. A
//! client at queue depth 1 pays that for every request. So a shard spins while work keeps arriving quickly, and soon
//! stops when spinning finds nothing. This follows KVM's `halt_poll_ns` (linux:
//! Documentation/virt/kvm/halt-polling.rst), except that the window grows in one step.
//!
//! The pieces of a long transfer also arrive quickly, but their latency does not matter, and spinning would only take
//! CPU time from the sender.

use std::time::Duration;

/// A shorter window is not worth reading the clock for.
const WINDOW_MIN: Duration = Duration::from_micros(5);
/// A transfer of this size takes as long as a wakeup.
const LONG_BYTES_MIN: usize = 64 << 10;
/// Waits that skip spinning after a long transfer. They cover the waits for the disk and for the next piece.
const LONG_RESTS: u32 = 8;

/// One shard's busy-polling state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spin {
    window: Duration,
    max: Duration,
    /// Remaining waits that skip spinning.
    rests: u32,
}

impl Spin {
    /// Spins for at most `max`. Zero disables spinning.
    pub(super) fn new(max: Duration) -> Self {
        let window = Duration::ZERO;
        Self {
            window,
            max,
            rests: 0,
        }
    }

    /// How long to spin now. Zero means to sleep immediately.
    pub(super) fn window(&self) -> Duration {
        match self.rests {
            0 => self.window,
            _ => Duration::ZERO,
        }
    }

    /// Records that one call transferred `bytes`.
    pub(super) fn moved(mut self, bytes: usize) -> Self {
        if bytes >= LONG_BYTES_MIN {
            self.rests = LONG_RESTS;
        }
        self
    }

    /// Adapts the window to how long the shard waited for work, whether spinning or asleep.
    pub(super) fn learn(&mut self, waited: Duration) {
        self.rests = self.rests.saturating_sub(1);
        self.window = if waited <= self.max {
            self.max
        } else if self.window / 2 < WINDOW_MIN {
            Duration::ZERO
        } else {
            self.window / 2
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: Duration = Duration::from_micros(50);

    #[test]
    fn one_that_is_idle_sleeps_at_once() {
        let mut spin = Spin::new(MAX);
        assert_eq!(spin.window(), Duration::ZERO);
        spin.learn(Duration::from_micros(30));
        assert_eq!(spin.window(), MAX);
        let mut looked = Duration::ZERO;
        for _ in 0..8 {
            looked += spin.window();
            spin.learn(Duration::from_millis(1));
        }
        assert_eq!(spin.window(), Duration::ZERO);
        assert!(looked < MAX * 2, "{looked:?} in vain");
    }

    #[test]
    fn work_that_comes_soon_is_waited_for() {
        let mut spin = Spin::new(MAX);
        for _ in 0..3 {
            spin.learn(Duration::from_micros(1));
            assert_eq!(spin.window(), MAX);
        }
        // One long wait does not stop the spinning.
        spin.learn(Duration::from_millis(1));
        assert!(spin.window() > Duration::ZERO);
    }

    #[test]
    fn it_rests_while_transfers_are_long_and_not_for_long_after() {
        let mut spin = Spin::new(MAX);
        spin.learn(Duration::ZERO);
        assert_eq!(spin.moved(LONG_BYTES_MIN - 1).window(), MAX);
        spin = spin.moved(LONG_BYTES_MIN);
        for _ in 0..LONG_RESTS {
            assert_eq!(spin.window(), Duration::ZERO);
            spin.learn(Duration::ZERO);
        }
        assert_eq!(spin.window(), MAX);
    }

    #[test]
    fn it_can_be_switched_off() {
        let mut spin = Spin::new(Duration::ZERO);
        spin.learn(Duration::from_nanos(1));
        assert_eq!(spin.window(), Duration::ZERO);
    }
}
