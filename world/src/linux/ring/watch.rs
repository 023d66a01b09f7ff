//! A persistent wait for incoming data on a socket (multishot poll, Linux 5.13).
//!
//! A one-shot poll has to leave and rejoin the socket's wait queue. The sender still holds that queue's lock while it
//! wakes the reader's CPU, so the reader wakes up only to wait for the lock. In a VM whose host preempts the sender's
//! vCPU at that moment, the wait lasts milliseconds (`docs/internals/data-path.md`).
//!
//! The poll is edge-triggered, so a socket counts as readable until a read returns `EAGAIN`.

use std::cell::Cell;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::{opcode, types};
use rustix::event::PollFlags;
use rustix::io::Errno;

use super::{Held, Ring, Waiter, slot_name};

/// A multishot poll on one socket. It keeps the socket open until it is passed to [`Ring::unwatch`].
#[derive(Debug)]
pub(crate) struct Watch {
    index: usize,
    news: Rc<News>,
}

/// The state that the ring shares with a watch.
#[derive(Default)]
pub(super) struct News {
    is_readable: Cell<bool>,
    /// The final completion. The kernel may end the poll at any time, for example when the completion queue overflows.
    end: Cell<Option<Result<(), Errno>>>,
    waker: Cell<Option<Waker>>,
}

impl News {
    /// Records a completion, and returns the waiting task's waker.
    pub(super) fn tell(&self, result: i32, is_last: bool) -> Option<Waker> {
        self.is_readable.set(true);
        if is_last {
            self.end.set(Some(super::outcome(result).map(|_events| ())));
        }
        self.waker.take()
    }
}

impl std::fmt::Debug for News {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("News")
            .field("is_readable", &self.is_readable)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl Watch {
    /// Records that a read returned `EAGAIN`.
    pub(crate) fn drained(&self) {
        self.news.is_readable.set(false);
    }

    /// Ready if data may have arrived since the last `drained`. `Some` means that the watch has ended and must be
    /// replaced.
    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<Option<Result<(), Errno>>> {
        let end = self.news.end.get();
        if end.is_some() || self.news.is_readable.get() {
            return Poll::Ready(end);
        }
        let known = self.news.waker.take().filter(|it| it.will_wake(cx.waker()));
        let waker = known.unwrap_or_else(|| cx.waker().clone());
        self.news.waker.set(Some(waker));
        Poll::Pending
    }
}

impl Ring {
    /// Starts watching a socket at the next submission. Data that is already buffered triggers the watch, and so does
    /// EOF.
    pub(crate) fn watch(&self, fd: &Rc<OwnedFd>) -> Result<Watch, Errno> {
        let events = u32::from(PollFlags::IN.bits());
        let entry = opcode::PollAdd::new(types::Fd(fd.as_raw_fd()), events).multi(true);
        let news = Rc::default();
        let waiter = Waiter::Watching(Rc::clone(&news));
        let index = self.queue(entry.build(), Held::of(fd), waiter)?;
        Ok(Watch { index, news })
    }

    /// Cancels the watch at the next submission.
    pub(crate) fn unwatch(&self, Watch { index, news }: Watch) {
        // After the final completion, the slot may belong to another operation.
        if news.end.get().is_none() {
            self.inner.borrow_mut().cancel(slot_name(index));
        }
    }
}
