//! Enforces an export's rate limits by delaying requests. Pure but for the wait.
//!
//! Uses the generic cell rate algorithm (ITU-T I.371, annex A). Each request costs time at the configured rate, and
//! starts once earlier requests are paid for, less the burst allowance. The average stays exact despite late timers,
//! and an idle limiter does no work.
//!
//! Requests start in arrival order, regardless of cost. If a client retries a queued write on another connection, the
//! original must not land after that client's later writes.
//!
//! Only the head of the queue has a start time, and it is charged when it starts. With charging on arrival, a client
//! that times out and retries would wait for its own cancelled requests and keep timing out.

use std::cell::Cell;
use std::time::Duration;

use world::sync::{Notify, Semaphore};
use world::{Instant, World};

use glidefs_volume::Limits;
use world::race::race;

/// Minimum delay, so that queued requests become due together and share a wake-up and a send.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// One export's rate limiter state.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    limits: Cell<Limits>,
    /// When all requests that have begun, and their bytes, are paid for.
    requests_paid: Cell<Instant>,
    bytes_paid: Cell<Instant>,
    /// A single permit, held by the head of the queue.
    queue: Semaphore,
    /// Wakes the head of the queue when the limits change or the export stops.
    changed: Notify,
}

impl RateLimiter {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits: Cell::new(limits),
            requests_paid: Cell::default(),
            bytes_paid: Cell::default(),
            queue: Semaphore::new(1),
            changed: Notify::new(),
        }
    }

    pub(crate) fn limits(&self) -> Limits {
        self.limits.get()
    }

    /// Changing the limits clears all debt and also affects queued requests.
    pub(crate) fn set(&self, limits: Limits, now: Instant) {
        if self.limits.replace(limits) != limits {
            self.requests_paid.set(now);
            self.bytes_paid.set(now);
            self.look_again();
        }
    }

    pub(crate) fn look_again(&self) {
        self.changed.notify_waiters();
    }

    /// Waits until a request of `bytes` may start or the export `is_over`. Returns the time waited.
    pub(crate) async fn admit<W: World>(
        &self,
        world: &W,
        bytes: u64,
        is_over: impl Fn() -> bool,
    ) -> Duration {
        if self.limits.get().is_none() && self.queue.available_permits() > 0 {
            return Duration::ZERO;
        }
        let came = world.now();
        let (_first, mut now) = match self.queue.try_acquire() {
            Ok(first) => (first, came),
            Err(_) => {
                let first = self.queue.acquire().await.expect("never closed");
                (first, world.now())
            }
        };
        while self.begins(came) > now && !is_over() {
            // Keep the minimum delay within the burst, so that a client with a shallow queue can catch up.
            let soonest = now + WAIT_MIN.min(self.burst() / 4);
            let due = world.sleep_until(self.begins(came).max(soonest));
            race(due, self.changed.notified()).await;
            now = world.now();
        }
        self.pay(self.begins(came), bytes);
        now - came
    }

    /// The start time of the next request, which arrived at `came`.
    fn begins(&self, came: Instant) -> Instant {
        let paid = self.requests_paid.get().max(self.bytes_paid.get()) - Instant::default();
        came.max(Instant::default() + paid.saturating_sub(self.burst()))
    }

    /// The maximum debt.
    fn burst(&self) -> Duration {
        Duration::from_millis(self.limits.get().burst_ms)
    }

    /// Charges from the scheduled start, not from when the timer fired.
    fn pay(&self, begins: Instant, bytes: u64) {
        let limits = self.limits.get();
        for (paid, cost) in [
            (&self.requests_paid, cost(1, limits.iops_max)),
            (&self.bytes_paid, cost(bytes, limits.bytes_per_s_max)),
        ] {
            paid.set(paid.get().max(begins) + cost);
        }
    }
}

/// The time that `amount` takes at the given rate. A rate of 0 means unlimited.
fn cost(amount: u64, per_second_max: u64) -> Duration {
    let nanos = u128::from(amount) * 1_000_000_000;
    let nanos = nanos.checked_div(u128::from(per_second_max)).unwrap_or(0);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use futures_util::future::{join, join_all};
    use world::sim::{Sim, SimConfig, SimWorld};

    use super::*;
    use world::race::First;

    const SECOND: u64 = 1_000_000_000;

    fn rate_limiter(iops_max: u64, bytes_per_s_max: u64, burst_ms: u64) -> RateLimiter {
        RateLimiter::new(Limits {
            iops_max,
            bytes_per_s_max,
            burst_ms,
        })
    }

    fn simulate<F: Future<Output = ()> + 'static>(scenario: impl FnOnce(SimWorld) -> F) {
        let sim = Sim::new(1, SimConfig::default());
        let ended = sim.block_on(sim.host("a"), scenario);
        ended.expect("no deadlock").expect("lives");
    }

    /// Submits concurrent 1 MiB requests, each of which yields its wait time.
    fn queue(
        rate_limiter: &RateLimiter,
        world: &SimWorld,
        count: usize,
    ) -> impl Future<Output = Vec<Duration>> {
        join_all((0..count).map(|_| rate_limiter.admit(world, 1 << 20, || false)))
    }

    /// Counts the requests that a saturating client starts within `nanos`.
    fn begun(rate_limiter: &RateLimiter, from: u64, nanos: u64, bytes: u64) -> u64 {
        let mut now = Instant::from_nanos(from);
        let mut count = 0;
        loop {
            now = rate_limiter.begins(now);
            if now.as_nanos() >= from + nanos {
                return count;
            }
            rate_limiter.pay(now, bytes);
            count += 1;
        }
    }

    #[test]
    fn a_busy_export_has_its_rate_and_one_burst() {
        // 5000 per second, plus a 100 ms burst.
        assert_eq!(
            begun(&rate_limiter(5000, 0, 100), SECOND, 10 * SECOND, 4096),
            50_500
        );
        // 100 requests of 1 MiB.
        assert_eq!(
            begun(&rate_limiter(0, 10 << 20, 0), SECOND, 10 * SECOND, 1 << 20),
            100
        );
        // The stricter limit applies.
        assert_eq!(
            begun(&rate_limiter(50, 10 << 20, 0), SECOND, 10 * SECOND, 1 << 20),
            100
        );
        assert_eq!(
            begun(&rate_limiter(5, 10 << 20, 0), SECOND, 10 * SECOND, 1 << 20),
            50
        );
    }

    #[test]
    fn an_idle_hour_saves_no_more_than_the_burst() {
        let rate_limiter = rate_limiter(1000, 0, 100);
        begun(&rate_limiter, SECOND, SECOND, 4096);
        assert_eq!(begun(&rate_limiter, 3600 * SECOND, SECOND, 4096), 1100);
    }

    #[test]
    fn what_one_limit_has_held_up_saves_nothing_of_the_other() {
        let rate_limiter = rate_limiter(100, 10 << 20, 100);
        // All arrive at once: the small requests take two seconds, then the large ones take two more.
        let begin = |bytes| {
            let begins = rate_limiter.begins(Instant::default());
            rate_limiter.pay(begins, bytes);
            begins.as_nanos()
        };
        let small = (0..200).map(|_| begin(4096)).max().expect("some");
        let long = (0..20).map(|_| begin(1 << 20)).max().expect("some");
        assert!(long - small > SECOND * 17 / 10, "{small} {long}");
    }

    #[test]
    fn requests_fall_due_together_and_one_at_a_time_has_its_rate_all_the_same() {
        simulate(|world| async move {
            let mut waited = queue(&rate_limiter(20_000, 0, 4), &world, 2080).await;
            waited.dedup();
            assert!(waited.len() <= 101, "{} wake-ups in 100 ms", waited.len());
            for burst_ms in [1, 100] {
                let (rate_limiter, began) = (rate_limiter(20_000, 0, burst_ms), world.now());
                for _ in 0..20 * (1000 + burst_ms) {
                    rate_limiter.admit(&world, 0, || false).await;
                }
                let took = world.now().since(began);
                assert!((999..=1001).contains(&took.as_millis()), "{took:?}");
            }
        });
    }

    /// A closed connection's requests stay queued briefly, so their retries queue after them.
    #[test]
    fn a_client_that_gives_up_owes_nothing_for_what_never_began() {
        simulate(|world| async move {
            let rate_limiter = rate_limiter(0, 1 << 20, 0);
            let mut given_up = Box::pin(queue(&rate_limiter, &world, 64));
            race(&mut given_up, world.sleep(Duration::from_secs(30))).await;
            let mut again = Box::pin(queue(&rate_limiter, &world, 5));
            race(&mut again, world.sleep(Duration::from_secs(1))).await;
            drop(given_up);
            let waited = again.await;
            assert!(waited[4] <= Duration::from_secs(7), "{waited:?}");
        });
    }

    #[test]
    fn nobody_overtakes_who_waits_though_others_give_up_or_the_limits_go() {
        for is_lifted in [false, true] {
            simulate(|world| async move {
                let rate_limiter = rate_limiter(0, 1 << 20, 0);
                let mut given_up = Box::pin(queue(&rate_limiter, &world, 20));
                race(&mut given_up, world.sleep(Duration::from_secs(1))).await;
                let mut older = Box::pin(queue(&rate_limiter, &world, 1));
                race(&mut older, world.sleep(Duration::from_secs(1))).await;
                drop(given_up);
                if is_lifted {
                    rate_limiter.set(Limits::default(), world.now());
                }
                let trim = rate_limiter.admit(&world, 0, || false);
                assert!(matches!(race(trim, older).await, First::Right(_)));
            });
        }
    }

    #[test]
    fn other_limits_hold_for_who_waits_and_his_wait_is_no_credit() {
        simulate(|world| async move {
            let (rate_limiter, slower) = (
                rate_limiter(0, 1 << 20, 0),
                rate_limiter(0, 1 << 19, 0).limits(),
            );
            let change = async {
                world.sleep(Duration::from_millis(9500)).await;
                rate_limiter.set(slower, world.now());
            };
            let (waited, ()) = join(queue(&rate_limiter, &world, 20), change).await;
            let seconds = [9, 10, 19].map(|at| waited[at].as_secs_f64());
            let off = seconds.iter().zip([9.0, 9.5, 27.5]);
            let mut off = off.map(|(found, wanted)| (found - wanted).abs());
            assert!(off.all(|off| off < 0.1), "{seconds:?}");
        });
    }

    #[test]
    fn nobody_waits_for_an_export_that_is_over_whenever_he_comes() {
        simulate(|world| async move {
            let (rate_limiter, is_over) = (rate_limiter(1, 0, 0), Cell::new(false));
            let some = || join_all((0..9).map(|_| rate_limiter.admit(&world, 0, || is_over.get())));
            let end = async {
                world.sleep(Duration::from_secs(1)).await;
                is_over.set(true);
                rate_limiter.look_again();
                some().await
            };
            let (before, behind) = join(some(), end).await;
            let longest = before.iter().chain(&behind).max();
            assert!(longest < Some(&Duration::from_secs(2)), "{longest:?}");
        });
    }
}
