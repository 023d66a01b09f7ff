//! One connection, one task.
//!
//! During the transmission the task does three things at the same time, in turns: it starts the
//! requests that have come in, works on those in flight, and moves bytes in both directions. They
//! share [`Pipeline`], and since one task polls them all, a change to it needs no waker: it counts a
//! turn, and the task goes round again until nothing changes. A request that the device answers at
//! once is read, worked on and answered in three turns of one poll. A connection that reads much
//! gives way to the others after each quantum (`quantum.rs`).
//!
//! ```text
//! serving --DISC, EOF, error, violation, stop--> ending --all answered and sent--> closed
//! ```
//!
//! A server whose process is replaced ends its connections in the same way, but for the last step: what the next one needs
//! to go on with a connection is a [`Handed`], and the client notices a pause.
//!
//! While ending, nothing more is read or started, but what was started is finished and answered if
//! anybody listens. Where the client has gone this has a bound: a write that stalls (the cache is
//! full, the store is out) would keep the export in use by a client that is no more, and so keep out
//! the same guest with a new process. It is dropped before it counts: a device appends a write in
//! one step, or not at all.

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
use world::{Stream, World};

use pipeline::{Pipeline, Worked};
use world::log_throttle::LogThrottle;
use world::race::{First, race};

use super::Limits;
use super::handshake::{Action, Features, Handshake, OPTION_DATA_MAX, OPTION_SKIP_MAX};
use super::request;
use super::wire::{OPTION_HEADER_BYTES, OptionHeader, Violation};
use crate::decoder::{Request, Spares};
use crate::device::{BlockDevice, ConnectError, Exports, Lasting, Look};
use crate::memory_budget::MemoryBudget;

/// Rounds of one poll before other tasks get their turn.
const TURNS_MAX: usize = 64;

/// How long a client that came from the process before waits for its export, and how often that is asked for.
const GO_ON_WAIT_MAX: Duration = Duration::from_secs(60);
const GO_ON_PAUSE: Duration = Duration::from_millis(50);

/// How often a client is sent to another shard: more often than any export moves in the time of a handshake.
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
    /// What it is said under, and of which export: a client that tries again and again is said once.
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

/// The text of an error may differ from one attempt to the next; its kind does not.
fn kind_of(why: &ConnectError) -> &'static str {
    match why {
        ConnectError::Unknown(_) => "unknown",
        ConnectError::Invalid(_) => "invalid",
        ConnectError::Refused(_) => "refused",
        ConnectError::Unavailable(_) | ConnectError::Elsewhere(_) => "unavailable",
        ConnectError::ShuttingDown => "stopping",
    }
}

/// What a connection needs from its server.
#[derive(Debug)]
pub(crate) struct Server<W, E> {
    pub(crate) world: W,
    pub(crate) exports: Rc<E>,
    pub(crate) limits: Limits,
    pub(crate) stop: watch::Receiver<bool>,
    pub(crate) repeats: LogThrottle,
    /// Receive buffers, of all connections.
    pub(crate) spares: RefCell<Spares>,
    pub(crate) pool: Rc<MemoryBudget>,
    /// The number of this shard.
    pub(crate) own: usize,
    /// Another process goes on with the connections.
    pub(crate) hands_over: Cell<bool>,
}

/// A connection that is through with its handshake.
pub(crate) struct Opened<D> {
    pub(crate) name: String,
    pub(crate) device: Rc<D>,
    features: Features,
    /// What came behind the last option.
    rest: Vec<u8>,
}

/// What came of a handshake.
pub(crate) enum Negotiated<D> {
    Opened(Opened<D>),
    /// Another shard has what the client asks for, and is to go on from here.
    Elsewhere(usize, Paused),
}

/// A connection in the middle, where another shard or another process goes on.
#[derive(Debug)]
pub(crate) enum Paused {
    Handshake(Half),
    Transmission(Handed),
}

/// What a transmission needs to go on elsewhere. The order of the fields is a format (`docs/format/handover.md`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handed {
    /// Of the export.
    name: String,
    /// What must stand behind that name.
    lasting: Lasting,
    features: Features,
    /// What has arrived and was not begun.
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
}

/// A handshake, at an option that another shard is to answer.
#[derive(Debug)]
pub(crate) struct Half {
    handshake: Handshake,
    option: (u32, Option<Vec<u8>>),
    /// What came behind that.
    received: Vec<u8>,
    deadline: world::Instant,
    /// How often it went over.
    hops: u32,
}

impl<W: World, E: Exports> Server<W, E> {
    /// Speaks the handshake to its end, from its beginning or from where another shard left it.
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
                        // One that asks about many exports crosses for each.
                        hops = 0;
                        continue;
                    }
                    Acted::Opened(name, device) => {
                        return Ok(Negotiated::Opened(Opened {
                            features: handshake.features(&name),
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
            // If it came back meanwhile, this shard asks itself again.
            return Ok(Negotiated::Elsewhere(shard.unwrap_or(self.own), paused));
        }
    }

    /// Opens the export again for a client that does not know that it was closed. It waits for its answers already, so
    /// whatever may pass is waited for.
    async fn go_on(
        &self,
        stream: &W::Stream,
        handed: Handed,
    ) -> Result<Negotiated<E::Device>, End> {
        let deadline = self.world.now() + GO_ON_WAIT_MAX;
        loop {
            if let Some(shard) = self.exports.elsewhere(&handed.name) {
                let paused = Paused::Transmission(handed);
                return Ok(Negotiated::Elsewhere(shard, paused));
            }
            let connected = self.exports.reconnect(&handed.name, &stream.peer()).await;
            // It has lost patience, and may be back by another connection: what it left here must not land on what it wrote there.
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
                        name: handed.name,
                        device,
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
                let name = handed.name;
                return Err(End::Refused { name, why });
            }
            let pause = self.world.sleep(GO_ON_PAUSE);
            self.in_time(deadline + GO_ON_PAUSE, pause).await?;
        }
    }

    /// Serves requests until the connection ends, and finishes what was started. Not the last word for the client where
    /// something is handed on.
    pub(crate) async fn transmit(
        &self,
        stream: &W::Stream,
        opened: Opened<E::Device>,
    ) -> (End, Option<Handed>) {
        let Opened {
            name,
            device,
            features,
            rest,
        } = opened;
        let begin = |request: Request| {
            let held = pipeline::held(&request.header);
            let device = Rc::clone(&device);
            // Made in there: one that is moved in takes its memory twice, in each request.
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
                // Once a poll is enough: its waker wakes the task.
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
        // One that waits for an answer asks again by another connection.
        let is_left = is_answered && !line.owes.get() && self.hands_over.get() && line.is_stopped();
        let handed = match device.lasting().filter(|_| is_left) {
            Some(lasting) => line.rest(fill).await.map(|rest| (lasting, rest)),
            None => None,
        };
        let handed = handed.map(|(lasting, rest)| Handed::new(name, lasting, features, rest));
        (parted(&*device, line.end.take()), handed)
    }
}

/// Why a client has left, which its export is told if it matters there.
fn parted(device: &impl BlockDevice, end: Option<End>) -> End {
    let end = end.unwrap_or(End::Vanished);
    if matches!(end, End::Goodbye) {
        device.goodbye();
    }
    end
}

/// Returns once the server stops, or whoever could stop it is gone.
pub(crate) async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error says that the sender is gone, which is a stop too.
    drop(stop.wait_for(|is_stopped| *is_stopped).await);
}

/// The acting half of the handshake.
struct Talk<'a, W: World, E> {
    server: &'a Server<W, E>,
    stream: &'a W::Stream,
    deadline: world::Instant,
    received: Vec<u8>,
}

/// What came of an option.
enum Acted<D> {
    GoOn,
    /// The transmission begins.
    Opened(String, Rc<D>),
    /// It was not answered: another shard has the export.
    Elsewhere,
}

impl<W: World, E: Exports> Talk<'_, W, E> {
    /// Does what the handshake decided. `may_leave`: another shard may be asked instead.
    async fn act(
        &mut self,
        handshake: &Handshake,
        action: Action,
        may_leave: bool,
    ) -> Result<Acted<E::Device>, End> {
        let exports = &self.server.exports;
        let peer = self.stream.peer();
        match action {
            Action::Reply(bytes) => self.send(&bytes).await?,
            Action::Leave(bytes) => {
                self.send(&bytes).await?;
                return Err(End::Goodbye);
            }
            Action::List => {
                // It takes a request for each volume: nobody who stops the server waits for that.
                let stop = stopped(self.server.stop.clone());
                let First::Left(names) = race(exports.names(), stop).await else {
                    return Err(End::Stopped);
                };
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
            Action::Go(question) => match exports.connect(&question.name, &peer).await {
                Ok(device) => {
                    let bytes = handshake.described(&question, look_at(&*device));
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
            Action::ExportName(name) => match exports.connect(&name, &peer).await {
                Ok(device) => {
                    self.send(&handshake.old_answer(look_at(&*device))).await?;
                    return Ok(Acted::Opened(name, device));
                }
                Err(ConnectError::Elsewhere(_)) if may_leave => return Ok(Acted::Elsewhere),
                Err(why) => return Err(End::Refused { name, why }),
            },
        }
        Ok(Acted::GoOn)
    }

    /// One option with its data, or without if that is too long to be looked at.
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

    /// The deadline holds for sending as well: a client that does not read its answers is slow.
    async fn send(&self, bytes: &[u8]) -> Result<(), End> {
        let mut parts = [IoSlice::new(bytes)];
        let writing = self.stream.write_all(&mut parts);
        Ok(self.server.in_time(self.deadline, writing).await??)
    }
}

impl<W: World, E> Server<W, E> {
    /// Waits for the client, but not beyond the deadline or the server's end.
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
