//! Deletes orphans: objects from interrupted uploads that no root has referenced or ever will (rule 21).
//!
//! An unreferenced object may be about to be published, so its epoch decides. If that is lower than the epoch of a root
//! read *after* the listing, the object can no longer be published. In the current epoch, only the owner knows which
//! uploads are in progress. Age is not a safe test (`docs/internals/model.md`, mistake `sweep-by-age`).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blockcache::{Epoch, Id};
use futures_util::{StreamExt, TryStreamExt};
use world::store::Part;
use world::{Listed, StoreError, StoreErrorKind, World};

use super::ledger::ObjectId;
use super::ledger_store::known;
use crate::format::container::{Kind, TRAILER_BYTES, volume_of};
use crate::format::extent::ObjectName;
use crate::format::name::object_key;
use crate::format::root::{Root, State, Stored, TailSegment};
use crate::lineage::pins::PinCache;
use crate::map::runs::Map;
use crate::store::bucket::{load_map, vanished};
use crate::store::reader::{Reader, Volumes};
use crate::store::retry;
use crate::{Fresh, Hold, Uploaded, Volume, VolumeError};

/// A volume's subdirectories whose object keys contain an epoch.
const FOLDERS: [&str; 3] = ["seg", "map", "boot"];
const PAGE: usize = 1000;
const DELETES_MAX: usize = 8;
/// Objects per batch. Bounds the sweep's memory.
const FOUND_MAX: usize = 1 << 20;

/// What a sweep found and did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    pub listed_objects: u64,
    pub deleted_objects: u64,
    pub deleted_bytes: u64,
    /// Set if deletion was skipped because the set of needed objects is unknown.
    pub kept_all: Option<KeptAll>,
}

/// Why a sweep deleted nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeptAll {
    /// The ledger may omit objects that snapshots need.
    HasGaps,
    /// The root is a tombstone: it references nothing, but forks may still need its objects. Purge handles these.
    Deleted,
}

/// Which objects a sweep lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// One epoch. Costs only a few LISTs if the epoch ended cleanly.
    Epoch(Epoch),
    /// All of the volume's objects.
    All,
}

/// The sweep's listing cursor.
#[derive(Default)]
struct Place {
    is_done: bool,
    after: Option<String>,
}

pub(crate) struct Found {
    key: String,
    pub(crate) id: ObjectId,
    pub(crate) epoch: u64,
    bytes: u64,
}

/// The objects that a volume accounts for, if they can be determined.
enum Named {
    All(Box<Names>),
    Unknown(KeptAll),
}

struct Names {
    root: Root,
    /// This handle owns the root's epoch.
    is_own: bool,
    /// Every object that the root or its ledger lists.
    ids: BTreeSet<ObjectId>,
}

impl<W: World> Volume<W> {
    /// Runs one sweep. Safe on any node, but only the owner deletes orphans of the current epoch.
    pub async fn sweep(&self, scope: Scope, deletes: crate::Deletes) -> Result<Swept, VolumeError> {
        self.sweep_by(scope, deletes, FOUND_MAX).await
    }

    /// Sweeps in batches of about `count` objects.
    pub(crate) async fn sweep_by(
        &self,
        scope: Scope,
        deletes: crate::Deletes,
        count: usize,
    ) -> Result<Swept, VolumeError> {
        let (mut swept, mut place) = (Swept::default(), <[Place; FOLDERS.len()]>::default());
        while place.iter().any(|it| !it.is_done) && swept.kept_all.is_none() {
            let found = self.found(scope, &mut place, count).await?;
            let more = Box::pin(self.sweep_found(found, deletes)).await?;
            swept.listed_objects += more.listed_objects;
            swept.deleted_objects += more.deleted_objects;
            swept.deleted_bytes += more.deleted_bytes;
            swept.kept_all = more.kept_all;
        }
        Ok(swept)
    }

    async fn sweep_found(
        &self,
        found: Vec<Found>,
        deletes: crate::Deletes,
    ) -> Result<Swept, VolumeError> {
        let mut swept = Swept {
            listed_objects: found.len() as u64,
            ..Swept::default()
        };
        if found.is_empty() {
            return Ok(swept);
        }
        // Copy before reading the root, so that an object published in between is in at least one of the two.
        let under_way = self.inner.fresh.borrow().clone();
        // Also before reading the root: the publish that confirms ownership may adopt a publish of the previous
        // process, which the root read here might not show yet.
        let was_own = self.inner.state.borrow().is_own();
        let Names { root, is_own, ids } = match Box::pin(self.named()).await? {
            Named::All(names) => *names,
            Named::Unknown(why) => {
                swept.kept_all = Some(why);
                return Ok(swept);
            }
        };
        let may_go = |it: &Found| match it.epoch.cmp(&root.epoch) {
            std::cmp::Ordering::Less => true,
            std::cmp::Ordering::Equal => was_own && is_own && !under_way.contains_key(&it.id),
            // Written by an owner that took over after the root was read.
            std::cmp::Ordering::Greater => false,
        };
        #[cfg(feature = "planted")]
        let may_go =
            |it: &Found| may_go(it) || self.inner.bucket.is_planted(crate::Planted::SweepByAge);
        let mut orphans: Vec<Found> = found.into_iter().filter(may_go).collect();
        orphans.retain(|it| !ids.contains(&it.id));
        let orphans = Box::pin(self.spare(orphans, Id(root.volume))).await?;
        swept.deleted_objects = orphans.len() as u64;
        swept.deleted_bytes = orphans.iter().map(|it| it.bytes).sum();
        if deletes == crate::Deletes::Not {
            return Ok(swept);
        }
        let bucket = &self.inner.bucket;
        let deleted = orphans.iter().map(|it| async move {
            Ok::<_, VolumeError>(retry::delete(bucket.world(), bucket.store(), &it.key).await?)
        });
        futures_util::stream::iter(deleted)
            .buffer_unordered(DELETES_MAX)
            .try_collect::<()>()
            .await?;
        Ok(swept)
    }

    /// Filters out objects that forks of another volume may need. Keys contain no volume id, so if a root was lost and
    /// a fork reused its name, two volumes share one directory (`docs/internals/volumes.md`). An object's trailer
    /// identifies its volume. Pins are read only if some object may be foreign.
    async fn spare(&self, orphans: Vec<Found>, volume: Id) -> Result<Vec<Found>, VolumeError> {
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let looked = orphans.into_iter().map(|it| async move {
            let end = Part::Suffix(TRAILER_BYTES as u64);
            let got = retry::get(bucket.world(), bucket.store(), &it.key, end).await;
            match got {
                Ok(object) => Ok((volume_of(&object.bytes) == Some(volume), it)),
                // Already deleted, so its volume is irrelevant.
                Err(error) if error.kind == StoreErrorKind::NotFound => Ok((true, it)),
                Err(error) if is_passing(&error) => Err(VolumeError::from(error)),
                // An unreadable object (storage class, bucket policy) must not block the sweep forever.
                Err(_) => Ok((false, it)),
            }
        });
        let looked = futures_util::stream::iter(looked).buffered(DELETES_MAX);
        let looked: Vec<(bool, Found)> = looked.try_collect().await?;
        let (own, others): (Vec<_>, Vec<_>) = looked.into_iter().partition(|(is_own, _)| *is_own);
        let mut may_go = own;
        if !others.is_empty() {
            let book = PinCache::default();
            let held = Box::pin(bucket.held(name, volume, &book, None)).await?;
            // Late uploads from a purged volume of the same name are safe to delete.
            if !held.has_strangers && held.blocked_by.is_none() {
                may_go.extend(others);
            }
        }
        Ok(may_go.into_iter().map(|(_, it)| it).collect())
    }

    /// Sweeps, once, an earlier epoch that ended without a detach. Call after a publish.
    pub async fn sweep_leavings(&self) -> Result<(), VolumeError> {
        let leavings = {
            let state = self.inner.state.borrow();
            state.leavings.filter(|_| state.is_proved)
        };
        if let Some(epoch) = leavings {
            let swept = self.sweep(Scope::Epoch(epoch), crate::Deletes::Really);
            let swept = Box::pin(swept).await?;
            self.inner.state.borrow_mut().leavings = None;
            if swept.deleted_objects > 0 {
                tracing::info!(
                    export = %self.inner.name,
                    objects = swept.deleted_objects,
                    bytes = swept.deleted_bytes,
                    "deleted objects left by an interrupted owner"
                );
            }
        }
        Ok(())
    }

    /// Deletes the unreferenced objects that this handle created. Call after the publish that released the volume, when
    /// no earlier publish can still succeed.
    pub async fn discard_fresh(&self) -> Result<(), VolumeError> {
        assert_eq!(self.inner.state.borrow().hold, Hold::Free, "it is given up");
        // Wait for a running maintenance pass, which may create more objects.
        let turn = self.inner.tidying.acquire().await;
        let _turn = turn.expect("nobody closes the semaphore");
        if self.inner.fresh.borrow().is_empty() {
            return Ok(());
        }
        // A publish may have succeeded without a response, while its retry planned different objects.
        let Named::All(named) = Box::pin(self.named()).await? else {
            return Ok(());
        };
        let mut fresh = std::mem::take(&mut *self.inner.fresh.borrow_mut());
        fresh.retain(|id, _| !named.ids.contains(id));
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let keys = fresh.into_values().flat_map(|object| {
            FOLDERS.map(|folder| object_key(name.as_str(), folder, object.epoch, object.id))
        });
        let deleted = futures_util::stream::iter(keys)
            .map(async |key| retry::delete(bucket.world(), bucket.store(), &key).await);
        Ok(deleted.buffer_unordered(DELETES_MAX).try_collect().await?)
    }

    /// Deletes the uploaded segments of a cut that will not be published.
    pub async fn give_back_uploads(&self, uploads: &[Uploaded]) {
        let segments: Vec<TailSegment> = uploads
            .iter()
            .filter(|it| it.body.is_none())
            .map(|it| it.in_tail(0))
            .collect();
        self.give_back(&Fresh::default(), &segments).await;
    }

    /// Deletes the objects of an unfinished edit, which no root will ever reference. They stay in `fresh`, because an
    /// unacknowledged upload may arrive later or a delete may fail. Releasing the volume cleans those up.
    pub(crate) async fn give_back(&self, made: &Fresh, uploads: &[TailSegment]) {
        let parts: Vec<ObjectName> = made.borrow().values().copied().collect();
        let parts = parts.into_iter().map(|part| (Kind::MapPart, part));
        let segments = uploads.iter();
        let segments = segments.map(|it| (Kind::Segment, it.object.name()));
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let deleted = parts.chain(segments).map(|(kind, object)| async move {
            let key = object_key(name.as_str(), kind.folder(), object.epoch, object.id);
            retry::delete(bucket.world(), bucket.store(), &key).await
        });
        let deleted = futures_util::stream::iter(deleted)
            .buffer_unordered(DELETES_MAX)
            .try_collect::<()>();
        if let Err(error) = deleted.await {
            tracing::info!(export = %name, %error, "objects from a failed map compaction remain in the store until the volume is released");
        }
    }

    /// The size of each object in the volume's directory.
    pub(crate) async fn stored_objects(&self) -> Result<BTreeMap<ObjectId, u64>, VolumeError> {
        self.inner.bucket.object_bytes(&self.inner.name).await
    }

    /// Lists the next batch of objects and advances the place of each folder.
    async fn found(
        &self,
        scope: Scope,
        places: &mut [Place; FOLDERS.len()],
        count: usize,
    ) -> Result<Vec<Found>, VolumeError> {
        let bucket = &self.inner.bucket;
        let page_max = PAGE.min(count);
        let mut found = Vec::new();
        while places.iter().any(|it| !it.is_done) && found.len() < count {
            let open = FOLDERS
                .iter()
                .zip(places.iter_mut())
                .filter(|it| !it.1.is_done);
            let pages = open.map(async |(folder, place)| {
                let prefix = match scope {
                    Scope::Epoch(epoch) => {
                        format!("{}{folder}/{:016x}-", self.inner.name.prefix(), epoch.0)
                    }
                    Scope::All => format!("{}{folder}/", self.inner.name.prefix()),
                };
                let after = place.after.take();
                let (world, store) = (bucket.world(), bucket.store());
                let page = retry::list(world, store, &prefix, after.as_deref(), page_max).await?;
                (place.is_done, place.after) =
                    (page.len() < page_max, page.last().map(|it| it.key.clone()));
                Ok::<_, VolumeError>(page)
            });
            found.extend(
                futures_util::future::try_join_all(pages)
                    .await?
                    .iter()
                    .flatten()
                    .filter_map(parse),
            );
        }
        Ok(found)
    }

    async fn named(&self) -> Result<Named, VolumeError> {
        let bucket = &self.inner.bucket;
        let stored = bucket.read_root(&self.inner.name).await?;
        let stored = stored.ok_or_else(|| vanished(&self.inner.name))?;
        let is_deleted = stored.root.state == State::Deleted;
        #[cfg(feature = "planted")]
        let is_deleted = is_deleted && !bucket.is_planted(crate::Planted::SweepTombstone);
        if is_deleted {
            return Ok(Named::Unknown(KeptAll::Deleted));
        }
        let (is_own, map, reader) = self.of_root(&stored).await?;
        if map.ledger.has_gaps {
            return Ok(Named::Unknown(KeptAll::HasGaps));
        }
        let root = stored.root;
        let mut ids = BTreeSet::new();
        let contents = root.snapshots.iter().map(|it| &it.content);
        for content in contents.chain([&root.content]) {
            ids.extend(content.map.map(|map| map.id));
            ids.extend(content.tail.iter().map(TailSegment::id));
        }
        ids.extend(root.boot.as_ref().map(|boot| boot.object.id));
        let ledger = &map.ledger;
        ids.extend(ledger.chunks.iter().map(|chunk| chunk.object.id));
        let mut add = |table: &super::ledger::Table| {
            ids.extend(table.live.iter().map(|entry| entry.id));
            ids.extend(table.dead.iter().map(|dead| dead.id));
        };
        add(&ledger.recent);
        let mut tables = Box::pin(super::ledger_store::load_chunks(&reader, ledger, |_| true));
        while let Some(table) = tables.next().await {
            let Ok(table) = known(table)? else {
                return Ok(Named::Unknown(KeptAll::HasGaps));
            };
            add(&table);
        }
        Ok(Named::All(Box::new(Names { root, is_own, ids })))
    }

    async fn of_root(&self, stored: &Stored) -> Result<(bool, Map, Reader<W>), VolumeError> {
        {
            let state = self.inner.state.borrow();
            if state.stored.is_same_as(stored) {
                let own = state.is_own();
                return Ok((own, state.map.clone(), self.reader(&state)));
            }
            if state.stored.root.volume != stored.root.volume {
                return Err(VolumeError::Invalid(format!(
                    "volume `{}` has been replaced",
                    self.inner.name
                )));
            }
        }
        let bucket = self.inner.bucket.clone();
        let volumes = Rc::new(Volumes::new(&stored.root, bucket.prefix_keys())?);
        let reader = Reader {
            bucket,
            volumes,
            cache: None,
            inline: stored.root.content.inline.clone(),
        };
        let map = load_map(&reader, stored.root.content.map.as_ref()).await?;
        let own = {
            let state = self.inner.state.borrow();
            let same = state.stored.root.epoch == stored.root.epoch;
            same && state.is_own()
        };
        Ok((own, map, reader))
    }
}

impl<W: World> crate::Bucket<W> {
    /// The size of each segment, map and boot object under a name.
    pub(crate) async fn object_bytes(
        &self,
        name: &crate::VolumeName,
    ) -> Result<BTreeMap<ObjectId, u64>, VolumeError> {
        let folders = FOLDERS.map(|it| format!("{}{it}/", name.prefix()));
        let listings = folders
            .iter()
            .map(|it| retry::list_all(self.world(), self.store(), it));
        let listed = futures_util::future::try_join_all(listings).await?;
        let found = listed.iter().flatten().filter_map(parse);
        Ok(found.map(|it| (it.id, it.bytes)).collect())
    }
}

fn is_passing(error: &StoreError) -> bool {
    matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown)
}

/// Parses an object key. `None` if it is not a segment, map or boot object key.
pub(crate) fn parse(listed: &Listed) -> Option<Found> {
    let (folder, name) = listed.key.rsplit_once('/')?;
    if !FOLDERS.iter().any(|it| folder.ends_with(&format!("/{it}"))) {
        return None;
    }
    let (epoch, id) = name.split_once('-')?;
    let epoch = u64::from_str_radix(epoch, 16).ok()?;
    let id = u128::from_str_radix(id, 16).ok()?;
    Some(Found {
        key: listed.key.clone(),
        id: id.to_be_bytes(),
        epoch,
        bytes: listed.size,
    })
}
