//! Multiplexes sessions over the serial port. Each session has a thread, and a slow one delays no other.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use blixard_guest::protocol::{
    CONNECTIONS_MAX, DATA_BYTES_MAX, FRAME_BYTES_MAX, Frame, Message, Request, SESSIONS_MAX, WINDOW,
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::kernel;

/// The total limit. The host ensures that forwarded connections leave room for other sessions.
const OPEN_MAX: usize = SESSIONS_MAX + CONNECTIONS_MAX;
/// Closed sessions are forgotten when the table has doubled, or has this size.
const SWEEP_MIN: usize = 16;
const SMALL_STACK_BYTES: usize = 128 << 10;

/// Forwarded connections take turns here, so that only one competes with a health check or command for the port.
static TRAFFIC: Mutex<()> = Mutex::new(());

/// Serves one request and returns its exit code.
type Handler = fn(Request, Input, &Session) -> io::Result<u8>;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Clone)]
pub(crate) struct Session {
    id: u64,
    port: Arc<Mutex<File>>,
    shared: Arc<(Mutex<State>, Condvar)>,
}

#[derive(Default)]
struct State {
    unacknowledged: usize,
    is_closed: bool,
    input: Option<SyncSender<Vec<u8>>>,
    terminal: Option<File>,
    /// The process group that gets the host's signals.
    group: Option<Pid>,
    on_close: Option<Box<dyn FnOnce() + Send>>,
}

/// Returns only if the port fails.
pub(crate) fn serve(port: File, handler: Handler) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(DATA_BYTES_MAX, port.try_clone()?);
    let port = Arc::new(Mutex::new(port));
    let new = |id| Session {
        id,
        port: Arc::clone(&port),
        shared: Arc::default(),
    };
    let (mut sessions, mut sweep_at) = (BTreeMap::<u64, Session>::new(), SWEEP_MIN);
    // A reusable thread runs a session whenever it is idle. Starting a thread is a large part of a function's latency.
    let (worker, jobs) = mpsc::sync_channel::<Job>(0);
    thread::Builder::new().spawn(move || jobs.into_iter().for_each(|job| job()))?;
    new(0).send(Message::Started)?;
    loop {
        let mut bytes = Vec::new();
        let read = (&mut reader)
            .take(FRAME_BYTES_MAX)
            .read_until(0, &mut bytes);
        if read.inspect_err(|_| sessions.values().for_each(Session::close))? == 0 {
            sessions.values().for_each(Session::close);
            // Without a host, reads return at once but writes wait.
            lock(&port).write_all(&[0])?;
        }
        let Some(Frame {
            session: id,
            message,
        }) = Frame::decode(&mut bytes)
        else {
            continue;
        };
        match message {
            Message::Hello => {
                sessions.values().for_each(Session::close);
                new(id).send(Message::Hello)?;
            }
            Message::Refresh { unix_ms, entropy } => {
                if let Err(error) = kernel::set_clock(unix_ms).and(kernel::reseed(entropy)) {
                    eprintln!("blixard-guest: cannot reset the clock and entropy: {error}");
                }
            }
            Message::Open(request) => {
                if sessions.len() >= sweep_at {
                    sessions.retain(|_, it| !it.state().is_closed);
                    sweep_at = (2 * sessions.len()).clamp(SWEEP_MIN, OPEN_MAX);
                }
                let started = match sessions.len() < OPEN_MAX {
                    true => new(id).start(request, handler, &worker),
                    false => Err(io::Error::other("too many open sessions")),
                };
                match started {
                    Ok(session) => drop(sessions.insert(id, session)),
                    Err(error) => new(id).send(Message::Failed(error.to_string()))?,
                }
            }
            message => {
                if let Some(session) = sessions.get(&id) {
                    session.receive(message);
                }
            }
        }
    }
}

impl Session {
    fn start(
        self,
        request: Request,
        handler: Handler,
        worker: &SyncSender<Job>,
    ) -> io::Result<Self> {
        let (sender, chunks) = mpsc::sync_channel(WINDOW);
        self.state().input = Some(sender);
        let input = Input {
            session: self.clone(),
            chunks,
            buffered: VecDeque::new(),
        };
        let (session, is_connection) = (self.clone(), matches!(request, Request::Connect { .. }));
        let job = Box::new(move || {
            let outcome = handler(request, input, &session);
            session.close();
            session
                .send(
                    outcome.map_or_else(|error| Message::Failed(error.to_string()), Message::Exit),
                )
                .ok();
        });
        if let Err(TrySendError::Full(job) | TrySendError::Disconnected(job)) = worker.try_send(job)
        {
            if is_connection {
                small_thread()
            } else {
                thread::Builder::new()
            }
            .spawn(job)?;
        }
        Ok(self)
    }

    fn receive(&self, message: Message) {
        if message == Message::Close {
            return self.close();
        }
        let mut state = self.state();
        match message {
            // The window guarantees room, so this fails only if the handler has stopped reading.
            Message::Data(data) => drop(state.input.as_ref().map(|it| it.try_send(data))),
            Message::Eof => state.input = None,
            Message::Ack => {
                state.unacknowledged = state.unacknowledged.saturating_sub(1);
                self.shared.1.notify_all();
            }
            Message::Resize(size) => {
                drop(state.terminal.as_ref().map(|it| kernel::resize(it, size)));
            }
            Message::Exit(number) => {
                if let Some((group, signal)) =
                    state.group.zip(Signal::from_named_raw(number.into()))
                {
                    kill_process_group(group, signal).ok();
                }
            }
            _ => {}
        }
    }

    pub(crate) fn send(&self, message: Message) -> io::Result<()> {
        lock(&self.port).write_all(
            &Frame {
                session: self.id,
                message,
            }
            .encode(),
        )
    }

    /// A writer that sends its bytes as `Message::Data` or `Message::Stderr`.
    pub(crate) fn writer(&self, kind: fn(Vec<u8>) -> Message) -> Output {
        Output {
            session: self.clone(),
            kind,
            yields: false,
        }
    }

    pub(crate) fn set_process_group(&self, group: Option<Pid>) {
        self.state().group = group;
    }

    pub(crate) fn set_terminal(&self, terminal: File) {
        self.state().terminal = Some(terminal);
    }

    /// Replaces the action that interrupts the handler when the session ends.
    pub(crate) fn on_close(&self, action: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        match state.is_closed {
            true => action(),
            false => state.on_close = Some(Box::new(action)),
        }
    }

    fn close(&self) {
        let mut state = self.state();
        // Interrupt the handler before closing its input, so that a process does not treat truncated input as complete.
        if let Some(action) = state.on_close.take() {
            action();
        }
        *state = State {
            is_closed: true,
            ..State::default()
        };
        self.shared.1.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.shared.0)
    }
}

/// For the two threads of each forwarded connection.
pub(crate) fn small_thread() -> thread::Builder {
    thread::Builder::new().stack_size(SMALL_STACK_BYTES)
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The data that the host sends in a session.
pub(crate) struct Input {
    session: Session,
    chunks: Receiver<Vec<u8>>,
    buffered: VecDeque<u8>,
}

impl Input {
    /// The host closed the session, so the input may be incomplete.
    pub(crate) fn is_aborted(&self) -> bool {
        self.session.state().is_closed
    }

    pub(crate) fn ends_within(&self, timeout: Duration) -> bool {
        self.chunks.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected)
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.buffered.is_empty()
            && let Ok(chunk) = self.chunks.recv()
        {
            self.session.send(Message::Ack)?;
            self.buffered = chunk.into();
        }
        self.buffered.read(buffer)
    }
}

pub(crate) struct Output {
    session: Session,
    kind: fn(Vec<u8>) -> Message,
    yields: bool,
}

impl Output {
    /// Makes other sessions go first.
    pub(crate) fn yielding(self) -> Self {
        Self {
            yields: true,
            ..self
        }
    }
}

impl Write for Output {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let waited = self
            .session
            .shared
            .1
            .wait_while(self.session.state(), |it| it.unacknowledged >= WINDOW);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        if state.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        state.unacknowledged += 1;
        drop(state);
        let (len, _turn) = (
            data.len().min(DATA_BYTES_MAX),
            self.yields.then(|| lock(&TRAFFIC)),
        );
        self.session.send((self.kind)(data[..len].to_vec()))?;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
