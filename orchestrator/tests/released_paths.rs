//! The public paths of version 0.1.0. This file must keep compiling.
#![expect(unused_imports, reason = "the imports are the check")]

use orchestrator::agent::Agent as _;
use orchestrator::agent::idle::watch as _;
use orchestrator::agent::plan::{
    ARRIVE_WAIT_MAX as _, Here as _, LEASE as _, Leg as _, Step as _, TRY_AGAIN as _, next as _,
};
use orchestrator::api::{
    Doing as _, Node as _, NodeDocument as _, Role as _, VmDocument as _, serve as _,
};
use orchestrator::client::{
    Address as _, BYTES as _, Client as _, ClientError as _, Dial as _, ReadWrite as _, Stream as _,
};
use orchestrator::config::{Config as _, ConfigError as _, GlideFsConfig as _, QemuConfig as _};
use orchestrator::daemon::{NodeError as _, SOCKET as _, guard as _, run as _};
use orchestrator::disks::{
    DiskError as _, Disks as _, GlideFs as _, Own as _, OwnError as _, Snapshot as _,
};
use orchestrator::identity::{Identity as _, IdentityError as _};
use orchestrator::invitation::{Invitation as _, JoinError as _};
use orchestrator::model::{
    DiskSpec as _, Generation as _, Idle as _, Invalid as _, Labels as _, Limits as _, Name as _,
    NodeId as _, OnPartition as _, Place as _, Port as _, Resources as _, Rest as _, VmSpec as _,
};
use orchestrator::raft::{AskError as _, Cluster as _, OpenError as _, Replica as _, Stored as _};
use orchestrator::reconcile::{missing as _, missing_behind as _};
use orchestrator::schedule::{
    CPU_OVERCOMMIT as _, Plan as _, Verdict as _, WhyNot as _, choose as _, elsewhere as _,
    plan as _,
};
use orchestrator::state::{
    Command as _, Done as _, Event as _, Found as _, Memory as _, Move as _, Moving as _,
    Node as _, Outcome as _, Phase as _, Placement as _, Refused as _, Request as _, SCHEMA as _,
    State as _, Vm as _, Wanted as _,
};
use orchestrator::vmm::qemu::{Accelerator as _, Qemu as _};
use orchestrator::vmm::{
    Activity as _, Actual as _, Capabilities as _, Hypervisor as _, Status as _, VmmError as _,
};

/// Programs construct a node with a struct literal.
const _: fn(
    orchestrator::raft::Cluster,
    orchestrator::vmm::qemu::Qemu,
    orchestrator::disks::GlideFs,
) -> orchestrator::api::Node = |cluster, hypervisor, disks| orchestrator::api::Node {
    cluster,
    hypervisor,
    disks,
    identity: None,
    address: None,
};
