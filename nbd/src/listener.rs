//! Accepts and limits connections, and handles shutdown.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use world::log_throttle::LogThrottle;
use world::sync::{Receiver, Sender, watch};
use world::{Listener, Peer, Stream, World};

use super::{Limits, PAYLOAD_OF_ONE_MIN_BYTES};
use crate::connection::{self, End, Handed, Negotiated, Paused};
use crate::device::Exports;
use crate::memory_budget::MemoryBudget;

/// Delay after a failed `accept`, usually caused by a lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the same exports on any number of listeners, under one connection limit. Cheap to clone.
#[derive(Debug)]
pub struct Server<W: World, E> {
    conn: Rc<connection::Server<W, E>>,
    open: Rc<Open>,
    /// Channels for passing connections to each shard, by shard index. Empty if there is only one shard.
    doors: Rc<[Sender<Visitor<W>>]>,
    handed: Rc<RefCell<Vec<Visitor<W>>>>,
}

impl<W: World, E> Clone for Server<W, E> {
    fn clone(&self) -> Self {
        Self {
            conn: Rc::clone(&self.conn),
            open: Rc::clone(&self.open),
            doors: Rc::clone(&self.doors),
            handed: Rc::clone(&self.handed),
        }
    }
}

/// A connection in transit to another shard or process, in its handshake or transmission phase.
#[derive(Debug)]
pub struct Visitor<W: World> {
    stream: <W::Stream as Stream>::Loose,
    paused: Paused,
}

impl<W: World> Visitor<W> {
    /// Wraps a connection in the transmission phase.
    pub fn new(stream: <W::Stream as Stream>::Loose, handed: Handed) -> Self {
        let paused = Paused::Transmission(handed);
        Self { stream, paused }
    }

    /// Wraps the plaintext side of a connection that has just completed STARTTLS.
    pub fn authenticated(
        stream: <W::Stream as Stream>::Loose,
        client_flags: [u8; 4],
        allowed: crate::tls::AllowedExports,
    ) -> Result<Self, crate::wire::Violation> {
        let paused = Paused::Authenticated(allowed.handshake(client_flags)?);
        Ok(Self { stream, paused })
    }

    /// Returns `None` for a connection in the handshake phase.
    pub fn into_parts(self) -> Option<(<W::Stream as Stream>::Loose, Handed)> {
        match self.paused {
            Paused::Transmission(handed) => Some((self.stream, handed)),
            Paused::Authenticated(_) | Paused::Handshake(_) => None,
        }
    }
}

/// How a connection's task ended.
enum Outcome<W: World> {
    Closed,
    Elsewhere(usize, Visitor<W>),
    /// The connection is handed over to another process.
    Handed(Visitor<W>),
}

/// The connections that are open now.
#[derive(Debug, Default)]
struct Open {
    count: watch::Sender<usize>,
    /// Pending handshakes per user or host, except root.
    greeted: RefCell<BTreeMap<Who, usize>>,
    /// The connection limit was reached, and that has been logged.
    is_full: Cell<bool>,
    /// `accept` is failing, and the error has been logged.
    is_deaf: Cell<bool>,
}

/// The key for the limit on pending handshakes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    User(u32),
    Host(IpAddr),
}

impl Who {
    /// The key for limiting pending handshakes. Root is exempt (`None`), because it could do worse harm anyway.
    fn of(peer: &Peer) -> Option<Self> {
        match peer {
            Peer::Process { uid: 0, .. } | Peer::Hidden { uid: 0, .. } => None,
            Peer::Process { uid, .. } | Peer::Hidden { uid, .. } => Some(Self::User(*uid)),
            Peer::Host(ip) => Some(Self::Host(*ip)),
        }
    }
}

/// Counts one pending handshake until dropped.
#[derive(Debug)]
struct Greeted {
    open: Rc<Open>,
    who: Option<Who>,
}

impl Greeted {
    fn new(open: &Rc<Open>, peer: &Peer) -> Self {
        let who = Who::of(peer);
        if let Some(who) = who {
            *open.greeted.borrow_mut().entry(who).or_default() += 1;
        }
        let open = Rc::clone(open);
        Self { open, who }
    }
}

impl Drop for Greeted {
    fn drop(&mut self) {
        let mut greeted = self.open.greeted.borrow_mut();
        if let Some(who) = self.who
            && let Some(count) = greeted.get_mut(&who)
        {
            *count -= 1;
            if *count == 0 {
                greeted.remove(&who);
            }
        }
    }
}

impl<W: World, E: Exports> Server<W, E> {
    /// The server stops when `stop` becomes true or its sender is dropped.
    pub fn new(world: W, exports: Rc<E>, limits: Limits, stop: watch::Receiver<bool>) -> Self {
        Self {
            conn: Rc::new(connection::Server {
                world,
                exports,
                limits,
                stop,
                repeats: LogThrottle::default(),
                spares: RefCell::default(),
                pool: MemoryBudget::new(
                    limits.payload_of_all_max_bytes,
                    PAYLOAD_OF_ONE_MIN_BYTES.min(limits.payload_of_all_max_bytes / 32),
                ),
                own: 0,
                hands_over: Cell::new(false),
            }),
            open: Rc::default(),
            doors: Rc::new([]),
            handed: Rc::default(),
        }
    }

    /// Creates the server of shard `own`, which passes connections to other shards through `doors`. See [`Server::new`]
    /// for `stop`.
    pub fn beside(
        world: W,
        exports: Rc<E>,
        stop: watch::Receiver<bool>,
        (own, doors): (usize, Vec<Sender<Visitor<W>>>),
    ) -> Self {
        let server = Self::new(world, exports, Limits::default(), stop);
        let conn = Rc::into_inner(server.conn).expect("nobody has it yet");
        Self {
            conn: Rc::new(connection::Server { own, ..conn }),
            open: server.open,
            doors: doors.into(),
            handed: server.handed,
        }
    }

    /// Makes shutdown keep established connections open for the next process. Call this before stopping.
    pub fn hand_over(&self) {
        self.conn.hands_over.set(true);
    }

    /// Takes the connections kept for handover, once the server has stopped.
    pub fn handed(&self) -> Vec<Visitor<W>> {
        self.handed.take()
    }

    /// Resumes a connection from another shard or process.
    pub fn take_up(&self, visitor: Visitor<W>) {
        // An established connection has already passed the limit, possibly on another shard.
        let has_place = matches!(visitor.paused, Paused::Transmission(_));
        match self.conn.world.take_up(visitor.stream) {
            Ok(stream) if has_place || self.has_room() => {
                self.open(stream, Some(visitor.paused));
            }
            // Closed by dropping it.
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot hand a connection to the shard that serves its export; the client can reconnect");
            }
        }
    }

    /// Serves the clients that other shards send, until the server stops. Returns as [`Server::serve`] does.
    pub async fn receive(&self, mut visitors: Receiver<Visitor<W>>) {
        let mut stop = pin!(connection::stopped(self.conn.stop.clone()));
        while let Either::Left((Some(visitor), _)) =
            select(pin!(visitors.recv()), stop.as_mut()).await
        {
            self.take_up(visitor);
        }
        self.closed().await;
    }

    /// Serves a listener until the server stops. Returns once all connections, on any listener, have finished their
    /// started requests and closed.
    pub async fn serve(&self, listener: W::Listener) {
        let address = listener.address();
        tracing::info!(%address, "serving NBD");
        self.accept_until_stopped(&listener).await;
        drop(listener);
        tracing::info!(%address, connections = self.connections(), "stopped serving NBD");
        self.closed().await;
    }

    /// Connections that are open now.
    pub fn connections(&self) -> usize {
        *self.open.count.borrow()
    }

    /// Receive buffers that no connection holds.
    #[cfg(test)]
    pub(crate) fn spare_buffers(&self) -> usize {
        self.conn.spares.borrow().count()
    }

    async fn accept_until_stopped(&self, listener: &W::Listener) {
        let mut stop = pin!(connection::stopped(self.conn.stop.clone()));
        loop {
            let accepted = match select(pin!(listener.accept()), stop.as_mut()).await {
                Either::Left((accepted, _)) => accepted,
                Either::Right(((), _)) => return,
            };
            match accepted {
                Ok(stream) => {
                    if self.open.is_deaf.replace(false) {
                        tracing::info!("NBD connections are accepted again");
                    }
                    // Otherwise the stream is dropped, and the client sees EOF immediately.
                    if self.has_room() && self.may_greet(&stream.peer()) {
                        self.open(stream, None);
                    }
                }
                Err(error) => {
                    if !self.open.is_deaf.replace(true) {
                        tracing::error!(%error, "cannot accept NBD connections; retrying: raise the limit of open files (`LimitNOFILE` of the unit), or free memory");
                    }
                    let pause = pin!(self.conn.world.sleep(ACCEPT_PAUSE));
                    if let Either::Right(_) = select(pause, stop.as_mut()).await {
                        return;
                    }
                }
            }
        }
    }

    /// Checks the connection limit. Warns once when it is reached, not on every retry.
    fn has_room(&self) -> bool {
        let connections_max = self.conn.limits.connections_max;
        let has_room = self.connections() < connections_max;
        let was_full = self.open.is_full.replace(!has_room);
        if !has_room && !was_full {
            tracing::warn!(
                connections_max,
                "NBD connection limit reached; rejecting new connections until one closes"
            );
        }
        has_room
    }

    /// Limits pending handshakes, so that one guest cannot fill all slots with silent connections.
    fn may_greet(&self, peer: &Peer) -> bool {
        let Some(who) = Who::of(peer) else {
            return true;
        };
        let count = self.open.greeted.borrow().get(&who).copied();
        let may = count.unwrap_or(0) < self.conn.limits.handshakes_of_one_max;
        let now = self.conn.world.now();
        if !may && let Some(held_back) = self.conn.repeats.news("greeted", &format!("{who:?}"), now)
        {
            tracing::warn!(%peer, held_back, "a client has too many pending handshakes; rejecting its new connections until one completes or closes");
        }
        may
    }

    fn open(&self, stream: W::Stream, paused: Option<Paused>) {
        let counted = Counted::new(Rc::clone(&self.open));
        let greeted = Greeted::new(&self.open, &stream.peer());
        let (conn, doors) = (Rc::clone(&self.conn), Rc::clone(&self.doors));
        let handed = Rc::clone(&self.handed);
        self.conn.world.spawn(async move {
            match run(&conn, stream, paused, greeted).await {
                Outcome::Closed => {}
                // The send fails only during shutdown.
                Outcome::Elsewhere(shard, visitor) => drop(doors[shard].send(visitor).await),
                Outcome::Handed(visitor) => handed.borrow_mut().push(visitor),
            }
            drop(counted);
        });
    }

    async fn closed(&self) {
        let mut count = self.open.count.subscribe();
        // `self` owns the sender, so the wait cannot fail.
        drop(count.wait_for(|count| *count == 0).await);
    }
}

/// Serves one connection until it closes or moves to another shard or process.
async fn run<W: World, E: Exports>(
    server: &connection::Server<W, E>,
    stream: W::Stream,
    paused: Option<Paused>,
    greeted: Greeted,
) -> Outcome<W> {
    let peer = stream.peer();
    // Box both phases, or the task would keep the size of the larger future for its whole life.
    let negotiated = Box::pin(server.negotiate(&stream, paused)).await;
    drop(greeted);
    let opened = match negotiated {
        Ok(Negotiated::Opened(opened)) => opened,
        Ok(Negotiated::Elsewhere(shard, paused)) => {
            return let_go(stream, paused, |it| Outcome::Elsewhere(shard, it));
        }
        Err(End::Goodbye) => return Outcome::Closed,
        Err(end @ (End::Vanished | End::Stopped)) => {
            tracing::debug!(%peer, why = %end, "a client disconnected during the handshake");
            return Outcome::Closed;
        }
        Err(end) => {
            let (cause, name) = end.cause();
            if let Some(held_back) = server.repeats.news(cause, name, server.world.now()) {
                tracing::warn!(%peer, why = %end, held_back, "a handshake failed");
            }
            return Outcome::Closed;
        }
    };
    let name = opened.name.clone();
    tracing::info!(export = name, %peer, "a client connected");
    let (end, handed) = Box::pin(server.transmit(&stream, opened)).await;
    if let Some(handed) = handed {
        return let_go(stream, Paused::Transmission(handed), Outcome::Handed);
    }
    match end {
        End::Violation(_) => {
            tracing::warn!(export = name, %peer, why = %end, "a client was disconnected");
        }
        _ => tracing::info!(export = name, %peer, why = %end, "a client disconnected"),
    }
    Outcome::Closed
}

fn let_go<W: World>(
    stream: W::Stream,
    paused: Paused,
    to: impl FnOnce(Visitor<W>) -> Outcome<W>,
) -> Outcome<W> {
    match stream.let_go() {
        Ok(stream) => to(Visitor { stream, paused }),
        Err(error) => {
            tracing::warn!(%error, "cannot hand a connection to the server of its export; the client can reconnect");
            Outcome::Closed
        }
    }
}

/// Counts one connection for as long as it lives.
#[derive(Debug)]
struct Counted(Rc<Open>);

impl Counted {
    fn new(open: Rc<Open>) -> Self {
        open.count.send_modify(|count| *count += 1);
        Self(open)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.count.send_modify(|count| *count -= 1);
    }
}
