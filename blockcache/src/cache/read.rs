//! Reads from the log, and the fill cache of frames fetched from the store.

pub(crate) mod fill_reads;
pub(crate) mod fills;
pub(crate) mod pages;
pub(crate) mod scan;
