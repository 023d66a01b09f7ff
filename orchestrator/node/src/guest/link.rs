//! One connection to a guest agent: the handshake, and the routing of frames to sessions.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::guest;
use blixard_guest::protocol::{
    AGENT, CONNECTIONS_MAX, DATA_BYTES_MAX, Frame, Message, Process, Request, SESSIONS_MAX, WINDOW,
};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncWriteExt as _, BufReader};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};

use super::session::{Receiver, Sender, Session};
use orchestrator_runtime::clock::now_ms;

/// A guest drops the greeting if it arrives while the agent opens its port.
const GREETING_INTERVAL: Duration = Duration::from_secs(10);
/// Limits the CPU time that a guest can take with frames that belong to no session.
const STRAY_FRAME_PAUSE: Duration = Duration::from_millis(1);
/// A freeze has to flush the guest's dirty pages first.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(60);
/// The window, plus the messages that open and end a session. A guest that exceeds it loses the session.
const INBOX_MESSAGES_MAX: usize = WINDOW + 4;

/// An agent from version 0.2.0 counts connections as sessions, so they must leave room for health checks and commands.
const CONNECTIONS_MAX_OF_OLD_AGENT: usize = 192;
/// Formatting a large volume takes minutes under emulation.
const AGENT_COMMAND_WAIT_MAX: Duration = Duration::from_secs(600);
const AGENT_ERROR_BYTES_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub struct Link(watch::Sender<Routes>, Arc<Shared>);

/// Outlives each connection to the agent.
#[derive(Debug)]
struct Shared {
    /// Forwarded connections take turns here, so that only one of their frames at a time delays other sessions.
    traffic: Arc<Semaphore>,
    /// Each clone keeps the VM awake.
    awake: Arc<()>,
    is_reported_missing: AtomicBool,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            traffic: Arc::new(Semaphore::new(1)),
            awake: Arc::default(),
            is_reported_missing: AtomicBool::new(false),
        }
    }
}

/// Why a session is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// It does not keep the VM awake.
    Probe,
    User,
    Traffic,
}

#[derive(Debug, Default)]
struct Routes {
    /// Set while the agent is connected.
    outbox: Option<mpsc::Sender<Frame>>,
    /// The ID of the greeting that began the connection.
    connection: u64,
    has_room_for_connections: bool,
    sessions: BTreeMap<u64, Route>,
}

#[derive(Debug)]
struct Route {
    inbox: mpsc::Sender<Message>,
    window: Arc<Semaphore>,
    purpose: Purpose,
}

impl Drop for Route {
    fn drop(&mut self) {
        self.window.close();
    }
}

/// Ends all sessions when the connection ends or its task is cancelled.
struct Disconnect<'a>(&'a Link);

impl Drop for Disconnect<'_> {
    fn drop(&mut self) {
        self.0.0.send_replace(Routes::default());
    }
}

impl Link {
    /// Returns when the stream closes.
    pub async fn serve(&self, stream: Stream) {
        let ((reader, mut writer), (outbox, mut frames)) =
            (tokio::io::split(stream), mpsc::channel::<Frame>(WINDOW));
        let write = async {
            while let Some(frame) = frames.recv().await
                && writer.write_all(&frame.encode()).await.is_ok()
            {}
        };
        let mut reader = BufReader::with_capacity(DATA_BYTES_MAX, reader);
        let read = async { while self.converse(&mut reader, &outbox).await.is_some() {} };
        tokio::select! { () = write => {} () = read => {} }
    }

    /// Greets the agent and routes its frames. Returns `Some` if the agent has to be greeted again.
    async fn converse(
        &self,
        reader: &mut BufReader<impl AsyncRead + Unpin>,
        outbox: &mpsc::Sender<Frame>,
    ) -> Option<()> {
        let hello = Frame {
            session: u64::from_le_bytes(random()),
            message: Message::Hello,
        };
        outbox.send(hello.clone()).await.ok()?;
        loop {
            match tokio::time::timeout_at(next_greeting(), guest::read(reader)).await {
                Ok(Ok(frame)) if frame == hello => break,
                Ok(Ok(Frame {
                    message: Message::Started,
                    ..
                }))
                | Err(_) => return Some(()),
                Ok(frame) => drop(frame.ok()?),
            }
        }
        // Only now, or the time could be stale when the guest reads it. The agent applies it before any session.
        outbox.send(refresh()).await.ok()?;
        let _disconnect = Disconnect(self);
        self.0
            .send_modify(|it| (it.outbox, it.connection) = (Some(outbox.clone()), hello.session));
        loop {
            match guest::read(reader).await.ok()? {
                Frame {
                    message: Message::Started,
                    ..
                } => return Some(()),
                frame if self.0.borrow().sessions.contains_key(&frame.session) => self.route(frame),
                _ => tokio::time::sleep(STRAY_FRAME_PAUSE).await,
            }
        }
    }

    fn route(&self, Frame { session, message }: Frame) {
        let is_delivered =
            self.0
                .borrow()
                .sessions
                .get(&session)
                .is_none_or(|route| match message {
                    Message::Ack => {
                        route
                            .window
                            .add_permits(usize::from(route.window.available_permits() < WINDOW));
                        true
                    }
                    message => route.inbox.try_send(message).is_ok(),
                });
        if !is_delivered {
            self.0.send_modify(|it| drop(it.sessions.remove(&session)));
        }
    }

    /// Resets the guest's clock and entropy again, after a pause.
    pub fn refresh(&self) {
        if let Some(outbox) = &self.0.borrow().outbox {
            outbox.try_send(refresh()).ok();
        }
    }

    pub async fn connected(&self) {
        self.0
            .subscribe()
            .wait_for(|it| it.outbox.is_some())
            .await
            .ok();
    }

    /// Returns a future that ends with the current connection.
    pub fn disconnected(&self) -> impl Future<Output = ()> + use<> {
        let (mut routes, connection) = (self.0.subscribe(), self.0.borrow().connection);
        async move {
            let ended = routes.wait_for(|it| it.outbox.is_none() || it.connection != connection);
            drop(ended.await);
        }
    }

    /// For an agent that has [`blixard_guest::protocol::WATCH`].
    pub(super) fn allow_all_connections(&self) {
        self.0
            .send_modify(|it| it.has_room_for_connections = it.outbox.is_some());
    }

    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.1.awake) > 1 || self.0.borrow().count(|it| it != Purpose::Probe) > 0
    }

    /// The VM is not idle until the result is dropped.
    pub(super) fn keep_awake(&self) -> Arc<()> {
        Arc::clone(&self.1.awake)
    }

    pub fn connections(&self) -> usize {
        self.0.borrow().count(|it| it == Purpose::Traffic)
    }

    /// Opens a session, which keeps the VM awake.
    pub async fn open(&self, request: Request) -> io::Result<Session> {
        let is_traffic = matches!(request, Request::Connect { .. });
        self.start(
            request,
            if is_traffic {
                Purpose::Traffic
            } else {
                Purpose::User
            },
        )
        .await
    }

    /// Opens a session that does not count as activity.
    pub(super) async fn open_probe(&self, request: Request) -> io::Result<Session> {
        self.start(request, Purpose::Probe).await
    }

    /// Opens a session without waiting for `Opened`, which saves a round trip.
    pub(crate) async fn open_unconfirmed(&self, request: Request) -> io::Result<Session> {
        let session = self.register(Purpose::User)?;
        session.sender.send(Message::Open(request)).await?;
        Ok(session)
    }

    /// Runs a subcommand of the agent, and returns its message if it fails.
    pub(crate) async fn run_agent_command(
        &self,
        command: &str,
        argument: String,
    ) -> io::Result<()> {
        let session = self.open(as_root([AGENT, command, &argument])).await?;
        failure_of(command, session)
            .await?
            .map_or(Ok(()), |why| Err(io::Error::other(why)))
    }

    /// Makes a call that does not count as activity. Returns its exit code and the start of its reply.
    pub(super) async fn call(
        &self,
        call: &blixard_guest::calls::Call,
    ) -> io::Result<(u8, Vec<u8>)> {
        let (mut session, mut reply) = (self.register(Purpose::Probe)?, Vec::new());
        session
            .sender
            .send(Message::Open(call.request(Process::default())))
            .await?;
        session.sender.send(Message::Eof).await?;
        loop {
            match session.receiver.next().await? {
                Message::Data(data) if reply.len() < DATA_BYTES_MAX => reply.extend(data),
                Message::Exit(code) => return Ok((code, reply)),
                _ => {}
            }
        }
    }

    pub(super) fn report_missing(&self) -> bool {
        !self.1.is_reported_missing.swap(true, Ordering::Relaxed)
    }

    /// Mounts the volumes that the boot has left unmounted, or returns why it cannot.
    pub(super) async fn mount_pending(&self) -> io::Result<Option<String>> {
        failure_of("mount", self.open_probe(as_root([AGENT, "mount"])).await?).await
    }

    fn register(&self, purpose: Purpose) -> io::Result<Session> {
        let (id, window) = (
            u64::from_le_bytes(random()),
            Arc::new(Semaphore::new(WINDOW)),
        );
        let (inbox, messages) = mpsc::channel(INBOX_MESSAGES_MAX);
        let mut outbox = Err("the guest agent is not running");
        self.0.send_modify(|routes| {
            routes.sessions.retain(|_, it| !it.inbox.is_closed());
            let connections = routes.count(|it| it == Purpose::Traffic);
            let connections_max = if routes.has_room_for_connections { CONNECTIONS_MAX } else { CONNECTIONS_MAX_OF_OLD_AGENT };
            if purpose == Purpose::Traffic && connections >= connections_max {
                outbox = Err("the guest agent forwards as many connections as it can; put the VM on a named network");
            } else if purpose != Purpose::Traffic && routes.sessions.len() - connections >= SESSIONS_MAX {
                outbox = Err("the guest agent has 256 open sessions; close one first");
            } else if let Some(open) = &routes.outbox {
                outbox = Ok(open.clone());
                routes.sessions.insert(
                    id,
                    Route {
                        inbox,
                        window: Arc::clone(&window),
                        purpose,
                    },
                );
            }
        });
        let sender = Sender {
            id,
            outbox: outbox.map_err(io::Error::other)?,
            window,
            turn: (purpose == Purpose::Traffic).then(|| Arc::clone(&self.1.traffic)),
        };
        Ok(Session {
            receiver: Receiver {
                sender: sender.clone(),
                messages,
            },
            sender,
        })
    }

    async fn start(&self, request: Request, purpose: Purpose) -> io::Result<Session> {
        let mut session = self.register(purpose)?;
        let opening = async {
            session.sender.send(Message::Open(request)).await?;
            session.receiver.next().await
        };
        match timeout(OPEN_WAIT_MAX, opening).await {
            Ok(Ok(Message::Opened)) => Ok(session),
            Ok(Err(error)) => Err(error),
            _ => Err(io::Error::other(
                "the guest agent does not respond; see `blixard vm logs`",
            )),
        }
    }
}

impl Routes {
    fn count(&self, is_wanted: impl Fn(Purpose) -> bool) -> usize {
        self.sessions
            .values()
            .filter(|it| is_wanted(it.purpose) && !it.inbox.is_closed())
            .count()
    }
}

/// Waits for a subcommand of the agent.
async fn failure_of(command: &str, mut session: Session) -> io::Result<Option<String>> {
    let run = async {
        let mut errors = Vec::new();
        loop {
            match session.receiver.next().await? {
                Message::Stderr(data) if errors.len() < AGENT_ERROR_BYTES_MAX => {
                    errors.extend(data);
                }
                Message::Exit(0) => return Ok(None),
                Message::Exit(2) => {
                    return Ok(Some(format!(
                        "its guest agent is too old to {command} a volume"
                    )));
                }
                Message::Exit(_) => break,
                _ => {}
            }
        }
        let errors = String::from_utf8_lossy(&errors);
        Ok(Some(guest::printable(
            errors.rsplit("blixard-guest: ").next().unwrap_or_default(),
        )))
    };
    timeout(AGENT_COMMAND_WAIT_MAX, run).await?
}

/// The guests without an agent are all greeted at the same time, which costs one wake-up.
fn next_greeting() -> Instant {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    let passed = (FIRST.elapsed() + GREETING_INTERVAL / 2).as_secs() / GREETING_INTERVAL.as_secs();
    *FIRST + GREETING_INTERVAL * u32::try_from(passed + 1).expect("within 1,000 years")
}

pub fn as_root(command: impl IntoIterator<Item = impl Into<String>>) -> Request {
    let process = Process {
        command: command.into_iter().map(Into::into).collect(),
        directory: Some("/".to_owned()),
        user: Some("0".to_owned()),
        ..Process::default()
    };
    Request::Exec {
        process,
        terminal: None,
    }
}

pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has a random number generator");
    bytes
}

fn refresh() -> Frame {
    Frame {
        session: 0,
        message: Message::Refresh {
            unix_ms: now_ms(),
            entropy: random(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_guest_that_floods_loses_its_session_and_cannot_send_escape_codes() {
        let ((ours, theirs), link) = (tokio::io::duplex(1 << 20), Link::default());
        let agent = async {
            let mut theirs = BufReader::new(theirs);
            theirs.write_all(&vec![0xff; 600 << 10]).await.unwrap();
            while let Ok(Frame { session, message }) = guest::read(&mut theirs).await {
                let replies = match message {
                    Message::Hello => vec![Message::Hello],
                    Message::Open(Request::Freeze) => vec![Message::Failed("\x1b[2J".repeat(1000))],
                    Message::Open(_) => {
                        [vec![Message::Opened], vec![Message::Data(vec![1]); 1000]].concat()
                    }
                    _ => vec![],
                };
                for message in replies {
                    theirs
                        .write_all(&Frame { session, message }.encode())
                        .await
                        .unwrap();
                }
            }
        };
        let host = async {
            link.connected().await;
            let mut flooded = link.open(Request::Connect { port: 1 }).await.unwrap();
            let error = link.open(Request::Freeze).await.unwrap_err().to_string();
            assert!(error.len() == 200 && !error.contains('\x1b'), "{error:?}");
            assert!(flooded.receiver.messages.len() <= INBOX_MESSAGES_MAX);
            assert!(flooded.exit_code().await.is_err());
        };
        tokio::select! {
            () = host => {}
            () = agent => panic!("the host disconnected"),
            () = link.serve(Box::new(ours)) => panic!("the link ended"),
        }
    }
}
