//! Capacity grants: how many instances of a function each node may run. Pure.
//!
//! A node starts, pauses and stops instances within its grant without asking the cluster.

use std::collections::BTreeMap;

use blixard_api::function::Version;
use blixard_api::model::{Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::nodes::devices::count;
use crate::{Function, Refused, State, includes};

/// An instance reserves this fraction of its memory, because it shares most pages with its snapshot.
const MEMORY_OVERCOMMIT: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GrantChange {
    Advertise {
        node: NodeId,
        host: FunctionHost,
    },
    /// Changes a grant, unless it has changed since the proposer saw it. `version` is the one that needs the capacity.
    Set {
        name: Name,
        node: NodeId,
        version: u32,
        from: u32,
        to: u32,
    },
}

/// What a node offers to functions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FunctionHost {
    pub platform: String,
    /// A second platform, which the node runs but does not deploy to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_platform: Option<String>,
    pub devices: BTreeMap<Name, u32>,
}

/// A node's offer, and the sums of its grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub offer: FunctionHost,
    pub cpus: u32,
    memory_mb: u64,
    pub(crate) devices: BTreeMap<Name, u32>,
}

impl Function {
    pub fn grant(&self, node: NodeId) -> u32 {
        self.grants.get(&node).copied().unwrap_or(0)
    }

    pub fn granted(&self) -> u32 {
        self.grants.values().sum()
    }

    /// A grant covers an instance of any version. One with a device may boot, and then shares no memory.
    fn reserved_mb(&self, schema: u32) -> u64 {
        let is_cloned = schema < 12 || self.spec.devices.is_empty();
        self.versions
            .iter()
            .map(|it| it.memory_mb)
            .max()
            .unwrap_or(0)
            / if is_cloned { MEMORY_OVERCOMMIT } else { 1 }
    }
}

impl State {
    pub fn function_memory_mb(&self, node: NodeId) -> u64 {
        self.functions.hosts.get(&node).map_or(0, |it| it.memory_mb)
    }

    /// Fails with the reason if the node must not run this version.
    pub fn may_host(
        &self,
        function: &Function,
        version: &Version,
        id: NodeId,
    ) -> Result<(), &'static str> {
        let node = self
            .nodes
            .get(&id)
            .filter(|it| !it.is_lost && it.maintenance_s.is_none())
            .ok_or("it is down")?;
        let host = self.functions.hosts.get(&id).ok_or("it is starting")?;
        if node.is_draining {
            Err("it is draining")
        } else if self.is_vacating(id) {
            Err("its data disk is full or has failed")
        } else if host.offer.platform != version.platform
            && host.offer.other_platform.as_ref() != Some(&version.platform)
        {
            Err(
                "its CPU or hypervisor differs from that of the node that built the version; once no node fits, the version is rebuilt",
            )
        } else if !includes(&node.labels, &function.spec.on) {
            Err("it lacks a label in `on`")
        } else if !node.taints.is_empty() && function.spec.on.is_empty() {
            Err("it has a taint, and `on` does not select it")
        } else {
            Ok(())
        }
    }

    /// Fails with the reason if the node cannot take one more instance.
    pub fn may_grant(
        &self,
        function: &Function,
        version: &Version,
        id: NodeId,
    ) -> Result<(), &'static str> {
        self.may_host(function, version, id)?;
        let host = &self.functions.hosts[&id];

        if self.taken(id).memory_mb + host.memory_mb + function.reserved_mb(self.schema)
            > self.nodes[&id].resources.memory_mb
        {
            Err("its memory is reserved")
        } else if function.spec.devices.iter().any(|(name, needed)| {
            self.reserved_devices(id, name) + needed
                > count(&host.offer.devices, name) + self.pci_devices(id, name)
        }) {
            Err("it has too few free devices")
        } else {
            Ok(())
        }
    }

    pub(crate) fn change_grant(&mut self, change: &GrantChange) -> Result<(), Refused> {
        match change.clone() {
            GrantChange::Advertise { node, host } => {
                self.functions.hosts.entry(node).or_default().offer = host;
            }
            GrantChange::Set {
                name,
                node,
                version,
                from,
                to,
            } => {
                let function = self.function(&name)?;
                let may_grow = function.granted() < function.spec.max_instances
                    && function
                        .version(version)
                        .is_some_and(|it| self.may_grant(function, it, node).is_ok());
                if function.grant(node) != from || to > from + u32::from(may_grow) {
                    return Err(Refused::Stale(name));
                }
                let function = self.functions.get_mut(&name)?;
                function.grants.insert(node, to);
                function.grants.retain(|_, count| *count > 0);
                function
                    .cached
                    .extend((to > from).then_some((node, version)));
            }
        }
        self.count_reservations();
        Ok(())
    }

    /// A node's instances, builds and cron deliveries end with its daemon.
    pub(crate) fn end_function_work(&mut self, node: NodeId) {
        let catalog = &mut self.functions;
        catalog.hosts.remove(&node);
        catalog.garbage.extend(
            catalog
                .builds
                .extract_if(.., |_, it| it.1 == node)
                .map(|it| it.0),
        );
        for function in catalog.all.values_mut() {
            function.grants.remove(&node);
            function.cached.retain(|id, _| self.nodes.contains_key(id));
            for tick in &mut function.ticks {
                tick.node.take_if(|it| *it == node);
            }
        }
    }

    pub(crate) fn count_reservations(&mut self) {
        for host in self.functions.hosts.values_mut() {
            (host.cpus, host.memory_mb, host.devices) = Default::default();
        }
        for function in self.functions.all.values() {
            for (node, count) in &function.grants {
                let host = self.functions.hosts.entry(*node).or_default();
                host.cpus += count * function.spec.cpus;
                host.memory_mb += u64::from(*count) * function.reserved_mb(self.schema);
                for (name, each) in &function.spec.devices {
                    *host.devices.entry(name.clone()).or_default() += count * each;
                }
            }
        }
    }
}
