//! Indexes derived from the nodes and VMs, so that decisions need no full scan. They are never persisted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU16;

use blixard_api::model::{Name, NodeId, Port, Resources, VmSpec};

use super::{Node, Vm};

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Index {
    /// The VMs that are placed on each node or are migrating to it.
    pub(super) on: BTreeMap<NodeId, BTreeSet<Name>>,
    pub(super) taken: BTreeMap<NodeId, Resources>,
    /// Nodes by unreserved memory, in ascending order.
    pub(super) room: BTreeSet<(u64, Reverse<NodeId>)>,
    /// Nodes that are lost or draining.
    pub(super) left: BTreeSet<NodeId>,
    /// The VM that each disk is attached to.
    pub(super) disks: BTreeMap<Name, Name>,
    pub(super) ports: BTreeMap<NonZeroU16, Name>,
    /// Each with its VM and the guest's port.
    pub(super) udp_ports: BTreeMap<NonZeroU16, (Name, NonZeroU16)>,
    /// A hash of all TCP port forwards and their targets.
    pub(super) ports_digest: u64,
    pub(super) labels: BTreeMap<(Name, Name), BTreeSet<Name>>,
    /// VMs that need a node.
    pub(super) waiting: BTreeSet<Name>,
    pub(super) moving: BTreeSet<Name>,
    pub(super) failing_over: BTreeSet<Name>,
    /// By ID.
    pub(super) sandboxes: BTreeMap<String, Name>,
    /// By name.
    pub(super) templates: BTreeMap<String, BTreeSet<Name>>,
    pub(super) expiries: BTreeSet<(u64, Name)>,
}

type Nodes = BTreeMap<NodeId, Node>;

impl Index {
    pub(super) fn of(nodes: &Nodes, vms: &BTreeMap<Name, Vm>) -> Self {
        let mut index = Self::default();
        for node in nodes.keys() {
            index.enter_node(nodes, *node);
        }
        for vm in vms.values() {
            index.enter(nodes, vm);
        }
        index
    }

    /// Removes a VM before it changes. Call [`Index::enter`] afterwards.
    pub(super) fn leave(&mut self, nodes: &Nodes, vm: &Vm) {
        let name = &vm.spec.name;
        for node in places(vm) {
            self.leave_node(nodes, node);
            if let Some(here) = self.on.get_mut(&node) {
                here.remove(name);
                let taken = self.taken.entry(node).or_default();
                taken.cpus -= vm.spec.cpus;
                taken.memory_mb -= vm.spec.memory_mb;
                if here.is_empty() {
                    self.on.remove(&node);
                    self.taken.remove(&node);
                }
            }
            self.enter_node(nodes, node);
        }
        self.waiting.remove(name);
        self.moving.remove(name);
        self.failing_over.remove(name);
        if vm.sandbox().is_some() {
            self.sandboxes.remove(name.local());
        }
        if let Some(template) = vm.template() {
            remove_from(&mut self.templates, &template.name, name);
        }
        if let Some(at_ms) = vm.expires_ms() {
            self.expiries.remove(&(at_ms, name.clone()));
        }
        let VmSpec {
            disks,
            ports,
            labels,
            ..
        } = &vm.spec;
        for disk in disks {
            self.disks.remove(&disk.name);
        }
        for port in ports {
            self.ports.remove(&port.listen);
            self.ports_digest ^= digest(name, *port);
        }
        for port in &vm.guest.settings.udp_ports {
            self.udp_ports.remove(&port.listen);
        }
        for (key, value) in labels {
            remove_from(&mut self.labels, &(key.clone(), value.clone()), name);
        }
    }

    pub(super) fn enter(&mut self, nodes: &Nodes, vm: &Vm) {
        let name = &vm.spec.name;
        for node in places(vm) {
            self.leave_node(nodes, node);
            self.on.entry(node).or_default().insert(name.clone());
            let taken = self.taken.entry(node).or_default();
            // The limits on specs and node capacity keep both sums from overflowing.
            taken.cpus += vm.spec.cpus;
            taken.memory_mb += vm.spec.memory_mb;
            self.enter_node(nodes, node);
        }
        self.sandboxes.extend(
            vm.sandbox()
                .map(|_| (name.local().to_owned(), name.clone())),
        );
        self.expiries
            .extend(vm.expires_ms().map(|it| (it, name.clone())));
        if let Some(template) = vm.template() {
            self.templates
                .entry(template.name.clone())
                .or_default()
                .insert(name.clone());
        }
        if vm.needs_a_node() {
            self.waiting.insert(name.clone());
        }
        if vm.moving.is_some() {
            self.moving.insert(name.clone());
        }
        if vm.guest.takeover.is_some() {
            self.failing_over.insert(name.clone());
        }
        for disk in &vm.spec.disks {
            self.disks.insert(disk.name.clone(), name.clone());
        }
        for port in &vm.spec.ports {
            self.ports.insert(port.listen, name.clone());
            self.ports_digest ^= digest(name, *port);
        }
        for port in &vm.guest.settings.udp_ports {
            self.udp_ports.insert(port.listen, (name.clone(), port.to));
        }
        for (key, value) in &vm.spec.labels {
            let known = self.labels.entry((key.clone(), value.clone()));
            known.or_default().insert(name.clone());
        }
    }

    /// Removes a node before it changes. Call [`Index::enter_node`] afterwards.
    pub(super) fn leave_node(&mut self, nodes: &Nodes, node: NodeId) {
        if let Some(room) = self.room_of(nodes, node) {
            self.room.remove(&room);
        }
        self.left.remove(&node);
    }

    pub(super) fn enter_node(&mut self, nodes: &Nodes, node: NodeId) {
        self.room.extend(self.room_of(nodes, node));
        if nodes
            .get(&node)
            .is_some_and(|it| it.is_lost || it.is_draining)
        {
            self.left.insert(node);
        }
    }

    fn room_of(&self, nodes: &Nodes, node: NodeId) -> Option<(u64, Reverse<NodeId>)> {
        let has = nodes.get(&node)?.resources.memory_mb;
        let taken = self.taken.get(&node).map_or(0, |it| it.memory_mb);
        Some((has.saturating_sub(taken), Reverse(node)))
    }
}

fn remove_from<K: Ord>(groups: &mut BTreeMap<K, BTreeSet<Name>>, key: &K, name: &Name) {
    if groups
        .get_mut(key)
        .is_some_and(|it| it.remove(name) && it.is_empty())
    {
        groups.remove(key);
    }
}

fn digest(vm: &Name, port: Port) -> u64 {
    let mut hasher = DefaultHasher::new();
    (vm.as_str(), port.listen, port.to).hash(&mut hasher);
    hasher.finish()
}

/// The VM's node, and its target during a migration.
fn places(vm: &Vm) -> impl Iterator<Item = NodeId> {
    let here = vm.placement.map(|it| it.node);
    let there = vm
        .moving
        .map(|it| it.to.node)
        .filter(|it| here != Some(*it));
    here.into_iter().chain(there)
}
