//! Why a change is refused. Pure.

use std::num::NonZeroU16;

use blixard_api::model::{Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::Kind;

/// Why the state machine rejected a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refused {
    #[error("VM `{0}` not found; see `blixard vm list`")]
    NoVm(Name),
    #[error("VM `{0}` already exists")]
    Exists(Name),
    #[error("VM `{0}` is running and cannot be changed; run `blixard vm stop {0}` first")]
    Runs(Name),
    #[error("VM `{0}` is not running or is already migrating; see `blixard vm show {0}`")]
    NotRunning(Name),
    #[error("port {port} belongs to VM `{vm}`")]
    PortTaken { port: NonZeroU16, vm: Name },
    #[error("VM `{0}` is being deleted")]
    Deleted(Name),
    #[error("disk `{disk}` belongs to VM `{vm}`")]
    DiskTaken { disk: Name, vm: Name },
    #[error("node {0} not found")]
    NoNode(NodeId),
    #[error("`{0}` is the only node in the cluster")]
    Last(Name),
    #[error(
        "node `{0}` still has VMs (see `blixard vm list`); stop them or put them to sleep first"
    )]
    HasMachines(Name),
    #[error(
        "the invitation has expired or was already used; create another with `blixard cluster invite`"
    )]
    NotInvited,
    /// The state changed after the command was decided.
    #[error("`{0}` was changed concurrently; try again")]
    Stale(Name),
    #[error(
        "VM `{0}` is suspended, and its memory may hold unsaved data. Run `blixard vm start {0}` and wait until it is running, or discard the memory with `blixard vm stop {0} --now`"
    )]
    Suspended(Name),
    #[error(
        "image `{0}` not found; see `blixard image list`, or add it with `blixard image import`"
    )]
    NoImage(String),
    #[error("VM `{vm}` uses image `{image}`; delete the VM first")]
    ImageInUse { image: String, vm: Name },
    #[error("the cluster already has {0} image versions; remove some with `blixard image delete`")]
    TooManyImages(usize),
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ResourceError {
    #[error("{0} `{1}` not found; see `blixard {command} list`", command = .0.to_string().to_lowercase())]
    NotFound(Kind, Name),
    #[error("{0} `{1}` already exists; delete it first, or change it with `blixard {command} update`", command = .0.info().name)]
    Exists(Kind, Name),
    #[error("{0} `{1}` is used by {2} `{3}`; change or delete that first")]
    InUse(Kind, Name, Kind, Name),
    #[error("the cluster has reached its limit of {1} for the kind `{0}`; delete one first")]
    TooMany(Kind, usize),
    #[error("port {0} belongs to {1} `{2}`; choose another")]
    PortTaken(NonZeroU16, Kind, Name),
    #[error("ingress `{0}` already has this port, host and path")]
    RouteTaken(Name),
    #[error("the subnet overlaps that of network `{0}`; choose another")]
    Overlaps(Name),
    #[error("the subnet and MTU of network `{0}` cannot change; create another network")]
    Immutable(Name),
    #[error(
        "network `{0}` has no free address; delete a VM, or use a network with a larger subnet"
    )]
    NoAddress(Name),
    #[error("another operation on volume `{0}` is in progress; try again when it has finished")]
    Locked(Name),
    #[error("volume `{0}` is used by VM `{1}`; run `blixard volume detach {0}` first")]
    Attached(Name, Name),
    #[error("function `{0}` has no version or alias `{1}`; see `blixard fn show {0}`")]
    NoVersion(Name, String),
    #[error(
        "version {1} of function `{0}` is larger than its namespace's quota counts; give that version an alias first"
    )]
    UncountedVersion(Name, u32),
    #[error("function `{0}` has no earlier version to roll back to")]
    NoEarlierVersion(Name),
    #[error("function `{0}` has reached its limit of 16 aliases; delete one first")]
    TooManyAliases(Name),
    #[error("another deploy of function `{0}` is in progress; try again when it has finished")]
    Deploying(Name),
    #[error("the cluster changed concurrently; try again")]
    Outdated,
    #[error("it was changed or deleted after it was read; read it again, and repeat the change")]
    Changed,
    #[error("no Ceph cluster is connected; run `blixard storage connect`")]
    NoCeph,
    #[error("the class durable needs a newer GlideFS on node `{0}`; upgrade it first")]
    OldGlideFs(Name),
    #[error(
        "volume `{0}` has the class cephfs and is not a disk; mount it with --share volume:{0}:/PATH"
    )]
    NotADisk(Name),
    #[error(
        "there is no cephfs volume `{0}`; create it with `blixard volume create {0} --class cephfs`"
    )]
    NotAShare(Name),
    #[error(
        "another namespace has a {0} named `{1}` from before names were scoped to namespaces; choose another name"
    )]
    NameTaken(Kind, Name),
    #[error("an ingress of another namespace serves this host; choose another host")]
    HostTaken,
    #[error(
        "namespace `{0}` would use {1} {2}, but its quota is {3}; delete something, or have an admin run `blixard namespace set`"
    )]
    OverQuota(Name, u64, String, u64),
    #[error(
        "token `{0}` already exists; choose another name. `blixard token list` shows which namespace has it"
    )]
    TokenExists(Name),
    #[error("deployment `{0}` has no earlier revision to roll back to")]
    NoEarlierRevision(Name),
    #[error(
        "this request ID is too old for its result to be known, so the request was not executed again; check the resource, and use a new ID"
    )]
    Forgotten,
    #[error(
        "a restore needs a new cluster of one node without resources; start a node with an empty data directory"
    )]
    NotEmpty,
    #[error(
        "this cluster is fenced, because its state was restored on another cluster; join its nodes to that one with empty data directories"
    )]
    Fenced,
    #[error("VM `{0}` is a template, which can only be deleted; create a sandbox from it instead")]
    Template(Name),
    #[error("a build has at most {0} tags; remove one first")]
    TooManyTags(usize),
    #[error(
        "the cluster has {0} VMs, which is its limit; delete some, or add a second cluster (docs/guides/scale.md)"
    )]
    ClusterFull(usize),
    #[error(
        "an egress policy would cut VM `{0}` off from its rbd volume; put the VM on a named network"
    )]
    EgressWithRbd(Name),
    #[error(
        "VM `{0}` is not on a lost or broken node; move it with `blixard vm migrate` or `blixard vm restart`"
    )]
    NoFailover(Name),
    #[error(
        "flushed writes to disk `{1}` may exist only on the VM's node; bring that node back, or run `blixard vm failover {0} --accept-loss`"
    )]
    WouldLoseWrites(Name, Name),
    #[error("VM `{0}` is waiting for this node; run `blixard vm failover {0} --accept-loss` first")]
    NodeAwaited(Name),
    #[error(
        "the node has not yet saved the writes of VM `{0}` that a failover left there; try again shortly, or run `blixard salvage dismiss {0}`"
    )]
    Salvaging(Name),
    #[error(
        "recovery point {0} not found; see `blixard trash list`, `blixard salvage list` or `blixard backup show`"
    )]
    NoRecoveryPoint(u64),
    #[error("`{0}` cannot be restored: {1}")]
    NotRestorable(Name, String),
    #[error("a {0} named `{1}` exists; delete it first, or restore under another name with --as")]
    RestoreNameTaken(Kind, Name),
    #[error("{0} `{1}` belongs to source `{2}`; remove it from one of the two sources")]
    Owned(Kind, Name, Name),
    #[error(
        "several namespaces have a {0} named `{1}` ({2}); choose one with --namespace, or as NAMESPACE__{1}"
    )]
    Ambiguous(Kind, Name, String),
    #[error(
        "namespace `{0}` has its share of the cluster's {1} {2}, which is half of what the others leave; delete some first"
    )]
    OverShare(Name, usize, String),
    #[error("{0} is in use in another namespace; choose another")]
    TakenElsewhere(String),
    #[error("a {1} of `{0}` is in progress or being cleaned up; try again when it has finished")]
    Busy(Name, String),
    #[error(
        "the cluster has {0} unfinished operations, which is its limit; check the store with `blixard doctor`"
    )]
    TooManyOperations(usize),
    #[error("the operation was aborted, because its node lost contact with the cluster; try again")]
    Interrupted,
}
