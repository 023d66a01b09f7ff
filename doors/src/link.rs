//! The connection to the server, and all that has no answer yet.
//!
//! When the connection is lost a new one is made, for as long as it takes, and what was on its way is sent again, in its order.
//! No request is on one connection twice: the second one could take effect behind a newer write of the same place.
//!
//! ```text
//! a door's threads ─ submit ─► in flight ─► out ──► server
//! who asked ◄── answers ◄── in flight ◄── reading thread ◄──┘ (makes the next connection)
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

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::wire::{self, Command, Found, OpenError, Request, SHUTDOWN};
use crate::{ServeError, Source};

/// Between two attempts to reach a server that is away.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);
/// For the first bytes of a server.
const GREETING_WAIT_MAX: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};
/// Every so many attempts the log says why there is none.
const TOLD_EVERY: u32 = 100;
/// Requests are written in pieces of about so much.
const PIECE_BYTES: usize = 1 << 20;
/// Who stops a queue waits for what is on its way. If the server is away for so many seconds meanwhile, the disk ends:
/// to go on without those answers would let them take effect behind the back of who uses it.
pub(crate) const STOP_SECONDS_MAX: u32 = 30;

/// The server could not do it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Failed;

/// Who put a request, and is to be told what came of it.
pub(crate) trait Asker: Send + 'static {
    /// Appends what is to be written, `len` bytes. May be asked again: what was on its way when a connection was lost is sent again.
    fn payload(&self, len: u32, into: &mut Vec<u8>) -> io::Result<()>;

    /// Called once, with what was read.
    fn answer(&self, done: Result<&[u8], Failed>);
}

/// A request, until it is answered.
#[derive(Debug)]
pub(crate) struct Order<A> {
    /// The queue that it came by.
    pub(crate) queue: u16,
    pub(crate) request: Request,
    pub(crate) asker: A,
}

struct InFlight<A> {
    order: Order<A>,
    /// The connection that it was sent on; 0: none so far.
    sent_on: u64,
    /// What it writes could not be read any more, and the server got nothing of it.
    is_spoiled: bool,
}

struct Orders<A> {
    by_cookie: BTreeMap<u64, InFlight<A>>,
    /// How many there are of each queue that has had one.
    counts: BTreeMap<u16, usize>,
    next: u64,
    /// Nobody waits for a server any more.
    is_over: bool,
}

/// Where requests go out. None while there is no server.
#[derive(Default)]
struct Out {
    stream: Option<UnixStream>,
    connection: u64,
}

/// One export, on whatever connection.
pub(crate) struct Link<A> {
    source: Source,
    pub(crate) found: Found,
    /// Taken before `orders`, where both are.
    out: Mutex<Out>,
    orders: Mutex<Orders<A>>,
    answered: Condvar,
    is_away: AtomicBool,
    /// Ends the disk, with the reason.
    ended: Box<dyn Fn(String) + Send + Sync>,
}

impl<A> fmt::Debug for Link<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({:?})", self.source)
    }
}

impl<A: Asker> Link<A> {
    /// Connects, and from then on stays connected,
    /// until it calls `ended`: the disk is lost for good then.
    pub(crate) fn open(
        source: Source,
        ended: impl Fn(String) + Send + Sync + 'static,
    ) -> Result<Arc<Self>, ServeError> {
        let connected = connect(&source);
        let (stream, found) = connected.map_err(|why| ServeError::Export {
            of: source.clone(),
            why,
        })?;
        let link = Arc::new(Self {
            found,
            source,
            out: Mutex::default(),
            orders: Mutex::new(Orders::default()),
            answered: Condvar::new(),
            is_away: AtomicBool::new(false),
            ended: Box::new(ended),
        });
        let ours = Arc::clone(&link);
        start("nbd", move || ours.run(stream));
        Ok(link)
    }

    pub(crate) fn export(&self) -> &str {
        &self.source.export
    }

    /// From here on they are waited for. To be sent next.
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

    /// Fails all that has no answer, and all that is still to come: for who must end, and cannot while somebody waits.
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

    /// Sends what was noted, now or when there is a server.
    pub(crate) fn submit(&self, cookies: &[u64]) {
        self.send(&lock(&self.out), cookies);
    }

    /// Requests of a queue that have no answer.
    pub(crate) fn count(&self, queue: u16) -> usize {
        lock(&self.orders).count(queue)
    }

    /// Writes those that are not on this connection yet. Who reads finds out when it is lost, and they are sent again.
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

    /// Reads answers, connection after connection.
    fn run(self: &Arc<Self>, mut stream: UnixStream) {
        loop {
            let (lost, sender) = self.serve(&stream);
            self.is_away.store(true, Ordering::Relaxed);
            // First: somebody may be in the middle of a write, with the lock.
            stream.shutdown(Shutdown::Both).ok();
            // Or it could put this connection in the place of the next one.
            drop(sender.map(JoinHandle::join));
            lock(&self.out).stream = None;
            tracing::warn!(export = self.export(), why = %lost, "server unavailable; requests are queued");
            let Some(next) = self.connect_again() else {
                return;
            };
            stream = next;
            self.is_away.store(false, Ordering::Relaxed);
            tracing::info!(export = self.export(), "server reconnected");
        }
    }

    /// Until the connection is lost.
    fn serve(self: &Arc<Self>, stream: &UnixStream) -> (io::Error, Option<JoinHandle<()>>) {
        let (out, input) = match (stream.try_clone(), stream.try_clone()) {
            (Ok(out), Ok(input)) => (out, input),
            (Err(error), _) | (_, Err(error)) => return (error, None),
        };
        // By another thread: the server reads on only if somebody reads its answers.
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
            // Not an answer: there will be another server, or another owner.
            return Err(io::Error::other("it is shutting down"));
        }
        let len = {
            let orders = lock(&self.orders);
            let one = orders.by_cookie.get(&cookie);
            one.ok_or(io::ErrorKind::InvalidData)?.order.answer_bytes()
        };
        data.resize(if error == 0 { len } else { 0 }, 0);
        input.read_exact(data)?;
        // Answered with the lock: who waits for a queue to be empty must find that everybody was told.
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

    /// None: the disk has ended.
    fn connect_again(&self) -> Option<UnixStream> {
        let is_over = || lock(&self.orders).is_over;
        let next = connect_again((&self.source, self.found), is_over);
        next.unwrap_or_else(|why| {
            (self.ended)(why.to_owned());
            None
        })
    }

    /// Returns once nothing of a queue is on its way. Fails, and ends the disk, if the server is away for long.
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
    /// False: it cannot be sent as it was asked for.
    fn encode(&self, cookie: u64, into: &mut Vec<u8>) -> bool {
        let Request { command, len, .. } = self.request;
        let start = into.len();
        into.extend_from_slice(&wire::header(self.request, cookie));
        if command == Command::Write
            && let Err(error) = self.asker.payload(len, into)
        {
            // Something must be asked under its cookie, and its answer is the failure.
            tracing::warn!(%error, "cannot reread the data of an in-flight write");
            into.truncate(start);
            into.extend_from_slice(&wire::header(wire::NOTHING, cookie));
            return false;
        }
        true
    }

    /// How many bytes follow an answer without an error.
    fn answer_bytes(&self) -> usize {
        match self.request.command {
            Command::Read => usize::try_from(self.request.len).expect("32 MiB at most"),
            _ => 0,
        }
    }
}

pub(crate) fn connect(to: &Source) -> Result<(UnixStream, Found), OpenError> {
    let stream = UnixStream::connect(&to.server)?;
    // A server that starts lets clients in before it serves them, and who is to stop must not wait for that.
    let mut greeting = [PollFd::new(&stream, PollFlags::IN)];
    if rustix::event::poll(&mut greeting, Some(&GREETING_WAIT_MAX)).map_err(io::Error::from)? == 0 {
        let text =
            "the server is not responding yet (after a crash it scans its cache first); try again";
        return Err(OpenError::Refused(text.to_owned()));
    }
    let found = wire::open(&stream, &to.export)?;
    Ok((stream, found))
}

/// Connects to what was lost, as often as it takes. None: nobody wants it any more. Fails where it is not what it was, for good.
pub(crate) fn connect_again(
    (source, known): (&Source, Found),
    is_over: impl Fn() -> bool,
) -> Result<Option<UnixStream>, &'static str> {
    let (export, server) = (&source.export, source.server.display());
    for attempt in 0_u32.. {
        if is_over() {
            return Ok(None);
        }
        match connect_to_same(source, known) {
            Ok(Some(stream)) => return Ok(Some(stream)),
            Ok(None) => {
                return Err(match known.is_read_only {
                    true => {
                        "the server no longer has this read-only view of another node's volume; open EXPORT@SNAPSHOT for a long-lived view"
                    }
                    false => "another node now owns the volume",
                });
            }
            Err(why) if attempt % TOLD_EVERY == TOLD_EVERY - 1 => {
                tracing::warn!(export, %server, %why, "server still unavailable");
            }
            Err(_told) => {}
        }
        pause();
    }
    unreachable!("nobody tries so often")
}

/// None: what who uses the disk has in its memory is not what the volume is any more.
fn connect_to_same(source: &Source, known: Found) -> Result<Option<UnixStream>, OpenError> {
    let (stream, found) = connect(source)?;
    if found.size_bytes < known.size_bytes {
        return Err(OpenError::Refused("the export has shrunk".to_owned()));
    }
    // A snapshot is the same for ever. What is read of another node's volume is of the moment of the connection.
    let is_ours = match known.is_read_only {
        true => source.export.contains('@'),
        false => !found.is_read_only,
    };
    Ok(is_ours.then_some(stream))
}

/// Nobody panics with a lock; and if somebody did, the others had better go on.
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
