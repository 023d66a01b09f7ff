//! Adaptive concurrency limit for segment uploads.
//!
//! Each upload holds its segment in memory until the store responds. A high-latency store needs many uploads to stay
//! busy; with a nearby store, extra uploads only wait for the CPU. The limit therefore follows latency as in TCP Vegas
//! (Brakmo, O'Malley, Peterson: "TCP Vegas: new techniques for congestion detection and avoidance", 1994): latency
//! above the recent minimum counts as queueing time.

use std::cell::RefCell;
use std::time::Duration;

use world::sync::{Semaphore, SemaphorePermit};

/// The limit grows below this many queued uploads and shrinks above [`QUEUE_MAX`]. These are Vegas' alpha and beta.
const QUEUE_MIN: f64 = 2.0;
const QUEUE_MAX: f64 = 4.0;

/// Maximum increments per round trip, so that even a one-second drain ramps up in time.
const GROWTH: usize = 4;

/// Responses after which the minimum latency is measured again, since it may have risen. The limit first drops to its
/// minimum, so that the measurement excludes queueing.
const MEMORY: u32 = 1024;

/// Replaces [`MEMORY`] at the minimum limit, where measuring again is free. It is small so that one unusually fast
/// response cannot slow a long drain.
const MEMORY_OF_FEW: u32 = 32;

/// An upload this slow has hit or nearly hit the store client's timeout, so the link is overloaded. Without a lower
/// limit, all uploads on a slow link would keep timing out together.
const LATE: Duration = Duration::from_secs(25);

/// Responses after a late one before the limit may grow again.
const LATE_PAUSE: usize = 16;

/// Grants a shard's upload permits in FIFO order.
#[derive(Debug)]
pub(crate) struct UploadLimiter {
    turns: Semaphore,
    window: RefCell<Window>,
}

/// A permit for one upload. Dropping it, as after an immediate failure, does not affect the limit.
#[derive(Debug)]
pub(crate) struct UploadPermit<'a> {
    permit: SemaphorePermit<'a>,
    of: &'a UploadLimiter,
}

impl UploadLimiter {
    /// The limit starts at `min` (at least one) and never exceeds `max`.
    pub(crate) fn new(min: usize, max: usize) -> Self {
        let window = Window::new(min, max);
        Self {
            turns: Semaphore::new(window.limit),
            window: RefCell::new(window),
        }
    }

    pub(crate) async fn turn(&self) -> UploadPermit<'_> {
        UploadPermit {
            permit: self.turns.acquire().await.expect("never closed"),
            of: self,
        }
    }
}

impl UploadPermit<'_> {
    /// Records a response with latency `took`.
    pub(crate) fn answered(self, took: Duration) {
        let is_full = self.of.turns.available_permits() == 0;
        let change = match took >= LATE {
            true => self.of.window.borrow_mut().late(),
            false => self.of.window.borrow_mut().answered(took, is_full),
        };
        self.follow(change);
    }

    /// Records a failure after `took`.
    pub(crate) fn failed(self, took: Duration) {
        if took >= LATE {
            let change = self.of.window.borrow_mut().late();
            self.follow(change);
        }
    }

    fn follow(self, change: Change) {
        match change {
            Change::None => {}
            Change::More => self.of.turns.add_permits(1),
            Change::Less => self.permit.forget(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    None,
    More,
    Less,
}

/// Computes the limit from response latencies.
#[derive(Debug)]
struct Window {
    limit: usize,
    min: usize,
    max: usize,
    /// The minimum latency since the last reset, `answers` responses ago.
    fastest: Duration,
    answers: u32,
    /// Responses to skip before the next change, because their requests started under the previous limit.
    pause: usize,
}

impl Window {
    fn new(min: usize, max: usize) -> Self {
        let min = min.max(1);
        Self {
            limit: min,
            min,
            max: max.max(min),
            fastest: Duration::MAX,
            answers: 0,
            pause: min,
        }
    }

    /// Each late upload lowers the limit by one, so it falls quickly, but never below one.
    fn late(&mut self) -> Change {
        self.pause = LATE_PAUSE;
        if self.limit == 1 {
            return Change::None;
        }
        self.limit -= 1;
        Change::Less
    }

    /// `is_full` means all permits were in use. Otherwise a higher limit would have no effect.
    fn answered(&mut self, took: Duration, is_full: bool) -> Change {
        self.answers += 1;
        if self.answers >= MEMORY && self.limit > self.min {
            self.limit -= 1;
            // Ignore uploads that started at the higher concurrency.
            self.pause = 2 * self.max;
            return Change::Less;
        }
        self.pause = self.pause.saturating_sub(1);
        if self.pause > 0 {
            return Change::None;
        }
        if self.answers >= MEMORY_OF_FEW && self.limit <= self.min {
            self.answers = 0;
            self.fastest = Duration::MAX;
        }
        self.fastest = self.fastest.min(took);
        let queued = queued(self.limit, self.fastest, took);
        if queued > QUEUE_MAX && self.limit > self.min {
            self.limit -= 1;
            self.pause = self.limit;
            Change::Less
        } else if queued < QUEUE_MIN && is_full && self.limit < self.max {
            self.limit += 1;
            self.pause = self.limit / GROWTH;
            Change::More
        } else {
            Change::None
        }
    }
}

/// Estimates how many of `limit` uploads were queued, from the observed and minimum latencies.
fn queued(limit: usize, fastest: Duration, took: Duration) -> f64 {
    if took.is_zero() {
        return 0.0;
    }
    let limit = u32::try_from(limit).unwrap_or(u32::MAX);
    f64::from(limit) * (1.0 - fastest.as_secs_f64() / took.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steady-state limit for a store with latency `far` that handles uploads serially, each taking `work`.
    fn settled(far: Duration, work: Duration) -> usize {
        let mut window = Window::new(4, 16);
        for _ in 0..10 * MEMORY + 500 {
            let queue = u32::try_from(window.limit).expect("a few");
            window.answered((far + work).max(work * queue), true);
        }
        window.limit
    }

    const MS: Duration = Duration::from_millis(1);

    /// On a shared 4 Mbit/s link, four concurrent uploads take 26 s each, and more time out.
    #[test]
    fn a_slow_line_gets_no_more_than_arrives() {
        let one = Duration::from_millis(6500);
        let mut window = Window::new(4, 16);
        let (mut arrived, mut given_up) = (0, 0);
        for _ in 0..500 {
            let took = one * u32::try_from(window.limit).expect("a few");
            if took >= LATE {
                given_up += 1;
                window.late();
            } else {
                arrived += 1;
                window.answered(took, true);
            }
        }
        assert!(arrived > 10 * given_up, "{arrived} and {given_up}");
        let mut slower = Window::new(4, 16);
        for _ in 0..10 {
            slower.late();
        }
        assert_eq!(slower.limit, 1);
    }

    #[test]
    fn a_far_store_gets_as_many_as_keep_it_busy_and_a_near_one_few() {
        assert_eq!(settled(100 * MS, MS), 16);
        assert!((4..=7).contains(&settled(Duration::ZERO, 4 * MS)));
        let between = settled(30 * MS, 4 * MS);
        assert!((9..=13).contains(&between), "{between}");
    }

    #[test]
    fn a_store_that_moves_away_is_followed_and_one_that_comes_back_too() {
        let mut window = Window::new(4, 16);
        let mut run = |far: Duration| {
            for _ in 0..3 * MEMORY {
                let queue = u32::try_from(window.limit).expect("a few");
                window.answered((far + 4 * MS).max(4 * MS * queue), true);
            }
            window.limit
        };
        assert!(run(Duration::ZERO) <= 7);
        assert_eq!(run(100 * MS), 16);
        assert!(run(Duration::ZERO) <= 7);
    }

    /// The fast response may come from a proxy, or from a period of lower latency.
    #[test]
    fn one_fast_answer_does_not_keep_the_number_small() {
        let mut window = Window::new(4, 16);
        for took in [5 * MS; 8].into_iter().chain([100 * MS; 100]) {
            window.answered(took, true);
        }
        assert_eq!(window.limit, 16);
    }

    #[test]
    fn who_does_not_need_more_gets_no_more() {
        let mut window = Window::new(4, 16);
        for _ in 0..100 {
            assert_eq!(window.answered(100 * MS, false), Change::None);
        }
    }

    #[test]
    fn times_without_length_and_bounds_without_room_are_no_matter() {
        let mut window = Window::new(0, 0);
        for took in [Duration::ZERO, MS, Duration::MAX, Duration::ZERO] {
            assert_eq!(window.answered(took, true), Change::None);
            assert_eq!(window.limit, 1);
        }
    }

    #[test]
    fn turns_follow_the_window() {
        let uploads = UploadLimiter::new(1, 2);
        let turn = || UploadPermit {
            permit: uploads.turns.try_acquire().expect("free"),
            of: &uploads,
        };
        let is_full = || uploads.turns.try_acquire().is_err();
        let first = turn();
        assert!(is_full());
        first.answered(MS);
        let [slow, failed] = [turn(), turn()];
        assert!(is_full());
        // A failed upload returns its permit without changing the limit.
        drop(failed);
        let _kept = turn();
        assert!(is_full());
        slow.answered(MS);
        assert!(!is_full());
    }
}
