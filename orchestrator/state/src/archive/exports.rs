//! Maps disk names to exports. Pure.
//!
//! A disk's export has the disk's name, unless the trash or a renamed disk has that export, or forks still need its purged
//! data. The disk then gets a numbered export. The mapping changes when a name is freed, so it is in place before anything
//! creates a disk of that name.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::model::{DiskSpec, Name};
use blixard_api::volume::ExportName;
use serde::{Deserialize, Serialize};

use super::archived_disk;
use crate::{Kind, Refused, ResourceError, State, Vm};

const MEMORY_SUFFIX: &str = ".memory";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Exports {
    /// The disks that do not have their default export.
    mapped: BTreeMap<ExportName, ExportName>,
    /// The default exports that are in other use, each with the disk name that it belongs to.
    borrowed: BTreeMap<ExportName, ExportName>,
    pub drill: Option<Drill>,
}

/// A drill shares the store with its source cluster, so it numbers every disk's export.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Drill {
    number: u64,
    /// The IDs of the source cluster's images and function versions.
    pub shared: BTreeSet<Name>,
}

impl Exports {
    pub(crate) fn begin_drill(&mut self, number: u64, shared: BTreeSet<Name>) {
        self.drill = Some(Drill { number, shared });
    }
}

impl State {
    /// The GlideFS export, RBD image or CephFS subvolume that has the disk's data.
    pub fn export(&self, disk: &Name) -> Name {
        let archived = self.archive.disk(disk).map(|it| &it.export);
        match archived.or_else(|| self.archive.exports.mapped.get(disk)) {
            Some(export) => Name::clone(export),
            None => self.default_export(disk),
        }
    }

    /// The disks whose export is not the default one.
    pub(crate) fn renamed_disks(&self) -> impl Iterator<Item = &ExportName> {
        self.archive.exports.mapped.keys()
    }

    /// The disk and its source, under the names of their exports.
    pub fn as_export(&self, disk: &DiskSpec) -> DiskSpec {
        DiskSpec {
            name: self.export(&disk.name),
            from: disk.from.as_deref().map(|it| self.source_export(it)),
            ..*disk
        }
    }

    /// Maps the volume in `VOLUME` or `VOLUME@SNAPSHOT`.
    pub fn source_export(&self, from: &str) -> String {
        let (volume, snapshot) = from.split_at(from.find('@').unwrap_or(from.len()));
        volume.parse::<ExportName>().map_or_else(
            |_image| from.to_owned(),
            |it| format!("{}{snapshot}", self.export(&it)),
        )
    }

    /// The name that a saved disk has now.
    pub(crate) fn disk_of(&self, saved: &super::SavedDisk) -> Name {
        match self.export(&saved.name) == *saved.export {
            true => Name::clone(&saved.name),
            false => self.disk_with(&saved.export),
        }
    }

    /// The inverse of [`Self::export`]. It scans, so it is for rare operations.
    pub fn disk_with(&self, export: &Name) -> Name {
        let archived = self.archive.held.iter().find_map(|(id, it)| {
            let index = it.saved.disks.iter().position(|it| *it.export == *export)?;
            Some(archived_disk(*id, index))
        });
        let mut mapped = self.archive.exports.mapped.iter();
        let renamed = || {
            mapped
                .find(|it| **it.1 == *export)
                .map(|it| Name::clone(it.0))
        };
        let hashed = || {
            self.keys(Kind::Volume, std::ops::Bound::Unbounded)
                .find(|it| self.export(it) == *export)
                .cloned()
        };
        archived
            .or_else(renamed)
            .or_else(hashed)
            .unwrap_or_else(|| export.clone())
    }

    pub(crate) fn default_export(&self, disk: &Name) -> Name {
        let is_disk = !disk.as_str().contains('.') || disk.as_str().ends_with(MEMORY_SUFFIX);
        match &self.archive.exports.drill {
            Some(drill) if is_disk => disk.numbered(drill.number),
            _ if is_disk => disk.as_export(),
            _ => disk.clone(),
        }
    }

    /// Separates a disk name from its export, which the caller keeps.
    pub(super) fn unlink_export(&mut self, disk: &Name) {
        let export = self.export(disk);
        if export == self.default_export(disk) {
            let borrowed = &mut self.archive.exports.borrowed;
            borrowed.insert(export.into(), disk.clone().into());
        }
        self.reset_export(disk);
    }

    pub(super) fn link_export(&mut self, disk: &Name, export: &ExportName) {
        let is_default = **export == self.default_export(disk);
        let exports = &mut self.archive.exports;
        if is_default {
            exports.borrowed.remove(export);
            exports.mapped.remove(disk);
        } else {
            exports.mapped.insert(disk.clone().into(), export.clone());
        }
    }

    /// For a disk that no longer exists, and whose export is purged or unlinked.
    pub(crate) fn forget_export(&mut self, disk: &Name) {
        self.free_export(&self.export(disk));
        self.reset_export(disk);
    }

    pub(crate) fn forget_vm_exports(&mut self, vm: &Vm) {
        for disk in vm.created.iter().chain([&vm.spec.name.of_memory()]) {
            self.forget_export(disk);
        }
    }

    /// For an export that is purged.
    pub(super) fn free_export(&mut self, export: &Name) {
        self.ledger.snapshots.remove(export);
        let Some(disk) = self.archive.exports.borrowed.remove(export) else {
            return;
        };
        // A memory image is named after its VM, or after a hash if that name is long.
        let is_used = match disk.as_str().strip_suffix(MEMORY_SUFFIX) {
            Some(vm) => vm.len() == 32 || vm.parse().is_ok_and(|it| self.exists(Kind::Vm, &it)),
            None => self.exists(Kind::Volume, &disk),
        };
        if !is_used {
            self.archive.exports.mapped.remove(&disk);
        }
    }

    fn reset_export(&mut self, disk: &Name) {
        if self
            .archive
            .exports
            .borrowed
            .contains_key(&self.default_export(disk))
        {
            let export = self.new_export(disk);
            self.link_export(disk, &export);
        } else {
            self.archive.exports.mapped.remove(disk);
        }
    }

    /// Generations also keep growing across restores of the cluster, so the name has never been used.
    pub(super) fn new_export(&mut self, disk: &Name) -> ExportName {
        disk.numbered(self.next_generation(self.latest_ms).0).into()
    }

    pub(super) fn renumber(&mut self, disk: &Name, export: &Name) -> Result<(), Refused> {
        let has_data = self.volumes.contains_key(disk)
            || self.owner(disk).is_some_and(|it| it.made.contains(disk));
        if has_data || self.export(disk) != *export {
            return Err(ResourceError::Outdated.into());
        }
        let export = self.new_export(disk);
        self.link_export(disk, &export);
        Ok(())
    }
}
