//! Group forks: a new group that forks every member of another at the same point in time.
//!
//! ```text
//! pin each member -> read the group -> create the new group root (forming, with all contents)
//!     -> create each member's root (pending, references the group) -> mark the new group formed
//! ```
//!
//! Pins come first, as in `lineage/fork.rs`. All contents come from a single read of the group, or the members would be
//! inconsistent (`docs/internals/model.md`, mistakes `pins-one`, `forks-apart`). The new group root stores that read so
//! that retries use it too. Pending roots cannot be opened. After a crash, [`Bucket::abandon`] aborts the new group
//! before it tombstones the members (`burns-undissolved`).

use std::collections::BTreeSet;
use std::rc::Rc;

use blockcache::Id;
use futures_util::future::{join_all, try_join_all};
use world::World;

use super::membership::{check_members, check_room, over};
use super::{Group, GroupState, GroupView, Member, Phase, StoredGroup};
use crate::VolumeError;
use crate::format::name::VolumeName;
use crate::format::root::{Home, Root, State, Stored};
use crate::lineage::fork::{Fork, changed, source};
use crate::store::bucket::{Bucket, exists, vanished};

/// An idempotent request to fork a group.
#[derive(Clone, Debug)]
pub struct GroupFork {
    of: Id,
    name: VolumeName,
    id: Id,
    /// One per member.
    forks: Vec<Fork>,
}

impl GroupFork {
    /// See [`Fork::inheriting_journal`].
    #[must_use]
    pub fn inheriting_journal(mut self, inherits_journal: bool) -> Self {
        for fork in &mut self.forks {
            fork.inherits_journal = inherits_journal;
        }
        self
    }

    /// `id` identifies the new group: random, or derived from the request so that retries match. `members` holds a
    /// (parent, child) name pair for each member of group `of`.
    pub fn new(
        of: Id,
        snapshot: Option<&str>,
        name: &str,
        id: Id,
        members: &[(String, String)],
    ) -> Result<Self, VolumeError> {
        let name = VolumeName::parse(name)?;
        let forks = members.iter().map(|(parent, child)| {
            let mut hasher = blake3::Hasher::new_derive_key("glidefs 1 ids of a fork in a group");
            hasher.update(&id.0);
            hasher.update(child.as_bytes());
            let hash = hasher.finalize();
            let (volume, nonce) = hash.as_bytes().split_at(16);
            let half = |bytes: &[u8]| Id(*bytes.first_chunk().expect("16 of 32"));
            let snapshot = snapshot.map(str::to_owned);
            Fork::new(parent, snapshot, child, half(volume), half(nonce))
        });
        let forks = forks.collect::<Result<Vec<Fork>, _>>()?;
        for names in [
            forks.iter().map(|it| it.parent.clone()).collect::<Vec<_>>(),
            forks.iter().map(|it| it.child.clone()).collect(),
        ] {
            check_members(&name, &names)?;
        }
        Ok(Self {
            of,
            name,
            id,
            forks,
        })
    }
}

/// A member to create.
struct Making {
    fork: Fork,
    /// The tombstone that its root replaces.
    tomb: Option<Stored>,
}

impl<W: World> Bucket<W> {
    /// Forks the group's current cut or a snapshot. Costs a few requests per member, regardless of size. The new group
    /// is detached, so the first node to open it becomes its owner.
    ///
    /// On error the pins remain, as for any fork. Each member's garbage collector cleans them up.
    pub async fn fork_group(&self, fork: &GroupFork) -> Result<GroupView, VolumeError> {
        if let Some(done) = Box::pin(self.made_group(fork)).await? {
            return Ok(done);
        }
        let forming = match self.read_group(fork.id).await? {
            Some(there) => there,
            None => Box::pin(self.begin_fork(fork)).await?,
        };
        match forming.group.phase {
            Phase::Formed => return Ok(forming.view()),
            Phase::Dissolved => return Err(over(&forming.group)),
            Phase::Forming => {}
        }
        match Box::pin(self.create_members(fork, &forming)).await {
            Ok(()) => {}
            Err(error @ VolumeError::Store(_)) => return Err(error),
            Err(error) => {
                Box::pin(self.abandon_fork(&forming)).await?;
                return Err(error);
            }
        }
        let roots = forming.group.roots().map(|root| Root {
            state: State::Detached,
            ..root.clone()
        });
        let roots: Vec<Root> = roots.collect();
        Box::pin(self.commit(&forming, &roots)).await
    }

    /// The group, if an earlier call made it. Its members may have been opened and written since.
    async fn made_group(&self, fork: &GroupFork) -> Result<Option<GroupView>, VolumeError> {
        let children = try_join_all(fork.forks.iter().map(|it| self.read_root(&it.child))).await?;
        for (fork, child) in fork.forks.iter().zip(children) {
            let Some(there) = child else {
                continue;
            };
            let is_ours = fork.is_of(&there.root) || there.root.volume == fork.id.0;
            match (there.root.state, &there.home) {
                // Still being created.
                (State::Pending, _) if is_ours => {}
                (State::Open | State::Detached, Home::Group(group)) if is_ours => {
                    return Ok(Some(group.view()));
                }
                (State::Deleted, _) if is_ours => {
                    return Err(VolumeError::Invalid(format!(
                        "volume `{}` was deleted after this fork had begun: fork again, with a new request id",
                        fork.child
                    )));
                }
                (State::Deleted, _) => {}
                _ => return Err(exists(&fork.child)),
            }
        }
        Ok(None)
    }

    /// Pins and reads the parent group, then stores the new group root in the forming phase.
    async fn begin_fork(&self, fork: &GroupFork) -> Result<Rc<StoredGroup>, VolumeError> {
        // Validate first: a pin for a nonexistent member or snapshot would stall garbage collection.
        let group = self.forkable_group(fork).await?;
        for member in &fork.forks {
            source(member, parent_of(&group, member)?)?;
        }
        let making = try_join_all(fork.forks.iter().map(|member| self.making(member))).await?;
        try_join_all(making.iter().map(async |Making { fork, .. }| {
            self.put_pin(fork.parent.as_str(), &fork.pin(None)).await
        }))
        .await?;
        let parents = Box::pin(self.read_pinned(fork, &making)).await?;
        let mut members = Vec::with_capacity(making.len());
        for Making { fork: member, tomb } in &making {
            let parent = parent_of(&parents, member)?;
            let root = self.forked(member, parent)?;
            let root = match tomb {
                Some(tomb) => root.over(&tomb.root),
                None => root,
            };
            members.push(Member {
                volume: root.volume,
                name: root.name.clone(),
                root: Some(Root {
                    state: State::Pending,
                    ..root
                }),
            });
        }
        check_one_moment(&parents, &members)?;
        let group = Group {
            id: fork.id.0,
            name: fork.name.to_string(),
            // `create_group` sets a new nonce per attempt.
            nonce: [0; 16],
            phase: Phase::Forming,
            members,
        };
        check_room(&group)?;
        Box::pin(self.create_group(group)).await
    }

    /// If the child's name has a tombstone, the child replaces it, with newly derived ids.
    async fn making(&self, fork: &Fork) -> Result<Making, VolumeError> {
        let (there, remains) = futures_util::future::join(
            Box::pin(self.read_root(&fork.child)),
            Box::pin(self.remains(&fork.child)),
        )
        .await;
        remains?.map_or(Ok(()), Err)?;
        Ok(match there? {
            None => Making {
                fork: fork.clone(),
                tomb: None,
            },
            Some(_) => {
                let tomb = Box::pin(self.vacant(&fork.child)).await?;
                Making {
                    fork: fork.over(Id(tomb.root.nonce)),
                    tomb: Some(tomb),
                }
            }
        })
    }

    /// Reads the group after its members were pinned. If they depend on ancestors, pins those too and rereads the
    /// group, because a member may have dropped an ancestor in between.
    async fn read_pinned(
        &self,
        fork: &GroupFork,
        making: &[Making],
    ) -> Result<Rc<StoredGroup>, VolumeError> {
        let first = self.forkable_group(fork).await?;
        let mut pinned = BTreeSet::new();
        let mut pins = Vec::new();
        for Making { fork, .. } in making {
            let parent = parent_of(&first, fork)?;
            let needed = fork.needs(parent).map(|it| (fork.id.0, it.volume));
            pinned.extend(needed);
            pins.push(async move { self.pin_ancestors(fork, parent, &Default::default()).await });
        }
        let found: Result<(), _> = join_all(pins).await.into_iter().collect();
        if pinned.is_empty() {
            return Ok(first);
        }
        let again = self.forkable_group(fork).await?;
        let mut needed = BTreeSet::new();
        for Making { fork, .. } in making {
            let parent = parent_of(&again, fork)?;
            needed.extend(fork.needs(parent).map(|it| (fork.id.0, it.volume)));
            if !needed.is_subset(&pinned) {
                return Err(changed(fork));
            }
        }
        match (found, making.first()) {
            (Ok(()), _) => Ok(again),
            // The ancestor may have just been dropped.
            (Err(_), Some(first)) if needed.len() < pinned.len() => Err(changed(&first.fork)),
            (Err(error), _) => Err(error),
        }
    }

    /// Reads the parent group and checks that it can be forked.
    async fn forkable_group(&self, fork: &GroupFork) -> Result<Rc<StoredGroup>, VolumeError> {
        let invalid = |text: String| VolumeError::Invalid(text);
        let group = self.read_group(fork.of).await?.ok_or_else(|| {
            invalid(format!(
                "there is no group {} in this prefix: it was dissolved",
                fork.of
            ))
        })?;
        if group.group.phase != Phase::Formed {
            let name = &group.group.name;
            return Err(invalid(format!(
                "cannot fork group `{name}`: it is incomplete or dissolved"
            )));
        }
        let theirs: BTreeSet<&str> = group
            .group
            .members
            .iter()
            .map(|it| it.name.as_str())
            .collect();
        let asked: BTreeSet<&str> = fork.forks.iter().map(|it| it.parent.as_str()).collect();
        if theirs != asked {
            return Err(invalid(format!(
                "group `{}` has the members {}: specify a fork name for exactly these members, or fork a single volume",
                group.group.name,
                group.group.names()
            )));
        }
        Ok(group)
    }

    /// Creates each member's pending root, replacing a tombstone if there is one.
    pub(crate) async fn create_members(
        &self,
        fork: &GroupFork,
        forming: &StoredGroup,
    ) -> Result<(), VolumeError> {
        let created = fork.forks.iter().map(async |member| {
            let name = &member.child;
            let root = forming.group.member(name.as_str());
            let root = root.and_then(|it| it.root.clone());
            let root = root.ok_or_else(|| over(&forming.group))?;
            let volume = root.volume;
            let root = Root {
                group: Some(forming.group.reference()),
                ..root
            };
            let made = match root.predecessor {
                None => Box::pin(self.create_root(name, root)).await?,
                Some(_) => {
                    let there = self.read_root(name).await?;
                    let there = there.ok_or_else(|| vanished(name))?;
                    let is_tomb = there.root.state == State::Deleted
                        && root
                            .predecessor
                            .is_some_and(|it| it.nonce == there.root.nonce);
                    match is_tomb {
                        true => Box::pin(self.reuse(name, &there, root)).await?,
                        false => there,
                    }
                }
            };
            if made.root.volume != volume {
                return Err(exists(name));
            }
            let is_in = match &made.home {
                Home::Forming(group) => group.0 == forming.group.id,
                Home::Group(group) => group.group.id == forming.group.id,
                Home::Own => false,
            };
            // Either a collector presumed this process dead and tombstoned the member, or another call formed the group
            // and it has been dissolved since. Forming it again would expose stale member state to forks.
            if !is_in {
                return Err(over(&forming.group));
            }
            Ok(())
        });
        join_all(created).await.into_iter().collect()
    }

    /// Aborts the fork and frees its member names.
    async fn abandon_fork(&self, forming: &StoredGroup) -> Result<(), VolumeError> {
        let state = Box::pin(self.give_up(Id(forming.group.id))).await?;
        if state != Some(GroupState::GivenUp) {
            return Ok(());
        }
        for member in &forming.group.members {
            let name = VolumeName::parse(&member.name)?;
            let there = self.read_root(&name).await?;
            let ours = there.filter(|it| it.root.volume == member.volume);
            if let Some(pending) = ours.filter(|it| it.root.state == State::Pending) {
                Box::pin(self.abandon(&name, &pending)).await?;
            }
        }
        Ok(())
    }
}

fn parent_of<'a>(group: &'a StoredGroup, fork: &Fork) -> Result<&'a Root, VolumeError> {
    let member = group.group.member(fork.parent.as_str());
    let root = member.and_then(|it| it.root.as_ref());
    root.ok_or_else(|| changed(fork))
}

/// Checks that all members fork the group's latest cut or the same group snapshot. Members may have unrelated snapshots
/// of the same name from before they joined.
fn check_one_moment(parents: &StoredGroup, members: &[Member]) -> Result<(), VolumeError> {
    let roots = members.iter().filter_map(|it| it.root.as_ref());
    let snapshots = roots.filter_map(|it| it.parent.as_ref());
    let mut snapshots = snapshots.map(|parent| parent.snapshot);
    let first = snapshots.next();
    if snapshots.all(|it| Some(it) == first) {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "the snapshots with that name are not one atomic snapshot of group `{}`: fork its members one by one",
        parents.group.name
    )))
}
