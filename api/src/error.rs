//! The stable codes and reasons of API errors. A message may change in any release, and these keep their meanings.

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

/// Why a request failed. An error without a specific reason repeats its [`ErrorCode`], and a later release may give it a
/// specific one. Treat an unknown reason like the error's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    Invalid,
    Unauthenticated,
    Forbidden,
    NotFound,
    AlreadyExists,
    AmbiguousName,
    InUse,
    QuotaExceeded,
    LimitReached,
    OwnedByOther,
    ApprovalRequired,
    UploadRequired,
    UpgradeRequired,
    ConcurrentChange,
    Conflict,
    TooLarge,
    RateLimited,
    Unavailable,
    /// The node has no such path, perhaps because it is older than the client.
    NoRoute,
    /// The VM has to be stopped first.
    VmRunning,
    VmNotRunning,
    /// The request would discard the memory of a suspended VM.
    VmSuspended,
    BeingDeleted,
    /// The guest agent does not respond yet.
    GuestNotReady,
    /// A volume, or the group of a VM's disks, has no room for another snapshot.
    SnapshotLimit,
    /// Another node took the disk during the request.
    DiskFenced,
    /// Flushed writes may exist only on a lost node.
    WouldLoseWrites,
    /// The cluster's state was restored on another cluster.
    ClusterFenced,
    /// The request ID is too old for its result to be known.
    RequestExpired,
    /// Also stands for a reason of a later release.
    #[serde(other)]
    Internal,
}

/// The reason of an error that has no more specific one.
impl From<ErrorCode> for Reason {
    fn from(code: ErrorCode) -> Self {
        match code {
            ErrorCode::Invalid => Self::Invalid,
            ErrorCode::Unauthenticated => Self::Unauthenticated,
            ErrorCode::Forbidden => Self::Forbidden,
            ErrorCode::NotFound => Self::NotFound,
            ErrorCode::AlreadyExists => Self::AlreadyExists,
            ErrorCode::AmbiguousName => Self::AmbiguousName,
            ErrorCode::InUse => Self::InUse,
            ErrorCode::QuotaExceeded => Self::QuotaExceeded,
            ErrorCode::LimitReached => Self::LimitReached,
            ErrorCode::OwnedByOther => Self::OwnedByOther,
            ErrorCode::ApprovalRequired => Self::ApprovalRequired,
            ErrorCode::UploadRequired => Self::UploadRequired,
            ErrorCode::UpgradeRequired => Self::UpgradeRequired,
            ErrorCode::ConcurrentChange => Self::ConcurrentChange,
            ErrorCode::Conflict => Self::Conflict,
            ErrorCode::TooLarge => Self::TooLarge,
            ErrorCode::RateLimited => Self::RateLimited,
            ErrorCode::Unavailable => Self::Unavailable,
            ErrorCode::Internal => Self::Internal,
        }
    }
}
