//! Requests to the object store: reads, retries, and the compare-and-swap of roots.

pub(crate) mod backup;
pub(crate) mod bucket;
pub(crate) mod buffer_pool;
pub(crate) mod files;
mod foreign;
pub(crate) mod hedge;
pub(crate) mod metered;
mod names;
mod needs;
pub(crate) mod object;
mod prefix_keys;
pub(crate) mod probe;
pub(crate) mod publish;
pub(crate) mod reader;
pub(crate) mod repair;
pub(crate) mod retry;
pub(crate) mod root_swap;
pub(crate) mod scrub;
pub(crate) mod verify;
