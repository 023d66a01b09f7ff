//! Limits the bytes and requests that a shard's segment uploads have in flight.
//!
//! Each upload holds its segment in memory until the store responds. [`window`] sizes the budget, and [`queue`] shares
//! it between exports.

mod queue;
mod window;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use world::sync::Notify;

pub(crate) use queue::Priority;
use queue::{FairQueue, Ticket};
use window::{LATE, Window};

/// Uploads in flight. The store client allows twice as many PUTs, which leaves room for the roots.
const REQUESTS_MAX: usize = 256;

/// An upload costs at least this fraction of a full segment, so that a smaller budget also means fewer requests.
const UPLOADS_PER_SEGMENT_MAX: u64 = 64;

/// The latency of an upload below this fraction of a full segment says nothing about bandwidth.
const MEASURED_SHARE: u64 = 16;

#[derive(Debug)]
pub(crate) struct UploadLimiter {
    segment_bytes: u64,
    state: RefCell<State>,
}

#[derive(Debug)]
struct State {
    window: Window,
    queue: FairQueue<Rc<Notify>>,
    bytes: u64,
    requests: usize,
}

/// One upload's place in the queue, and then its part of the budget. Dropping it releases either.
#[derive(Debug)]
pub(crate) struct UploadPermit<'a> {
    limiter: &'a UploadLimiter,
    ticket: Ticket,
    /// The window's round in which the upload started. `None` while it waits.
    round: Option<u64>,
}

impl UploadLimiter {
    /// The budget starts at `min` full segments (at least one) and never exceeds `max`.
    pub(crate) fn new(min: usize, max: usize, segment_bytes: u64) -> Self {
        let state = State {
            window: Window::new(min, max),
            queue: FairQueue::default(),
            bytes: 0,
            requests: 0,
        };
        Self {
            segment_bytes,
            state: RefCell::new(state),
        }
    }

    /// Waits until an upload of `bytes` may start. Cancel-safe.
    pub(crate) async fn acquire(&self, bytes: u64, priority: Priority) -> UploadPermit<'_> {
        let cost = bytes.max(self.segment_bytes / UPLOADS_PER_SEGMENT_MAX);
        let woken = Rc::new(Notify::new());
        let ticket = self
            .state
            .borrow_mut()
            .queue
            .push(priority, cost, Rc::clone(&woken));
        let mut permit = UploadPermit {
            limiter: self,
            ticket,
            round: None,
        };
        while self.wake_next() != Some(ticket) {
            woken.notified().await;
        }
        {
            let mut state = self.state.borrow_mut();
            state.queue.charge(ticket);
            state.queue.remove(ticket);
            state.bytes += cost;
            state.requests += 1;
            permit.round = Some(state.window.round.number);
        }
        self.wake_next();
        permit
    }

    /// Wakes and returns the first upload in the queue, if it fits.
    fn wake_next(&self) -> Option<Ticket> {
        let state = &mut *self.state.borrow_mut();
        // No full segment fits into the extra half, so a bulk upload leaves room for small ones.
        let budget = state.window.limit as u64 * self.segment_bytes + self.segment_bytes / 2;
        let (ticket, woken) = state.queue.next(budget)?;
        // A joined segment may exceed the whole budget, and then goes alone.
        let is_full = state.requests > 0 && state.bytes + ticket.cost > budget;
        state.window.round.was_full |= is_full;
        (!is_full && state.requests < REQUESTS_MAX).then(|| {
            woken.notify_one();
            *ticket
        })
    }
}

impl UploadPermit<'_> {
    /// Reports how long the upload took, and releases the permit.
    pub(crate) fn finish<T, E>(self, result: &Result<T, E>, took: Duration) {
        let is_sample =
            result.is_ok() && self.ticket.cost >= self.limiter.segment_bytes / MEASURED_SHARE;
        if let Some(round) = self.round.filter(|_| is_sample || took >= LATE) {
            self.limiter.state.borrow_mut().window.record(round, took);
        }
    }
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.limiter.state.borrow_mut();
        state.queue.remove(self.ticket);
        if self.round.is_some() {
            state.bytes -= self.ticket.cost;
            state.requests -= 1;
        }
        drop(state);
        self.limiter.wake_next();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const SEGMENT: u64 = 4 << 20;

    fn take_all(limiter: &UploadLimiter, bytes: u64) -> Vec<UploadPermit<'_>> {
        std::iter::from_fn(|| limiter.acquire(bytes, Priority::Background).now_or_never()).collect()
    }

    #[test]
    fn large_uploads_are_limited_by_bytes_and_small_ones_by_count() {
        let limiter = UploadLimiter::new(4, 16, SEGMENT);
        assert_eq!(take_all(&limiter, 4096).len(), REQUESTS_MAX);
        let bulk = take_all(&limiter, SEGMENT);
        assert_eq!((bulk.len(), take_all(&limiter, 4096).len()), (4, 32));
    }

    #[test]
    fn timeouts_of_small_uploads_lower_their_number() {
        let limiter = UploadLimiter::new(4, 16, SEGMENT);
        for permit in take_all(&limiter, 4096) {
            permit.finish(&Err::<(), ()>(()), LATE);
        }
        assert_eq!(take_all(&limiter, 4096).len(), 160);
    }
}
