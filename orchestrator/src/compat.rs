//! The released Rust paths. Anything else in the internal crates can change in any release.

pub mod agent {
    pub use orchestrator_node::agent::Agent;

    pub mod guard {}

    pub mod idle {
        pub use orchestrator_node::agent::idle::watch;
    }

    pub mod plan {
        pub use orchestrator_node::agent::plan::{
            ARRIVE_WAIT_MAX, Here, LEASE, Leg, Step, TRY_AGAIN, next,
        };
    }
}

pub mod ceph {
    pub use orchestrator_node::volumes::Volumes;
}

pub mod cluster {
    pub mod identity {
        pub use orchestrator_cluster::identity::{Identity, IdentityError};
    }

    pub mod invitation {
        pub use orchestrator_cluster::invitation::{Invitation, JoinError};
    }

    pub mod raft {
        pub use orchestrator_cluster::raft::{AskError, Cluster, OpenError, Replica, Stored};
    }
}

pub mod controllers {
    pub mod reconcile {
        pub use orchestrator_state::scheduler::reconcile::{missing, missing_behind};
    }
}

pub mod hypervisor {
    pub use orchestrator_vmm::{
        Activity, Capabilities, Devices, Hypervisor, HypervisorError, Interface, Status, VmInstance,
    };

    pub mod qemu {
        pub use orchestrator_vmm::qemu::{Accelerator, Qemu};
    }
}

pub mod memory {
    pub use orchestrator_vmm::memory::{Capture, Paging, Writes};
}

pub mod scheduler {
    pub use orchestrator_state::scheduler::{
        CPU_OVERCOMMIT, Plan, Verdict, WhyNot, choose, elsewhere, plan,
    };
}

pub mod server {
    pub use orchestrator_server::serve;
}

pub mod service {
    pub use orchestrator_service::Node;
}

pub mod state {
    pub use orchestrator_state::{
        Access, AutomationChange as OperationsChange, CephAccess, CephChange, Command, Define,
        DeploymentChange, Done, Event, Found, FunctionChange, FunctionHost, GrantChange, Guest,
        GuestReport, ImageChange, KeyChange, Kind, Memory, Move, Moving, Network, NetworkChange,
        Node, Outcome, Phase, Placement, Refused, Request, ResourceError, RolloutStep,
        RotationPhase, RouteChange, SCHEMA, State, TenancyChange, Vm, VolumeChange, VolumeOutcome,
        Wanted,
    };
}

pub mod storage {
    pub use orchestrator_node::storage::{
        DiskError, ExistingDisk, GlideFs, ManagedError, ManagedGlideFs, Storage,
    };
}

// The paths of version 0.1.0.

#[doc(hidden)]
pub use self::{
    cluster::{identity, invitation, raft},
    controllers::reconcile,
    scheduler as schedule,
};
#[doc(hidden)]
pub use blixard_api::{client, config, model};

#[doc(hidden)]
pub mod api {
    pub use blixard_api::resources::{NodeDocument, Role, VmActivity as Doing, VmDocument};

    pub use crate::daemon::assembly::{NodeParts as Node, serve};
}

#[doc(hidden)]
pub mod disks {
    pub use blixard_api::resources::Snapshot;

    pub use super::storage::{
        DiskError, GlideFs, ManagedError as OwnError, ManagedGlideFs as Own, Storage as Disks,
    };
}

#[doc(hidden)]
pub mod vmm {
    pub use super::hypervisor::{HypervisorError as VmmError, VmInstance as Actual, *};
}
