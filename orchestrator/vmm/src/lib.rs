//! The interface to hypervisor drivers.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

#![expect(
    missing_debug_implementations,
    reason = "its types are public only to the daemon"
)]

mod boot_failure;
pub mod clones;
pub mod drivers;
pub mod log;
pub mod memory;
mod pages;
mod process;
pub mod qemu;
mod qmp;
pub mod runner;
pub mod sandbox;
pub mod shares;
mod socket;
pub mod vfio;

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::{Firmware, Hardware};
use blixard_api::model::{Generation, Name, VmSpec};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::memory::{Capture, Paging};

pub use qmp::STALL_MAX;

type Result<T = (), E = HypervisorError> = std::result::Result<T, E>;

/// A VM process on this node, possibly started by an earlier daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmInstance {
    pub name: Name,
    pub generation: Generation,
    pub status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Runs,
    /// Paused on request or by an error.
    Paused,
    /// Waiting for an incoming migration.
    Incoming,
    /// The process exists but does not respond.
    Silent,
    /// The guest has powered off. The process must still be stopped.
    Off,
    /// A vCPU has failed. Treated as a crash.
    Broken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartMode {
    Boot,
    /// Wait for saved or migrated memory.
    Incoming,
}

/// A VM's cumulative usage and current activity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// CPU time, including device emulation.
    pub busy: Duration,
    pub written_bytes: u64,
    /// Open connections to forwarded ports.
    pub connections: usize,
    /// A guest process is inhibiting idle sleep.
    pub is_kept_awake: bool,
}

/// A driver's limits, which are the same on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    pub cpus_max: u32,
}

impl Capabilities {
    /// Returns the reason if `spec` exceeds these limits.
    pub fn refuse(&self, spec: &VmSpec) -> Option<String> {
        let (name, cpus) = (&spec.name, spec.cpus);
        let is_more = cpus > self.cpus_max;
        is_more.then(|| {
            format!(
                "VM `{name}`: {cpus} vCPUs requested, but this node allows at most {} per VM",
                self.cpus_max
            )
        })
    }
}

/// The devices of a VM beyond those in its spec. The default is what version 0.1.0 gave every VM.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Devices {
    /// When the VM was created, which tells its console log from that of an earlier VM with its name.
    pub created_ms: Option<u64>,
    /// If set, the VM also has a port for the guest agent.
    pub hardware: Option<Hardware>,
    /// `None` means user-mode networking.
    pub interface: Option<Interface>,
    /// The content of the cloud-init drive.
    pub cloud_init: Option<Vec<u8>>,
    pub uefi_firmware: Option<std::path::PathBuf>,
    pub vmm: blixard_api::platform::Vmm,
    /// The store path of a microvm.nix runner.
    pub runner: Option<String>,
    pub shares: Vec<shares::Share>,
    /// QEMU's options for each disk that GlideFS does not serve.
    pub blockdevs: std::collections::BTreeMap<Name, serde_json::Value>,
    /// The export of each disk, where it has another name.
    pub exports: std::collections::BTreeMap<Name, Name>,
    /// The RAM of an incoming instance, which then waits only for its device state.
    pub image: Option<Box<memory::pager::Image>>,
    /// An incoming instance may have one although its source had none, but not the other way round.
    pub has_balloon: bool,
    /// The hot-plug slot of each disk after the first. Without them, all disks are fixed.
    pub slots: Option<Vec<u8>>,
    /// The guest reseeds its random number generator when this changes.
    pub generation_id: Option<u128>,
    /// The disks are served outside the hypervisor's main loop.
    pub has_io_thread: bool,
    /// The queue pairs of the tap device, which the kernel then serves where it can. `None` is one pair, served by the hypervisor.
    pub network_queues: Option<u32>,
    /// The tap device lacks the offloads that depend on the node's kernel.
    pub has_portable_offloads: bool,
    /// The host's devices to pass through.
    pub pci: Vec<blixard_api::hardware::PciAddress>,
}

impl Devices {
    pub fn export<'a>(&'a self, disk: &'a Name) -> &'a str {
        self.exports.get(disk).unwrap_or(disk).as_str()
    }
}

/// A network card on an existing tap device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub tap: String,
    pub mac: String,
    pub mtu: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct HypervisorError(pub String);

impl From<io::Error> for HypervisorError {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

/// Starts and stops VMs. They outlive this process and are rediscovered after a restart. Every operation may be
/// retried.
pub trait Hypervisor {
    async fn list(&self) -> Result<Vec<VmInstance>>;

    fn capabilities(&self) -> Capabilities;

    /// Returns a requirement of the VM that this node lacks and another node might meet. An error means unknown.
    async fn lacks(&self, spec: &VmSpec) -> Result<Option<String>>;

    /// Starts a VM whose disks are open. Console output is captured from the first byte.
    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result;

    /// Presses the virtual power button. The guest may ignore it.
    async fn power_down(&self, machine: &VmInstance) -> Result;

    /// Kills the VM immediately, like a power cut.
    async fn end(&self, machine: &VmInstance) -> Result;

    /// Deletes the local files of a VM that no longer exists.
    async fn forget(&self, name: &Name) -> Result;

    async fn pause(&self, machine: &VmInstance) -> Result;

    /// Starts a migration target, which differs from the source only in its generation.
    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result;

    /// Streams the VM's memory to the target over `line`. Returns once the VM is paused and the remainder can be sent
    /// within `downtime_max`.
    async fn send<L>(&self, machine: &VmInstance, line: L, downtime_max: Duration) -> Result
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Sends the remaining state, after which the VM continues on the target.
    async fn finish_sending(&self, machine: &VmInstance) -> Result;

    /// Loads saved memory into a waiting instance. The VM stays paused, as it was when saved.
    async fn recall(&self, machine: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result;

    /// Cancels the migration and resumes the VM here.
    async fn give_up_sending(&self, machine: &VmInstance) -> Result;

    async fn activity(&self, machine: &VmInstance) -> Result<Activity>;

    async fn resume(&self, machine: &VmInstance) -> Result;

    /// Returns when [`Hypervisor::list`] may have a new result. A driver need not notice every change.
    async fn changed(&self) {
        std::future::pending::<()>().await;
    }

    /// The VMs that have files on this node, such as a console log or a cloud-init drive.
    fn remembered(&self) -> std::collections::BTreeSet<Name> {
        [].into()
    }

    /// The hardware of a VM that boots on this node and asks for nothing else.
    fn default_hardware(&self) -> Hardware {
        Hardware {
            machine_type: String::new(),
            cpu_model: String::new(),
            firmware: Firmware::Bios,
            has_cloud_init_drive: false,
        }
    }

    /// The version of the snapshots that this node's Firecracker writes, as a major and a minor number.
    async fn firecracker_snapshot_version(&self) -> Option<(u32, u32)> {
        None
    }

    /// Like [`Hypervisor::start`], with further devices.
    async fn start_with(
        &self,
        spec: &VmSpec,
        generation: Generation,
        _devices: &Devices,
    ) -> Result {
        self.start(spec, generation).await
    }

    /// Like [`Hypervisor::receive`], with further devices.
    async fn receive_with(
        &self,
        spec: &VmSpec,
        generation: Generation,
        _devices: &Devices,
    ) -> Result {
        self.receive(spec, generation).await
    }

    /// Connects to the guest agent's port, whether or not the guest has an agent.
    fn connect_agent(
        &self,
        _name: &Name,
        _generation: Generation,
    ) -> impl Future<Output = io::Result<Stream>> + Send {
        async { Err(io::ErrorKind::Unsupported.into()) }
    }

    /// Console output from `offset` on, or else from the start of this instance. Also returns the next offset.
    async fn console_log_from(
        &self,
        _name: &Name,
        _generation: Generation,
        _offset: Option<u64>,
    ) -> io::Result<(Vec<u8>, u64)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to the serial console.
    async fn connect_console(&self, _name: &Name, _generation: Generation) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Like [`Hypervisor::console_log`], for a task of its own. Empty after an error.
    fn console_tail(&self, _name: &Name, _bytes_max: u64) -> impl Future<Output = Vec<u8>> + Send {
        async { Vec::new() }
    }

    /// Whether this node's console log is that of another VM than the one that was created at this time.
    fn has_foreign_log(&self, _name: &Name, _created_ms: u64) -> bool {
        false
    }

    /// The end of the console output, across all boots on this node.
    async fn console_log(&self, _name: &Name, _bytes_max: u64) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to a TCP port of the guest. Succeeds only once the guest has accepted the connection.
    async fn connect_port(
        &self,
        _name: &Name,
        _generation: Generation,
        _port: NonZeroU16,
    ) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to an instance from [`Hypervisor::receive`], to send it its memory.
    async fn connect_migration(&self, _name: &Name, _generation: Generation) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Like [`Hypervisor::connect_port`], for any port. It makes one attempt.
    async fn forward_port(
        &self,
        _name: &Name,
        _generation: Generation,
        _port: NonZeroU16,
    ) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The port on this host's loopback address that leads to a UDP port of the guest.
    async fn forward_udp_port(
        &self,
        _name: &Name,
        _generation: Generation,
        _port: NonZeroU16,
    ) -> io::Result<u16> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Adds, grows and removes disks until a running instance has those of `spec`. They must be open.
    async fn change_disks(
        &self,
        _instance: &VmInstance,
        _spec: &VmSpec,
        _devices: &Devices,
    ) -> Result {
        Err(io::Error::from(io::ErrorKind::Unsupported).into())
    }

    fn paging(&self, _instance: &VmInstance) -> io::Result<Paging> {
        Ok(Paging::Stream("its hypervisor cannot save by pages"))
    }

    /// For a paused instance whose [`Hypervisor::paging`] is not a stream.
    async fn capture(&self, _instance: &VmInstance) -> Result<Capture> {
        Err(io::Error::from(io::ErrorKind::Unsupported).into())
    }

    /// Why the guest has halted although its hypervisor process runs, if the driver can tell.
    fn guest_failure(&self, _machine: &VmInstance) -> Option<String> {
        None
    }
}

/// A hypervisor process on this node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance {
    pub name: Name,
    pub generation: Generation,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_node_could_run_is_refused_with_the_reason() {
        let of = |cpus: u32| {
            let document = serde_json::json!({"name": "web", "cpus": cpus, "kernel": "/k"});
            serde_json::from_value(document).expect("a machine")
        };
        let here = Capabilities { cpus_max: 8 };
        assert_eq!(here.refuse(&of(8)), None);
        let why = here.refuse(&of(9)).expect("too many");
        assert!(why.contains("`web`: 9 vCPUs"), "{why}");
    }
}
