//! Fills the cache before a client needs the data, and estimates how warm it is.

pub(crate) mod boot;
pub(crate) mod hot;
pub(crate) mod residency;
pub(crate) mod retain;
pub(crate) mod spill;
pub(crate) mod warm_up;
pub(crate) mod whole;
pub(crate) mod working_set;
