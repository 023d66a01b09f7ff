//! Sends commands to the kernel's NBD driver, and receives its notifications.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

use super::multicast;
use super::netlink::{self, Address, Device, Family, Timeouts};

/// Larger than any netlink message read here.
const MESSAGE_BYTES: usize = 8192;
/// Interval between checks for a disconnected device.
const LOOK_EVERY: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 500_000_000,
};

/// Each command uses a new socket, because the kernel replies twice when it creates a device. The kernel takes its own
/// reference to a stream, so the caller may close it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Kernel(Family);

impl Kernel {
    pub(super) fn find() -> io::Result<Self> {
        netlink::family(&ask(&netlink::ask_family())?).map(Self)
    }

    /// Returns the new device's index.
    pub(super) fn connect(self, device: Device, stream: &UnixStream) -> io::Result<u32> {
        netlink::created(
            self.0,
            &ask(&netlink::connect(self.0, device, descriptor(stream)?))?,
        )
    }

    /// The kernel ignores the stream if the device's connection is alive.
    pub(super) fn reconnect(
        self,
        address: Address,
        timeouts: Timeouts,
        stream: &UnixStream,
    ) -> io::Result<()> {
        self.run(&netlink::reconnect(
            self.0,
            address,
            timeouts,
            descriptor(stream)?,
        ))
    }

    pub(super) fn reconfigure(
        self,
        address: Address,
        size_bytes: Option<u64>,
        timeouts: Timeouts,
    ) -> io::Result<()> {
        self.run(&netlink::reconfigure(self.0, address, size_bytes, timeouts))
    }

    pub(super) fn disconnect(self, index: u32) -> io::Result<()> {
        self.run(&netlink::disconnect(self.0, index))
    }

    pub(super) fn subscribe(self) -> io::Result<OwnedFd> {
        multicast::join(socket()?, self.0.group)
    }

    /// Waits briefly for a notification, and returns whether the device's connection may have died.
    pub(super) fn hears_of(self, events: &OwnedFd, index: u32) -> io::Result<bool> {
        match poll(&mut [PollFd::new(events, PollFlags::IN)], Some(&LOOK_EVERY)) {
            Ok(0) | Err(Errno::INTR) => return Ok(false),
            polled => polled?,
        };
        match receive(events) {
            // A server's death notifies every subscriber about every device, which overflows the socket's buffer.
            Err(Errno::NOBUFS) => Ok(true),
            message => Ok(netlink::dead_link(self.0, &message?)? == Some(index)),
        }
    }

    fn run(self, message: &[u8]) -> io::Result<()> {
        netlink::acknowledged(self.0, &ask(message)?)
    }
}

/// Empties the socket's queue. The kernel reports a further overflow only after that.
pub(super) fn discard_notifications(events: &OwnedFd) {
    while let Ok(_) | Err(Errno::NOBUFS) =
        rustix::net::recv(events, &mut [0; 1][..], RecvFlags::DONTWAIT)
    {}
}

fn descriptor(stream: &UnixStream) -> io::Result<u32> {
    u32::try_from(stream.as_raw_fd()).map_err(io::Error::other)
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

fn ask(message: &[u8]) -> io::Result<Vec<u8>> {
    let kernel = socket()?;
    rustix::net::send(&kernel, message, SendFlags::empty())?;
    Ok(receive(&kernel)?)
}

fn receive(kernel: &OwnedFd) -> Result<Vec<u8>, Errno> {
    let mut buffer = vec![0; MESSAGE_BYTES];
    let (_, whole) = rustix::net::recv(kernel, buffer.as_mut_slice(), RecvFlags::TRUNC)?;
    // An oversized message is truncated and fails to parse.
    buffer.truncate(whole);
    Ok(buffer)
}
