//! Operations with several steps, which are recorded before their first effect (protocol rule 50). Pure.
//!
//! ```text
//! Begin ─► effects in the store ─► Finish, together with the operation's result
//!   └──► Abort, or its node is lost ─► a node undoes or completes the effects ─► Forget
//! ```
//!
//! `Finish` and `Abort` exclude each other, so an operation is never both adopted and undone. A record has only what the
//! recovery needs.

use blixard_api::model::{DiskSpec, Generation, Name, NodeId, VmSpec};
use blixard_api::storage::Backing;
use blixard_api::volume::ExportName;
use serde::{Deserialize, Serialize};

use crate::{Change, Refused, ResourceError, State, is_default};

/// Each node runs a bounded number at once, so only a very large cluster with a broken store gets here.
const OPERATIONS_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationChange {
    /// Also takes over an aborted operation with this ID, to complete it.
    Begin {
        id: String,
        node: NodeId,
        kind: OperationKind,
    },
    /// Applies the results in order. If one is refused, the operation stays recorded.
    Finish {
        id: String,
        node: NodeId,
        results: Vec<Change>,
    },
    Abort {
        id: String,
        node: NodeId,
    },
    /// The aborted operation has no effects left.
    Forget {
        id: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Operation {
    pub node: NodeId,
    pub kind: OperationKind,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_aborted: bool,
    /// Reserved for the placement of a spare.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// Forks the volumes of a new VM, sandbox or template, or of a recovery point. Recovery purges them.
    Fork {
        name: Name,
        volumes: Vec<ForkedVolume>,
    },
    /// Keeps the volumes and the process of a sandbox ready until a client creates one. Recovery removes them.
    Spare {
        name: Name,
        volumes: Vec<ForkedVolume>,
    },
    /// Takes or deletes a snapshot of a VM's volumes, with or without its memory volume. Recovery deletes the snapshot.
    Snapshot {
        vm: Name,
        name: String,
        volumes: Vec<ExportName>,
    },
    /// Keeps a snapshot while sandboxes are forked from it. Recovery deletes the snapshot.
    TemporarySnapshot {
        vm: Name,
        name: String,
        volumes: Vec<ExportName>,
    },
    /// Recovery undoes a rollback until its first disk changes, and completes it after that.
    Rollback {
        vm: Name,
        snapshot: String,
        /// The snapshot that keeps the replaced content, and the volumes that get it.
        before: (String, Vec<ExportName>),
        forks: Vec<ForkedVolume>,
    },
    /// Attaches, grows or detaches a disk of a running VM. Recovery makes the instance match the VM's definition.
    ChangeDisk { vm: Name },
    /// Writes the volumes of the image version with this ID. Recovery deletes that version.
    Import { id: Name },
    /// Keeps volumes that were read from a backup copy while a restore forks them. Recovery purges them.
    Download {
        name: Name,
        volumes: Vec<ExportName>,
    },
}

/// The operation's ID is also the fork's request ID, which proves later that the operation created the volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ForkedVolume {
    pub name: ExportName,
    pub from: String,
    pub size_gb: f64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub backing: Backing,
}

impl ForkedVolume {
    pub fn new(disk: &DiskSpec, backing: Backing) -> Self {
        Self {
            name: disk.name.clone().into(),
            from: disk.from.clone().unwrap_or_default(),
            size_gb: disk.size_gb,
            backing,
        }
    }

    pub fn disk(&self) -> DiskSpec {
        DiskSpec {
            name: Name::clone(&self.name),
            size_gb: self.size_gb,
            from: Some(self.from.clone()),
            limits: None,
        }
    }
}

impl OperationKind {
    /// The VM, volume or image that the operation changes.
    pub fn subject(&self) -> &Name {
        match self {
            Self::Fork { name: subject, .. }
            | Self::Spare { name: subject, .. }
            | Self::Snapshot { vm: subject, .. }
            | Self::TemporarySnapshot { vm: subject, .. }
            | Self::Rollback { vm: subject, .. }
            | Self::ChangeDisk { vm: subject }
            | Self::Download { name: subject, .. }
            | Self::Import { id: subject } => subject,
        }
    }

    /// Whether other operations on its subject must wait for it.
    pub fn is_exclusive(&self) -> bool {
        !matches!(self, Self::TemporarySnapshot { .. } | Self::Download { .. })
    }

    pub fn forks(&self) -> &[ForkedVolume] {
        match self {
            Self::Fork { volumes, .. }
            | Self::Spare { volumes, .. }
            | Self::Rollback { forks: volumes, .. } => volumes,
            _ => &[],
        }
    }

    pub fn verb(&self) -> &'static str {
        match self {
            Self::Fork { .. } => "fork",
            Self::Spare { .. } => "spare sandbox",
            Self::Snapshot { .. } | Self::TemporarySnapshot { .. } => "snapshot",
            Self::Rollback { .. } => "rollback",
            Self::ChangeDisk { .. } => "disk change",
            Self::Import { .. } => "import",
            Self::Download { .. } => "restore",
        }
    }

    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.is_exclusive() && other.is_exclusive() && self.subject() == other.subject()
            || self.forks().iter().any(|it| other.creates(&it.name))
    }

    fn creates(&self, volume: &Name) -> bool {
        self.forks().iter().any(|it| *it.name == *volume)
    }

    pub fn busy(&self) -> Refused {
        ResourceError::Busy(self.subject().clone(), self.verb().to_owned()).into()
    }
}

impl State {
    pub(crate) fn change_operation(
        &mut self,
        change: &OperationChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        match change {
            OperationChange::Begin { id, node, kind } => {
                self.nodes
                    .get(node)
                    .filter(|it| !it.is_lost)
                    .ok_or(Refused::NoNode(*node))?;
                let conflict = self
                    .operations
                    .iter()
                    .find(|(other, it)| match *other == id {
                        true => !it.is_aborted,
                        false => it.kind.conflicts_with(kind),
                    });
                if let Some((_, other)) = conflict {
                    return Err(other.kind.busy());
                }
                if self.operations.len() >= OPERATIONS_MAX {
                    return Err(ResourceError::TooManyOperations(OPERATIONS_MAX).into());
                }
                let generation = matches!(kind, OperationKind::Spare { .. })
                    .then(|| self.next_generation(at_ms));
                self.operations.insert(
                    id.clone(),
                    Operation {
                        node: *node,
                        kind: kind.clone(),
                        is_aborted: false,
                        generation,
                    },
                );
            }
            OperationChange::Finish { id, node, results } => {
                self.operations
                    .get(id)
                    .filter(|it| it.node == *node && !it.is_aborted)
                    .ok_or(ResourceError::Interrupted)?;
                // First, because it reserves the names that its results use.
                let operation = self.operations.remove_entry(id);
                if let Err(why) = results.iter().try_for_each(|it| self.run(it, at_ms)) {
                    self.operations.extend(operation);
                    return Err(why);
                }
            }
            OperationChange::Abort { id, node } => {
                if let Some(operation) = self.operations.get_mut(id).filter(|it| it.node == *node) {
                    operation.is_aborted = true;
                }
            }
            OperationChange::Forget { id } => self
                .operations
                .retain(|other, it| other != id || !it.is_aborted),
        }
        Ok(())
    }

    /// The name and generation of each spare that a node has, or has yet to remove.
    pub fn spares_on(&self, node: NodeId) -> impl Iterator<Item = (&Name, Generation)> {
        let ours = self.operations.values().filter(move |it| it.node == node);
        ours.filter_map(|it| Some((it.kind.subject(), it.generation?)))
    }

    /// For a node that is lost or removed.
    pub(crate) fn abort_operations_of(&mut self, node: NodeId) {
        for operation in self.operations.values_mut().filter(|it| it.node == node) {
            operation.is_aborted = true;
        }
    }

    /// The node that recovers an aborted operation. `None` while its VM is between two nodes, or is starting or stopping.
    pub fn recovering_node(&self, operation: &Operation) -> Option<NodeId> {
        let is_up = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|it| !it.is_lost && it.maintenance_s.is_none())
        };
        let needs_disks = !matches!(
            operation.kind,
            OperationKind::Fork { .. }
                | OperationKind::Spare { .. }
                | OperationKind::Import { .. }
                | OperationKind::Download { .. }
        );
        match self
            .vms
            .get(operation.kind.subject())
            .filter(|_| needs_disks)
        {
            Some(vm) if vm.placement.is_some() => {
                vm.runs_at().filter(|_| vm.moving.is_none()).map(|it| it.0)
            }
            // An unfinished rollback keeps the VM from being placed.
            Some(vm) if vm.needs_a_node() && vm.guest.rollback.is_none() => None,
            _ => {
                let others = self
                    .nodes
                    .keys()
                    .copied()
                    .filter(|it| self.conditions(*it).next().is_none());
                let own = Some(operation.node).filter(|it| self.conditions(*it).next().is_none());
                own.into_iter()
                    .chain(others)
                    .chain([operation.node])
                    .find(is_up)
            }
        }
    }

    /// Refuses a volume that an operation is creating, because its recovery would purge that volume.
    pub(crate) fn check_volume_unreserved(&self, volume: &Name) -> Result<(), Refused> {
        let other = self.operations.values().find(|it| it.kind.creates(volume));
        other.map_or(Ok(()), |it| Err(it.kind.busy()))
    }

    pub(crate) fn check_unreserved(&self, vm: &VmSpec) -> Result<(), Refused> {
        self.check_volume_unreserved(&vm.name.of_memory())?;
        vm.disks
            .iter()
            .try_for_each(|it| self.check_volume_unreserved(&it.name))
    }

    /// The snapshots of the VM that the recovery of an operation would delete, each with its volumes.
    pub fn provisional_snapshots<'a>(
        &'a self,
        key: &'a Name,
    ) -> impl Iterator<Item = (&'a str, &'a [ExportName])> {
        self.operations
            .values()
            .filter_map(move |it| match &it.kind {
                OperationKind::Snapshot { vm, name, volumes }
                | OperationKind::TemporarySnapshot { vm, name, volumes }
                    if vm == key =>
                {
                    Some((name.as_str(), volumes.as_slice()))
                }
                _ => None,
            })
    }

    pub fn is_snapshot_provisional(&self, key: &Name, snapshot: &str) -> bool {
        self.provisional_snapshots(key).any(|it| it.0 == snapshot)
    }

    /// Refuses a snapshot that the recovery of an operation would delete.
    pub fn check_snapshot_unreserved(&self, volume: &Name, snapshot: &str) -> Result<(), Refused> {
        let other = self.operations.values().find(|it| {
            matches!(&it.kind, OperationKind::Snapshot { name, volumes, .. } if name == snapshot && volumes.iter().any(|it| **it == *volume))
        });
        other.map_or(Ok(()), |it| Err(it.kind.busy()))
    }
}
