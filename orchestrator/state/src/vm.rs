//! Creates, changes, places and removes VMs. [`lifecycle`] decides their phases.

pub(crate) mod checkpoints;
pub(crate) mod disks;
pub(crate) mod failover;
pub(crate) mod guest;
pub(crate) mod hardware;
mod lifecycle;
pub(crate) mod live;
pub(crate) mod migration;
mod root;
pub(crate) mod sandboxes;

use std::time::Duration;

use blixard_api::definition::{Health, VmDefinition};
use blixard_api::model::{Generation, Name, NodeId, Rest, STOP_WAIT_S, VmSpec};

use super::{
    DELETED_MAX, Found, Memory, NOTE_CHARS_MAX, Phase, Placement, Refused, ResourceError, State,
    Vm, Wanted,
};
use crate::scheduler;
use crate::tenancy::quotas::Demand;
pub(crate) use lifecycle::VmEvent;

impl State {
    pub(super) fn create(&mut self, definition: &VmDefinition, at_ms: u64) -> Result<(), Refused> {
        self.may_create(definition)?;
        self.check_unreserved(&definition.spec)?;
        let spec = &definition.spec;
        let mut vm = Vm::new(spec.clone(), self.revision);
        vm.images = self.resolve_images(spec);
        vm.guest.created_ms = if self.schema >= 12 { at_ms } else { 0 };
        self.inherit_classes(spec);
        self.vms.insert(spec.name.clone(), vm);
        self.record_disks(spec);
        self.configure_guest(&spec.name, &definition.settings);
        self.event(&spec.name, at_ms, "created".to_owned());
        Ok(())
    }

    /// Checks that the VM's name, disks and ports are free, and that it fits its quota.
    pub fn may_create(&self, definition: &VmDefinition) -> Result<(), Refused> {
        let spec = &definition.spec;
        if self.vms.contains_key(&spec.name) {
            return Err(Refused::Exists(spec.name.clone()));
        }
        if self.schema >= 11 && self.vms.len() >= super::VMS_MAX {
            return Err(ResourceError::ClusterFull(super::VMS_MAX).into());
        }
        self.check_shared(definition)
    }

    pub(super) fn change_spec(
        &mut self,
        definition: &VmDefinition,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let VmDefinition { spec, settings } = definition;
        self.check_shared(definition)?;
        self.check_unreserved(spec)?;
        let (is_live, replaces_root) = (
            self.changes_live_to(definition),
            self.replaced_image(spec).is_some(),
        );
        let vm = self.vm(&spec.name)?;
        if vm.spec == *spec && vm.guest.settings == **settings {
            return Ok(());
        }
        if vm.template().is_some() {
            return Err(ResourceError::Template(spec.name.clone()).into());
        }
        if is_live {
            let what = match vm.spec == *spec && vm.guest.settings.egress != settings.egress {
                true => "egress policy changed",
                false => "changed",
            };
            (vm.spec, vm.guest.settings) = (spec.clone(), (**settings).clone());
            self.event(&spec.name, at_ms, what.to_owned());
            return Ok(());
        }
        if vm.placement.is_some() || vm.must_fence {
            return Err(Refused::Runs(spec.name.clone()));
        }
        if vm.memory.is_some() && (vm.guest.settings != **settings || replaces_root) {
            return Err(Refused::Suspended(spec.name.clone()));
        }
        let what = self.become_spec(&spec.name, definition.clone())?;
        self.event(&spec.name, at_ms, what.to_owned());
        Ok(())
    }

    /// Whether a VM that runs or is suspended can take this definition without a reboot.
    pub fn changes_live_to(&self, definition: &VmDefinition) -> bool {
        self.vms.get(&definition.spec.name).is_some_and(|vm| {
            let (old, mut spec) = (&vm.guest.settings, definition.spec.clone());
            if self.schema >= 12 && (vm.placement.is_some() || vm.memory.is_some()) {
                (spec.labels, spec.ports, spec.idle) =
                    (vm.spec.labels.clone(), vm.spec.ports.clone(), vm.spec.idle);
            } else if (&old.udp_ports, &old.listen_on)
                != (
                    &definition.settings.udp_ports,
                    &definition.settings.listen_on,
                )
            {
                return false;
            }
            vm.next.is_none() && vm.spec == spec && old.boots_like(&definition.settings)
        })
    }

    /// Gives a VM the definition that it would have after a reboot. Only for a private copy of the state.
    pub fn redefine_for_dry_run(&mut self, definition: VmDefinition) -> Result<(), Refused> {
        let name = definition.spec.name.clone();
        self.reindexing(&name, |state| {
            state.check_shared(&definition)?;
            state.become_spec(&name, definition).map(drop)
        })
    }

    /// Whether the VM would resume from saved memory that is incompatible with `spec`.
    pub fn outgrows_memory(&self, spec: &VmSpec) -> bool {
        let is_to_go_on = |vm: &&Vm| {
            vm.memory.is_some() && !matches!(vm.wanted, Wanted::Stopped | Wanted::Deleted)
        };
        let vm = self.vms.get(&spec.name).filter(is_to_go_on);
        vm.is_some_and(|vm| !vm.spec.boots_like(spec))
    }

    /// Applies a definition and returns the event text. A changed disk list discards the saved memory: a guest identifies
    /// disks by position, so it would write one disk's cached data to another and corrupt both.
    pub(super) fn become_spec(
        &mut self,
        name: &Name,
        definition: VmDefinition,
    ) -> Result<&'static str, Refused> {
        let VmDefinition { spec, settings } = definition;
        self.replace_root(&spec)?;
        self.configure_guest(name, &settings);
        self.keep_as_volumes(name, |_, disk| {
            !spec.disks.iter().any(|it| it.name == *disk)
        });
        let (looks, starts_afresh) = (self.schema >= 3, self.schema >= 6);
        let images = self.resolve_images(&spec);
        self.inherit_classes(&spec);
        let vm = self.vm(name)?;
        // A disk that is removed and added again before the next start keeps its version.
        vm.images.retain(|disk, _| vm.made.contains(disk));
        vm.images.extend(images);
        if starts_afresh {
            // The change may fix whatever kept the VM from starting.
            vm.unfit.clear();
            (vm.why, vm.evicted) = (None, None);
            // A disk that is removed and added again may be another export by then.
            vm.created
                .retain(|disk| spec.disks.iter().any(|it| it.name == *disk));
        }
        let disks =
            |spec: &VmSpec| -> Vec<Name> { spec.disks.iter().map(|it| it.name.clone()).collect() };
        let are_others = looks && disks(&vm.spec) != disks(&spec);
        let discarded = vm.memory.take_if(|_| are_others);
        for old in std::mem::replace(&mut vm.spec, spec.clone()).disks {
            if spec.disks.iter().all(|it| it.name != old.name) {
                self.ledger.disks.remove(&old.name);
            }
        }
        self.record_disks(&spec);
        Ok(match discarded {
            Some(_) => {
                "disks changed or reordered: the saved memory is discarded, so the VM will reboot"
            }
            None => "changed",
        })
    }

    /// Checks quotas and references. A disk has one writer, so it belongs to one VM, as does a port.
    pub(super) fn check_shared(&self, definition: &VmDefinition) -> Result<(), Refused> {
        self.check_quota(
            &self.home(super::Kind::Vm, &definition.spec.name),
            &[Demand::Vm(&definition.spec)],
        )?;
        self.check_port_share(definition)?;
        self.check_references(definition)
    }

    pub(super) fn check_references(&self, definition: &VmDefinition) -> Result<(), Refused> {
        let spec = &definition.spec;
        self.check_network(definition)?;
        self.check_storage(definition)?;
        // QEMU connects to Ceph as the same user as for its guest.
        let is_rbd = |name| {
            self.ceph
                .volumes
                .get(name)
                .is_some_and(|it| it.backing.class == blixard_api::storage::Class::Rbd)
        };
        if definition.settings.egress.is_some()
            && definition.settings.network.is_none()
            && spec.disks.iter().any(|it| is_rbd(&it.name))
        {
            return Err(ResourceError::EgressWithRbd(spec.name.clone()).into());
        }
        // The VM does not conflict with itself, because the index omits it during a change.
        for disk in &spec.disks {
            if let Some(image) = disk.image() {
                self.find_image(&image)?;
            }
            if let Some(vm) = self.index.disks.get(&disk.name) {
                return Err(Refused::DiskTaken {
                    disk: disk.name.clone(),
                    vm: vm.clone(),
                });
            }
        }
        for port in &spec.ports {
            self.check_port(port.listen, (super::Kind::Vm, &spec.name), |_, _| false)?;
        }
        for port in definition.settings.udp_ports.iter().map(|it| it.listen) {
            if let Some((vm, _)) = self.index.udp_ports.get(&port) {
                return Err(self.port_conflict(
                    port,
                    (super::Kind::Vm, &spec.name),
                    (super::Kind::Vm, vm),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn want(
        &mut self,
        name: &Name,
        wanted: Wanted,
        at_once: bool,
        at_ms: u64,
    ) -> Result<(), Refused> {
        if let Some(vm) = self
            .vms
            .get(name)
            .filter(|it| wanted == Wanted::Suspended && it.wanted != wanted)
        {
            self.check_quota(
                &self.home(super::Kind::Vm, name),
                &[Demand::SavedMemory(name, vm.spec.memory_mb)],
            )?;
        }
        let forgets_at_once = self.schema >= 3;

        let schema = self.schema;
        let vm = self.vm(name)?;
        if vm.wanted == Wanted::Deleted && wanted != Wanted::Deleted {
            return Err(Refused::Deleted(name.clone()));
        }
        // These apply even if the VM is already stopping.
        vm.restarts = false;
        vm.next = None;
        vm.guest.next_settings = None;
        (vm.at_once, vm.guest.woken_ms) = (at_once, None);
        if forgets_at_once {
            // The user may have fixed those nodes before retrying.
            vm.unfit.clear();
        }
        if vm.wanted == wanted {
            vm.handle(VmEvent::Requested(wanted), schema);
            return Ok(());
        }
        // A resume that has not used the saved memory yet can be cancelled.
        if wanted == Wanted::Suspended
            && vm.phase != Phase::Running
            && !(schema >= 12 && vm.wanted == Wanted::Running && vm.memory.is_some())
        {
            return Err(Refused::NotRunning(name.clone()));
        }
        vm.update_expiry(wanted, schema, at_ms)?;
        vm.why = None;
        vm.unfit.clear();
        vm.moving = None;
        if wanted == Wanted::Running {
            vm.placement.take_if(|it| it.to_let_go);
        }
        vm.handle(VmEvent::Requested(wanted), schema);
        let what = match wanted {
            Wanted::Running => "start requested",
            Wanted::Stopped => "stop requested",
            Wanted::Asleep => "sleep requested",
            Wanted::Suspended => "suspend requested",
            Wanted::Deleted => "deletion requested",
        };
        self.event(name, at_ms, what.to_owned());
        Ok(())
    }

    /// Records the stop and the start together, so that the restart completes even if the client disconnects.
    pub(super) fn restart(
        &mut self,
        name: &Name,
        at_once: bool,
        next: Option<&VmDefinition>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        if let Some(next) = next {
            self.check_shared(next)?;
            self.check_unreserved(&next.spec)?;
        }
        let reboots_suspended = self.schema >= 6;
        let vm = self.vm(name)?;
        let has_memory = reboots_suspended && vm.memory.is_some();
        if has_memory && !at_once && matches!(vm.wanted, Wanted::Running | Wanted::Suspended) {
            return Err(Refused::Suspended(name.clone()));
        }
        let is_there = vm.placement.is_some() || vm.must_fence || has_memory;
        vm.evicted.take_if(|_| !is_there);
        let wanted = match is_there {
            true => Wanted::Stopped,
            false => Wanted::Running,
        };
        self.want(name, wanted, at_once && is_there, at_ms)?;
        let vm = self.vm(name)?;
        vm.restarts = is_there;
        vm.next = next.map(|it| Box::new(it.spec.clone()));
        vm.guest.next_settings = next
            .map(|it| it.settings.clone())
            .filter(|it| !it.is_default());
        if !is_there {
            self.become_next(name, at_ms)?;
        }
        Ok(())
    }

    /// Completes a pending restart, once the VM has stopped and left its node.
    pub(super) fn run_again(&mut self, name: &Name, at_ms: u64) -> Result<(), Refused> {
        let schema = self.schema;
        let vm = self.vm(name)?;
        let is_stopping = vm.placement.is_some() || schema >= 6 && vm.needs_a_node();
        if is_stopping || !std::mem::take(&mut vm.restarts) {
            return Ok(());
        }
        vm.evicted = None;
        vm.at_once = false;
        vm.handle(VmEvent::Restarted, schema);
        self.become_next(name, at_ms)
    }

    fn become_next(&mut self, name: &Name, at_ms: u64) -> Result<(), Refused> {
        let Some(next) = self.vm(name)?.next.take() else {
            return Ok(());
        };
        let next = VmDefinition {
            spec: *next,
            settings: self
                .vm(name)?
                .guest
                .next_settings
                .take()
                .unwrap_or_default(),
        };
        // Another VM may have taken a port or a disk in the meantime.
        let what = match self.check_shared(&next) {
            Ok(()) => self.become_spec(name, next)?.to_owned(),
            Err(why) => format!("change rejected: {why}"),
        };
        self.event(name, at_ms, what);
        Ok(())
    }

    pub(super) fn note(
        &mut self,
        name: &Name,
        generation: Generation,
        what: &str,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = self.vms.get(name);
        let is_there =
            vm.is_some_and(|vm| vm.placement.is_some_and(|it| it.generation == generation));
        if !is_there {
            return Err(Refused::Stale(name.clone()));
        }
        let what = what.chars().take(NOTE_CHARS_MAX).collect();
        self.event_verbatim(name, at_ms, what);
        Ok(())
    }

    pub(super) fn rest(
        &mut self,
        name: &Name,
        generation: Generation,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let stale = || Refused::Stale(name.clone());
        let vm = self.vms.get(name).ok_or_else(stale)?;
        let is_there = vm.placement.is_some_and(|it| it.generation == generation);
        let runs = vm.phase == Phase::Running && vm.wanted == Wanted::Running;
        let is_left_alone = runs && vm.moving.is_none();
        let idle = vm.spec.idle.filter(|_| is_there && is_left_alone);
        let wanted = match idle.ok_or_else(stale)?.then {
            Rest::Suspend => Wanted::Suspended,
            Rest::Sleep => Wanted::Asleep,
        };
        self.event(name, at_ms, "idle timeout reached".to_owned());
        self.want(name, wanted, false, at_ms)
    }

    pub(super) fn wake(&mut self, name: &Name, at_ms: u64) -> Result<(), Refused> {
        match self.vms.get(name).map(|vm| vm.wanted) {
            Some(Wanted::Running) => Ok(()),
            Some(Wanted::Asleep | Wanted::Suspended) => {
                self.want(name, Wanted::Running, false, at_ms)?;
                let (can_hold, vm) = (self.schema >= 11, self.vm(name)?);
                // A cancelled suspend leaves the VM as ready as it was.
                let is_ready = vm.placement.is_some()
                    && vm.guest.health == Health::Ready
                    && vm.memory.is_none()
                    && vm.spec.idle.is_some_and(|it| it.then == Rest::Suspend);
                vm.guest.woken_ms =
                    (can_hold && vm.guest.settings.health.is_some() && !is_ready).then_some(at_ms);
                Ok(())
            }
            _ => Err(Refused::Stale(name.clone())),
        }
    }

    pub(super) fn keep(
        &mut self,
        name: &Name,
        generation: Generation,
        memory: &Memory,
    ) -> Result<(), Refused> {
        // A start or stop request may have cancelled the suspend. The VM then continues on its node.
        let may_be_other = self.schema < 5;
        let vm = self.vm(name)?;
        let is_there = vm.placement.is_some_and(|it| it.generation == generation);
        if !is_there || vm.wanted != Wanted::Suspended && !may_be_other {
            return Err(Refused::Stale(name.clone()));
        }
        vm.memory = Some(memory.clone());
        Ok(())
    }

    /// Consumes the saved memory for a restore. A retry or a restarted daemon boots the VM, because its disks may have changed.
    pub(super) fn recall(&mut self, name: &Name, generation: Generation) -> Result<(), Refused> {
        let may_map = self.schema >= 11;
        let vm = self.vm(name)?;
        let is_there = vm.placement.is_some_and(|it| it.generation == generation);
        match vm.memory.take_if(|_| is_there) {
            Some(_) => {
                vm.guest.has_memory_volume = may_map;
                Ok(())
            }
            None => Err(Refused::Stale(name.clone())),
        }
    }

    /// The generation of a new placement. The counter starts at the current time: disks reject generations below the
    /// highest that they have seen, and that one may come from an earlier cluster whose state was lost.
    pub(super) fn next_generation(&mut self, at_ms: u64) -> Generation {
        if self.schema >= 4 && self.generation == Generation(0) {
            self.generation.0 = at_ms;
        }
        self.generation.0 += 1;
        self.generation
    }

    /// Revalidates and applies a scheduler decision, because two decisions may have counted on the same capacity.
    pub(super) fn place(
        &mut self,
        name: &Name,
        node: NodeId,
        reason: Option<&str>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        self.place_as(name, (node, None), reason, at_ms)
    }

    /// Like [`Self::place`], with a generation that was reserved for a new VM.
    fn place_as(
        &mut self,
        name: &Name,
        (node, reserved): (NodeId, Option<Generation>),
        reason: Option<&str>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let on = self.nodes.get(&node).ok_or(Refused::NoNode(node))?;
        let on = on.name.clone();
        let vm = self.vms.get(name);
        let vm = vm.ok_or_else(|| Refused::NoVm(name.clone()))?;
        if !vm.needs_a_node() || scheduler::why_not(self, vm, node).is_some() {
            return Err(Refused::Stale(name.clone()));
        }
        // No other node has touched the disks, so the old instance may continue under its old generation.
        let reclaimed = vm.evicted.filter(|it| it.node == node);
        let generation = reclaimed
            .map(|it| it.generation)
            .or(reserved)
            .unwrap_or_else(|| self.next_generation(at_ms));
        let schema = self.schema;
        let vm = self.vm(name)?;
        vm.choose_devices(generation, schema);
        // The old node can still take the VM back, until the takeover begins.
        vm.evicted.take_if(|_| vm.guest.takeover.is_none());
        vm.lost_ms.take_if(|_| reclaimed.is_some());
        vm.guest.health = Health::Starting;
        vm.guest.earlier_nodes.clear();
        if reclaimed.is_none() && vm.memory.is_none() && vm.wanted == Wanted::Running {
            (vm.guest.workload, vm.guest.mount_error) = (None, None);
        }
        vm.placement = Some(Placement {
            node,
            generation,
            to_let_go: reclaimed.is_none() && vm.wanted != Wanted::Running,
        });
        vm.handle(VmEvent::Placed, schema);
        vm.guest.placement_reason = reason.map(Into::into);
        self.event(name, at_ms, format!("placed on {on}"));
        Ok(())
    }

    pub(super) fn evict(&mut self, name: &Name, node: NodeId, at_ms: u64) -> Result<(), Refused> {
        let is_lost = self.nodes.get(&node).is_none_or(|it| it.is_lost);
        let (keeps_time, schema) = (self.schema >= 2, self.schema);
        let (has_store_witness, keeps_writes) = (self.schema >= 6, self.schema >= 10);
        let vm = self.vm(name)?;
        // The node is reachable again, or the VM has already left it.
        if !is_lost || vm.placement.is_none_or(|it| it.node != node) {
            return Err(Refused::Stale(name.clone()));
        }
        if keeps_writes {
            return self.evacuate(name, super::Cause::NodeLost, at_ms);
        }
        if has_store_witness {
            vm.evicted = vm.placement.filter(|it| !it.to_let_go);
            vm.must_fence |= vm.evicted.is_some() && !vm.made.is_empty();
        }
        vm.placement = None;
        vm.moving = None;
        vm.lost_ms = vm.lost_ms.or(keeps_time.then_some(at_ms));
        vm.handle(VmEvent::Evicted, schema);
        let mut classes = self.vms[name].spec.disks.iter().map(|it| {
            self.ceph
                .volumes
                .get(&it.name)
                .map(|it| it.backing.class)
                .or(self.vms[name].guest.settings.storage_class)
        });
        let what = match classes
            .any(|it| it.unwrap_or_default() != blixard_api::storage::Class::Glidefs)
        {
            true => "evicted from its lost node",
            false => "evicted from its lost node: its disks continue from their last publish",
        };
        self.event(name, at_ms, what.to_owned());
        self.run_again(name, at_ms)
    }

    /// Removes a VM, and leaves a tombstone for nodes that still hold its files.
    pub(super) fn remove_vm(&mut self, name: &Name) {
        self.release_address(name);
        self.keep_as_volumes(name, |vm, disk| !vm.created.contains(disk));
        self.forget_replica(name);
        self.checkpoints.remove(name);
        self.archive.forget_snapshots_of(name);
        if let Some(vm) = self.vms.remove(name) {
            self.forget_vm_exports(&vm);
            for disk in &vm.spec.disks {
                self.ledger.disks.remove(&disk.name);
            }
        }
        self.forget_deleted_classes();
        if self.schema >= 5 {
            // At least the generation of every node that runs it or expects it.
            self.deleted.insert(name.clone(), self.generation);
        }
        if self.deleted.len() > DELETED_MAX {
            let oldest = self.deleted.iter().min_by_key(|(_, last)| **last);
            let oldest = oldest.map(|(name, _)| name.clone());
            self.deleted.retain(|name, _| Some(name) != oldest.as_ref());
        }
    }

    pub(super) fn report(
        &mut self,
        name: &Name,
        generation: Generation,
        found: &Found,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let (ends_moves, schema) = (self.schema >= 3, self.schema);
        let vm = self.vm(name)?;
        // Reject duplicate reports and those from an earlier placement.
        let current = vm.placement.filter(|it| it.generation == generation);
        let placement = current.ok_or_else(|| Refused::Stale(name.clone()))?;
        if !matches!(
            found,
            Found::Failed { .. } | Found::Unfit { .. } | Found::Died
        ) {
            vm.guest
                .arrival
                .take_if(|it| *it == crate::Arrival::Pending);
        }
        let (phase, why) = match found {
            Found::Running => (Phase::Running, None),
            Found::Stopping => (Phase::Stopping, None),
            Found::Unfit { why } => {
                vm.placement = None;
                // Cancel the migration. If placed on its target, the VM would wait there for memory that nobody sends.
                vm.moving.take_if(|_| ends_moves);
                vm.unfit.insert(placement.node, why.clone());
                (Phase::Waiting, Some(why.clone()))
            }
            Found::Died => {
                vm.guest.health = Health::Starting;
                (Phase::Starting, None)
            }
            Found::Failed { why } => (Phase::Failed, Some(why.clone())),
            Found::PoweredOff | Found::Stopped => (Phase::Stopped, None),
            Found::Asleep => (Phase::Asleep, None),
            Found::Suspended => (Phase::Suspended, None),
            Found::Gone => {
                self.remove_vm(name);
                self.event(name, at_ms, found.event().to_owned());
                return Ok(());
            }
        };

        if matches!(
            found,
            Found::Running | Found::PoweredOff | Found::Stopped | Found::Asleep
        ) {
            vm.memory = None;
        }
        if matches!(phase, Phase::Stopped | Phase::Asleep | Phase::Suspended) {
            vm.placement = None;
            vm.moving = None;
            vm.last_node = Some(placement.node);
            (vm.must_fence, vm.guest.has_memory_volume) = (false, false);
        }
        if *found == Found::Running {
            vm.record_start(generation, schema);
        }
        let event = match found {
            Found::PoweredOff => VmEvent::PoweredOff,
            _ => VmEvent::Reported(phase),
        };
        vm.handle(event, schema);
        vm.why.clone_from(&why);
        let what = found.event();
        let why = why.map_or_else(String::new, |why| format!(": {why}"));
        self.event(name, at_ms, format!("{what}{why}"));
        self.run_again(name, at_ms)
    }

    /// Borrows a VM mutably, and marks it as changed in this revision.
    pub(super) fn vm(&mut self, name: &Name) -> Result<&mut Vm, Refused> {
        let revision = self.revision;
        let vm = self.vms.get_mut(name);
        let vm = vm.ok_or_else(|| Refused::NoVm(name.clone()))?;
        vm.changed = revision;
        Ok(vm)
    }
}

impl Found {
    fn event(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopping => "shutting down",
            Self::Unfit { .. } => "cannot run on this node",
            Self::Died => "died",
            Self::Failed { .. } => "failed",
            Self::PoweredOff => "powered off by its guest",
            Self::Stopped => "stopped",
            Self::Asleep => "asleep: its disks are in the store",
            Self::Suspended => "suspended: its memory and disks are in the store",
            Self::Gone => "deleted",
        }
    }
}

impl Vm {
    /// A VM that should run and is not placed yet.
    pub fn new(spec: VmSpec, revision: u64) -> Self {
        Self {
            spec,
            wanted: Wanted::Running,
            phase: Phase::Waiting,
            why: None,
            placement: None,
            moving: None,
            last_node: None,
            made: std::collections::BTreeSet::new(),
            created: std::collections::BTreeSet::new(),
            images: std::collections::BTreeMap::new(),
            must_fence: false,
            evicted: None,
            memory: None,
            restarts: false,
            next: None,
            at_once: false,
            lost_ms: None,
            unfit: std::collections::BTreeMap::new(),
            guest: Box::default(),
            changed: revision,
        }
    }

    /// Whether the definition differs only in settings that need no reboot.
    pub fn changes_live_to(&self, definition: &VmDefinition) -> bool {
        self.next.is_none()
            && self.spec == definition.spec
            && self.guest.settings.boots_like(&definition.settings)
    }

    fn record_start(&mut self, generation: Generation, schema: u32) {
        (self.lost_ms, self.must_fence) = (None, false);
        self.made = self.spec.disks.iter().map(|it| it.name.clone()).collect();
        self.images.retain(|disk, _| self.made.contains(disk));
        if schema >= 10 {
            self.guest.started = Some(generation);
            self.guest.attached.retain(|_, it| it.0 == generation);
            // Those nodes may have recovered by the time of a drain or failover.
            self.unfit.clear();
        }
    }

    /// The grace period for the guest's shutdown.
    pub fn stop_wait(&self) -> Duration {
        match self.at_once {
            true => Duration::ZERO,
            false => Duration::from_secs(self.spec.stop_wait_s.unwrap_or(STOP_WAIT_S).into()),
        }
    }

    /// The placement on a lost node that the VM can still get back.
    pub fn reclaimable(&self) -> Option<Placement> {
        self.evicted
            .filter(|_| self.needs_a_node() || self.guest.takeover.is_some())
    }

    /// The node that has the VM's disks in its cache.
    pub fn disks_are_on(&self) -> Option<NodeId> {
        self.placement.map(|it| it.node).or(self.last_node)
    }
}
