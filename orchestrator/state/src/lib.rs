//! The replicated state machine: one value, identical on every node, changed only by log entries ([`State::apply_entry`]). Pure.
//!
//! A command that is retried with the same ID returns its original outcome (protocol rule 38). Requests carry their
//! timestamps, so replaying a log always gives the same state.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

mod apply;
mod archive;
mod events;
mod index;
mod nodes;
mod operations;
mod resources;
mod revisions;
mod rewind;
pub mod scheduler;
mod tenancy;
mod vm;
mod wire;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use std::ops::Bound;

pub use blixard_api::resources::{Done, Event, Phase, Wanted};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use archive::{
    ArchiveChange, RecordedRun, Retention, RunChange, Salvage, SalvageStage, SnapshotChange,
    SnapshotPlan, archived_disk,
};
use blixard_api::model::{Generation, Labels, Name, NodeId, Resources, VmSpec};
use blixard_api::network::{IngressSpec, ServiceSpec};
use index::Index;
pub use nodes::health::HealthChange;
pub use nodes::keys::{KeyChange, RotationPhase, nix_key_rotation};
pub use operations::{ForkedVolume, Operation, OperationChange, OperationKind};
pub use resources::automation::AutomationChange;
pub use resources::ceph::Assignment;
pub use resources::ceph::{CephAccess, CephChange};
pub use resources::certificates::{CertificateChange, CertificateOrder};
pub use resources::deployments::{DeploymentChange, RolloutStep};
pub use resources::functions::FunctionChange;
pub use resources::functions::Rebuilt;
pub use resources::functions::{Function, SnapshotTaken, Tick};
pub use resources::grants::{FunctionHost, GrantChange};
pub use resources::images::ImageChange;
pub use resources::kind::Kind;
pub use resources::networks::{DEFAULT_POOL, DEFAULT_PREFIX};
pub use resources::networks::{Network, NetworkChange};
pub use resources::services::Endpoints;
pub use resources::services::RouteChange;
pub use resources::volumes::{Access, VolumeChange, VolumeOutcome};
pub use tenancy::footprint::Footprint;
pub use tenancy::namespaces::TenancyChange;
pub use tenancy::owners::OwnerChange;
pub use tenancy::quotas::mb_from_gb;
pub use tenancy::usage::UsageChange;
pub use vm::checkpoints::{Checkpoint, CheckpointChange};
pub use vm::failover::{Cause, FailoverChange};
pub use vm::guest::DeviceSet;
pub use vm::guest::{Guest, GuestReport};
pub use vm::live::{Grouping, LiveChange};
pub use vm::migration::Arrival;
pub use vm::sandboxes::{Role, Sandbox, SandboxChange, TEMPLATE_SNAPSHOT, Template};
pub use wire::change::{Change, Entry, NodeChange, VmChange};
pub use wire::command::Define;
pub use wire::command::{Command, Found, Moving, Request};
pub use wire::refusal::{Refused, ResourceError};

/// The state machine's version. Entries replay under the version that they were written with. A new one applies once all nodes support it.
pub const SCHEMA: u32 = 13;
/// The supported size of a cluster, including sleeping VMs, sandboxes and templates.
const VMS_MAX: usize = 1_000_000;
/// Debug assertions that scan every VM stop at this number.
const CHECKED_VMS_MAX: usize = 50;
/// How many recent outcomes are kept by request ID, to deduplicate retries.
const ANSWERS_MAX: usize = 1024;
/// How many user-facing events are kept. The oldest are dropped first.
const EVENTS_MAX: usize = 1000;
/// How many tombstones of deleted VMs are kept. The lowest generations are dropped first.
const DELETED_MAX: usize = 1000;
/// Length limit for a node's note or warning about a VM.
const NOTE_CHARS_MAX: usize = 500;

/// The replicated cluster state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct State {
    /// The state machine version in effect.
    pub schema: u32,
    /// Grows with each change.
    pub revision: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    pub vms: BTreeMap<Name, Vm>,
    pub events: VecDeque<Event>,
    answers: VecDeque<(String, Outcome)>,
    generation: Generation,
    /// By the hash of the invitation's secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    invitations: BTreeMap<String, Invitation>,
    /// Removed nodes and their removal times. They cannot rejoin.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    gone: BTreeMap<NodeId, u64>,
    /// Tombstones of deleted VMs, with their last generations. A node that was offline may still have an instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    deleted: BTreeMap<Name, Generation>,
    /// By image ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    images: BTreeMap<Name, resources::images::Entry>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<Name, Network>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<Name, ServiceSpec>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ingresses: BTreeMap<Name, IngressSpec>,
    /// The size in GiB of each volume that exists independently of a VM.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<Name, f64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_locks: BTreeMap<Name, resources::volumes::Lock>,
    /// The revision that last wrote each definition, by `KIND/KEY`. VMs have their own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    written: BTreeMap<String, u64>,
    #[serde(
        default,
        skip_serializing_if = "resources::functions::Catalog::is_empty"
    )]
    pub functions: resources::functions::Catalog,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub platforms: BTreeMap<NodeId, blixard_api::platform::Platform>,
    /// The public keys that have signed paths in the Nix binary cache.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nix_keys: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ceph: Box<resources::ceph::Catalog>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub keys: Box<nodes::keys::Keys>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenancy: Box<tenancy::namespaces::Tenancy>,
    #[serde(default, rename = "operations", skip_serializing_if = "is_default")]
    pub automation: Box<resources::automation::Automation>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub deployments: BTreeMap<Name, resources::deployments::Deployment>,
    #[serde(default, skip_serializing_if = "is_default")]
    forgotten: wire::request_ids::Forgotten,
    #[serde(default, skip_serializing_if = "is_default")]
    pub health: Box<nodes::health::Health>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub archive: Box<archive::Archive>,
    /// The latest timestamp of any request since the clock last went back.
    #[serde(default, skip_serializing_if = "is_default")]
    latest_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub owners: Box<tenancy::owners::Owners>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ledger: Box<tenancy::usage::Ledger>,
    /// By VM and name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoints: BTreeMap<Name, BTreeMap<String, Checkpoint>>,
    /// The part of each node's memory that exists only by overcommit.
    #[serde(default, skip_serializing_if = "is_default")]
    overcommit_mb: BTreeMap<NodeId, u64>,
    /// The resources that clients deleted last, oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    deletions: VecDeque<tenancy::names::Deletion>,
    /// The operations in progress, by ID.
    #[serde(
        default,
        rename = "pending_operations",
        skip_serializing_if = "is_default"
    )]
    pub operations: BTreeMap<String, Operation>,
    /// By [`State::certificate_id`].
    #[serde(default, skip_serializing_if = "is_default")]
    certificate_orders: BTreeMap<String, CertificateOrder>,
    /// The highest deleted version of each image name, in the order of the deletions.
    #[serde(default, skip_serializing_if = "is_default")]
    used_versions: VecDeque<(Name, u32)>,
    /// Volumes that an interrupted create may have left in the store or in Ceph.
    #[serde(default, skip_serializing_if = "is_default")]
    pub abandoned_volumes: BTreeMap<Name, blixard_api::storage::Backing>,
    #[serde(skip)]
    index: Index,
    #[serde(skip)]
    totals: Box<tenancy::totals::Totals>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Calls the inherent method that `remote = "Self"` derives, so this does not recurse.
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut state = Self::deserialize(deserializer)?;
        state.rebuild_indexes();
        Ok(state)
    }
}

/// Allows one new node to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Invitation {
    until_ms: u64,
    /// The node that redeemed it. Only that node may use it again.
    node: Option<NodeId>,
}

/// A host that runs VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: Name,
    pub resources: Resources,
    #[serde(
        default,
        deserialize_with = "blixard_api::model::labels",
        skip_serializing_if = "Labels::is_empty"
    )]
    pub labels: Labels,
    /// A VM is placed here only if it tolerates all of these.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taints: BTreeSet<Name>,
    /// The node's heartbeats have stopped. Its VMs are subject to failover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// Its VMs are migrated away, and it accepts no new ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_draining: bool,
    /// Its daemon stopped cleanly. Its VMs keep running, and are not failed over for this many seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_s: Option<u32>,
    /// The newest state machine version that it supports.
    #[serde(default = "first_schema", skip_serializing_if = "is_first_schema")]
    pub schema: u32,
}

fn first_schema() -> u32 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
fn is_first_schema(schema: &u32) -> bool {
    *schema == first_schema()
}

/// A virtual machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Vm {
    pub spec: VmSpec,
    pub wanted: Wanted,
    pub phase: Phase,
    /// The reason for the current phase, such as an error message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// The live migration in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// Where the cache of its disks is warm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_node: Option<NodeId>,
    /// Disks that the VM has run with. If one is missing, it counts as lost and is not recreated empty.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub made: BTreeSet<Name>,
    /// The disks that this VM created. Only these are deleted with it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub created: BTreeSet<Name>,
    /// For each disk that came from an image, the ID of that image version.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<Name, Name>,
    /// An instance may still run on a lost node. The next node must take the disks and wait out its lease (rule 33).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_fence: bool,
    /// Its placement on a lost node. It gets that placement back if the node returns before another one takes the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evicted: Option<Placement>,
    /// The memory saved by a suspend. Kept until the VM resumes or boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<Memory>,
    /// A restart is pending: the VM starts again once it has stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts: bool,
    /// The spec that takes effect at that restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Box<VmSpec>>,
    /// Forced stop: the VM is killed without a guest shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub at_once: bool,
    /// When the VM was evicted from a lost node, leaving unpublished writes there. Cleared once it runs again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_ms: Option<u64>,
    /// Nodes that cannot run the VM, and why. Cleared by the next request that sets its desired state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unfit: BTreeMap<NodeId, String>,
    #[serde(default, skip_serializing_if = "Guest::is_default")]
    pub guest: Box<Guest>,
    /// The revision of its last change.
    pub changed: u64,
}

/// The node that may run a VM. The generation is a fencing token: opening the disks with it locks out older generations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub node: NodeId,
    pub generation: Generation,
    /// The placement is for cleanup only. The node may lack the capacity to run the VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub to_let_go: bool,
}

/// A memory snapshot in the store. It is valid only while the disks are unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    pub bytes: u64,
    /// Each disk's cut at the time of the snapshot. A later write changes the cut.
    pub cuts: BTreeMap<Name, u64>,
}

/// A live migration in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub to: Placement,
    /// The target is ready to receive the VM.
    pub is_ready: bool,
    /// Approximate limit on how long the VM is paused.
    #[serde(default = "downtime_max_ms")]
    pub downtime_max_ms: u32,
}

/// The default is short enough that few connections notice the pause.
pub fn downtime_max_ms() -> u32 {
    300
}

/// The result of a command.
pub type Outcome = Result<Done, Refused>;

impl Default for State {
    fn default() -> Self {
        Self {
            schema: first_schema(),
            revision: 0,
            nodes: BTreeMap::new(),
            vms: BTreeMap::new(),
            events: VecDeque::new(),
            answers: VecDeque::new(),
            generation: Generation(0),
            invitations: BTreeMap::new(),
            gone: BTreeMap::new(),
            deleted: BTreeMap::new(),
            images: BTreeMap::new(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            ingresses: BTreeMap::new(),
            volumes: BTreeMap::new(),
            volume_locks: BTreeMap::new(),
            written: BTreeMap::new(),
            functions: resources::functions::Catalog::default(),
            platforms: BTreeMap::new(),
            nix_keys: BTreeSet::new(),
            ceph: Box::default(),
            keys: Box::default(),
            tenancy: Box::default(),
            automation: Box::default(),
            operations: BTreeMap::new(),
            certificate_orders: BTreeMap::new(),
            used_versions: VecDeque::new(),
            abandoned_volumes: BTreeMap::new(),
            deployments: BTreeMap::new(),
            forgotten: wire::request_ids::Forgotten::default(),
            health: Box::default(),
            archive: Box::default(),
            latest_ms: 0,
            owners: Box::default(),
            ledger: Box::default(),
            checkpoints: BTreeMap::new(),
            overcommit_mb: BTreeMap::new(),
            deletions: VecDeque::new(),
            index: Index::default(),
            totals: Box::default(),
        }
    }
}

impl State {
    /// The sorted keys of one resource kind, starting at `from`.
    pub fn keys<'a>(&'a self, kind: Kind, from: Bound<&Name>) -> resources::kind::Keys<'a> {
        use resources::kind::{keys_of, merged, sorted};
        match kind {
            Kind::Vm => keys_of(&self.vms, from),
            Kind::Volume => merged(
                keys_of(&self.volumes, from),
                keys_of(&self.index.disks, from),
            ),
            Kind::Network => keys_of(&self.networks, from),
            Kind::Service => keys_of(&self.services, from),
            Kind::Ingress => keys_of(&self.ingresses, from),
            Kind::Function => keys_of(&self.functions.all, from),
            Kind::Secret => keys_of(&self.functions.secrets, from),
            Kind::Bucket => keys_of(&self.ceph.buckets, from),
            Kind::Image => sorted(self.images().map(|it| &it.name), from),
            Kind::Deployment => keys_of(&self.deployments, from),
            Kind::Namespace => merged(
                keys_of(&self.tenancy.namespaces, from),
                sorted([&*tenancy::namespaces::DEFAULT], from),
            ),
            Kind::Token => sorted(self.tenancy.tokens.values().map(|it| &it.name), from),
            Kind::Gitops => keys_of(&self.automation.git, from),
            Kind::Backup => keys_of(&self.automation.backups, from),
        }
    }

    /// The outcome of a recent request with this ID.
    pub fn answered(&self, id: &str) -> Option<Outcome> {
        let known = self.answers.iter().find(|(known, _)| id == known);
        known.map(|(_, outcome)| outcome.clone()).or_else(|| {
            self.forgotten
                .contains(id)
                .then_some(Err(ResourceError::Forgotten.into()))
        })
    }

    /// The resources that VMs have reserved on a node. Measured usage never counts (protocol rule 41).
    pub fn taken(&self, node: NodeId) -> Resources {
        self.index.taken.get(&node).copied().unwrap_or_default()
    }

    /// The removed nodes, each with the time of its removal.
    pub fn removed_nodes(&self) -> &BTreeMap<NodeId, u64> {
        &self.gone
    }

    /// VMs that are placed on the node or are migrating to it.
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let names = self.index.on.get(&node).into_iter().flatten();
        names.filter_map(|name| self.vms.get(name))
    }

    /// VMs that need a node, in name order, starting after `behind` and wrapping around.
    pub fn waiting(&self, behind: Option<&Name>) -> impl Iterator<Item = &Vm> {
        let names = &self.index.waiting;
        let from = behind.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = behind.map(|it| names.range::<Name, _>(..=it));
        let order = names.range::<Name, _>((from, Bound::Unbounded));
        let order = order.chain(rest.into_iter().flatten());
        order.filter_map(|name| self.vms.get(name))
    }

    /// VMs that were taken from a node whose disks no other node has fenced yet.
    pub fn failing_over(&self) -> impl Iterator<Item = &Vm> {
        let names = self.index.failing_over.iter();
        names.filter_map(|name| self.vms.get(name))
    }

    /// The VMs that were deleted last, each with a generation that is at least its last one.
    pub fn tombstones(&self) -> &BTreeMap<Name, Generation> {
        &self.deleted
    }

    pub fn moving_ones(&self) -> impl Iterator<Item = &Vm> {
        let names = self.index.moving.iter();
        names.filter_map(|name| self.vms.get(name))
    }

    /// Nodes that are lost or draining.
    pub fn left(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let nodes = self.index.left.iter();
        nodes.filter_map(|id| Some((*id, self.nodes.get(id)?)))
    }

    /// Nodes that were removed from the cluster.
    pub fn gone(&self) -> impl Iterator<Item = NodeId> {
        self.gone.keys().copied()
    }

    pub fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains_key(&node)
    }

    /// Whether an instance of this generation belongs to a deleted VM.
    pub fn has_deleted(&self, vm: &Name, generation: Generation) -> bool {
        self.deleted.get(vm).is_some_and(|last| generation <= *last)
    }

    /// Whether an invitation has this hash, even an expired or used one.
    pub fn knows_invitation(&self, hash: &str) -> bool {
        self.invitations.contains_key(hash)
    }

    /// Nodes with their unreserved memory, in descending order.
    pub(crate) fn by_room(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let nodes = self.index.room.iter().rev();
        nodes.map(|(memory_mb, Reverse(node))| (*memory_mb, *node))
    }

    /// VMs that still depend on a node. Includes those just handed over, whose memory is still on the source.
    pub fn left_on(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let leaves = move |vm: &&Vm| vm.phase == Phase::Starting && vm.last_node == Some(node);
        let leaving = self.nodes.keys().flat_map(|it| self.on(*it)).filter(leaves);
        let leaving = leaving.filter(move |vm| !vm.is_on(node));
        self.on(node).chain(leaving)
    }

    /// Changes when a port forward is added, removed or redirected. Comparable only within this process.
    pub fn ports_digest(&self) -> u64 {
        self.index.ports_digest
    }

    /// The forwarded TCP ports, each with its VM.
    pub fn tcp_ports(&self) -> impl Iterator<Item = (&blixard_api::model::Port, &Name)> {
        self.index.ports.iter().filter_map(|(port, vm)| {
            Some((
                self.vms
                    .get(vm)?
                    .spec
                    .ports
                    .iter()
                    .find(|it| it.listen == *port)?,
                vm,
            ))
        })
    }

    /// The forwarded UDP ports, each with its VM and the guest's port.
    pub fn udp_ports(&self) -> &BTreeMap<std::num::NonZeroU16, (Name, std::num::NonZeroU16)> {
        &self.index.udp_ports
    }

    /// Only for a private copy of the state.
    pub(crate) fn remove_for_dry_run(&mut self, name: &Name) {
        self.release_address(name);
        self.reindexing(name, |state| state.vms.remove(name));
    }

    /// The highest generation issued so far.
    pub fn newest_generation(&self) -> Generation {
        self.generation
    }

    /// The VM that the disk is attached to.
    pub fn owner(&self, disk: &Name) -> Option<&Vm> {
        self.vms.get(self.index.disks.get(disk)?)
    }

    /// VMs that have all these labels. An empty selector matches none.
    pub fn labelled(&self, labels: &Labels) -> impl Iterator<Item = &Vm> {
        let first = labels.iter().next();
        let label = first.map(|(key, value)| (key.clone(), value.clone()));
        let names = label.and_then(|it| self.index.labels.get(&it));
        let vms = names.into_iter().flatten();
        vms.filter_map(|name| self.vms.get(name))
            .filter(|vm| includes(&vm.spec.labels, labels))
    }
}

/// Whether `labels` contains every key and value of `wanted`.
pub fn includes(labels: &Labels, wanted: &Labels) -> bool {
    let mut wanted = wanted.iter();
    wanted.all(|(key, value)| labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests;
