//! How long a shard looks for work before it sleeps. Pure.
//!
//! A sleep in the kernel costs tens of microseconds: an interrupt to the core, which may have gone to rest, and a
//! thread to be put on it. A client that has one request in flight pays that each time. So a shard to
//! which work came soon after its last looks out for the next a while; one that was looked out for in
//! vain sleeps at once soon after. The rule is that of KVM's `halt_poll_ns`
//! (linux: Documentation/virt/kvm/halt-polling.rst), with growth in one step.
//!
//! The pieces of a long transfer come soon too, but nobody waits for one of them: to look out only takes from their sender
//! what the machine has.

use std::time::Duration;

/// A window below this is not worth a look at the clock.
const WINDOW_MIN: Duration = Duration::from_micros(5);
/// To move so many bytes takes as long as to wake up.
const LONG_BYTES_MIN: usize = 64 << 10;
/// Waits without a look behind such a transfer: those for the disk, and for its next piece.
const LONG_RESTS: u32 = 8;

/// What a shard has learned of when work comes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spin {
    window: Duration,
    max: Duration,
    /// Waits that are to pass without a look.
    rests: u32,
}

impl Spin {
    /// Never looks out for longer than `max`; not at all where that is zero.
    pub(super) fn new(max: Duration) -> Self {
        let window = Duration::ZERO;
        Self {
            window,
            max,
            rests: 0,
        }
    }

    /// How long to look out now; zero: sleep at once.
    pub(super) fn window(&self) -> Duration {
        match self.rests {
            0 => self.window,
            _ => Duration::ZERO,
        }
    }

    /// After a call that has moved so many bytes.
    pub(super) fn moved(mut self, bytes: usize) -> Self {
        if bytes >= LONG_BYTES_MIN {
            self.rests = LONG_RESTS;
        }
        self
    }

    /// Work came after so long, waking or asleep.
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
        // One pause does not end it.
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
