//! The protocol-independent block device interface that a front end such as NBD serves.

use std::future::Future;
use std::rc::Rc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use world::Peer;

/// Bytes that [`BlockDevice::prefetch`] holds in memory at a time.
pub const PREFETCH_HELD_BYTES: u64 = 4 << 20;

/// An open export. Offsets and lengths are multiples of 512 bytes and lie within the size: the front end validates
/// this, and the device asserts it.
pub trait BlockDevice: 'static {
    /// Identifies this device across a process handover. `None` if the contents may change meanwhile, so the connection
    /// must not silently continue.
    fn lasting(&self) -> Option<Lasting> {
        None
    }

    /// The client disconnected cleanly and will not rely on data that it cached.
    fn goodbye(&self) {}

    /// The client's connection to this same device was inherited from the previous process.
    fn goes_on(&self) {}

    fn size_bytes(&self) -> u64;

    fn access(&self) -> Access;

    fn read(&self, at: u64, len: u64) -> impl Future<Output = Result<Bytes, IoError>>;

    /// Returns once the write survives a process crash or, with [`Fua::Yes`], a power loss.
    ///
    /// Overlapping writes and zeroes take effect in the order in which their futures were first polled, across all
    /// connections. A client resends a stalled write after reconnecting, and the old write must not be applied last.
    fn write(&self, at: u64, data: Bytes, fua: Fua) -> impl Future<Output = Result<(), IoError>>;

    /// Zeroes the range in O(1).
    fn zero(&self, at: u64, len: u64, fua: Fua) -> impl Future<Output = Result<(), IoError>>;

    /// Makes every write acknowledged before this call, on any connection, survive a power loss.
    fn flush(&self) -> impl Future<Output = Result<(), IoError>>;

    /// Brings the range into the cache; best effort.
    fn prefetch(&self, at: u64, len: u64) -> impl Future<Output = Result<(), IoError>>;

    /// Returns up to `runs_max` consecutive extents from `at`. They may cover only the start of the range.
    fn status(
        &self,
        at: u64,
        len: u64,
        runs_max: usize,
    ) -> impl Future<Output = Result<Vec<Run>, IoError>>;

    /// Selects the snapshot or volume with which [`Self::changes`] compares this device.
    fn compare_with(&self, _base: &str) -> impl Future<Output = Result<(), ConnectError>> {
        async {
            Err(ConnectError::Invalid(
                "this export does not track changes".to_owned(),
            ))
        }
    }

    /// Like [`Self::status`], but [`RunKind::Data`] marks a range that may differ from the base.
    fn changes(
        &self,
        _at: u64,
        len: u64,
        _runs_max: usize,
    ) -> impl Future<Output = Result<Vec<Run>, IoError>> {
        async move {
            Ok(vec![Run {
                len,
                kind: RunKind::Data,
            }])
        }
    }
}

/// Identifies a volume that this server owns. While both fields are unchanged, no other server has written it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lasting {
    pub volume: [u8; 16],
    pub epoch: u64,
}

/// Identifies a local block device across its connections, which different processes may open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Session {
    /// Chosen at random by the client.
    pub id: u32,
    /// What the server returned for the previous connection. Empty for the first.
    pub token: Vec<u8>,
}

impl Session {
    pub const TOKEN_BYTES_MAX: usize = 64;
    /// Linux has no process ID with this bit.
    const MARK: u32 = 1 << 31;

    pub fn new(id: u32, token: Vec<u8>) -> Self {
        Self { id, token }
    }

    /// Whether the peer stands for a session instead of a process.
    pub fn is_peer(peer: &Peer) -> bool {
        matches!(peer, Peer::Process { pid, .. } if pid & Self::MARK != 0)
    }

    /// The client's identity under rule 17. A remote host keeps its own.
    pub(crate) fn peer(id: Option<u32>, peer: Peer) -> Peer {
        match (id, peer) {
            (Some(id), Peer::Process { uid, .. } | Peer::Hidden { uid, .. }) => Peer::Process {
                pid: id | Self::MARK,
                uid,
            },
            (_, peer) => peer,
        }
    }
}

/// Resolves export names for a front end.
pub trait Exports: 'static {
    type Device: BlockDevice;

    /// Opens the export for a new connection and returns that connection's handle. When its last handle is dropped, the
    /// export may drain and detach (rule 15).
    fn connect(
        &self,
        name: &str,
        peer: &Peer,
    ) -> impl Future<Output = Result<Rc<Self::Device>, ConnectError>>;

    /// Like `connect`, for a client inherited from the previous process, which takes precedence over newer clients.
    fn reconnect(
        &self,
        name: &str,
        peer: &Peer,
    ) -> impl Future<Output = Result<Rc<Self::Device>, ConnectError>> {
        self.connect(name, peer)
    }

    /// Like `connect`, and also returns the token for the session's next connection. Returns `None` if the volume may no
    /// longer hold what the client has cached since it got `token`.
    fn resume(
        &self,
        name: &str,
        peer: &Peer,
        _token: &[u8],
    ) -> impl Future<Output = Result<Resumed<Self::Device>, ConnectError>> {
        async move { Ok(Some((self.connect(name, peer).await?, Vec::new()))) }
    }

    /// Returns the export's size and access mode without opening it for writing.
    fn look(&self, name: &str) -> impl Future<Output = Result<Look, ConnectError>>;

    /// The shard that serves this name, or `None` for this shard.
    fn elsewhere(&self, _name: &str) -> Option<usize> {
        None
    }

    /// Names that can be connected to, sorted.
    fn names(&self) -> impl Future<Output = Vec<String>>;
}

/// A device and its next resume token, unless the session is stale.
pub type Resumed<D> = Option<(Rc<D>, Vec<u8>)>;

/// The export properties that NBD_OPT_INFO reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look {
    pub size_bytes: u64,
    pub access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    ReadWrite,
    ReadOnly,
}

/// Force unit access: the write is durable before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fua {
    No,
    Yes,
}

/// An extent of data or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub len: u64,
    pub kind: RunKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    Data,
    /// Nothing is stored, and it reads as zeros.
    Hole,
}

/// Why an operation failed, as far as the client can act on it. The cause is logged where it arises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    #[error("the export is read-only")]
    ReadOnly,
    #[error("no space")]
    NoSpace,
    /// The export is fenced or shut down, and this server no longer serves it.
    #[error("the export is shut down")]
    Shutdown,
    /// The server is exiting. The client gets no reply and resends the request to the next server.
    #[error("the server is exiting")]
    Stopped,
    #[error("input/output error")]
    Io,
}

/// Why a client cannot connect to an export. The text is shown to the client's user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The export does not exist, and connecting does not create it.
    #[error("{0}")]
    Unknown(String),
    /// The name or the request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// Another client, another node or the operator blocks access.
    #[error("{0}")]
    Refused(String),
    /// The store is unreachable.
    #[error("{0}")]
    Unavailable(String),
    /// Another shard serves the export: see [`Exports::elsewhere`].
    #[error("export `{0}` was just opened by another shard of this server; try again")]
    Elsewhere(String),
    #[error("the server is shutting down; connect again when it is back")]
    ShuttingDown,
}
