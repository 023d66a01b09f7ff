//! Snapshots and forks, and the pins that protect the data they share.

pub(crate) mod ancestry;
pub(crate) mod flatten;
pub(crate) mod fork;
pub(crate) mod pins;
pub(crate) mod read_pins;
pub(crate) mod restore;
pub(crate) mod snapshots;
