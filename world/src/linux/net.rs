//! Sockets on Linux. Each call is first tried without blocking, and the ring polls for readiness only on `EAGAIN`.
//!
//! Unix sockets get larger buffers than the default, so that a deep request queue needs few system calls. They also
//! coalesce reads while the peer has unread responses ([`Coalescing`]). TCP sockets use `TCP_NODELAY`. Short messages
//! to many peers are batched ([`super::outbox`]).

use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::fmt;
use std::fs;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, select};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendFlags, Shutdown, SocketAddrUnix, SocketFlags,
    SocketType, sockopt,
};

use super::coalesce::{self, Coalescing};
use super::create::folder_of;
use super::ring::{Watch, has_unread};
use super::shard::{self, Shard};
use crate::steps::step_bytes;
use crate::{Address, Listener, Peer, Stream};

/// The listen backlog. Further connections wait or are refused.
const BACKLOG_MAX: i32 = 1024;
const UNIX_BUFFER_BYTES: usize = 1 << 20;
/// TCP keepalive: the idle time before the first probe, and the interval between probes.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const PROBE_PAUSE: Duration = Duration::from_secs(10);
/// `TCP_USER_TIMEOUT`. It is generous because it also disconnects a live peer that stops reading, such as a paused one.
const GONE_AFTER: Duration = Duration::from_secs(120);
/// The kernel's `IOV_MAX`, which limits the parts of one `sendmsg`.
const PARTS_MAX: usize = 1024;
/// Retry limit and interval for operations that the ring cannot wait for.
const ATTEMPTS_MAX: u32 = 200;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(5);

/// A listening socket. Dropping it closes it and removes its Unix socket file, unless [`Door::keep`] was called.
#[derive(Debug)]
pub struct LinuxListener {
    shard: Rc<Shard>,
    fd: Rc<OwnedFd>,
    address: Address,
    file: Option<SocketFile>,
    is_kept: Rc<Cell<bool>>,
}

/// A handle to a listener's socket. Keeping it open lets clients wait in the backlog until a successor adopts it.
#[derive(Clone, Debug)]
pub struct Door {
    fd: Rc<OwnedFd>,
    is_kept: Rc<Cell<bool>>,
}

impl Door {
    /// Duplicates the socket for [`super::LinuxWorld::adopt`], in this or another process. Dropping the listener then
    /// no longer shuts the socket down.
    pub fn keep(&self) -> io::Result<OwnedFd> {
        let fd = rustix::io::fcntl_dupfd_cloexec(&self.fd, 0)?;
        self.is_kept.set(true);
        Ok(fd)
    }
}

/// The file of a listening Unix socket. It is identified by inode, because another socket may take over the path.
#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl SocketFile {
    fn find(path: &Path) -> io::Result<Self> {
        let found = fs::symlink_metadata(path)?;
        Ok(Self {
            path: path.to_path_buf(),
            device: found.dev(),
            inode: found.ino(),
        })
    }

    fn remove(&self) {
        if let Ok(found) = fs::symlink_metadata(&self.path)
            && (found.dev(), found.ino()) == (self.device, self.inode)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the socket file");
        }
    }
}

impl LinuxListener {
    pub(crate) async fn bind(shard: &Rc<Shard>, at: &Address) -> io::Result<Self> {
        let (fd, address, file) = match at {
            Address::Tcp(addr) => {
                let (fd, bound) = listen_tcp(*addr)?;
                (fd, Address::Tcp(bound), None)
            }
            Address::Unix(path) => {
                let (fd, file) = listen_unix(shard, path).await?;
                (fd, at.clone(), Some(file))
            }
        };
        Ok(Self::new(shard, fd, address, file))
    }

    /// Resumes listening on a socket that [`Door::keep`] kept open.
    pub(crate) fn adopt(shard: &Rc<Shard>, fd: OwnedFd) -> io::Result<Self> {
        let bound = rustix::net::getsockname(&fd)?;
        if let Ok(address) = SocketAddr::try_from(bound.clone()) {
            return Ok(Self::new(shard, fd, Address::Tcp(address), None));
        }
        let unix = SocketAddrUnix::try_from(bound)?;
        let path = unix.path().ok_or(Errno::AFNOSUPPORT)?;
        let path = PathBuf::from(OsStr::from_bytes(path.to_bytes()));
        let file = SocketFile::find(&path)?;
        Ok(Self::new(shard, fd, Address::Unix(path), Some(file)))
    }

    fn new(shard: &Rc<Shard>, fd: OwnedFd, address: Address, file: Option<SocketFile>) -> Self {
        Self {
            shard: Rc::clone(shard),
            fd: Rc::new(fd),
            address,
            file,
            is_kept: Rc::default(),
        }
    }

    pub fn door(&self) -> Door {
        Door {
            fd: Rc::clone(&self.fd),
            is_kept: Rc::clone(&self.is_kept),
        }
    }
}

impl Listener for LinuxListener {
    type Stream = LinuxStream;

    async fn accept(&self) -> io::Result<LinuxStream> {
        loop {
            self.shard.take_turns().await;
            let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
            match rustix::net::accept_with(&self.fd, flags) {
                Ok(fd) => match LinuxStream::new(&self.shard, fd) {
                    Ok(stream) => return Ok(stream),
                    // The client has already disconnected, which is not an error of the listener.
                    Err(error) => tracing::debug!(%error, "a connection closed during accept"),
                },
                Err(Errno::AGAIN) => {
                    self.shard.ring.ready(&self.fd, PollFlags::IN).await?;
                }
                Err(Errno::INTR | Errno::CONNABORTED) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn address(&self) -> Address {
        self.address.clone()
    }
}

impl Drop for LinuxListener {
    fn drop(&mut self) {
        if self.is_kept.get() {
            return;
        }
        // Unlink first, so that a client that finds the path can still connect.
        if let Some(file) = &self.file {
            file.remove();
        }
        // Shut down explicitly: a cancelled accept may briefly keep the descriptor open.
        let _ended = rustix::net::shutdown(&self.fd, Shutdown::Both);
    }
}

fn socket(family: AddressFamily) -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    rustix::net::socket_with(family, SocketType::STREAM, flags, None)
}

fn tcp_socket(addr: SocketAddr) -> Result<OwnedFd, Errno> {
    socket(match addr {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    })
}

fn listen_tcp(addr: SocketAddr) -> io::Result<(OwnedFd, SocketAddr)> {
    let fd = tcp_socket(addr)?;
    sockopt::set_socket_reuseaddr(&fd, true)?;
    rustix::net::bind(&fd, &addr)?;
    rustix::net::listen(&fd, BACKLOG_MAX)?;
    let bound = rustix::net::getsockname(&fd)?.try_into()?;
    Ok((fd, bound))
}

/// Binds `path`. Replaces an existing file only if it is a socket without a listener.
///
/// The directory is locked during the check and the replacement. Otherwise two servers could find the same stale
/// socket, and the second would remove the first one's new socket.
async fn listen_unix(shard: &Rc<Shard>, path: &Path) -> io::Result<(OwnedFd, SocketFile)> {
    let _locked = lock_folder(shard, folder_of(path)).await?;
    let address = SocketAddrUnix::new(path)?;
    let fd = socket(AddressFamily::UNIX)?;
    match rustix::net::bind(&fd, &address) {
        Err(Errno::ADDRINUSE) if is_left_over(path, &address)? => {
            fs::remove_file(path)?;
            rustix::net::bind(&fd, &address)?;
        }
        other => other?,
    }
    let file = SocketFile::find(path)?;
    match rustix::net::listen(&fd, BACKLOG_MAX) {
        Ok(()) => Ok((fd, file)),
        Err(errno) => {
            file.remove();
            Err(errno.into())
        }
    }
}

async fn lock_folder(shard: &Rc<Shard>, folder: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let fd = rustix::fs::open(folder, flags, Mode::empty())?;
    for _ in 0..ATTEMPTS_MAX {
        match rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(fd),
            Err(Errno::WOULDBLOCK | Errno::INTR) => pause(shard).await,
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(Errno::WOULDBLOCK.into())
}

fn is_left_over(path: &Path, address: &SocketAddrUnix) -> io::Result<bool> {
    // Connecting to a non-socket also gives `ECONNREFUSED`, and such a file must not be deleted.
    if !fs::symlink_metadata(path)?.file_type().is_socket() {
        return Ok(false);
    }
    // Probe with a datagram socket. A live listener then gives a different error, and sees no spurious connection.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let probe = rustix::net::socket_with(AddressFamily::UNIX, SocketType::DGRAM, flags, None)?;
    Ok(rustix::net::connect(&probe, address) == Err(Errno::CONNREFUSED))
}

async fn pause(shard: &Shard) {
    shard.timers.sleep_until(shard::now() + ATTEMPT_PAUSE).await;
}

pub struct LinuxStream {
    shard: Rc<Shard>,
    fd: Rc<OwnedFd>,
    peer: Peer,
    /// Set by `shutdown`. Reads then return EOF, although the kernel would still return buffered data.
    ended: Cell<bool>,
    coalescing: RefCell<Coalescing>,
    /// The multishot poll. Armed by the first wait for data, and disarmed during coalescing pauses.
    watch: RefCell<Option<Watch>>,
    /// The last task poll that read part of a long payload. Each poll reads one step (see [`crate::steps`]).
    stepped_in: Cell<u64>,
    /// The poll for the peer's hangup. Reused across coalescing pauses, since cancelling it would cost a system call
    /// each time.
    hang_up: Cell<Option<LocalBoxFuture<'static, ()>>>,
}

impl Drop for LinuxStream {
    fn drop(&mut self) {
        self.unwatch();
    }
}

impl fmt::Debug for LinuxStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinuxStream")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl LinuxStream {
    fn new(shard: &Rc<Shard>, fd: OwnedFd) -> io::Result<Self> {
        Ok(Self::take_up(shard, LooseStream::new(fd)?))
    }

    pub(crate) fn take_up(shard: &Rc<Shard>, loose: LooseStream) -> Self {
        Self {
            shard: Rc::clone(shard),
            fd: Rc::new(loose.fd),
            peer: loose.peer,
            ended: Cell::new(false),
            coalescing: RefCell::new(Coalescing::new()),
            watch: RefCell::new(None),
            stepped_in: Cell::new(0),
            hang_up: Cell::new(None),
        }
    }

    /// Implements [`Stream::read_now`] with `read`, whose buffer holds `room` bytes.
    async fn receive(
        &self,
        room: usize,
        mut read: impl FnMut() -> Result<usize, Errno>,
    ) -> io::Result<Option<usize>> {
        assert!(room > 0, "no room to read into");
        loop {
            self.shard.take_turns().await;
            if self.ended.get() {
                return Ok(Some(0));
            }
            let mut coalescing = self.coalescing.borrow_mut();
            if coalescing.is_due() {
                return Ok(None);
            }
            match read() {
                Ok(count) => {
                    coalescing.received(count, count < room);
                    self.shard.moved(count);
                    return Ok(Some(count));
                }
                Err(Errno::AGAIN) => {
                    self.watch.borrow().iter().for_each(Watch::drained);
                    return Ok(None);
                }
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    /// Waits until unread data may have arrived.
    async fn arrival(&self) -> Result<(), Errno> {
        let end = poll_fn(|cx| match &mut *self.watch.borrow_mut() {
            Some(watch) => watch.poll(cx),
            none => match self.shard.ring.watch(&self.fd) {
                Ok(watch) => none.insert(watch).poll(cx),
                Err(errno) => Some(Err(errno)).into(),
            },
        });
        let end = end.await.inspect(|_| self.unwatch());
        end.unwrap_or(Ok(()))
    }

    fn unwatch(&self) {
        if let Some(watch) = self.watch.take() {
            self.shard.ring.unwatch(watch);
        }
    }

    /// Records an upcoming send for coalescing, and returns its length.
    fn sends(&self, parts: &[IoSlice<'_>]) -> usize {
        let bytes = parts.iter().map(|part| part.len()).sum();
        // For TCP the kernel reports unacknowledged bytes, which says nothing about the reader.
        if !matches!(self.peer, Peer::Host(_)) {
            let mut coalescing = self.coalescing.borrow_mut();
            coalescing.sends(bytes, || has_unread(&self.fd));
        }
        bytes
    }

    async fn send(&self, mut rest: &mut [IoSlice<'_>]) -> io::Result<()> {
        // Skip leading empty parts, which would look like a send without progress.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            self.shard.take_turns().await;
            let (batch, step) = (&rest[..rest.len().min(PARTS_MAX)], first_step(rest));
            let (is_step, batch) = (step.is_some(), step.as_deref().unwrap_or(batch));
            let mut control = SendAncillaryBuffer::default();
            match rustix::net::sendmsg(&self.fd, batch, &mut control, SendFlags::NOSIGNAL) {
                Ok(count) => {
                    self.shard.moved(count);
                    IoSlice::advance_slices(&mut rest, count);
                    if is_step {
                        self.shard.poll_after(self.shard.poll_number()).await;
                    }
                }
                Err(Errno::AGAIN) => self.room().await?,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    /// Waits until the socket may be writable. If the client has half-closed with responses unread, every poll
    /// completes at once. This then sleeps instead, so that the shard does not spin.
    async fn room(&self) -> Result<(), Errno> {
        if !self.shard.ring.ready(&self.fd, PollFlags::OUT).await? {
            pause(&self.shard).await;
        }
        Ok(())
    }

    /// The coalescing pause. It ends early if the peer closes: the peer may resend its last write on another
    /// connection, followed by newer writes, which the copy in this socket must not overwrite.
    async fn gather(&self) {
        // Otherwise each arriving request would wake the shard.
        self.unwatch();
        let hang_up = self.hang_up.take().unwrap_or_else(|| {
            let (shard, fd) = (Rc::clone(&self.shard), Rc::clone(&self.fd));
            Box::pin(async move { hung_up(&shard, &fd).await })
        });
        let pause = pin!(
            self.shard
                .timers
                .sleep_until(shard::now() + coalesce::PAUSE)
        );
        if let Either::Right(((), hang_up)) = select(hang_up, pause).await {
            self.hang_up.set(Some(hang_up));
        }
    }

    pub(crate) async fn connect(shard: &Rc<Shard>, to: &Address) -> io::Result<Self> {
        let fd = match to {
            Address::Unix(path) => connect_unix(shard, path).await?,
            Address::Tcp(addr) => connect_tcp(shard, *addr).await?,
        };
        Self::new(shard, fd)
    }
}

/// If a part is too long to send at once, returns the parts before it and its first step ([`step_bytes`]).
fn first_step<'a>(parts: &'a [IoSlice<'_>]) -> Option<Vec<IoSlice<'a>>> {
    let mut within = parts.iter().take(PARTS_MAX);
    let long = within.position(|part| step_bytes(part.len()) < part.len())?;
    let step = IoSlice::new(&parts[long][..step_bytes(parts[long].len())]);
    Some([&parts[..long], &[step]].concat())
}

async fn hung_up(shard: &Shard, fd: &Rc<OwnedFd>) {
    // A failed poll counts as a hangup.
    let _told = shard.ring.ready(fd, PollFlags::RDHUP).await;
}

async fn connect_unix(shard: &Rc<Shard>, path: &Path) -> io::Result<OwnedFd> {
    let address = SocketAddrUnix::new(path)?;
    let fd = socket(AddressFamily::UNIX)?;
    for _ in 0..ATTEMPTS_MAX {
        match rustix::net::connect(&fd, &address) {
            Ok(()) => return Ok(fd),
            // The listener's backlog is full, and there is no event for when that changes.
            Err(Errno::AGAIN | Errno::INTR) => pause(shard).await,
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(Errno::TIMEDOUT.into())
}

async fn connect_tcp(shard: &Rc<Shard>, addr: SocketAddr) -> io::Result<OwnedFd> {
    let fd = Rc::new(tcp_socket(addr)?);
    match rustix::net::connect(&fd, &addr) {
        Err(Errno::INPROGRESS | Errno::INTR) => {
            shard.ring.ready(&fd, PollFlags::OUT).await?;
            sockopt::socket_error(&fd)??;
        }
        other => other?,
    }
    // The poll has completed, so the ring has released its reference.
    Rc::into_inner(fd).ok_or_else(|| Errno::BADF.into())
}

/// Enables dead-peer detection. Otherwise the connections of a host that lost power would hold their resources forever.
fn notice_end(fd: &OwnedFd) -> io::Result<()> {
    sockopt::set_socket_keepalive(fd, true)?;
    sockopt::set_tcp_keepidle(fd, SILENCE_MAX)?;
    sockopt::set_tcp_keepintvl(fd, PROBE_PAUSE)?;
    // Also covers unacknowledged data, and a peer that advertises a zero window.
    let gone_ms = u32::try_from(GONE_AFTER.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(fd, gone_ms)?)
}

/// A connection in transit to another shard or process.
#[derive(Debug)]
pub struct LooseStream {
    fd: OwnedFd,
    peer: Peer,
}

impl LooseStream {
    /// Applies the standard socket options and identifies the peer.
    pub fn new(fd: OwnedFd) -> io::Result<Self> {
        let peer = if sockopt::socket_domain(&fd)? == AddressFamily::UNIX {
            // Best effort: the system may cap the sizes.
            let _grown = sockopt::set_socket_send_buffer_size(&fd, UNIX_BUFFER_BYTES);
            let _grown = sockopt::set_socket_recv_buffer_size(&fd, UNIX_BUFFER_BYTES);
            let credentials = getsockopt(&fd, PeerCredentials)?;
            let uid = credentials.uid();
            match u32::try_from(credentials.pid()) {
                Ok(pid @ 1..) => Peer::Process { pid, uid },
                _ => Peer::Hidden {
                    connection: rustix::fs::fstat(&fd)?.st_ino,
                    uid,
                },
            }
        } else {
            sockopt::set_tcp_nodelay(&fd, true)?;
            notice_end(&fd)?;
            let addr = rustix::net::getpeername(&fd)?.ok_or(Errno::NOTCONN)?;
            Peer::Host(SocketAddr::try_from(addr)?.ip().to_canonical())
        };
        Ok(Self { fd, peer })
    }

    /// For a proxy in this process that relays `client`. Returns a connection that has the client's identity, and the
    /// proxy's non-blocking end of it.
    pub fn relaying(client: std::os::fd::BorrowedFd<'_>) -> io::Result<(Self, OwnedFd)> {
        let peer = Self::new(client.try_clone_to_owned()?)?.peer;
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let (ours, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        Ok((
            Self {
                peer,
                ..Self::new(ours)?
            },
            theirs,
        ))
    }

    pub fn into_fd(self) -> OwnedFd {
        self.fd
    }
}

impl Stream for LinuxStream {
    type Loose = LooseStream;

    fn let_go(self) -> io::Result<LooseStream> {
        // Duplicate, because a cancelled poll may briefly keep a reference to the descriptor.
        let fd = rustix::io::fcntl_dupfd_cloexec(&self.fd, 0)?;
        let peer = self.peer.clone();
        Ok(LooseStream { fd, peer })
    }

    async fn read_now(&self, into: &mut Vec<u8>) -> io::Result<Option<usize>> {
        let room = into.capacity() - into.len();
        let read = || rustix::io::read(&self.fd, spare_capacity(into));
        self.receive(room, read).await
    }

    async fn read_now_over(&self, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.shard.poll_after(self.stepped_in.get()).await;
        let room = step_bytes(into.len());
        let read = || rustix::io::read(&self.fd, &mut into[..room]);
        let count = self.receive(room, read).await?;
        if count == Some(room) && room < into.len() {
            self.stepped_in.set(self.shard.poll_number());
        }
        Ok(count)
    }

    async fn readable(&self) -> io::Result<()> {
        if self.coalescing.borrow_mut().pauses() {
            self.gather().await;
            return Ok(());
        }
        Ok(self.arrival().await?)
    }

    async fn left(&self) {
        hung_up(&self.shard, &self.fd).await;
    }

    /// Calls `poll` directly, because the ring would respond only in the next iteration.
    fn has_left(&self) -> bool {
        let mut asked = [PollFd::new(&self.fd, PollFlags::RDHUP)];
        rustix::event::poll(&mut asked, Some(&Timespec::default())) == Ok(1)
    }

    async fn write_all(&self, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.sends(parts);
        self.send(parts).await
    }

    async fn write_batched(&self, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        let (shard, bytes) = (&self.shard, self.sends(parts));
        if shard.outbox.takes(bytes, shard.executor.ready_count()) {
            match shard.outbox.send(&shard.ring, &self.fd, parts).await {
                Ok(count) => IoSlice::advance_slices(&mut parts, count),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        self.send(parts).await
    }

    fn shutdown(&self) {
        self.ended.set(true);
        // Wakes the polls of both directions. Fails only if the peer has already closed.
        let _ended = rustix::net::shutdown(&self.fd, Shutdown::Both);
    }

    fn peer(&self) -> Peer {
        self.peer.clone()
    }
}
