//! Keeps what the source has deleted for a while. See `docs/format/backup.md`.
//!
//! A root that a run replaces moves to the history. An object that the source has deleted is scheduled with the time of
//! the run that noticed it. A root in the history needs only objects that were scheduled in the same run or later, so it
//! expires no later than they do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use world::store::Part;
use world::{Store, UnixTime, World};

use super::{Backup, list, root_name};
use crate::format::name::{VOLUMES, VolumeName};
use crate::format::root::{Root, State};
use crate::store::{object, retry};
use crate::{Bucket, VolumeError};

const RETENTION: &str = "backup-retention";
const HISTORY: &str = "backup-history/";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retention {
    keep_ms: u64,
    /// When each object was found to be deleted in the source.
    scheduled: BTreeMap<String, u64>,
    /// The start of this run.
    #[serde(skip)]
    now_ms: u64,
}

impl Retention {
    pub(super) fn is_scheduled(&self, key: &str) -> bool {
        self.scheduled.contains_key(key)
    }

    fn is_expired(&self, since_ms: u64) -> bool {
        self.keep_ms == 0 || since_ms.saturating_add(self.keep_ms) <= self.now_ms
    }

    /// Replaces the schedule with these objects, and returns those that have expired.
    fn schedule(&mut self, obsolete: impl Iterator<Item = String>) -> Vec<String> {
        let dated = obsolete.map(|key| {
            let since_ms = self.scheduled.get(&key).map_or(self.now_ms, |it| *it);
            (key, since_ms)
        });
        let (expired, kept): (BTreeMap<_, _>, _) = dated.partition(|it| self.is_expired(it.1));
        self.scheduled = kept;
        expired.into_keys().collect()
    }
}

fn replaced_ms(key: &str) -> Option<u64> {
    key.strip_prefix(HISTORY)?.split_once('/')?.1.parse().ok()
}

fn directory(key: &str) -> Option<&str> {
    Some(key.strip_prefix(VOLUMES)?.split_once('/')?.0)
}

impl<W: World, T: Store> Backup<'_, W, T> {
    pub(super) async fn read_retention(&self) -> Result<(), VolumeError> {
        let (world, mut retention) = (self.source.world(), Retention::default());
        if let Some(object) = object::get(world, self.target, RETENTION, None).await? {
            let body = object.bytes.split_last_chunk::<32>();
            let body = body.filter(|(body, hash)| blake3::hash(body) == **hash);
            let decoded = body.and_then(|(body, _)| postcard::from_bytes(body).ok());
            retention = decoded.ok_or_else(|| {
                let what = "delete it from the copy, and set the time to keep deleted data again";
                VolumeError::damaged(RETENTION, what)
            })?;
            let mut objects = self.roots.objects.borrow_mut();
            objects.insert(RETENTION.to_owned(), object);
        }
        let to_ms = |it: Duration| u64::try_from(it.as_millis()).unwrap_or(u64::MAX);
        retention.keep_ms = self.options.keep_deleted.map_or(retention.keep_ms, to_ms);
        retention.now_ms = world.unix_time().0;
        self.retention.replace(retention);
        // An interrupted run must not leave a history that the next one does not know to keep.
        self.write_retention().await
    }

    async fn write_retention(&self) -> Result<(), VolumeError> {
        let is_stored = self.roots.objects.borrow().contains_key(RETENTION);
        if !is_stored && self.retention.borrow().keep_ms == 0 {
            return Ok(());
        }
        let mut body = postcard::to_vec(&*self.retention.borrow()).expect("plain data");
        body.extend(*blake3::hash(&body).as_bytes());
        self.put(RETENTION, body.into()).await
    }

    /// Moves the root that `next` will replace to the history, if it has a state that `next` lacks.
    pub(super) async fn keep_previous(&self, next: &Root) -> Result<(), VolumeError> {
        let Retention {
            keep_ms, now_ms, ..
        } = *self.retention.borrow();
        let previous = self.copied_root(&next.name).filter(|it| {
            let is_kept = (it.volume, &it.content) == (next.volume, &next.content)
                && it.snapshots.iter().all(|it| next.snapshots.contains(it));
            keep_ms > 0 && it.state != State::Deleted && (!is_kept || next.state == State::Deleted)
        });
        let Some(previous) = previous else {
            return Ok(());
        };
        let key = format!("{HISTORY}{}/{now_ms:016}", next.name);
        let body = Bytes::from(previous.encode(self.source.root_mac()));
        Ok(object::put(self.source.world(), self.target, &key, body).await?)
    }

    /// Nothing is deleted from a volume that has a fault or has vanished from the source, or from its ancestors.
    pub(super) async fn expire(&self) -> Result<(), VolumeError> {
        let mut sound = self.sound.take();
        let names = Vec::from_iter(
            self.roots
                .objects
                .borrow()
                .keys()
                .filter_map(|it| root_name(it)),
        );
        let unsound = names.iter().filter(|it| !sound.contains(it.as_str()));
        let roots = unsound.filter_map(|it| self.copied_root(it.as_str()));
        let needed: BTreeSet<String> = roots.flat_map(|it| it.volumes).map(|it| it.name).collect();
        sound.retain(|it| !needed.contains(it));

        let objects = self.objects.take();
        let history = objects.keys().filter(|key| {
            replaced_ms(key).is_some_and(|it| self.retention.borrow().is_expired(it))
        });
        self.delete_all(history.cloned().collect()).await?;
        let obsolete = objects.into_iter().filter(|(key, entry)| {
            entry.is_obsolete() && directory(key).is_some_and(|it| sound.contains(it))
        });
        let expired = self
            .retention
            .borrow_mut()
            .schedule(obsolete.map(|it| it.0));
        self.delete_all(expired).await?;
        self.write_retention().await
    }
}

impl<W: World> Bucket<W> {
    /// The volumes that a backup copy can restore and whose names start with `prefix`, each with the time of its newest state.
    pub async fn copied_volumes(
        &self,
        prefix: &str,
    ) -> Result<BTreeMap<String, UnixTime>, VolumeError> {
        let mut found = BTreeMap::new();
        let current = self.volumes_after("", usize::MAX).await?;
        let history = list(self.world(), self.store(), HISTORY).await?;
        let earlier = history.iter().filter_map(|it| {
            VolumeName::parse(it.key.strip_prefix(HISTORY)?.split_once('/')?.0).ok()
        });
        for name in BTreeSet::from_iter(current.into_iter().map(|it| it.name).chain(earlier)) {
            if name.as_str().starts_with(prefix)
                && let Some(root) = Box::pin(self.copied_root(&name, |_| true)).await?
            {
                found.insert(root.name, UnixTime(root.content.cut_time_ms));
            }
        }
        Ok(found)
    }

    /// The newest root of a volume in a backup copy that `is_wanted` accepts: its current one, or one from the history.
    pub(crate) async fn copied_root(
        &self,
        name: &VolumeName,
        is_wanted: impl Fn(&Root) -> bool,
    ) -> Result<Option<Root>, VolumeError> {
        let is_wanted = |it: &Root| it.state != State::Deleted && is_wanted(it);
        let current = Box::pin(self.read_root(name)).await?.map(|it| it.root);
        if let Some(root) = current.filter(is_wanted) {
            return Ok(Some(root));
        }
        let (world, store) = (self.world(), self.store());
        for listed in list(world, store, &format!("{HISTORY}{name}/"))
            .await?
            .iter()
            .rev()
        {
            let object = retry::get(world, store, &listed.key, Part::All).await?;
            let root = Root::decode(name, &object.bytes, self.root_mac())?;
            if is_wanted(&root) {
                return Ok(Some(root));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_expires_once_it_has_been_obsolete_for_the_whole_time() {
        let mut retention = Retention {
            keep_ms: 10,
            ..Retention::default()
        };
        let mut run = |now_ms, obsolete: &[&str]| {
            retention.now_ms = now_ms;
            retention.schedule(obsolete.iter().map(ToString::to_string))
        };
        assert!(run(100, &["a", "healed"]).is_empty());
        assert!(run(109, &["a", "b"]).is_empty());
        assert_eq!(run(110, &["a", "b", "healed"]), ["a"]);
        assert!(run(50, &["b", "healed"]).is_empty(), "the clock went back");
        assert_eq!(run(119, &["b", "healed"]), ["b"]);
    }
}
