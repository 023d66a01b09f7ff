//! Selects the data that is worth caching: the boot working set, recent writes, and samples.

pub(crate) mod boot;
pub(crate) mod recent;
pub(crate) mod sample;
