//! The catalog of VM snapshots: the definition and the disks that a VM had when each was taken. Pure.
//!
//! A record refers to exports, so it still finds a disk that was detached, renamed or deleted, and keeps it from being purged.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Generation, Name};
use serde::{Deserialize, Serialize};

use super::surroundings::Surroundings;
use super::trash::EXPIRED;
use super::{Archive, Retention, Saved, SavedDisk};
use crate::{
    Assignment, Checkpoint, CheckpointChange, Footprint, Kind, Memory, Refused, ResourceError,
    State, Vm, Wanted,
};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotChange {
    /// Every disk in `saved` has this snapshot.
    Add { name: String, saved: Box<Saved> },
    /// Creates a VM whose disks, and any memory, were just forked.
    Fork {
        plan: Box<SnapshotPlan>,
        memory: Option<(Box<Checkpoint>, Memory)>,
    },
    /// Keeps the VM from starting until `Restore`, because its disks are about to be rolled back one at a time.
    Begin { vm: Name, name: String },
    /// Redefines and starts a locked VM whose disks, and any memory, were just rolled back or forked.
    Restore {
        plan: Box<SnapshotPlan>,
        memory: Option<(Box<Checkpoint>, Memory)>,
    },
}

/// The VM that a snapshot becomes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotPlan {
    pub vm: VmDefinition,
    /// The disks to fork, each with its source's current name. The VM's other disks are rolled back.
    pub forks: Vec<(DiskSpec, Option<Assignment>)>,
    images: BTreeMap<Name, Name>,
    pub surroundings: Surroundings,
    /// For a rollback: the source export of each fork.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    copies: BTreeMap<Name, String>,
}

impl SnapshotPlan {
    /// The forks from earlier rollbacks that this one replaces by new forks of the same volume.
    pub fn replaced_copies(&self, vm: &Vm) -> Vec<Name> {
        self.detached(vm)
            .filter(|disk| {
                self.copies
                    .values()
                    .any(|it| vm.guest.copies.get(*disk) == Some(it))
            })
            .cloned()
            .collect()
    }

    fn detached<'a>(&self, vm: &'a Vm) -> impl Iterator<Item = &'a Name> {
        vm.existing_disks()
            .filter(|disk| self.vm.spec.disks.iter().all(|it| it.name != **disk))
    }

    fn note_detached(&mut self, vm: &Vm) {
        let replaced = self.replaced_copies(vm);
        for disk in Vec::from_iter(self.detached(vm)) {
            let fate = match replaced.contains(disk) {
                true => "is a copy from an earlier rollback, and is deleted",
                false => "is not in the snapshot, and stays as a detached volume",
            };
            self.surroundings
                .notes
                .push(format!("disk `{}` {fate}", disk.local()));
        }
    }

    /// Only an admin can share a host directory, so a snapshot must not bring one back.
    fn limit_host_shares(&mut self, now: &Vm) {
        self.vm.settings.shares.retain(|it| {
            let is_allowed = it.volume().is_some() || now.guest.settings.shares.contains(it);
            self.surroundings.notes.extend((!is_allowed).then(|| {
                format!(
                    "the host directory at {} is no longer shared in the same way, and is left out",
                    it.target
                )
            }));
            is_allowed
        });
    }
}

impl SnapshotChange {
    pub fn vm(&self) -> &Name {
        match self {
            Self::Add { saved, .. } => &saved.name,
            Self::Begin { vm, .. } => vm,
            Self::Fork { plan, .. } | Self::Restore { plan, .. } => &plan.vm.spec.name,
        }
    }
}

impl Saved {
    pub fn at_ms(&self) -> u64 {
        self.at_ms
    }

    pub fn set_time(&mut self, at_ms: u64) {
        self.at_ms = at_ms;
    }

    pub(super) fn has_export(&self, export: &Name) -> bool {
        self.disks.iter().any(|it| *it.export == *export)
    }

    pub(super) fn memory_export(&self) -> Option<&Name> {
        self.vm.as_ref()?.memory.as_ref()?;
        Some(&self.disks.last()?.export)
    }

    /// The VM's disks in their order, without a memory image. `None` if one is missing.
    pub(crate) fn vm_disks(&self) -> Option<Vec<&SavedDisk>> {
        self.vm
            .as_ref()?
            .definition
            .spec
            .disks
            .iter()
            .map(|disk| self.disks.iter().find(|it| *it.name == disk.name))
            .collect()
    }
}

impl Archive {
    pub(super) fn all_snapshots(&self) -> impl Iterator<Item = (&String, &Saved)> {
        self.snapshots
            .values()
            .chain(self.held.values().map(|it| &it.snapshots))
            .flatten()
    }

    pub fn is_in_snapshot(&self, export: &Name) -> bool {
        self.all_snapshots().any(|it| it.1.has_export(export))
    }

    /// The namespace's purged volumes that stay in the store for its snapshots.
    pub(crate) fn kept_for_snapshots(&self, namespace: &Name) -> Vec<&SavedDisk> {
        let snapshots = self
            .snapshots
            .values()
            .flat_map(BTreeMap::values)
            .filter(|it| it.namespace.as_ref() == Some(namespace));
        let exports = BTreeSet::from_iter(snapshots.flat_map(|it| &it.disks).map(|it| &it.export));
        if exports.is_empty() {
            return Vec::new();
        }
        let purged = self
            .held
            .values()
            .filter(|it| matches!(it.retention, Retention::Backups | Retention::Expired { .. }));
        purged
            .flat_map(|it| &it.saved.disks)
            .filter(|it| exports.contains(&it.export))
            .collect()
    }

    /// The item that has the export.
    pub fn holder_of(&self, export: &Name) -> Option<u64> {
        self.held
            .iter()
            .find(|it| it.1.saved.has_export(export))
            .map(|it| *it.0)
    }

    pub(crate) fn forget_snapshots_of(&mut self, vm: &Name) {
        let snapshots = self.snapshots.remove(vm).unwrap_or_default();
        self.release_disks_of(snapshots.into_values());
    }

    /// Forgets the snapshots that include the export: that of this name, or all.
    pub(super) fn forget_snapshots_with(&mut self, name: Option<&str>, export: &Name) {
        let lists = self
            .snapshots
            .values_mut()
            .chain(self.held.values_mut().map(|it| &mut it.snapshots));
        let gone = Vec::from_iter(lists.flat_map(|all| {
            all.extract_if(.., |it, saved| {
                name.is_none_or(|name| name == it) && saved.has_export(export)
            })
        }));
        self.snapshots.retain(|_, it| !it.is_empty());
        self.release_disks_of(gone.into_iter().map(|it| it.1));
    }

    /// Has the purge look again at the deleted disks that these snapshots kept.
    pub(super) fn release_disks_of(&mut self, snapshots: impl Iterator<Item = Saved>) {
        for disk in snapshots.flat_map(|it| it.disks) {
            for held in self
                .held
                .values_mut()
                .filter(|it| it.saved.has_export(&disk.export))
            {
                match held.retention {
                    Retention::Backups => held.retention = EXPIRED,
                    // This fails a purge in progress, which may have decided to keep the disk.
                    Retention::Expired { .. } => held.generation = Generation(0),
                    Retention::Trash { .. } | Retention::Salvage => {}
                }
            }
        }
    }
}

impl State {
    /// The VM's recorded snapshots, and its complete backups.
    pub fn snapshots_of(&self, vm: &Vm) -> impl Iterator<Item = (&String, &Saved)> {
        let root = vm
            .spec
            .disks
            .first()
            .filter(|_| self.schema >= 12)
            .map(|it| self.export(&it.name));
        let backups = self.archive.backups.iter().filter_map(move |(name, all)| {
            let root = root.as_ref()?;
            Some((
                name,
                all.values().find(|it| {
                    // A backup from before an image change has an earlier root disk.
                    let is_earlier = it.name == vm.spec.name
                        && vm.guest.created_ms != 0
                        && it.at_ms > vm.guest.created_ms
                        && it.namespace.as_ref().map(Name::as_str)
                            == Some(self.namespace_of(Kind::Vm, &vm.spec.name));
                    (is_earlier || it.disks.first().is_some_and(|it| *it.export == *root))
                        && it.vm_disks().is_some()
                })?,
            ))
        });
        self.archive
            .snapshots
            .get(&vm.spec.name)
            .into_iter()
            .flatten()
            .chain(backups)
    }

    pub fn snapshot_of(&self, vm: &Vm, name: &str) -> Option<&Saved> {
        self.snapshots_of(vm).find(|it| it.0 == name).map(|it| it.1)
    }

    /// The current names of the snapshot's disks. Without a record, it is taken to have the VM's disks.
    pub fn snapshot_disks(&self, vm: &Vm, name: &str) -> Vec<Name> {
        match self.snapshot_of(vm, name).and_then(Saved::vm_disks) {
            Some(disks) => disks.into_iter().map(|it| self.disk_of(it)).collect(),
            None => vm.spec.disks.iter().map(|it| it.name.clone()).collect(),
        }
    }

    /// Refuses a snapshot that is being taken or deleted. It would pass for one that never had a record, and get the VM's
    /// current definition.
    pub fn check_snapshot_usable(&self, vm: &Vm, name: &str) -> Result<(), Refused> {
        let key = &vm.spec.name;
        match self.is_snapshot_provisional(key, name) && self.snapshot_of(vm, name).is_none() {
            true => Err(ResourceError::Busy(key.clone(), "snapshot".to_owned()).into()),
            false => Ok(()),
        }
    }

    /// Plans a fork of the snapshot, or without a name for one, a rollback.
    pub fn plan_snapshot(
        &self,
        source: &Vm,
        name: &str,
        fork: Option<&Name>,
    ) -> Result<Box<SnapshotPlan>, Refused> {
        let key = &source.spec.name;
        let refuse = |why: String| Refused::from(ResourceError::NotRestorable(key.clone(), why));
        self.check_snapshot_usable(source, name)?;
        let saved = self
            .snapshot_of(source, name)
            .cloned()
            .unwrap_or_else(|| self.save_vm(source, &self.snapshot_disks(source, name), 0));
        let (record, disks) = saved
            .vm
            .as_ref()
            .zip(saved.vm_disks())
            .ok_or_else(|| refuse("a disk of the snapshot is missing".to_owned()))?;
        // A checkpoint of an older version has a definition, but no record.
        let then = self
            .checkpoint(key, name)
            .map(|it| &it.vm)
            .filter(|it| it.spec.disks.len() == disks.len())
            .unwrap_or(&record.definition);
        let vm = definition(then, source, name, fork).map_err(refuse)?;
        let mut plan = Box::new(SnapshotPlan {
            vm: vm.clone(),
            forks: Vec::new(),
            images: BTreeMap::new(),
            surroundings: Surroundings::default(),
            copies: BTreeMap::new(),
        });
        for (index, (disk, old)) in plan.vm.spec.disks.iter_mut().zip(disks).enumerate() {
            let now = self.disk_of(old);
            if let Some(attached) = source
                .spec
                .disks
                .iter()
                .find(|it| it.name == now && fork.is_none())
            {
                disk.clone_from(attached);
            } else {
                // A volume that has left the VM may hold someone else's work by now, so it is never rolled back.
                if fork.is_none() {
                    disk.name = self
                        .free_disk_name(key, &old.name, |it| plan.copies.contains_key(it))
                        .map_err(refuse)?;
                    disk.from = None;
                    plan.copies
                        .insert(disk.name.clone(), old.export.to_string());
                    plan.surroundings.notes.push(format!(
                        "disk `{}` is no longer attached, so the VM gets its snapshot as `{}`",
                        old.name.local(),
                        disk.name.local()
                    ));
                }
                plan.forks.push(self.fork_of(old, name, disk));
            }
            let image = self
                .restored_image(
                    record.images.get(&*old.name),
                    record.kernel_image.as_ref().filter(|_| index == 0),
                )
                .map_err(refuse)?;
            plan.images.extend(image.map(|it| (disk.name.clone(), it)));
        }
        plan.vm.follow_renamed_disks(&vm.spec);
        plan.surroundings
            .adapt(self, &self.home(Kind::Vm, key), &mut plan.vm, record);
        plan.limit_host_shares(source);
        if fork.is_none() {
            plan.note_detached(source);
        }
        self.check_visible(&plan.vm, key).map(|()| plan)
    }

    fn fork_of(
        &self,
        source: &SavedDisk,
        snapshot: &str,
        disk: &DiskSpec,
    ) -> (DiskSpec, Option<Assignment>) {
        let now = self.disk_of(source);
        let fork = DiskSpec {
            from: Some(format!("{now}@{snapshot}")),
            size_gb: source.size_gb,
            ..disk.clone()
        };
        (
            fork,
            self.save_disk(&now, 0.0).assignment.map(|it| Assignment {
                leftover: None,
                ..it
            }),
        )
    }

    /// Another namespace may have the name of the network by now.
    fn check_visible(&self, vm: &VmDefinition, source: &Name) -> Result<(), Refused> {
        let mut footprint = Footprint::of_vm(self, vm, Some(vm));
        footprint.uses.retain(|it| it.0 == Kind::Network);
        Ok(footprint.check(self, &self.home(Kind::Vm, source), self.latest_ms)?)
    }

    /// Checks a fork before its disks are created.
    pub fn may_fork(&self, plan: &SnapshotPlan) -> Result<(), Refused> {
        let mut vm = plan.vm.clone();
        vm.settings
            .network
            .take_if(|_| plan.surroundings.network.is_some());
        self.may_create(&vm)
    }

    /// Checks a rollback before any disk changes.
    pub fn may_roll_back(&self, plan: &SnapshotPlan) -> Result<(), Refused> {
        let change = SnapshotChange::Restore {
            plan: Box::new(plan.clone()),
            memory: None,
        };
        self.clone().reindexing(change.vm(), |state| {
            state.change_snapshots(&change, self.latest_ms)
        })
    }

    pub fn change_snapshots(&mut self, change: &SnapshotChange, at_ms: u64) -> Result<(), Refused> {
        let key = change.vm();
        match change {
            SnapshotChange::Add { name, saved } => {
                self.vms
                    .get(key)
                    .filter(|it| it.wanted != Wanted::Deleted)
                    .ok_or_else(|| Refused::Stale(key.clone()))?;
                self.archive
                    .snapshots
                    .entry(key.clone())
                    .or_default()
                    .insert(name.clone(), (**saved).clone());
                Ok(())
            }
            SnapshotChange::Begin { name, .. } => {
                let vm = self
                    .vms
                    .get(key)
                    .filter(|it| it.placement.is_none())
                    .ok_or_else(|| Refused::Stale(key.clone()))?;
                let revision = vm.guest.rollback.as_ref().map_or(vm.changed, |it| it.1);
                self.vm(key)?.guest.rollback = Some((name.clone(), revision));
                Ok(())
            }
            SnapshotChange::Fork { plan, memory } => {
                self.may_fork(plan)?;
                self.prepare_for(plan, at_ms)?;
                match memory.clone() {
                    Some((checkpoint, memory)) => self.change_checkpoints(
                        &CheckpointChange::Fork {
                            vm: Box::new(plan.vm.clone()),
                            checkpoint,
                            memory,
                        },
                        at_ms,
                    )?,
                    None => self.create_fork(&plan.vm, at_ms)?,
                }
                self.adopt_forks(plan)
            }
            SnapshotChange::Restore { plan, memory } => {
                let now = self
                    .vms
                    .get(key)
                    .filter(|it| {
                        it.placement.is_none()
                            && it.wanted != Wanted::Deleted
                            && it.template().is_none()
                    })
                    .ok_or_else(|| Refused::Stale(key.clone()))?;
                let plan = &self.updated_plan(plan, now);
                self.prepare_for(plan, at_ms)?;
                self.check_shared(&plan.vm)?;
                self.become_spec(key, plan.vm.clone())?;
                self.adopt_forks(plan)?;
                self.want(key, Wanted::Running, false, at_ms)?;
                if let (Some((checkpoint, memory)), vm) = (memory, self.vm(key)?) {
                    checkpoint.resume_in(vm, memory);
                    vm.guest.needs_identity |= vm.guest.network_changes.is_some();
                }
                Ok(())
            }
        }
    }

    /// The VM may have been changed while its disks were rolled back.
    fn updated_plan(&self, plan: &SnapshotPlan, now: &Vm) -> Box<SnapshotPlan> {
        let mut plan = Box::new(plan.clone());
        if self.schema >= 13 {
            keep_current_settings(&mut plan.vm, now);
            plan.limit_host_shares(now);
        }
        plan
    }

    fn prepare_for(&mut self, plan: &SnapshotPlan, at_ms: u64) -> Result<(), Refused> {
        let (key, home) = (&plan.vm.spec.name, self.home(Kind::Vm, &plan.vm.spec.name));
        let demands = plan
            .forks
            .iter()
            .map(|(it, _)| crate::tenancy::quotas::Demand::Disk(&it.name, it.size_gb));
        self.check_quota(&home, &Vec::from_iter(demands))?;
        self.claim(
            &home,
            &Vec::from_iter(
                plan.forks
                    .iter()
                    .map(|it| (Kind::Volume, it.0.name.clone())),
            ),
            at_ms,
        )?;
        plan.surroundings.prepare(self, key, at_ms)
    }

    fn adopt_forks(&mut self, plan: &SnapshotPlan) -> Result<(), Refused> {
        for (fork, assignment) in &plan.forks {
            self.ceph.volumes.remove(&fork.name);
            self.ceph
                .volumes
                .extend(assignment.clone().map(|it| (fork.name.clone(), it)));
            let Some(disk) = plan.vm.spec.disks.iter().find(|it| it.name == fork.name) else {
                continue;
            };
            self.record_size(disk, fork.size_gb);
            let vm = self.vm(&plan.vm.spec.name)?;
            vm.made.insert(fork.name.clone());
            match vm.outlives_it(disk) {
                true => self.set_volume(&fork.name, Some(fork.size_gb)),
                false => _ = vm.created.insert(fork.name.clone()),
            }
        }
        let vm = self.vm(&plan.vm.spec.name)?;
        vm.images.clone_from(&plan.images);
        vm.guest.copies.extend(plan.copies.clone());
        vm.guest.rollback = None;
        Ok(())
    }
}

/// Takes from the snapshot what the guest has seen.
fn definition(
    then: &VmDefinition,
    now: &Vm,
    snapshot: &str,
    fork: Option<&Name>,
) -> Result<VmDefinition, String> {
    let mut vm = then.clone();
    keep_current_settings(&mut vm, now);
    match fork {
        Some(fork) => {
            vm.settings.hostname = None;
            vm.fork(fork, Some(snapshot))
                .map_err(|error| error.to_string())
        }
        None => {
            vm.spec.name = now.spec.name.clone();
            Ok(vm)
        }
    }
}

/// Ports, labels, placement and policies stay as they are now.
fn keep_current_settings(vm: &mut VmDefinition, now: &Vm) {
    let spec = now.spec.clone();
    (vm.spec.ports, vm.spec.labels, vm.spec.place, vm.spec.idle) =
        (spec.ports, spec.labels, spec.place, spec.idle);
    vm.settings
        .udp_ports
        .clone_from(&now.guest.settings.udp_ports);
    vm.settings.egress.clone_from(&now.guest.settings.egress);
    vm.settings
        .listen_on
        .clone_from(&now.guest.settings.listen_on);
    vm.spec.on_partition = spec.on_partition;
    vm.settings.failover = now.guest.settings.failover;
    vm.settings.storage_class = now.guest.settings.storage_class;
    vm.settings.cache_whole = now.guest.settings.cache_whole;
    vm.settings
        .storage_pool
        .clone_from(&now.guest.settings.storage_pool);
    vm.settings.bandwidth_mbit = now
        .guest
        .settings
        .bandwidth_mbit
        .filter(|_| vm.settings.network.is_some());
}
