//! What is between the first byte of a request and the last of its answer, on one connection.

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

/// Replies gathered into one write: two parts each, and the system takes 1024 parts.
pub(super) const GATHERED_REPLIES_MAX: usize = 512;
/// Bytes after which no more replies are gathered.
const GATHERED_BYTES_MAX: usize = 4 << 20;
/// Until requests that wait for memory that other connections hold are looked at again.
pub(super) const CROWDED_PAUSE: Duration = Duration::from_millis(5);

/// So long a connection keeps the memory of a burst for the next one: a thousand idle clients must not hold what each
/// once needed. That of a few requests it keeps for good.
pub(super) const BURST_KEPT: Duration = Duration::from_millis(100);
const REQUESTS_KEPT: usize = 4;

/// The state of a transmission, shared by what one task does in turns.
pub(super) struct Pipeline<F> {
    pub(super) decoder: RefCell<Decoder>,
    pub(super) working: RefCell<InFlight<F>>,
    /// Reads that have their room, and wait for the next quantum.
    put_off: RefCell<VecDeque<Request>>,
    quantum: RefCell<Quantum>,
    pub(super) replies: RefCell<VecDeque<Reply>>,
    /// Empty: the memory of the replies that were sent last.
    sent: RefCell<Vec<Reply>>,
    /// Requests started and not yet answered on the socket, and the payload that they hold, with that of one that
    /// is on its way in.
    pub(super) requests: Cell<usize>,
    pub(super) payload: Share,
    /// A request waits for memory that other connections hold.
    pub(super) is_crowded: Cell<bool>,
    pub(super) limits: Limits,
    pub(super) end: RefCell<Option<End>>,
    /// [`Share::connections`] when the client was found to send no more.
    connections_at_end: Cell<Option<u64>>,
    /// A request will have no answer.
    pub(super) owes: Cell<bool>,
    /// Grows with every change that may let one of the others go on.
    pub(super) turn: Cell<u64>,
}

/// A request that was carried out.
pub(super) struct Worked {
    pub(super) reply: Option<Reply>,
    /// What it held while it was worked on.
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

    /// What has arrived and was not begun; none if the client has left. A buffer that is lent holds the last of it.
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

    /// The first reason counts: the others follow from it.
    pub(super) fn end_by(&self, end: End) {
        self.end.borrow_mut().get_or_insert(end);
        self.changed();
    }

    /// A poll of the task begins.
    pub(super) fn renew_quantum(&self) {
        self.working.borrow_mut().resume();
        let of_others = self.payload.requests_of_others();
        let mut quantum = self.quantum.borrow_mut();
        quantum.renew(self.has_put_off(), of_others);
    }

    pub(super) fn has_put_off(&self) -> bool {
        !self.put_off.borrow().is_empty()
    }

    /// Whether a read may begin in this poll, which it counts for then.
    fn takes_quantum(&self, header: &RequestHeader) -> bool {
        let bytes = decoder::occupied_bytes(header);
        self.quantum.borrow_mut().takes(bytes)
    }

    /// Starts every request that has come in whole and for which there is room; reads as far as the quantum goes.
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
        // Whether a client still listens behind its goodbye cannot be told. If it is back, what it left must not land on what it
        // writes now.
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

    /// Room for one more request, which has it from here on.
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

    /// What other connections hold they give back without telling this one.
    pub(super) async fn look_again(&self, world: &impl World) -> Infallible {
        loop {
            until(|| self.is_crowded.get()).await;
            world.sleep(CROWDED_PAUSE).await;
            self.is_crowded.set(false);
            self.changed();
        }
    }

    /// Works on the requests in flight.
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

    /// Gives the memory of a burst back, at the first moment without a request that is [`BURST_KEPT`] behind it.
    pub(super) async fn shrink(&self, world: &impl World) -> Infallible {
        loop {
            until(|| self.capacity() > REQUESTS_KEPT).await;
            world.sleep(BURST_KEPT).await;
            until(|| self.requests.get() == 0).await;
            self.working.borrow_mut().shrink();
            drop((self.put_off.take(), self.replies.take(), self.sent.take()));
        }
    }

    /// For how many requests it has memory.
    pub(super) fn capacity(&self) -> usize {
        let waiting = self
            .put_off
            .borrow()
            .capacity()
            .max(self.replies.borrow().capacity());
        waiting.max(self.working.borrow().capacity())
    }

    /// Writes the replies, all that are ready at once. When nobody listens any more they are
    /// dropped, so that what is still in flight can end.
    pub(super) async fn send(&self, stream: &impl Stream) {
        let mut is_heard = true;
        while let Some(mut batch) = self.gather().await {
            if is_heard {
                let mut parts = SmallVec::<[_; 2 * REQUESTS_KEPT]>::with_capacity(2 * batch.len());
                for reply in &batch {
                    parts.push(IoSlice::new(reply.head()));
                    if !reply.body.is_empty() {
                        parts.push(IoSlice::new(&reply.body));
                    }
                }
                if let Err(error) = stream.write_batched(&mut parts).await {
                    is_heard = false;
                    // Also behind a stop, whose reason counts: without its answers it cannot go on with the next process.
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

    /// Waits for replies and takes them. None: there will be no more.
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

    /// Returns once a connection that ends has waited long enough: for its client to take the last answers, or for the
    /// requests of one that has gone.
    pub(super) async fn given_up(&self, world: &impl World) {
        let lingered = async {
            // Only the client can hold up the end from here on.
            until(|| self.is_worked_off()).await;
            world.sleep(self.limits.linger_timeout).await;
        };
        let orphaned = async {
            // Only a server that stops has a client that waits.
            let has_left = || self.connections_at_end.get().is_some();
            until(|| !self.is_stopped() && (!self.is_serving() || has_left())).await;
            world.sleep(self.limits.orphan_timeout).await;
        };
        race(lingered, orphaned).await;
    }

    /// Reads into the inbox until the client breaks the connection, or closes it without a goodbye.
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
        // The goodbye ends the connection, when its turn has come.
        self.note_end();
        std::future::pending().await
    }

    fn note_end(&self) {
        let now = self.payload.connections();
        self.connections_at_end.update(|it| it.or(Some(now)));
        self.changed();
    }

    /// None: the client sends no more, and the inbox is full.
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

/// Waits for something of the line. It needs no waker: the task goes round again after each change.
fn until(holds: impl Fn() -> bool) -> impl Future<Output = ()> {
    poll_fn(move |_| {
        if holds() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
}

/// The memory of a request while it is worked on, and what it is for.
pub(super) fn held(header: &RequestHeader) -> (u64, Part) {
    let part = match header.command {
        command::WRITE => Part::Sent,
        _ => Part::Answer,
    };
    (decoder::occupied_bytes(header), part)
}

/// Whether it counts as a read: it changes nothing, and may be done without ever waiting.
fn only_looks(header: &RequestHeader) -> bool {
    matches!(
        header.command,
        command::READ | command::CACHE | command::BLOCK_STATUS
    )
}

/// How many replies go in one write: at least one, if there is any.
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
