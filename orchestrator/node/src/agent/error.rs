//! The error of the agent's steps and tasks.

use blixard_api::client::{ClientError, RequestError};
use orchestrator_cluster::raft::AskError;
use orchestrator_state::{Refused, ResourceError};
use orchestrator_vmm::HypervisorError;

use crate::storage::DiskError;

/// Why a step or task failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error(transparent)]
    Vmm(#[from] HypervisorError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Cluster(#[from] AskError),
    /// This node lacks something that the VM requires. Another node may have it.
    #[error("this node cannot open {0}")]
    Lacks(String),
    /// The hypervisor did not start, and another node is to try.
    #[error(transparent)]
    Launch(HypervisorError),
    /// A request about snapshots or forks failed. It keeps the status and reason that the storage server gave.
    #[error(transparent)]
    Storage(#[from] RequestError),
    /// The VM's state does not allow the task.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    AlreadyExists(String),
    #[error("{0}")]
    Invalid(String),
    /// The task ran out of time, and may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl From<ClientError> for StepError {
    fn from(error: ClientError) -> Self {
        Self::Storage(error.into())
    }
}

impl From<Refused> for StepError {
    fn from(why: Refused) -> Self {
        Self::Cluster(why.into())
    }
}

impl StepError {
    /// A node that was too slow to open something does not lack it, and tries again.
    pub(super) fn opening(cause: &std::io::Error, what: String) -> Self {
        let error = Self::Lacks(what);
        match cause.kind() {
            std::io::ErrorKind::TimedOut => Self::Unavailable(error.to_string()),
            _ => error,
        }
    }

    /// Whether a retry on this node would fail in the same way.
    pub(super) fn is_unfit(&self) -> bool {
        match self {
            Self::Disk(error) => error.is_final,
            Self::Lacks(_) | Self::Launch(_) => true,
            _ => false,
        }
    }

    /// Whether the cause is an outage of the store, of GlideFS or of the quorum.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Disk(error) => !error.is_final,
            Self::Storage(RequestError {
                error: ClientError::Refused { status, .. },
                ..
            }) => status.is_server_error(),
            Self::Cluster(AskError::Refused(Refused::Resource(ResourceError::Locked(_))))
            | Self::Storage(_)
            | Self::Cluster(AskError::Unavailable(_))
            | Self::Unavailable(_) => true,
            _ => false,
        }
    }
}
