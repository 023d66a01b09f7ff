//! Exponential backoff with jitter. Pure: the caller supplies randomness and the store's `Retry-After`.

use std::time::Duration;

/// Doubles from `first` to `longest`, less up to 50% jitter, so that exports do not retry a recovering store in
/// lockstep. A longer `Retry-After` (at most [`world::store::RETRY_AFTER_MAX`]) is honored, with jitter added.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) first: Duration,
    pub(crate) longest: Duration,
}

impl Backoff {
    /// The delay after `failures` consecutive failures (at least one). `chance` is a random number, and `asked` is the
    /// last failure's `Retry-After`.
    pub(crate) fn wait(&self, failures: u32, chance: u32, asked: Option<Duration>) -> Duration {
        let doublings = failures.saturating_sub(1).min(16);
        let full = self.first.saturating_mul(1 << doublings).min(self.longest);
        let half = full / 2;
        // 0..=1 in steps of 2^-16: fine enough for jitter, and exact in simulation.
        let scatter = half.saturating_mul(chance & 0xffff) / 0xffff;
        half.max(asked.unwrap_or_default()) + scatter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff {
        first: Duration::from_secs(1),
        longest: Duration::from_secs(30),
    };

    #[test]
    fn waits_double_and_stay_within_bounds_whatever_the_chance() {
        let wait = |failures, chance| BACKOFF.wait(failures, chance, None);
        assert_eq!(wait(1, 0), Duration::from_millis(500));
        assert_eq!(wait(1, u32::MAX), Duration::from_secs(1));
        assert_eq!(wait(3, u32::MAX), Duration::from_secs(4));
        assert_eq!(wait(u32::MAX, u32::MAX), Duration::from_secs(30));
        assert_eq!(wait(u32::MAX, 0), Duration::from_secs(15));
    }

    #[test]
    fn no_wait_is_shorter_than_the_store_asked_for_and_many_do_not_come_back_together() {
        let wait = |failures, chance, asked| {
            let asked = Some(Duration::from_secs(asked));
            BACKOFF.wait(failures, chance, asked).as_secs()
        };
        assert_eq!((wait(1, 0, 20), wait(3, 0, 20)), (20, 20));
        assert_eq!(wait(3, u32::MAX, 20), 22);
        assert_eq!(wait(u32::MAX, 0, 60), 60);
        assert_eq!(wait(u32::MAX, u32::MAX, 60), 75);
        // The backoff exceeds `Retry-After`.
        assert_eq!(wait(u32::MAX, 0, 7), 15);
        assert_eq!(wait(u32::MAX, u32::MAX, 7), 30);
    }
}
