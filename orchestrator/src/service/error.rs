//! The error of every service operation.

use std::fmt::Display;

use blixard_api::client::ClientError;
use hyper::StatusCode;

use crate::agent::StepError;
use crate::cluster::raft::AskError;
use crate::functions::InvokeError;
use crate::state::{Refused, ResourceError};
use crate::storage::DiskError;

/// A class and a message. The class is an HTTP status, so errors from GlideFS and other nodes pass through unchanged.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) StatusCode, pub(crate) String);

impl ApiError {
    pub(crate) fn invalid(why: impl Display) -> Self {
        Self(StatusCode::BAD_REQUEST, why.to_string())
    }

    pub(crate) fn forbidden(why: impl Display) -> Self {
        Self(StatusCode::FORBIDDEN, why.to_string())
    }

    pub(crate) fn not_found(why: impl Display) -> Self {
        Self(StatusCode::NOT_FOUND, why.to_string())
    }

    pub(crate) fn conflict(why: impl Display) -> Self {
        Self(StatusCode::CONFLICT, why.to_string())
    }

    pub(crate) fn unavailable(why: impl Display) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
    }

    pub(crate) fn internal(why: impl Display) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, why.to_string())
    }

    /// Whether the operation may have taken effect despite the error.
    pub(super) fn is_indeterminate(&self) -> bool {
        self.0 == StatusCode::SERVICE_UNAVAILABLE
    }
}

impl From<ClientError> for ApiError {
    fn from(error: ClientError) -> Self {
        let status = match &error {
            ClientError::Refused { status, .. } => *status,
            ClientError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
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
            AskError::Refused(_) | AskError::TooNew => Self::conflict(error),
            AskError::Unavailable(_) => Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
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
            error => Self::internal(error),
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
        Self(status, error.to_string())
    }
}
