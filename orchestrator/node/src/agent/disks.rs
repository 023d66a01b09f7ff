//! Creates, opens and deletes the disks of a VM.

use super::grouping::{self, IfRefused};
use blixard_api::model::{DiskSpec, Generation, Name};
use futures_util::future::join_all;

use super::memory_volume::MemoryVolume;
use super::suspend::Cuts;
use super::{Agent, StepError};
use crate::storage::{DiskError, Storage, has_backups};
use orchestrator_cluster::raft::AskError;
use orchestrator_state::Wanted;
use orchestrator_state::{ArchiveChange, Found, Kind, Vm, VmChange, VolumeChange};
use orchestrator_vmm::Hypervisor;

const UNPIN_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(1);

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    pub(super) async fn open_disks(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<Cuts, StepError> {
        let opened = match self.open_each(vm, generation).await {
            Err(StepError::Disk(error)) if error.is_final && has_other_disks(vm) => {
                crate::storage::back_off(generation, 1).await;
                // The first attempt may have claimed some disks.
                let created = self
                    .cluster
                    .current()
                    .await?
                    .look(|state| Some(state.vms.get(&vm.spec.name)?.created.clone()));
                let vm = Box::new(Vm {
                    created: created.ok_or(error)?,
                    ..vm.clone()
                });
                self.open_each(&vm, generation).await?
            }
            opened => opened?,
        };
        grouping::ensure(
            &self.cluster,
            &self.disks,
            vm,
            generation,
            IfRefused::RunApart,
        )
        .await?;
        Ok(opened)
    }

    async fn open_each(&self, vm: &Vm, generation: Generation) -> Result<Cuts, StepError> {
        if !has_other_disks(vm) {
            return Box::pin(self.reopen(vm, generation)).await;
        }
        let mut opened = Cuts::new();
        for disk in &vm.spec.disks {
            // A volume of the catalog exists already. If it is lost, an empty disk must not replace it.
            let is_volume = disk.from.is_none()
                && self
                    .cluster
                    .known()
                    .look(|state| state.volumes.contains_key(&disk.name));
            // The disks of a fork with memory were made with it.
            let is_forked = vm.memory.is_some() && vm.created.contains(&disk.name);
            if !vm.made.contains(&disk.name) && !is_volume && !is_forked {
                self.provision(vm, disk, generation).await?;
            }
            if !vm.made.contains(&disk.name) && vm.outlives_it(disk) {
                let keep = VolumeChange::Keep {
                    name: disk.name.clone(),
                };
                self.cluster.commit(None, keep).await?;
            }
            let cut = self.open_disk(vm, &disk.name, generation).await?;
            // Before the next disk is opened, or two VMs that swap disks would each hold the group that the other needs.
            if self
                .cluster
                .known()
                .look(|state| state.grouped_disks(vm).contains(&disk.name))
            {
                grouping::form(&self.disks, std::slice::from_ref(&disk.name), generation).await?;
            }
            fit(&self.disks, vm, disk).await?;
            opened.insert(disk.name.clone(), cut);
        }

        Ok(opened)
    }

    /// Opens the disks of the VM's last run.
    async fn reopen(&self, vm: &Vm, generation: Generation) -> Result<Cuts, StepError> {
        let opened = grouping::open_all(&self.cluster, vm, |disk, first| async move {
            let open = async || grouping::open(&self.disks, disk, first, generation).await;
            self.despite_salvage(vm, disk, open).await
        });
        let opened = opened.await?;
        for disk in &vm.spec.disks {
            fit(&self.disks, vm, disk).await?;
        }
        Ok(opened)
    }

    /// Creates a disk, or adopts the export of that name.
    async fn provision(
        &self,
        vm: &Vm,
        disk: &DiskSpec,
        generation: Generation,
    ) -> Result<(), StepError> {
        let name = &disk.name;
        let claim = async |is_claimed| {
            let command = VmChange::ClaimDisk {
                vm: vm.spec.name.clone(),
                generation,
                disk: name.clone(),
                is_claimed,
            };
            match self.cluster.commit(None, command).await {
                // During an upgrade the disk stays unclaimed, so it outlives the VM.
                Ok(_) | Err(AskError::TooNew) => Ok(()),
                Err(error) => Err(error),
            }
        };
        // An RBD image is a copy, which does not record its source. And a source's name may have another export by now.
        // A template has the files of its source, but may be a fork of its previous version.
        let source = self.cluster.known().look(|state| {
            let parent = disk.parent()?.0;
            let export = state.source_export(parent);
            let is_known =
                export == parent && vm.guest.role.is_none() || !vm.created.contains(name);
            (is_known && state.backing(name).class.is_glidefs()).then_some(export)
        });
        match (self.disks.find(name).await?, disk.parent()) {
            // The source may have been deleted, and its name reused, since the VM was defined.
            (None, Some((parent, _))) if self.is_foreign(vm, parent) => {
                return Err(DiskError {
                    disk: name.clone(),
                    why: format!("its source `{parent}` is not a volume of its namespace"),
                    is_final: false,
                }
                .into());
            }
            (Some(existing), Some((parent, _)))
                if source.is_some() && existing.parent != source =>
            {
                if vm.created.contains(name) {
                    claim(false).await?;
                }
                let why = match self.image_of(existing.parent.as_deref()) {
                    Some(image) => format!(
                        "it already exists and comes from image `{image}`; name that version to keep using it, or choose another name"
                    ),
                    None => format!(
                        "an export of this name already exists and is not a fork of `{parent}`; choose another disk name, or remove `from` to use that export"
                    ),
                };
                return Err(DiskError {
                    disk: name.clone(),
                    why,
                    is_final: false,
                }
                .into());
            }
            _ if vm.created.contains(name) => {}
            (Some(_), _) => {
                let what = format!(
                    "disk `{name}` already exists and is used with its current content; it is not deleted with the VM"
                );
                // A start that keeps failing must not repeat the event.
                if vm.why.is_none() {
                    self.warn(vm, what).await;
                }
            }
            (None, _) => claim(true).await?,
        }
        let made = self.disks.make(disk).await;
        // A claim that stayed would cover an export that the user creates under this name later.
        if made.is_err() && matches!(self.disks.find(name).await, Ok(None)) {
            claim(false).await?;
        }
        Ok(made?)
    }

    pub(super) async fn open_disk(
        &self,
        vm: &Vm,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, StepError> {
        self.despite_salvage(vm, disk, async || self.disks.open(disk, generation).await)
            .await
    }

    /// GlideFS refuses a disk while the node holds salvage of it. This moves the salvage aside and tries again.
    pub(super) async fn despite_salvage<T>(
        &self,
        vm: &Vm,
        disk: &Name,
        attempt: impl AsyncFn() -> Result<T, DiskError>,
    ) -> Result<T, StepError> {
        match attempt().await {
            Err(error) if error.is_final && self.save_salvage_of(disk).await? => {
                Ok(attempt().await?)
            }
            Err(mut error) if error.is_final => match self.set_salvage_aside(vm, disk).await {
                Ok(true) => Ok(attempt().await?),
                Ok(false) => Err(error.into()),
                // The error stays final, so the VM tries another node.
                Err(cause) => {
                    error.why += &format!("; {cause}");
                    Err(error.into())
                }
            },
            outcome => Ok(outcome?),
        }
    }

    /// Salvage does not stop a prepare, but it would stop the promote while the guest is paused.
    pub(super) async fn prepare_disk(&self, vm: &Vm, disk: &Name) -> Result<(), StepError> {
        // Before the prepare, which hides the cache's own writes to the export.
        self.save_salvage_of(disk).await?;
        let prepared = self.disks.prepare(disk).await;
        match self.set_salvage_aside(vm, disk).await? {
            true => Ok(self.disks.prepare(disk).await?),
            false => Ok(prepared?),
        }
    }

    /// The salvage of any member keeps a group closed.
    async fn set_salvage_aside(&self, vm: &Vm, disk: &Name) -> Result<bool, StepError> {
        let mut disks = self.cluster.known().look(|state| state.grouped_disks(vm));
        if !disks.contains(disk) {
            disks = vec![disk.clone()];
        }
        let mut has_moved = false;
        for disk in &disks {
            has_moved |= self.move_salvage_to_file(vm, disk).await?;
        }
        Ok(has_moved)
    }

    async fn move_salvage_to_file(&self, vm: &Vm, disk: &Name) -> Result<bool, StepError> {
        let Some(file) = self
            .disks
            .set_salvage_aside(disk, &self.salvage_dir)
            .await?
        else {
            return Ok(false);
        };
        let (file, node) = (file.display(), self.cluster.node_name());
        let what = format!(
            "writes to disk `{disk}` that were not published before a failover are saved in {file} on {node}"
        );
        self.warn(vm, what).await;
        Ok(true)
    }

    /// Releases the disks that outlive the VM or go to the trash, purges the others, and removes the VM.
    pub(super) async fn delete(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        let (can_retire, has_trash) = self
            .cluster
            .known()
            .look(|state| (state.schema >= 10, state.has_trash()));
        self.delete_provisional_snapshots(vm).await?;
        for disk in vm.kept_disks().filter(|it| vm.made.contains(it)) {
            self.disks.release(disk).await?;
        }
        let mut disks = std::collections::BTreeSet::new();
        for disk in &vm.created {
            let is_retired = match has_trash && !vm.guest.is_purged {
                true => self.disks.find(disk).await?.is_some(),
                false => can_retire && has_backups(&self.disks, disk).await?,
            };
            disks.extend(is_retired.then(|| disk.clone()));
            let remove = async || match is_retired {
                true => self.disks.release(disk).await,
                false => self.disks.delete(disk, generation).await,
            };
            self.despite_salvage(vm, disk, remove).await?;
        }
        self.discard_memory(vm, generation).await?;
        let name = &vm.spec.name;
        self.hypervisor.forget(name).await?;
        match can_retire {
            true => {
                self.commit(ArchiveChange::RetireVm {
                    vm: name.clone(),
                    generation,
                    disks,
                })
                .await
            }
            false => self.report(name, generation, Found::Gone).await,
        }
    }

    /// Purges the VM's memory image, unless it is a part of a backup. Checkpoints last as long as the VM.
    pub(super) async fn discard_memory(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<(), StepError> {
        let memory = vm.spec.name.of_memory();
        if vm.wanted != Wanted::Deleted
            && self
                .cluster
                .current()
                .await?
                .look(|state| state.checkpoints.contains_key(&vm.spec.name))
            && self.disks.find(&memory).await?.is_some()
        {
            self.open_disk(vm, &memory, generation).await?;
            return Ok(MemoryVolume::of(&self.disks, &vm.spec).erase().await?);
        }
        let export = self.cluster.known().look(|state| state.export(&memory));
        if self
            .cluster
            .known()
            .look(|state| state.archive.has_backups())
            && has_backups(&self.disks, &memory).await?
        {
            self.open_disk(vm, &memory, generation).await?;
            MemoryVolume::of(&self.disks, &vm.spec)
                .keep_only_backups()
                .await?;
            self.disks.release(&memory).await?;
            let retire = ArchiveChange::RetireMemory {
                vm: vm.spec.name.clone(),
                export: export.into(),
            };
            return Ok(self.cluster.submit(None, retire).await.map(drop)?);
        }
        let purge = async || self.disks.delete(&memory, generation).await;
        self.despite_salvage(vm, &memory, purge).await
    }

    fn is_foreign(&self, vm: &Vm, volume: &str) -> bool {
        volume.parse().is_ok_and(|it| {
            self.cluster.known().look(|state| {
                // The name of an unmanaged export can look like a qualified key.
                state.exists(Kind::Namespace, &state.home(Kind::Volume, &it))
                    && !state.is_visible(&state.home(Kind::Vm, &vm.spec.name), Kind::Volume, &it)
            })
        })
    }

    async fn warn(&self, vm: &Vm, what: String) {
        self.cluster.warn(&vm.spec.name, what).await;
    }
}

/// Applies the VM's definition to an open disk.
pub(super) async fn fit(disks: &impl Storage, vm: &Vm, disk: &DiskSpec) -> Result<(), DiskError> {
    match (disks.fit(disk).await, vm.guest.settings.cache_whole) {
        (Ok(()), true) => disks.set_cached_whole(&disk.name, true).await,
        // An earlier `cache_whole` may keep the disk from growing.
        (Err(error), false) if error.is_final => {
            disks
                .set_cached_whole(&disk.name, false)
                .await
                .or(Err(error))?;
            disks.fit(disk).await
        }
        (outcome, _) => outcome,
    }
}

/// Undoes the `cache_whole` of an earlier definition or VM. Call it once the guest has connected, because GlideFS has then
/// read the setting from the store.
pub(super) async fn unpin(disks: &impl Storage, vm: &Vm) {
    let names = vm
        .spec
        .disks
        .iter()
        .filter(|_| !vm.guest.settings.cache_whole);
    let cleared = join_all(names.map(|it| disks.set_cached_whole(&it.name, false)));
    // The next start tries again, and an older GlideFS has no such setting.
    let _cleared = tokio::time::timeout(UNPIN_WAIT_MAX, cleared).await;
}

/// Whether the VM's disks differ from those of its last run.
fn has_other_disks(vm: &Vm) -> bool {
    vm.made != vm.spec.disks.iter().map(|it| it.name.clone()).collect()
}
