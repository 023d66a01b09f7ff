//! Node lifecycle: invitation, joining, maintenance, draining, loss and removal.

pub(crate) mod devices;
pub(crate) mod health;
pub(crate) mod keys;

use blixard_api::model::NodeId;

use super::{Invitation, Node, Refused, State};

/// How many removed nodes are remembered. The oldest are dropped first: their certificates have expired by then.
const GONE_MAX: usize = 10_000;

impl State {
    pub(super) fn join(&mut self, id: NodeId, mut node: Node) {
        // A restart does not end a drain.
        node.is_draining = self.nodes.get(&id).is_some_and(|it| it.is_draining);
        self.nodes.insert(id, node);
        self.overcommit_mb.remove(&id);
        self.overcommit(id);
        self.assign_node_addresses();
        self.unlock_volumes_of(id);
        self.end_function_work(id);
        let known_to_all = self.nodes.values().map(|it| it.schema).min();
        if self.schema < 11 && known_to_all >= Some(11) {
            self.migrate_owners();
        }
        self.schema = self.schema.max(known_to_all.unwrap_or_default());
    }

    /// Applies the cluster's overcommit to a node that is not in the index.
    fn overcommit(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let real_mb = node
            .resources
            .memory_mb
            .saturating_sub(self.overcommit_mb.remove(&id).unwrap_or(0));
        let more_mb =
            real_mb.saturating_mul(self.health.settings.memory_overcommit_percent.into()) / 100;
        node.resources.memory_mb = real_mb.saturating_add(more_mb);
        self.overcommit_mb
            .extend((more_mb > 0).then_some((id, more_mb)));
    }

    pub(super) fn overcommit_all(&mut self) {
        for id in Vec::from_iter(self.nodes.keys().copied()) {
            self.index.leave_node(&self.nodes, id);
            self.overcommit(id);
            self.index.enter_node(&self.nodes, id);
        }
    }

    pub(super) fn maintain(
        &mut self,
        node: NodeId,
        window_s: Option<u32>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let known = self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?;
        let name = known.name.clone();
        // The failover of its VMs may have begun.
        if known.is_lost {
            return Err(Refused::Stale(name));
        }
        known.maintenance_s = window_s;
        if let Some(seconds) = window_s {
            self.end_function_work(node);
            let what = format!(
                "blixardd stopped; the node keeps its VMs for a maintenance window of {seconds} s"
            );
            self.event(&name, at_ms, what);
        }
        Ok(())
    }

    pub(super) fn invite(&mut self, hash: &str, until_ms: u64, at_ms: u64) -> Result<(), Refused> {
        // Drop expired invitations.
        self.invitations.retain(|_, it| it.until_ms > at_ms);
        let invitation = Invitation {
            until_ms,
            node: None,
        };
        self.invitations.insert(hash.to_owned(), invitation);
        Ok(())
    }

    pub(super) fn admit(&mut self, hash: &str, node: NodeId, at_ms: u64) -> Result<(), Refused> {
        let invitation = self.invitations.get_mut(hash);
        let invitation = invitation.ok_or(Refused::NotInvited)?;
        let is_free = invitation.node.is_none_or(|it| it == node);
        if !is_free || invitation.until_ms <= at_ms {
            return Err(Refused::NotInvited);
        }
        invitation.node = Some(node);
        Ok(())
    }

    pub(super) fn leave(&mut self, node: NodeId, at_ms: u64) -> Result<(), Refused> {
        let Some(known) = self.nodes.get(&node) else {
            return Ok(());
        };
        let name = known.name.clone();
        // Two concurrent removals could otherwise empty the cluster.
        if self.schema >= 2 && self.nodes.len() == 1 {
            return Err(Refused::Last(name));
        }
        if self.left_on(node).next().is_some() {
            return Err(Refused::HasMachines(name));
        }
        self.check_not_awaited(node)?;
        self.give_up_salvage(node, at_ms)?;
        self.nodes.remove(&node);
        self.health.conditions.remove(&node);
        self.health.awaited.remove(&node);
        self.health.abilities.remove(&node);
        self.health.root_formats.remove(&node);
        self.platforms.remove(&node);
        self.revoke_keys(node);
        self.assign_node_addresses();
        self.unlock_volumes_of(node);
        self.abort_operations_of(node);
        self.end_function_work(node);
        if self.gone.len() == GONE_MAX {
            let oldest = self.gone.iter().min_by_key(|(_, left_ms)| **left_ms);
            let oldest = oldest.map(|(node, _)| *node);
            self.gone.retain(|node, _| Some(*node) != oldest);
        }
        self.gone.insert(node, at_ms);
        for vm in self
            .vms
            .values_mut()
            .filter(|vm| vm.last_node == Some(node))
        {
            vm.last_node = None;
        }
        self.event(&name, at_ms, "node left the cluster".to_owned());
        Ok(())
    }

    pub(super) fn drain(
        &mut self,
        node: NodeId,
        is_draining: bool,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let known = self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?;
        known.is_draining = is_draining;
        let name = known.name.clone();
        // Clear the errors, so that failed migrations are retried.
        for name in self.index.on.get(&node).into_iter().flatten() {
            self.vms.entry(name.clone()).and_modify(|it| it.why = None);
        }
        let what = match is_draining {
            true => "node drain requested",
            false => "node accepts VMs again",
        };
        self.event(&name, at_ms, what.to_owned());
        Ok(())
    }

    pub(super) fn hear(&mut self, node: NodeId, is_lost: bool, at_ms: u64) -> Result<(), Refused> {
        let known = self.nodes.get_mut(&node).ok_or(Refused::NoNode(node))?;
        if known.is_lost == is_lost {
            return Ok(());
        }
        known.is_lost = is_lost;
        let name = known.name.clone();
        if is_lost {
            self.unlock_volumes_of(node);
            self.abort_operations_of(node);
            self.end_function_work(node);
        }
        let what = match is_lost {
            true => "node lost: no heartbeat",
            false => "node is reachable again",
        };
        self.event(&name, at_ms, what.to_owned());
        Ok(())
    }
}
