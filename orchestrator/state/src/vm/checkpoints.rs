//! Checkpoints: snapshots of a VM's disks and memory volume from one instant. Pure.

use std::collections::BTreeMap;

use blixard_api::definition::{Hardware, VmDefinition};
use blixard_api::model::Name;
use serde::{Deserialize, Serialize};

use crate::tenancy::quotas::Demand;
use crate::{Kind, Memory, Refused, State, Vm, Wanted};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckpointChange {
    Add {
        name: String,
        /// `None` for a suspended VM. Under another placement, the memory volume may have been purged.
        generation: Option<blixard_api::model::Generation>,
        checkpoint: Box<Checkpoint>,
    },
    /// Its snapshots are about to be deleted.
    Remove { vm: Name, name: String },
    /// Creates a VM whose disks and memory were just forked from the checkpoint.
    Fork {
        vm: Box<VmDefinition>,
        checkpoint: Box<Checkpoint>,
        memory: Memory,
    },
    /// Starts a locked VM whose disks and memory were just rolled back to the checkpoint.
    Restore {
        checkpoint: Box<Checkpoint>,
        memory: Memory,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub vm: VmDefinition,
    pub bytes: u64,
    /// When each disk's snapshot was taken. A later snapshot of the same name does not fit the memory.
    pub taken_at: BTreeMap<Name, String>,
    hardware: Option<Hardware>,
    cpu: Option<usize>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slots: Option<Vec<u8>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    devices: Option<crate::DeviceSet>,
    /// The guest still had the host name and address of the VM that it was forked from.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_identity: bool,
}

impl Checkpoint {
    pub fn of(vm: &Vm, bytes: u64, taken_at: BTreeMap<Name, String>) -> Self {
        Self {
            vm: vm.definition(),
            bytes,
            taken_at,
            hardware: vm.guest.hardware.clone(),
            cpu: vm.guest.cpu,
            slots: vm.guest.slots.clone(),
            devices: vm.guest.devices,
            needs_identity: vm.guest.needs_identity,
        }
    }

    pub fn fits(&self, vm: &Vm) -> bool {
        self.vm.spec.boots_like(&vm.spec) && self.vm.settings.boots_like(&vm.guest.settings)
    }

    pub(crate) fn resume_in(&self, vm: &mut Vm, memory: &Memory) {
        (vm.memory, vm.guest.cpu) = (Some(memory.clone()), self.cpu);
        (vm.guest.hardware, vm.guest.needs_identity) = (self.hardware.clone(), self.needs_identity);
        vm.guest.slots.clone_from(&self.slots);
        vm.guest.devices = self.devices;
    }
}

impl CheckpointChange {
    pub fn vm(&self) -> &Name {
        match self {
            Self::Add { checkpoint, .. } | Self::Restore { checkpoint, .. } => {
                &checkpoint.vm.spec.name
            }
            Self::Remove { vm, .. } => vm,
            Self::Fork { vm, .. } => &vm.spec.name,
        }
    }
}

impl State {
    pub fn checkpoint(&self, vm: &Name, name: &str) -> Option<&Checkpoint> {
        self.checkpoints.get(vm)?.get(name)
    }

    pub(crate) fn checkpoints_mb(&self, vm: &Name) -> u64 {
        self.checkpoints
            .get(vm)
            .map_or(0, |all| all.values().map(|it| it.vm.spec.memory_mb).sum())
    }

    pub fn check_checkpoint_quota(&self, vm: &Name, memory_mb: u64) -> Result<(), Refused> {
        Ok(self.check_quota(
            &self.home(Kind::Vm, vm),
            &[Demand::Checkpoints(vm, self.checkpoints_mb(vm) + memory_mb)],
        )?)
    }

    pub(crate) fn change_checkpoints(
        &mut self,
        change: &CheckpointChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let key = change.vm();
        match change {
            CheckpointChange::Add {
                name,
                generation,
                checkpoint,
            } => {
                let vm = self.vm(key)?;
                if vm.wanted == Wanted::Deleted
                    || vm.placement.map(|it| it.generation) != *generation
                {
                    return Err(Refused::Stale(key.clone()));
                }
                self.check_checkpoint_quota(key, checkpoint.vm.spec.memory_mb)?;
                self.vm(key)?.guest.has_memory_volume = true;
                self.checkpoints
                    .entry(key.clone())
                    .or_default()
                    .insert(name.clone(), (**checkpoint).clone());
            }
            CheckpointChange::Remove { name, .. } => {
                let all = self.checkpoints.entry(key.clone()).or_default();
                all.remove(name);
                if all.is_empty() {
                    self.checkpoints.remove(key);
                }
            }
            CheckpointChange::Fork {
                vm,
                checkpoint,
                memory,
            } => {
                self.check_quota(
                    &self.home(Kind::Vm, key),
                    &[
                        Demand::Vm(&vm.spec),
                        Demand::SavedMemory(key, vm.spec.memory_mb),
                    ],
                )?;
                self.create_fork(vm, at_ms)?;
                checkpoint.resume_in(self.vm(key)?, memory);
                self.vm(key)?.guest.needs_identity = true;
            }
            CheckpointChange::Restore { checkpoint, memory } => {
                let vm = self.vm(key)?;
                if vm.placement.is_some() || !checkpoint.fits(vm) {
                    return Err(Refused::Stale(key.clone()));
                }
                self.want(key, Wanted::Running, false, at_ms)?;
                checkpoint.resume_in(self.vm(key)?, memory);
            }
        }
        Ok(())
    }
}
