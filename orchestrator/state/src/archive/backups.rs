//! The catalog of backups. The snapshots in the store are the truth, and this records the VM that they belong to. Pure.
//!
//! A VM's backup expires with the snapshot of its first disk. Until then it pins the snapshots of its other disks, whichever
//! VM has those by now.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::model::Name;
use blixard_api::recovery::{RecoveryPoint, Source, policy_of};

use super::{Archive, Saved};
use crate::{Kind, Refused, ResourceError, State};

impl Archive {
    pub fn has_backups(&self) -> bool {
        !self.backups.is_empty()
    }

    /// Whether a backup or a VM snapshot has this name.
    pub fn has_backup(&self, snapshot: &str) -> bool {
        self.backups.contains_key(snapshot) || self.all_snapshots().any(|it| it.0 == snapshot)
    }

    pub(super) fn backups_named(&self, snapshot: &str) -> impl Iterator<Item = &Saved> + use<'_> {
        self.backups
            .get(snapshot)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    /// The policy's backups whose IDs are above this revision.
    pub(super) fn backups_since<'a>(
        &'a self,
        policy: &'a Name,
        revision: u64,
    ) -> impl Iterator<Item = &'a Saved> {
        self.backups
            .iter()
            .filter(|(snapshot, _)| policy_of(snapshot) == Some(policy.as_str()))
            .flat_map(move |(_, taken)| taken.range(revision + 1..).map(|(_, saved)| saved))
    }

    /// For each GlideFS export, the snapshots that backups need of it.
    pub fn backup_snapshots(&self) -> BTreeMap<Name, BTreeSet<String>> {
        let mut needed = BTreeMap::<Name, BTreeSet<String>>::new();
        for (snapshot, taken) in &self.backups {
            let disks = taken.values().flat_map(|it| &it.disks);
            for disk in disks.filter(|it| {
                it.assignment
                    .as_ref()
                    .is_none_or(|it| it.backing.class.is_glidefs())
            }) {
                needed
                    .entry(Name::clone(&disk.export))
                    .or_default()
                    .insert(snapshot.clone());
            }
        }
        needed
    }
}

impl Saved {
    /// Returns whether it stays listed. Before schema 13, it does so with any of its disks.
    fn forget(&mut self, export: &Name, schema: u32) -> bool {
        if !self.has_export(export) {
            return true;
        }
        // The memory image fits only the complete set of disks.
        if let Some(vm) = self.vm.as_mut().filter(|it| it.memory.is_some()) {
            (vm.memory, vm.cpu) = (None, None);
            self.disks.pop();
        }
        if schema >= 13 && self.has_export(export) {
            return false;
        }
        self.disks.retain(|it| *it.export != *export);
        !self.disks.is_empty()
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

    /// Whether the disk exists in the store. A VM's new disk does so only from its first start.
    pub fn is_stored(&self, disk: &Name) -> bool {
        self.volumes.contains_key(disk) || self.owner(disk).is_some_and(|it| it.made.contains(disk))
    }

    /// Whether a listed backup has this snapshot of the disk.
    pub fn is_listed(&self, disk: &Name, snapshot: &str) -> bool {
        let export = self.export(disk);
        self.archive
            .backups_named(snapshot)
            .any(|it| it.has_export(&export))
    }

    /// Of a disk's snapshots, oldest first, those of the policy that are beyond its newest `keep` and not pinned.
    pub fn expired_snapshots(
        &self,
        disk: &Name,
        snapshots: Vec<String>,
        policy: &Name,
        keep: u8,
    ) -> Vec<String> {
        let export = self.export(disk);
        let is_pinned = |snapshot: &str| {
            let backups = self.archive.backups_named(snapshot);
            self.schema >= 13
                && backups
                    .flat_map(|it| it.disks.iter().skip(1))
                    .any(|it| *it.export == export)
        };
        let mut ours = snapshots;
        ours.retain(|it| policy_of(it) == Some(policy.as_str()));
        ours.truncate(ours.len().saturating_sub(keep.into()));
        // While copies fail, the last backup that the second store has stays listed, unless its disk is deleted.
        let copied = self
            .archive
            .copied
            .get(policy)
            .filter(|it| it.is_behind && self.archive.disk(disk).is_none());
        ours.retain(|name| !is_pinned(name) && copied.is_none_or(|it| it.snapshot != *name));
        ours
    }

    /// A disk that has changed hands since its snapshot may have been purged, or its snapshot replaced.
    pub(super) fn add_backup(&mut self, snapshot: &str, saved: &Saved) -> Result<(), Refused> {
        let vm = saved.vm.as_ref().map(|_| &saved.name);
        let is_current = |disk: &super::SavedDisk| {
            let owner = self.owner(&disk.name).map(|it| &it.spec.name);
            let is_memory = vm.is_some_and(|it| it.of_memory() == *disk.name);
            (is_memory || owner == vm && self.exists(Kind::Volume, &disk.name))
                && self.export(&disk.name) == *disk.export
                && !self.is_listed(&disk.name, snapshot)
        };
        if self.schema >= 13 && !saved.disks.iter().all(is_current) {
            return Err(ResourceError::Outdated.into());
        }
        let taken = self.archive.backups.entry(snapshot.to_owned()).or_default();
        taken.insert(self.revision, saved.clone());
        Ok(())
    }

    /// Removes the backups that need this snapshot of the export, or any of its snapshots.
    pub fn forget_backups(&mut self, snapshot: Option<&str>, export: &Name) {
        let schema = self.schema;
        self.archive.forget_snapshots_with(snapshot, export);
        let mut images = BTreeSet::new();
        self.archive.backups.retain(|name, taken| {
            if snapshot.is_none_or(|it| it == name) {
                taken.retain(|_, saved| {
                    images.extend(
                        saved
                            .memory_export()
                            .filter(|_| saved.has_export(export))
                            .cloned(),
                    );
                    saved.forget(export, schema)
                });
            }
            !taken.is_empty()
        });
        for image in images.iter().filter(|_| schema >= 13) {
            self.archive.expire_unneeded_memory(image);
        }
    }

    pub(super) fn keep_deleted(&mut self, policy: &Name, days: u16) -> Result<(), Refused> {
        if !self.automation.backups.contains_key(policy) {
            return Err(ResourceError::NotFound(Kind::Backup, policy.clone()).into());
        }
        self.archive.keep_deleted_days.insert(policy.clone(), days);
        Ok(())
    }
}
