//! What GlideFS, RBD and CephFS have in common.

use std::io;

use blixard_api::client::{ClientError, RequestError};
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;

use crate::storage::{DiskError, ExistingDisk, broken};

pub(super) type Result<T = ()> = std::result::Result<T, Failure>;

/// One disk in its backend.
#[async_trait::async_trait]
pub(super) trait Backend: Send + Sync {
    async fn find(&self) -> Result<Option<ExistingDisk>>;
    /// Creates the disk unless it exists.
    async fn make(&self, spec: &DiskSpec) -> Result;
    /// Fails if the name is taken, unless a call with the same `request_id` took it.
    async fn fork(&self, spec: &DiskSpec, request_id: &str) -> Result;
    async fn fit(&self, spec: &DiskSpec) -> Result;
    async fn delete(&self, generation: Generation) -> Result;
    async fn is_new(&self) -> bool;
    async fn take_snapshot(&self, name: &str) -> Result;
    async fn snapshots(&self) -> Result<Vec<Snapshot>>;
    async fn remove_snapshot(&self, name: &str) -> Result;
    /// Keeps the current content as the snapshot `before`, or under a generated name.
    async fn roll_back(&self, snapshot: &str, before: Option<&str>) -> Result;
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Ceph(#[from] io::Error),
    /// A retry may succeed.
    #[error(transparent)]
    Unavailable(io::Error),
}

impl Failure {
    pub(super) fn refused(why: impl Into<String>) -> Self {
        io::Error::other(why.into()).into()
    }

    pub(super) fn of(self, disk: &Name) -> DiskError {
        match self {
            Self::Disk(error) => error,
            other => broken(disk, &other),
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Request(error.into())
    }
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> Self {
        let status = match failure {
            Failure::Request(error) => return error,
            Failure::Unavailable(_) => hyper::StatusCode::SERVICE_UNAVAILABLE,
            Failure::Disk(_) | Failure::Ceph(_) => hyper::StatusCode::CONFLICT,
        };
        let message = failure.to_string();
        ClientError::Refused { status, message }.into()
    }
}

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> Self {
        RequestError::from(failure).error
    }
}
