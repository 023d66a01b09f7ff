//! Lists the volumes of a prefix.

use futures_util::StreamExt;
use world::World;

use super::retry;
use crate::format::hint;
use crate::format::name::VOLUMES;
use crate::format::root::State;
use crate::map::lookup::READS_MAX;
use crate::{Bucket, FoundName, VolumeError, VolumeName};

const NAMES_PAGE_KEYS: usize = 1000;

impl<W: World> Bucket<W> {
    /// Sorted names of all volumes that are not purged. Costs at most one LIST per volume, plus a GET for each that has
    /// only a root. For interactive use, never for steady-state operation.
    pub async fn names(&self) -> Result<Vec<String>, VolumeError> {
        let checks = futures_util::stream::iter(self.volumes_after("", usize::MAX).await?).map(
            async |found| {
                let is_purged = found.is_bare && self.is_deleted(&found.name).await;
                (!is_purged).then(|| found.name.to_string())
            },
        );
        let mut names: Vec<String> = checks
            .buffered(READS_MAX)
            .filter_map(std::future::ready)
            .collect()
            .await;
        names.sort_unstable();
        Ok(names)
    }

    /// Lists up to `count_max` names after `after`, in key order, including purged volumes.
    pub async fn names_after(
        &self,
        after: &str,
        count_max: usize,
    ) -> Result<Vec<FoundName>, VolumeError> {
        self.list_names(after, count_max, |_, _| false).await
    }

    /// Like [`Self::names_after`], without the volumes whose purge is complete. A thousand of those cost one request.
    pub async fn volumes_after(
        &self,
        after: &str,
        count_max: usize,
    ) -> Result<Vec<FoundName>, VolumeError> {
        self.list_names(after, count_max, self.minimal_test()).await
    }

    /// `skips` gets the name and size of each root that has no other object beside it.
    async fn list_names(
        &self,
        after: &str,
        count_max: usize,
        skips: impl Fn(&VolumeName, u64) -> bool,
    ) -> Result<Vec<FoundName>, VolumeError> {
        let mut names = Vec::new();
        // `~` sorts after every character in our keys, so this skips the volume's objects.
        let past = |name: &str| format!("{VOLUMES}{name}/~");
        let mut after = (!after.is_empty()).then(|| past(after));
        while names.len() < count_max {
            let keys = retry::list(
                self.world(),
                self.store(),
                VOLUMES,
                after.as_deref(),
                NAMES_PAGE_KEYS,
            )
            .await?;
            let mut volumes: Vec<_> = keys
                .chunk_by(|a, b| directory(&a.key) == directory(&b.key))
                .collect();
            let is_last_page = keys.len() < NAMES_PAGE_KEYS;
            // A single key at the end of a page does not show whether its volume has more.
            volumes.pop_if(|it| it.len() == 1 && !is_last_page);
            for objects in volumes {
                let key = &objects[objects.len() - 1].key;
                let name = VolumeName::parse(directory(key)).ok().filter(|name| {
                    !matches!(objects, [only] if only.key == name.root_key() && skips(name, only.size))
                });
                names.extend(name.map(|name| FoundName {
                    // A release without hints does not delete them in a purge.
                    is_bare: *key == name.root_key()
                        && objects.iter().rev().skip(1).all(|it| hint::is_key(&it.key)),
                    name,
                }));
                after = Some(past(directory(key)).max(key.clone()));
            }
            if is_last_page {
                break;
            }
        }
        names.truncate(count_max);
        Ok(names)
    }

    /// An unreadable root counts as not deleted, so the volume stays listed.
    async fn is_deleted(&self, name: &VolumeName) -> bool {
        let stored = self.read_root(name).await;
        stored.is_ok_and(|it| it.is_some_and(|it| it.root.state == State::Deleted))
    }
}

/// The volume directory that a key is in.
fn directory(key: &str) -> &str {
    let path = key.strip_prefix(VOLUMES).unwrap_or(key);
    path.split('/').next().unwrap_or(path)
}
