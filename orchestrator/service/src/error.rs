//! The error of every service operation.

use std::fmt::Display;

use blixard_api::client::{ClientError, RequestError};
use blixard_api::error::{ErrorCode, Reason};
use hyper::StatusCode;

use orchestrator_cluster::raft::AskError;
use orchestrator_node::agent::StepError;
use orchestrator_node::functions::InvokeError;
use orchestrator_node::storage::DiskError;
use orchestrator_state::{Refused, ResourceError};

/// The status is HTTP's, so errors from GlideFS and other nodes pass through unchanged.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub status: StatusCode,
    pub code: ErrorCode,
    pub reason: Reason,
    pub message: String,
}

impl ApiError {
    pub fn new(status: StatusCode, why: impl Display) -> Self {
        let code = ErrorCode::from(status);
        Self {
            status,
            code,
            reason: code.into(),
            message: why.to_string(),
        }
    }

    pub(crate) fn with_code(self, code: ErrorCode) -> Self {
        Self {
            code,
            reason: code.into(),
            ..self
        }
    }

    /// Refines the error's code, which stays as released.
    #[must_use]
    pub fn because(self, reason: Reason) -> Self {
        Self { reason, ..self }
    }

    pub fn invalid(why: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, why)
    }

    pub fn forbidden(why: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, why)
    }

    pub fn not_found(why: impl Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, why)
    }

    pub fn conflict(why: impl Display) -> Self {
        Self::new(StatusCode::CONFLICT, why)
    }

    pub(crate) fn not_running(why: impl Display) -> Self {
        Self::conflict(why).because(Reason::VmNotRunning)
    }

    pub fn unavailable(why: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, why)
    }

    pub fn internal(why: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, why)
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        RequestError::from(error).into()
    }
}

/// An error of GlideFS, or of a request that was forwarded to another node.
impl From<RequestError> for ApiError {
    fn from(
        RequestError {
            error,
            code,
            reason,
            ..
        }: RequestError,
    ) -> Self {
        let status = match &error {
            ClientError::Refused { status, .. } => *status,
            ClientError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error).with_code(code).because(reason)
    }
}

impl From<AskError> for ApiError {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Refused(
                Refused::NoVm(_)
                | Refused::NoImage(_)
                | Refused::Resource(ResourceError::NotFound(..)),
            ) => Self::not_found(error),
            AskError::Refused(Refused::Resource(ResourceError::Changed)) => {
                Self::new(StatusCode::PRECONDITION_FAILED, error)
                    .with_code(ErrorCode::ConcurrentChange)
            }
            AskError::Refused(why) => Self::conflict(&why)
                .with_code(code_of(&why))
                .because(reason_of(&why)),
            AskError::TooNew => Self::conflict(error).with_code(ErrorCode::UpgradeRequired),
            AskError::Unavailable(_) => Self::new(StatusCode::SERVICE_UNAVAILABLE, error),
            AskError::Senseless(_) => Self::invalid(error),
        }
    }
}

impl From<Refused> for ApiError {
    fn from(error: Refused) -> Self {
        AskError::Refused(error).into()
    }
}

impl From<StepError> for ApiError {
    fn from(error: StepError) -> Self {
        match error {
            StepError::Cluster(error) => error.into(),
            StepError::Disk(error) => error.into(),
            StepError::Storage(error) => error.into(),
            StepError::NotFound(why) => Self::not_found(why),
            StepError::AlreadyExists(why) => Self::conflict(why).because(Reason::AlreadyExists),
            StepError::Invalid(why) => Self::invalid(why),
            StepError::Unavailable(why) => Self::unavailable(why),
            StepError::Vmm(_)
            | StepError::Lacks(_)
            | StepError::Launch(_)
            | StepError::Conflict(_) => Self::conflict(error),
        }
    }
}

impl From<ResourceError> for ApiError {
    fn from(error: ResourceError) -> Self {
        Refused::from(error).into()
    }
}

impl From<DiskError> for ApiError {
    fn from(error: DiskError) -> Self {
        match error.is_final {
            true => Self::conflict(error),
            false => Self::internal(error),
        }
    }
}

impl From<InvokeError> for ApiError {
    fn from(error: InvokeError) -> Self {
        let status = match error {
            InvokeError::NotFound(_) => StatusCode::NOT_FOUND,
            InvokeError::NotJson(_) => StatusCode::BAD_REQUEST,
            InvokeError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            InvokeError::Throttled(_) => StatusCode::TOO_MANY_REQUESTS,
            InvokeError::NotStarted(_) | InvokeError::Unavailable(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        Self::new(status, error)
    }
}

fn code_of(why: &Refused) -> ErrorCode {
    use ResourceError as E;
    match why {
        Refused::Exists(_)
        | Refused::Resource(
            E::Exists(..) | E::TokenExists(_) | E::NameTaken(..) | E::RestoreNameTaken(..),
        ) => ErrorCode::AlreadyExists,
        Refused::PortTaken { .. }
        | Refused::DiskTaken { .. }
        | Refused::ImageInUse { .. }
        | Refused::Resource(
            E::InUse(..)
            | E::PortTaken(..)
            | E::RouteTaken(_)
            | E::HostTaken
            | E::TakenElsewhere(_)
            | E::Overlaps(_)
            | E::Attached(..),
        ) => ErrorCode::InUse,
        Refused::TooManyImages(_)
        | Refused::Resource(
            E::TooMany(..) | E::TooManyAliases(_) | E::OverShare(..) | E::NoAddress(_),
        ) => ErrorCode::LimitReached,
        Refused::Stale(_)
        | Refused::Resource(
            E::Outdated | E::Busy(..) | E::Interrupted | E::Locked(_) | E::Deploying(_),
        ) => ErrorCode::ConcurrentChange,
        Refused::Resource(E::OverQuota(..)) => ErrorCode::QuotaExceeded,
        Refused::Resource(E::Owned(..)) => ErrorCode::OwnedByOther,
        Refused::Resource(E::Ambiguous(..)) => ErrorCode::AmbiguousName,
        Refused::Resource(E::NoRecoveryPoint(_) | E::NoVersion(..)) => ErrorCode::NotFound,
        _ => ErrorCode::Conflict,
    }
}

fn reason_of(why: &Refused) -> Reason {
    use ResourceError as E;
    match why {
        Refused::Runs(_) => Reason::VmRunning,
        Refused::NotRunning(_) => Reason::VmNotRunning,
        Refused::Suspended(_) => Reason::VmSuspended,
        Refused::Deleted(_) => Reason::BeingDeleted,
        Refused::HasMachines(_) => Reason::InUse,
        Refused::Resource(E::WouldLoseWrites(..) | E::NodeAwaited(_)) => Reason::WouldLoseWrites,
        Refused::Resource(E::Fenced) => Reason::ClusterFenced,
        Refused::Resource(E::Forgotten) => Reason::RequestExpired,
        Refused::Resource(E::OldGlideFs(_)) => Reason::UpgradeRequired,
        Refused::Resource(E::ClusterFull(_) | E::TooManyTags(_) | E::TooManyOperations(_)) => {
            Reason::LimitReached
        }
        other => code_of(other).into(),
    }
}
