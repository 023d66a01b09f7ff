//! Takes ownership of and publishes a standalone volume, or all members of a group, with one compare-and-swap (rule
//! 30). Every publish goes through this module.
//!
//! Taking ownership raises every member's epoch. Otherwise a stale owner would treat another member's epoch as its own
//! and sweep the new owner's uploads (`docs/internals/model.md`, mistake `epoch-of-one`).

use std::cell::Cell;
use std::rc::Rc;

use blockcache::{Epoch, Id};
use futures_util::future::{join, join_all, try_join_all};
use world::World;
use world::sync::SemaphorePermit;

use super::StoredGroup;
use crate::format::container::ObjectRef;
use crate::format::name::VolumeName;
use crate::format::root::{Home, Root, State, Stored};
use crate::lineage::snapshots;

use crate::store::bucket::{Bucket, Loaded, vanished};
use crate::store::publish::{Plan, Planned, Published, owned, taken};
use crate::store::reader::Volumes;
use crate::store::root_swap::{Swapped, SwappedAll};
use crate::{
    BootReader, GroupName, Hold, Owner, Publish, RootView, Volume, VolumeError, VolumeState,
};

/// Limit on this cache's delayed earlier publishes that one publish may discover and adopt.
const ADOPTIONS_MAX: usize = 16;

/// Volumes that are owned and published together. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Members<W: World> {
    /// In group order.
    volumes: Rc<[Volume<W>]>,
    /// Index of the requested volume.
    asked: usize,
    /// The maps are empty until [`Self::load_maps`].
    lacks_maps: Rc<Cell<bool>>,
}

/// Selects work to run concurrently with the map load once the root is read. Each item saves a round trip on open.
pub trait Beside {
    /// Whether to prefetch the boot object.
    fn wants_boot(&self, boot: &ObjectRef) -> bool;

    /// The owner that takes the volume immediately, if any. Only for a released volume with no conflicting local state.
    /// If the map turns out to be unreadable, the volume is released again.
    fn taker(&self, root: &RootView) -> Option<Taker>;
}

/// A [`Beside`] that starts no extra work.
#[derive(Clone, Copy, Debug)]
pub struct Alone;

impl Beside for Alone {
    fn wants_boot(&self, _boot: &ObjectRef) -> bool {
        false
    }

    fn taker(&self, _root: &RootView) -> Option<Taker> {
        None
    }
}

/// Arguments for taking ownership, as in [`Members::take`].
#[derive(Clone, Debug)]
pub struct Taker {
    pub owner: Owner,
    pub nonce: Id,
    pub generation: Option<u64>,
}

impl<W: World> Bucket<W> {
    /// Opens a volume and the rest of its group for reading, at one point in time. Does not take ownership.
    pub async fn open_members(&self, name: &str) -> Result<Members<W>, VolumeError> {
        self.open_waking(name, &Alone).await
    }

    /// Like [`Self::open_members`], but runs the work that `beside` selects while the maps load.
    pub async fn open_waking(
        &self,
        name: &str,
        beside: &impl Beside,
    ) -> Result<Members<W>, VolumeError> {
        let (all, asked) = Box::pin(self.read_members(name, None)).await?;
        let opened = all.into_iter().map(|stored| {
            let boot = stored.root.boot.as_ref().map(|boot| &boot.object);
            let is_wanted = boot.is_some_and(|boot| beside.wants_boot(boot));
            let taker = match &stored.home {
                // The caller must first check that it can reach the journal.
                Home::Own if stored.root.durability.is_some() => None,
                Home::Own => beside.taker(&stored.view()),
                // Group members must be taken together, in one swap.
                Home::Group(_) | Home::Forming(_) => None,
            };
            async move {
                let wake = is_wanted
                    .then(|| BootReader::begin(self, &stored.root))
                    .flatten();
                let name = VolumeName::parse(&stored.root.name)?;
                let opening = Box::pin(self.opened(name.clone(), stored.clone()));
                let taking = self.take_beside(&name, &stored, taker);
                let (volume, taken) = join(opening, taking).await;
                if let (Err(_), Some(now)) = (&volume, &taken) {
                    self.give_back(&name, now).await;
                }
                let volume = volume?;
                volume.inner.wake.replace(wake);
                if let Some(now) = taken {
                    volume.took(&stored, now);
                }
                Ok::<_, VolumeError>(volume)
            }
        });
        let volumes = try_join_all(opened).await?.into();
        Ok(Members {
            volumes,
            asked,
            lacks_maps: Rc::default(),
        })
    }

    /// Like [`Self::open_members`], but reads only the roots, so that the maps can load while the volumes are taken.
    /// Nothing may be read or published before [`Members::load_maps`] has succeeded. `group` is the volume's last known
    /// group, which saves a round trip.
    pub async fn open_roots(
        &self,
        name: &str,
        group: Option<Id>,
    ) -> Result<Members<W>, VolumeError> {
        let (all, asked) = Box::pin(self.read_members(name, group)).await?;
        let volumes = all.into_iter().map(|stored| {
            let name = VolumeName::parse(&stored.root.name)?;
            let loaded = Loaded {
                volumes: Rc::new(Volumes::new(&stored.root, self.prefix_keys())?),
                stored,
                map: Default::default(),
                tail: Default::default(),
            };
            Ok(Volume::new(self.clone(), name, loaded, Hold::Free))
        });
        Ok(Members {
            volumes: volumes.collect::<Result<_, VolumeError>>()?,
            asked,
            lacks_maps: Rc::new(Cell::new(true)),
        })
    }

    /// The roots of a volume and the rest of its group, and the index of the volume among them.
    async fn read_members(
        &self,
        name: &str,
        group: Option<Id>,
    ) -> Result<(Vec<Stored>, usize), VolumeError> {
        let name = VolumeName::parse(name)?;
        let stored = self.read_root_in(&name, group).await?;
        let stored = stored.ok_or_else(|| vanished(&name))?;
        stored.root.check_finished()?;
        let group = match &stored.home {
            Home::Group(group) => Some(Rc::clone(group)),
            Home::Own | Home::Forming(_) => None,
        };
        let all = group.map_or_else(|| vec![stored], |group| group.of_all());
        let is_asked = |it: &Stored| it.root.name == name.as_str();
        let asked = all.iter().position(is_asked).unwrap_or_default();
        Ok((all, asked))
    }

    /// Releases a volume that was taken but is unreadable, so that another node can try.
    async fn give_back(&self, name: &VolumeName, taken: &Stored) {
        let mut root = taken.root.clone();
        root.state = State::Detached;
        root.owner = None;
        root.nonce = self.world().random_id();
        match Box::pin(self.swap(name, taken, root)).await {
            // `Lost` is fine: another owner has taken over.
            Ok(Swapped::Landed(_) | Swapped::Lost(_)) => {}
            Err(error) => {
                let epoch = taken.root.epoch;
                tracing::warn!(export = %name, %error, "cannot read the volume, and this node still owns it: reconnect here, or on another node run `glidefs export promote {name} --force --expected-epoch {epoch}`");
            }
        }
    }

    /// Returns `None` if ownership was not acquired or the outcome is unknown. The caller then takes the volume
    /// normally. If this swap did succeed, that attempt conflicts and the next finds this cache as the owner.
    async fn take_beside(
        &self,
        name: &VolumeName,
        base: &Stored,
        taker: Option<Taker>,
    ) -> Option<Stored> {
        let by = taker?;
        let root = taken(&base.root, &by.owner, by.nonce, None, by.generation).ok()?;
        let swapped = Box::pin(self.swap(name, base, root)).await;
        match swapped {
            // The map being loaded belongs to `base`, so the contents must match.
            Ok(Swapped::Landed(now)) => (now.root.content == base.root.content).then_some(*now),
            Ok(Swapped::Lost(_)) | Err(_) => None,
        }
    }
}

impl<W: World> Volume<W> {
    /// Wraps this volume as a set of one. Most operations on the set fail if the volume is in a group.
    pub(crate) fn alone(&self) -> Members<W> {
        Members {
            volumes: Rc::new([self.clone()]),
            asked: 0,
            lacks_maps: Rc::default(),
        }
    }

    fn stored_now(&self) -> Stored {
        self.inner.state.borrow().stored.clone()
    }

    /// Whether this handle may publish: it took or resumed ownership.
    pub fn is_ours(&self) -> bool {
        self.inner.state.borrow().hold == Hold::Held
    }

    /// The group root that holds this volume's root.
    fn group(&self) -> Option<Rc<StoredGroup>> {
        match &self.inner.state.borrow().stored.home {
            Home::Own | Home::Forming(_) => None,
            Home::Group(group) => Some(Rc::clone(group)),
        }
    }

    /// Maximum number of tail segments. Lower for group members.
    pub fn tail_max(&self) -> usize {
        self.inner.state.borrow().stored.tail_max()
    }
}

impl<W: World> Members<W> {
    /// Combines open handles: one standalone volume, or every member of a group exactly once, in any order. The first
    /// handle becomes the requested volume.
    pub fn of(mut volumes: Vec<Volume<W>>) -> Result<Self, VolumeError> {
        let first = volumes.first().map(|it| it.inner.name.clone());
        let first = first.ok_or_else(|| VolumeError::Invalid("no volume given".to_owned()))?;
        let group = volumes.iter().find_map(Volume::group);
        if let Some(group) = &group {
            let place = |volume: &Volume<W>| {
                let name = volume.inner.name.as_str();
                let mut members = group.group.members.iter();
                members.position(|member| member.name == name)
            };
            volumes.sort_by_key(place);
        }
        let asked = volumes.iter().position(|it| it.inner.name == first);
        let members = Self {
            volumes: volumes.into(),
            asked: asked.unwrap_or_default(),
            lacks_maps: Rc::default(),
        };
        members.check_whole("published")?;
        Ok(members)
    }

    /// Completes [`Bucket::open_roots`], and does nothing otherwise. It may run beside [`Self::take`], which does not
    /// change the volumes' contents.
    pub async fn load_maps(&self) -> Result<(), VolumeError> {
        if !self.lacks_maps.get() {
            return Ok(());
        }
        let loads = self.volumes.iter().map(async |volume| {
            let loaded = Box::pin(volume.inner.bucket.load(volume.stored_now())).await?;
            let mut state = volume.inner.state.borrow_mut();
            (state.map, state.tail) = (loaded.map, loaded.tail);
            Ok::<_, VolumeError>(())
        });
        try_join_all(loads).await?;
        self.lacks_maps.set(false);
        Ok(())
    }

    /// In group order, like all per-member lists.
    pub fn volumes(&self) -> &[Volume<W>] {
        &self.volumes
    }

    /// The requested volume.
    pub fn asked(&self) -> &Volume<W> {
        self.volumes.get(self.asked).expect("it is one of them")
    }

    /// `None` for a standalone volume.
    pub fn group(&self) -> Option<GroupName> {
        let group = self.asked().group()?;
        Some(GroupName {
            id: Id(group.group.id),
            name: group.group.name.clone(),
        })
    }

    /// Checks that the handles are exactly the volumes of one root object, at the same version.
    fn check_whole(&self, what: &str) -> Result<(), VolumeError> {
        let ours = self.volumes.iter().map(|it| it.root().volume.0);
        let name = &self.asked().inner.name;
        let Some(group) = self.volumes.iter().find_map(Volume::group) else {
            return match self.volumes.len() {
                1 => Ok(()),
                _ => Err(VolumeError::Invalid(format!(
                    "volume `{name}` is not in a group, so it cannot be {what} with other volumes: open it again"
                ))),
            };
        };
        let theirs = group.group.members.iter().map(|it| it.volume);
        if ours.eq(theirs) {
            let mut groups = self.volumes.iter().map(Volume::group);
            let is_same = groups.all(|it| it.is_some_and(|it| it.etag == group.etag));
            return is_same.then_some(()).ok_or_else(|| {
                VolumeError::Invalid(format!(
                    "the members of group `{}` were read at different times: reopen them together",
                    group.group.name
                ))
            });
        }
        Err(VolumeError::Invalid(format!(
            "volume `{name}` is a member of group `{}` and cannot be {what} without the others: open all of {}",
            group.group.name,
            group.group.names()
        )))
    }

    /// Takes ownership of all members with one swap that raises each epoch. Fails if another cache owns them and they
    /// are not detached, unless `force` matches the requested volume's epoch, which forces all members. Aborts a
    /// forming group. `generation` identifies the requesting placement.
    pub async fn take(
        &self,
        owner: &Owner,
        nonce: Id,
        force: Option<Epoch>,
        generation: Option<u64>,
    ) -> Result<Vec<RootView>, VolumeError> {
        self.take_placed(owner, nonce, force, &|_| generation).await
    }

    /// Like [`Self::take`], with a generation for each member, by name.
    pub async fn take_placed(
        &self,
        owner: &Owner,
        nonce: Id,
        force: Option<Epoch>,
        generation: &impl Fn(&str) -> Option<u64>,
    ) -> Result<Vec<RootView>, VolumeError> {
        self.check_whole("taken")?;
        let _turns = self.turns().await;
        let bases: Vec<Stored> = self.volumes.iter().map(Volume::stored_now).collect();
        let asked = self.asked().root().epoch;
        let is_forced = force == Some(asked);
        let roots = bases.iter().map(|base| {
            let force = is_forced.then_some(Epoch(base.root.epoch));
            taken(&base.root, owner, nonce, force, generation(&base.root.name))
        });
        let roots = roots.collect::<Result<Vec<Root>, _>>()?;
        #[cfg(feature = "planted")]
        let roots = self.raised(&bases, roots);
        Box::pin(self.enter_epoch(bases, roots)).await
    }

    /// Starts an epoch for maintenance, in which the volumes stay detached (rule 46). Fails if any of them is not detached.
    pub async fn claim_detached(&self) -> Result<(), VolumeError> {
        self.check_whole("maintained")?;
        for volume in self.volumes() {
            volume
                .inner
                .held_until
                .set(Box::pin(volume.newest_held_cut()).await?);
        }
        let _turns = self.turns().await;
        let bases: Vec<Stored> = self.volumes.iter().map(Volume::stored_now).collect();
        // Changing a member would abort a forming group.
        let is_free =
            |it: &Stored| it.root.state == State::Detached && !matches!(it.home, Home::Forming(_));
        if let Some(used) = bases.iter().find(|it| !is_free(it)) {
            return Err(owned(&used.root));
        }
        let nonce = self.asked().inner.bucket.world().random_id();
        let roots = bases
            .iter()
            .map(|Stored { root, .. }| Root {
                predecessor: Some(root.as_predecessor()),
                epoch: root.epoch + 1,
                nonce,
                ..root.clone()
            })
            .collect();
        Box::pin(self.enter_epoch(bases, roots)).await.map(drop)
    }

    async fn enter_epoch(
        &self,
        bases: Vec<Stored>,
        roots: Vec<Root>,
    ) -> Result<Vec<RootView>, VolumeError> {
        match Box::pin(self.swap(&bases, roots)).await? {
            SwappedAll::Landed(now) => {
                for (base, now) in bases.iter().zip(&now) {
                    // The in-memory map belongs to `base`, so the contents must match.
                    if now.root.content != base.root.content {
                        let what = "it has a takeover's nonce but a different cut";
                        let key = format!("nbd/{}/root", base.root.name);
                        return Err(VolumeError::damaged(&key, what));
                    }
                }
                let members = self.volumes.iter().zip(&bases).zip(now);
                Ok(members
                    .map(|((volume, base), now)| volume.took(base, now))
                    .collect())
            }
            SwappedAll::Lost(now) => {
                let now = now.get(self.asked).or(now.first());
                let now = now.expect("something is there instead");
                Err(owned(&now.root))
            }
        }
    }

    /// Resumes ownership of all members, or none, after a restart (rule 14). The roots must already record `owner`, and
    /// the next publish confirms it. `epochs` come from the log.
    pub fn resume(&self, owner: &Owner, epochs: &[Epoch]) -> Result<Vec<RootView>, VolumeError> {
        self.check_whole("resumed")?;
        assert_eq!(
            epochs.len(),
            self.volumes.len(),
            "each member has one epoch"
        );
        let members = self.volumes.iter().zip(epochs);
        for (volume, epoch) in members.clone() {
            volume.may_resume(owner, *epoch)?;
        }
        members
            .map(|(volume, epoch)| volume.resume(owner, *epoch))
            .collect()
    }

    /// Publishes the cuts of all members with one compare-and-swap. Segments are in write order; later ones win. An
    /// ambiguous response is resolved by reading the root back (rule 13), using the nonces in [`Publish::ours`].
    ///
    /// After [`VolumeError::Store`] the outcome is unknown and the same changes may be retried. After
    /// [`VolumeError::Overtaken`] a later cut of this log is published and installed, and the changes are obsolete.
    ///
    /// Returns the new roots. Their maps take effect with [`Members::install`].
    pub async fn publish(&self, changes: &[Publish]) -> Result<Vec<Published>, VolumeError> {
        self.check_whole("published")?;
        self.check(changes)?;
        assert!(
            !self.lacks_maps.get(),
            "the maps are loaded before a publish"
        );
        let _turns = self.turns().await;
        for _ in 0..ADOPTIONS_MAX {
            let bases = self.volumes.iter().map(Volume::holding);
            let bases = bases.collect::<Result<Vec<Stored>, _>>()?;
            let mut both = bases.iter().zip(changes);
            if both.all(|(base, change)| base.root.nonce == change.nonce.0) {
                // An earlier call succeeded and is already installed.
                return Box::pin(self.prepare(bases, changes, Vec::new())).await;
            }
            let (roots, planned) = Box::pin(self.plan(&bases, changes)).await?;
            match Box::pin(self.swap(&bases, roots)).await? {
                SwappedAll::Landed(now) => {
                    return Box::pin(self.prepare(now, changes, planned)).await;
                }
                SwappedAll::Lost(now) => {
                    let lost = self.volumes.iter().zip(&bases).zip(&now).zip(changes);
                    for (((volume, base), now), change) in lost {
                        volume.check_lost(base, now, change)?;
                    }
                    // Adopt our earlier publish. Its map must be installed before its data is marked clean.
                    let older = Box::pin(self.prepare(now, changes, planned)).await?;
                    let roots = self.install(older);
                    let mut both = roots.into_iter().zip(changes);
                    // Cuts have an extent limit, so this one may end before a cut taken prior to a restart. A group's
                    // cuts are simultaneous: if one member is ahead, none is behind.
                    if let Some((root, _)) = both.find(|(root, change)| root.cut > change.cut) {
                        return Err(VolumeError::Overtaken {
                            name: root.name,
                            at: root.cut,
                        });
                    }
                }
            }
        }
        let text = "more delayed publishes arrived than this cache can have sent";
        let key = self.asked().inner.name.root_key();
        Err(VolumeError::damaged(&key, text))
    }

    /// Atomically makes the maps of published roots visible to lookups.
    pub fn install(&self, published: Vec<Published>) -> Vec<RootView> {
        assert_eq!(
            published.len(),
            self.volumes.len(),
            "each member has its root"
        );
        let mut both = self.volumes.iter().zip(&published);
        if both.any(|(volume, published)| volume.is_beyond(published)) {
            return published.into_iter().map(|it| it.root).collect();
        }
        let both = self.volumes.iter().zip(published);
        both.map(|(volume, published)| volume.put_in_place(published))
            .collect()
    }

    /// Whether another user snapshot would fit.
    pub fn has_room_for_snapshot(&self) -> bool {
        let has_room = |it: &Volume<W>| it.inner.state.borrow().stored.root.has_room();
        let group = self.asked().group();
        let has_bytes = group.is_none_or(|it| it.group.has_room_for_snapshot());
        has_bytes && self.volumes.iter().all(has_room)
    }

    /// Acquires each member's publish permit, in group order to avoid deadlock.
    async fn turns(&self) -> Vec<SemaphorePermit<'_>> {
        let mut turns = Vec::with_capacity(self.volumes.len());
        for volume in self.volumes.iter() {
            turns.push(volume.turn().await);
        }
        turns
    }

    fn check(&self, changes: &[Publish]) -> Result<(), VolumeError> {
        let refused = |what: &str| {
            let name = &self.asked().inner.name;
            let text = format!("cannot publish volume `{name}` with its group: {what}");
            Err(VolumeError::Invalid(text))
        };
        let Some(first) = changes.first() else {
            return refused("there are no changes");
        };
        if changes.len() != self.volumes.len() {
            return refused("expected one change per member");
        }
        if changes.iter().any(|it| it.nonce != first.nonce) {
            return refused("their cuts have different nonces");
        }
        // Owning part of a group would prevent the rest from being opened.
        let state = |it: &Publish| it.state.unwrap_or(VolumeState::Open);
        if changes.iter().any(|it| state(it) != state(first)) {
            return refused("only some would be released");
        }
        Ok(())
    }

    /// Builds the new roots from `bases` and `changes`. Members run concurrently, and a failure in one does not cancel
    /// another's upload.
    async fn plan(
        &self,
        bases: &[Stored],
        changes: &[Publish],
    ) -> Result<(Vec<Root>, Vec<Planned>), VolumeError> {
        let now_ms = self.asked().inner.bucket.world().unix_time().0;
        let members = self.volumes.iter().zip(bases).zip(changes);
        let plans =
            members.map(|((volume, base), change)| Box::pin(volume.plan(base, change, now_ms)));
        let plans = join_all(plans).await.into_iter();
        let plans = plans.collect::<Result<Vec<Plan>, VolumeError>>()?;
        let (mut roots, planned): (Vec<_>, _) =
            plans.into_iter().map(|it| (it.root, it.planned)).unzip();
        snapshots::apply(bases, &mut roots, changes, now_ms);
        Ok((roots, planned))
    }

    async fn swap(&self, bases: &[Stored], roots: Vec<Root>) -> Result<SwappedAll, VolumeError> {
        let first = bases.first().expect("there is at least one member");
        let bucket = &self.asked().inner.bucket;
        match &first.home {
            Home::Group(group) => {
                let is_same = bases.iter().all(|it| it.is_version_of(first));
                assert!(is_same, "members are installed together");
                Box::pin(bucket.swap_members(group, roots)).await
            }
            Home::Own | Home::Forming(_) => {
                let root = roots.into_iter().next().expect("one for the one volume");
                let name = &self.asked().inner.name;
                let swapped = Box::pin(bucket.swap(name, first, root)).await?;
                Ok(match swapped {
                    Swapped::Landed(now) => SwappedAll::Landed(vec![*now]),
                    Swapped::Lost(now) => SwappedAll::Lost(vec![*now]),
                })
            }
        }
    }

    async fn prepare(
        &self,
        stored: Vec<Stored>,
        changes: &[Publish],
        planned: Vec<Planned>,
    ) -> Result<Vec<Published>, VolumeError> {
        let mut planned = planned.into_iter();
        let mut published = Vec::with_capacity(stored.len());
        for ((volume, stored), change) in self.volumes.iter().zip(stored).zip(changes) {
            let planned = planned.next();
            published.push(Box::pin(volume.prepare(stored, change, planned)).await?);
        }
        Ok(published)
    }
}

#[cfg(feature = "planted")]
impl<W: World> Members<W> {
    /// Injects [`crate::Planted::ReadsApart`]: reads members one by one while the owner keeps publishing.
    pub async fn read_apart(&self) -> Result<Self, VolumeError> {
        let bucket = &self.asked().inner.bucket;
        if self.volumes.len() == 1 || !bucket.is_planted(crate::Planted::ReadsApart) {
            return Ok(self.clone());
        }
        let mut volumes = Vec::with_capacity(self.volumes.len());
        for volume in self.volumes.iter() {
            let name = volume.inner.name.as_str();
            volumes.push(Box::pin(bucket.open_volume(name)).await?);
        }
        Ok(Self {
            volumes: volumes.into(),
            asked: self.asked,
            lacks_maps: Rc::default(),
        })
    }

    /// Injects [`crate::Planted::EpochOfOne`].
    fn raised(&self, bases: &[Stored], mut roots: Vec<Root>) -> Vec<Root> {
        let bucket = &self.asked().inner.bucket;
        if bucket.is_planted(crate::Planted::EpochOfOne) {
            let all = roots.iter_mut().zip(bases).enumerate();
            for (_, (root, base)) in all.filter(|(place, _)| *place != self.asked) {
                root.epoch = base.root.epoch;
            }
        }
        roots
    }
}
