//! Purging deletes a volume's objects and leaves its root as a tombstone (rule 20).
//!
//! ```text
//! swap the root to `Deleted` -> no pins? -> delete its objects -> delete its pins on other volumes
//! ```
//!
//! No fork can start after the swap, because forking reads the root after writing the pin. A later listing therefore
//! has all relevant pins. Each belongs to a live fork, an unfinished fork (which is tombstoned at once) or a reader.
//! Nothing is deleted while a pin remains.
//!
//! A name is reused by a compare-and-swap of its emptied tombstone. The root is never absent again, so a delayed create
//! fails. Epochs keep increasing and a purge deletes only objects up to the tombstone's epoch, so a delayed purge
//! cannot harm the next volume of that name.

use std::collections::{BTreeSet, VecDeque};

use blockcache::{Epoch, Id};
use futures_util::{StreamExt, TryStreamExt};
use world::{Listed, World};

use super::detached::is_maintained;
use super::sweep::parse;
use crate::VolumeError;
use crate::format::name::VolumeName;
use crate::format::pin::Pin;
use crate::format::root::{Home, Root, State, Stored};
use crate::gc::detached::despite_maintenance;
use crate::lineage::pins::{Cleans, Held, PinCache};
use crate::lineage::restore::{in_use, outrun};
use crate::store::bucket::{Bucket, exists, vanished};
use crate::store::retry;
use crate::store::root_swap::Swapped;

const PAGE: usize = 1000;
const DELETES_MAX: usize = 8;
/// Maximum scans of the pins. One scan tombstones an unfinished fork, and the next deletes its pin.
const LOOKS_MAX: usize = 4;
/// Maximum volumes that one purge visits while walking up the fork tree.
const VOLUMES_MAX: usize = 1000;

/// The result of purging one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Purged {
    pub name: String,
    pub deleted_objects: u64,
    pub deleted_bytes: u64,
    /// Describes the forks or readers that still need the data. If set, nothing was deleted.
    pub held_by: Option<String>,
}

impl<W: World> Bucket<W> {
    /// Tombstones a detached volume, so that it can no longer be opened or forked. Fails if the volume is open or in a
    /// group, or if the name now belongs to another volume, which guards against delayed requests. Idempotent. Also
    /// aborts a group fork that never finished forming.
    pub async fn entomb(&self, name: &str, volume: Id) -> Result<(), VolumeError> {
        self.parents().forget(name);
        despite_maintenance(name, async || self.try_entomb(name, volume).await).await
    }

    async fn try_entomb(&self, name: &str, volume: Id) -> Result<Option<()>, VolumeError> {
        let name = VolumeName::parse(name)?;
        let base = self.read_root(&name).await?;
        let base = base.ok_or_else(|| vanished(&name))?;
        if base.root.volume != volume.0 {
            return Err(another(&name));
        }
        if let Home::Group(group) = &base.home {
            return Err(VolumeError::Invalid(format!(
                "volume `{name}` is a member of group `{}` (with {}) and cannot be deleted: dissolve the group first",
                group.group.name,
                group.group.names()
            )));
        }
        match base.root.state {
            State::Deleted => return Ok(Some(())),
            State::Detached | State::Pending => {}
            State::Open if base.root.is_unfinished() => {}
            State::Open | State::Suspended => return Err(in_use(&base.root)),
        }
        let root = self.tombstone(&base.root);
        match self.swap(&name, &base, root).await? {
            Swapped::Landed(_) => Ok(Some(())),
            Swapped::Lost(now) if now.root.volume != volume.0 => Err(another(&name)),
            Swapped::Lost(now) if now.root.state == State::Deleted => Ok(Some(())),
            Swapped::Lost(now) if is_maintained(&base.root, &now.root) => Ok(None),
            Swapped::Lost(now) => Err(outrun(&now.root)),
        }
    }

    /// Tombstones a volume whose owner is presumed dead. Does nothing if the root has changed.
    pub(crate) async fn discard(
        &self,
        name: &VolumeName,
        base: &Stored,
    ) -> Result<(), VolumeError> {
        let root = self.tombstone(&base.root);
        Box::pin(self.swap(name, base, root)).await.map(drop)
    }

    /// The tombstone that replaces `root`.
    fn tombstone(&self, root: &Root) -> Root {
        let mut tomb = Root {
            owner: None,
            state: State::Deleted,
            snapshots: Vec::new(),
            durability: None,
            boot: None,
            ..self.after(root)
        };
        // Keep readers of the root from following references to deleted objects.
        (tomb.content.map, tomb.content.tail, tomb.content.inline) = Default::default();
        tomb
    }

    /// Tombstones a pending member of a group fork. The group is aborted first, or it could still form with members
    /// whose data is no longer pinned (`docs/internals/model.md`, mistake `burns-undissolved`). Does nothing if the
    /// group has formed meanwhile.
    pub(crate) async fn abandon(
        &self,
        name: &VolumeName,
        pending: &Stored,
    ) -> Result<(), VolumeError> {
        let mut root = self.tombstone(&pending.root);
        // The member has no forks or readers, so it needs no ancestors. If this process dies here, any other may delete
        // the leftover pins.
        root.volumes.truncate(1);
        match Box::pin(self.swap(name, pending, root)).await? {
            Swapped::Landed(_) => self.unpin(&pending.root).await,
            Swapped::Lost(_) => Ok(()),
        }
    }

    /// Deletes a tombstoned volume's objects, then those of deleted ancestors that only it needed. Reports progress to
    /// `tell` for each object. Safe to retry or cancel.
    pub async fn bury(
        &self,
        name: &str,
        tell: &impl Fn(&Purged),
    ) -> Result<Vec<Purged>, VolumeError> {
        let mut next = VecDeque::from([VolumeName::parse(name)?]);
        let (mut all, mut done, mut looks) = (Vec::new(), BTreeSet::new(), 0);
        while let Some(name) = next.pop_front() {
            if looks == VOLUMES_MAX || done.contains(&name) {
                continue;
            }
            looks += 1;
            let stored = self.read_root(&name).await?;
            let tomb = stored.filter(|stored| stored.root.state == State::Deleted);
            let Some(tomb) = tomb else {
                done.insert(name);
                continue;
            };
            let purged = Box::pin(self.bury_one(&name, &tomb, tell)).await?;
            if purged.held_by.is_none() {
                done.insert(name);
                for named in &tomb.root.volumes[1..] {
                    next.push_back(VolumeName::parse(&named.name)?);
                }
            }
            // A volume that was pinned on an earlier visit may be free now.
            all.retain(|before: &Purged| before.name != purged.name);
            all.push(purged);
        }
        Ok(all)
    }

    /// Empties and returns the tombstone of a name that is to be reused. Fails if its data is still needed.
    pub(crate) async fn vacant(&self, name: &VolumeName) -> Result<Stored, VolumeError> {
        let stored = self.read_root(name).await?;
        let tomb = stored.filter(|stored| stored.root.state == State::Deleted);
        let tomb = tomb.ok_or_else(|| exists(name))?;
        let purged = Box::pin(self.bury_one(name, &tomb, &|_| {})).await?;
        match purged.held_by {
            None => Ok(tomb),
            Some(by) => Err(VolumeError::Needed {
                name: name.to_string(),
                by,
            }),
        }
    }

    /// Replaces a tombstone with a new volume's first root. If the response was lost and the volume has been opened
    /// since, a fork still succeeds, but a create fails because the caller is not the owner.
    pub(crate) async fn reuse(
        &self,
        name: &VolumeName,
        tomb: &Stored,
        root: Root,
    ) -> Result<Stored, VolumeError> {
        let fork = root.parent.is_some().then_some(root.volume);
        match Box::pin(self.swap(name, tomb, root)).await? {
            Swapped::Landed(now) => Ok(*now),
            Swapped::Lost(now)
                if Some(now.root.volume) == fork && now.root.state != State::Deleted =>
            {
                Ok(*now)
            }
            Swapped::Lost(_) => Err(exists(name)),
        }
    }

    pub(crate) async fn bury_one(
        &self,
        name: &VolumeName,
        tomb: &Stored,
        tell: &impl Fn(&Purged),
    ) -> Result<Purged, VolumeError> {
        let mut purged = Purged {
            name: name.to_string(),
            ..Purged::default()
        };
        purged.held_by = self.holders(name, &tomb.root).await?;
        #[cfg(feature = "planted")]
        if self.is_planted(crate::Planted::PurgeHeld) {
            purged.held_by = None;
        }
        if purged.held_by.is_some() {
            return Ok(purged);
        }
        let hint = crate::format::hint::key(name.as_str(), Id(tomb.root.volume));
        let mut after: Option<String> = None;
        loop {
            let (world, store, prefix) = (self.world(), self.store(), name.prefix());
            let page = retry::list(world, store, &prefix, after.as_deref(), PAGE).await?;
            let own = page
                .iter()
                .filter(|it| is_of(it, tomb.root.epoch) || it.key == hint);
            let deleted = own.map(|it| async {
                retry::delete(world, store, &it.key).await?;
                Ok::<_, VolumeError>(it.size)
            });
            let mut deleted = futures_util::stream::iter(deleted).buffer_unordered(DELETES_MAX);
            while let Some(bytes) = deleted.try_next().await? {
                purged.deleted_objects += 1;
                purged.deleted_bytes += bytes;
                tell(&purged);
            }
            drop(deleted);
            after = page.last().map(|listed| listed.key.clone());
            if page.len() < PAGE {
                break;
            }
        }
        self.unpin(&tomb.root).await?;
        Ok(purged)
    }

    /// Describes the forks or readers that need the tombstoned volume's data. Aborts unfinished forks immediately.
    async fn holders(&self, name: &VolumeName, root: &Root) -> Result<Option<String>, VolumeError> {
        let (book, volume) = (PinCache::default(), Id(root.volume));
        let mut held = Held::default();
        for _ in 0..LOOKS_MAX {
            let looked = self.held(name, volume, &book, Some(Cleans::Purged));
            let looked = Box::pin(looked).await?;
            // Keep the fork names from earlier scans, because the pin cache does not store them.
            let mut forks = std::mem::take(&mut held.forks);
            held = looked;
            held.forks.append(&mut forks);
            if held.blocked_by.is_none() {
                break;
            }
        }
        if held.blocked_by.is_none() && held.cuts.is_empty() {
            return Ok(None);
        }
        let forks: Vec<String> = held.forks.into_iter().collect();
        Ok(Some(match (forks.is_empty(), held.blocked_by) {
            (false, _) => format!("its forks: {}", forks.join(", ")),
            (true, Some(pin)) => format!("`{pin}`, an unresolved pin"),
            (true, None) => {
                "a reader on this or another node, which keeps it open for a while after its last client"
                    .to_owned()
            }
        }))
    }

    /// Deletes the volume's pins on its ancestors. None of its objects may remain to reference them.
    async fn unpin(&self, root: &Root) -> Result<(), VolumeError> {
        let pin = Pin {
            child: root.volume,
            name: root.name.clone(),
            cut: None,
            over: None,
            reader: None,
        };
        let deleted = futures_util::stream::iter(&root.volumes[1..]).map(async |named| {
            retry::delete(self.world(), self.store(), &pin.key(&named.name)).await
        });
        Ok(deleted.buffer_unordered(DELETES_MAX).try_collect().await?)
    }

    /// The successor of `root`, with the next epoch and a new nonce.
    pub(crate) fn after(&self, root: &Root) -> Root {
        Root {
            predecessor: Some(root.as_predecessor()),
            epoch: root.epoch + 1,
            nonce: self.world().random_id(),
            ..root.clone()
        }
    }
}

fn another(name: &VolumeName) -> VolumeError {
    VolumeError::Invalid(format!(
        "volume `{name}` was not deleted: the name now belongs to a different volume"
    ))
}

fn is_of(listed: &Listed, epoch: u64) -> bool {
    parse(listed).is_some_and(|found| Epoch(found.epoch) <= Epoch(epoch))
}
