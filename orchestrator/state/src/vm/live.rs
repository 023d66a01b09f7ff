//! Changes to a VM while it runs: the state of its workload, and its disks. Pure.
//!
//! A volume refuses a generation below the last that opened it. So a disk that is attached to a running VM gets a new
//! generation, and keeps it for as long as the VM has that placement.

use blixard_api::definition::{Health, VmDefinition};
use blixard_api::model::{Generation, Name};
use blixard_api::workload::{Workload, WorkloadState};
use serde::{Deserialize, Serialize};

use crate::{NOTE_CHARS_MAX, Refused, ResourceError, State, Wanted};

const SLOTS: std::ops::RangeInclusive<u8> = 1..=30;
/// For the cloud-init drive.
pub(crate) const SEED_SLOT: u8 = 31;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LiveChange {
    Workload {
        vm: Name,
        generation: Generation,
        workload: Option<Box<Workload>>,
    },
    /// Why the guest cannot mount some of its volumes.
    MountError {
        vm: Name,
        generation: Generation,
        error: Option<String>,
    },
    Grouping {
        vm: Name,
        generation: Generation,
        grouping: Grouping,
    },
    /// The nodes that could not load the VM's memory may have recovered.
    RetryNodes { vm: Name, generation: Generation },
    /// The guest did not continue after the handover of its migration, and is about to boot.
    Rebooted { vm: Name, generation: Generation },
    /// How much disk data the target of a migration has cached.
    Warmed {
        vm: Name,
        generation: Generation,
        bytes: u64,
    },
    /// A node has traffic in flight to this retired replica.
    Busy { vm: Name, generation: Generation },
    /// Only the disks and mounts of the definition are new. A disk is added before the hypervisor has it, and removed after.
    Disks {
        vm: Box<VmDefinition>,
        generation: Generation,
    },
}

/// Whether a VM's disks are published at one cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Grouping {
    Together,
    /// With the cause.
    Apart(String),
}

impl LiveChange {
    pub fn vm(&self) -> &Name {
        match self {
            Self::Workload { vm, .. }
            | Self::MountError { vm, .. }
            | Self::Grouping { vm, .. }
            | Self::Warmed { vm, .. }
            | Self::Busy { vm, .. }
            | Self::Rebooted { vm, .. }
            | Self::RetryNodes { vm, .. } => vm,
            Self::Disks { vm, .. } => &vm.spec.name,
        }
    }
}

impl State {
    /// The generation with which a VM's placement opens one of its disks.
    pub fn disk_generation(&self, disk: &Name, placement: Generation) -> Generation {
        let attached = self.owner(disk).and_then(|it| it.guest.attached.get(disk));
        attached
            .filter(|it| it.0 == placement)
            .map_or(placement, |it| it.1)
    }

    pub(crate) fn change_live(&mut self, change: &LiveChange, at_ms: u64) -> Result<(), Refused> {
        let (LiveChange::Workload { generation, .. }
        | LiveChange::MountError { generation, .. }
        | LiveChange::Grouping { generation, .. }
        | LiveChange::Warmed { generation, .. }
        | LiveChange::Busy { generation, .. }
        | LiveChange::Rebooted { generation, .. }
        | LiveChange::RetryNodes { generation, .. }
        | LiveChange::Disks { generation, .. }) = change;
        let name = change.vm();
        let may_be_starting = matches!(
            change,
            LiveChange::Grouping { .. }
                | LiveChange::RetryNodes { .. }
                | LiveChange::Rebooted { .. }
        );
        let vm = self
            .vms
            .get(name)
            .filter(|it| may_be_starting || it.runs_at().is_some());
        if vm
            .and_then(|it| it.placement)
            .is_none_or(|it| it.generation != *generation)
        {
            return Err(Refused::Stale(name.clone()));
        }
        match change {
            LiveChange::Workload { workload, .. } => {
                self.record_workload(name, workload.clone(), at_ms)
            }
            LiveChange::MountError { error, .. } => {
                let was_mounted =
                    std::mem::replace(&mut self.vm(name)?.guest.mount_error, error.clone())
                        .is_none();
                match error {
                    Some(why) if was_mounted => {
                        self.event(name, at_ms, format!("cannot mount {why}"));
                    }
                    Some(_) => {}
                    None => self.event(name, at_ms, "all volumes are mounted".to_owned()),
                }
                Ok(())
            }
            LiveChange::Grouping { grouping, .. } => {
                self.vm(name)?.guest.grouping = Some(grouping.clone());
                if let Some(what) = self.ungrouped(&self.vms[name]) {
                    self.event(name, at_ms, what);
                }
                Ok(())
            }
            LiveChange::RetryNodes { .. } => self.vm(name).map(|it| it.unfit.clear()),
            LiveChange::Rebooted { .. } => {
                self.vm(name)?.guest.arrival = Some(crate::Arrival::Rebooted(*generation));
                self.event(name, at_ms, "the migration failed after the handover, so the VM reboots and loses its memory".to_owned());
                Ok(())
            }
            LiveChange::Busy { .. } => {
                self.record_busy(name, at_ms);
                Ok(())
            }
            LiveChange::Warmed { bytes, .. } => {
                self.vm(name).map(|it| it.guest.warmed_bytes = Some(*bytes))
            }
            LiveChange::Disks { vm, .. } => self.change_disks(vm, *generation, at_ms),
        }
    }

    fn record_workload(
        &mut self,
        name: &Name,
        new: Option<Box<Workload>>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = self.vm(name)?;
        let old = std::mem::replace(&mut vm.guest.workload, new.clone()).unwrap_or_default();
        let Some(new) = new else {
            return Ok(());
        };
        if (new.state != WorkloadState::Running || new.restarts > old.restarts)
            && vm.guest.health == Health::Ready
        {
            vm.guest.health = Health::Starting;
        }
        // A crash loop must not push the events of other VMs out.
        let is_news = match new.state {
            WorkloadState::Running => old.state != WorkloadState::Restarting,
            _ => new.state != old.state,
        };
        if is_news {
            self.event_verbatim(
                name,
                at_ms,
                new.to_string().chars().take(NOTE_CHARS_MAX).collect(),
            );
        }
        Ok(())
    }

    fn change_disks(
        &mut self,
        new: &VmDefinition,
        generation: Generation,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let name = &new.spec.name;
        let vm = &self.vms[name];
        let is_steady = vm.wanted == Wanted::Running && vm.moving.is_none();
        let old_slots = vm
            .guest
            .slots
            .as_ref()
            .filter(|_| is_steady)
            .ok_or_else(|| Refused::Stale(name.clone()))?;
        // After the last slot, if possible, because a guest that reboots names its disks in that order.
        let last = old_slots
            .iter()
            .copied()
            .filter(|it| *it != SEED_SLOT)
            .max()
            .unwrap_or(0);
        let mut free = SLOTS
            .filter(|it| *it > last)
            .chain(SLOTS.filter(|it| *it < last && !old_slots.contains(it)));
        let (mut slots, mut added) = (Vec::new(), Vec::new());
        for disk in new.spec.disks.iter().skip(1).map(|it| &it.name) {
            let kept = vm
                .spec
                .disks
                .iter()
                .skip(1)
                .zip(old_slots)
                .find(|it| it.0.name == *disk)
                .map(|it| *it.1);
            added.extend(kept.is_none().then(|| disk.clone()));
            slots.extend(kept.or_else(|| free.next()));
        }
        slots.extend(old_slots.iter().filter(|it| **it == SEED_SLOT));
        for disk in &added {
            if self.volume_locks.contains_key(disk) {
                return Err(ResourceError::Locked(disk.clone()).into());
            }
            self.volumes
                .get(disk)
                .ok_or_else(|| ResourceError::NotFound(crate::Kind::Volume, disk.clone()))?;
        }
        self.check_shared(new)?;
        self.become_spec(name, new.clone())?;
        for disk in added {
            let opened_by = self.next_generation(at_ms);
            let vm = self.vm(name)?;
            vm.guest
                .attached
                .insert(disk.clone(), (generation, opened_by));
            vm.made.insert(disk);
        }
        let guest = &mut self.vm(name)?.guest;
        guest.slots = Some(slots);
        guest
            .attached
            .retain(|disk, _| new.spec.disks.iter().any(|it| it.name == *disk));
        self.event(name, at_ms, "disks changed while running".to_owned());
        Ok(())
    }
}
