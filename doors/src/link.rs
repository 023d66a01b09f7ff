//! A reconnecting NBD client that tracks its in-flight requests.
//!
//! When the connection is lost, the link reconnects indefinitely and resends those requests in order. It never sends a
//! request twice on one connection: the duplicate could overwrite a newer write.
//!
//! ```text
//! front end threads ─ submit ─► in flight ─► out ──────► server
//! front end ◄── replies ◄── in flight ◄── reader thread ◄──┘ (also reconnects)
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::dial::Dialer;
use crate::wire::{self, Command, Found, Request, SHUTDOWN};
use crate::{ServeError, Source};

/// Interval at which threads poll for a condition.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Approximate bytes per socket write.
const PIECE_BYTES: usize = 1 << 20;
/// Stopping a queue waits for its in-flight requests. If the server is down this long meanwhile, the disk shuts down:
/// otherwise those requests could take effect without the client's knowledge.
pub(crate) const STOP_SECONDS_MAX: u32 = 30;

/// The request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failed;

/// The front end's handle for one request: supplies its payload and completes it.
pub(crate) trait Asker: Send + 'static {
    /// Appends the `len` bytes to write. Called again if the request is resent.
    fn payload(&self, len: u32, into: &mut Vec<u8>) -> io::Result<()>;

    /// Completes the request, with the data of a read. Called once.
    fn answer(&self, done: Result<&[u8], Failed>);
}

/// A pending request.
#[derive(Debug)]
pub(crate) struct Order<A> {
    /// The front end queue that submitted it.
    pub(crate) queue: u16,
    pub(crate) request: Request,
    pub(crate) asker: A,
}

struct InFlight<A> {
    order: Order<A>,
    /// The number of the connection it was sent on, or 0 if unsent.
    sent_on: u64,
    /// The payload could not be read, so the write was not sent and must fail.
    is_spoiled: bool,
}

struct Orders<A> {
    by_cookie: BTreeMap<u64, InFlight<A>>,
    /// In-flight requests per queue.
    counts: BTreeMap<u16, usize>,
    next: u64,
    /// The link has shut down and fails all requests.
    is_over: bool,
}

/// The sending half of the connection. `stream` is `None` while disconnected.
#[derive(Default)]
struct Out {
    stream: Option<UnixStream>,
    connection: u64,
}

/// A client of one export, across reconnects.
pub(crate) struct Link<A> {
    source: Source,
    pub(crate) found: Found,
    /// Lock order: `out` before `orders`.
    out: Mutex<Out>,
    orders: Mutex<Orders<A>>,
    answered: Condvar,
    is_away: AtomicBool,
    /// Shuts down the disk, with the reason.
    ended: Box<dyn Fn(String) + Send + Sync>,
}

impl<A> fmt::Debug for Link<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({:?})", self.source)
    }
}

impl<A: Asker> Link<A> {
    /// Connects, and keeps reconnecting. Calls `ended` if the disk is permanently lost.
    pub(crate) fn open(
        source: Source,
        ended: impl Fn(String) + Send + Sync + 'static,
    ) -> Result<Arc<Self>, ServeError> {
        let mut dialer = Dialer::new(source, None);
        let stream = dialer.connect()?;
        Ok(Self::start(dialer, Some(stream), ended))
    }

    /// Without a stream, requests wait for the first connection.
    pub(crate) fn start(
        dialer: Dialer,
        stream: Option<UnixStream>,
        ended: impl Fn(String) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let link = Arc::new(Self {
            found: dialer.found,
            source: dialer.source.clone(),
            out: Mutex::default(),
            orders: Mutex::new(Orders::default()),
            answered: Condvar::new(),
            is_away: AtomicBool::new(stream.is_none()),
            ended: Box::new(ended),
        });
        let ours = Arc::clone(&link);
        start("nbd", move || ours.run(dialer, stream));
        link
    }

    pub(crate) fn export(&self) -> &str {
        &self.source.export
    }

    /// Registers requests as in flight and returns their cookies for [`Self::submit`].
    pub(crate) fn note(&self, orders: Vec<Order<A>>) -> Vec<u64> {
        let mut all = lock(&self.orders);
        if all.is_over {
            for order in &orders {
                order.asker.answer(Err(Failed));
            }
            return Vec::new();
        }
        let numbered = orders.into_iter().map(|order| all.insert(order));
        numbered.collect()
    }

    /// Fails all pending and future requests, so that they cannot block a shutdown.
    pub(crate) fn refuse(&self) {
        let mut all = lock(&self.orders);
        all.is_over = true;
        for one in std::mem::take(&mut all.by_cookie).into_values() {
            one.order.asker.answer(Err(Failed));
        }
        all.counts.clear();
        drop(all);
        self.answered.notify_all();
    }

    pub(crate) fn is_away(&self) -> bool {
        self.is_away.load(Ordering::Relaxed)
    }

    /// Sends registered requests, now or after the reconnect.
    pub(crate) fn submit(&self, cookies: &[u64]) {
        self.send(&lock(&self.out), cookies);
    }

    /// The number of a queue's in-flight requests.
    pub(crate) fn count(&self, queue: u16) -> usize {
        lock(&self.orders).count(queue)
    }

    /// Writes the requests not yet sent on this connection. The reader thread detects errors and resends.
    fn send(&self, out: &Out, cookies: &[u64]) {
        let Some(mut stream) = out.stream.as_ref() else {
            return;
        };
        let mut bytes = Vec::new();
        for cookie in cookies {
            if let Some(one) = lock(&self.orders).by_cookie.get_mut(cookie)
                && one.sent_on != out.connection
            {
                one.sent_on = out.connection;
                one.is_spoiled = !one.order.encode(*cookie, &mut bytes);
            }
            if bytes.len() >= PIECE_BYTES {
                if stream.write_all(&bytes).is_err() {
                    return;
                }
                bytes.clear();
            }
        }
        stream.write_all(&bytes).ok();
    }

    /// The reader thread: reads replies and reconnects.
    fn run(self: &Arc<Self>, mut dialer: Dialer, mut first: Option<UnixStream>) {
        while let Some(stream) = first.take().or_else(|| self.connect_again(&mut dialer)) {
            let (lost, sender) = self.serve(&stream);
            self.is_away.store(true, Ordering::Relaxed);
            // Shut down first: a writer may be blocked while holding the lock.
            stream.shutdown(Shutdown::Both).ok();
            // Join the sender, or it could replace the next connection with this one.
            drop(sender.map(JoinHandle::join));
            lock(&self.out).stream = None;
            tracing::warn!(export = self.export(), why = %lost, "server unavailable; requests are queued");
        }
    }

    /// Resends pending requests and reads replies until the connection is lost.
    fn serve(self: &Arc<Self>, stream: &UnixStream) -> (io::Error, Option<JoinHandle<()>>) {
        let (out, input) = match (stream.try_clone(), stream.try_clone()) {
            (Ok(out), Ok(input)) => (out, input),
            (Err(error), _) | (_, Err(error)) => return (error, None),
        };
        // Resend from another thread: the server stops reading unless its replies are read.
        let ours = Arc::clone(self);
        let sender = start("nbd-again", move || {
            let mut to = lock(&ours.out);
            to.stream = Some(out);
            to.connection += 1;
            let waiting: Vec<u64> = lock(&ours.orders).by_cookie.keys().copied().collect();
            ours.send(&to, &waiting);
        });
        let mut input = BufReader::new(input);
        let mut data = Vec::new();
        loop {
            if let Err(error) = self.take_answer(&mut input, &mut data) {
                return (error, Some(sender));
            }
        }
    }

    fn take_answer(&self, input: &mut BufReader<UnixStream>, data: &mut Vec<u8>) -> io::Result<()> {
        let (cookie, error) = wire::reply(input)?;
        if error == SHUTDOWN {
            // The request stays pending: the server will be replaced, or the volume has a new owner.
            return Err(io::Error::other("it is shutting down"));
        }
        let len = {
            let orders = lock(&self.orders);
            let one = orders.by_cookie.get(&cookie);
            one.ok_or(io::ErrorKind::InvalidData)?.order.answer_bytes()
        };
        data.resize(if error == 0 { len } else { 0 }, 0);
        input.read_exact(data)?;
        // Complete under the lock, so that `settle` sees an empty queue only after all completions.
        let mut orders = lock(&self.orders);
        if let Some(one) = orders.remove(cookie) {
            one.order.asker.answer(match error {
                0 if !one.is_spoiled => Ok(data),
                _ => Err(Failed),
            });
        }
        drop(orders);
        self.answered.notify_all();
        Ok(())
    }

    /// Returns `None` if the disk has shut down.
    fn connect_again(&self, dialer: &mut Dialer) -> Option<UnixStream> {
        let next = dialer.reconnect(|| lock(&self.orders).is_over);
        let stream = next
            .inspect_err(|why| (self.ended)((*why).to_owned()))
            .ok()??;
        self.is_away.store(false, Ordering::Relaxed);
        tracing::info!(export = self.export(), "server reconnected");
        Some(stream)
    }

    /// Waits for a queue's in-flight requests. Fails, and shuts down the disk, if the server stays down.
    pub(crate) fn settle(&self, queue: u16) -> io::Result<()> {
        let mut seconds_away = 0;
        let mut orders = lock(&self.orders);
        while orders.count(queue) > 0 {
            seconds_away = match self.is_away() {
                true => seconds_away + 1,
                false => 0,
            };
            if seconds_away > STOP_SECONDS_MAX {
                let why = "the VM stopped or reset while the server holding its last writes was unavailable";
                (self.ended)(why.to_owned());
                return Err(io::Error::other(why));
            }
            let waited = self.answered.wait_timeout(orders, Duration::from_secs(1));
            (orders, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }
}

impl<A> Default for Orders<A> {
    fn default() -> Self {
        Self {
            by_cookie: BTreeMap::new(),
            counts: BTreeMap::new(),
            next: 0,
            is_over: false,
        }
    }
}

impl<A> Orders<A> {
    fn insert(&mut self, order: Order<A>) -> u64 {
        let cookie = self.next;
        self.next += 1;
        *self.counts.entry(order.queue).or_default() += 1;
        let in_flight = InFlight {
            order,
            sent_on: 0,
            is_spoiled: false,
        };
        self.by_cookie.insert(cookie, in_flight);
        cookie
    }

    fn remove(&mut self, cookie: u64) -> Option<InFlight<A>> {
        let one = self.by_cookie.remove(&cookie)?;
        let count = self.counts.get_mut(&one.order.queue);
        *count.expect("counted when it came") -= 1;
        Some(one)
    }

    fn count(&self, queue: u16) -> usize {
        self.counts.get(&queue).copied().unwrap_or(0)
    }
}

impl<A: Asker> Order<A> {
    /// Returns false if a write's payload cannot be read.
    fn encode(&self, cookie: u64, into: &mut Vec<u8>) -> bool {
        let Request { command, len, .. } = self.request;
        let start = into.len();
        into.extend_from_slice(&wire::header(self.request, cookie));
        if command == Command::Write
            && let Err(error) = self.asker.payload(len, into)
        {
            // Send a flush under this cookie instead. Its reply fails the write.
            tracing::warn!(%error, "cannot reread the data of an in-flight write");
            into.truncate(start);
            into.extend_from_slice(&wire::header(wire::NOTHING, cookie));
            return false;
        }
        true
    }

    /// Payload bytes of a successful reply.
    fn answer_bytes(&self) -> usize {
        match self.request.command {
            Command::Read => usize::try_from(self.request.len).expect("32 MiB at most"),
            _ => 0,
        }
    }
}

/// Ignores poisoning: lock holders do not panic, and if one did, other threads should continue.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn start<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let started = std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work);
    started.expect("the system gives a thread")
}

#[expect(clippy::disallowed_methods, reason = "a process of its own")]
pub(crate) fn pause() {
    std::thread::sleep(CONNECT_PAUSE);
}
