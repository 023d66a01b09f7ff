//! Sizes the upload budget from response times. Pure.
//!
//! A distant store needs many uploads in flight, while on a slow uplink they only delay each other. Like CoDel
//! (RFC 8289), the window considers the fastest response of each round: a standing queue raises it, and jitter does not.

use std::time::Duration;

/// Extra latency that does not count as congestion. On a slow store, half of its base latency is tolerated instead.
const TOLERANCE: Duration = Duration::from_millis(200);

/// An upload this slow is close to the store client's timeout. Without a lower limit, all uploads on a slow link
/// would keep timing out together.
pub(super) const LATE: Duration = Duration::from_secs(25);

#[derive(Debug)]
pub(super) struct Window {
    /// In full segments.
    pub(super) limit: usize,
    min: usize,
    max: usize,
    /// The latency without queueing. It is measured again whenever the limit is at its minimum.
    base: Duration,
    pub(super) round: Round,
}

/// The uploads that started under one limit.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) number: u64,
    /// An upload waited for the budget, so a higher limit would have an effect.
    pub(super) was_full: bool,
    responses: usize,
    fastest: Option<Duration>,
}

impl Window {
    pub(super) fn new(min: usize, max: usize) -> Self {
        let min = min.max(1);
        Self {
            limit: min,
            min,
            max: max.max(min),
            base: Duration::MAX,
            round: Round::default(),
        }
    }

    /// Records the duration of an upload that started in `round`.
    pub(super) fn record(&mut self, round: u64, took: Duration) {
        if round != self.round.number {
            return;
        }
        if took >= LATE {
            return self.start_round(self.limit.div_ceil(2).min(self.min));
        }
        let fastest = self.round.fastest.map_or(took, |it| it.min(took));
        self.round.fastest = Some(fastest);
        self.round.responses += 1;
        if self.round.responses < self.limit.div_ceil(2) {
            return;
        }
        self.base = if self.limit <= self.min {
            fastest
        } else {
            self.base.min(fastest)
        };
        let (queueing, tolerance) = (
            fastest.saturating_sub(self.base),
            TOLERANCE.max(self.base / 2),
        );
        let limit = if queueing > 2 * tolerance {
            (self.limit / 2).max(self.min)
        } else if queueing <= tolerance && self.round.was_full && fastest < LATE / 4 {
            (self.limit * 2).min(self.max)
        } else {
            self.limit
        };
        self.start_round(limit);
    }

    fn start_round(&mut self, limit: usize) {
        self.limit = limit;
        self.round = Round {
            number: self.round.number + 1,
            ..Round::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lowest and highest limit after settling. `millis` maps the upload's number and the limit to its latency.
    fn settle(window: &mut Window, millis: impl Fn(u64, u64) -> u64) -> (usize, usize) {
        let limits = (0..2000).map(|upload| {
            window.round.was_full = true;
            window.record(
                window.round.number,
                Duration::from_millis(millis(upload, window.limit as u64)),
            );
            window.limit
        });
        limits.skip(200).fold((usize::MAX, 0), |(low, high), it| {
            (low.min(it), high.max(it))
        })
    }

    #[test]
    fn jitter_and_a_slow_tail_are_not_congestion() {
        let cloud = |upload, _| {
            if upload % 50 == 0 {
                3000
            } else {
                30 + upload * 7919 % 170
            }
        };
        assert_eq!(settle(&mut Window::new(4, 64), cloud), (64, 64));
    }

    #[test]
    fn a_saturated_uplink_gets_a_short_queue() {
        assert_eq!(
            settle(&mut Window::new(4, 64), |_, limit| 260 * limit),
            (8, 8)
        );
    }

    #[test]
    fn a_very_slow_uplink_gets_one_upload_until_it_recovers() {
        let mut window = Window::new(4, 16);
        assert_eq!(settle(&mut window, |_, limit| 20_000 * limit), (1, 1));
        assert_eq!(settle(&mut window, |_, _| 100), (16, 16));
    }

    #[test]
    fn a_higher_base_latency_is_learned() {
        let mut window = Window::new(4, 16);
        settle(&mut window, |_, _| 0);
        assert_eq!(settle(&mut window, |_, _| 2000), (16, 16));
    }

    #[test]
    fn an_unused_budget_does_not_grow() {
        let mut window = Window::new(0, 16);
        (0..100).for_each(|_| window.record(window.round.number, Duration::ZERO));
        assert_eq!(window.limit, 1);
    }
}
