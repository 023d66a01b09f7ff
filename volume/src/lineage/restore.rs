//! Restores a snapshot in place and keeps the replaced state as a new snapshot (rule 22).
//!
//! The volume must be detached. One compare-and-swap raises the epoch, as on open. The nonce is new, so no log mistakes
//! its old records for the restored state (rule 11). The cut number increases, so no node mistakes the restore for a
//! rolled-back root (rule 24).

use std::collections::BTreeSet;

use blockcache::{Epoch, Id};
use world::World;

use crate::format::container::{Kind, ObjectRef};
use crate::format::root::{Home, LISTED_MAX, Root, Snapshot, State, Stored, TailSegment};
use crate::gc::detached::despite_maintenance;
use crate::gc::detached::is_maintained;
use crate::gc::ledger::{Dead, ObjectId, Table};
use crate::gc::ledger_store::{self, begin, load_all};
use crate::group::{self, GroupView, Phase, StoredGroup};
use crate::map::runs::{MapIndex, Run};
use crate::map::writer::Maker;
use crate::store::bucket::{Bucket, load_map, vanished};
use crate::store::reader::Reader;
use crate::store::root_swap::{Swapped, SwappedAll};
use crate::{RootView, Volume, VolumeError, VolumeName};

/// An idempotent request to restore a snapshot.
#[derive(Clone, Debug)]
pub struct Restore {
    pub snapshot: String,
    /// Id of the new snapshot, named `before`, that keeps the replaced state.
    pub id: Id,
    pub before: String,
}

impl<W: World> Bucket<W> {
    /// Restores a detached volume. Fails if it is open, or in a group, whose members would become inconsistent.
    pub async fn restore(&self, name: &str, wanted: &Restore) -> Result<RootView, VolumeError> {
        despite_maintenance(name, async || self.try_restore(name, wanted).await).await
    }

    async fn try_restore(
        &self,
        name: &str,
        wanted: &Restore,
    ) -> Result<Option<RootView>, VolumeError> {
        // Read only the root: the current contents may be damaged, which is when a restore is needed.
        let name = VolumeName::parse(name)?;
        let base = self.read_root(&name).await?;
        let base = base.ok_or_else(|| vanished(&name))?;
        if was_restored(&base.root, wanted.id) {
            return Ok(Some(base.view()));
        }
        if let Home::Group(group) = &base.home {
            return Err(VolumeError::Invalid(format!(
                "volume `{name}` is a member of group `{}` and cannot be restored without the others: restore the group",
                group.group.name
            )));
        }
        let moment = RestoreStamp::new(self.world());
        let root = Box::pin(self.restored(&name, &base, wanted, moment)).await?;
        match self.swap(&name, &base, root).await? {
            Swapped::Landed(now) => Ok(Some(now.view())),
            // The swap succeeded but its response was lost, and the volume has been opened since.
            Swapped::Lost(now) if was_restored(&now.root, wanted.id) => Ok(Some(now.view())),
            Swapped::Lost(now) if is_maintained(&base.root, &now.root) => Ok(None),
            Swapped::Lost(now) => Err(outrun(&now.root)),
        }
    }

    /// Releases a volume by changing only its root. A volume with a lost map or tail cannot be opened and detached, so
    /// it needs this before a restore or purge. Fails unless `seen` is still the current root.
    pub async fn release(&self, seen: &RootView) -> Result<RootView, VolumeError> {
        let name = VolumeName::parse(&seen.name)?;
        let base = self.read_root(&name).await?;
        let base = base.ok_or_else(|| vanished(&name))?;
        if base.root.nonce != seen.nonce.0 || !matches!(base.home, Home::Own) {
            return Err(outrun(&base.root));
        }
        let root = Root {
            owner: None,
            state: State::Detached,
            ..self.after(&base.root)
        };
        match self.swap(&name, &base, root).await? {
            Swapped::Landed(now) => Ok(now.view()),
            Swapped::Lost(now) => Err(outrun(&now.root)),
        }
    }

    /// The volume's root, if restore `id` has already completed.
    pub async fn made_by(&self, name: &str, id: Id) -> Result<Option<RootView>, VolumeError> {
        let root = self.read_root(&VolumeName::parse(name)?).await?;
        let root = root.filter(|it| was_restored(&it.root, id));
        Ok(root.map(|it| it.view()))
    }

    /// Restores all members to a group snapshot with one compare-and-swap. Fails while the group is open on any node.
    pub async fn restore_group(&self, id: Id, wanted: &Restore) -> Result<GroupView, VolumeError> {
        despite_maintenance(&id.to_string(), async || {
            self.try_restore_group(id, wanted).await
        })
        .await
    }

    async fn try_restore_group(
        &self,
        id: Id,
        wanted: &Restore,
    ) -> Result<Option<GroupView>, VolumeError> {
        let base = self.read_group(id).await?.ok_or_else(|| no_group(id))?;
        if base.group.phase != Phase::Formed {
            let text = format!("group `{}` is incomplete or dissolved", base.group.name);
            return Err(VolumeError::Invalid(text));
        }
        if base.group.roots().all(|root| was_restored(root, wanted.id)) {
            return Ok(Some(base.view()));
        }
        check_is_of_group(&base, &wanted.snapshot)?;
        let moment = RestoreStamp::new(self.world());
        let roots = base.of_all().into_iter().map(async |member| {
            Box::pin(self.restored(
                &VolumeName::parse(&member.root.name)?,
                &member,
                wanted,
                moment,
            ))
            .await
        });
        let roots = futures_util::future::try_join_all(roots).await?;
        let next = base.group.with(&roots, moment.nonce.0);
        if !next.has_room() {
            return Err(VolumeError::Invalid(format!(
                "the root of group `{}` has no room for the pre-restore snapshot: delete one of its snapshots first",
                base.group.name
            )));
        }
        let now = match Box::pin(self.swap_members(&base, roots)).await? {
            SwappedAll::Landed(now) => now,
            SwappedAll::Lost(now) => match now.first() {
                Some(first) if was_restored(&first.root, wanted.id) => now,
                Some(first)
                    if base
                        .of_all()
                        .iter()
                        .any(|it| is_maintained(&it.root, &first.root)) =>
                {
                    return Ok(None);
                }
                Some(first) => return Err(outrun(&first.root)),
                None => return Err(no_group(id)),
            },
        };
        // Report success even if the group has changed since: an error would cause a retry.
        Ok(Some(match now.first().map(|it| &it.home) {
            Some(Home::Group(group)) => group.view(),
            Some(Home::Own | Home::Forming(_)) | None => {
                let etag = base.etag.clone();
                StoredGroup { group: next, etag }.view()
            }
        }))
    }

    /// Builds the restored root and uploads its map index.
    async fn restored(
        &self,
        name: &VolumeName,
        base: &Stored,
        wanted: &Restore,
        RestoreStamp { nonce, now_ms }: RestoreStamp,
    ) -> Result<Root, VolumeError> {
        let mut root = restored(&base.root, wanted, nonce, now_ms)?;
        // Opening the snapshot also checks that it is readable.
        let snapshot = self.snapshot_of(name.clone(), base.clone(), &wanted.snapshot);
        let snapshot = Box::pin(snapshot).await?;
        let volume: Volume<W> = snapshot.ok_or_else(|| outrun(&base.root))?;
        // The replaced state becomes a snapshot, which refers only to objects.
        Box::pin(volume.spill(base.root.content.inline.segments())).await?;
        root.content.map = Some(Box::pin(volume.restored_map(base, &root)).await?);
        Ok(root)
    }
}

/// A completed restore leaves a snapshot with its id.
fn was_restored(root: &Root, id: Id) -> bool {
    root.snapshots.iter().any(|it| it.id == id.0)
}

fn no_group(id: Id) -> VolumeError {
    VolumeError::Invalid(format!(
        "there is no group {id} in this prefix: it was dissolved, or `{}` was lost",
        group::key(id)
    ))
}

/// Checks that the snapshot has the same id in all members. Snapshots from before the group was formed may share a name
/// but not a point in time.
fn check_is_of_group(group: &StoredGroup, snapshot: &str) -> Result<(), VolumeError> {
    let found = |root: &Root| {
        let found = root.snapshots.iter().find(|it| it.name == snapshot);
        found.map(|it| it.id)
    };
    let mut found = group.group.roots().map(found);
    let first = found.next().flatten();
    if first.is_some() && found.all(|it| it == first) {
        return Ok(());
    }
    Err(VolumeError::Invalid(format!(
        "`{snapshot}` is not an atomic snapshot of all members of group `{}`: a single member \
         cannot be restored; fork it instead",
        group.group.name
    )))
}

impl<W: World> Volume<W> {
    /// Writes this snapshot handle's map with a ledger for the whole volume. The snapshot's objects become live and all
    /// others known to `base` become dead, although the pre-restore snapshot may still retain them.
    async fn restored_map(&self, base: &Stored, root: &Root) -> Result<ObjectRef, VolumeError> {
        let (reader, map, maker) = {
            let state = self.inner.state.borrow();
            let maker = Maker {
                epoch: Epoch(root.epoch),
                ..self.maker(&state)
            };
            (self.reader(&state), state.map.clone(), maker)
        };
        // A lost ledger chunk may have listed objects that are live again, so in that case mark nothing dead.
        let (live, is_lost) = match ledger_store::known(load_all(&reader, &map.ledger).await)? {
            Ok(table) => (table.live, map.ledger.has_gaps),
            Err(_lost) => (Vec::new(), true),
        };
        let mut named: BTreeSet<ObjectId> = live.iter().map(|entry| entry.id).collect();
        named.extend(root.content.tail.iter().map(TailSegment::id));
        let (mut dead, has_gaps) = match ended(&reader, &base.root).await {
            Ok((dead, has_gaps)) if !is_lost => (dead, has_gaps),
            Ok(_) => (Vec::new(), true),
            // This damage may be the reason for the restore.
            Err(VolumeError::Damaged { .. } | VolumeError::Missing { .. }) => (Vec::new(), true),
            Err(error) => return Err(error),
        };
        dead.retain(|dead| !named.contains(&dead.id));
        let cut = root.content.cut_seq;
        let ledger = begin(&reader, &maker, Table { live, dead }, has_gaps, cut).await?;
        let index = MapIndex {
            birth: cut,
            runs: map.runs.iter().map(|run| Run::clone(run)).collect(),
            ledger,
        };
        maker.put_index(Kind::MapIndex, index.encode()).await
    }
}

/// Lists all of the volume's own objects known to `root` as dead. Also returns whether the list may be incomplete.
pub(crate) async fn ended<W: World>(
    reader: &Reader<W>,
    root: &Root,
) -> Result<(Vec<Dead>, bool), VolumeError> {
    let (content, own) = (&root.content, |object: &ObjectRef| {
        object.volume == root.volume
    });
    let last = content.cut_seq;
    let tail = content.tail.iter().filter(|it| own(&it.object));
    let tail = tail.map(|it| Dead::of(Kind::Segment, &it.object, it.birth, last));
    let mut dead: Vec<Dead> = tail.collect();
    let Some(index) = content.map.filter(own) else {
        return Ok((dead, false));
    };
    let map = load_map(reader, Some(&index)).await?;
    dead.push(Dead::of(Kind::MapIndex, &index, map.birth, last));
    let chunks = map.ledger.chunks.iter();
    dead.extend(chunks.map(|it| Dead::of(Kind::Ledger, &it.object, it.birth, last)));
    let all = load_all(reader, &map.ledger).await?;
    dead.extend(all.live.iter().map(|entry| entry.into_dead(last)));
    dead.extend(all.dead);
    Ok((dead, map.ledger.has_gaps))
}

fn restored(base: &Root, wanted: &Restore, nonce: Id, now_ms: u64) -> Result<Root, VolumeError> {
    if base.state != State::Detached {
        return Err(in_use(base));
    }
    let invalid = |text: String| VolumeError::Invalid(text);
    let found = base.snapshots.iter().find(|it| it.name == wanted.snapshot);
    let found = found.ok_or_else(|| {
        invalid(format!(
            "`{0}` has no snapshot `{1}`; `glidefs snapshot list {0}` shows them",
            base.name, wanted.snapshot
        ))
    })?;
    if base.snapshots.iter().any(|it| it.name == wanted.before) {
        return Err(invalid(format!(
            "volume `{}` already has a snapshot `{}`, the name needed for the pre-restore snapshot",
            base.name, wanted.before
        )));
    }
    // A restore may use the slots of live forks, so that it works at the limit of snapshots.
    if base.snapshots.len() >= LISTED_MAX {
        return Err(invalid(format!(
            "volume `{}` has {LISTED_MAX} snapshots, which is the limit even for those that a restore adds: delete one first",
            base.name
        )));
    }
    let mut root = base.clone();
    let mut before = base.content.clone();
    before.cut_time_ms = now_ms;
    before.inline = crate::format::inline::Inline::default();
    root.snapshots.push(Snapshot {
        id: wanted.id.0,
        name: wanted.before.clone(),
        size_bytes: base.size_bytes,
        content: before,
    });
    root.predecessor = Some(base.as_predecessor());
    root.epoch += 1;
    root.nonce = nonce.0;
    root.content = found.content.clone();
    root.end_journal_session();
    // The snapshot may reference ancestors that the current map does not.
    for named in &mut root.volumes {
        named.unnamed_from = None;
    }
    root.content.cut_seq = base.content.cut_seq + 1;
    root.content.cut_epoch = root.epoch;
    root.content.cut_time_ms = now_ms;
    // A volume never shrinks. Pages past the snapshot's end read as zeros.
    root.size_bytes = base.size_bytes.max(found.size_bytes);
    Ok(root)
}

/// The error for losing a race against the change that wrote `root`.
pub(crate) fn outrun(root: &Root) -> VolumeError {
    if root.state == State::Open {
        return in_use(root);
    }
    VolumeError::Invalid(format!(
        "volume `{}` was modified concurrently: try again",
        root.name
    ))
}

pub(crate) fn in_use(root: &Root) -> VolumeError {
    VolumeError::Owned {
        name: root.name.clone(),
        owner: root.owner_text(),
        epoch: Epoch(root.epoch),
    }
}

/// Identifies one restore. All members of a group get the same stamp.
#[derive(Clone, Copy)]
struct RestoreStamp {
    nonce: Id,
    now_ms: u64,
}

impl RestoreStamp {
    fn new(world: &impl World) -> Self {
        Self {
            nonce: Id(world.random_id()),
            now_ms: world.unix_time().0,
        }
    }
}
