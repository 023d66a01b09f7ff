//! A connection's in-flight requests. Like `FuturesUnordered`, but reuses slots instead of allocating per future.
//!
//! Each future is polled when added, and afterwards in wake order. Writes take effect in that order. A future that
//! wakes itself yields to other tasks.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crossbeam_queue::SegQueue;
use futures_util::task::AtomicWaker;

/// Futures of one kind, polled by one task.
pub(super) struct InFlight<F> {
    slots: Vec<Slot<F>>,
    /// Free slots, reused LIFO for CPU cache locality.
    vacant: Vec<usize>,
    woken: Arc<Woken>,
    /// Futures that woke themselves and wait for [`InFlight::resume`].
    yielded: VecDeque<Name>,
    /// Number of futures added so far.
    begun: u64,
}

struct Slot<F> {
    future: Pin<Box<Option<F>>>,
    waker: Arc<SlotWaker>,
    has_yielded: bool,
}

#[derive(Default)]
struct Woken {
    /// Holds each future at most once.
    queue: SegQueue<Name>,
    task: AtomicWaker,
}

/// Identifies a future, so that a stale wake for a reused slot cannot move its new future ahead of older ones.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Name {
    slot: usize,
    number: u64,
}

struct SlotWaker {
    name: Name,
    is_queued: AtomicBool,
    woken: Arc<Woken>,
}

impl SlotWaker {
    fn new(name: Name, woken: &Arc<Woken>) -> Arc<Self> {
        Arc::new(Self {
            name,
            is_queued: AtomicBool::new(false),
            woken: Arc::clone(woken),
        })
    }
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.queue.push(self.name);
            self.woken.task.wake();
        }
    }
}

impl<F: Future> InFlight<F> {
    pub(super) fn new() -> Self {
        Self {
            slots: Vec::new(),
            vacant: Vec::new(),
            woken: Arc::default(),
            yielded: VecDeque::new(),
            begun: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.vacant.len() == self.slots.len()
    }

    /// Number of allocated slots.
    pub(super) fn capacity(&self) -> usize {
        self.slots.len()
    }

    /// Frees all slots if nothing is in flight.
    pub(super) fn shrink(&mut self) {
        if self.is_empty() {
            (self.slots, self.vacant) = (Vec::new(), Vec::new());
            self.yielded.shrink_to_fit();
        }
    }

    /// Polls the futures already woken, then the new one. Calls `done` for each that completes.
    pub(super) fn begin(&mut self, future: F, mut done: impl FnMut(F::Output)) {
        self.poll_woken(&mut done);
        self.begun += 1;
        let slot = self.vacant.pop().unwrap_or(self.slots.len());
        let name = Name {
            slot,
            number: self.begun,
        };
        if slot == self.slots.len() {
            self.slots.push(Slot {
                future: Box::pin(None),
                has_yielded: false,
                waker: SlotWaker::new(name, &self.woken),
            });
        }
        let slot = &mut self.slots[slot];
        match Arc::get_mut(&mut slot.waker) {
            Some(waker) => waker.name = name,
            None => slot.waker = SlotWaker::new(name, &self.woken),
        }
        slot.future.set(Some(future));
        if let Some(output) = self.poll(name) {
            done(output);
        }
    }

    /// Polls woken futures and registers the task for further wakes.
    pub(super) fn work(&mut self, cx: &Context<'_>, mut done: impl FnMut(F::Output)) {
        self.woken.task.register(cx.waker());
        self.poll_woken(&mut done);
        if !self.yielded.is_empty() {
            cx.waker().wake_by_ref();
        }
    }

    /// Requeues one future that yielded. Call after other tasks have run.
    pub(super) fn resume(&mut self) {
        if let Some(name) = self.yielded.pop_front() {
            self.woken.queue.push(name);
        }
    }

    fn poll_woken(&mut self, done: &mut impl FnMut(F::Output)) {
        for _ in 0..self.woken.queue.len() {
            if let Some(output) = self.woken.queue.pop().and_then(|name| self.poll(name)) {
                done(output);
            }
        }
    }

    fn poll(&mut self, name: Name) -> Option<F::Output> {
        let slot = self
            .slots
            .get_mut(name.slot)
            .filter(|slot| slot.waker.name == name)?;
        let future = slot.future.as_mut().as_pin_mut()?;
        if std::mem::take(&mut slot.has_yielded) {
            self.yielded.push_back(name);
            return None;
        }
        // Clear the flag first, so that a wake during the poll requeues the future.
        slot.waker.is_queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(&slot.waker));
        let Poll::Ready(output) = future.poll(&mut Context::from_waker(&waker)) else {
            slot.has_yielded = slot.waker.is_queued.load(Ordering::Acquire);
            return None;
        };
        slot.future.set(None);
        self.vacant.push(name.slot);
        Some(output)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::poll_fn;

    use super::*;

    /// Saves its waker on the first poll and completes on the second.
    fn waiting(number: u32, wakers: &RefCell<Vec<Waker>>) -> impl Future<Output = u32> {
        let mut has_waited = false;
        poll_fn(move |cx| {
            if std::mem::replace(&mut has_waited, true) {
                return Poll::Ready(number);
            }
            wakers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
    }

    #[test]
    fn those_that_give_way_go_on_one_in_each_turn_of_the_task() {
        let (mut flight, mut ended) = (InFlight::new(), 0);
        (0..3).for_each(|_| flight.begin(world::exec::yield_now(), |()| ended += 1));
        for turns in 0..=3 {
            flight.work(&Context::from_waker(Waker::noop()), |()| ended += 1);
            assert_eq!(ended, turns);
            flight.resume();
        }
    }

    #[test]
    fn they_go_on_in_the_order_of_their_own_wakes_and_before_a_new_one() {
        let (wakers, mut ended) = (RefCell::default(), Vec::new());
        let mut flight = InFlight::new();
        let wake =
            |number: usize| Waker::wake_by_ref(&RefCell::<Vec<Waker>>::borrow(&wakers)[number]);
        (0..3).for_each(|number| flight.begin(waiting(number, &wakers), |it| ended.push(it)));
        wake(0);
        flight.begin(waiting(3, &wakers), |it| ended.push(it));
        assert_eq!((&ended[..], flight.capacity()), (&[0][..], 3));
        flight.shrink();
        // The wake of future 0 is stale: future 3 now has its slot.
        [0, 2, 1, 2, 3].into_iter().for_each(wake);
        flight.work(&Context::from_waker(Waker::noop()), |it| ended.push(it));
        assert_eq!(ended, [0, 2, 1, 3]);
        flight.shrink();
        assert_eq!(flight.capacity(), 0);
    }
}
