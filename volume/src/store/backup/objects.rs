//! Copies immutable objects, and tracks which of the two stores has each.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use world::{Listed, Store, World};

use super::{Backup, COPIES_MAX, list, root_name};
use crate::VolumeError;
use crate::format::hint;
use crate::format::name::{VOLUMES, VolumeName};
use crate::store::needs::Fault;
use crate::store::reader::Reader;
use crate::store::{object, retry};

/// What the two stores have under a key.
#[derive(Clone, Debug, Default)]
pub(super) struct Entry {
    /// Sizes.
    source: Option<u64>,
    copy: Option<u64>,
    /// A root needs it.
    is_needed: bool,
    /// Why the source's object could not be copied in this run.
    fault: Option<VolumeError>,
}

impl Entry {
    pub(super) fn in_copy(size: u64) -> Self {
        Self {
            copy: Some(size),
            ..Self::default()
        }
    }

    pub(super) fn is_obsolete(&self) -> bool {
        self.copy.is_some() && self.source.is_none() && !self.is_needed
    }
}

pub(super) type Inventory = BTreeMap<String, Entry>;

impl<W: World, T: Store> Backup<'_, W, T> {
    /// Returns the volumes of the source, except those of which neither store has more than a minimal tombstone. Their
    /// roots must be read after this.
    pub(super) async fn list_source(&self) -> Result<BTreeSet<VolumeName>, VolumeError> {
        let listed = list(self.source.world(), self.source.store(), VOLUMES).await?;
        let (mut objects, mut names) = (self.objects.borrow_mut(), BTreeSet::new());
        let (is_minimal, mut purged) = (self.source.minimal_test(), BTreeSet::new());
        for Listed { key, size } in listed {
            match root_name(&key) {
                Some(name) if is_minimal(&name, size) => drop(purged.insert(name)),
                Some(name) => drop(names.insert(name)),
                None if hint::is_key(&key) => {}
                None => objects.entry(key).or_default().source = Some(size),
            }
        }
        let roots = self.roots.objects.borrow();
        names.extend(purged.into_iter().filter(|name| {
            let prefix = name.prefix();
            let first = objects.range(prefix.clone()..).next();
            roots.contains_key(&name.root_key())
                || first.is_some_and(|it| it.0.starts_with(&prefix))
        }));
        Ok(names)
    }

    fn select(&self, prefix: &str, wanted: impl Fn(&str, &Entry) -> bool) -> Vec<String> {
        let objects = self.objects.borrow();
        let below = objects
            .range(prefix.to_owned()..)
            .take_while(|it| it.0.starts_with(prefix));
        let wanted = below.filter(|(key, entry)| wanted(key, entry));
        wanted.map(|it| it.0.clone()).collect()
    }

    fn entry(&self, key: &str) -> Entry {
        self.objects.borrow().get(key).cloned().unwrap_or_default()
    }

    fn update(&self, key: &str, change: impl FnOnce(&mut Entry)) {
        change(self.objects.borrow_mut().entry(key.to_owned()).or_default());
    }

    /// Whether the source may lack an object of this volume that its forks need.
    pub(super) fn has_lost(&self, name: &str) -> bool {
        let retention = self.retention.borrow();
        let lost = self.select(&format!("{VOLUMES}{name}/"), |key, it| {
            let is_new = it.source != it.copy && !retention.is_scheduled(key);
            (is_new || self.options.verifies_copy) && object::id_of(key).is_some()
        });
        !lost.is_empty()
    }

    /// Copies the listed objects of a volume's directory. Faults count only if a root turns out to need the object.
    pub(super) async fn copy_listed(
        &self,
        reader: &Reader<W>,
        name: &VolumeName,
    ) -> Result<(), VolumeError> {
        let keys = self.select(&name.prefix(), |_, it| {
            self.options.verifies_copy || it.source.is_some_and(|size| it.copy != Some(size))
        });
        let copies = stream::iter(keys).map(async |key| {
            if self.options.verifies_copy {
                Box::pin(self.verify_copied(reader, &key)).await?;
            }
            let entry = self.entry(&key);
            if entry.source.is_some_and(|size| entry.copy != Some(size)) {
                Box::pin(self.copy(reader, &key)).await?;
            }
            Ok(())
        });
        copies.buffer_unordered(COPIES_MAX).try_collect().await
    }

    /// A damaged object counts as absent. It stays until it is replaced, because its other frames may be all that is left.
    async fn verify_copied(&self, reader: &Reader<W>, key: &str) -> Result<(), VolumeError> {
        let (world, _permit) = (self.source.world(), self.copies.acquire().await);
        let Some(object) = object::get(world, self.target, key, None).await? else {
            return Ok(());
        };
        match reader.check(key, &object.bytes).await {
            Err(error) if error.is_unreadable() => {
                tracing::warn!(%error, "the copy has a damaged object");
                self.update(key, |it| it.copy = None);
                Ok(())
            }
            checked => checked.map(drop),
        }
    }

    /// Makes sure that the copy has an object that a root needs. That root was read after the source was listed.
    pub(super) async fn copy_needed(
        &self,
        reader: &Reader<W>,
        key: &str,
    ) -> Result<Option<Fault>, VolumeError> {
        self.update(key, |it| it.is_needed = true);
        let entry = self.entry(key);
        if entry.fault.is_none() && (entry.copy.is_none() || entry.copy != entry.source) {
            Box::pin(self.copy(reader, key)).await?;
        }
        let Entry { copy, fault, .. } = self.entry(key);
        let is_copied = copy.is_some();
        Ok(fault.map(|error| Fault { error, is_copied }))
    }

    async fn copy(&self, reader: &Reader<W>, key: &str) -> Result<(), VolumeError> {
        let _permit = self.copies.acquire().await;
        match reader.whole(key).await {
            Ok((bytes, _)) => self.put_object(key, bytes).await,
            Err(error) if error.is_unreadable() => {
                self.update(key, |it| it.fault = Some(error));
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn put_object(&self, key: &str, bytes: Bytes) -> Result<(), VolumeError> {
        let size = bytes.len() as u64;
        object::put(self.source.world(), self.target, key, bytes).await?;
        self.update(key, |it| (it.source, it.copy) = (Some(size), Some(size)));
        let mut report = self.report.borrow_mut();
        report.copied_objects += 1;
        report.copied_bytes += size;
        (self.progress)(&report);
        Ok(())
    }

    pub(super) async fn copy_foreign(&self, prefix: &str) -> Result<(), VolumeError> {
        let (world, source) = (self.source.world(), self.source.store());
        let mut listed = list(world, source, prefix).await?;
        listed.retain(|it| self.entry(&it.key).copy != Some(it.size));
        let copies = stream::iter(listed).map(async |Listed { key, size }| {
            match object::get(world, source, &key, Some(size)).await? {
                // Otherwise it has changed since the listing, and the next run copies it.
                Some(object) if object.size <= size => self.put_object(&key, object.bytes).await,
                _ => Ok(()),
            }
        });
        copies.buffer_unordered(COPIES_MAX).try_collect().await
    }

    pub(super) async fn delete_all(&self, keys: Vec<String>) -> Result<(), VolumeError> {
        let mut deletes = stream::iter(&keys)
            .map(|key| retry::delete(self.source.world(), self.target, key))
            .buffer_unordered(COPIES_MAX);
        while deletes.try_next().await?.is_some() {
            self.report.borrow_mut().deleted_objects += 1;
        }
        Ok(())
    }
}
