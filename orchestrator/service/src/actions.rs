//! The operations that are more than a change of a spec.

pub(super) mod ceph;
pub(super) mod failover;
mod forks;
pub(super) mod functions;
pub(super) mod images;
pub(super) mod nodes;
pub(super) mod placement;
pub(super) mod platform;
pub(super) mod rebuilds;
pub(super) mod snapshot_usage;
pub(super) mod snapshots;
mod starts;
mod temporary_snapshots;
pub(super) mod vms;
pub(super) mod volumes;
