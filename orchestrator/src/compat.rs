//! Rust paths of version 0.1.0. New code uses the paths that these point to.

pub use blixard_api::{client, config, model};

pub use crate::cluster::{identity, invitation, raft};
pub use crate::controllers::reconcile;
pub use crate::scheduler as schedule;

pub mod api {
    pub use blixard_api::resources::{NodeDocument, Role, VmActivity as Doing, VmDocument};

    pub use crate::daemon::assembly::{NodeParts as Node, serve};
}

pub mod disks {
    pub use blixard_api::resources::Snapshot;

    pub use crate::storage::{
        DiskError, GlideFs, ManagedError as OwnError, ManagedGlideFs as Own, Storage as Disks,
    };
}

pub mod vmm {
    pub use crate::hypervisor::{HypervisorError as VmmError, VmInstance as Actual, *};
}
