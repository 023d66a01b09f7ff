//! Unix sockets in a VM's directory. Paths over the kernel's 107-byte limit go through an open directory descriptor.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::Instant;

/// QEMU serves one client and queues one more. Other clients get EAGAIN and retry for this long.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);
const TRY_EVERY: Duration = Duration::from_millis(5);

pub(super) async fn connect(folder: &Path, name: &str) -> io::Result<UnixStream> {
    let path = blixard_api::paths::SocketPath::new(&folder.join(name))?;
    let began = Instant::now();
    loop {
        match UnixStream::connect(&path).await {
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && began.elapsed() < TURN_WAIT_MAX =>
            {
                tokio::time::sleep(TRY_EVERY).await;
            }
            connected => return connected,
        }
    }
}

/// Sends `text` with a file descriptor attached (SCM_RIGHTS).
pub(super) async fn give(line: &UnixStream, text: &[u8], socket: BorrowedFd<'_>) -> io::Result<()> {
    let sent = line.async_io(Interest::WRITABLE, || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut given = SendAncillaryBuffer::new(&mut space);
        let sockets = [socket];
        given.push(SendAncillaryMessage::ScmRights(&sockets));
        Ok(sendmsg(
            line,
            &[IoSlice::new(text)],
            &mut given,
            SendFlags::empty(),
        )?)
    });
    match sent.await? {
        sent if sent == text.len() => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}
