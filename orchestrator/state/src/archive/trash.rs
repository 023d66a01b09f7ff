//! Moves deleted disks to the trash, and decides when they leave it. Pure.
//!
//! An item's age is counted on the leader's monotonic clock, so a wrong time of day cannot purge it early.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::model::{Generation, Name};
use blixard_api::recovery::{RecoveryPoint, Source};

use super::{Archive, Held, Retention, Saved, archived_disk};
use crate::{Refused, ResourceError, State, Wanted};

/// Beyond this many items in the trash, the oldest expire early.
const TRASH_MAX: usize = 100_000;
pub(super) const EXPIRED: Retention = Retention::Expired {
    with_backups: false,
};

impl Archive {
    /// The unlisted items that hold the memory images of this item's backups.
    fn memory_items(&self, id: u64) -> Vec<u64> {
        let has = |saved: &Saved, export: &Name| saved.disks.iter().any(|it| *it.export == *export);
        let disks = &self.held[&id].saved.disks;
        let backups = self.backups.values().flat_map(BTreeMap::values);
        let images: Vec<_> = backups
            .filter(|saved| disks.iter().any(|it| has(saved, &it.export)))
            .filter_map(Saved::memory_export)
            .collect();
        self.held
            .iter()
            .filter(|(_, held)| images.iter().any(|it| has(&held.saved, it)))
            .map(|it| *it.0)
            .collect()
    }

    /// Expires the unlisted item of this memory image, unless a backup still includes it. No command could reach it later.
    pub(super) fn expire_unneeded_memory(&mut self, image: &Name) {
        let mut backups = self.backups.values().flat_map(BTreeMap::values);
        if backups.any(|it| it.has_export(image)) {
            return;
        }
        for held in self
            .held
            .values_mut()
            .filter(|it| it.saved.has_export(image))
        {
            match held.retention {
                Retention::Backups => {}
                // This fails a purge in progress, which may have decided to keep the image.
                EXPIRED => held.generation = Generation(0),
                _ => continue,
            }
            held.retention = Retention::Expired { with_backups: true };
        }
    }

    pub(super) fn age(&mut self, seconds: u32) {
        for held in self.held.values_mut() {
            if let Retention::Trash { age_s } = &mut held.retention {
                *age_s = Some(age_s.map_or(0, |it| it.saturating_add(seconds)));
            }
        }
    }
}

impl State {
    pub fn has_trash(&self) -> bool {
        self.schema >= 10 && self.health.settings.trash_s > 0
    }

    /// The items that have been in the trash long enough. A namespace's trash may be as large as its storage quota.
    pub fn due_trash(&self) -> Vec<u64> {
        let newest_first = self.archive.held.iter().rev();
        let trash = newest_first.filter_map(|(id, held)| match held.retention {
            Retention::Trash { age_s } => Some((*id, &held.saved, age_s.unwrap_or(0))),
            _ => None,
        });
        let mut used_mb = BTreeMap::<&Name, f64>::new();
        let due = trash.enumerate().filter(|(rank, (_, saved, age_s))| {
            let is_over_quota = saved.namespace.as_ref().is_some_and(|namespace| {
                let used_mb = used_mb.entry(namespace).or_default();
                let is_newest = *used_mb == 0.0;
                *used_mb += saved
                    .disks
                    .iter()
                    .map(|it| it.size_gb * 1024.0)
                    .sum::<f64>();
                let quota = self
                    .tenancy
                    .namespaces
                    .get(namespace)
                    .and_then(|it| it.storage_mb);
                !is_newest && quota.is_some_and(|it| *used_mb > it as f64)
            });
            is_over_quota || *rank >= TRASH_MAX || *age_s >= self.health.settings.trash_s
        });
        due.map(|(_, (id, ..))| id).collect()
    }

    /// The newest deleted disk of this name that still has its export, under its name for the storage driver.
    pub fn deleted_disk(&self, name: &Name, namespace: &Name) -> Option<Name> {
        let mut deleted = self.archive.held.iter().rev().filter(|it| {
            it.1.origin.is_none()
                && it
                    .1
                    .saved
                    .namespace
                    .as_ref()
                    .is_none_or(|it| it == namespace)
        });
        deleted.find_map(|(id, held)| {
            let index = held.saved.disks.iter().position(|it| *it.name == *name)?;
            Some(archived_disk(*id, index))
        })
    }

    pub(super) fn describe_held(&self, id: u64, held: &Held) -> RecoveryPoint {
        let source = match held.retention {
            Retention::Salvage => Source::Salvage,
            Retention::Expired { .. } if held.origin.is_some() => Source::Salvage,
            _ => Source::Trash,
        };
        let mut point = held.saved.describe(id, source);
        let obstacle = self.restore_obstacle(id, held);
        point.is_restorable = obstacle.is_none();
        point.is_purging = matches!(held.retention, Retention::Expired { .. });
        point.note = obstacle.or_else(|| held.salvage_note()).unwrap_or_default();
        if let Retention::Trash { age_s } = held.retention {
            let left_s = self
                .health
                .settings
                .trash_s
                .saturating_sub(age_s.unwrap_or(0));
            point.expires_in_s = Some(left_s.into());
        }
        point
    }

    pub(super) fn restore_obstacle(&self, id: u64, held: &Held) -> Option<String> {
        match (held.retention, &held.origin) {
            (Retention::Expired { .. }, _) => Some("it is being purged".to_owned()),
            (Retention::Backups, _)
                if held
                    .saved
                    .disks
                    .iter()
                    .any(|it| self.archive.is_in_snapshot(&it.export)) =>
            {
                Some("it is kept only for the snapshots of a VM that had it attached".to_owned())
            }
            (Retention::Backups, _) => {
                Some("only its backups are left; see `blixard backup show`".to_owned())
            }
            (_, Some((node, _))) if self.archive.salvage.contains_key(&id) => Some(format!(
                "any unpublished writes are still on {node}, which saves them when it has recovered"
            )),
            _ => None,
        }
    }

    pub(super) fn retire_vm(
        &mut self,
        name: &Name,
        generation: Generation,
        disks: &BTreeSet<Name>,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = self
            .vms
            .get(name)
            .ok_or_else(|| Refused::NoVm(name.clone()))?;
        let is_current = vm.placement.is_some_and(|it| it.generation == generation);
        if !is_current || vm.wanted != Wanted::Deleted {
            return Err(Refused::Stale(name.clone()));
        }
        let retention = self.retention_after(vm.guest.is_purged);
        let disks = Vec::from_iter(disks.intersection(&vm.created).cloned());
        let what = match retention {
            Retention::Trash { .. } if !disks.is_empty() => {
                format!("deleted; to undo this, run `blixard trash restore {name}`")
            }
            _ => "deleted".to_owned(),
        };
        if !disks.is_empty() {
            self.retire(self.save_vm(vm, &disks, at_ms), retention);
            if retention != EXPIRED
                && let Some(held) = self.archive.held.get_mut(&self.revision)
            {
                held.snapshots = self.archive.snapshots.remove(name).unwrap_or_default();
            }
        }
        // A new VM of this name must not point to this one's salvage.
        for held in self.archive.held.values_mut() {
            if held.retention == Retention::Salvage && held.saved.name == *name {
                held.retention = retention;
            }
        }
        self.remove_vm(name);
        self.event(name, at_ms, what);
        Ok(())
    }

    pub(super) fn retire_volume(
        &mut self,
        name: &Name,
        generation: Generation,
        purge: bool,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let is_locked = self
            .volume_locks
            .get(name)
            .is_some_and(|it| it.generation == generation);
        if !is_locked || self.owner(name).is_some() {
            return Err(Refused::Stale(name.clone()));
        }
        self.retire(self.save_volume(name, at_ms)?, self.retention_after(purge));
        self.remove_volume(name);
        self.ceph.volumes.remove(name);
        Ok(())
    }

    /// Moves a disk that its VM has replaced to the trash, where it is a volume.
    pub(crate) fn retire_disk(&mut self, name: &Name, size_gb: f64, at_ms: u64) {
        let saved = Saved {
            name: name.clone(),
            namespace: Some(self.home(crate::Kind::Volume, name)),
            at_ms,
            vm: None,
            disks: vec![self.save_disk(name, size_gb)],
        };
        self.retire(saved, self.retention_after(false));
    }

    pub(super) fn retire_memory(
        &mut self,
        name: &Name,
        export: &Name,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let vm = self
            .vms
            .get(name)
            .filter(|_| self.export(&name.of_memory()) == *export);
        let vm = vm.ok_or_else(|| Refused::Stale(name.clone()))?;
        let saved = Saved {
            vm: None,
            ..self.save_vm(vm, &[name.of_memory()], at_ms)
        };
        self.retire(saved, Retention::Backups);
        Ok(())
    }

    fn retention_after(&self, purge: bool) -> Retention {
        match self.has_trash() && !purge {
            true => Retention::Trash { age_s: None },
            false => EXPIRED,
        }
    }

    fn retire(&mut self, saved: Saved, retention: Retention) {
        for disk in &saved.disks {
            self.unlink_export(&disk.name);
        }
        self.hold(saved, retention);
    }

    pub(super) fn hold(&mut self, saved: Saved, retention: Retention) -> &mut Held {
        let held = Held {
            generation: self.next_generation(saved.at_ms),
            saved,
            retention,
            runs: BTreeMap::new(),
            origin: None,
            snapshots: BTreeMap::new(),
        };
        self.archive.held.entry(self.revision).or_insert(held)
    }

    pub(super) fn expire(
        &mut self,
        id: u64,
        with_backups: bool,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let snapshots = self
            .archive
            .held
            .get_mut(&id)
            .map(|it| std::mem::take(&mut it.snapshots));
        self.archive
            .release_disks_of(snapshots.unwrap_or_default().into_values());
        let held = self.claim_item(id, at_ms)?;
        if held.retention != (Retention::Expired { with_backups: true }) {
            held.retention = Retention::Expired { with_backups };
        }

        if with_backups {
            for memory in self.archive.memory_items(id) {
                self.claim_item(memory, at_ms)?.retention = Retention::Expired { with_backups };
            }
        }
        Ok(())
    }

    pub(super) fn claim_item(&mut self, id: u64, at_ms: u64) -> Result<&mut Held, Refused> {
        let generation = self.next_generation(at_ms);
        let held = self
            .archive
            .held
            .get_mut(&id)
            .ok_or(ResourceError::NoRecoveryPoint(id))?;
        held.generation = generation;
        Ok(held)
    }

    pub(super) fn finish_purge(
        &mut self,
        id: u64,
        generation: Generation,
        has_backups: bool,
    ) -> Result<(), Refused> {
        let held = self
            .archive
            .held
            .get_mut(&id)
            .filter(|it| it.generation == generation);
        held.ok_or(ResourceError::Outdated)?.retention = Retention::Backups;
        if !has_backups && let Some(held) = self.archive.held.remove(&id) {
            for disk in &held.saved.disks {
                self.forget_backups(None, &disk.export);
                self.free_export(&disk.export);
            }
        }
        Ok(())
    }
}
