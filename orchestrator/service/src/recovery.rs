//! Restores of VMs, volumes and the whole cluster, and the backups of its state.

pub(super) mod cluster_state;
mod copies;
pub(super) mod drill;
pub(super) mod recovery_points;
mod store_owner;
