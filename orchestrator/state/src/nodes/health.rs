//! The conditions that nodes report, and the timeouts by which the cluster judges nodes. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::failover::{ClusterSettings, Condition, Conditions};
use blixard_api::hardware::{Abilities, Cpu};
use blixard_api::model::NodeId;
use serde::{Deserialize, Serialize};

use crate::{NOTE_CHARS_MAX, Refused, State, Vm};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthChange {
    Configure(ClusterSettings),
    Describe {
        node: NodeId,
        abilities: Box<Abilities>,
    },
    /// The newest root format that the node's GlideFS reads.
    RootFormat {
        node: NodeId,
        format: u16,
    },
    /// Replaces a node's conditions.
    Report {
        node: NodeId,
        conditions: Conditions,
    },
    /// Starts or ends the wait for a node that has been silent since a cold start or a long loss of quorum.
    Await {
        node: NodeId,
        is_awaited: bool,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    pub settings: ClusterSettings,
    /// Only nodes that have any.
    pub conditions: BTreeMap<NodeId, Conditions>,
    pub awaited: BTreeSet<NodeId>,
    pub abilities: BTreeMap<NodeId, Abilities>,
    /// Every kind of CPU that a node has had. VMs refer to them by index.
    pub cpus: Vec<Cpu>,
    /// The newest root format that each node's GlideFS reads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub root_formats: BTreeMap<NodeId, u16>,
}

impl State {
    pub fn conditions(&self, node: NodeId) -> impl Iterator<Item = Condition> {
        let conditions = self.health.conditions.get(&node).into_iter();
        conditions.flat_map(BTreeMap::keys).copied()
    }

    pub fn has_condition(&self, node: NodeId, condition: Condition) -> bool {
        self.conditions(node).any(|it| it == condition)
    }

    /// The node that does the cluster's own storage work, such as backups: the leader, unless it is broken and another is not.
    pub fn steward(&self, leader: NodeId) -> NodeId {
        let is_healthy = |id: &NodeId| {
            !self.health.conditions.contains_key(id)
                && self
                    .nodes
                    .get(id)
                    .is_some_and(|it| !it.is_lost && it.maintenance_s.is_none())
        };
        let mut candidates = std::iter::once(leader).chain(self.nodes.keys().copied());
        candidates.find(is_healthy).unwrap_or(leader)
    }

    /// Whether the node's VMs should migrate away.
    pub(crate) fn is_vacating(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|it| it.is_draining)
            || self.conditions(node).any(Condition::is_of_data_disk)
    }

    /// A condition that keeps the node from starting this VM.
    pub fn condition_against(&self, node: NodeId, vm: &Vm) -> Option<Condition> {
        self.conditions(node)
            .find(|it| it.is_of_data_disk() || self.uses_glidefs(vm))
    }

    /// The newest root format that every node reads, or 0 while a node has not said.
    pub fn common_root_format(&self) -> u16 {
        let of_node = |node| self.health.root_formats.get(node).copied().unwrap_or(0);
        self.nodes.keys().map(of_node).min().unwrap_or(0)
    }

    pub fn uses_glidefs(&self, vm: &Vm) -> bool {
        let mut disks = vm.spec.disks.iter();
        disks.any(|it| self.backing_in(vm, &it.name).class.is_glidefs())
    }

    pub(crate) fn change_health(
        &mut self,
        change: &HealthChange,
        at_ms: u64,
    ) -> Result<(), Refused> {
        match change {
            HealthChange::Configure(settings) => self.health.settings.clone_from(settings),
            HealthChange::Describe { node, abilities } => {
                self.nodes.get(node).ok_or(Refused::NoNode(*node))?;
                self.describe_node(*node, abilities);
            }
            HealthChange::RootFormat { node, format } => {
                self.nodes.get(node).ok_or(Refused::NoNode(*node))?;
                self.health.root_formats.insert(*node, *format);
            }
            HealthChange::Report { node, conditions } => {
                self.report_conditions(*node, conditions, at_ms)?;
            }
            HealthChange::Await { node, is_awaited } => {
                self.nodes.get(node).ok_or(Refused::NoNode(*node))?;
                match is_awaited {
                    true => self.health.awaited.insert(*node),
                    false => self.health.awaited.remove(node),
                };
            }
        }
        Ok(())
    }

    fn report_conditions(
        &mut self,
        node: NodeId,
        conditions: &Conditions,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let name = self
            .nodes
            .get(&node)
            .ok_or(Refused::NoNode(node))?
            .name
            .clone();
        let before = self.health.conditions.remove(&node).unwrap_or_default();
        for (condition, why) in conditions {
            let why: String = why.chars().take(NOTE_CHARS_MAX).collect();
            if !before.contains_key(condition) {
                self.event(&name, at_ms, format!("{condition}: {why}"));
            }
            let known = self.health.conditions.entry(node).or_default();
            known.insert(*condition, why);
        }
        for condition in before.keys().filter(|it| !conditions.contains_key(it)) {
            self.event(&name, at_ms, format!("recovered from: {condition}"));
            // The condition may be why these VMs could not start there.
            for vm in &self.index.waiting {
                if let Some(vm) = self.vms.get_mut(vm) {
                    vm.unfit.remove(&node);
                }
            }
        }
        self.take_back(node, at_ms);
        Ok(())
    }
}
