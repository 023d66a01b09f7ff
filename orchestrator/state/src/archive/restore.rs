//! Turns a recovery point into a VM or volumes. Pure.

use std::collections::BTreeMap;

use blixard_api::access::default_namespace;
use blixard_api::definition::VmDefinition;
use blixard_api::image::{FROM_PREFIX, Image};
use blixard_api::model::{DiskSpec, Name};
use blixard_api::recovery::RestorePoint;
use blixard_api::storage::Backing;

use super::surroundings::Surroundings;
use super::{Saved, SavedDisk, SavedVm};
use crate::tenancy::quotas::Demand;
use crate::{Footprint, Kind, Memory, Refused, ResourceError, State};

/// What a restore creates.
#[derive(Debug)]
pub struct Restoration {
    namespace: Name,
    footprint: Footprint,
    pub vm: Option<Box<VmDefinition>>,
    images: BTreeMap<Name, Name>,
    /// The saved disks, by their new names.
    pub disks: Vec<(Name, SavedDisk)>,
    /// The disks that are forks of an attached volume which is no longer free.
    pub copies: Vec<Name>,
    pub surroundings: Surroundings,
    /// The memory image, and the cuts of the saved disks that it fits.
    pub memory: Option<(SavedDisk, Memory)>,
}

impl State {
    pub fn plan_restore(
        &self,
        id: u64,
        how: &RestorePoint,
        now_ms: u64,
    ) -> Result<Restoration, Refused> {
        let (saved, _) = self.saved(id).ok_or(ResourceError::NoRecoveryPoint(id))?;
        let refuse = |why| Refused::from(ResourceError::NotRestorable(saved.name.clone(), why));
        if let Some(why) = self
            .archive
            .held
            .get(&id)
            .and_then(|it| self.restore_obstacle(id, it))
        {
            return Err(refuse(why));
        }
        let name = how.name.as_ref().unwrap_or(&saved.name);
        let names = saved.new_disk_names(name, self.schema).map_err(refuse)?;
        let is_disk = |it: &SavedDisk| Some((names.get(&*it.name)?.clone(), it.clone()));
        let mut plan = Restoration {
            namespace: saved.namespace.clone().unwrap_or_else(default_namespace),
            footprint: Footprint::default(),
            vm: None,
            images: BTreeMap::new(),
            disks: saved.disks.iter().filter_map(is_disk).collect(),
            memory: None,
            copies: Vec::new(),
            surroundings: Surroundings::default(),
        };
        plan.footprint.defines = plan
            .disks
            .iter()
            .map(|it| (Kind::Volume, it.0.clone()))
            .collect();
        let vm = saved.vm.as_ref().filter(|_| !how.disks_only);
        let new = vm.map(|_| (Kind::Vm, name.clone())).into_iter();
        let mut new = new.chain(plan.footprint.defines.clone());
        if let Some((kind, name)) = new.find(|(kind, name)| self.exists(*kind, name)) {
            return Err(ResourceError::RestoreNameTaken(kind, name).into());
        }
        if let Some(vm) = vm {
            self.plan_vm(&mut plan, vm, name, &names).map_err(refuse)?;
            let memory = saved.disks.last().cloned();
            plan.memory = memory.zip(vm.memory.as_ref().map(|it| it.0.clone()));
        }
        plan.footprint.check(self, &plan.namespace, now_ms)?;
        if self.schema >= 11 {
            self.check_quota(&plan.namespace, &self.demands(id, &plan))?;
        }
        Ok(plan)
    }

    /// The trash and salvage hand their exports over, and a backup is forked. A memory image comes last.
    pub fn forks_for(
        &self,
        plan: &Restoration,
        snapshot: Option<&str>,
    ) -> Vec<(DiskSpec, Backing)> {
        let memory = plan
            .vm
            .as_ref()
            .zip(plan.memory.as_ref())
            .map(|(vm, it)| (vm.spec.name.of_memory(), it.0.clone()));
        let fork = |(name, disk): (Name, SavedDisk)| {
            let from = match plan.copies.contains(&name) {
                true => self.disk_of(&disk).to_string(),
                false => format!("{}@{}", self.disk_of(&disk), snapshot?),
            };
            Some((
                DiskSpec {
                    name,
                    size_gb: disk.size_gb,
                    from: Some(from),
                    limits: None,
                },
                disk.assignment.unwrap_or_default().backing,
            ))
        };
        plan.disks
            .iter()
            .cloned()
            .chain(memory)
            .filter_map(fork)
            .collect()
    }

    fn demands<'a>(&self, id: u64, plan: &'a Restoration) -> Vec<Demand<'a>> {
        let mut demands = Vec::from_iter(plan.vm.as_ref().map(|it| Demand::Vm(&it.spec)));
        if let Some((vm, (_, memory))) = plan.vm.as_ref().zip(plan.memory.as_ref()) {
            demands.push(Demand::SavedMemory(
                &vm.spec.name,
                memory.bytes.div_ceil(1 << 20),
            ));
        }
        for (name, disk) in &plan.disks {
            demands.push(Demand::Disk(name, disk.size_gb));
            // The fork of a backup has no snapshots.
            if self.archive.held.contains_key(&id) && !plan.copies.contains(name) {
                demands.push(Demand::Snapshots(name, self.snapshots_mb(&disk.export)));
            }
        }
        demands
    }

    fn plan_vm(
        &self,
        plan: &mut Restoration,
        saved: &SavedVm,
        name: &Name,
        names: &BTreeMap<Name, Name>,
    ) -> Result<(), String> {
        let mut vm = renamed(&saved.definition, name);
        let mut gone = Vec::new();
        for (index, disk) in vm.spec.disks.iter_mut().enumerate() {
            let kernel = saved.kernel_image.as_ref().filter(|_| index == 0);
            let image = self.restored_image(saved.images.get(&disk.name), kernel)?;
            match names.get(&disk.name) {
                Some(name) => disk.name = name.clone(),
                None if self.schema >= 12
                    && let Some(copy) = self.copy_of_kept(plan, saved, &disk.name) =>
                {
                    let new = self.free_disk_name(name, &disk.name, |it| {
                        plan.disks.iter().any(|disk| disk.0 == *it)
                    })?;
                    plan.surroundings.notes.push(format!("volume `{}` is in use or deleted, so the VM has a copy of its latest content, `{}`", disk.name.local(), new.local()));
                    (disk.name, disk.from) = (new.clone(), None);
                    plan.copies.push(new.clone());
                    plan.disks.push((new, copy));
                }
                None if index == 0
                    && let Some(image) = self.pending_root(saved, image.as_ref()) =>
                {
                    disk.from = Some(format!("{FROM_PREFIX}{image}"));
                    if saved.definition.spec.name != *name || self.exists(Kind::Volume, &disk.name)
                    {
                        disk.name = self.free_disk_name(name, &disk.name, |it| {
                            plan.disks.iter().any(|disk| disk.0 == *it)
                        })?;
                    }
                }
                None if self.volumes.contains_key(&disk.name) => {}
                None if self.schema >= 12 && index > 0 => gone.push(disk.name.clone()),
                None => {
                    return Err(format!(
                        "its disk `{}` is not a part of it and does not exist; restore that first, or add --disks-only",
                        disk.name
                    ));
                }
            }
            plan.images.extend(image.map(|it| (disk.name.clone(), it)));
            // The disk exists, so its source is only a record.
            if disk.image().is_some_and(|it| self.find_image(&it).is_err()) {
                disk.from = None;
            }
        }
        vm.follow_renamed_disks(&saved.definition.spec);
        for disk in gone {
            vm.spec.disks.retain(|it| it.name != disk);
            vm.settings.mounts.retain(|_, it| *it != disk);
            plan.surroundings.notes.push(format!(
                "disk `{}` no longer exists, and is left out",
                disk.local()
            ));
        }
        if self.schema >= 12 {
            plan.surroundings
                .adapt(self, &plan.namespace, &mut vm, saved);
        }
        plan.footprint = Footprint::of_vm(self, &vm, Some(&vm));
        let sources = Vec::from_iter(vm.spec.disks.iter().filter_map(DiskSpec::parent));
        plan.footprint
            .uses
            .retain(|(_, name)| sources.iter().all(|it| it.0 != name.as_str()));
        plan.vm = Some(vm);
        Ok(())
    }

    /// The volume that the VM had attached, if it still exists but cannot be attached again.
    fn copy_of_kept(&self, plan: &Restoration, saved: &SavedVm, disk: &Name) -> Option<SavedDisk> {
        let kept = saved.kept.iter().find(|it| *it.name == *disk)?;
        let now = self.disk_of(kept);
        match self.volume(&now) {
            Ok(volume) => ((now != *disk || volume.vm.is_some())
                && self.export(&now) == *kept.export
                && self.is_visible(&plan.namespace, Kind::Volume, &now))
            .then(|| self.save_disk(&now, volume.size_gb)),
            Err(_) => {
                let held = self.archive.held.values().filter(|it| {
                    matches!(
                        it.retention,
                        super::Retention::Trash { .. } | super::Retention::Backups
                    ) && it.saved.namespace.as_ref() == Some(&plan.namespace)
                });
                held.flat_map(|it| &it.saved.disks)
                    .find(|it| it.export == kept.export)
                    .cloned()
            }
        }
    }

    /// The image of a root disk that was saved between a change of its image and the next start, when it does not exist.
    fn pending_root(&self, saved: &SavedVm, image: Option<&Name>) -> Option<&Image> {
        let root = &saved.definition.spec.disks.first()?.name;
        let existed = saved.created.contains(root) || saved.kept.iter().any(|it| *it.name == *root);
        self.image(image?)
            .filter(|it| self.schema >= 13 && !existed && it.is_replaceable())
    }

    /// The saved image version. If that is deleted, a VM that needs its kernel gets the newest version.
    pub(super) fn restored_image(
        &self,
        id: Option<&Name>,
        kernel: Option<&Name>,
    ) -> Result<Option<Name>, String> {
        match (
            id.and_then(|it| self.image(it)).filter(|it| it.is_ready),
            kernel,
        ) {
            (Some(image), _) => Ok(Some(image.id.clone())),
            (None, None) => Ok(None),
            (None, Some(name)) => {
                let versions = self.images().filter(|it| it.is_ready && it.name == *name);
                let newest = versions
                    .max_by_key(|it| it.version)
                    .map(|it| Some(it.id.clone()));
                newest.ok_or_else(|| format!("it boots the kernel of image `{name}`; import that again, or add --disks-only"))
            }
        }
    }

    pub(super) fn restore_point(
        &mut self,
        id: u64,
        plan: &Restoration,
        memory: Option<&Memory>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        self.claim(&plan.namespace, &plan.footprint.defines, at_ms)?;
        match &plan.vm {
            Some(vm) => self.reindexing(&vm.spec.name, |state| {
                state.restore_vm(id, plan, vm, memory, at_ms)
            })?,
            None => self.restore_volumes(plan)?,
        }
        // A backup stays, and the new disks are its forks.
        let mut item = self.archive.held.remove(&id);
        if let Some(item) = item.as_mut().filter(|_| plan.vm.is_none()) {
            self.archive
                .release_disks_of(std::mem::take(&mut item.snapshots).into_values());
        }
        let is_moved = item.is_some();
        if let Some((item, vm)) = item.filter(|it| it.origin.is_none()).zip(plan.vm.as_ref()) {
            self.archive.undelete_salvage(&item.saved, &vm.spec.name);
            if !item.snapshots.is_empty() {
                self.archive
                    .snapshots
                    .insert(vm.spec.name.clone(), item.snapshots);
            }
        }
        for (name, disk) in &plan.disks {
            let is_moved = is_moved && !plan.copies.contains(name);
            if is_moved {
                self.link_export(name, &disk.export);
            }
            let mut assignment = disk.assignment.clone();
            assignment
                .iter_mut()
                .for_each(|it| _ = it.leftover.take_if(|_| !is_moved));
            self.ceph
                .volumes
                .extend(assignment.map(|it| (name.clone(), it)));
        }
        Ok(())
    }

    fn restore_vm(
        &mut self,
        id: u64,
        plan: &Restoration,
        definition: &VmDefinition,
        memory: Option<&Memory>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let saved = self.saved(id).and_then(|it| it.0.vm.clone());
        let saved = saved.ok_or(ResourceError::NoRecoveryPoint(id))?;
        let name = &definition.spec.name;
        let is_renamed = saved.definition.spec.name != *name;
        plan.surroundings.prepare(self, name, at_ms)?;
        self.create(definition, at_ms)?;
        for (disk, it) in &plan.disks {
            // Only the saved class counts, whatever the disk's source has by now.
            self.ceph.volumes.remove(disk);
            if let Some(spec) = definition.spec.disks.iter().find(|it| it.name == *disk) {
                self.record_size(spec, it.size_gb);
            }
            if is_renamed || saved.created.contains(&*it.name) {
                self.vm(name)?.created.insert(disk.clone());
            } else {
                self.set_volume(disk, Some(it.size_gb));
            }
        }
        let exists = |disk: &Name| {
            plan.disks.iter().any(|it| it.0 == *disk) || self.volumes.contains_key(disk)
        };
        let disks = definition.spec.disks.iter().map(|it| it.name.clone());
        let made = disks.filter(exists).collect();
        let vm = self.vm(name)?;
        vm.made = made;
        vm.images.clone_from(&plan.images);
        if let Some((memory, (_, hardware))) = memory.zip(saved.memory) {
            (vm.memory, vm.guest.cpu) = (Some(memory.clone()), saved.cpu);
            (vm.guest.hardware, vm.guest.slots, vm.guest.needs_identity) =
                (hardware, saved.slots, true);
            vm.guest.devices = saved.devices;
        }
        self.event(name, at_ms, format!("restored from recovery point {id}"));
        Ok(())
    }

    fn restore_volumes(&mut self, plan: &Restoration) -> Result<(), Refused> {
        for (name, disk) in &plan.disks {
            let spec = DiskSpec {
                name: name.clone(),
                size_gb: disk.size_gb,
                from: None,
                limits: None,
            };
            if let Err(error) = self.check_volume_quota(&spec) {
                self.volumes
                    .retain(|name, _| plan.disks.iter().all(|it| it.0 != *name));
                return Err(error.into());
            }
            self.set_volume(&spec.name, Some(spec.size_gb));
        }
        Ok(())
    }
}

impl Saved {
    /// Maps the name of each saved disk, but not that of a memory image.
    fn new_disk_names(&self, name: &Name, schema: u32) -> Result<BTreeMap<Name, Name>, String> {
        let Some(vm) = &self.vm else {
            return Ok([(self.name.clone(), name.clone())].into());
        };
        let spec = &vm.definition.spec;
        let renamed = match *name == spec.name {
            true => Ok(spec.clone()),
            false if schema < 13 && spec.check_plain_disk_names(name).is_err() => {
                return Err(format!(
                    "a disk of `{name}` would get a name that is too long or the same as another disk's; keep the VM's name, or upgrade all nodes first"
                ));
            }
            false => spec.fork(name, None),
        };
        let renamed = renamed.map_err(|error| error.to_string())?;
        let pairs = spec
            .disks
            .iter()
            .zip(renamed.disks)
            .map(|(old, new)| (old.name.clone(), new.name));
        Ok(pairs
            .filter(|(old, _)| self.disks.iter().any(|it| *it.name == *old))
            .collect())
    }
}

fn renamed(definition: &VmDefinition, name: &Name) -> Box<VmDefinition> {
    let mut vm = Box::new(definition.clone());
    if vm.spec.name.local() != name.local() {
        // A copy must not serve old data in the place of the original.
        (
            vm.spec.ports,
            vm.settings.udp_ports,
            vm.spec.labels,
            vm.settings.hostname,
        ) = Default::default();
    }
    vm.spec.name = name.clone();
    vm
}
