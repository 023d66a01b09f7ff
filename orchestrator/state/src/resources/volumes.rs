//! The volume catalog, and the locks under which a node works on a volume that no VM has open. Pure.
//!
//! A VM is not placed while one of its disks is locked. A lock ends when its node restarts or is lost. Each lock has a
//! generation, so the next owner of the volume fences an operation that is still in progress.

use blixard_api::model::{Generation, Name, NodeId};
use blixard_api::volume::VolumeStatus;
use serde::{Deserialize, Serialize};

use crate::{Kind, Refused, ResourceError, State, Vm};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeChange {
    /// `token` identifies the operation, which may have to unlock without knowing whether it got the lock.
    Lock {
        name: Name,
        node: NodeId,
        token: String,
        access: Access,
    },
    Unlock {
        name: Name,
        token: String,
        outcome: VolumeOutcome,
    },
    /// Makes a disk that a VM created outlive that VM.
    Keep { name: Name },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// No VM may have the volume attached.
    Detached,
    /// Its VM, if any, must be shut down.
    Offline,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeOutcome {
    Unchanged,
    Exists { size_gb: f64 },
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lock {
    node: NodeId,
    pub token: String,
    pub generation: Generation,
    /// The size that the operation will give the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reserved_gb: Option<f64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_creating: bool,
}

impl State {
    /// A volume of the catalog, or a disk of a VM.
    pub fn volume(&self, name: &Name) -> Result<VolumeStatus, ResourceError> {
        let vm = self.owner(name);
        let attached = vm.and_then(|vm| vm.spec.disks.iter().find(|it| it.name == *name));
        let sizes = vm
            .zip(attached)
            .map(|(vm, disk)| self.disk_gb(vm, disk))
            .into_iter()
            .chain(self.volumes.get(name).copied());
        let backing = self.backing(name);
        Ok(VolumeStatus {
            class: backing.class,
            pool: backing.pool,
            name: name.clone(),
            size_gb: sizes
                .reduce(f64::max)
                .ok_or_else(|| ResourceError::NotFound(Kind::Volume, name.clone()))?,
            vm: vm.map(|it| it.spec.name.clone()),
            is_deleted_with_vm: vm.is_some_and(|it| self.own_disks(it).contains(name)),
        })
    }

    pub fn all_volumes(&self) -> Vec<VolumeStatus> {
        self.keys(Kind::Volume, std::ops::Bound::Unbounded)
            .filter_map(|it| self.volume(it).ok())
            .collect()
    }

    pub(crate) fn change_volume(
        &mut self,
        change: &VolumeChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        match change.clone() {
            VolumeChange::Keep { name } => {
                if let Some(vm) = self.volume(&name)?.vm {
                    // Its node may be deleting the disk already.
                    if self.vm(&vm)?.wanted == crate::Wanted::Deleted {
                        return Err(Refused::Deleted(vm));
                    }
                    self.keep_as_volumes(&vm, |_, disk| *disk == name);
                    self.vm(&vm)?.created.remove(&name);
                }
            }
            VolumeChange::Lock {
                name,
                node,
                token,
                access,
            } => {
                self.may_lock(&name, access)?;
                if let Some(vm) = self.owner(&name).filter(|it| it.memory.is_some()) {
                    return Err(Refused::Suspended(vm.spec.name.clone()));
                }
                self.lock_volume(name, node, token, at_ms)?;
            }
            VolumeChange::Unlock {
                name,
                token,
                outcome,
            } => {
                if self
                    .volume_locks
                    .get(&name)
                    .is_none_or(|it| it.token != token)
                {
                    return Err(Refused::Stale(name));
                }
                let was_creating = self
                    .volume_locks
                    .remove(&name)
                    .is_some_and(|it| it.is_creating);
                if outcome != VolumeOutcome::Unchanged {
                    self.abandoned_volumes.remove(&name);
                } else if was_creating {
                    self.abandon_volume(name.clone());
                }
                match outcome {
                    VolumeOutcome::Unchanged => {}
                    VolumeOutcome::Exists { size_gb } => self.set_volume(&name, Some(size_gb)),
                    VolumeOutcome::Deleted => {
                        self.remove_volume(&name);
                        self.forget_export(&name);
                    }
                }
                self.forget_deleted_classes();
            }
        }
        Ok(())
    }

    pub(crate) fn lock_volume(
        &mut self,
        name: Name,
        node: NodeId,
        token: String,
        at_ms: u64,
    ) -> Result<(), Refused> {
        self.nodes
            .get(&node)
            .filter(|it| !it.is_lost)
            .ok_or(Refused::NoNode(node))?;
        let generation = self.next_generation(at_ms);
        self.volume_locks.insert(
            name,
            Lock {
                node,
                token,
                generation,
                reserved_gb: None,
                is_creating: false,
            },
        );
        Ok(())
    }

    pub(crate) fn remove_volume(&mut self, name: &Name) {
        // A VM that gets a disk of this name again must create it.
        for vm in self.vms.values_mut() {
            vm.made.remove(name);
            vm.guest.copies.remove(name);
        }
        self.set_volume(name, None);
        self.ledger.origins.remove(name);
    }

    pub(crate) fn may_lock(&self, name: &Name, access: Access) -> Result<(), Refused> {
        self.check_volume_unreserved(name)?;
        match self.owner(name) {
            _ if self.volume_locks.contains_key(name) => {
                Err(ResourceError::Locked(name.clone()).into())
            }
            Some(vm) if access == Access::Detached => {
                Err(ResourceError::Attached(name.clone(), vm.spec.name.clone()).into())
            }
            Some(vm) if vm.placement.is_some() || vm.must_fence || vm.reclaimable().is_some() => {
                Err(Refused::Runs(vm.spec.name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// A VM that has a disk of such a name has adopted the export.
    pub(crate) fn forget_adopted_volumes(&mut self) {
        let mut abandoned = std::mem::take(&mut self.abandoned_volumes);
        abandoned.retain(|it, _| self.volume(it).is_err());
        self.abandoned_volumes = abandoned;
    }

    pub(crate) fn unlock_volumes_of(&mut self, node: NodeId) {
        let ended = Vec::from_iter(self.volume_locks.extract_if(.., |_, it| it.node == node));
        for (name, _) in ended.into_iter().filter(|(_, it)| it.is_creating) {
            self.abandon_volume(name);
        }
        self.forget_deleted_classes();
    }

    /// The purge needs the volume's class, which is forgotten with its lock.
    fn abandon_volume(&mut self, name: Name) {
        let backing = self.backing(&name);
        self.abandoned_volumes.insert(name, backing);
    }

    /// Adds the disks that a VM leaves behind to the catalog.
    pub(crate) fn keep_as_volumes(&mut self, name: &Name, is_left: impl Fn(&Vm, &Name) -> bool) {
        let Some(vm) = self.vms.get(name).filter(|_| self.schema >= 7) else {
            return;
        };
        let existing = vm
            .spec
            .disks
            .iter()
            .filter(|it| vm.made.contains(&it.name) || vm.created.contains(&it.name));
        let left = existing.filter(|it| is_left(vm, &it.name));
        let left = Vec::from_iter(left.map(|it| {
            (
                it.clone(),
                self.disk_gb(vm, it),
                vm.images.get(&it.name).cloned(),
            )
        }));
        for (disk, real_gb, image) in left {
            let size_gb = self.volumes.get(&disk.name).copied().unwrap_or_default();
            self.set_volume(&disk.name, Some(size_gb.max(real_gb)));
            if let Some(from) = disk.from.filter(|_| self.schema >= 11) {
                self.ledger.origins.insert(disk.name, (from, image));
            }
        }
    }
}
