//! Purging deletes a volume's objects and leaves its root as a tombstone (rule 20).
//!
//! ```text
//! swap the root to `Deleted` -> delete the objects that no pin holds -> delete its pins on other volumes
//!                            -> no pins? -> make the tombstone minimal
//! ```
//!
//! No fork can start after the swap, because forking reads the root after writing the pin. A later listing therefore
//! has all relevant pins. Each belongs to a live fork, an unfinished fork (which is tombstoned at once) or a reader.
//! The ledger of the volume's last state tells which objects each of them holds.
//!
//! A name is reused by a compare-and-swap of its emptied tombstone. The root is never absent again, so a delayed create
//! fails. Epochs keep increasing and a purge deletes only objects up to the tombstone's epoch, so a delayed purge
//! cannot harm the next volume of that name.

use std::collections::{BTreeSet, VecDeque};

use blockcache::Id;
use futures_util::{StreamExt, TryStreamExt};
use world::{Listed, World};

use super::detached::is_maintained;
use super::ledger::{Dead, ObjectId};
use super::sweep::parse;
use crate::VolumeError;
use crate::format::container::Kind;
use crate::format::name::VolumeName;
use crate::format::pin::Pin;
use crate::format::root::{Home, Root, State, Stored};
use crate::gc::detached::despite_maintenance;
use crate::lineage::pins::{Cleans, Held, PinCache};
use crate::lineage::restore::{ended, in_use, outrun};
use crate::store::bucket::{Bucket, exists, vanished};
use crate::store::reader::Reader;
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
    /// Describes the forks or readers that still need some of the data.
    pub held_by: Option<String>,
}

/// The objects of a purged volume that stay.
enum Kept {
    Only(BTreeSet<ObjectId>),
    /// The ledger does not list all objects.
    AllBut(BTreeSet<ObjectId>),
}

impl Kept {
    fn has(&self, id: &ObjectId) -> bool {
        match self {
            Self::Only(kept) => kept.contains(id),
            Self::AllBut(unneeded) => !unneeded.contains(id),
        }
    }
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

    /// Deletes the objects of a tombstoned volume that no fork or reader needs, and then those of its deleted ancestors.
    /// Reports progress to `tell` for each object. Safe to retry or cancel.
    pub async fn bury(
        &self,
        name: &str,
        tell: &impl Fn(&Purged),
    ) -> Result<Vec<Purged>, VolumeError> {
        Box::pin(self.bury_lineage(name, true, tell)).await
    }

    /// Like [`Self::bury`], but leaves a volume alone while it has many forks, so the cost does not grow with their number.
    pub async fn bury_unless_shared(&self, name: &str) -> Result<Vec<Purged>, VolumeError> {
        Box::pin(self.bury_lineage(name, false, &|_| {})).await
    }

    async fn bury_lineage(
        &self,
        name: &str,
        reads_all_pins: bool,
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
            let holder = match reads_all_pins && looks == 1 {
                true => None,
                false => Box::pin(self.one_of_many(&name, Id(tomb.root.volume))).await?,
            };
            let mut purged = match holder {
                Some(holder) => Purged {
                    name: name.to_string(),
                    held_by: Some(format!("many forks or readers, such as {holder}")),
                    ..Purged::default()
                },
                None => Box::pin(self.bury_one(&name, &tomb, tell)).await?,
            };
            if purged.held_by.is_none() {
                Box::pin(self.minimize(&name, &tomb)).await?;
                done.insert(name);
            }
            // The others are its ancestors, which the first volume may have released even if it is still held.
            if purged.held_by.is_none() || looks == 1 {
                for named in &tomb.root.volumes[1..] {
                    next.push_back(VolumeName::parse(&named.name)?);
                }
            }
            // A volume that was pinned on an earlier visit may be free now.
            for before in all
                .extract_if(.., |it: &mut Purged| it.name == purged.name)
                .collect::<Vec<_>>()
            {
                purged.deleted_objects += before.deleted_objects;
                purged.deleted_bytes += before.deleted_bytes;
            }
            all.push(purged);
        }
        Ok(all)
    }

    /// Losing the swap is harmless: the name was reused, or another purge did the same.
    async fn minimize(&self, name: &VolumeName, tomb: &Stored) -> Result<(), VolumeError> {
        match tomb.root.next_minimal(self.world().unix_time()) {
            Some(minimal) => Box::pin(self.swap(name, tomb, minimal)).await.map(drop),
            None => Ok(()),
        }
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
        let swapped = match Box::pin(self.swap(name, tomb, root.clone())).await? {
            // The tombstone was made minimal meanwhile, which happens once.
            Swapped::Lost(now) if now.root.nonce == tomb.root.nonce => {
                Box::pin(self.swap(name, &now, root)).await?
            }
            swapped => swapped,
        };
        match swapped {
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
        let held = self.holders(name, &tomb.root).await?;
        #[cfg(feature = "planted")]
        let held = match self.is_planted(crate::Planted::PurgeHeld) {
            true => Held::default(),
            false => held,
        };
        let mut purged = Purged {
            name: name.to_string(),
            held_by: held.holders_text(),
            ..Purged::default()
        };
        if held.blocked_by.is_some() {
            return Ok(purged);
        }
        let hint = crate::format::hint::key(name.as_str(), Id(tomb.root.volume));
        let boot = format!("{}{}/", name.prefix(), Kind::Boot.folder());
        if let Some(kept) = Box::pin(self.kept(&tomb.root, &held)).await? {
            let is_unneeded = |it: &Listed| {
                // Forks inherit the boot object, which the ledger does not list.
                let is_inherited = !held.cuts.is_empty() && it.key.starts_with(&boot);
                let found = parse(it).filter(|it| it.epoch <= tomb.root.epoch && !is_inherited);
                it.key == hint || found.is_some_and(|it| !kept.has(&it.id))
            };
            Box::pin(self.delete_where(name, &is_unneeded, &mut purged, tell)).await?;
        }
        // Forks have pins of their own on the ancestors, but readers do not.
        if held.read_cuts.is_empty() {
            self.unpin(&tomb.root).await?;
        }
        Ok(purged)
    }

    /// The objects that the pins hold. `None` if that is unknown.
    async fn kept(&self, tomb: &Root, held: &Held) -> Result<Option<Kept>, VolumeError> {
        if held.cuts.is_empty() {
            return Ok(Some(Kept::Only(BTreeSet::new())));
        }
        let Some(last) = tomb.last_state() else {
            return Ok(None);
        };
        let (dead, has_gaps) = match ended(&Reader::of(self, tomb)?, &last).await {
            Err(error) if error.is_unreadable() => return Ok(None),
            listed => listed?,
        };
        // The next purge needs the ledger again.
        let is_ledger = |it: &Dead| {
            matches!(it.kind, Kind::MapIndex | Kind::Ledger) && it.last == last.content.cut_seq
        };
        let (kept, unneeded): (Vec<&Dead>, _) = dead
            .iter()
            .partition(|it| it.is_held(&held.cuts) || is_ledger(it));
        let ids = |all: Vec<&Dead>| all.iter().map(|it| it.id).collect();
        Ok(Some(match has_gaps || held.has_strangers {
            true => Kept::AllBut(ids(unneeded)),
            false => Kept::Only(ids(kept)),
        }))
    }

    async fn delete_where(
        &self,
        name: &VolumeName,
        is_unneeded: &impl Fn(&Listed) -> bool,
        purged: &mut Purged,
        tell: &impl Fn(&Purged),
    ) -> Result<(), VolumeError> {
        let mut after: Option<String> = None;
        loop {
            let (world, store, prefix) = (self.world(), self.store(), name.prefix());
            let page = retry::list(world, store, &prefix, after.as_deref(), PAGE).await?;
            let deleted = page.iter().filter(|it| is_unneeded(it)).map(|it| async {
                retry::delete(world, store, &it.key).await?;
                Ok::<_, VolumeError>(it.size)
            });
            let mut deleted = futures_util::stream::iter(deleted).buffer_unordered(DELETES_MAX);
            while let Some(bytes) = deleted.try_next().await? {
                purged.deleted_objects += 1;
                purged.deleted_bytes += bytes;
                tell(purged);
            }
            drop(deleted);
            after = page.last().map(|listed| listed.key.clone());
            if page.len() < PAGE {
                return Ok(());
            }
        }
    }

    /// Lists the pins of a tombstoned volume. Aborts unfinished forks immediately.
    async fn holders(&self, name: &VolumeName, root: &Root) -> Result<Held, VolumeError> {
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
        Ok(held)
    }

    /// Deletes the volume's pins on its ancestors.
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
