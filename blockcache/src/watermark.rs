//! A monotonic counter on which tasks can wait for a target value.

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::task::{Poll, Waker};

/// A single-threaded watermark. Advancing it wakes the waiters whose target is reached.
#[derive(Default)]
pub(crate) struct Watermark {
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    value: u64,
    /// The value will never advance again.
    broken: bool,
    waiters: Vec<(u64, Waker)>,
}

/// The watermark will not advance any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Broken;

impl Watermark {
    pub(crate) fn value(&self) -> u64 {
        self.state.borrow().value
    }

    /// Raises the value and wakes the waiters that it satisfies. Does nothing after [`Self::break_off`], so that the
    /// last acknowledged batch recorded at a stop stays the last.
    pub(crate) fn advance(&self, to: u64) {
        let mut state = self.state.borrow_mut();
        if state.broken {
            return;
        }
        let value = state.value.max(to);
        state.value = value;
        // Safe while borrowed: waking only schedules the task.
        let due = state.waiters.extract_if(.., |(target, _)| *target <= value);
        due.for_each(|(_, waker)| waker.wake());
    }

    /// Freezes the value permanently and wakes all waiters.
    pub(crate) fn break_off(&self) {
        let waiters = {
            let mut state = self.state.borrow_mut();
            state.broken = true;
            std::mem::take(&mut state.waiters)
        };
        waiters.into_iter().for_each(|(_, waker)| waker.wake());
    }

    /// Waits until the value is at least `target`.
    pub(crate) async fn reached(&self, target: u64) -> Result<(), Broken> {
        poll_fn(|cx| {
            let mut state = self.state.borrow_mut();
            if state.value >= target {
                return Poll::Ready(Ok(()));
            }
            if state.broken {
                return Poll::Ready(Err(Broken));
            }
            state.waiters.push((target, cx.waker().clone()));
            Poll::Pending
        })
        .await
    }
}

impl fmt::Debug for Watermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Watermark({})", self.value())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A write that reaches the kernel after the log stopped is not recorded as acknowledged. If it were acknowledged
    /// anyway, its loss would look like a torn tail.
    #[test]
    fn nothing_is_reached_after_the_break() {
        let mark = Watermark::default();
        mark.advance(3);
        mark.break_off();
        mark.advance(5);
        assert_eq!(mark.value(), 3);
        let mut cx = std::task::Context::from_waker(Waker::noop());
        let mut late = std::pin::pin!(mark.reached(5));
        assert_eq!(late.as_mut().poll(&mut cx), Poll::Ready(Err(Broken)));
    }
}
