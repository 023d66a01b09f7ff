//! Backups, the trash, and restores of VMs, volumes and the whole cluster.

pub(super) mod backups;
pub(super) mod cluster_state;
mod copies;
pub(super) mod drill;
pub(super) mod recovery_points;
mod scrub;
mod store_owner;
pub(super) mod trash;
