//! GlideFS: block devices for microVMs, backed by an object store.
//!
//! `export` implements the block device of `glidefs_nbd` on top of the local cache (`blockcache`) and the stored volume
//! (`glidefs_volume`). `sync` publishes cuts from the cache to the store, and `shard` runs all of this on one thread.
//! `daemon` combines shards with the `api`, and `cli` is the command line.

pub mod api;
mod backoff;
pub mod cli;
mod compat;
pub mod config;
pub mod control;
mod daemon;
pub mod export;
pub mod metrics;
mod operations;
mod program;
pub mod scrub;
pub mod shard;
pub mod switchboard;
pub mod sync;

#[doc(hidden)]
pub use compat::{device, meter, nbd, volume};
