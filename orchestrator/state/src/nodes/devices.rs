//! Counts the devices that VMs and function instances reserve on each node. Pure.
//!
//! The state knows only names and counts. The node picks the PCI addresses when a guest boots.

use std::collections::BTreeMap;

use blixard_api::model::{Name, NodeId};

use crate::{State, Vm};

type Counts = BTreeMap<Name, u32>;

impl State {
    /// Whether some node would give a guest one of these devices, instead of only counting it.
    pub fn passes_through(&self, wanted: &Counts) -> bool {
        let mut nodes = self.health.abilities.values();
        nodes.any(|it| wanted.keys().any(|name| it.devices.contains_key(name)))
    }

    pub(crate) fn pci_devices(&self, node: NodeId, name: &Name) -> u32 {
        self.health
            .abilities
            .get(&node)
            .map_or(0, |it| count(&it.devices, name))
    }

    /// Why the node could not give a VM these devices even if it were empty.
    pub(crate) fn missing_devices(&self, wanted: &Counts, node: NodeId) -> Option<String> {
        wanted.iter().find_map(|(name, wanted)| {
            let has = self.pci_devices(node, name);
            (has < *wanted).then(|| format!("it has {has} of the {wanted} `{name}` devices; list them in its [devices] table and bind them to vfio-pci"))
        })
    }

    /// Why the node cannot give the VM its devices now.
    pub(crate) fn busy_devices(&self, vm: &Vm, node: NodeId) -> Option<String> {
        vm.guest.settings.devices.iter().find_map(|(name, wanted)| {
            let own = if vm.is_on(node) { *wanted } else { 0 };
            let others = self.reserved_devices(node, name).saturating_sub(own);
            let free = self.pci_devices(node, name).saturating_sub(others);
            (free < *wanted).then(|| {
                format!("{free} of its `{name}` devices are free, and the VM needs {wanted}")
            })
        })
    }

    pub(crate) fn reserved_devices(&self, node: NodeId, name: &Name) -> u32 {
        let instances = self
            .functions
            .hosts
            .get(&node)
            .map_or(0, |it| count(&it.devices, name));
        instances
            + self
                .on(node)
                .map(|it| count(&it.guest.settings.devices, name))
                .sum::<u32>()
    }
}

pub(crate) fn count(devices: &Counts, name: &Name) -> u32 {
    devices.get(name).copied().unwrap_or(0)
}
