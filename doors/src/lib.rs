//! More front doors: an export as a disk for who speaks no NBD.
//!
//! | door | for whom |
//! |---|---|
//! | [`vhost_user`] | virtual machine monitors: QEMU, Cloud Hypervisor, crosvm, Firecracker |
//! | [`ublk`] | this machine's own kernel, Linux 6.5 or newer |
//! | [`kernel`] | the same, with any other: its NBD client, kept connected |
//!
//! ```text
//! guest, kernel ── its own queues ──► door ──► link ── NBD over a unix socket ──► the server
//! ```
//!
//! A process of its own for each disk, which to the server is one client like any other. So nothing below knows of it, and a server
//! that is killed, restarted or replaced costs who uses the disk a pause: what had no answer is sent again to the next one.
//!
//! Promises: a request is answered once, when the server has answered it; a flush is a flush; while the server is away requests wait,
//! and none fails. The disk ends instead of going on where that would mix two times: when another node has the volume.
#![expect(
    clippy::disallowed_types,
    reason = "processes of their own, on the real machine: their queues belong to several threads"
)]

pub mod image;
pub mod kernel;
mod link;
pub mod stream;
pub mod ublk;
pub mod vhost_user;
mod wire;

use std::path::PathBuf;

pub use wire::OpenError;

/// What a disk is made of.
#[derive(Clone, Debug)]
pub struct Source {
    /// An export, or `EXPORT@SNAPSHOT`.
    pub export: String,
    /// Where the server listens for NBD.
    pub server: PathBuf,
}

/// Why there is no disk.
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
