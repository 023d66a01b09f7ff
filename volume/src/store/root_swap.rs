//! Locates and replaces roots. [`Bucket::read_root`] and [`Bucket::swap`] handle both a volume's own root object and a
//! root stored in a group object (`group.rs`).
//!
//! ```text
//! group named by the volume's object   authoritative root
//! none, forming or abandoned           the volume's object
//! formed                               the group's entry; updates go to the group
//! dissolved                            the group's last entry; updates go to the volume's object
//! missing                              read again: a deleted group is no longer named
//! ```
//!
//! Each of these rules prevents a mistake listed in `docs/internals/model.md`:
//!
//! - Never treat a missing group as still forming. If it was lost, its members would open with stale data
//!   (`gone-is-forming`).
//! - Before trusting a volume's object that names a group, read it again after the group. A slow caller may have
//!   recreated a dissolved and deleted group (`looks-once`).
//! - Abandon a forming group before changing a member, or it could form from stale roots (`opens-forming`). If it has
//!   formed meanwhile, the root read earlier is stale (`swaps-what-was-forming`).

use std::rc::Rc;

use blockcache::Id;
use bytes::Bytes;
use world::store::Part;
use world::{ETag, Store, StoreError, StoreErrorKind, World};

use super::bucket::{Bucket, vanished};
#[cfg(feature = "planted")]
use super::publish::fenced;
use super::retry;
use crate::VolumeError;
use crate::format::name::VolumeName;
use crate::format::root::{Home, Root, Stored};
use crate::group::{self, Group, GroupState, Phase, StoredGroup};

/// Maximum reads of a volume that keeps changing groups. Each group takes two.
const LOOKS_MAX: u32 = 8;

/// The outcome of a compare-and-swap of a root.
pub(crate) enum Swapped {
    Landed(Box<Stored>),
    /// Holds the root found instead.
    Lost(Box<Stored>),
}

/// The outcome of swapping several roots that share an object.
pub(crate) enum SwappedAll {
    Landed(Vec<Stored>),
    Lost(Vec<Stored>),
}

/// The outcome of swapping a group's root.
pub(crate) enum SwappedGroup {
    Landed(Rc<StoredGroup>),
    /// Holds the group root found instead, or `None` if it was deleted.
    Lost(Option<Rc<StoredGroup>>),
}

/// The outcome of swapping a volume's own object, regardless of group membership.
pub(crate) enum SwappedOwn {
    Landed,
    /// Holds the root found instead.
    Lost(Box<Root>),
}

/// A conditional PUT, retried with the same body and ETag until its outcome is known.
struct Sending<'a, W: World> {
    bucket: &'a Bucket<W>,
    key: String,
    seen: &'a ETag,
    body: Bytes,
    attempt: u32,
}

/// The store's response to a conditional PUT.
enum Answer {
    Replaced(ETag),
    Gone,
    /// The caller must read the object to learn the outcome.
    Unclear(StoreError),
}

impl<W: World> Sending<'_, W> {
    async fn send(&mut self) -> Result<Answer, VolumeError> {
        loop {
            let store = self.bucket.store();
            let replaced = store.replace(&self.key, self.seen, self.body.clone());
            let error = match replaced.await {
                Ok(etag) => return Ok(Answer::Replaced(etag)),
                Err(error) => error,
            };
            match error.kind {
                StoreErrorKind::NotFound => return Ok(Answer::Gone),
                StoreErrorKind::Refused | StoreErrorKind::Unsupported => return Err(error.into()),
                StoreErrorKind::Conflict | StoreErrorKind::Unknown => {
                    return Ok(Answer::Unclear(error));
                }
                StoreErrorKind::Retry => self.again(error).await?,
            }
        }
    }

    /// Backs off before resending a request that has not taken effect. Fails once retries are exhausted.
    async fn again(&mut self, error: StoreError) -> Result<(), VolumeError> {
        if retry::is_last(&error, self.attempt) {
            return Err(error.into());
        }
        retry::back_off(self.bucket.world(), self.attempt, error.retry_after).await;
        self.attempt += 1;
        Ok(())
    }
}

impl<W: World> Bucket<W> {
    /// Reads and verifies a volume's authoritative root. Returns `None` if its key does not exist.
    pub(crate) async fn read_root(&self, name: &VolumeName) -> Result<Option<Stored>, VolumeError> {
        let mut missing = None;
        // The previous iteration's ETag and group, if the volume's own object looked authoritative.
        let mut before: Option<(ETag, Rc<StoredGroup>)> = None;
        for _ in 0..LOOKS_MAX {
            let Some((own, etag)) = self.read_own(name).await? else {
                return Ok(None);
            };
            let Some(named) = own.group.as_ref().map(|named| Id(named.id)) else {
                return Ok(Some(Stored::own(own, etag)));
            };
            if let Some((seen, group)) = before.take()
                && seen == etag
            {
                return resolved(name, own, etag, &group).map(Some);
            }
            if missing == Some(named) {
                break;
            }
            match self.read_group(named).await? {
                Some(group) if group.group.counts() => {
                    return resolved(name, own, etag, &group).map(Some);
                }
                // A slow caller may have recreated this group after it was dissolved and deleted. Read the volume
                // again: if it still names the group, that did not happen.
                Some(group) => before = Some((etag, group)),
                None => missing = Some(named),
            }
        }
        let key = missing.map_or_else(|| name.root_key(), group::key);
        Err(VolumeError::Vanished {
            name: name.to_string(),
            key,
        })
    }

    /// Like [`Self::read_root`], with one round trip instead of two if the volume is still a member of `group`. A formed
    /// group is authoritative at the time when it is read.
    pub(crate) async fn read_root_in(
        &self,
        name: &VolumeName,
        group: Option<Id>,
    ) -> Result<Option<Stored>, VolumeError> {
        if let Some(id) = group {
            let (own, group) = futures_util::join!(self.read_own(name), self.read_group(id));
            if let (Some((own, etag)), Ok(Some(group))) = (own?, group)
                && group.group.phase == Phase::Formed
                && own.group.as_ref().is_some_and(|it| it.id == id.0)
            {
                return resolved(name, own, etag, &group).map(Some);
            }
        }
        Box::pin(self.read_root(name)).await
    }

    /// Reads the volume's own root object, which may not be authoritative.
    pub(crate) async fn read_own(
        &self,
        name: &VolumeName,
    ) -> Result<Option<(Root, ETag)>, VolumeError> {
        let key = name.root_key();
        let object = match retry::get(self.world(), self.store(), &key, Part::All).await {
            Ok(object) => object,
            // Only `NotFound` proves absence (rule 16).
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let root = Root::decode(name, &object.bytes, self.root_mac())?;
        Ok(Some((root, object.etag)))
    }

    pub(crate) async fn read_group(&self, id: Id) -> Result<Option<Rc<StoredGroup>>, VolumeError> {
        let key = group::key(id);
        let object = match retry::get(self.world(), self.store(), &key, Part::All).await {
            Ok(object) => object,
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let group = Group::decode(id, &object.bytes, self.root_mac())?;
        let etag = object.etag;
        Ok(Some(Rc::new(StoredGroup { group, etag })))
    }

    /// Reads the current roots. Members of one group are read atomically.
    pub(crate) async fn read_roots(
        &self,
        names: &[VolumeName],
    ) -> Result<Vec<Stored>, VolumeError> {
        let mut roots: Vec<Stored> = Vec::with_capacity(names.len());
        for name in names {
            let known = roots.first().and_then(|first| match &first.home {
                Home::Group(group) => group.of_member(group.group.member(name.as_str())?),
                Home::Own | Home::Forming(_) => None,
            });
            let stored = match known {
                Some(known) => known,
                None => {
                    let stored = self.read_root(name).await?;
                    stored.ok_or_else(|| vanished(name))?
                }
            };
            roots.push(stored);
        }
        Ok(roots)
    }

    /// Compare-and-swaps the root `base`, tolerating lost responses.
    pub(crate) async fn swap(
        &self,
        name: &VolumeName,
        base: &Stored,
        root: Root,
    ) -> Result<Swapped, VolumeError> {
        match &base.home {
            Home::Own => Box::pin(self.swap_alone(name, base, root)).await,
            #[cfg(feature = "planted")]
            Home::Forming(_) if self.is_planted(crate::Planted::OpensForming) => {
                Box::pin(self.swap_alone(name, base, root)).await
            }
            Home::Forming(group) => match Box::pin(self.give_up(*group)).await? {
                Some(GroupState::GivenUp) => Box::pin(self.swap_alone(name, base, root)).await,
                // The group has formed, and possibly dissolved, since `base` was read. `base` is stale even if the
                // volume's own object is unchanged.
                Some(GroupState::Forming | GroupState::Formed | GroupState::Dissolved) | None => {
                    let now = self.read_root(name).await?;
                    let now = now.ok_or_else(|| vanished(name))?;
                    Ok(Swapped::Lost(Box::new(now)))
                }
            },
            Home::Group(group) => {
                let roots = vec![root];
                let swapped = Box::pin(self.swap_members(group, roots)).await?;
                let (now, is_ours) = match swapped {
                    SwappedAll::Landed(now) => (now, true),
                    SwappedAll::Lost(now) => (now, false),
                };
                let now = now.into_iter().next().ok_or_else(|| vanished(name))?;
                Ok(match is_ours {
                    true => Swapped::Landed(Box::new(now)),
                    false => Swapped::Lost(Box::new(now)),
                })
            }
        }
    }

    async fn swap_alone(
        &self,
        name: &VolumeName,
        base: &Stored,
        root: Root,
    ) -> Result<Swapped, VolumeError> {
        let nonce = root.nonce;
        let mut sending = Sending {
            bucket: self,
            key: name.root_key(),
            seen: &base.etag,
            body: Bytes::from(root.encode(self.root_mac())),
            attempt: 0,
        };
        loop {
            let error = match sending.send().await? {
                Answer::Replaced(etag) => {
                    return Ok(Swapped::Landed(Box::new(Stored::own(root, etag))));
                }
                Answer::Gone => return Err(vanished(name)),
                Answer::Unclear(error) => error,
            };
            #[cfg(feature = "planted")]
            if error.kind == StoreErrorKind::Conflict
                && self.is_planted(crate::Planted::OwnConflict)
            {
                return Err(fenced(base.root.epoch, &base.root));
            }
            let now = self.read_root(name).await?;
            let now = Box::new(now.ok_or_else(|| vanished(name))?);
            if now.root.nonce == nonce {
                return Ok(Swapped::Landed(now));
            }
            if !now.is_same_as(base) {
                // Re-encrypting or restoring an object can change its ETag but not its contents. That is no conflict.
                return match now.root == base.root {
                    true => Box::pin(self.swap_alone(name, &now, root)).await,
                    false => Ok(Swapped::Lost(now)),
                };
            }
            sending.again(error).await?;
        }
    }

    /// Replaces these members' entries in the group's root. All must have the same nonce. Results are in input order.
    pub(crate) async fn swap_members(
        &self,
        base: &Rc<StoredGroup>,
        roots: Vec<Root>,
    ) -> Result<SwappedAll, VolumeError> {
        let nonce = roots.first().map(|root| root.nonce);
        let nonce = nonce.expect("something is replaced");
        assert!(
            roots.iter().all(|root| root.nonce == nonce),
            "one change has one nonce"
        );
        let names = roots.iter().map(|root| VolumeName::parse(&root.name));
        let names: Vec<VolumeName> = names.collect::<Result<_, _>>()?;
        let next = base.group.with(&roots, nonce);
        match Box::pin(self.swap_group(base, next)).await? {
            SwappedGroup::Landed(now) => {
                let members = roots.iter().filter_map(|root| {
                    let member = now.group.member(&root.name)?;
                    now.of_member(member)
                });
                Ok(SwappedAll::Landed(members.collect()))
            }
            SwappedGroup::Lost(_) => {
                let now = Box::pin(self.read_roots(&names)).await?;
                // Matching nonces mean that the swap succeeded, its response was lost, and a later group update left
                // these members unchanged.
                match now.iter().all(|it| it.root.nonce == nonce) {
                    true => Ok(SwappedAll::Landed(now)),
                    false => Ok(SwappedAll::Lost(now)),
                }
            }
        }
    }

    /// Compare-and-swaps a group's root, tolerating lost responses.
    pub(crate) async fn swap_group(
        &self,
        base: &Rc<StoredGroup>,
        next: Group,
    ) -> Result<SwappedGroup, VolumeError> {
        let id = Id(next.id);
        let mut sending = Sending {
            bucket: self,
            key: group::key(id),
            seen: &base.etag,
            body: Bytes::from(next.encode(self.root_mac())?),
            attempt: 0,
        };
        loop {
            let error = match sending.send().await? {
                Answer::Replaced(etag) => {
                    let group = next;
                    return Ok(SwappedGroup::Landed(Rc::new(StoredGroup { group, etag })));
                }
                Answer::Gone => return Ok(SwappedGroup::Lost(None)),
                Answer::Unclear(error) => error,
            };
            #[cfg(feature = "planted")]
            if error.kind == StoreErrorKind::Conflict
                && self.is_planted(crate::Planted::OwnConflict)
                && let Some(root) = base.group.roots().next()
            {
                return Err(fenced(root.epoch, root));
            }
            let Some(now) = self.read_group(id).await? else {
                return Ok(SwappedGroup::Lost(None));
            };
            if now.group.nonce == next.nonce {
                return Ok(SwappedGroup::Landed(now));
            }
            if now.etag != base.etag {
                return match now.group == base.group {
                    true => Box::pin(self.swap_group(&now, next)).await,
                    false => Ok(SwappedGroup::Lost(Some(now))),
                };
            }
            sending.again(error).await?;
        }
    }

    /// Changes only the group reference in a volume's own object. The nonce stays the same, so `is_done` decides from
    /// the root read back whether the swap succeeded.
    pub(crate) async fn swap_own(
        &self,
        name: &VolumeName,
        seen: &ETag,
        root: &Root,
        is_done: impl Fn(&Root) -> bool,
    ) -> Result<SwappedOwn, VolumeError> {
        let mut sending = Sending {
            bucket: self,
            key: name.root_key(),
            seen,
            body: Bytes::from(root.encode(self.root_mac())),
            attempt: 0,
        };
        loop {
            let error = match sending.send().await? {
                Answer::Replaced(_) => return Ok(SwappedOwn::Landed),
                Answer::Gone => return Err(vanished(name)),
                Answer::Unclear(error) => error,
            };
            let now = self.read_own(name).await?;
            let (now, etag) = now.ok_or_else(|| vanished(name))?;
            if is_done(&now) {
                return Ok(SwappedOwn::Landed);
            }
            if etag != *seen {
                return Ok(SwappedOwn::Lost(Box::new(now)));
            }
            sending.again(error).await?;
        }
    }

    /// Abandons a forming group, so that its members' own roots stay authoritative. Returns the resulting state, which
    /// can be formed or dissolved if formation won the race. `None` means that the group was deleted after dissolving,
    /// or lost.
    pub(crate) async fn give_up(&self, id: Id) -> Result<Option<GroupState>, VolumeError> {
        let Some(group) = self.read_group(id).await? else {
            return Ok(None);
        };
        if group.group.phase != Phase::Forming {
            return Ok(Some(group.group.state()));
        }
        let next = group
            .group
            .turned(Phase::Dissolved, Id(self.world().random_id()));
        match Box::pin(self.swap_group(&group, next)).await? {
            SwappedGroup::Landed(now) => Ok(Some(now.group.state())),
            // Any competing update also ends the forming phase, so no retry is needed.
            SwappedGroup::Lost(now) => Ok(now.map(|now| now.group.state())),
        }
    }
}

/// Resolves the authoritative root from a volume's own object and the group that it names.
fn resolved(
    name: &VolumeName,
    own: Root,
    etag: ETag,
    group: &Rc<StoredGroup>,
) -> Result<Stored, VolumeError> {
    let member = group.group.member(name.as_str());
    let member = member.filter(|it| it.volume == own.volume).ok_or_else(|| {
        let what = format!(
            "its members are {}, but `{name}` also refers to it",
            group.group.names()
        );
        VolumeError::damaged(&group::key(Id(group.group.id)), what)
    })?;
    let Some(theirs) = group.of_member(member) else {
        let own = Stored::own(own, etag);
        return Ok(match group.group.phase {
            Phase::Forming | Phase::Formed => own,
            // The group is already abandoned, so a swap need not abandon it first.
            Phase::Dissolved => Stored {
                home: Home::Own,
                ..own
            },
        });
    };
    if theirs.root.epoch < own.epoch {
        let what = format!(
            "its entry for `{name}` (epoch {}) is older than the volume's own root (epoch {}): an older version was restored",
            theirs.root.epoch, own.epoch
        );
        return Err(VolumeError::damaged(&group::key(Id(group.group.id)), what));
    }
    match group.group.phase {
        Phase::Formed => Ok(theirs),
        // The next update goes to the volume's own object.
        Phase::Forming | Phase::Dissolved => Ok(Stored::own(
            Root {
                group: None,
                ..theirs.root
            },
            etag,
        )),
    }
}
