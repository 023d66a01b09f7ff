//! What runs machines.

pub mod qemu;

use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::model::{Generation, Name, VmSpec};
use tokio::io::{AsyncRead, AsyncWrite};

/// A machine that is there, whoever started it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmInstance {
    pub name: Name,
    pub generation: Generation,
    pub status: Status,
}

/// What it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Runs,
    /// Held, by somebody or by an error.
    Paused,
    /// It waits for the memory of one that runs elsewhere.
    Incoming,
    /// It is there, and does not say what it does.
    Silent,
    /// Its guest has powered it off. What is left of it is to be ended.
    Off,
    /// Its processor has failed: it is as one that died.
    Broken,
}

/// What a machine did since it was started, and what is done with it now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Processor time, with that of its devices.
    pub busy: Duration,
    pub written_bytes: u64,
    /// Connections that came in by its ports.
    pub connections: usize,
    /// Somebody in the guest wants it to stay awake.
    pub is_kept_awake: bool,
}

/// What machines of a driver can be, on any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capabilities {
    pub cpus_max: u32,
}

impl Capabilities {
    /// What a machine needs beyond that.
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

/// Why it did not do what it was told.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct HypervisorError(pub String);

/// Starts and ends machines. They outlive this process, and are found again. Each verb may be repeated.
pub trait Hypervisor {
    async fn list(&self) -> Result<Vec<VmInstance>, HypervisorError>;

    fn capabilities(&self) -> Capabilities;

    /// What this node lacks to run such a machine, if another one may have it. An error: nobody knows now.
    async fn lacks(&self, spec: &VmSpec) -> Result<Option<String>, HypervisorError>;

    /// Starts one whose disks are open. It has its console from its first byte on.
    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result<(), HypervisorError>;

    /// Presses its power button. What comes of it is its guest's affair.
    async fn power_down(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// Ends it at once, as a power cut would.
    async fn end(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// Deletes what is left here of one that is no more.
    async fn forget(&self, name: &Name) -> Result<(), HypervisorError>;

    /// Holds it.
    async fn pause(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// Starts one that waits for the memory of another, which is the same but for its generation.
    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result<(), HypervisorError>;

    /// Sends its memory over a line that leads to the one that waits. Returns when it is paused, and so little is left that the rest of
    /// the pause takes no longer than this.
    async fn send<L>(
        &self,
        machine: &VmInstance,
        line: L,
        downtime_max: Duration,
    ) -> Result<(), HypervisorError>
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Sends the rest: it goes on there.
    async fn finish_sending(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// Gives one that waits its memory. It stands still behind that, as it did when its memory was taken.
    async fn recall(
        &self,
        machine: &VmInstance,
        memory: impl AsyncRead + Unpin + Send,
    ) -> Result<(), HypervisorError>;

    /// It goes on here.
    async fn give_up_sending(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// What it did so far.
    async fn activity(&self, machine: &VmInstance) -> Result<Activity, HypervisorError>;

    /// Lets it go on.
    async fn resume(&self, machine: &VmInstance) -> Result<(), HypervisorError>;

    /// Connects to the serial console.
    async fn connect_console(&self, _name: &Name, _generation: Generation) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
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

    /// Why the guest has halted although its hypervisor process runs, if the driver can tell.
    fn guest_failure(&self, _machine: &VmInstance) -> Option<String> {
        None
    }
}

/// A hypervisor process on this node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Instance {
    pub(crate) name: Name,
    pub(crate) generation: Generation,
}

/// The part of a hypervisor driver that the guard process uses. It must work while the daemon is down or stuck.
pub(crate) trait Fencing {
    fn instances(&self) -> Vec<Instance>;
    /// Returns whether the guest was running.
    async fn pause(&self, instance: &Instance) -> Result<bool, HypervisorError>;
    /// Resumes a guest that only [`Fencing::pause`] has paused. Returns whether it did.
    async fn resume(&self, instance: &Instance) -> Result<bool, HypervisorError>;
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
