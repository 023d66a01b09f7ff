//! Attaches an export as a kernel NBD device (`/dev/nbd0`), for kernels without ublk.
//!
//! ```text
//! this process (handshake) ── socket ──► kernel ◄── NBD ──► server
//!   ▲                                      │
//!   └──────────── link dead ◄──────────────┘
//! ```
//!
//! This process replaces each dead socket. The kernel holds requests meanwhile, and resends those in flight at its next
//! timeout check, up to 30 s after the server returns. Debian's `nbd-client` (3.24) neither enables this nor
//! reconnects.

mod multicast;
mod netlink;

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::netlink::{GENERIC, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use crate::{ServeError, Source, growth, link};
use netlink::{Device, Family};

/// How long requests wait for a reconnect before they fail. The kernel's counter has 32 bits.
const DEAD_SECONDS: u64 = 30 * 24 * 60 * 60;
/// Larger than any netlink message read here.
const MESSAGE_BYTES: usize = 8192;
/// Interval between checks for a disconnected device.
const LOOK_EVERY: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 500_000_000,
};

/// A connected NBD device.
#[derive(Debug)]
pub struct KernelDevice {
    source: Source,
    device: Device,
    path: PathBuf,
    kernel: Kernel,
    is_stopping: Arc<AtomicBool>,
}

/// A handle that detaches the device from any thread.
#[derive(Clone, Debug)]
pub struct Detacher(Arc<AtomicBool>);

impl Detacher {
    pub fn detach(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl KernelDevice {
    /// Connects `/dev/nbd…` to an export. A request that times out after `request_seconds` is resent on a new
    /// connection. With 0, it is resent only if its connection dies; only tests need another value.
    pub fn attach(source: Source, path: &Path, request_seconds: u64) -> Result<Self, ServeError> {
        let failed = |error: io::Error| ServeError::Start(format!("{}: {error}", path.display()));
        let number = path.to_str().and_then(|it| it.strip_prefix("/dev/nbd"));
        let index = number.and_then(|it| it.parse().ok());
        let index = index.ok_or_else(|| failed(io::Error::other("expected a /dev/nbdN path")))?;
        let kernel = Kernel::connect().map_err(failed)?;
        let (stream, found) = link::connect(&source).map_err(|why| ServeError::Export {
            of: source.clone(),
            why,
        })?;
        let device = Device {
            index,
            found,
            dead_seconds: DEAD_SECONDS,
            request_seconds,
        };
        let attached = kernel.tell(
            |family, socket| netlink::connect(family, device, socket),
            stream,
        );
        attached.map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => failed(io::Error::other(
                "already connected: use another device, or disconnect it with `nbd-client -d`",
            )),
            _ => failed(error),
        })?;
        Ok(Self {
            source,
            device,
            path: path.to_owned(),
            kernel,
            is_stopping: Arc::default(),
        })
    }

    pub fn detacher(&self) -> Detacher {
        Detacher(Arc::clone(&self.is_stopping))
    }

    /// Keeps the device connected, and as large as its export, until any process detaches it.
    pub fn wait(self) -> Result<(), ServeError> {
        let failed = |error: io::Error| ServeError::Start(format!("cannot read netlink: {error}"));
        let (family, index, waiting) = (self.kernel.family, self.device.index, Arc::new(()));
        let ended = Arc::downgrade(&waiting);
        growth::watch(
            self.source.clone(),
            self.device.found,
            move || ended.strong_count() == 0,
            move |bytes| {
                netlink::acknowledged(
                    family,
                    &ask(&socket()?, &netlink::resize(family, index, bytes))?,
                )
            },
        );
        loop {
            if self.is_stopping.load(Ordering::Relaxed) {
                return self.kernel.disconnect(self.device.index).map_err(failed);
            }
            if !self.is_connected() {
                return Ok(());
            }
            let heard = self.kernel.hear().map_err(failed)?;
            if heard == Some(self.device.index) {
                tracing::warn!(
                    export = self.source.export,
                    "server unavailable; requests are queued"
                );
                self.connect_again()?;
            }
        }
    }

    /// The sysfs `pid` file exists only while the device is connected.
    fn is_connected(&self) -> bool {
        let pid = format!("/sys/block/nbd{}/pid", self.device.index);
        Path::new(&pid).exists()
    }

    fn connect_again(&self) -> Result<(), ServeError> {
        let is_over = || self.is_stopping.load(Ordering::Relaxed) || !self.is_connected();
        let next = link::connect_again((&self.source, self.device.found), is_over);
        let index = self.device.index;
        match next {
            Ok(None) => Ok(()),
            Ok(Some(stream)) => {
                let told = self.kernel.tell(
                    |family, socket| netlink::reconnect(family, index, socket),
                    stream,
                );
                // On failure, the device was disconnected, which the next check detects, or the new socket died too.
                match told {
                    Ok(()) => tracing::info!(export = self.source.export, "server reconnected"),
                    Err(error) => {
                        tracing::warn!(device = %self.path.display(), %error, "cannot reconnect the device");
                    }
                }
                Ok(())
            }
            Err(why) => {
                self.kernel.disconnect(index).ok();
                Err(ServeError::Ended {
                    export: self.source.export.clone(),
                    why: why.to_owned(),
                })
            }
        }
    }
}

/// Netlink sockets for commands (`orders`) and kernel notifications (`events`).
#[derive(Debug)]
struct Kernel {
    family: Family,
    orders: OwnedFd,
    events: OwnedFd,
}

impl Kernel {
    fn connect() -> io::Result<Self> {
        let orders = socket()?;
        let family = netlink::family(&ask(&orders, &netlink::ask_family())?)?;
        Ok(Self {
            family,
            orders,
            // Subscribe before the device exists, so that no dead link is missed.
            events: multicast::join(socket()?, family.group)?,
        })
    }

    /// Passes `stream` to the kernel, which takes its own reference, so closing it here is safe.
    fn tell(
        &self,
        message: impl FnOnce(Family, u32) -> Vec<u8>,
        stream: std::os::unix::net::UnixStream,
    ) -> io::Result<()> {
        let socket = u32::try_from(stream.as_raw_fd()).map_err(io::Error::other)?;
        // Use a temporary netlink socket, because the kernel replies twice when it creates a device.
        let orders = self::socket()?;
        netlink::acknowledged(self.family, &ask(&orders, &message(self.family, socket))?)
    }

    fn disconnect(&self, index: u32) -> io::Result<()> {
        let answer = ask(&self.orders, &netlink::disconnect(self.family, index))?;
        netlink::acknowledged(self.family, &answer)
    }

    /// Returns the index of a device whose connection died, or `None` on timeout.
    fn hear(&self) -> io::Result<Option<u32>> {
        let mut events = [PollFd::new(&self.events, PollFlags::IN)];
        match poll(&mut events, Some(&LOOK_EVERY)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => Ok(None),
            Ok(_) => netlink::dead_link(self.family, &receive(&self.events)?),
            Err(error) => Err(error.into()),
        }
    }
}

fn socket() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(GENERIC),
    )?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, 0))?;
    Ok(socket)
}

fn ask(kernel: &OwnedFd, message: &[u8]) -> io::Result<Vec<u8>> {
    rustix::net::send(kernel, message, SendFlags::empty())?;
    receive(kernel)
}

fn receive(kernel: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; MESSAGE_BYTES];
    let (_, whole) = rustix::net::recv(kernel, buffer.as_mut_slice(), RecvFlags::TRUNC)?;
    // An oversized message is truncated and fails to parse.
    buffer.truncate(whole);
    Ok(buffer)
}

/// Whether this process can configure NBD devices. Older kernels allow that only in the initial network namespace.
pub fn is_available() -> bool {
    Kernel::connect().is_ok()
}

/// Disconnects `/dev/nbdINDEX`.
pub fn disconnect(index: u32) -> io::Result<()> {
    Kernel::connect()?.disconnect(index)
}
