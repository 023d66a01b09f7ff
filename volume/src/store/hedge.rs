//! Hedged reads: duplicates a slow request, because a second attempt is usually fast.
//!
//! Only immutable objects are hedged, and the first good response wins. At most one request in [`SHARE`] is hedged, and
//! only after it exceeds the p95 latency for its size. Hedging pauses while the store fails or throttles, to avoid
//! adding load.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use world::store::Part;
use world::{Instant, Object, Store, StoreError, StoreErrorKind, World};

use super::metered::Metered;

/// Requests needed to earn one hedge.
const SHARE: u32 = 20;
/// Maximum burst of hedges.
const SAVED_MAX: u32 = 8;
/// Minimum delay before hedging.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// How long hedging pauses after a store failure.
const CALM: Duration = Duration::from_secs(10);
/// Upper bounds of the response size classes, in bytes. Larger responses form one more class.
const SIZES: [u64; 4] = [16 << 10, 160 << 10, 640 << 10, 1280 << 10];
/// Latency samples kept per size class, and the minimum needed to hedge.
const ANSWERS: usize = 64;
const ANSWERS_MIN: usize = 20;

/// Tracks store latency and the hedging budget.
#[derive(Debug, Default)]
pub(crate) struct Hedge {
    pace: RefCell<Pace>,
}

/// A part of an object, and its expected length.
pub(crate) struct SizedPart {
    pub(crate) part: Part,
    pub(crate) bytes: u64,
}

impl Hedge {
    /// Reads `part`, which is `bytes` long, from an immutable object.
    pub(crate) async fn get<W: World>(
        &self,
        world: &W,
        store: &Metered<W>,
        key: &str,
        SizedPart { part, bytes }: SizedPart,
    ) -> Result<Object, StoreError> {
        let began = world.now();
        let patience = self.pace.borrow_mut().begin(bytes, began);
        let answer = match patience {
            None => store.get(key, part).await,
            Some(patience) => {
                let first = pin!(store.get(key, part.clone()));
                match select(first, pin!(world.sleep(patience))).await {
                    Either::Left((answer, _)) => answer,
                    Either::Right(((), first)) if self.pace.borrow_mut().take(world.now()) => {
                        let (answer, is_second) = good(first, pin!(store.get(key, part))).await;
                        store.meter().hedged(is_second);
                        answer
                    }
                    Either::Right(((), first)) => first.await,
                }
            }
        };
        let took = world.now() - began;
        let is_failed = answer.as_ref().is_err_and(is_failure);
        let mut pace = self.pace.borrow_mut();
        match &answer {
            Ok(_) => pace.answered(bytes, took),
            Err(_) if is_failed => pace.failed(world.now()),
            Err(_) => {}
        }
        answer
    }
}

/// Returns the first response, or the other if the first is a transient failure. The flag is true if `second` supplied
/// it.
async fn good<F, G>(first: F, second: G) -> (Result<Object, StoreError>, bool)
where
    F: Future<Output = Result<Object, StoreError>> + Unpin,
    G: Future<Output = Result<Object, StoreError>> + Unpin,
{
    match select(first, second).await {
        Either::Left((Err(error), second)) if is_failure(&error) => (second.await, true),
        Either::Right((Err(error), first)) if is_failure(&error) => (first.await, false),
        Either::Left((answer, _)) => (answer, false),
        Either::Right((answer, _)) => (answer, true),
    }
}

/// Whether the error is transient.
fn is_failure(error: &StoreError) -> bool {
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}

/// The hedging policy. Performs no I/O.
#[derive(Debug, Default)]
struct Pace {
    /// Ring buffers of recent latencies, one per size class.
    answers: [Vec<Duration>; SIZES.len() + 1],
    /// The next write position in each ring buffer.
    next: [usize; SIZES.len() + 1],
    /// Tokens: each request adds one, and a hedge costs [`SHARE`].
    saved: u32,
    calm_until: Instant,
}

impl Pace {
    /// Records a new request and returns its hedge delay. Returns `None` if hedging is paused or there are too few
    /// samples.
    fn begin(&mut self, bytes: u64, now: Instant) -> Option<Duration> {
        self.saved = (self.saved + 1).min(SHARE * SAVED_MAX);
        if now < self.calm_until {
            return None;
        }
        let answers = &self.answers[size(bytes)];
        if answers.len() < ANSWERS_MIN {
            return None;
        }
        let mut answers = answers.clone();
        let late = answers.len() * 95 / 100;
        let (_, late, _) = answers.select_nth_unstable(late);
        Some((*late).max(WAIT_MIN))
    }

    /// Spends the tokens for one hedge. Returns false if hedging is not allowed now.
    fn take(&mut self, now: Instant) -> bool {
        let may = self.saved >= SHARE && now >= self.calm_until;
        if may {
            self.saved -= SHARE;
        }
        may
    }

    fn answered(&mut self, bytes: u64, took: Duration) {
        let size = size(bytes);
        let (answers, next) = (&mut self.answers[size], &mut self.next[size]);
        if answers.len() < ANSWERS {
            answers.push(took);
        } else {
            answers[*next] = took;
            *next = (*next + 1) % ANSWERS;
        }
    }

    fn failed(&mut self, now: Instant) {
        self.calm_until = now + CALM;
    }
}

fn size(bytes: u64) -> usize {
    SIZES.partition_point(|largest| *largest < bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Instant {
        Instant::default() + Duration::from_millis(ms)
    }

    /// A `Pace` with latency samples from 30 to 93 ms.
    fn known() -> Pace {
        let mut pace = Pace::default();
        for ms in 30..94 {
            assert!(pace.begin(4096, at(0)).is_none() || ms >= 50);
            pace.answered(4096, ms * MS);
        }
        pace
    }

    #[test]
    fn a_request_is_late_when_it_takes_longer_than_95_of_100_like_it() {
        let mut pace = known();
        assert_eq!(pace.begin(4096, at(0)), Some(90 * MS));
        // Larger size classes have no samples.
        assert_eq!(pace.begin(1 << 20, at(0)), None);
        // Old samples are replaced, and the delay has a floor.
        (0..ANSWERS).for_each(|_| pace.answered(4096, MS));
        assert_eq!(pace.begin(4096, at(0)), Some(WAIT_MIN));
    }

    #[test]
    fn one_request_in_twenty_is_asked_twice_at_most() {
        let mut pace = Pace::default();
        let mut seconds = 0;
        for requests in 1..=10_000 {
            pace.begin(4096, at(0));
            seconds += u32::from(pace.take(at(0)));
            assert!(seconds * SHARE <= requests);
        }
        assert_eq!(seconds, 500);
        // The burst is capped.
        for _ in 0..10_000 {
            pace.begin(4096, at(0));
        }
        let burst = (0..100).filter(|_| pace.take(at(0))).count();
        assert_eq!(burst, 8);
    }

    #[test]
    fn a_store_that_fails_is_not_asked_twice() {
        let mut pace = known();
        pace.failed(at(1000));
        assert_eq!(pace.begin(4096, at(1001)), None);
        assert!(!pace.take(at(10_999)));
        assert!(pace.begin(4096, at(11_000)).is_some() && pace.take(at(11_000)));
    }
}
