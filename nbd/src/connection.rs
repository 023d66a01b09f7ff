//! Serves one NBD connection in one task.
//!
//! In the transmission phase the task loops over three jobs: starting received requests, polling those in flight, and
//! socket I/O. They share a [`Pipeline`]. One task polls them all, so changes need no waker: each increments a counter,
//! and the loop repeats until it is stable. A request that completes immediately takes three iterations of one poll. A
//! read-heavy connection yields after each quantum (`quantum.rs`).
//!
//! ```text
//! serving --DISC, EOF, error, violation, stop--> ending --all answered and sent--> closed
//! ```
//!
//! A process handover follows the same steps, but passes a [`Handed`] to the next process instead of closing. The
//! client sees only a pause.
//!
//! While ending, nothing new is read or started. Started requests finish, and get replies if the client is listening.
//! If the client has gone, a timeout applies: a stalled write (full cache, store outage) would keep the export in use
//! and lock out the restarted guest. Cancelling a write is safe because a device appends it atomically.

mod in_flight;
mod pipeline;
mod quantum;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use serde::{Deserialize, Serialize};
use world::sync::watch;
use world::{Peer, Stream, World};

use pipeline::{Pipeline, Worked};
use world::log_throttle::LogThrottle;
use world::race::{First, race};

use super::Limits;
use super::handshake::{Action, Features, Handshake, OPTION_DATA_MAX, OPTION_SKIP_MAX};
use super::request;
use super::wire::{OPTION_HEADER_BYTES, OptionHeader, Violation};
use crate::decoder::{Request, Spares};
use crate::device::{BlockDevice, ConnectError, Exports, Lasting, Look, Resumed, Session};
use crate::memory_budget::MemoryBudget;

/// Iterations per poll before yielding to other tasks.
const TURNS_MAX: usize = 64;

/// Timeout and retry interval for reopening an export after a handover.
const GO_ON_WAIT_MAX: Duration = Duration::from_secs(60);
const GO_ON_PAUSE: Duration = Duration::from_millis(50);

/// Limit on redirects between shards. No export moves this often during a handshake.
const HOPS_MAX: u32 = 8;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    #[error("the client requested a disconnect")]
    Goodbye,
    #[error("the client closed the connection without NBD_CMD_DISC")]
    Vanished,
    #[error("the server is stopping")]
    Stopped,
    #[error("the handshake timed out")]
    Slow,
    #[error("export `{name}`: {why}")]
    Refused { name: String, why: ConnectError },
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error("connection lost: {0}")]
    Broken(#[from] io::Error),
}

impl End {
    /// The log throttling key (kind, export), so that a retrying client is logged once.
    pub(crate) fn cause(&self) -> (&'static str, &str) {
        match self {
            Self::Refused { name, why } => (kind_of(why), name),
            Self::Slow => ("slow", ""),
            Self::Violation(_) => ("violation", ""),
            Self::Broken(_) => ("broken", ""),
            Self::Goodbye | Self::Vanished | Self::Stopped => ("left", ""),
        }
    }
}

/// The error's key for log throttling. Unlike the message, it is the same for every retry.
fn kind_of(why: &ConnectError) -> &'static str {
    match why {
        ConnectError::Unknown(_) => "unknown",
        ConnectError::Invalid(_) => "invalid",
        ConnectError::Refused(_) => "refused",
        ConnectError::Unavailable(_) | ConnectError::Elsewhere(_) => "unavailable",
        ConnectError::ShuttingDown => "stopping",
    }
}

/// Server state that all connections share.
#[derive(Debug)]
pub(crate) struct Server<W, E> {
    pub(crate) world: W,
    pub(crate) exports: Rc<E>,
    pub(crate) limits: Limits,
    pub(crate) stop: watch::Receiver<bool>,
    pub(crate) repeats: LogThrottle,
    /// The pool of receive buffers.
    pub(crate) spares: RefCell<Spares>,
    pub(crate) pool: Rc<MemoryBudget>,
    /// The number of this shard.
    pub(crate) own: usize,
    /// Connections are being handed over to another process.
    pub(crate) hands_over: Cell<bool>,
}

/// A connection that has completed its handshake.
pub(crate) struct Opened<D> {
    pub(crate) name: String,
    pub(crate) device: Rc<D>,
    features: Features,
    session: Option<u32>,
    /// Bytes received after the last option.
    rest: Vec<u8>,
}

/// The outcome of a handshake.
pub(crate) enum Negotiated<D> {
    Opened(Opened<D>),
    /// The given shard has the export and must take over the connection.
    Elsewhere(usize, Paused),
}

/// Connection state for another shard or process to resume.
#[derive(Debug)]
pub(crate) enum Paused {
    /// The client has completed STARTTLS.
    Authenticated(Handshake),
    Handshake(Half),
    Transmission(Handed),
}

/// State needed to resume the transmission phase. Field order is part of the format (`docs/format/handover.md`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handed {
    /// The export name. For a session, a space and its ID follow.
    name: String,
    /// The identity that the reopened export must have.
    lasting: Lasting,
    features: Features,
    /// Received bytes of requests that have not started.
    rest: Vec<u8>,
}

impl Handed {
    fn new(name: String, lasting: Lasting, features: Features, rest: Vec<u8>) -> Self {
        Self {
            name,
            lasting,
            features,
            rest,
        }
    }

    fn in_session(mut self, session: Option<u32>) -> Self {
        self.name.extend(session.map(|id| format!(" {id}")));
        self
    }

    fn export_and_session(&self) -> (String, Option<u32>) {
        let (export, session) = self.name.split_once(' ').unwrap_or((&self.name, ""));
        (export.to_owned(), session.parse().ok())
    }
}

/// A handshake paused at an option that another shard must handle.
#[derive(Debug)]
pub(crate) struct Half {
    handshake: Handshake,
    option: (u32, Option<Vec<u8>>),
    /// Bytes received after that option.
    received: Vec<u8>,
    deadline: world::Instant,
    /// Redirects so far.
    hops: u32,
}

impl<W: World, E: Exports> Server<W, E> {
    /// Runs the handshake, from the start or from where another shard paused it.
    pub(crate) async fn negotiate(
        &self,
        stream: &W::Stream,
        paused: Option<Paused>,
    ) -> Result<Negotiated<E::Device>, End> {
        let mut talk = Talk {
            server: self,
            stream,
            deadline: self.world.now() + self.limits.handshake_timeout,
            received: Vec::new(),
        };
        let (mut handshake, mut next, mut hops) = match paused {
            Some(Paused::Transmission(handed)) => return self.go_on(stream, handed).await,
            Some(Paused::Authenticated(handshake)) => (handshake, None, 0),
            Some(Paused::Handshake(half)) => {
                (talk.received, talk.deadline) = (half.received, half.deadline);
                (half.handshake, Some(half.option), half.hops)
            }
            None => {
                talk.send(&Handshake::greeting()).await?;
                (Handshake::begin(talk.receive_array().await?)?, None, 0)
            }
        };
        loop {
            let option = match next.take() {
                Some(option) => option,
                None => talk.receive_option().await?,
            };
            let action = handshake.option(option.0, option.1.as_deref())?;
            let name = action.export().filter(|_| hops < HOPS_MAX);
            let name = name.map(str::to_owned);
            let mut shard = name.as_deref().and_then(|it| self.exports.elsewhere(it));
            if shard.is_none() {
                match talk.act(&handshake, action, name.is_some()).await? {
                    Acted::GoOn => {
                        // The limit is per option: a client may query many exports on different shards.
                        hops = 0;
                        continue;
                    }
                    Acted::Opened(name, device) => {
                        return Ok(Negotiated::Opened(Opened {
                            features: handshake.features(&name),
                            session: handshake.session.as_ref().map(|it| it.id),
                            name,
                            device,
                            rest: talk.received,
                        }));
                    }
                    Acted::Elsewhere => {
                        shard = name.as_deref().and_then(|it| self.exports.elsewhere(it));
                    }
                }
            }
            let paused = Paused::Handshake(Half {
                handshake,
                option,
                received: talk.received,
                deadline: talk.deadline,
                hops: hops + 1,
            });
            // If the export moved back meanwhile, redirect to this shard.
            return Ok(Negotiated::Elsewhere(shard.unwrap_or(self.own), paused));
        }
    }

    /// Reopens the export after a handover. The client is unaware and waiting for replies, so transient errors are
    /// retried.
    async fn go_on(
        &self,
        stream: &W::Stream,
        handed: Handed,
    ) -> Result<Negotiated<E::Device>, End> {
        let deadline = self.world.now() + GO_ON_WAIT_MAX;
        let (name, session) = handed.export_and_session();
        let peer = Session::peer(session, stream.peer());
        loop {
            if let Some(shard) = self.exports.elsewhere(&name) {
                let paused = Paused::Transmission(handed);
                return Ok(Negotiated::Elsewhere(shard, paused));
            }
            let connected = self.exports.reconnect(&name, &peer).await;
            // The client gave up and may have reconnected. Its stale requests must not overwrite newer writes.
            if stream.has_left() {
                return Err(End::Vanished);
            }
            let why = match connected {
                Ok(device) if device.lasting() != Some(handed.lasting) => {
                    let text = "the client's export is no longer served here";
                    ConnectError::Refused(text.to_owned())
                }
                Ok(device) => {
                    device.goes_on();
                    return Ok(Negotiated::Opened(Opened {
                        name,
                        device,
                        session,
                        features: handed.features,
                        rest: handed.rest,
                    }));
                }
                Err(why) => why,
            };
            let may_pass = matches!(
                why,
                ConnectError::Unavailable(_) | ConnectError::Elsewhere(_)
            );
            if !may_pass || self.world.now() >= deadline {
                return Err(End::Refused { name, why });
            }
            let pause = self.world.sleep(GO_ON_PAUSE);
            self.in_time(deadline + GO_ON_PAUSE, pause).await?;
        }
    }

    /// Serves requests until the connection ends, and finishes those in flight. Returns a [`Handed`] if the next
    /// process should resume the connection.
    pub(crate) async fn transmit(
        &self,
        stream: &W::Stream,
        opened: Opened<E::Device>,
    ) -> (End, Option<Handed>) {
        let Opened {
            name,
            device,
            features,
            session,
            rest,
        } = opened;
        let begin = |request: Request| {
            let held = pipeline::held(&request.header);
            let device = Rc::clone(&device);
            // Create the inner future inside the block. Moving it in would double its memory in every request.
            async move {
                let reply = request::answer(device, features, request).await;
                Worked { reply, held }
            }
        };
        let line = Pipeline::new(rest, self.pool.share(&name), self.limits);
        let mut fill = pin!(line.fill(stream, &self.spares));
        let mut send = pin!(line.send(stream));
        let mut stop = pin!(stopped(self.stop.clone()));
        let mut given_up = pin!(line.given_up(&self.world));
        let mut look_again = pin!(line.look_again(&self.world));
        let mut shrink = pin!(line.shrink(&self.world));
        let is_answered = poll_fn(|cx| {
            line.renew_quantum();
            for turn in 0..TURNS_MAX {
                let before = line.turn.get();
                line.start(&begin);
                let _never: Poll<Infallible> = look_again.as_mut().poll(cx);
                line.work(cx);
                if send.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(true);
                }
                if given_up.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(false);
                }
                // Checking `stop` once per poll is enough, because it registers a waker.
                if turn == 0 && line.is_serving() && stop.as_mut().poll(cx).is_ready() {
                    line.end_by(End::Stopped);
                }
                if line.is_serving()
                    && let Poll::Ready(end) = fill.as_mut().poll(cx)
                {
                    line.end_by(end);
                }
                if line.turn.get() == before {
                    if line.has_put_off() {
                        break;
                    }
                    return shrink.as_mut().poll(cx).map(|never| match never {});
                }
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        // A client that is owed a reply is not handed over. It must reconnect and retry.
        let is_left = is_answered && !line.owes.get() && self.hands_over.get() && line.is_stopped();
        let handed = match device
            .lasting()
            .filter(|_| is_left && !features.dirty_bitmap)
        {
            Some(lasting) => line.rest(fill).await.map(|rest| (lasting, rest)),
            None => None,
        };
        let handed = handed
            .map(|(lasting, rest)| Handed::new(name, lasting, features, rest).in_session(session));
        (parted(&*device, line.end.take()), handed)
    }
}

/// Returns why the connection ended, and notifies the device of a clean disconnect.
fn parted(device: &impl BlockDevice, end: Option<End>) -> End {
    let end = end.unwrap_or(End::Vanished);
    if matches!(end, End::Goodbye) {
        device.goodbye();
    }
    end
}

/// Returns once the server stops or the sender is dropped.
pub(crate) async fn stopped(mut stop: watch::Receiver<bool>) {
    drop(stop.wait_for(|is_stopped| *is_stopped).await);
}

/// Performs the I/O for a [`Handshake`].
struct Talk<'a, W: World, E> {
    server: &'a Server<W, E>,
    stream: &'a W::Stream,
    deadline: world::Instant,
    received: Vec<u8>,
}

/// The outcome of handling an option.
enum Acted<D> {
    GoOn,
    /// The transmission begins.
    Opened(String, Rc<D>),
    /// No reply was sent, because another shard has the export.
    Elsewhere,
}

impl<W: World, E: Exports> Talk<'_, W, E> {
    /// Executes `action`. `may_leave` allows a redirect to another shard.
    async fn act(
        &mut self,
        handshake: &Handshake,
        action: Action,
        may_leave: bool,
    ) -> Result<Acted<E::Device>, End> {
        let exports = &self.server.exports;
        let session = handshake.session.as_ref();
        let peer = Session::peer(session.map(|it| it.id), self.stream.peer());
        match action {
            Action::Reply(bytes) => self.send(&bytes).await?,
            Action::Leave(bytes) => {
                self.send(&bytes).await?;
                return Err(End::Goodbye);
            }
            Action::List => {
                // Listing takes one store request per volume and must not delay shutdown.
                let stop = stopped(self.server.stop.clone());
                let First::Left(mut names) = race(exports.names(), stop).await else {
                    return Err(End::Stopped);
                };
                names.retain(|name| handshake.allows(name));
                self.send(&Handshake::listed(&names)).await?;
            }
            Action::Info(question) => {
                let bytes = match exports.look(&question.name).await {
                    Ok(look) => handshake.described(&question, look),
                    Err(ConnectError::Elsewhere(_)) if may_leave => return Ok(Acted::Elsewhere),
                    Err(why) => Handshake::refused(&question, &why),
                };
                self.send(&bytes).await?;
            }
            Action::Go(question) => match self.open(handshake, &question.name, &peer).await {
                Ok(None) => self.send(&Handshake::stale()).await?,
                Ok(Some((device, token))) => {
                    let mut bytes =
                        session.map_or_else(Vec::new, |_| Handshake::resume_token(&token));
                    bytes.extend(handshake.described(&question, look_at(&*device)));
                    self.send(&bytes).await?;
                    return Ok(Acted::Opened(question.name, device));
                }
                Err(ConnectError::Elsewhere(_)) if may_leave => return Ok(Acted::Elsewhere),
                Err(why) => {
                    let repeats = &self.server.repeats;
                    let now = self.server.world.now();
                    if let Some(held_back) = repeats.news(kind_of(&why), &question.name, now) {
                        tracing::warn!(export = question.name, %peer, %why, held_back, "a client was refused");
                    }
                    self.send(&Handshake::refused(&question, &why)).await?;
                }
            },
            Action::ExportName(name) => match self.open(handshake, &name, &peer).await {
                Ok(None) => return Err(End::Goodbye),
                Ok(Some((device, _))) => {
                    self.send(&handshake.old_answer(look_at(&*device))).await?;
                    return Ok(Acted::Opened(name, device));
                }
                Err(ConnectError::Elsewhere(_)) if may_leave => return Ok(Acted::Elsewhere),
                Err(why) => return Err(End::Refused { name, why }),
            },
        }
        Ok(Acted::GoOn)
    }

    /// Opens an export with the client's session and metadata contexts.
    async fn open(
        &self,
        handshake: &Handshake,
        name: &str,
        peer: &Peer,
    ) -> Result<Resumed<E::Device>, ConnectError> {
        let exports = &self.server.exports;
        let opened = match &handshake.session {
            Some(session) => Box::pin(exports.resume(name, peer, &session.token)).await?,
            None => Some((exports.connect(name, peer).await?, Vec::new())),
        };
        if let Some(((device, _), base)) = opened.as_ref().zip(handshake.base(name)) {
            Box::pin(device.compare_with(base)).await?;
        }
        Ok(opened)
    }

    /// Receives one option. Oversized data is discarded and returned as `None`.
    async fn receive_option(&mut self) -> Result<(u32, Option<Vec<u8>>), End> {
        let header = OptionHeader::parse(&self.receive_array::<OPTION_HEADER_BYTES>().await?)?;
        let length = usize::try_from(header.length).expect("this runs on 64-bit machines");
        if header.length <= OPTION_DATA_MAX {
            return Ok((header.option, Some(self.receive(length).await?)));
        }
        if header.length > OPTION_SKIP_MAX {
            return Err(Violation::OptionTooLong(header.length).into());
        }
        let mut left = length;
        while left > 0 {
            if self.received.is_empty() {
                self.receive_some().await?;
            }
            let skipped = left.min(self.received.len());
            self.received.drain(..skipped);
            left -= skipped;
        }
        Ok((header.option, None))
    }

    async fn receive_array<const N: usize>(&mut self) -> Result<[u8; N], End> {
        let bytes = self.receive(N).await?;
        Ok(bytes.try_into().expect("receive gives what was asked"))
    }

    async fn receive(&mut self, count: usize) -> Result<Vec<u8>, End> {
        while self.received.len() < count {
            self.receive_some().await?;
        }
        let rest = self.received.split_off(count);
        Ok(std::mem::replace(&mut self.received, rest))
    }

    async fn receive_some(&mut self) -> Result<(), End> {
        self.received.reserve(4096);
        let (server, deadline) = (self.server, self.deadline);
        let reading = self.stream.read(&mut self.received);
        match server.in_time(deadline, reading).await?? {
            0 => Err(End::Vanished),
            _ => Ok(()),
        }
    }

    /// The deadline also covers sending, so a client that does not read its replies times out.
    async fn send(&self, bytes: &[u8]) -> Result<(), End> {
        let mut parts = [IoSlice::new(bytes)];
        let writing = self.stream.write_all(&mut parts);
        Ok(self.server.in_time(self.deadline, writing).await??)
    }
}

impl<W: World, E> Server<W, E> {
    /// Awaits `waiting` until the deadline or server shutdown.
    async fn in_time<T>(
        &self,
        deadline: world::Instant,
        waiting: impl Future<Output = T>,
    ) -> Result<T, End> {
        let late = pin!(self.world.sleep_until(deadline));
        let stop = pin!(stopped(self.stop.clone()));
        match select(pin!(waiting), select(late, stop)).await {
            Either::Left((done, _)) => Ok(done),
            Either::Right((Either::Left(_), _)) => Err(End::Slow),
            Either::Right((Either::Right(_), _)) => Err(End::Stopped),
        }
    }
}

fn look_at(device: &impl BlockDevice) -> Look {
    Look {
        size_bytes: device.size_bytes(),
        access: device.access(),
    }
}

#[cfg(test)]
mod tests;
