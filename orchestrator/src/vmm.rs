//! What runs machines.

pub mod qemu;

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::model::{Generation, Name, VmSpec};

/// A machine that is there, whoever started it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Actual {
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
pub struct VmmError(pub String);

/// Starts and ends machines. They outlive this process, and are found again. Each verb may be repeated.
pub trait Hypervisor {
    async fn list(&self) -> Result<Vec<Actual>, VmmError>;

    fn capabilities(&self) -> Capabilities;

    /// What this node lacks to run such a machine, if another one may have it. An error: nobody knows now.
    async fn lacks(&self, spec: &VmSpec) -> Result<Option<String>, VmmError>;

    /// Starts one whose disks are open. It has its console from its first byte on.
    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result<(), VmmError>;

    /// Presses its power button. What comes of it is its guest's affair.
    async fn power_down(&self, machine: &Actual) -> Result<(), VmmError>;

    /// Ends it at once, as a power cut would.
    async fn end(&self, machine: &Actual) -> Result<(), VmmError>;

    /// Deletes what is left here of one that is no more.
    async fn forget(&self, name: &Name) -> Result<(), VmmError>;

    /// Holds it.
    async fn pause(&self, machine: &Actual) -> Result<(), VmmError>;

    /// Starts one that waits for the memory of another, which is the same but for its generation.
    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result<(), VmmError>;

    /// Sends its memory over a line that leads to the one that waits. Returns when it is paused, and so little is left that the rest of
    /// the pause takes no longer than this.
    async fn send<L>(
        &self,
        machine: &Actual,
        line: L,
        downtime_max: Duration,
    ) -> Result<(), VmmError>
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Sends the rest: it goes on there.
    async fn finish_sending(&self, machine: &Actual) -> Result<(), VmmError>;

    /// Gives one that waits its memory. It stands still behind that, as it did when its memory was taken.
    async fn recall(
        &self,
        machine: &Actual,
        memory: impl AsyncRead + Unpin + Send,
    ) -> Result<(), VmmError>;

    /// It goes on here.
    async fn give_up_sending(&self, machine: &Actual) -> Result<(), VmmError>;

    /// What it did so far.
    async fn activity(&self, machine: &Actual) -> Result<Activity, VmmError>;

    /// Lets it go on.
    async fn resume(&self, machine: &Actual) -> Result<(), VmmError>;

    /// Why the guest has halted although its hypervisor process runs, if the driver can tell.
    fn guest_failure(&self, _machine: &Actual) -> Option<String> {
        None
    }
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
