//! Reads of pages that are not in the export's own log.

pub(crate) mod block_status;
pub(crate) mod diff;
pub(crate) mod fetch_scheduler;
pub(crate) mod fork_base;
pub(crate) mod frames;
pub(crate) mod in_flight;
mod offline;
pub(crate) mod parent_log;
pub(crate) mod read_ahead;
pub(crate) mod read_only;
pub(crate) mod sequential;
