//! Garbage collection: accounts for live data, and deletes or repacks the rest.

mod ancestors;
pub(crate) mod audit;
pub(crate) mod cache_transfer;
pub(crate) mod collect;
pub(crate) mod defragment;
pub(crate) mod detached;
pub(crate) mod ledger;
pub(crate) mod ledger_store;
pub(crate) mod maintenance;
pub(crate) mod purge;
pub(crate) mod repack;
mod retained;
mod snapshot_repack;
pub(crate) mod space;
pub(crate) mod sweep;
mod tombstone;
mod victim_scan;
