//! The socket seam: byte streams, and who is at the other end.

use std::fmt;
use std::future::Future;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::path::PathBuf;

use futures_util::FutureExt;

/// Where to listen or connect.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
            Self::Tcp(addr) => write!(f, "tcp:{addr}"),
        }
    }
}

/// The other end of a connection, as far as it can be known: the identity of protocol rule 17.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    /// A process on this machine.
    Process { pid: u32, uid: u32 },
    /// A process on this machine that this one cannot see, as it is in another container. Which of its connections belong together is
    /// not known, so each is somebody else.
    Hidden { connection: u64, uid: u32 },
    /// A host.
    Host(std::net::IpAddr),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process { pid, uid } => write!(f, "process {pid} of user {uid}"),
            Self::Hidden { uid, .. } => write!(f, "a process of user {uid} in another container"),
            Self::Host(ip) => write!(f, "host {ip}"),
        }
    }
}

/// Accepts connections. Dropping it stops listening.
pub trait Listener: fmt::Debug + 'static {
    type Stream: Stream;

    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>>;

    /// The address bound, with the port that the system chose for port 0.
    fn address(&self) -> Address;
}

/// One connection. Reading and writing may go on at the same time from two tasks; of each kind one.
/// Dropping it closes it.
pub trait Stream: fmt::Debug + 'static {
    /// A connection that no shard holds.
    type Loose: fmt::Debug + 'static;

    /// Lets the shard go of it, for another one ([`crate::World::take_up`]). Nothing that has arrived is lost.
    fn let_go(self) -> io::Result<Self::Loose>;

    /// Appends what has arrived to `into`, at most its spare capacity (which must not be zero).
    /// Returns how many bytes; 0 means that the peer has closed, none that nothing has arrived, or that it is left to
    /// gather until [`Stream::readable`] returns.
    fn read_now(&self, into: &mut Vec<u8>) -> impl Future<Output = io::Result<Option<usize>>>;

    /// The same over the first bytes of `into`, which must not be empty.
    async fn read_now_over(&self, into: &mut [u8]) -> io::Result<Option<usize>> {
        let mut arrived = Vec::with_capacity(into.len());
        let count = self.read_now(&mut arrived).await?;
        into[..arrived.len()].copy_from_slice(&arrived);
        Ok(count)
    }

    /// Waits until [`Stream::read_now`] has more to say than that nothing has arrived. It holds no
    /// memory for what will come, so one that waits for days costs little; given up half-way, it
    /// loses nothing. It may return too early, so the caller looks and waits again.
    fn readable(&self) -> impl Future<Output = io::Result<()>>;

    /// Waits until the peer has closed, whatever of what it sent is still to be read. Given up half-way, it loses nothing. Not to be
    /// waited for together with [`Stream::readable`].
    fn left(&self) -> impl Future<Output = ()>;

    /// Whether [`Stream::left`] has nothing to wait for, as of this very moment.
    fn has_left(&self) -> bool {
        self.left().now_or_never().is_some()
    }

    /// As [`Stream::read_now`], but waits if nothing has arrived.
    async fn read(&self, into: &mut Vec<u8>) -> io::Result<usize> {
        loop {
            if let Some(count) = self.read_now(into).await? {
                return Ok(count);
            }
            self.readable().await?;
        }
    }

    /// Writes all parts, in order.
    fn write_all(&self, parts: &mut [IoSlice<'_>]) -> impl Future<Output = io::Result<()>>;

    /// The same, and it may wait a moment to go with what others write. Given up even then, it may be written: not for who gives up on
    /// what the peer would act on.
    fn write_batched(&self, parts: &mut [IoSlice<'_>]) -> impl Future<Output = io::Result<()>> {
        self.write_all(parts)
    }

    /// Ends both directions; pending and later reads return 0 or an error, writes an error.
    fn shutdown(&self);

    fn peer(&self) -> Peer;
}
