//! A log-structured write-back cache on a local SSD, independent of NBD and S3.
//!
//! Guarantees, numbered as in `docs/internals/promises.md`: an acknowledged flush survives power loss (1); an
//! acknowledged write survives a process crash (2); a cut is an exact prefix of the writes and never ahead of the disk
//! (3); every page is verified on read (5); dirty data is never evicted, and a full cache throttles writers (6); a
//! failed fsync stops the log permanently (8).
//!
//! Reading order: `types`, `format` (on-disk layout), `log` (in-memory state), `cache` (I/O ordering) with
//! `cache/volume` and `cache/tasks` (background work), `recover` (startup).
//!
//! Terms beyond `docs/glossary.md`: a *seq* numbers the records of one volume, an *LSN* the batches of the log, and an
//! *ordinal* its chunks. A *life ID* identifies one use of a chunk. A *fill* is a frame cached from the store.
//!
//! By design there is no separate journal (the log is the metadata), no check against volume sizes (the front end
//! checks ranges), and no knowledge of object stores beyond an opaque tag.

mod cache;
mod error;
mod extents;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod index;
mod log;
mod reach;
mod recover;
mod scheduling;
mod types;
mod watermark;

#[cfg(feature = "planted")]
pub use cache::Planted;
pub use cache::{
    CACHE_BYTES_MAX, Cache, CacheConfig, CacheStats, CacheVolume, Cut, CutContent, CutExtent,
    CutPart, FillKey, FillRead, ForkBase, Intent, Known, LocalVolume, Looked, Missing, NewFork,
    NewIntent, Opened, Patch, PendingFork, SharedFills, VolumeCounts, WRITE_BYTES_MAX,
};
pub use error::CacheError;
pub use format::record::FORKS_MAX;
pub use types::{Epoch, Id, PAGE_BYTES, PageNo, PageRange, SECTOR_BYTES, Seq};
