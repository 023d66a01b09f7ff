//! A connection's request pipeline: receive, admit, execute and reply.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io::IoSlice;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use smallvec::SmallVec;
use world::race::race;
use world::{Stream, World};

use super::End;
use super::in_flight::InFlight;
use super::quantum::Quantum;
use crate::Limits;
use crate::decoder::{self, Decoder, Request, Room, Spares};
use crate::memory_budget::{Part, Share};
use crate::request::Reply;
use crate::wire::{RequestHeader, command};

/// Replies per vectored write. Each takes two iovecs, and `IOV_MAX` is 1024.
pub(super) const GATHERED_REPLIES_MAX: usize = 512;
/// A vectored write takes no further replies once it has this many bytes.
const GATHERED_BYTES_MAX: usize = 4 << 20;
/// Retry interval for requests waiting for memory that other connections hold.
pub(super) const CROWDED_PAUSE: Duration = Duration::from_millis(5);

/// How long a connection keeps memory after a burst, so that idle clients do not hold their peak usage. Memory for up
/// to `REQUESTS_KEPT` requests is kept indefinitely.
pub(super) const BURST_KEPT: Duration = Duration::from_millis(100);
const REQUESTS_KEPT: usize = 4;

/// Transmission state, shared by the futures of the connection's task.
pub(super) struct Pipeline<F> {
    pub(super) decoder: RefCell<Decoder>,
    pub(super) working: RefCell<InFlight<F>>,
    /// Admitted reads waiting for the next quantum.
    put_off: RefCell<VecDeque<Request>>,
    quantum: RefCell<Quantum>,
    pub(super) replies: RefCell<VecDeque<Reply>>,
    /// The last batch's empty vector, kept for reuse.
    sent: RefCell<Vec<Reply>>,
    /// Started requests whose reply is not sent yet. `payload` counts their memory, plus any payload being received.
    pub(super) requests: Cell<usize>,
    pub(super) payload: Share,
    /// A request waits for memory that other connections hold.
    pub(super) is_crowded: Cell<bool>,
    pub(super) limits: Limits,
    pub(super) end: RefCell<Option<End>>,
    /// [`Share::connections`] when the client's EOF was detected.
    connections_at_end: Cell<Option<u64>>,
    /// Some request will never get a reply.
    pub(super) owes: Cell<bool>,
    /// Incremented on every change that may unblock another stage.
    pub(super) turn: Cell<u64>,
}

/// A completed request.
pub(super) struct Worked {
    pub(super) reply: Option<Reply>,
    /// The memory reserved while it ran.
    pub(super) held: (u64, Part),
}

impl<F: Future<Output = Worked>> Pipeline<F> {
    pub(super) fn new(rest: Vec<u8>, payload: Share, limits: Limits) -> Self {
        Self {
            decoder: RefCell::new(Decoder::new(rest)),
            working: RefCell::new(InFlight::new()),
            put_off: RefCell::default(),
            quantum: RefCell::new(Quantum::new(payload.requests_of_others())),
            replies: RefCell::default(),
            sent: RefCell::default(),
            requests: Cell::new(0),
            payload,
            is_crowded: Cell::new(false),
            limits,
            end: RefCell::new(None),
            connections_at_end: Cell::new(None),
            owes: Cell::new(false),
            turn: Cell::new(0),
        }
    }

    pub(super) fn changed(&self) {
        self.turn.set(self.turn.get() + 1);
    }

    pub(super) fn is_serving(&self) -> bool {
        self.end.borrow().is_none()
    }

    pub(super) fn is_stopped(&self) -> bool {
        matches!(*self.end.borrow(), Some(End::Stopped))
    }

    /// Received bytes of unstarted requests, or `None` if the client has left. Waits for any buffer lent to `fill`,
    /// which holds the last bytes.
    pub(super) async fn rest(
        &self,
        mut fill: Pin<&mut impl Future<Output = End>>,
    ) -> Option<Vec<u8>> {
        let is_there = poll_fn(|cx| {
            let is_lent = || self.decoder.borrow().is_lent();
            if !is_lent() {
                return Poll::Ready(true);
            }
            match fill.as_mut().poll(cx) {
                Poll::Ready(_left) => Poll::Ready(false),
                Poll::Pending if is_lent() => Poll::Pending,
                Poll::Pending => Poll::Ready(true),
            }
        });
        is_there.await.then(|| self.decoder.borrow().rest())?
    }

    /// Keeps only the first reason, since later ones are its consequences.
    pub(super) fn end_by(&self, end: End) {
        self.end.borrow_mut().get_or_insert(end);
        self.changed();
    }

    /// Call at the start of each poll of the task.
    pub(super) fn renew_quantum(&self) {
        self.working.borrow_mut().resume();
        let of_others = self.payload.requests_of_others();
        let mut quantum = self.quantum.borrow_mut();
        quantum.renew(self.has_put_off(), of_others);
    }

    pub(super) fn has_put_off(&self) -> bool {
        !self.put_off.borrow().is_empty()
    }

    /// Charges a read to the quantum. Returns false if it must wait for a later poll.
    fn takes_quantum(&self, header: &RequestHeader) -> bool {
        let bytes = decoder::occupied_bytes(header);
        self.quantum.borrow_mut().takes(bytes)
    }

    /// Starts every fully received request that fits the limits. Defers reads that exceed the quantum.
    pub(super) fn start(&self, begin: &impl Fn(Request) -> F) {
        let (mut decoder, mut put_off) = (self.decoder.borrow_mut(), self.put_off.borrow_mut());
        let begin = |request| {
            self.working
                .borrow_mut()
                .begin(begin(request), |it| self.queue(it));
        };
        while let Some(request) = put_off.pop_front_if(|it| self.takes_quantum(&it.header)) {
            begin(request);
            self.changed();
        }
        // The server cannot tell whether a client still listens after `NBD_CMD_DISC`. If it has reconnected, its stale
        // requests must not overwrite newer writes.
        let at_end = self.connections_at_end.get();
        if self.is_serving() && at_end.is_some_and(|it| it != self.payload.connections()) {
            self.end_by(End::Vanished);
        }
        while self.is_serving() {
            match decoder.next(|header| self.takes_room(header)) {
                Ok(None) => return,
                Ok(Some(request)) if request.header.command == command::DISC => {
                    self.end_by(End::Goodbye);
                }
                Ok(Some(request)) => {
                    self.requests.set(self.requests.get() + 1);
                    if only_looks(&request.header) && !self.takes_quantum(&request.header) {
                        put_off.push_back(request);
                    } else {
                        begin(request);
                    }
                    self.changed();
                }
                Err(violation) => self.end_by(End::Violation(violation)),
            }
        }
    }

    /// Reserves memory for a request. Returns false if a limit is reached.
    pub(super) fn takes_room(&self, header: &RequestHeader) -> bool {
        let (bytes, part) = held(header);
        let held = self.payload.held_bytes();
        let fits = held == 0 || held + bytes <= self.limits.payload_in_flight_max_bytes;
        if !fits || self.requests.get() >= self.limits.requests_in_flight_max {
            return false;
        }
        let has_room = self.payload.has_room(bytes, part);
        if has_room {
            self.payload.admit(bytes, part);
        } else {
            self.is_crowded.set(true);
        }
        has_room
    }

    /// Retries admission periodically, because other connections release memory without notifying this one.
    pub(super) async fn look_again(&self, world: &impl World) -> Infallible {
        loop {
            until(|| self.is_crowded.get()).await;
            world.sleep(CROWDED_PAUSE).await;
            self.is_crowded.set(false);
            self.changed();
        }
    }

    /// Polls the requests in flight.
    pub(super) fn work(&self, cx: &Context<'_>) {
        self.working.borrow_mut().work(cx, |it| self.queue(it));
    }

    /// Queues the reply of a request that is done. The queue is bounded by the requests in flight.
    fn queue(&self, worked: Worked) {
        let (bytes, part) = worked.held;
        self.payload.release(bytes, part);
        if let Some(reply) = worked.reply {
            self.payload.hold(body_bytes(&reply), Part::Answer);
            self.replies.borrow_mut().push_back(reply);
            self.changed();
        } else {
            self.requests.set(self.requests.get() - 1);
            self.owes.set(true);
            self.end_by(End::Stopped);
        }
    }

    /// Frees a burst's memory at the first idle moment after [`BURST_KEPT`].
    pub(super) async fn shrink(&self, world: &impl World) -> Infallible {
        loop {
            until(|| self.capacity() > REQUESTS_KEPT).await;
            world.sleep(BURST_KEPT).await;
            until(|| self.requests.get() == 0).await;
            self.working.borrow_mut().shrink();
            drop((self.put_off.take(), self.replies.take(), self.sent.take()));
        }
    }

    /// Allocated capacity, in requests.
    pub(super) fn capacity(&self) -> usize {
        let waiting = self
            .put_off
            .borrow()
            .capacity()
            .max(self.replies.borrow().capacity());
        waiting.max(self.working.borrow().capacity())
    }

    /// Writes ready replies in batches. After a write error it discards them, so that in-flight requests can finish.
    pub(super) async fn send(&self, stream: &impl Stream) {
        let mut is_heard = true;
        while let Some(mut batch) = self.gather().await {
            if is_heard {
                let mut parts =
                    SmallVec::<_, { 2 * REQUESTS_KEPT }>::with_capacity(2 * batch.len());
                for reply in &batch {
                    parts.push(IoSlice::new(reply.head()));
                    if !reply.body.is_empty() {
                        parts.push(IoSlice::new(&reply.body));
                    }
                }
                if let Err(error) = stream.write_batched(&mut parts).await {
                    is_heard = false;
                    // Set this even if a stop came first: a client that lost replies cannot be handed over.
                    self.owes.set(true);
                    self.end_by(End::Broken(error));
                }
            }
            for reply in batch.drain(..) {
                self.payload.release(body_bytes(&reply), Part::Answer);
                self.requests.set(self.requests.get() - 1);
            }
            self.sent.replace(batch);
            self.changed();
        }
    }

    /// Waits for the next batch of replies. `None` means there will be no more.
    pub(super) async fn gather(&self) -> Option<Vec<Reply>> {
        poll_fn(|_| {
            let mut replies = self.replies.borrow_mut();
            let count = gathered(&replies);
            if count > 0 {
                let mut batch = self.sent.take();
                batch.extend(replies.drain(..count));
                Poll::Ready(Some(batch))
            } else if self.is_worked_off() {
                Poll::Ready(None)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Nothing is in flight and nothing more will be started.
    pub(super) fn is_worked_off(&self) -> bool {
        !self.is_serving() && self.working.borrow().is_empty() && !self.has_put_off()
    }

    /// Returns when a closing connection times out, waiting either for the client to read its last replies or for a
    /// disconnected client's requests to finish.
    pub(super) async fn given_up(&self, world: &impl World) {
        let lingered = async {
            // After this, only the client can delay the close.
            until(|| self.is_worked_off()).await;
            world.sleep(self.limits.linger_timeout).await;
        };
        let orphaned = async {
            // On a server stop the client is still waiting, so this timeout does not apply.
            let has_left = || self.connections_at_end.get().is_some();
            until(|| !self.is_stopped() && (!self.is_serving() || has_left())).await;
            world.sleep(self.limits.orphan_timeout).await;
        };
        race(lingered, orphaned).await;
    }

    /// Reads into the decoder until the connection fails, or closes without `NBD_CMD_DISC`.
    pub(super) async fn fill(&self, stream: &impl Stream, spares: &RefCell<Spares>) -> End {
        loop {
            let Some(mut room) = self.lent(stream, spares).await else {
                if self.decoder.borrow_mut().expect_end() {
                    self.note_end();
                    continue;
                }
                return End::Vanished;
            };
            let read = match &mut room {
                Room::Buffer(buffer) => stream.read_now(buffer).await,
                Room::Payload(payload) => {
                    let read = stream.read_now_over(payload.missing()).await;
                    read.inspect(|count| payload.advance(count.unwrap_or(0)))
                }
            };
            match read {
                Ok(Some(0)) => {
                    let mut decoder = self.decoder.borrow_mut();
                    decoder.put_unread(room, &mut spares.borrow_mut());
                    if !decoder.end() {
                        return End::Vanished;
                    }
                    break;
                }
                Ok(Some(_)) => {
                    let mut decoder = self.decoder.borrow_mut();
                    decoder.put(room, &mut spares.borrow_mut());
                    self.changed();
                    continue;
                }
                Ok(None) => {
                    let mut decoder = self.decoder.borrow_mut();
                    decoder.put_unread(room, &mut spares.borrow_mut());
                }
                Err(error) => return End::Broken(error),
            }
            if let Err(error) = stream.readable().await {
                return End::Broken(error);
            }
        }
        // The buffered `NBD_CMD_DISC` ends the connection once it is decoded.
        self.note_end();
        std::future::pending().await
    }

    fn note_end(&self) {
        let now = self.payload.connections();
        self.connections_at_end.update(|it| it.or(Some(now)));
        self.changed();
    }

    /// Borrows a receive buffer. `None` if the decoder is full and the client has stopped sending.
    pub(super) async fn lent(
        &self,
        stream: &impl Stream,
        spares: &RefCell<Spares>,
    ) -> Option<Room> {
        let mut left = pin!(stream.left());
        poll_fn(|cx| {
            let mut decoder = self.decoder.borrow_mut();
            match decoder.lend(&mut spares.borrow_mut()) {
                None if decoder.is_full() => left.as_mut().poll(cx).map(|()| None),
                None => Poll::Pending,
                lent => Poll::Ready(lent),
            }
        })
        .await
    }
}

/// Waits for a condition on the pipeline. Needs no waker, because the task loops after every change.
fn until(holds: impl Fn() -> bool) -> impl Future<Output = ()> {
    poll_fn(move |_| {
        if holds() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
}

/// The bytes that a running request reserves, and the budget they count against.
pub(super) fn held(header: &RequestHeader) -> (u64, Part) {
    let part = match header.command {
        command::WRITE => Part::Sent,
        _ => Part::Answer,
    };
    (decoder::occupied_bytes(header), part)
}

/// Whether the request counts as a read: it changes nothing and may complete without suspending.
fn only_looks(header: &RequestHeader) -> bool {
    matches!(
        header.command,
        command::READ | command::CACHE | command::BLOCK_STATUS
    )
}

/// The number of replies for the next write: at least one, if any is queued.
fn gathered(replies: &VecDeque<Reply>) -> usize {
    let mut bytes = 0;
    let some = replies.iter().take(GATHERED_REPLIES_MAX);
    let fitting = some.take_while(|reply| {
        let fits = bytes < GATHERED_BYTES_MAX;
        bytes += reply.body.len();
        fits
    });
    fitting.count()
}

fn body_bytes(reply: &Reply) -> u64 {
    u64::try_from(reply.body.len()).expect("a length fits 64 bits")
}
