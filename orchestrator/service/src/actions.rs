//! The operations that are more than a change of a spec.

pub(super) mod ceph;
mod checkpoints;
pub(super) mod failover;
pub(super) mod functions;
mod hotplug;
pub(super) mod images;
pub(super) mod nodes;
pub(super) mod placement;
pub(super) mod platform;
pub(super) mod rebuilds;
mod rollback;
pub(super) mod snapshot_usage;
pub(super) mod snapshots;
pub(super) mod vms;
pub(super) mod volumes;
