//! Front ends that present an export as a disk to clients other than NBD clients.
//!
//! | Module | Client |
//! |---|---|
//! | [`vhost_user`] | VMMs: QEMU, Cloud Hypervisor, crosvm, Firecracker |
//! | [`ublk`] | The host kernel, Linux 6.5 or newer |
//! | [`kernel`] | Any host kernel, through its NBD driver, with reconnection |
//!
//! ```text
//! guest or kernel ── queues ──► front end ──► link ── NBD over a Unix socket ──► server
//! ```
//!
//! Each disk has its own process, which the server sees as an ordinary client. If the server is killed, restarted or
//! replaced, I/O only pauses: in-flight requests are resent to the next server.
//!
//! Guarantees: a request completes once, after the server has replied. Flushes reach the server. While the server is
//! down, requests wait instead of failing. If another node takes the volume, the disk shuts down, because its user
//! would otherwise mix old and new data.
//!
//! A host block device also outlives its own process: I/O waits until a new process adopts the device.
#![expect(
    clippy::disallowed_types,
    reason = "processes of their own, on the real machine: their queues belong to several threads"
)]

mod dial;
mod growth;
pub mod image;
pub mod kernel;
mod link;
mod record;
pub mod stream;
pub mod ublk;
pub mod vhost_user;
mod wire;

use std::path::PathBuf;

pub use record::recorded_exports;
pub use wire::OpenError;

/// The default directory for device records. Like the devices, it must outlive processes but need not survive a reboot.
pub const RECORDS: &str = "/run/glidefs-devices";

/// The export that backs a disk.
#[derive(Clone, Debug)]
pub struct Source {
    /// An export, or `EXPORT@SNAPSHOT`.
    pub export: String,
    /// The server's NBD socket.
    pub server: PathBuf,
}

/// Why a disk failed to start or shut down.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("`{}` at {}: {why}", of.export, of.server.display())]
    Export { of: Source, why: OpenError },
    #[error("cannot listen at {}: {why}; choose another socket path", socket.display())]
    Listen { socket: PathBuf, why: String },
    #[error("cannot start: {0}")]
    Start(String),
    #[error(
        "disk `{export}` is no longer available: {why}; stop the VM or program using it, and restart that on the node that owns the volume"
    )]
    Ended { export: String, why: String },
}
