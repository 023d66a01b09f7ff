//! Atomically forms and dissolves groups of detached volumes (rule 30). Each object indicates which one is
//! authoritative, so a process may crash or stall between any two steps.
//!
//! ```text
//! form:     create the group (forming) -> add its reference to each member's root -> commit those roots to the group
//! dissolve: mark the group dissolved (contents kept) -> restore each member's own root -> delete the group
//! ```
//!
//! Each constraint prevents the named mistake in `docs/internals/model.md`:
//!
//! - Only roots that already reference the group are committed. An owner may have replaced a root read earlier
//!   (`commits-first`). Taking a member in between aborts the group ([`Bucket::swap`]).
//! - An aborted group is never deleted, because its creator may still add references to it (`deletes-given-up`).
//! - A formed group is deleted only when no root references it (`deletes-early`).
//! - A member gets the reference only at the epoch from which the group id was derived. Otherwise a duplicate call that
//!   stalled until the group was deleted would make the member impossible to open (`tells-what-is-over`).
//! - Such a call may also recreate the forming group, so every create sends unique bytes (`creates-alike`).

use std::collections::BTreeSet;
use std::rc::Rc;

use blockcache::Id;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use world::{Store, StoreErrorKind, World};

use super::{
    GROUP_MEMBERS_MAX, GROUP_MEMBERS_MIN, GROUPS, Group, GroupState, GroupView, Member, Phase,
    StoredGroup,
};
use crate::format::name::VolumeName;
use crate::format::root::{GroupRef, Home, Root, State, Stored};
use crate::gc::detached::{despite_maintenance, is_maintained};
use crate::group;
use crate::lineage::restore::in_use;
use crate::store::bucket::{Bucket, vanished};
use crate::store::retry;
use crate::store::root_swap::{SwappedGroup, SwappedOwn};
use crate::{VolumeError, VolumeState};

/// Maximum concurrent root reads.
const READS_MAX: usize = 8;
/// Attempts per call: resume an earlier call's group, then start a new one if a member has changed since.
const ROUNDS_MAX: usize = 2;
/// Keys per LIST page.
const PAGE: usize = 1000;

/// An idempotent request to form a group.
#[derive(Clone, Debug)]
pub struct Form {
    name: VolumeName,
    request: Id,
    members: Vec<VolumeName>,
}

impl Form {
    /// `request` is random, or derived from the request so that retries match.
    pub fn new(name: &str, request: Id, members: &[String]) -> Result<Self, VolumeError> {
        let name = VolumeName::parse(name)?;
        let members = members.iter().map(|it| VolumeName::parse(it));
        let members = members.collect::<Result<Vec<_>, _>>()?;
        check_members(&name, &members)?;
        Ok(Self {
            name,
            request,
            members,
        })
    }

    /// Derives the group id from the members' `epochs` before joining. Epochs never repeat, so a retry after a dissolve
    /// cannot resurrect the group being deleted. The first half of the id depends only on the request.
    fn id(&self, stored: &[Stored], epochs: &[u64]) -> Id {
        let mut hasher = blake3::Hasher::new_derive_key("glidefs 1 id of a group");
        hasher.update(&self.request.0);
        for (it, epoch) in stored.iter().zip(epochs) {
            hasher.update(&it.root.volume);
            hasher.update(&epoch.to_le_bytes());
        }
        let hash = hasher.finalize();
        let rest: [u8; 8] = *hash.as_bytes().first_chunk().expect("8 of 32");
        let mut id = [0; 16];
        for (to, from) in id.iter_mut().zip(self.first_half().into_iter().chain(rest)) {
            *to = from;
        }
        Id(id)
    }

    fn first_half(&self) -> [u8; 8] {
        let mut hasher = blake3::Hasher::new_derive_key("glidefs 1 first half of a group's id");
        hasher.update(&self.request.0);
        *hasher.finalize().as_bytes().first_chunk().expect("8 of 32")
    }

    /// Whether a call of this request created `group`.
    fn is_begun(&self, group: &Group) -> bool {
        group.id.starts_with(&self.first_half()) && self.is_of(group)
    }

    fn is_of(&self, group: &Group) -> bool {
        let members = group.members.iter().map(|it| it.name.as_str());
        group.name == self.name.as_str() && members.eq(self.members.iter().map(VolumeName::as_str))
    }
}

/// The group, if it is already formed.
fn formed(form: &Form, stored: &[Stored]) -> Option<GroupView> {
    let Home::Group(group) = &stored.first()?.home else {
        return None;
    };
    form.is_of(&group.group).then(|| group.view())
}

/// Checks that the members are distinct and their count is within the limits.
pub(crate) fn check_members(name: &VolumeName, members: &[VolumeName]) -> Result<(), VolumeError> {
    let count = members.iter().collect::<BTreeSet<_>>().len();
    if count != members.len() {
        return Err(VolumeError::Invalid(format!(
            "group `{name}` lists a volume twice: specify each once"
        )));
    }
    if !(GROUP_MEMBERS_MIN..=GROUP_MEMBERS_MAX).contains(&count) {
        return Err(VolumeError::Invalid(format!(
            "group `{name}` would have {count} volumes: a group must have {GROUP_MEMBERS_MIN} to {GROUP_MEMBERS_MAX}"
        )));
    }
    Ok(())
}

impl<W: World> Bucket<W> {
    /// Forms a group of detached volumes. Idempotent, and may be retried after a store error. Other failures abort the
    /// group immediately, leaving the members standalone.
    pub async fn form(&self, form: &Form) -> Result<GroupView, VolumeError> {
        for _ in 0..ROUNDS_MAX {
            let reads = form.members.iter().map(|name| async move {
                let stored = self.read_root(name).await?;
                stored.ok_or_else(|| vanished(name))
            });
            let reads = futures_util::stream::iter(reads).buffered(READS_MAX);
            let stored: Vec<Stored> = Box::pin(reads.try_collect()).await?;
            if let Some(done) = formed(form, &stored) {
                return Ok(done);
            }
            let forming = Box::pin(self.forming(form, &stored)).await?;
            match forming.group.phase {
                Phase::Formed => return Ok(forming.view()),
                Phase::Dissolved => return Err(over(&forming.group)),
                Phase::Forming => {}
            }
            let id = Id(forming.group.id);
            let epochs = epochs_before(&stored, id);
            if form.id(&stored, &epochs) == id {
                return Box::pin(self.finish(&forming, &epochs)).await;
            }
            // An earlier call created the group, and a member that it had not yet updated has changed since.
            Box::pin(self.give_up(id)).await?;
        }
        Err(VolumeError::Invalid(format!(
            "the volumes of group `{}` keep being modified concurrently: try again when no client is opening them",
            form.name
        )))
    }

    /// Adds the group reference to each member, then commits the group.
    async fn finish(
        &self,
        forming: &Rc<StoredGroup>,
        epochs: &[u64],
    ) -> Result<GroupView, VolumeError> {
        let id = Id(forming.group.id);
        match Box::pin(self.tell_all(forming, epochs)).await {
            Ok(roots) => Box::pin(self.commit(forming, &roots)).await,
            // The outcome is unknown. A retry resumes from here.
            Err(error @ VolumeError::Store(_)) => Err(error),
            Err(error) => match Box::pin(self.give_up(id)).await? {
                // Another call of the same request formed it.
                Some(GroupState::Formed) => {
                    let now = self.read_group(id).await?;
                    now.map(|now| now.view()).ok_or(error)
                }
                Some(GroupState::Forming | GroupState::Dissolved | GroupState::GivenUp) | None => {
                    Err(error)
                }
            },
        }
    }

    /// Returns an earlier call's forming group, which some members may already reference, or creates one.
    async fn forming(
        &self,
        form: &Form,
        stored: &[Stored],
    ) -> Result<Rc<StoredGroup>, VolumeError> {
        let mut named = stored.iter().filter_map(|it| match it.home {
            Home::Forming(group) => Some(group),
            Home::Own | Home::Group(_) => None,
        });
        let group = match named.next() {
            Some(id) => self.read_group(id).await?,
            None => None,
        };
        if let Some(ours) = group.filter(|it| form.is_begun(&it.group)) {
            return Ok(ours);
        }
        stored.iter().try_for_each(check_free)?;
        let members = stored.iter().map(|it| Member {
            volume: it.root.volume,
            name: it.root.name.clone(),
            root: None,
        });
        let epochs: Vec<u64> = stored.iter().map(|it| it.root.epoch).collect();
        let group = Group {
            id: form.id(stored, &epochs).0,
            name: form.name.to_string(),
            // `create_group` sets a new nonce per attempt.
            nonce: [0; 16],
            phase: Phase::Forming,
            members: members.collect(),
        };
        let roots: Vec<Root> = stored.iter().map(|it| it.root.clone()).collect();
        check_room(&group.with(&roots, group.nonce))?;
        Box::pin(self.create_group(group)).await
    }

    /// Creates a forming group root, or returns the root that another call of the same request created.
    ///
    /// Each attempt uses a new nonce, because a delayed PUT can recreate a deleted group. With identical bytes, and so
    /// the same ETag, a delayed commit could then form the group from stale roots.
    pub(crate) async fn create_group(&self, group: Group) -> Result<Rc<StoredGroup>, VolumeError> {
        let id = Id(group.id);
        let key = group::key(id);
        let mut attempt = 0;
        loop {
            let sent = Group {
                nonce: self.world().random_id(),
                ..group.clone()
            };
            let body = Bytes::from(sent.encode(self.root_mac())?);
            let Err(error) = self.store().create(&key, body).await else {
                break;
            };
            let is_conflict = error.kind == StoreErrorKind::Conflict;
            if is_conflict && let Some(there) = self.read_group(id).await? {
                return Ok(there);
            }
            // Some stores report spurious conflicts.
            let is_passing = is_conflict && !retry::is_last(&error, attempt);
            if !is_passing && !retry::may_repeat(&error, attempt) {
                return Err(error.into());
            }
            retry::back_off(self.world(), attempt, error.retry_after).await;
            attempt += 1;
        }
        let there = self.read_group(id).await?;
        there.ok_or_else(|| gone(id, &group.name))
    }

    /// Adds the group reference to each member's root and returns the roots. `epochs` are from before joining.
    pub(crate) async fn tell_all(
        &self,
        forming: &StoredGroup,
        epochs: &[u64],
    ) -> Result<Vec<Root>, VolumeError> {
        let members = forming.group.members.iter().zip(epochs);
        let told = members.map(|(member, epoch)| {
            Box::pin(despite_maintenance(&member.name, async || {
                self.tell(member, *epoch, forming).await
            }))
        });
        join_all(told).await.into_iter().collect()
    }

    /// Adds the reference to one member. Keeps its contents and last publish nonce, so caches stay valid (rule 11).
    async fn tell(
        &self,
        member: &Member,
        epoch: u64,
        forming: &StoredGroup,
    ) -> Result<Option<Root>, VolumeError> {
        let name = VolumeName::parse(&member.name)?;
        let base = self.read_root(&name).await?;
        let base = base.ok_or_else(|| vanished(&name))?;
        if base.root.volume != member.volume {
            return Err(VolumeError::Invalid(format!(
                "volume `{name}` was replaced while group `{}` was being created: create a new group",
                forming.group.name
            )));
        }
        let id = forming.group.id;
        if base.home == Home::Forming(Id(id)) {
            // An earlier call already added it.
            return Ok(Some(base.root));
        }
        check_free(&base)?;
        // At another epoch, the member may already have joined and left this group, which is now deleted.
        if base.root.epoch != epoch {
            return Err(changed(&name));
        }
        let next = Root {
            group: Some(forming.group.reference()),
            ..later(&base.root)
        };
        let is_told = |now: &Root| does_name(now, id);
        let swapped = self.swap_own(&name, &base.etag, &next, is_told);
        match Box::pin(swapped).await? {
            SwappedOwn::Landed => Ok(Some(Root {
                group: None,
                ..next
            })),
            SwappedOwn::Lost(now) if now.state == State::Open => Err(in_use(&now)),
            SwappedOwn::Lost(now) if is_maintained(&base.root, &now) => Ok(None),
            SwappedOwn::Lost(_) => Err(changed(&name)),
        }
    }

    /// Marks the group formed with these roots. Every member must already reference the group.
    pub(crate) async fn commit(
        &self,
        forming: &Rc<StoredGroup>,
        roots: &[Root],
    ) -> Result<GroupView, VolumeError> {
        let nonce = Id(self.world().random_id());
        let next = forming.group.turned(Phase::Formed, nonce);
        let next = next.with(roots, nonce.0);
        let name = &forming.group.name;
        let lost = || gone(Id(forming.group.id), name);
        let now = match Box::pin(self.swap_group(forming, next)).await? {
            SwappedGroup::Landed(now) => now,
            SwappedGroup::Lost(now) => now.ok_or_else(lost)?,
        };
        match now.group.phase {
            Phase::Formed => Ok(now.view()),
            Phase::Forming | Phase::Dissolved => Err(over(&now.group)),
        }
    }

    /// Turns the members of a detached group into standalone volumes. Idempotent and resumable: a missing group counts
    /// as dissolved. Also cleans up after a forming or aborted group.
    pub async fn dissolve(&self, id: Id) -> Result<Option<GroupView>, VolumeError> {
        let Some(base) = self.read_group(id).await? else {
            return Ok(None);
        };
        let dissolved = match base.group.phase {
            Phase::Dissolved => base,
            Phase::Formed | Phase::Forming => {
                let mut roots = base.group.roots();
                if let Some(root) = roots.find(|root| root.state == State::Open) {
                    return Err(in_use(root));
                }
                let nonce = Id(self.world().random_id());
                let next = base.group.turned(Phase::Dissolved, nonce);
                match Box::pin(self.swap_group(&base, next)).await? {
                    SwappedGroup::Landed(now) => now,
                    SwappedGroup::Lost(None) => return Ok(None),
                    SwappedGroup::Lost(Some(now)) if now.group.phase == Phase::Dissolved => now,
                    SwappedGroup::Lost(Some(now)) => {
                        let open = now.group.roots().find(|root| root.state == State::Open);
                        return Err(match open {
                            Some(root) => in_use(root),
                            None => VolumeError::Invalid(format!(
                                "group `{}` was modified concurrently: try again",
                                now.group.name
                            )),
                        });
                    }
                }
            }
        };
        let members = dissolved.group.members.iter();
        let are_out: Result<Vec<bool>, _> =
            join_all(members.map(|it| Box::pin(self.let_out(it, id))))
                .await
                .into_iter()
                .collect();
        if !are_out?.contains(&false) && dissolved.group.counts() && !self.keeps_dissolved_groups()
        {
            let key = group::key(id);
            retry::delete(self.world(), self.store(), &key).await?;
        }
        Ok(Some(dissolved.view()))
    }

    /// Restores the own root of a dissolved group's member. Returns false if it may still reference the group.
    async fn let_out(&self, member: &Member, id: Id) -> Result<bool, VolumeError> {
        let name = VolumeName::parse(&member.name)?;
        let Some((own, etag)) = self.read_own(&name).await? else {
            return Ok(false);
        };
        if !does_name(&own, id.0) {
            return Ok(true);
        }
        let Some(now) = self.read_root(&name).await? else {
            return Ok(false);
        };
        if now.root.state == State::Pending {
            Box::pin(self.abandon(&name, &now)).await?;
            return Ok(true);
        }
        if now.etag != etag || now.home != Home::Own {
            // The member was opened or joined another group, or the same bytes were rewritten and still need the group.
            let own = self.read_own(&name).await?;
            return Ok(own.is_some_and(|(own, _)| !does_name(&own, id.0)));
        }
        let next = later(&now.root);
        let is_out = |now: &Root| !does_name(now, id.0);
        let swapped = self.swap_own(&name, &etag, &next, is_out);
        match Box::pin(swapped).await? {
            SwappedOwn::Landed => Ok(true),
            SwappedOwn::Lost(now) => Ok(!does_name(&now, id.0)),
        }
    }

    /// The formed group that a volume belongs to, if any.
    pub async fn group_of(&self, name: &str) -> Result<Option<GroupView>, VolumeError> {
        let name = VolumeName::parse(name)?;
        let stored = self.read_root(&name).await?;
        let stored = stored.ok_or_else(|| vanished(&name))?;
        Ok(match stored.home {
            Home::Group(group) => Some(group.view()),
            Home::Own | Home::Forming(_) => None,
        })
    }

    /// Reads a group by id. `None` if its root does not exist.
    pub async fn group(&self, id: Id) -> Result<Option<GroupView>, VolumeError> {
        let group = self.read_group(id).await?;
        Ok(group.map(|group| group.view()))
    }

    /// Lists up to `count_max` groups in any state with ids after `after`. For operator commands: it costs a LIST, plus
    /// a GET per group.
    pub async fn groups_after(
        &self,
        after: Option<Id>,
        count_max: usize,
    ) -> Result<Vec<GroupView>, VolumeError> {
        let mut after = after.map(group::key);
        let mut groups = Vec::new();
        while groups.len() < count_max {
            let page = PAGE.min(count_max - groups.len());
            let (world, store) = (self.world(), self.store());
            let listed = retry::list(world, store, GROUPS, after.as_deref(), page).await?;
            let ids = listed.iter().filter_map(|it| id_of(&it.key));
            let reads = ids.map(|id| self.read_group(id));
            let mut reads = futures_util::stream::iter(reads).buffered(READS_MAX);
            while let Some(group) = reads.try_next().await? {
                groups.extend(group.map(|group| group.view()));
            }
            if listed.len() < page {
                break;
            }
            after = listed.last().map(|it| it.key.clone());
        }
        Ok(groups)
    }

    /// Where `If-Match` creates a missing key, a fenced owner's delayed publish would bring a deleted group back.
    pub fn keeps_dissolved_groups(&self) -> bool {
        Store::checks_before_replace(self.store())
    }
}

/// Parses the id from a canonical group key.
fn id_of(key: &str) -> Option<Id> {
    let digits = key.strip_prefix(GROUPS)?;
    let number = u128::from_str_radix(digits, 16).ok()?;
    let id = Id(number.to_be_bytes());
    (group::key(id) == key).then_some(id)
}

fn does_name(root: &Root, group: [u8; 16]) -> bool {
    let named = root.group.as_ref();
    named.is_some_and(|GroupRef { id, .. }| *id == group)
}

/// Each volume's epoch before it referenced `group`.
fn epochs_before(stored: &[Stored], group: Id) -> Vec<u64> {
    let before = stored.iter().map(|it| match it.home {
        // Undo the increment in `later`.
        Home::Forming(named) if named == group => it.root.epoch.saturating_sub(1),
        Home::Own | Home::Forming(_) | Home::Group(_) => it.root.epoch,
    });
    before.collect()
}

/// The next root for a volume that joins or leaves a group. Keeps the nonce, because nothing was published.
fn later(root: &Root) -> Root {
    Root {
        predecessor: Some(root.as_predecessor()),
        epoch: root.epoch + 1,
        ..root.clone()
    }
}

/// Checks that the volume is detached and in no group.
fn check_free(stored: &Stored) -> Result<(), VolumeError> {
    let root = &stored.root;
    let name = &root.name;
    let invalid = |text: String| Err(VolumeError::Invalid(text));
    match &stored.home {
        Home::Own => {}
        Home::Forming(group) => {
            return invalid(format!(
                "volume `{name}` is joining group {group}: wait for that to finish, or open the volume to cancel it"
            ));
        }
        Home::Group(group) => {
            return invalid(format!(
                "volume `{name}` is already a member of group `{}`: dissolve that group first",
                group.group.name
            ));
        }
    }
    match root.state {
        State::Detached => Ok(()),
        State::Open => Err(in_use(root)),
        State::Pending | State::Suspended | State::Deleted => {
            let state = VolumeState::from(root.state);
            invalid(format!(
                "volume `{name}` cannot become a member of a group: it is {state:?}"
            ))
        }
    }
}

pub(crate) fn check_room(group: &Group) -> Result<(), VolumeError> {
    if group.has_room() {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "the root of group `{}` would have more than {} bytes: delete snapshots of {} first",
        group.name,
        group::GROWTH_BYTES_MAX,
        group.names()
    )))
}

/// The error for a group that can never be formed again.
pub(crate) fn over(group: &Group) -> VolumeError {
    VolumeError::Invalid(format!(
        "group `{}` ({}) was aborted or dissolved: one of {} was opened or modified concurrently; \
         try again with a new request id",
        group.name,
        Id(group.id),
        group.names()
    ))
}

fn changed(name: &VolumeName) -> VolumeError {
    VolumeError::Invalid(format!(
        "volume `{name}` was modified concurrently: create the group again with a new request id"
    ))
}

fn gone(id: Id, name: &str) -> VolumeError {
    VolumeError::Vanished {
        name: name.to_owned(),
        key: group::key(id),
    }
}
