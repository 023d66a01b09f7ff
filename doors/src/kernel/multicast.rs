//! Joins a netlink multicast group. The mask of `bind` only reaches groups 1 to 32.
#![expect(unsafe_code, reason = "rustix has no wrapper for this socket option")]

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

pub(super) fn join(socket: OwnedFd, group: u32) -> io::Result<OwnedFd> {
    // SAFETY: the socket is open, and the kernel reads only the four bytes of `group`, during the call.
    match unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_NETLINK,
            libc::NETLINK_ADD_MEMBERSHIP,
            (&raw const group).cast(),
            4,
        )
    } {
        0 => Ok(socket),
        _ => Err(io::Error::last_os_error()),
    }
}
