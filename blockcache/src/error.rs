//! Cache errors, distinguished by what the caller must do.

use std::path::PathBuf;

use world::DiskError;

/// An error of the cache.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CacheError {
    /// An earlier write or fsync failed. Writes are refused (promise 8), but reads continue.
    #[error(
        "the cache log stopped after a failed write or fsync ({0}); replace the disk or free space, then restart"
    )]
    Stopped(DiskError),
    /// A disk operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Another process has the cache directory open.
    #[error("cache directory {} is in use by another process; give each server its own `cache.dir`", .0.display())]
    InUse(PathBuf),
    /// The file is not a cache log, or has a newer format.
    #[error("{}: {what}", path.display())]
    Foreign { path: PathBuf, what: String },
    /// Data on the SSD is corrupt.
    #[error("cache log damaged at byte {at}: {what}")]
    Damaged { at: u64, what: &'static str },
    /// The log has reached its limit of volumes.
    #[error(
        "this node is at its limit of {0} volumes that are open or have unpublished writes: open this volume on another node"
    )]
    TooManyVolumes(usize),
    /// The volume is not in the log.
    #[error("volume {0} is not in the cache log")]
    UnknownVolume(crate::Id),
    /// The volume has reached its limit of pending forks.
    #[error(
        "{0} forks of the volume are already waiting to be published; try again when some finish"
    )]
    TooManyForks(usize),
    /// A volume with this ID already exists.
    #[error("volume {0} is already in the cache log")]
    KnownVolume(crate::Id),
    /// See [`crate::CacheVolume::fence`].
    #[error("the volume is fenced: another epoch of it exists")]
    Fenced,
    /// Unpublished records are lost. Writes are refused until the loss is accepted.
    #[error(
        "volume `{name}`: {what}; its unpublished writes in the cache log are damaged, and it stays closed until the loss is accepted (docs/runbooks/fsync-failed.md)"
    )]
    VolumeDamaged { name: String, what: String },
    /// The request to accept a loss does not match the damage, or exceeds the limit of accepted losses.
    #[error("cannot accept the loss of volume `{name}`: {why}")]
    LossRefused { name: String, why: String },
    /// The cache is too small for what it must hold.
    #[error(
        "cache of {have} bytes is too small: at least {need} bytes are needed (`cache.disk_size_gb`)"
    )]
    TooSmall { have: u64, need: u64 },
}
