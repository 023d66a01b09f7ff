//! Matches the virtual hardware that a guest has seen against what each node can provide. Pure.
//!
//! A guest's memory is valid only on its own machine type, and on a CPU with every feature that the guest found at boot.

use blixard_api::definition::Hardware;
use blixard_api::hardware::Abilities;
use blixard_api::model::NodeId;

use crate::{State, Vm};

const MACHINE_PREFIX: &str = "pc-q35-";

impl Vm {
    pub fn is_unused_fork(&self) -> bool {
        self.guest.needs_identity && self.guest.started.is_none()
    }
}

impl State {
    /// Why the node cannot continue from the VM's memory. A node that has reported nothing gets to try.
    pub fn memory_mismatch(&self, vm: &Vm, node: NodeId) -> Option<String> {
        let (has, hardware) = (
            self.health.abilities.get(&node)?,
            vm.guest.hardware.as_ref()?,
        );
        let seen = vm.guest.cpu.and_then(|it| self.health.cpus.get(it));
        seen.and_then(|it| has.lacks_cpu(it, hardware)).or_else(|| {
            let is_qemu = !vm.guest.settings.uses_runner_driver();
            let lacks = has
                .lacks_machine_type(&hardware.machine_type)
                .or(has.lacks_model(&hardware.cpu_model));
            lacks.filter(|_| is_qemu)
        })
    }

    /// A VM waits for a node that can load its memory. Only a fork that has never run has nothing of its own to lose.
    pub fn boots_without_memory(&self, vm: &Vm) -> bool {
        self.schema < 12 || self.fits_no_node(vm) && vm.is_unused_fork()
    }

    /// Such a VM is placed anyway, so that its node reports the cause.
    pub fn fits_no_node(&self, vm: &Vm) -> bool {
        vm.memory.is_some()
            && self
                .nodes
                .keys()
                .all(|it| self.memory_mismatch(vm, *it).is_some())
    }

    /// Why the node cannot provide the VM's hardware.
    pub(crate) fn hardware_obstacle(&self, vm: &Vm, node: NodeId) -> Option<String> {
        let is_running = vm.runs_at().is_some_and(|it| it.0 != node);
        if is_running || vm.memory.is_some() && !self.fits_no_node(vm) {
            return self.memory_mismatch(vm, node);
        }
        let (has, settings) = (self.health.abilities.get(&node)?, &vm.guest.settings);
        let cpu_model = settings.cpu_model.as_ref().or(self.common_model(vm));
        let lacks = cpu_model.and_then(|it| has.lacks_model(it));
        let lacks = lacks.or_else(|| has.lacks_machine_type(settings.machine_type.as_ref()?));
        lacks.filter(|_| !settings.uses_runner_driver())
    }

    /// The cluster's CPU model, if it applies. A VM with a PCI device never moves, and needs the host's address width.
    fn common_model(&self, vm: &Vm) -> Option<&String> {
        let settings = &vm.guest.settings;
        let stays = self.schema >= 13 && !settings.devices.is_empty();
        let model = self.health.settings.cpu_model.as_ref();
        model.filter(|_| !stays && !settings.uses_runner_driver())
    }

    /// The hardware with which a node continues from the VM's memory.
    pub fn continued_hardware(&self, vm: &Vm, node: NodeId) -> Option<Hardware> {
        let mut hardware = vm.guest.hardware.clone()?;
        let seen = vm.guest.cpu.and_then(|it| self.health.cpus.get(it));
        if let Some((has, seen)) = self.health.abilities.get(&node).zip(seen) {
            hardware.cpu_model = has.model_as_seen(seen, &hardware.cpu_model);
        }
        Some(hardware)
    }

    /// The hardware for a VM that is about to boot. `default` is that of its node.
    pub fn boot_hardware(&self, vm: &Vm, default: Hardware) -> Hardware {
        let settings = &vm.guest.settings;
        let baseline = self.common_model(vm).cloned();
        let machine_type = settings
            .machine_type
            .clone()
            .or_else(|| self.machine_type_instead_of(&default.machine_type));
        Hardware {
            machine_type: machine_type.unwrap_or(default.machine_type),
            cpu_model: settings
                .cpu_model
                .clone()
                .or(baseline)
                .unwrap_or(default.cpu_model),
            firmware: settings.firmware.unwrap_or_default(),
            ..default
        }
    }

    /// Once a node's QEMU has deprecated `usual`: the newest machine type that every node has.
    fn machine_type_instead_of(&self, usual: &str) -> Option<String> {
        let nodes: Option<Vec<&Abilities>> = self
            .nodes
            .keys()
            .map(|it| self.health.abilities.get(it))
            .collect();
        let nodes = nodes?;
        let is_current = |it: &&Abilities| {
            it.machine_types.contains(usual) && !it.deprecated_machine_types.contains(usual)
        };
        let common = nodes
            .first()?
            .machine_types
            .iter()
            .filter(|name| nodes.iter().all(|it| it.machine_types.contains(*name)));
        let versions = common.filter_map(|name| {
            let (major, minor) = name.strip_prefix(MACHINE_PREFIX)?.split_once('.')?;
            Some((major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?, name))
        });
        versions
            .max()
            .filter(|_| !nodes.iter().all(is_current))
            .map(|it| it.2.clone())
    }

    /// Why a hypervisor upgrade may keep this suspended VM from resuming.
    pub fn upgrade_risk(&self, vm: &Vm) -> Option<String> {
        let hardware = vm.guest.hardware.as_ref().filter(|_| vm.memory.is_some())?;
        if vm.guest.settings.uses_runner_driver() {
            return Some(format!(
                "another version of {} may not load its memory",
                vm.guest.settings.vmm()
            ));
        }
        let mut nodes = self.health.abilities.values();
        nodes
            .any(|it| it.deprecated_machine_types.contains(&hardware.machine_type))
            .then(|| {
                format!(
                    "a later QEMU drops its machine type {}",
                    hardware.machine_type
                )
            })
    }

    /// If the nodes' CPUs differ: the named models that all of them provide.
    pub fn baseline_models(&self) -> Option<Vec<&str>> {
        let mut nodes = self.health.abilities.values();
        let first = nodes.next()?;
        let common = first.cpu_models.iter().filter(|name| {
            !Abilities::is_pass_through(name)
                && !name.contains("-v")
                && nodes.clone().all(|it| it.cpu_models.contains(*name))
        });
        let common = common.map(String::as_str).collect();
        nodes.any(|it| it.cpu != first.cpu).then_some(common)
    }

    /// Whether a boot on this node needs no new record.
    pub fn has_booted_on_cpu_of(&self, vm: &Vm, node: NodeId) -> bool {
        vm.guest.cpu == self.cpu_of(node)
    }

    pub(crate) fn describe_node(&mut self, node: NodeId, abilities: &Abilities) {
        if !self.health.cpus.contains(&abilities.cpu) {
            self.health.cpus.push(abilities.cpu.clone());
        }
        self.health.abilities.insert(node, abilities.clone());
    }

    /// The index of the node's CPU in the list of all that the cluster has had.
    pub(crate) fn cpu_of(&self, node: NodeId) -> Option<usize> {
        let cpu = &self.health.abilities.get(&node)?.cpu;
        self.health.cpus.iter().position(|it| it == cpu)
    }
}
