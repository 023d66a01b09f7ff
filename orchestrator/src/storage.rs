//! The disks of machines, where they are opened and let go of.

mod glidefs;
mod managed;
mod salvage;

use std::path::{Path, PathBuf};

use blixard_api::client::ClientError;
use blixard_api::resources::Snapshot;
pub use glidefs::GlideFs;
pub(crate) use glidefs::confirm_owner;
pub use managed::{ManagedError, ManagedGlideFs};
use tokio::io::{AsyncRead, AsyncWrite};

use blixard_api::model::{DiskSpec, Generation, Name};

/// Why a disk is not as it should be.
#[derive(Debug, thiserror::Error)]
#[error("disk `{disk}`: {why}")]
pub struct DiskError {
    pub disk: Name,
    pub why: String,
    /// It stays so on this node until somebody does something. Else it is worth another try.
    pub is_final: bool,
}

/// A disk that exists in the store.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExistingDisk {
    /// The export that it was forked from.
    pub parent: Option<String>,
}

/// Who has the disks. Each verb may be repeated.
pub trait Storage {
    /// Makes a disk ours to write: whoever opened it with a lower generation loses it. Returns which cut
    /// it is.
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError>;

    /// Which cut one is that is open here: the same number is the same content. None: it holds writes of which no cut is made yet.
    async fn cut(&self, disk: &Name) -> Result<Option<u64>, DiskError>;

    /// Makes one that is not there yet.
    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError>;

    /// Makes one that is open as large as its spec says, if it is smaller, and holds its clients to what that says, on every node.
    async fn fit(&self, disk: &DiskSpec) -> Result<(), DiskError>;

    /// When the cut was made that the store has of one that is open, in ms since 1970. None: that is not known.
    async fn published_ms(&self, disk: &Name) -> Result<Option<u64>, DiskError>;

    /// Opens one that another node has, for a machine that comes from there: what it writes waits until [`Storage::open`].
    async fn prepare(&self, disk: &Name) -> Result<(), DiskError>;

    /// Brings what was written into the store, and returns how many bytes have come since.
    async fn drain(&self, disk: &Name) -> Result<u64, DiskError>;

    /// Drains the disk and releases it for other nodes. Its published data stays in the cache.
    async fn release(&self, disk: &Name) -> Result<(), DiskError>;

    /// Deletes it for good, unless a higher generation has it.
    async fn delete(&self, disk: &Name, generation: Generation) -> Result<(), DiskError>;

    /// Fills one that is open, from its beginning, and returns how many bytes came.
    async fn write(
        &self,
        disk: &Name,
        from: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, DiskError>;

    /// Reads so many, unless who listens has heard enough before.
    async fn read(
        &self,
        disk: &Name,
        bytes: u64,
        into: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), DiskError>;

    /// Where machines connect to their disks, over NBD.
    fn socket(&self) -> &Path;

    /// Returns once the snapshot is in the store.
    async fn take_snapshot(&self, _disk: &Name, _name: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Oldest first.
    async fn list_snapshots(&self, _disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        Err(unsupported())
    }

    async fn remove_snapshot(&self, _disk: &Name, _name: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Creates `disk` from its parent. Fails if the name is taken, unless a call with the same `request_id` took it.
    async fn fork_disk(&self, _disk: &DiskSpec, _request_id: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Deletes a disk from [`Storage::fork_disk`] that no VM has used.
    async fn discard_fork(&self, _disk: &Name) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Looks a disk up without opening it. `None`: it does not exist.
    async fn find(&self, _disk: &Name) -> Result<Option<ExistingDisk>, DiskError> {
        Ok(Some(ExistingDisk::default()))
    }

    /// Moves writes that this node can no longer publish into a file in `directory`, so that the disk can be opened here again.
    /// Returns the file, or `None` if there are no such writes.
    async fn set_salvage_aside(
        &self,
        _disk: &Name,
        _directory: &Path,
    ) -> Result<Option<PathBuf>, DiskError> {
        Ok(None)
    }
}

fn unsupported() -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::NOT_IMPLEMENTED,
        message: "this storage driver does not support snapshots or forks".to_owned(),
    }
}
