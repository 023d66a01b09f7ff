//! Serves the host over vsock.

use std::os::fd::OwnedFd;
use std::{io, thread};

use blixard_guest::protocol::VSOCK_PORT;
use socket2::{Domain, SockAddr, Socket, Type};

/// The guest's address if its hypervisor connects vsock to a Unix socket, which other users cannot reach.
const PRIVATE_CID: u32 = 3;

pub(crate) fn serve() -> io::Result<()> {
    let listener = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
    listener.bind(&SockAddr::vsock(libc::VMADDR_CID_ANY, VSOCK_PORT))?;
    listener.listen(8)?;
    loop {
        let (connection, peer) = listener.accept()?;
        // The agent runs commands as root. Any user of the guest can connect over the loopback transport, and any user of the
        // host over vhost-vsock. Only root can bind a low port.
        let is_private = connection
            .local_addr()?
            .as_vsock_address()
            .is_some_and(|(cid, _)| cid == PRIVATE_CID);
        if peer
            .as_vsock_address()
            .is_some_and(|(cid, port)| cid == libc::VMADDR_CID_HOST && (is_private || port < 1024))
        {
            thread::Builder::new()
                .spawn(|| crate::session::serve(OwnedFd::from(connection).into(), crate::handle))?;
        }
    }
}

/// Whether the VM has a virtio socket device.
pub(crate) fn has_device() -> bool {
    let mut devices = std::fs::read_dir("/sys/bus/virtio/devices")
        .into_iter()
        .flatten()
        .flatten();
    devices.any(|it| {
        std::fs::read_to_string(it.path().join("device")).is_ok_and(|id| id.trim() == "0x0013")
    })
}
