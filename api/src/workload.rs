//! The entrypoint of an OCI image, or the command of a VM, as the guest's supervisor runs it.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// When a workload starts again after it has exited. Otherwise its VM stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RestartPolicy {
    Always,
    #[default]
    #[serde(alias = "on_failure")]
    OnFailure,
    #[serde(alias = "no")]
    Never,
}

/// A workload that has exited at least once since its VM booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Workload {
    pub state: WorkloadState,
    pub restarts: u32,
    /// Of its last exit. A signal adds 128 to its number.
    pub exit_code: Option<u8>,
    /// The console's last lines before that exit.
    pub last_output: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum WorkloadState {
    #[default]
    Running,
    Restarting,
    /// It has exited at least twice without running for 10 s in between, and has not run that long since.
    CrashLoop,
    Finished,
}

/// What a VM has used since it started on its node.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmUsage {
    pub cpu_ms: u64,
    /// The resident memory of its hypervisor.
    pub memory_bytes: u64,
    /// Only QEMU counts reads.
    pub read_bytes: Option<u64>,
    pub written_bytes: u64,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.state {
            WorkloadState::Running => "the workload runs again after",
            WorkloadState::Restarting => "the workload is restarting after",
            WorkloadState::CrashLoop => "crash loop: the workload ended with",
            WorkloadState::Finished => "the workload finished with",
        };
        write!(f, "{state} exit code {}", self.exit_code.unwrap_or(0))?;
        match self.restarts {
            0 => Ok(()),
            1 => write!(f, " (1 restart)"),
            count => write!(f, " ({count} restarts)"),
        }?;
        self.last_output
            .last()
            .iter()
            .try_for_each(|it| write!(f, ": {it}"))
    }
}
