//! The stable codes of API errors. A message may change in any release, and a code does not.

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    AlreadyExists,
    /// Several namespaces have this name, and the request names none of them.
    AmbiguousName,
    /// Another resource needs this one, or has its port, disk, host or subnet.
    InUse,
    QuotaExceeded,
    /// The cluster's limit for a kind, or a namespace's share of that limit.
    LimitReached,
    /// Another source declares the resource.
    OwnedByOther,
    /// The apply would prune everything that its source owns.
    ApprovalRequired,
    /// The client has to upload the image or function first.
    UploadRequired,
    /// Some nodes run an older release.
    UpgradeRequired,
    /// A concurrent change interfered. A retry may succeed.
    ConcurrentChange,
    /// The current state does not allow the request, for another reason.
    Conflict,
    TooLarge,
    RateLimited,
    /// The request may or may not have taken effect. Retry it with the same request ID.
    Unavailable,
    /// Also stands for a code of a later release.
    #[serde(other)]
    Internal,
}

/// The code of an error that has no more specific one.
impl From<StatusCode> for ErrorCode {
    fn from(status: StatusCode) -> Self {
        match status.as_u16() {
            401 => Self::Unauthenticated,
            403 => Self::Forbidden,
            404 => Self::NotFound,
            409 => Self::Conflict,
            413 => Self::TooLarge,
            429 => Self::RateLimited,
            425 | 503 => Self::Unavailable,
            400..500 => Self::Invalid,
            _ => Self::Internal,
        }
    }
}
