//! Connects to GlideFS under the VM's UID, so that GlideFS refuses the exports of any other placement.
//!
//! The processes that serve disks stay root: fencing stops every process of the VM's user, and a stopped VM must still flush.

use std::io;
use std::path::PathBuf;

use rustix::process::Uid;
use rustix::thread::{capabilities, set_capabilities, set_thread_res_uid};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::spawn_blocking;

use super::instance::{Marker, POLL_INTERVAL, Supervised};

const RELAY_BUFFER_BYTES: usize = 256 << 10;

/// The UIDs that GlideFS sees on the connections of one disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    pub(super) first: Uid,
    pub(super) later: Uid,
}

impl Peer {
    pub(super) fn of(vm: &Supervised) -> Self {
        // A function's template has no placement.
        let later = match vm.launch.is_transient {
            true => Uid::ROOT,
            false => Uid::from_raw(vm.launch.user),
        };
        // A migration target connects while its exports still have the source's generation.
        let first = match vm.has(Marker::Incoming) {
            true => Uid::ROOT,
            false => later,
        };
        Self { first, later }
    }

    /// Forwards one connection at a time to `server`. Never returns.
    pub(super) async fn relay(self, listener: UnixListener, server: PathBuf) {
        let mut uid = self.first;
        loop {
            if let Err(error) = forward(&listener, server.clone(), uid).await {
                tracing::debug!(%error, "a disk lost its connection to GlideFS");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            uid = self.later;
        }
    }
}

async fn forward(listener: &UnixListener, server: PathBuf, uid: Uid) -> io::Result<()> {
    let (mut client, _) = listener.accept().await?;
    let connect = move || std::os::unix::net::UnixStream::connect(server);
    let stream = spawn_blocking(move || with_uid(uid, connect)?).await??;
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    let size = RELAY_BUFFER_BYTES;
    tokio::io::copy_bidirectional_with_sizes(&mut client, &mut stream, size, size).await?;
    Ok(())
}

/// Runs `work` on a new thread with this effective UID. The thread keeps root's capabilities, which the NBD driver needs,
/// and root's real and saved UIDs, so the VM's user cannot signal it.
pub(super) fn with_uid<T: Send>(uid: Uid, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let switched = move || -> io::Result<T> {
        let kept = capabilities(None)?;
        set_thread_res_uid(Uid::ROOT, uid, Uid::ROOT)?;
        set_capabilities(None, kept)?;
        Ok(work())
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, switched)?
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
