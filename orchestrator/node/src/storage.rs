//! The storage driver interface: creates, opens and releases VM disks.

mod glidefs;
mod health;
pub mod images;
mod managed;
pub mod nix;
mod request;
mod salvage;
pub mod versions;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use blixard_api::client::{ClientError, RequestError};
use blixard_api::recovery::policy_of;
use blixard_api::resources::Snapshot;
use blixard_api::storage::Backing;
pub use glidefs::GlideFs;
pub use glidefs::api;
pub(crate) use glidefs::{RELOAD, broken};
pub use glidefs_doors::image::has_landlock;
pub use managed::LEFT_MARKER;
pub use managed::{ManagedError, ManagedGlideFs, store_failure, with_stale_credentials};
pub use request::send;
use tokio::io::{AsyncRead, AsyncWrite};

use blixard_api::model::{DiskSpec, Generation, Name};

use orchestrator_vmm::memory::Writes;

/// A failed disk operation.
#[derive(Debug, thiserror::Error)]
#[error("disk `{disk}`: {why}")]
pub struct DiskError {
    pub disk: Name,
    pub why: String,
    /// The failure persists on this node until an operator intervenes. Otherwise a retry may succeed.
    pub is_final: bool,
}

/// A disk that exists in the store.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ExistingDisk {
    /// The export that it was forked from.
    pub parent: Option<String>,
    pub size_gb: f64,
}

/// How far a node has loaded prepared disks into its cache.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct WarmProgress {
    pub bytes: u64,
    pub is_running: bool,
    /// The node could not take the disks over either.
    #[serde(default)]
    pub is_refused: bool,
}

/// A storage driver. Every operation is safe to retry.
pub trait Storage {
    /// Takes ownership of a disk, fencing any owner with a lower generation. Returns the disk's current cut.
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError>;

    /// Like [`Self::open`], right after `first` was opened. That may have taken this disk too.
    async fn open_after(
        &self,
        _first: &Name,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, DiskError> {
        self.open(disk, generation).await
    }

    /// The current cut of an open disk, or `None` if it has unpublished writes. Equal cuts have equal content.
    async fn cut(&self, disk: &Name) -> Result<Option<u64>, DiskError>;

    /// Creates the disk unless it exists.
    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError>;

    /// Grows an open disk to the size in its spec and sets the spec's rate limits, which apply on every node.
    async fn fit(&self, disk: &DiskSpec) -> Result<(), DiskError>;

    /// The Unix time in ms of an open disk's published cut, if known.
    async fn published_ms(&self, disk: &Name) -> Result<Option<u64>, DiskError>;

    /// Opens a disk that another node owns, for an incoming migration. Writes block until [`Storage::open`].
    async fn prepare(&self, disk: &Name) -> Result<(), DiskError>;

    /// Starts to prefetch a prepared disk's hot data, as its owner last stored it.
    async fn warm_up(&self, _disk: &Name) -> Result<(), DiskError> {
        Ok(())
    }

    /// The progress of [`Self::warm_up`].
    async fn warm_progress(&self, _disk: &Name) -> Result<WarmProgress, DiskError> {
        Ok(WarmProgress::default())
    }

    /// Sets whether an open disk is kept in the cache whole. Fails if this node's cache is too small for that.
    async fn set_cached_whole(&self, _disk: &Name, _is_whole: bool) -> Result<(), DiskError> {
        Ok(())
    }

    /// Drains the disk, and stores which of its pages another node should prefetch.
    async fn store_hints(&self, _disk: &Name) -> Result<(), DiskError> {
        Ok(())
    }

    /// Closes a disk that is only prepared. A disk in any other state is left as it is.
    async fn cancel_prepare(&self, _disk: &Name) -> Result<(), DiskError> {
        Ok(())
    }

    /// Publishes acknowledged writes and returns the number of bytes dirtied since.
    async fn drain(&self, disk: &Name) -> Result<u64, DiskError>;

    /// Drains the disk and releases it for other nodes. Its published data stays in the cache.
    async fn release(&self, disk: &Name) -> Result<(), DiskError>;

    /// Has an open disk keep its boot object, if it has one, even an inherited one that is partly outdated.
    async fn keep_boot_object(&self, _disk: &Name) {}

    /// Permanently deletes the disk, unless a higher generation owns it.
    async fn delete(&self, disk: &Name, generation: Generation) -> Result<(), DiskError>;

    /// Writes a stream to an open disk from offset 0 and returns the byte count.
    async fn write(
        &self,
        disk: &Name,
        from: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, DiskError>;

    /// Copies the first `bytes` of the disk to `into`, stopping early if the receiver closes.
    async fn read(
        &self,
        disk: &Name,
        bytes: u64,
        into: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), DiskError>;

    /// Applies the writes to an open disk in order. The iterator may block.
    async fn patch(&self, disk: &Name, _writes: Writes) -> Result<(), DiskError> {
        Err(broken(disk, &unsupported()))
    }

    /// Makes exactly these disks publish together, also while a VM uses them. Returns whether that was a change, which
    /// closes the unused ones, or `None` if the driver cannot group disks.
    async fn group(&self, _disks: &[Name]) -> Result<Option<bool>, DiskError> {
        Ok(None)
    }

    /// Whether an open disk is certain never to have been written.
    async fn is_new(&self, _disk: &Name) -> bool {
        false
    }

    /// Lets the VM of `placement` connect to a disk that has a newer generation. A restart of the server undoes it.
    async fn admit_guest(
        &self,
        _disk: &Name,
        _generation: Generation,
        _placement: Generation,
    ) -> Result<(), DiskError> {
        Ok(())
    }

    /// The NBD socket through which VMs reach their disks.
    fn socket(&self) -> &Path;

    /// QEMU's block device options, if the disk is not served on [`Self::socket`].
    async fn blockdev(&self, _disk: &Name) -> Result<Option<serde_json::Value>, DiskError> {
        Ok(None)
    }

    /// The Ceph configuration that mounts a shared volume.
    async fn share_conf(&self, _volume: &Name) -> Result<Option<PathBuf>, DiskError> {
        Ok(None)
    }

    /// The clients of a disk that [`Self::open`] does not fence.
    async fn clients(&self, _disk: &Name) -> Result<BTreeSet<String>, DiskError> {
        Ok(BTreeSet::new())
    }

    /// Rejects all further writes of these clients.
    async fn evict(&self, _disk: &Name, _clients: &BTreeSet<String>) -> Result<(), DiskError> {
        Ok(())
    }

    /// Returns once the snapshot is in the store.
    async fn take_snapshot(&self, _disk: &Name, _name: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Like [`Self::take_snapshot`], and an error has its reason.
    async fn take_snapshot_with_reason(&self, disk: &Name, name: &str) -> Result<(), RequestError> {
        Ok(self.take_snapshot(disk, name).await?)
    }

    /// Oldest first.
    async fn list_snapshots(&self, _disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        Err(unsupported())
    }

    async fn remove_snapshot(&self, _disk: &Name, _name: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Rolls an open disk without clients back to a snapshot. Its current content is kept as another snapshot.
    async fn restore_snapshot(&self, _disk: &Name, _name: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Creates `disk` from its parent. Fails if the name is taken, unless a call with the same `request_id` took it.
    async fn fork_disk(&self, _disk: &DiskSpec, _request_id: &str) -> Result<(), ClientError> {
        Err(unsupported())
    }

    /// Like [`Self::fork_disk`], in a given class and pool, for a disk that the cluster state does not have yet.
    async fn fork_in(
        &self,
        disk: &DiskSpec,
        _backing: &Backing,
        request_id: &str,
    ) -> Result<(), ClientError> {
        self.fork_disk(disk, request_id).await
    }

    /// Like [`Self::delete`], in a given class and pool.
    async fn delete_in(
        &self,
        disk: &Name,
        _backing: &Backing,
        generation: Generation,
    ) -> Result<(), DiskError> {
        self.delete(disk, generation).await
    }

    /// Like [`Self::restore_snapshot`], and names the snapshot that keeps the current content.
    async fn roll_back_as(
        &self,
        _disk: &Name,
        _name: &str,
        _before: &str,
    ) -> Result<(), ClientError> {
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

    /// Moves writes that this node can no longer publish into a file in `directory`, so that the disk can be opened
    /// here again. Returns the file, or `None` if there are no such writes.
    async fn set_salvage_aside(
        &self,
        _disk: &Name,
        _directory: &Path,
    ) -> Result<Option<PathBuf>, DiskError> {
        Ok(None)
    }

    /// Like [`Self::open`], but continues without the flushed writes in a journal that cannot be read.
    async fn open_without_journal(
        &self,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, DiskError> {
        self.open(disk, generation).await
    }

    /// Succeeds only if the store responds now.
    async fn check_store(&self) -> Result<(), DiskError> {
        Ok(())
    }

    /// Whether this node may have writes to the disk that the store lacks. This does not need the store.
    async fn has_unpublished(&self, _disk: &Name) -> bool {
        true
    }

    /// Publishes this node's writes to an export if it still can. Otherwise returns their size.
    async fn stranded_bytes(&self, _export: &Name) -> Result<u64, DiskError> {
        Ok(0)
    }

    /// Applies an export's stranded writes to another disk, and publishes that one.
    async fn copy_stranded(&self, _export: &Name, _target: &Name) -> Result<(), DiskError> {
        Ok(())
    }

    /// Discards an export's stranded writes.
    async fn drop_stranded(&self, _export: &Name) -> Result<(), DiskError> {
        Ok(())
    }
}

/// A disk that has left a stopped VM stays in its group until either side starts. If both do, they take the group from each
/// other, so each waits for a different time.
pub(crate) async fn back_off(generation: Generation, attempt: u64) {
    tokio::time::sleep(std::time::Duration::from_millis(
        (50 + generation.0 % 3 * 250) << attempt,
    ))
    .await;
}

/// Whether the disk exists and has snapshots that a backup policy took.
pub async fn has_backups(disks: &impl Storage, disk: &Name) -> Result<bool, DiskError> {
    if disks.find(disk).await?.is_none() {
        return Ok(false);
    }
    match disks.list_snapshots(disk).await {
        Ok(all) => Ok(all.iter().any(|it| policy_of(&it.name).is_some())),
        Err(ClientError::Refused {
            status: hyper::StatusCode::NOT_IMPLEMENTED,
            ..
        }) => Ok(false),
        Err(error) => Err(DiskError {
            disk: disk.clone(),
            why: error.to_string(),
            is_final: false,
        }),
    }
}

/// A name for the snapshot that keeps what a rollback replaces.
pub fn automatic_snapshot() -> String {
    format!("before-restore-{}", orchestrator_runtime::clock::now_ms())
}

/// Whether [`automatic_snapshot`] or GlideFS chose the name.
pub fn is_automatic(snapshot: &str) -> bool {
    let shape = snapshot.replace(|it: char| it.is_ascii_digit(), "0");
    [
        "before-restore-0000000000000",
        "before-0000-00-00t00.00.00.000z",
    ]
    .contains(&&*shape)
}

fn unsupported() -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::NOT_IMPLEMENTED,
        message: "this storage driver does not support snapshots or forks".to_owned(),
    }
}
