//! An export as a disk of a virtual machine whose monitor speaks vhost-user (QEMU, Cloud Hypervisor, crosvm, Firecracker).
//!
//! ```text
//! guest ── virtqueue ──► device ──► link ── NBD over a unix socket ──► the server
//!                          ▲          │
//!                          └─ answers ┘
//! ```
//!
//! It ends, too, when the machine begins anew while the server that has its last writes stays away. Absent: what a monitor would need to
//! go on when this process ends (the guest has lost its disk then, as if the monitor itself had ended), live migration, TCP.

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

/// Serves a disk to one monitor at a socket, until that leaves. `ready` is called once it may connect. A socket that was left there by a
/// process that has ended is replaced.
///
/// For the next machine there is to be another process: the server lets nobody else in while writes of this one are
/// under way.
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
    // However it went: what it says of a monitor that was killed is no news.
    let why = daemon.wait().err().map(|why| why.to_string());
    tracing::info!(export, why, "VM disconnected");
    match end.why() {
        Some(why) => Err(ServeError::Ended { export, why }),
        None => Ok(()),
    }
}

/// The disk is no more, and the monitor is to know.
#[derive(Default)]
struct End {
    why: OnceLock<String>,
    monitor: OnceLock<ShutdownHandle>,
}

impl End {
    fn come(&self, why: String) {
        // The first reason is the one.
        self.why.set(why).ok();
        self.tell();
    }

    fn is_told_to(&self, monitor: Option<ShutdownHandle>) {
        if let Some(monitor) = monitor {
            self.monitor.set(monitor).ok();
        }
        // It may have come before anybody was there to be told.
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
