//! Serves an export as a vhost-user-blk disk to a VMM (QEMU, Cloud Hypervisor, crosvm, Firecracker).
//!
//! ```text
//! guest ── virtqueue ──► device ──► link ── NBD over a Unix socket ──► server
//!                          ▲          │
//!                          └─ replies ┘
//! ```
//!
//! The disk also shuts down if the VM resets while the server with its last writes stays down.
//!
//! Not supported: live migration, TCP, and VMM reconnection. If this process exits, the guest loses its disk.

mod device;
mod request;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use vhost::vhost_user::Listener;
use vhost_user_backend::{ShutdownHandle, VhostUserDaemon};
use vm_memory::{GuestMemoryAtomic, GuestMemoryMmap};

use crate::link::Link;
use crate::{ServeError, Source};
use device::Device;

/// Serves a disk to one VMM until it disconnects. Calls `ready` once `socket` is listening. Replaces a stale socket.
///
/// The next VM needs a new process, so that the server keeps it out while this one has writes in flight.
pub fn serve(source: Source, socket: PathBuf, ready: impl FnOnce(&Path)) -> Result<(), ServeError> {
    let end = Arc::new(End::default());
    let ours = Arc::clone(&end);
    let link = Link::open(source.clone(), move |why| ours.come(why))?;
    let export = source.export;
    let listener = Listener::new(&socket, true);
    let mut listener = listener.map_err(|why| ServeError::Listen {
        socket: socket.clone(),
        why: why.to_string(),
    })?;
    ready(&socket);
    let memory = GuestMemoryAtomic::new(GuestMemoryMmap::new());
    let device = Arc::new(Device::new(link, memory.clone()));
    let started = VhostUserDaemon::new("vhost-user".to_owned(), device, memory);
    let mut daemon = started.map_err(|why| ServeError::Start(why.to_string()))?;
    let connected = daemon.start(&mut listener);
    connected.map_err(|why| ServeError::Start(why.to_string()))?;
    tracing::info!(export, "VM connected");
    end.is_told_to(daemon.shutdown_handle());
    // An error here is expected when the VMM is killed.
    let why = daemon.wait().err().map(|why| why.to_string());
    tracing::info!(export, why, "VM disconnected");
    match end.why() {
        Some(why) => Err(ServeError::Ended { export, why }),
        None => Ok(()),
    }
}

/// Disconnects the VMM when the disk is lost.
#[derive(Default)]
struct End {
    why: OnceLock<String>,
    monitor: OnceLock<ShutdownHandle>,
}

impl End {
    fn come(&self, why: String) {
        // Keep the first reason.
        self.why.set(why).ok();
        self.tell();
    }

    fn is_told_to(&self, monitor: Option<ShutdownHandle>) {
        if let Some(monitor) = monitor {
            self.monitor.set(monitor).ok();
        }
        // The disk may already be lost.
        self.tell();
    }

    fn tell(&self) {
        if let (Some(_), Some(monitor)) = (self.why.get(), self.monitor.get()) {
            monitor.shutdown();
        }
    }

    fn why(&self) -> Option<String> {
        self.why.get().cloned()
    }
}
