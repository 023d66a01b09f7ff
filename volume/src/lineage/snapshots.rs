//! Snapshots are entries in the volume's root, and exist exactly when the published root lists them (rule 22). A
//! separate snapshot object could reference data deleted by a collector that saw only the root
//! (`docs/internals/model.md`, mistake `snapshot-apart`).

use std::collections::BTreeSet;

use blockcache::{Epoch, Id, Seq};
use world::{UnixTime, World};

use crate::format::root::{Content, Home, LISTED_MAX, Root, SNAPSHOTS_MAX, Snapshot, Stored};
use crate::store::bucket::Bucket;
use crate::{Publish, Volume, VolumeError, VolumeName};

/// An idempotent change to the snapshot list, applied by a publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotChange {
    /// Snapshots the published cut. Ignored if the name is taken or the list is full, so the caller must check for `id`
    /// afterwards.
    Take { id: Id, name: String },
    /// Deletes the snapshot if it exists.
    Drop { id: Id },
}

/// Starts the ID of a snapshot that only one member of a group takes.
const MEMBER_MARK: &[u8] = b"member";

impl SnapshotChange {
    /// Converts an ID into that of a snapshot which leaves out the rest of the volume's group.
    pub fn member_id(mut id: Id) -> Id {
        id.0[..MEMBER_MARK.len()].copy_from_slice(MEMBER_MARK);
        id
    }
}

/// Reserved name prefix of snapshots that retain a live fork's cut until the fork is stored.
const FORK_PREFIX: &str = "live-fork.";

/// The name of the snapshot that holds a cut for a fork.
pub fn fork_snapshot(child: Id) -> String {
    format!("{FORK_PREFIX}{child}")
}

/// Whether this snapshot name is reserved for live forks.
pub fn is_of_fork(name: &str) -> bool {
    name.starts_with(FORK_PREFIX)
}

/// Public view of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotView {
    pub id: Id,
    pub name: String,
    pub size_bytes: u64,
    /// The last write included. The owner in `cut_epoch` published it.
    pub cut: Seq,
    pub cut_epoch: Epoch,
    /// Creation time, by the creating node's clock.
    pub taken: UnixTime,
}

/// Applies snapshot changes to `roots`, which already hold the new cut and will replace `before`. A user snapshot is
/// added to all group members or none, so that it is consistent and can be restored.
pub(crate) fn apply(before: &[Stored], roots: &mut [Root], changes: &[Publish], now_ms: u64) {
    for (root, change) in roots.iter_mut().zip(changes) {
        apply_one(root, &change.snapshots, now_ms);
    }
    let Some(Home::Group(group)) = before.first().map(|first| &first.home) else {
        return;
    };
    let asked = changes.iter().flat_map(|change| &change.snapshots);
    let asked: BTreeSet<[u8; 16]> = asked.filter_map(asked_by_a_person).collect();
    let is_new = |id: &[u8; 16]| !before.iter().any(|it| lists(&it.root, id));
    let mut undone: BTreeSet<[u8; 16]> = asked.into_iter().filter(is_new).collect();
    if undone.is_empty() {
        return;
    }
    let nonce = roots.first().map_or([0; 16], |root| root.nonce);
    if group.group.with(roots, nonce).has_room() {
        let wants = |change: &Publish, id: &[u8; 16]| {
            !id.starts_with(MEMBER_MARK)
                || change
                    .snapshots
                    .iter()
                    .any(|it| asked_by_a_person(it) == Some(*id))
        };
        undone.retain(|id| {
            roots
                .iter()
                .zip(changes)
                .any(|(root, change)| wants(change, id) && !lists(root, id))
        });
    }
    for root in roots {
        root.snapshots.retain(|it| !undone.contains(&it.id));
    }
}

fn lists(root: &Root, id: &[u8; 16]) -> bool {
    root.snapshots.iter().any(|it| it.id == *id)
}

fn asked_by_a_person(change: &SnapshotChange) -> Option<[u8; 16]> {
    match change {
        SnapshotChange::Take { id, name } => (!is_of_fork(name)).then_some(id.0),
        SnapshotChange::Drop { .. } => None,
    }
}

fn apply_one(root: &mut Root, changes: &[SnapshotChange], now_ms: u64) {
    for change in changes {
        match change {
            SnapshotChange::Take { id, name } => {
                let mut there = root.snapshots.iter();
                let taken = there.any(|it| it.name == *name || it.id == id.0);
                let room = match is_of_fork(name) {
                    true => root.snapshots.len() < LISTED_MAX,
                    false => root.has_room(),
                };
                if !taken && room {
                    let mut content = root.content.clone();
                    content.cut_time_ms = now_ms;
                    root.snapshots.push(Snapshot {
                        id: id.0,
                        name: name.clone(),
                        size_bytes: root.size_bytes,
                        content,
                    });
                }
            }
            SnapshotChange::Drop { id } => root.snapshots.retain(|it| it.id != id.0),
        }
    }
}

impl<W: World> Volume<W> {
    /// Checks the root as last read or published.
    pub fn has_snapshot(&self, id: Id) -> bool {
        let now = self.inner.state.borrow();
        now.stored
            .root
            .readable_snapshots()
            .iter()
            .any(|it| it.id == id.0)
    }

    /// Whether the snapshot and chain limits allow another live fork. `noted` counts queued forks that have no snapshot
    /// yet. Leftover fork snapshots count too, because a fork on another node may need them.
    pub fn has_room_for_fork(&self, noted: usize) -> bool {
        let now = self.inner.state.borrow();
        let root = &now.stored.root;
        let held = root
            .snapshots
            .iter()
            .filter(|it| is_of_fork(&it.name))
            .count();
        let reserved = SNAPSHOTS_MAX.max(root.snapshots.len() - held);
        held.saturating_add(noted) < LISTED_MAX - reserved
            && root.volumes.len() < crate::format::root::VOLUMES_MAX
    }

    /// Oldest first, as last read or published.
    pub fn snapshots(&self) -> Vec<SnapshotView> {
        let now = self.inner.state.borrow();
        now.stored
            .root
            .readable_snapshots()
            .iter()
            .map(Snapshot::view)
            .collect()
    }
}

impl<W: World> Volume<W> {
    /// Like [`Bucket::open_snapshot`], from the root as last read or published.
    pub async fn open_snapshot(&self, snapshot: &str) -> Result<Option<Self>, VolumeError> {
        let (name, stored) = (
            self.inner.name.clone(),
            self.inner.state.borrow().stored.clone(),
        );
        Box::pin(self.inner.bucket.snapshot_of(name, stored, snapshot)).await
    }

    /// If this handle reads a snapshot that has been repacked since, switches to its new map and returns `true`. The contents stay
    /// the same.
    pub async fn follow_snapshot(&self) -> Result<bool, VolumeError> {
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let Some(id) = self.inner.state.borrow().snapshot else {
            return Ok(false);
        };
        let Some(stored) = Box::pin(bucket.read_root(name)).await?.map(Box::new) else {
            return Ok(false);
        };
        let repacked = stored.root.readable_snapshots().iter().find(|it| {
            let ours = &self.inner.state.borrow().stored.root;
            let moment = |it: &Content| (it.cut_epoch, it.cut_seq, it.cut_time_ms);
            (it.id, stored.root.volume) == (id, ours.volume)
                && moment(&it.content) == moment(&ours.content)
                && it.content != ours.content
        });
        let Some(repacked) = repacked else {
            return Ok(false);
        };
        let opened = bucket.snapshot_of(name.clone(), (*stored).clone(), &repacked.name);
        let Some(opened) = Box::pin(opened).await? else {
            return Ok(false);
        };
        let (mut ours, theirs) = (self.inner.state.borrow_mut(), opened.inner.state.borrow());
        ours.volumes.learn(&stored.root, bucket.prefix_keys())?;
        (ours.map, ours.tail) = (theirs.map.clone(), theirs.tail.clone());
        ours.stored.root.content = repacked.content.clone();
        ours.installs += 1;
        Ok(true)
    }
}

impl<W: World> Bucket<W> {
    /// Opens a snapshot for reading. `None` if the current root has no snapshot of that name.
    pub async fn open_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
    ) -> Result<Option<Volume<W>>, VolumeError> {
        let name = VolumeName::parse(volume)?;
        let stored = self.read_root(&name).await?;
        let stored = stored.ok_or_else(|| crate::store::bucket::vanished(&name))?;
        Box::pin(self.snapshot_of(name, stored, snapshot)).await
    }

    /// Like [`Self::open_snapshot`], for a root that was already read.
    pub(crate) async fn snapshot_of(
        &self,
        name: VolumeName,
        mut stored: Stored,
        snapshot: &str,
    ) -> Result<Option<Volume<W>>, VolumeError> {
        let found = stored
            .root
            .readable_snapshots()
            .iter()
            .find(|it| it.name == snapshot);
        let Some(Snapshot {
            id,
            size_bytes,
            content,
            ..
        }) = found.cloned()
        else {
            return Ok(None);
        };
        stored.root.size_bytes = size_bytes;
        stored.root.content = content;
        let opened = Box::pin(self.opened(name, stored)).await?;
        opened.inner.state.borrow_mut().snapshot = Some(id);
        Ok(Some(opened))
    }
}

impl Snapshot {
    fn view(&self) -> SnapshotView {
        SnapshotView {
            id: Id(self.id),
            name: self.name.clone(),
            size_bytes: self.size_bytes,
            cut: Seq(self.content.cut_seq),
            cut_epoch: Epoch(self.content.cut_epoch),
            taken: UnixTime(self.content.cut_time_ms),
        }
    }
}
