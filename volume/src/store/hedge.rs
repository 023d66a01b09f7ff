//! Asking a second time for what takes long: of many requests a few are slow, and the same request is fast a moment later.
//!
//! Promises: only objects that never change are asked for so, and the first good answer counts; at most one request in
//! [`SHARE`] is a second one; none is made before a request has taken longer than 95 of 100 like it, nor while the store fails or
//! asks to be left alone, when more requests are the last thing that it needs.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use world::store::Part;
use world::{Instant, Object, Store, StoreError, StoreErrorKind, World};

use super::metered::Metered;

/// Requests for each that may be made a second time.
const SHARE: u32 = 20;
/// How many second requests may be saved up.
const SAVED_MAX: u32 = 8;
/// A request that has taken less is not late, however fast the others are.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// After a request that the store failed.
const CALM: Duration = Duration::from_secs(10);
/// Bytes up to which answers are compared with each other; larger ones are of one more size.
const SIZES: [u64; 4] = [16 << 10, 160 << 10, 640 << 10, 1280 << 10];
/// Answers of each size that are remembered, and how many it takes to know what is late.
const ANSWERS: usize = 64;
const ANSWERS_MIN: usize = 20;

/// How fast the store answers, and what that allows.
#[derive(Debug, Default)]
pub(crate) struct Hedge {
    pace: RefCell<Pace>,
}

impl Hedge {
    /// Gets a part of so many bytes of an object that never changes.
    pub(crate) async fn get<W: World>(
        &self,
        world: &W,
        store: &Metered<W>,
        key: &str,
        (part, bytes): (Part, u64),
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

/// The answer that comes first, but for a failure: then the other one. And whether it is the second's.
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

/// Another request may do better.
fn is_failure(error: &StoreError) -> bool {
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}

/// Decides from answers and times alone.
#[derive(Debug, Default)]
struct Pace {
    /// The last answers by size: how long each took.
    answers: [Vec<Duration>; SIZES.len() + 1],
    /// Where the next one of each size goes.
    next: [usize; SIZES.len() + 1],
    /// [`SHARE`] of them are one second request.
    saved: u32,
    calm_until: Instant,
}

impl Pace {
    /// A request begins: after how long it is late, if that is known and anything could be done about it.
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

    /// A request is late: whether a second one may be made.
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

    /// A pace that knows a store of 30 to 93 ms.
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
        // Nothing is known of larger ones.
        assert_eq!(pace.begin(1 << 20, at(0)), None);
        // What is old is forgotten, and there is a bound below.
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
        // Saved up within a bound.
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
