//! A wait for what comes in at a socket, which stands from one arrival to the next (a multishot poll, Linux 5.13).
//!
//! A poll that ends with its answer has to leave the socket's wait queue and enter it again. The sender still holds the lock of that
//! queue while it has the reader's core woken, so the reader wakes up to wait for it; in a virtual machine whose host takes the
//! sender's core just then, for milliseconds (`docs/internals/data-path.md`).
//!
//! Only arrivals are told, and not that something is there. So a socket counts as readable until a read has found nothing.

use std::cell::Cell;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use io_uring::{opcode, types};
use rustix::event::PollFlags;
use rustix::io::Errno;

use super::{Held, Ring, Waiter, slot_name};

/// Of one socket. It keeps that open until it is given to [`Ring::unwatch`].
#[derive(Debug)]
pub(crate) struct Watch {
    index: usize,
    news: Rc<News>,
}

/// What the ring tells a watch.
#[derive(Default)]
pub(super) struct News {
    is_readable: Cell<bool>,
    /// The last answer: the kernel ends a poll when it likes, as when its answers find no room.
    end: Cell<Option<Result<(), Errno>>>,
    waker: Cell<Option<Waker>>,
}

impl News {
    /// The kernel has answered. Returns who waits for that.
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
    /// A read has found nothing.
    pub(crate) fn drained(&self) {
        self.news.is_readable.set(false);
    }

    /// Ready if something may have come since then. With `Some` the watch is over, and the next wait needs another.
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
    /// Begins to watch a socket, with the next turn. What is there by then counts as an arrival, and so does its end.
    pub(crate) fn watch(&self, fd: &Rc<OwnedFd>) -> Result<Watch, Errno> {
        let events = u32::from(PollFlags::IN.bits());
        let entry = opcode::PollAdd::new(types::Fd(fd.as_raw_fd()), events).multi(true);
        let news = Rc::default();
        let waiter = Waiter::Watching(Rc::clone(&news));
        let index = self.queue(entry.build(), Held::of(fd), waiter)?;
        Ok(Watch { index, news })
    }

    /// Ends it, with the next turn.
    pub(crate) fn unwatch(&self, Watch { index, news }: Watch) {
        // Behind its last answer the slot may be another operation's.
        if news.end.get().is_none() {
            self.inner.borrow_mut().cancel(slot_name(index));
        }
    }
}
