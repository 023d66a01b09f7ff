//! Tracks which disks a VM created, so that deleting the VM never deletes an export that it only used.

use blixard_api::definition::VmDefinition;
use blixard_api::model::{Generation, Name};
use blixard_api::storage::Class;

use crate::tenancy::quotas::Demand;
use crate::{Refused, State, Vm, Wanted};

impl State {
    /// The claim comes before the disk is created. After a crash in between, the VM still knows that the disk is its own.
    pub(crate) fn claim_disk(
        &mut self,
        name: &Name,
        generation: Generation,
        disk: &Name,
        is_claimed: bool,
    ) -> Result<(), Refused> {
        let vm = self.vm(name)?;
        let is_current = vm.placement.is_some_and(|it| it.generation == generation);
        if !is_current || is_claimed && vm.wanted == Wanted::Deleted {
            return Err(Refused::Stale(name.clone()));
        }
        if is_claimed {
            self.recheck_fork(name, disk)?;
        }
        let vm = self.vm(name)?;
        match is_claimed {
            true => vm.created.insert(disk.clone()),
            false => vm.created.remove(disk),
        };
        Ok(())
    }

    /// The disks that are published at one cut (rule 48). The other classes keep every flushed write, so they need no group.
    pub fn grouped_disks(&self, vm: &Vm) -> Vec<Name> {
        let disks = vm.spec.disks.iter().map(|it| it.name.clone());
        disks
            .filter(|it| self.schema >= 12 && self.backing_in(vm, it).class == Class::Glidefs)
            .collect()
    }

    /// Whether every member of the disk's group gets this generation. The group is that of its VM's last start.
    pub fn places_whole_group(&self, disk: &Name, generation: Generation) -> bool {
        self.owner(disk).is_some_and(|vm| {
            vm.placement.is_some_and(|it| it.generation == generation)
                && vm.guest.attached.values().all(|it| it.0 != generation)
                && vm.made.len() == vm.spec.disks.len()
                && vm.spec.disks.iter().all(|it| vm.made.contains(&it.name))
        })
    }

    /// A warning for a VM whose disks should be in a group, and are not.
    pub fn ungrouped(&self, vm: &Vm) -> Option<String> {
        let why = match &vm.guest.grouping {
            Some(crate::Grouping::Apart(why)) => why,
            None if vm.runs_at().is_some() => "it started before every node was upgraded",
            _ => return None,
        };
        (self.grouped_disks(vm).len() > 1).then(|| format!("until its next start, a failover can leave its disks from different instants: {why}"))
    }

    /// Why a failover can leave the VM's disks from different instants.
    pub fn mixed_classes(&self, vm: &Vm) -> Option<String> {
        let classes = || {
            vm.spec
                .disks
                .iter()
                .map(|it| (it.name.local(), self.backing_in(vm, &it.name)))
        };
        let ((lagging, _), (current, class)) = (
            classes().find(|it| it.1.class == Class::Glidefs)?,
            classes().find(|it| it.1.class != Class::Glidefs)?,
        );
        Some(format!(
            "after a node loss, disk `{lagging}` (class glidefs) can be older than disk `{current}` (class {class}); if their data must match, give both the same class"
        ))
    }

    pub fn create_fork(&mut self, definition: &VmDefinition, at_ms: u64) -> Result<(), Refused> {
        self.create(definition, at_ms)?;
        let spec = &definition.spec;
        self.vm(&spec.name)?.created = spec.disks.iter().map(|it| it.name.clone()).collect();
        Ok(())
    }

    /// The memory fits the disks only if the source stayed suspended while they were forked.
    pub fn fork_memory(
        &mut self,
        fork: &VmDefinition,
        source: &Name,
        changed: u64,
        memory: &crate::Memory,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let unchanged = self.vms.get(source).filter(|it| it.changed == changed);
        let guest = &unchanged
            .ok_or_else(|| Refused::Stale(source.clone()))?
            .guest;
        let (hardware, cpu, slots) = (guest.hardware.clone(), guest.cpu, guest.slots.clone());
        let devices = guest.devices;
        if self.schema >= 11 {
            let saved = Demand::SavedMemory(&fork.spec.name, memory.bytes.div_ceil(1 << 20));
            self.check_quota(
                &self.home(crate::Kind::Vm, source),
                &[Demand::Vm(&fork.spec), saved],
            )?;
        }
        self.create_fork(fork, at_ms)?;
        let vm = self.vm(&fork.spec.name)?;
        (vm.memory, vm.guest.cpu) = (Some(memory.clone()), cpu);
        (vm.guest.hardware, vm.guest.slots, vm.guest.needs_identity) = (hardware, slots, true);
        vm.guest.devices = devices;
        Ok(())
    }

    pub(crate) fn delete_keeping_disks(&mut self, name: &Name, at_ms: u64) -> Result<(), Refused> {
        let vm = self.vm(name)?;
        // Its node may be deleting the disks already.
        if vm.wanted == Wanted::Deleted && !vm.created.is_empty() {
            return Err(Refused::Deleted(name.clone()));
        }
        vm.created.clear();
        self.want(name, Wanted::Deleted, false, at_ms)
    }
}

impl Vm {
    /// Whether a disk that the VM creates becomes a volume. Its data would otherwise go when the VM is replaced.
    pub fn outlives_it(&self, disk: &blixard_api::model::DiskSpec) -> bool {
        self.guest
            .settings
            .mounts
            .values()
            .any(|it| *it == disk.name)
            && disk.from.is_none()
            && self.guest.deployment.is_none()
    }

    /// The disks that the VM has run with, or has created.
    pub fn existing_disks(&self) -> impl Iterator<Item = &Name> {
        self.spec
            .disks
            .iter()
            .map(|it| &it.name)
            .filter(|it| self.made.contains(it) || self.created.contains(it))
    }

    /// The VM without the disks that `is_kept` rejects.
    pub fn with_disks(&self, is_kept: impl Fn(&Name) -> bool) -> Box<Self> {
        let mut vm = Box::new(self.clone());
        vm.spec.disks.retain(|it| is_kept(&it.name));
        vm.guest.settings.mounts.retain(|_, it| is_kept(it));
        vm
    }

    /// Why its disks may be from different instants, so that it must not run or be backed up.
    pub fn unfinished_rollback(&self) -> Option<String> {
        let (name, snapshot) = (&self.spec.name, &self.guest.rollback.as_ref()?.0);
        Some(format!(
            "its rollback is unfinished; wait while Blixard retries it, or run `blixard vm snapshot restore {name} {snapshot}` again"
        ))
    }

    /// The disks that outlive the VM.
    pub fn kept_disks(&self) -> impl Iterator<Item = &Name> {
        let disks = self.spec.disks.iter().map(|it| &it.name);
        disks.filter(|it| !self.created.contains(it))
    }
}
