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
        let checks = futures_util::stream::iter(self.names_after("", usize::MAX).await?).map(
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
                names.extend(VolumeName::parse(directory(key)).map(|name| FoundName {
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
