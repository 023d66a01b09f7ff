//! Data that outlives its VM or volume: the trash, backups and salvage (protocol rule 43). Pure.
//!
//! ```text
//! delete ──► Trash ───┐               ┌─► purged
//!                     ├─► Expired ────┤
//! failover ► Salvage ─┘      ▲        └─► Backups (while its exports have backup snapshots)
//!                            └── a policy has pruned them ──┘
//! ```
//!
//! Nothing is copied: an item keeps its exports, and their disk names map to new exports ([`exports`]).

mod backups;
mod closures;
mod drill;
mod exports;
mod restore;
mod runs;
mod salvage;
mod snapshots;
mod surroundings;
mod trash;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::definition::{Hardware, VmDefinition};
use blixard_api::image::Part;
use blixard_api::model::{Generation, Name, NodeId};
use blixard_api::recovery::{RecoveryPoint, RestorePoint, Source};
use blixard_api::volume::ExportName;
use serde::{Deserialize, Serialize};

use super::{Assignment, Kind, Memory, Refused, State, Vm};
pub use runs::{RecordedRun, RunChange};
pub use salvage::{Salvage, SalvageStage};
pub use snapshots::{SnapshotChange, SnapshotPlan};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveChange {
    /// Deletes a VM, and skips the trash.
    PurgeVm(Name),
    /// Removes a deleted VM. Its node has released `disks`, and purged its others.
    RetireVm {
        vm: Name,
        generation: Generation,
        disks: BTreeSet<Name>,
    },
    /// Removes a locked volume, and keeps its export.
    RetireVolume {
        name: Name,
        generation: Generation,
        purge: bool,
    },
    /// Keeps an obsolete memory image for its backups.
    RetireMemory { vm: Name, export: ExportName },
    /// Gives a new disk another export, because forks still need the purged one.
    Renumber {
        disk: ExportName,
        export: ExportName,
    },
    /// Time has passed on the leader's monotonic clock.
    Age { seconds: u32 },
    /// From now on the item cannot be restored, and is purged.
    Expire { id: u64, with_backups: bool },
    /// Gives the item a new generation, under which the leader opens its exports.
    Claim(u64),
    /// The exports are purged, except for any that have backups.
    Purged {
        id: u64,
        generation: Generation,
        has_backups: bool,
    },
    /// For a backup, the proposer has forked the disks, and `memory` has the cuts of the forks.
    Restore {
        id: u64,
        how: RestorePoint,
        memory: Option<Memory>,
        /// The forks that the proposer made of attached volumes.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        copies: Vec<Name>,
    },
    /// Keeps a VM that is on no node from starting, by a lock on `disk`. Unlike a volume lock, it allows a suspended VM.
    LockVm {
        disk: Name,
        node: NodeId,
        token: String,
    },
    /// Every disk in `saved` has this snapshot.
    BackedUp { snapshot: String, saved: Box<Saved> },
    /// The export's snapshot is about to be deleted.
    ForgetBackup {
        snapshot: String,
        export: ExportName,
    },
    /// A step of a recorded backup run. Before schema 13, a run has only `RunEnded`.
    Run(RunChange),
    /// Sets how long the policy's second store keeps deleted data.
    KeepDeleted { policy: Name, days: u16 },
    /// `is_complete`: the run counts toward the retention of deleted data.
    RunEnded {
        policy: Name,
        is_complete: bool,
        left_out: Vec<String>,
    },
    /// The old node has written its unpublished bytes to the forks.
    Salvaged { id: u64, bytes: u64 },
    /// The old node has dropped them from its cache.
    SalvageDropped(u64),
}

/// The ID of an item or backup is the revision that added it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Archive {
    pub held: BTreeMap<u64, Held>,
    /// By snapshot name and ID.
    backups: BTreeMap<String, BTreeMap<u64, Saved>>,
    /// By VM and name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    snapshots: BTreeMap<Name, BTreeMap<String, Saved>>,
    /// What former owners may still have in their caches, by the ID of the item that it goes into.
    pub salvage: BTreeMap<u64, Salvage>,
    /// For each policy, the Ceph data that its last copy lacks.
    pub left_out: BTreeMap<Name, Vec<String>>,
    /// The unfinished run of each policy.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<Name, RecordedRun>,
    /// By policy. One from before schema 13 has no entry until it is set.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub keep_deleted_days: BTreeMap<Name, u16>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copied: BTreeMap<Name, runs::Copied>,
    pub(super) exports: exports::Exports,
    /// The store paths that were last copied to the binary cache, newest first.
    closures: Vec<String>,
}

/// An item that owns its exports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Held {
    pub saved: Saved,
    pub retention: Retention,
    pub generation: Generation,
    /// How often each backup policy has run since the deletion.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<Name, u8>,
    /// For salvage: its node, and its size once that node has returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<(Name, Option<u64>)>,
    /// The snapshots of a VM in the trash.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    snapshots: BTreeMap<String, Saved>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Retention {
    /// `None` until the first `Age`, part of whose interval came before the deletion.
    Trash {
        age_s: Option<u32>,
    },
    /// Kept until an operator restores or dismisses it.
    Salvage,
    Expired {
        with_backups: bool,
    },
    Backups,
}

/// A VM or a volume, as a restore needs it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Saved {
    pub name: Name,
    /// `None` once the namespace is deleted, so that a new one of that name inherits nothing.
    pub namespace: Option<Name>,
    at_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    vm: Option<Box<SavedVm>>,
    /// A memory image is the last.
    pub disks: Vec<SavedDisk>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SavedVm {
    definition: VmDefinition,
    images: BTreeMap<Name, Name>,
    /// The name of the image whose kernel it boots.
    kernel_image: Option<Name>,
    created: BTreeSet<Name>,
    memory: Option<(Memory, Option<Hardware>)>,
    /// The VM's hot-plug slots when its memory was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slots: Option<Vec<u8>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    devices: Option<crate::DeviceSet>,
    /// The VM's CPU when its memory was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cpu: Option<usize>,
    /// Creates its network again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    network: Option<super::NetworkChange>,
    /// The attached volumes that it leaves out, because they outlive the VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    kept: Vec<SavedDisk>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedDisk {
    pub name: ExportName,
    pub export: ExportName,
    pub size_gb: f64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assignment: Option<Assignment>,
}

/// The name under which the storage driver knows a disk of an item. No user can choose it.
pub fn archived_disk(id: u64, index: usize) -> Name {
    let name: Name = "archive".parse().expect("a valid name");
    name.numbered(id).numbered(index as u64)
}

impl Archive {
    pub(super) fn disk(&self, name: &Name) -> Option<&SavedDisk> {
        let (id, index) = name.as_str().strip_prefix("archive.")?.split_once('.')?;
        let disks = &self.held.get(&id.parse().ok()?)?.saved.disks;
        disks.get(index.parse::<usize>().ok()?)
    }

    fn all_saved(&self) -> impl Iterator<Item = &Saved> {
        let held = self
            .held
            .values()
            .filter(|it| matches!(it.retention, Retention::Trash { .. } | Retention::Salvage));
        self.backups
            .values()
            .flat_map(BTreeMap::values)
            .chain(held.map(|it| &it.saved))
            .chain(self.all_snapshots().map(|it| it.1))
    }

    /// The IDs of the images whose kernels the recovery points boot.
    pub(super) fn kernel_images(&self) -> impl Iterator<Item = &Name> {
        let vms = self
            .all_saved()
            .filter_map(|it| it.vm.as_ref().filter(|it| it.kernel_image.is_some()));
        vms.filter_map(|it| it.images.get(&it.definition.spec.disks.first()?.name))
    }

    pub(super) fn disown(&mut self, namespace: &Name) {
        let backups = self.backups.values_mut().flat_map(BTreeMap::values_mut);
        for saved in backups.chain(self.held.values_mut().map(|it| &mut it.saved)) {
            saved.namespace.take_if(|it| it == namespace);
        }
    }
}

impl Saved {
    pub fn kind(&self) -> Kind {
        if self.vm.is_some() {
            Kind::Vm
        } else {
            Kind::Volume
        }
    }

    fn describe(&self, id: u64, source: Source) -> RecoveryPoint {
        let mut point = RecoveryPoint::new(id, self.name.clone(), source);
        (point.at_ms, point.namespace) = (self.at_ms, self.namespace.clone());
        point.is_vm = self.vm.is_some();
        point.has_memory = self.vm.as_ref().is_some_and(|it| it.memory.is_some());
        let disks = self.disks.iter().map(|it| it.name.as_str().parse());
        point.disks = disks.flatten().collect();
        point
    }
}

impl State {
    /// Oldest first.
    pub fn recovery_points(&self) -> Vec<RecoveryPoint> {
        let held = self
            .archive
            .held
            .iter()
            .map(|(id, it)| self.describe_held(*id, it));
        // An obsolete memory image shows only as a part of its backups.
        let held = held.filter(|it| !it.disks.is_empty());
        let mut all: Vec<RecoveryPoint> = held.chain(self.backup_points()).collect();
        all.sort_by_key(|it| it.id);
        all
    }

    /// The item or backup with this ID, and for a backup its snapshot.
    pub fn saved(&self, id: u64) -> Option<(&Saved, Option<&str>)> {
        let mut backups = self.archive.backups.iter();
        let backup =
            || backups.find_map(|(snapshot, all)| Some((all.get(&id)?, Some(&**snapshot))));
        self.archive
            .held
            .get(&id)
            .map(|it| (&it.saved, None))
            .or_else(backup)
    }

    /// The VM with these of its disks, which may end with its memory image.
    pub fn save_vm(&self, vm: &Vm, disks: &[Name], at_ms: u64) -> Saved {
        let name = &vm.spec.name;
        let size_gb = |disk: &Name| {
            let spec = vm.spec.disks.iter().find(|it| it.name == *disk);
            spec.map_or(0.0, |it| self.disk_gb(vm, it))
        };
        let first = vm.spec.disks.first().filter(|_| vm.spec.kernel.is_none());
        let image = first.and_then(|it| self.image(vm.images.get(&it.name)?));
        let memory = vm
            .memory
            .clone()
            .filter(|_| disks.contains(&name.of_memory()));
        let save = |disk: &Name| {
            let mut saved = self.save_disk(disk, size_gb(disk));
            if *disk != name.of_memory() && vm.guest.settings.storage_class.is_some() {
                saved
                    .assignment
                    .get_or_insert(self.backing_in(vm, disk).into());
            }
            saved
        };
        Saved {
            name: name.clone(),
            namespace: Some(self.home(Kind::Vm, name)),
            at_ms,
            vm: Some(Box::new(SavedVm {
                definition: vm.definition(),
                images: vm.images.clone(),
                kernel_image: image
                    .filter(|it| it.parts.contains_key(&Part::Kernel))
                    .map(|it| it.name.clone()),
                created: vm.created.clone(),
                network: self.save_network(vm),
                kept: vm
                    .spec
                    .disks
                    .iter()
                    .map(|it| &it.name)
                    .filter(|it| {
                        self.schema >= 12
                            && !disks.contains(it)
                            && (vm.made.contains(it) || self.volumes.contains_key(it))
                    })
                    .map(save)
                    .collect(),
                slots: vm.guest.slots.clone().filter(|_| memory.is_some()),
                devices: vm.guest.devices.filter(|_| memory.is_some()),
                cpu: vm.guest.cpu.filter(|_| memory.is_some()),
                memory: memory.map(|it| (it, vm.guest.hardware.clone())),
            })),
            disks: disks.iter().map(save).collect(),
        }
    }

    pub fn save_volume(&self, name: &Name, at_ms: u64) -> Result<Saved, Refused> {
        Ok(Saved {
            name: name.clone(),
            namespace: Some(self.home(Kind::Volume, name)),
            at_ms,
            vm: None,
            disks: vec![self.save_disk(name, self.volume(name)?.size_gb)],
        })
    }

    fn save_disk(&self, name: &Name, size_gb: f64) -> SavedDisk {
        let assignment = self.assignment(name).cloned();
        SavedDisk {
            name: name.clone().into(),
            export: self.export(name).into(),
            size_gb,
            assignment: assignment.map(|it| Assignment {
                clients: BTreeSet::new(),
                ..it
            }),
        }
    }

    pub(super) fn change_archive(
        &mut self,
        change: &ArchiveChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        match change {
            ArchiveChange::PurgeVm(vm) => self.reindexing(vm, |state| {
                state.vm(vm)?.guest.is_purged = true;
                state.want(vm, super::Wanted::Deleted, false, at_ms)
            })?,
            ArchiveChange::RetireVm {
                vm,
                generation,
                disks,
            } => {
                self.reindexing(vm, |state| state.retire_vm(vm, *generation, disks, at_ms))?;
            }
            ArchiveChange::RetireVolume {
                name,
                generation,
                purge,
            } => {
                self.retire_volume(name, *generation, *purge, at_ms)?;
            }
            ArchiveChange::RetireMemory { vm, export } => self.retire_memory(vm, export, at_ms)?,
            ArchiveChange::Renumber { disk, export } => self.renumber(disk, export)?,
            ArchiveChange::Age { seconds } => self.archive.age(*seconds),
            ArchiveChange::Expire { id, with_backups } => self.expire(*id, *with_backups, at_ms)?,
            ArchiveChange::Claim(id) => _ = self.claim_item(*id, at_ms)?,
            ArchiveChange::Purged {
                id,
                generation,
                has_backups,
            } => {
                self.finish_purge(*id, *generation, *has_backups)?;
            }
            ArchiveChange::Restore {
                id,
                how,
                memory,
                copies,
            } => {
                let plan =
                    Some(self.plan_restore(*id, how, at_ms)?).filter(|it| it.copies == *copies);
                self.restore_point(
                    *id,
                    &plan.ok_or(super::ResourceError::Outdated)?,
                    memory.as_ref(),
                    at_ms,
                )?;
            }
            ArchiveChange::LockVm { disk, node, token } => {
                self.may_lock(disk, super::Access::Offline)?;
                self.lock_volume(disk.clone(), *node, token.clone(), at_ms)?;
            }
            ArchiveChange::BackedUp { snapshot, saved } => self.add_backup(snapshot, saved)?,
            ArchiveChange::ForgetBackup { snapshot, export } => {
                self.forget_backups(Some(snapshot), export);
            }
            ArchiveChange::Run(change) => self.change_run(change, at_ms)?,
            ArchiveChange::KeepDeleted { policy, days } => self.keep_deleted(policy, *days)?,
            ArchiveChange::RunEnded {
                policy,
                is_complete,
                left_out,
            } => self.archive.end_run(policy, *is_complete, left_out),
            ArchiveChange::Salvaged { id, bytes } => self.record_salvage(*id, *bytes, at_ms),
            ArchiveChange::SalvageDropped(id) => _ = self.archive.salvage.remove(id),
        }
        Ok(())
    }
}
