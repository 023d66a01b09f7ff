//! Tracks the writes that a failover leaves on the old node. Pure.
//!
//! The new node forks each disk before it boots the VM. When the old node has recovered, it writes its unpublished data to
//! those forks, which then equal the disks as that node last had them.

use blixard_api::model::{Name, NodeId};
use blixard_api::volume::ExportName;
use serde::{Deserialize, Serialize};

use super::trash::EXPIRED;
use super::{Archive, Held, Retention, Saved};
use crate::vm::failover::Takeover;
use crate::{ResourceError, State, Vm};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Salvage {
    pub node: NodeId,
    pub vm: Name,
    /// The VM's GlideFS exports, in the order of the item's disks. True if one may lack flushed writes.
    pub exports: Vec<(ExportName, bool)>,
    pub stage: SalvageStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SalvageStage {
    /// The forks may not exist yet, and no other instance has written to the disks.
    Begun,
    Forked,
    Saved,
}

impl Archive {
    pub(crate) fn mark_fenced(&mut self, id: u64) {
        if let Some(salvage) = self.salvage.get_mut(&id) {
            salvage.stage = SalvageStage::Forked;
        }
    }

    /// For nodes that will never return.
    pub(crate) fn abandon_salvage(&mut self, is_gone: impl Fn(NodeId) -> bool) {
        for (id, salvage) in self.salvage.extract_if(.., |_, it| is_gone(it.node)) {
            if let Some(held) = self
                .held
                .get_mut(&id)
                .filter(|_| salvage.stage != SalvageStage::Saved)
            {
                held.retention = EXPIRED;
            }
        }
    }

    /// A VM's salvage goes to the trash with it, and returns with it under its new name.
    pub(super) fn undelete_salvage(&mut self, vm: &Saved, name: &Name) {
        for held in self.held.values_mut().filter(|it| it.origin.is_some()) {
            let is_its = (&held.saved.name, &held.saved.namespace) == (&vm.name, &vm.namespace);
            if is_its && matches!(held.retention, Retention::Trash { .. }) {
                (held.retention, held.saved.name) = (Retention::Salvage, name.clone());
            }
        }
    }

    /// Whether the item still wants the old node's writes.
    pub fn wants_salvage(&self, id: u64) -> bool {
        let retention = self.held.get(&id).map(|it| it.retention);
        matches!(
            retention,
            Some(Retention::Salvage | Retention::Trash { .. })
        )
    }
}

impl Held {
    pub(super) fn salvage_note(&self) -> Option<String> {
        let (node, name) = (self.origin.as_ref()?, &self.saved.name);
        let (restore, dismiss) = (
            format!("blixard salvage restore {name}"),
            format!("blixard salvage dismiss {name}"),
        );
        Some(match node {
            (node, _) if self.retention != Retention::Salvage => {
                format!("a failover from {node} left writes behind; see `blixard trash list`")
            }
            (node, None) => {
                format!("a failover may have left writes on {node}; see `blixard salvage list`")
            }
            (node, Some(bytes)) => format!(
                "a failover from {node} left {} KiB of writes behind; run `{restore}` or `{dismiss}`",
                bytes.div_ceil(1024)
            ),
        })
    }
}

impl State {
    /// Each VM's name with a line about one failover.
    pub fn salvage_notes(&self) -> impl Iterator<Item = (&Name, String)> {
        let items = self
            .archive
            .held
            .values()
            .filter(|it| it.retention == Retention::Salvage);
        items.filter_map(|it| Some((&it.saved.name, it.salvage_note()?)))
    }

    /// The salvage that a node can deal with now: no other node is still about to fence its disks.
    pub fn salvage_on(&self, node: NodeId) -> impl Iterator<Item = (u64, &Salvage)> {
        let is_settled = move |id: u64, vm: &Vm| {
            vm.is_on(node) || vm.guest.takeover.is_none_or(|it| it.salvage != Some(id))
        };
        let all = self.archive.salvage.iter().map(|(id, it)| (*id, it));
        all.filter(move |(id, it)| {
            it.node == node && self.vms.get(&it.vm).is_none_or(|vm| is_settled(*id, vm))
        })
    }

    /// Abandons the salvage of a node that leaves the cluster. A node that can still save its writes must do so first.
    pub(crate) fn give_up_salvage(
        &mut self,
        node: NodeId,
        at_ms: u64,
    ) -> Result<(), ResourceError> {
        let unsaved = self.archive.salvage.iter().filter(|(id, it)| {
            it.node == node && it.stage != SalvageStage::Saved && self.archive.wants_salvage(**id)
        });
        let (name, is_lost) = (self.nodes[&node].name.clone(), self.nodes[&node].is_lost);
        for vm in Vec::from_iter(unsaved.map(|it| it.1.vm.clone())) {
            if !is_lost && self.conditions(node).next().is_none() {
                return Err(ResourceError::Salvaging(vm));
            }
            self.event(
                &vm,
                at_ms,
                format!("{name} was removed, so any writes that a failover left there are lost"),
            );
        }
        self.archive.abandon_salvage(|it| it == node);
        Ok(())
    }

    /// Returns the salvage's ID.
    pub(crate) fn expect_salvage(&mut self, name: &Name, takeover: Takeover, at_ms: u64) -> u64 {
        let (id, vm) = (self.revision, &self.vms[name]);
        let disks = vm.spec.disks.iter().map(|it| it.name.clone());
        let disks = Vec::from_iter(
            disks.filter(|it| vm.made.contains(it) && self.backing_in(vm, it).class.is_glidefs()),
        );
        let is_at_risk =
            |disk| takeover.accepts_loss || self.disks_at_risk(vm).any(|it| it == disk);
        let exports = Vec::from_iter(
            disks
                .iter()
                .map(|it| (self.export(it).into(), is_at_risk(it))),
        );
        let mut saved = self.save_vm(vm, &disks, at_ms);
        let node = self.nodes.get(&takeover.home).map(|it| it.name.clone());
        if exports.iter().any(|it| it.1) {
            let from = node.as_ref().map_or("its removed node", Name::as_str);
            self.event(name, at_ms, format!("failing over: its disks continue from their last publish, without any later writes on {from}"));
        }
        let Some(node) = node.filter(|_| !exports.is_empty()) else {
            return id;
        };
        if exports.iter().any(|it| it.1) {
            for disk in &mut saved.disks {
                disk.export = self.new_export(&disk.name);
            }
            self.hold(saved, Retention::Salvage).origin = Some((node, None));
        }
        let salvage = Salvage {
            node: takeover.home,
            vm: name.clone(),
            exports,
            stage: SalvageStage::Begun,
        };
        self.archive.salvage.insert(id, salvage);
        id
    }

    pub(super) fn record_salvage(&mut self, id: u64, bytes: u64, at_ms: u64) {
        let Some(salvage) = self
            .archive
            .salvage
            .get_mut(&id)
            .filter(|it| it.stage != SalvageStage::Saved)
        else {
            return;
        };
        salvage.stage = SalvageStage::Saved;
        let is_wanted = self.archive.wants_salvage(id);
        let Some(held) = self.archive.held.get_mut(&id).filter(|_| is_wanted) else {
            return;
        };
        let Some((node, saved_bytes)) = &mut held.origin else {
            return;
        };
        *saved_bytes = Some(bytes);
        let what = match bytes {
            0 => {
                held.retention = EXPIRED;
                format!("{node} has recovered, and holds no unpublished writes of this VM")
            }
            _ => held.salvage_note().unwrap_or_default(),
        };
        let name = held.saved.name.clone();
        self.event(&name, at_ms, what);
    }
}
