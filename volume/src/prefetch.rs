//! Selects the data that is worth caching: the boot working set, hot pages, recent writes, and samples.

pub(crate) mod boot;
mod hint;
pub(crate) mod hot_set;
pub(crate) mod recent;
pub(crate) mod sample;
