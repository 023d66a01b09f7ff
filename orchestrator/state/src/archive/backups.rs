//! The catalog of backups. The snapshots in the store are the truth, and this records the VM that they belong to. Pure.

use blixard_api::model::Name;
use blixard_api::recovery::{RecoveryPoint, Source, policy_of};

use super::{Archive, Saved};
use crate::State;

impl Archive {
    pub fn has_backups(&self) -> bool {
        !self.backups.is_empty()
    }

    /// Whether a backup or a VM snapshot has this name.
    pub fn has_backup(&self, snapshot: &str) -> bool {
        self.backups.contains_key(snapshot) || self.all_snapshots().any(|it| it.0 == snapshot)
    }

    /// Removes the export from the backups with this snapshot, or from all. Their other disks stay restorable.
    pub(super) fn forget_backups(&mut self, snapshot: Option<&str>, export: &Name) {
        self.forget_snapshots_with(snapshot, export);
        self.backups.retain(|name, taken| {
            if snapshot.is_none_or(|it| it == name) {
                taken.retain(|_, saved| {
                    saved.forget(export);
                    !saved.disks.is_empty()
                });
            }
            !taken.is_empty()
        });
    }

    pub(super) fn end_run(&mut self, policy: &Name, is_complete: bool, left_out: &[String]) {
        for held in self.held.values_mut().filter(|_| is_complete) {
            let runs = held.runs.entry(policy.clone()).or_default();
            *runs = runs.saturating_add(1);
        }
        match left_out {
            [] => self.left_out.remove(policy),
            _ => self.left_out.insert(policy.clone(), left_out.to_vec()),
        };
    }
}

impl Saved {
    fn forget(&mut self, export: &Name) {
        if self.disks.iter().all(|it| *it.export != *export) {
            return;
        }
        // The memory image fits only the complete set of disks.
        if let Some(vm) = self.vm.as_mut().filter(|it| it.memory.is_some()) {
            (vm.memory, vm.cpu) = (None, None);
            self.disks.pop();
        }
        self.disks.retain(|it| *it.export != *export);
    }
}

impl State {
    pub(super) fn backup_points(&self) -> impl Iterator<Item = RecoveryPoint> {
        self.archive.backups.iter().flat_map(|(snapshot, taken)| {
            taken.iter().map(|(id, saved)| {
                let mut point = saved.describe(*id, Source::Backup);
                point.policy = policy_of(snapshot).and_then(|it| it.parse().ok());
                point.note = format!("snapshot {}", snapshot.as_str());
                point
            })
        })
    }
}
