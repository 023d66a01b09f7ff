//! One `io_uring` per shard thread, with a future for each operation.
//!
//! Guarantees:
//! - An operation owns its file and buffer until the kernel completes it. Dropping its future cancels the operation,
//!   but the buffer is freed only on completion.
//! - Dropping the ring waits for all operations in flight.
//! - Operations are submitted in one batch per [`Ring::turn`], or earlier if the submission queue is full.
//!
//! Deliberately absent: registered files and buffers, linked operations and kernel-side polling.
#![expect(
    unsafe_code,
    reason = "the kernel works on memory behind the compiler's back; this is the only file that lets it"
)]

mod mapping;
mod watch;

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use io_uring::{IoUring, cqueue, opcode, squeue, types};
use rustix::event::{EventfdFlags, PollFlags};
use rustix::io::Errno;

use crate::sync::{OwnedSemaphorePermit, Semaphore};
use crate::{Buf, Loan};

pub(crate) use mapping::{Mapping, check_writeback};
pub(crate) use watch::Watch;

/// Size of the submission queue. More operations are submitted in several batches.
const SUBMISSIONS_MAX: u32 = 1024;
/// Size of the completion queue. The kernel buffers any overflow.
const COMPLETIONS_MAX: u32 = 4096;
/// Maximum disk reads in flight. Further readers wait. Polls are exempt, as each socket has at most three. So are
/// writes and syncs, which their callers limit and which must not queue behind reads.
const DISK_OPERATIONS_MAX: usize = 1024;
/// This many reads use a plain counter. Only the rest use the semaphore, which takes a lock for each.
const COUNTED_READS_MAX: usize = DISK_OPERATIONS_MAX / 2;
const QUEUED_READS_MAX: usize = DISK_OPERATIONS_MAX - COUNTED_READS_MAX;
/// The most that the kernel reads or writes in one call.
const TRANSFER_BYTES_MAX: usize = 0x7fff_f000;

/// The `user_data` of the completions that have no slot: cancel requests and the doorbell.
const CANCEL: u64 = u64::MAX;
const DOORBELL: u64 = u64::MAX - 1;

/// An eventfd with which other threads wake a shard that sleeps in the kernel.
#[derive(Debug)]
pub(crate) struct Doorbell {
    eventfd: OwnedFd,
    /// The shard is asleep or about to be. Saves a system call on each wake of a busy shard.
    asleep: AtomicBool,
}

impl Doorbell {
    pub(crate) fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self {
            eventfd: rustix::event::eventfd(0, flags)?,
            asleep: AtomicBool::new(false),
        })
    }

    /// Call this after queueing the work.
    pub(crate) fn ring(&self) {
        // Pairs with the fence in `announce_sleep`: either this load sees `asleep`, or the shard's final check sees the
        // work.
        fence(Ordering::SeqCst);
        if self.asleep.swap(false, Ordering::SeqCst) {
            // Fails only if the counter is full, and then a wakeup is already pending.
            let _woken = rustix::io::write(&self.eventfd, &1_u64.to_le_bytes());
        }
    }

    /// Call this before the shard's final check for work.
    pub(crate) fn announce_sleep(&self) {
        self.asleep.store(true, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    pub(crate) fn announce_awake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    fn reset(&self) {
        let mut count = [0; 8];
        // `EAGAIN` is harmless.
        let _count = rustix::io::read(&self.eventfd, &mut count);
    }
}

/// The resources that the kernel may access while an operation is in flight.
#[derive(Debug, Default)]
#[expect(
    dead_code,
    reason = "all but the buffer is only kept, and then dropped"
)]
struct Held {
    fd: Option<Rc<OwnedFd>>,
    buf: Buf,
    permit: Option<Permit>,
    loans: Vec<Loan>,
    /// These point into `buf` and `loans`.
    pieces: Vec<libc::iovec>,
    mapping: Option<Rc<Mapping>>,
}

impl Held {
    fn of(fd: &Rc<OwnedFd>) -> Self {
        Self::with(fd, Buf::default())
    }

    fn with(fd: &Rc<OwnedFd>, buf: Buf) -> Self {
        Self {
            fd: Some(Rc::clone(fd)),
            buf,
            ..Self::default()
        }
    }
}

/// A permit for one disk read.
#[derive(Debug)]
#[expect(dead_code, reason = "only kept, and then dropped")]
enum Permit {
    Counted(Rc<()>),
    Queued(OwnedSemaphorePermit),
}

/// Increments a counter until it is dropped.
struct Counted<'a>(&'a Cell<u32>);

impl<'a> Counted<'a> {
    fn new(count: &'a Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[derive(Debug)]
enum Slot {
    Vacant,
    InFlight {
        held: Held,
        waiter: Waiter,
    },
    /// Completed, but its future has not yet taken the result.
    Answered {
        held: Held,
        result: i32,
    },
}

#[derive(Debug)]
enum Waiter {
    /// The future exists but has not been polled yet.
    Unpolled,
    Polled(Waker),
    /// The future was dropped, so the result is discarded.
    Gone,
    /// A multishot operation.
    Watching(Rc<watch::News>),
}

/// The ring of one shard thread.
pub(crate) struct Ring {
    inner: RefCell<Inner>,
    /// The reference count tracks the reads in flight that bypass the semaphore.
    counted_reads: Rc<()>,
    queued_reads: Arc<Semaphore>,
    doorbell: Arc<Doorbell>,
    /// The number of `fdatasync` operations in flight.
    persists: Cell<u32>,
}

struct Inner {
    uring: IoUring,
    slots: Vec<Slot>,
    vacant: Vec<usize>,
    in_flight: usize,
    doorbell_armed: bool,
    /// The shard is shutting down, and new operations fail.
    closed: bool,
    /// Collected while `Inner` is borrowed, and woken or dropped afterwards.
    woken: Vec<Waker>,
    released: Vec<Held>,
}

impl Ring {
    pub(crate) fn new(doorbell: Arc<Doorbell>) -> io::Result<Self> {
        let uring = new_uring()?;
        // Multishot poll has no feature flag, but came in the same release as resource tagging. Without it, every
        // connection would fail at its first wait.
        if !uring.params().is_feature_resource_tagging() {
            let text = "multishot poll is not supported";
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
        let inner = Inner {
            uring,
            slots: Vec::new(),
            vacant: Vec::new(),
            in_flight: 0,
            doorbell_armed: false,
            closed: false,
            woken: Vec::new(),
            released: Vec::new(),
        };
        Ok(Self {
            inner: RefCell::new(inner),
            counted_reads: Rc::default(),
            queued_reads: Arc::new(Semaphore::new(QUEUED_READS_MAX)),
            doorbell,
            persists: Cell::new(0),
        })
    }

    /// Waits until a socket is ready for `events` or has failed, which its next system call reports. Returns false if
    /// it is neither: `io_uring` always reports a peer's half-close, even if `events` does not include it.
    pub(crate) async fn ready(&self, fd: &Rc<OwnedFd>, events: PollFlags) -> Result<bool, Errno> {
        let entry =
            opcode::PollAdd::new(types::Fd(fd.as_raw_fd()), u32::from(events.bits())).build();
        let found = self.start(entry, Held::of(fd))?.await.1?;
        let wanted = events | PollFlags::ERR | PollFlags::HUP;
        Ok(found & u32::from(wanted.bits()) != 0)
    }

    /// Reads into `buf[filled..]`, and returns the number of bytes read.
    pub(crate) async fn read(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        mut buf: Buf,
        filled: usize,
    ) -> (Buf, Result<usize, Errno>) {
        let permit = self.disk_permit().await;
        let target = &mut buf[filled..];
        let len = target.len().min(TRANSFER_BYTES_MAX);
        let Ok(len) = u32::try_from(len) else {
            unreachable!("TRANSFER_BYTES_MAX fits 32 bits")
        };
        let entry = opcode::Read::new(types::Fd(fd.as_raw_fd()), target.as_mut_ptr(), len)
            .offset(at)
            .build();
        let held = Held {
            permit,
            ..Held::with(fd, buf)
        };
        transferred(self.start(entry, held)).await
    }

    /// Writes `buf[range]`, and returns the number of bytes written.
    pub(crate) async fn write(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        buf: Buf,
        range: Range<usize>,
    ) -> (Buf, Result<usize, Errno>) {
        let source = &buf[range];
        let Ok(len) = u32::try_from(source.len().min(TRANSFER_BYTES_MAX)) else {
            unreachable!("TRANSFER_BYTES_MAX fits 32 bits")
        };
        let entry = opcode::Write::new(types::Fd(fd.as_raw_fd()), source.as_ptr(), len)
            .offset(at)
            .build();
        transferred(self.start(entry, Held::with(fd, buf))).await
    }

    /// Vectored write of `buf` with each [`Loan`] substituted. Returns the number of bytes written.
    pub(crate) async fn write_lent(
        &self,
        fd: &Rc<OwnedFd>,
        at: u64,
        buf: Buf,
        loans: &[Loan],
    ) -> (Buf, Result<usize, Errno>) {
        // Clone first, so that the iovecs point into the loans that the operation keeps alive.
        let loans = loans.to_vec();
        let pieces = buf.pieces(&loans).map(|piece| libc::iovec {
            iov_base: piece.as_ptr().cast_mut().cast(),
            iov_len: piece.len(),
        });
        let pieces: Vec<libc::iovec> = pieces.collect();
        let Ok(count) = u32::try_from(pieces.len()) else {
            return (buf, Err(Errno::INVAL));
        };
        let entry = opcode::Writev::new(types::Fd(fd.as_raw_fd()), pieces.as_ptr(), count)
            .offset(at)
            .build();
        let held = Held {
            loans,
            pieces,
            ..Held::with(fd, buf)
        };
        transferred(self.start(entry, held)).await
    }

    /// Sends as much of `buf` as possible without blocking, and returns the number of bytes sent.
    pub(crate) async fn send(&self, fd: &Rc<OwnedFd>, buf: Buf) -> (Buf, Result<usize, Errno>) {
        let Ok(len) = u32::try_from(buf.len()) else {
            return (buf, Err(Errno::MSGSIZE));
        };
        let entry = opcode::Send::new(types::Fd(fd.as_raw_fd()), buf.as_ptr(), len)
            .flags(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT)
            .build();
        transferred(self.start(entry, Held::with(fd, buf))).await
    }

    /// Makes all completed writes to the file durable.
    pub(crate) async fn fdatasync(&self, fd: &Rc<OwnedFd>) -> Result<(), Errno> {
        let entry = opcode::Fsync::new(types::Fd(fd.as_raw_fd()))
            .flags(types::FsyncFlags::DATASYNC)
            .build();
        let operation = self.start(entry, Held::of(fd))?;
        let _counted = Counted::new(&self.persists);
        let (_, result) = operation.await;
        result.map(|_zero| ())
    }

    /// Drops the clean pages of this range from the page cache.
    pub(crate) async fn drop_cached(
        &self,
        fd: &Rc<OwnedFd>,
        bytes: Range<u64>,
    ) -> Result<(), Errno> {
        let len = (bytes.end - bytes.start).cast_signed();
        let entry = opcode::Fadvise::new(types::Fd(fd.as_raw_fd()), len, libc::POSIX_FADV_DONTNEED)
            .offset(bytes.start)
            .build();
        self.start(entry, Held::of(fd))?.await.1.map(|_zero| ())
    }

    /// Whether a kernel worker is running an `fdatasync` for this ring. The worker starts on the submitter's CPU, so
    /// the shard must not spin there.
    pub(crate) fn is_persisting(&self) -> bool {
        self.persists.get() > 0
    }

    /// Whether disk reads are in flight.
    #[cfg(test)]
    fn is_reading(&self) -> bool {
        Rc::strong_count(&self.counted_reads) > 1
            || self.queued_reads.available_permits() < QUEUED_READS_MAX
    }

    async fn disk_permit(&self) -> Option<Permit> {
        if Rc::strong_count(&self.counted_reads) <= COUNTED_READS_MAX {
            return Some(Permit::Counted(Rc::clone(&self.counted_reads)));
        }
        // The semaphore is never closed, and an error would only bypass the limit.
        let queued = Box::pin(Arc::clone(&self.queued_reads).acquire_owned());
        queued.await.ok().map(Permit::Queued)
    }

    /// Queues a single-shot operation.
    fn start(&self, entry: squeue::Entry, held: Held) -> Result<Operation<'_>, Errno> {
        let index = self.queue(entry, held, Waiter::Unpolled)?;
        Ok(Operation { ring: self, index })
    }

    /// Returns the operation's slot. `held` keeps alive whatever `entry` points to.
    fn queue(&self, entry: squeue::Entry, held: Held, waiter: Waiter) -> Result<usize, Errno> {
        let mut inner = self.inner.borrow_mut();
        if inner.closed {
            return Err(Errno::CANCELED);
        }
        let index = inner.vacant.pop().unwrap_or(inner.slots.len());
        let slot = Slot::InFlight { held, waiter };
        if index == inner.slots.len() {
            inner.slots.push(slot);
        } else {
            inner.slots[index] = slot;
        }
        inner.in_flight += 1;
        inner.push(&entry.user_data(slot_name(index)));
        Ok(index)
    }

    /// Submits the queued operations and reaps completions. If there are none, waits for one for up to `timeout`, or
    /// indefinitely with `None`.
    pub(crate) fn turn(&self, timeout: Option<Duration>) -> io::Result<()> {
        let (mut woken, released) = {
            let mut inner = self.inner.borrow_mut();
            let timeout = if inner.woken.is_empty() {
                timeout
            } else {
                Some(Duration::ZERO)
            };
            if timeout != Some(Duration::ZERO) {
                inner.arm_doorbell(&self.doorbell);
            }
            inner.enter(timeout)?;
            inner.collect(&self.doorbell);
            (
                std::mem::take(&mut inner.woken),
                std::mem::take(&mut inner.released),
            )
        };
        woken.drain(..).for_each(Waker::wake);
        // Reuse the allocation. A wake only queues its task, so nothing was collected meanwhile.
        self.inner.borrow_mut().woken = woken;
        drop(released);
        Ok(())
    }

    /// Whether completions are pending. Makes no system call.
    pub(crate) fn has_news(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        let has_work = inner.uring.submission().taskrun();
        has_work || !inner.uring.completion().is_empty()
    }

    /// Cancels what can be cancelled and waits for the rest. Later operations fail.
    pub(crate) fn close(&self) {
        let (woken, released) = {
            let mut inner = self.inner.borrow_mut();
            inner.close(&self.doorbell);
            (
                std::mem::take(&mut inner.woken),
                std::mem::take(&mut inner.released),
            )
        };
        drop((woken, released));
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let in_flight = self.inner.try_borrow().map_or(0, |inner| inner.in_flight);
        f.debug_struct("Ring")
            .field("in_flight", &in_flight)
            .finish_non_exhaustive()
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.close();
    }
}

impl Inner {
    fn push(&mut self, entry: &squeue::Entry) {
        loop {
            // SAFETY: the entry's slot owns its file and buffer until the completion arrives (only `collect` removes
            // them), so they stay valid for as long as the kernel may use them. Cancel and doorbell entries point to
            // nothing.
            let pushed = unsafe { self.uring.submission().push(entry) };
            if pushed.is_ok() {
                return;
            }
            // The queue is full, so submit it. Transient errors are retried, and any other means a broken kernel.
            if let Err(error) = self.uring.submit() {
                let passing = matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::INTR | Errno::AGAIN | Errno::BUSY)
                );
                assert!(passing, "io_uring refuses submissions: {error}");
            }
        }
    }

    fn arm_doorbell(&mut self, doorbell: &Doorbell) {
        if self.doorbell_armed {
            return;
        }
        self.doorbell_armed = true;
        let fd = types::Fd(doorbell.eventfd.as_raw_fd());
        let entry = opcode::PollAdd::new(fd, u32::from(PollFlags::IN.bits())).build();
        self.push(&entry.user_data(DOORBELL));
    }

    fn enter(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let answered = !self.uring.completion().is_empty();
        let entered = if answered || timeout == Some(Duration::ZERO) {
            let queue = self.uring.submission();
            let idle = queue.is_empty() && !queue.taskrun() && !queue.cq_overflow();
            drop(queue);
            if idle { Ok(0) } else { self.uring.submit() }
        } else if let Some(timeout) = timeout {
            let timespec = types::Timespec::from(timeout);
            let args = types::SubmitArgs::new().timespec(&timespec);
            self.uring.submitter().submit_with_args(1, &args)
        } else {
            self.uring.submit_and_wait(1)
        };
        match entered {
            Ok(_submitted) => Ok(()),
            Err(error) => match Errno::from_io_error(&error) {
                // A timeout, a signal or a full completion queue. The next iteration continues.
                Some(Errno::TIME | Errno::INTR | Errno::AGAIN | Errno::BUSY) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Drains the completion queue.
    fn collect(&mut self, doorbell: &Doorbell) {
        for answer in self.uring.completion() {
            let name = answer.user_data();
            if name == CANCEL {
                continue;
            }
            if name == DOORBELL {
                self.doorbell_armed = false;
                doorbell.reset();
                continue;
            }
            let (index, result) = (slot_index(name), answer.result());
            if let Slot::InFlight { waiter, .. } = &self.slots[index]
                && let Waiter::Watching(news) = waiter
            {
                let is_last = !cqueue::more(answer.flags());
                self.woken.extend(news.tell(result, is_last));
                if !is_last {
                    continue;
                }
            }
            let slot = std::mem::replace(&mut self.slots[index], Slot::Vacant);
            let Slot::InFlight { held, waiter } = slot else {
                unreachable!("the kernel answered operation {index} twice");
            };
            self.in_flight -= 1;
            match waiter {
                Waiter::Gone | Waiter::Watching(_) => {
                    self.released.push(held);
                    self.vacant.push(index);
                }
                Waiter::Unpolled => self.slots[index] = Slot::Answered { held, result },
                Waiter::Polled(waker) => {
                    self.slots[index] = Slot::Answered { held, result };
                    self.woken.push(waker);
                }
            }
        }
    }

    fn close(&mut self, doorbell: &Doorbell) {
        if self.closed {
            return;
        }
        self.closed = true;
        for index in 0..self.slots.len() {
            if matches!(self.slots[index], Slot::InFlight { .. }) {
                self.cancel(slot_name(index));
            }
        }
        if self.doorbell_armed {
            self.cancel(DOORBELL);
        }
        while self.in_flight > 0 || self.doorbell_armed {
            if let Err(error) = self.enter(None) {
                // Leak the buffers, because the kernel may still write to them.
                tracing::error!(%error, "io_uring cannot be drained; restart the process if it does not exit");
                Box::leak(Box::new(std::mem::take(&mut self.slots)));
                return;
            }
            self.collect(doorbell);
        }
    }

    fn cancel(&mut self, name: u64) {
        let entry = opcode::AsyncCancel::new(name).build().user_data(CANCEL);
        self.push(&entry);
    }
}

/// The future of a queued or submitted operation.
struct Operation<'a> {
    ring: &'a Ring,
    index: usize,
}

/// Marks an operation whose future has completed and released its slot.
const FETCHED: usize = usize::MAX;

impl Future for Operation<'_> {
    type Output = (Buf, Result<u32, Errno>);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        assert_ne!(self.index, FETCHED, "polled after completion");
        let mut inner = self.ring.inner.borrow_mut();
        let slot = &mut inner.slots[self.index];
        if let Slot::InFlight { waiter, .. } = slot {
            match waiter {
                Waiter::Polled(known) if known.will_wake(cx.waker()) => {}
                other => *other = Waiter::Polled(cx.waker().clone()),
            }
            return Poll::Pending;
        }
        let Slot::Answered { held, result } = std::mem::replace(slot, Slot::Vacant) else {
            unreachable!("the slot belongs to this future until it is fetched");
        };
        inner.vacant.push(self.index);
        drop(inner);
        self.index = FETCHED;
        Poll::Ready((held.buf, outcome(result)))
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if self.index == FETCHED {
            return;
        }
        let mut inner = self.ring.inner.borrow_mut();
        // `None` if the ring could not be drained and leaked its slots.
        let Some(slot) = inner.slots.get_mut(self.index) else {
            return;
        };
        match slot {
            Slot::InFlight { waiter, .. } => {
                *waiter = Waiter::Gone;
                inner.cancel(slot_name(self.index));
            }
            _ => {
                let slot = std::mem::replace(slot, Slot::Vacant);
                inner.vacant.push(self.index);
                drop(inner);
                // Release the borrow first: dropping the permit may wake a task.
                drop(slot);
            }
        }
    }
}

fn outcome(result: i32) -> Result<u32, Errno> {
    u32::try_from(result).map_err(|_negative| Errno::from_raw_os_error(-result))
}

/// Awaits a transfer, and returns its buffer and byte count.
async fn transferred(started: Result<Operation<'_>, Errno>) -> (Buf, Result<usize, Errno>) {
    match started {
        Ok(operation) => {
            let (buf, result) = operation.await;
            (buf, result.map(|count| usize::try_from(count).unwrap_or(0)))
        }
        Err(errno) => (Buf::default(), Err(errno)),
    }
}

/// Whether the peer of a Unix socket has unread data (`SIOCOUTQ`). False if the ioctl fails.
pub(super) fn has_unread(fd: &OwnedFd) -> bool {
    let mut bytes: libc::c_int = 0;
    // SAFETY: the descriptor is open while it is borrowed, and this request writes one `int`.
    let failed = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    failed == 0 && bytes > 0
}

/// Uses `DEFER_TASKRUN`, so that completions are processed on request instead of interrupting this thread. Kernels
/// before 6.1 lack it and get a plain ring.
fn new_uring() -> io::Result<IoUring> {
    let modern = IoUring::builder()
        .setup_cqsize(COMPLETIONS_MAX)
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .build(SUBMISSIONS_MAX);
    match modern {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => IoUring::builder()
            .setup_cqsize(COMPLETIONS_MAX)
            .build(SUBMISSIONS_MAX),
        other => other,
    }
}

fn slot_name(index: usize) -> u64 {
    u64::try_from(index).unwrap_or(CANCEL)
}

fn slot_index(name: u64) -> usize {
    usize::try_from(name).unwrap_or(FETCHED)
}

#[cfg(test)]
mod tests;
