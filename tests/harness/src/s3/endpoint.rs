//! The steps that every request goes through: counting, tracing, latency, rate limits and injected faults.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the endpoint runs on its own threads, in real time"
)]

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use s3s::{S3Result, s3_error};

use super::objects::Objects;
use super::profile::{Access, cloud_latency};
use super::throttle::Throttle;
use super::trace::Trace;
use super::{Counts, Faults};

#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub(super) faults: Arc<Faults>,
    pub(super) counts: Arc<Counts>,
    /// The lock makes a condition and its write one step.
    objects: Arc<Mutex<Objects>>,
    throttle: Arc<Mutex<Throttle>>,
    trace: Arc<Mutex<Trace>>,
    started: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Get,
    Head,
    List,
    Put,
    Delete,
}

impl Endpoint {
    pub(super) fn new(objects: Objects) -> Self {
        Self {
            faults: Arc::default(),
            counts: Arc::default(),
            objects: Arc::new(Mutex::new(objects)),
            throttle: Arc::default(),
            trace: Arc::default(),
            started: Instant::now(),
        }
    }

    pub(super) fn trace(&self) -> MutexGuard<'_, Trace> {
        lock(&self.trace)
    }

    /// The effect comes halfway through the latency, so other clients see a write before its writer learns the outcome.
    pub(super) async fn perform<T>(
        &self,
        operation: Operation,
        key: &str,
        effect: impl FnOnce(&mut Objects) -> S3Result<T>,
    ) -> S3Result<T> {
        let (method, counter, access) = match operation {
            Operation::Get => ("GET", &self.counts.get, Access::Read),
            Operation::Head => ("HEAD", &self.counts.head, Access::Read),
            Operation::List => ("LIST", &self.counts.list, Access::Read),
            Operation::Put => ("PUT", &self.counts.put, Access::Write),
            Operation::Delete => ("DELETE", &self.counts.delete, Access::Write),
        };
        counter.fetch_add(1, SeqCst);
        let number = self.faults.requests.fetch_add(1, SeqCst) + 1;
        let span = self.trace().begin(method, key);
        let one_way = match self.faults.cloud.load(SeqCst) {
            true => cloud_latency(access, number) / 2,
            false => Duration::ZERO,
        };
        let effect_at =
            Instant::now() + one_way + Duration::from_millis(self.faults.delay_ms.load(SeqCst));
        wait_until(effect_at).await;
        let outcome = self.admit(number, access, key).and_then(|()| {
            let output = effect(&mut lock(&self.objects))?;
            self.lose_response(number, access).map(|()| output)
        });
        wait_until(effect_at + one_way).await;
        if let Some(span) = span {
            self.trace().end(span);
        }
        outcome
    }

    fn admit(&self, number: u64, access: Access, key: &str) -> S3Result<()> {
        if self.faults.outage.load(SeqCst) {
            return Err(s3_error!(ServiceUnavailable, "injected outage"));
        }
        if is_nth(number, &self.faults.before_every) {
            return Err(s3_error!(SlowDown, "injected before the effect"));
        }
        let (mut throttle, now) = (lock(&self.throttle), self.started.elapsed());
        let rate_max = self.faults.requests_per_second.load(SeqCst);
        let limits_key = access == Access::Write && self.faults.one_write_per_second.load(SeqCst);
        let status = if rate_max > 0 && !throttle.admit_request(now, rate_max) {
            StatusCode::SERVICE_UNAVAILABLE
        } else if limits_key && !throttle.admit_write(now, key) {
            StatusCode::TOO_MANY_REQUESTS
        } else {
            return Ok(());
        };
        self.counts.throttled.fetch_add(1, SeqCst);
        let mut error = s3_error!(SlowDown, "the request rate is over the limit");
        error.set_status_code(status);
        Err(error)
    }

    fn lose_response(&self, number: u64, access: Access) -> S3Result<()> {
        let take_one = |left: &AtomicU64| {
            left.try_update(SeqCst, SeqCst, |it| it.checked_sub(1))
                .is_ok()
        };
        if is_nth(number, &self.faults.after_every)
            || access == Access::Write && take_one(&self.faults.lost_answers)
        {
            return Err(s3_error!(InternalError, "injected after the effect"));
        }
        Ok(())
    }
}

fn is_nth(number: u64, every: &AtomicU64) -> bool {
    let every = every.load(SeqCst);
    every > 0 && number.is_multiple_of(every)
}

/// Even an empty sleep lasts until the timer's next tick.
async fn wait_until(deadline: Instant) {
    if deadline > Instant::now() {
        tokio::time::sleep_until(deadline.into()).await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no request panics")
}
