//! What each hypervisor driver does with an instance. [`crate::drivers`] routes the calls of [`crate::Hypervisor`] here.

use std::io;
use std::time::Duration;

use blixard_api::client::{ReadWrite, Stream};
use blixard_api::model::{Generation, Name, VmSpec};
use tokio::io::AsyncRead;

use crate::memory::{Capture, Paging};
use crate::{Activity, Devices, HypervisorError, VmInstance};

pub(crate) type Result<T = ()> = std::result::Result<T, DriverError>;

#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error("QEMU has exited")]
    Exited,
    #[error("the VM is not running")]
    NotRunning,
    /// The command may still take effect.
    #[error("{0}: QEMU is not responding")]
    Unresponsive(String),
    #[error("{0}")]
    Unsupported(String),
    /// With the cause.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<DriverError> for HypervisorError {
    fn from(error: DriverError) -> Self {
        Self(error.to_string())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartMode {
    Boot,
    /// Wait for saved or migrated memory.
    Incoming,
}

/// Instances outlive this process. Every method may be repeated.
pub(crate) trait Driver {
    async fn start(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
        mode: StartMode,
    ) -> Result;
    /// Presses the power button.
    async fn power_down(&self, vm: &VmInstance) -> Result;
    /// Returns once the process has exited.
    async fn kill(&self, vm: &VmInstance) -> Result;
    async fn pause(&self, vm: &VmInstance) -> Result;
    /// Also cancels an outgoing migration.
    async fn resume(&self, vm: &VmInstance) -> Result;
    async fn activity(&self, vm: &VmInstance) -> Result<Activity>;

    /// Streams the memory. Returns once the VM is paused, and the rest can be sent within `downtime_max`.
    async fn send(
        &self,
        vm: &VmInstance,
        stream: impl ReadWrite + 'static,
        downtime_max: Duration,
    ) -> Result;
    async fn finish_sending(&self, vm: &VmInstance) -> Result;
    /// Loads saved memory into an incoming instance, which stays paused.
    async fn load(&self, vm: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result;
    fn paging(&self, vm: &VmInstance) -> io::Result<Paging>;
    async fn capture(&self, vm: &VmInstance) -> Result<Capture>;

    async fn connect_agent(&self, name: &Name, generation: Generation) -> io::Result<Stream>;
    /// Connects to an incoming instance, to send it its memory.
    async fn connect_migration(&self, name: &Name, generation: Generation) -> io::Result<Stream>;
}
