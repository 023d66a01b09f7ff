//! Sockets in a machine's folder, however long its path is: the kernel takes 107 characters, and a short way leads through an open folder.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::time::Instant;

/// QEMU lets in one at a time, and has room for one more to wait. Others are turned away at once, and try again.
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);
const TRY_EVERY: Duration = Duration::from_millis(5);

/// Connects to a socket in a folder.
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

/// Says something, and gives a socket with it.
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
