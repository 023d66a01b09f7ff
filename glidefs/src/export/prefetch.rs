//! Fills the cache before a client needs the data, and estimates how warm it is.

pub(crate) mod boot;
pub(crate) mod residency;
pub(crate) mod retain;
pub(crate) mod warm_up;
pub(crate) mod working_set;
