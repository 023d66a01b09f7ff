//! Ensures that a volume's writes are appended in arrival order.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// Writers woken when one leaves the queue. Waking several lets them share a disk write; waking all would cause a
/// quadratic number of polls.
const WOKEN_MAX: usize = 8;

/// The queue of writers that have not appended yet.
#[derive(Debug, Default)]
pub(crate) struct WriteOrder {
    /// Sorted by ticket number, with a waker for each waiting writer.
    line: RefCell<VecDeque<(u64, Option<Waker>)>>,
    next: Cell<u64>,
}

/// A position in the queue, released on drop.
#[derive(Debug)]
pub(crate) struct WritePermit {
    of: Rc<WriteOrder>,
    number: u64,
}

impl WriteOrder {
    /// Joins the end of the queue.
    pub(crate) fn take(self: &Rc<Self>) -> WritePermit {
        let number = self.next.replace(self.next.get() + 1);
        self.line.borrow_mut().push_back((number, None));
        WritePermit {
            of: Rc::clone(self),
            number,
        }
    }
}

impl WritePermit {
    fn place(&self) -> usize {
        let line = self.of.line.borrow();
        line.partition_point(|(number, _)| *number < self.number)
    }

    /// Waits until this writer is first. Returns whether it had to wait.
    pub(crate) async fn waits(&self) -> bool {
        let mut has_waited = false;
        poll_fn(|cx| match self.place() {
            0 => Poll::Ready(has_waited),
            place => {
                has_waited = true;
                self.of.line.borrow_mut()[place].1 = Some(cx.waker().clone());
                Poll::Pending
            }
        })
        .await
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        let place = self.place();
        let mut line = self.of.line.borrow_mut();
        line.remove(place);
        // Safe while borrowed: waking only schedules the task.
        let next = line.iter_mut().take(WOKEN_MAX);
        next.filter_map(|(_, waker)| waker.take())
            .for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Wake};

    use futures_util::FutureExt as _;

    use super::*;

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn one_who_leaves_the_middle_of_the_line_lets_nobody_pass_the_first() {
        let turns = Rc::new(WriteOrder::default());
        let [first, middle, last] = [(); 3].map(|()| turns.take());
        assert_eq!(first.waits().now_or_never(), Some(false));
        let mut waiting = pin!(last.waits());
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut poll = || waiting.as_mut().poll(&mut Context::from_waker(&waker));
        for (gone, count) in [(middle, 1), (first, 2)] {
            assert!(poll().is_pending());
            drop(gone);
            assert_eq!(wakes.0.load(Ordering::Relaxed), count);
        }
        assert_eq!(poll(), Poll::Ready(true));
    }

    #[test]
    fn of_a_long_line_only_the_next_few_are_woken() {
        let (turns, wakes) = (Rc::new(WriteOrder::default()), Arc::new(Wakes::default()));
        let waker = Waker::from(Arc::clone(&wakes));
        let first = turns.take();
        let rest: Vec<WritePermit> = (0..1000).map(|_| turns.take()).collect();
        for turn in &rest {
            let polled = pin!(turn.waits()).poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
        }
        drop(first);
        assert_eq!(wakes.0.load(Ordering::Relaxed), WOKEN_MAX);
    }
}
