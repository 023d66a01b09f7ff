//! The socket interface: listeners, byte streams and peer identity.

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

/// The identity of the other end of a connection, as used by protocol rule 17.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    /// A local process.
    Process { pid: u32, uid: u32 },
    /// A local process whose pid is hidden, because it is in another PID namespace. Its connections cannot be grouped,
    /// so each counts as a separate client.
    Hidden { connection: u64, uid: u32 },
    /// A TCP peer.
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

    /// The bound address, including the port that the system chose for port 0.
    fn address(&self) -> Address;
}

/// A connection, closed on drop. One task may read while another writes.
pub trait Stream: fmt::Debug + 'static {
    /// A connection that is detached from any shard.
    type Loose: fmt::Debug + 'static;

    /// Detaches the connection so that another shard can adopt it ([`crate::World::take_up`]). No received data is
    /// lost.
    fn let_go(self) -> io::Result<Self::Loose>;

    /// Non-blocking read: appends to `into`, up to its spare capacity, which must not be zero. Returns the byte count,
    /// which is 0 at EOF. `None` means that no data is available, or that reads are being coalesced until
    /// [`Stream::readable`] returns.
    fn read_now(&self, into: &mut Vec<u8>) -> impl Future<Output = io::Result<Option<usize>>>;

    /// Like [`Stream::read_now`], but overwrites the start of `into`, which must not be empty.
    async fn read_now_over(&self, into: &mut [u8]) -> io::Result<Option<usize>> {
        let mut arrived = Vec::with_capacity(into.len());
        let count = self.read_now(&mut arrived).await?;
        into[..arrived.len()].copy_from_slice(&arrived);
        Ok(count)
    }

    /// Waits until [`Stream::read_now`] has data, EOF or an error to return. Holds no buffer, so idle connections are
    /// cheap. Cancellation-safe. It may return spuriously, so call it in a loop.
    fn readable(&self) -> impl Future<Output = io::Result<()>>;

    /// Waits until the peer has closed, even if unread data remains. Cancellation-safe. Must not be awaited
    /// concurrently with [`Stream::readable`].
    fn left(&self) -> impl Future<Output = ()>;

    /// Whether the peer has closed: the non-blocking form of [`Stream::left`].
    fn has_left(&self) -> bool {
        self.left().now_or_never().is_some()
    }

    /// Like [`Stream::read_now`], but waits for data.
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

    /// Like [`Stream::write_all`], but may wait briefly to be batched with writes to other connections. The data may be
    /// sent even if the future is dropped during that wait, so do not use this where cancellation must keep it from the
    /// peer.
    fn write_batched(&self, parts: &mut [IoSlice<'_>]) -> impl Future<Output = io::Result<()>> {
        self.write_all(parts)
    }

    /// Shuts down both directions. Pending and later reads return 0 or an error, and writes fail.
    fn shutdown(&self);

    fn peer(&self) -> Peer;
}
