//! The map from pages to frames, a log-structured merge tree in the store.

pub(crate) mod compact;
pub(crate) mod leaf;
pub(crate) mod lookup;
pub(crate) mod lru;
pub(crate) mod merge;
pub(crate) mod node_cache;
pub(crate) mod offline;
pub(crate) mod reserved_runs;
pub(crate) mod runs;
mod shared;
pub(crate) mod tail;
pub(crate) mod writer;
