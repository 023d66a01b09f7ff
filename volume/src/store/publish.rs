//! Root updates for one volume: taking ownership, and publishing cuts and finished map edits. `group/members.rs`
//! coordinates them for all volumes that share a root object.
//!
//! ```text
//!            replace If-Match                    read back
//! planned ---------------------> answered ok --------------------> Landed
//!    ^                             unclear ----> our nonce -------> Landed (as it was read)
//!    |                                    \----> same version ----> the identical body again
//!    +---- older intent of ours (install) <\---> own older nonce
//!                                            \-> anything else ---> Fenced; no root: Vanished
//! ```
//!
//! A request that was sent can take effect at any later time. Retries therefore send identical bytes while the ETag is
//! unchanged, and after an ambiguous result the handle installs the root it read back, never the one it planned.

use std::rc::Rc;

use blockcache::{Epoch, Id};
use world::World;

use super::bucket::{check_size, load_map, load_segment, vanished};
use crate::crypto::rotation;
use crate::format::container::{Kind, ObjectRef};
use crate::format::extent::Extent;
use crate::format::root::{Boot, Root, RootOwner, State, Stored, TailSegment};
use crate::gc::ledger::{Dead, News, Tally};
use crate::gc::ledger_store::{Change, keep};
use crate::inline::TailChange;
use crate::map::compact::{fold, zeros_over};
use crate::map::runs::{Map, MapIndex, Run};
use crate::{Hold, Owner, Publish, RootView, Uploaded, Volume, VolumeError, VolumeState};

/// Number of tail extents above which a publish must fold the tail into a run.
const TAIL_EXTENTS_MAX: usize = 128 << 10;

/// A published root, with the data needed to install its map.
#[derive(Debug)]
pub struct Published {
    pub root: RootView,
    stored: Stored,
    map: Map,
    /// Segments of the tail that this handle did not have when they were published.
    fresh: Vec<(TailSegment, Rc<[Extent]>)>,
}

impl Publish {
    /// Publishes `cut` and the finished map edits, and changes nothing else.
    pub(crate) fn of_cut(nonce: Id, cut: blockcache::Seq) -> Self {
        Self {
            nonce,
            ours: vec![nonce],
            cut,
            segments: Vec::new(),
            size_bytes: None,
            state: None,
            limits: None,
            generation: None,
            snapshots: Vec::new(),
            data_key: None,
            boot: None,
        }
    }
}

/// The root that a publish will write, and its map.
pub(crate) struct Plan {
    pub(crate) root: Root,
    pub(crate) planned: Planned,
}

/// What installing a planned root needs.
pub(crate) struct Planned {
    index: Option<ObjectRef>,
    map: Map,
    segments: Vec<Uploaded>,
}

/// The map edits that were finished when a cut began to upload. See [`Volume::stage_map`].
#[derive(Debug)]
pub(crate) struct StagedMap {
    /// The [`Volume::version`] and the cut that it was built for.
    version: u64,
    cut: u64,
    /// The segments that those edits leave in the tail.
    tail: Vec<TailSegment>,
    /// `None` if there were no edits.
    index: Option<(Map, ObjectRef)>,
}

impl<W: World> Volume<W> {
    /// Takes ownership by a compare-and-swap that increments the epoch. Fails while another cache owns the volume,
    /// unless `force` matches the current epoch. For group members and orchestrator requests, use
    /// [`crate::Members::take`].
    pub async fn take(
        &self,
        owner: &Owner,
        nonce: Id,
        force: Option<Epoch>,
    ) -> Result<RootView, VolumeError> {
        let taken = Box::pin(self.alone().take(owner, nonce, force, None)).await?;
        Ok(taken.into_iter().next().expect("one was taken"))
    }

    /// Records that this handle took ownership by swapping `base` for `now`.
    pub(crate) fn took(&self, base: &Stored, now: Stored) -> RootView {
        let mut state = self.inner.state.borrow_mut();
        state.stored = now;
        state.hold = Hold::Held;
        state.is_proved = true;
        state.leavings = (base.root.state == State::Open).then_some(Epoch(base.root.epoch));
        state.installs += 1;
        state.stored.view()
    }

    /// Resumes as the root's recorded owner after a restart (rule 14). The next publish confirms ownership. Fails as
    /// fenced if the root does not match.
    pub fn resume(&self, owner: &Owner, epoch: Epoch) -> Result<RootView, VolumeError> {
        self.may_resume(owner, epoch)?;
        let mut state = self.inner.state.borrow_mut();
        state.hold = Hold::Held;
        state.leavings = Some(epoch);
        Ok(state.stored.root.view(&state.stored.etag))
    }

    pub(crate) fn may_resume(&self, owner: &Owner, epoch: Epoch) -> Result<(), VolumeError> {
        let root = &self.inner.state.borrow().stored.root;
        let same = root
            .owner
            .as_ref()
            .is_some_and(|by| by.cache == owner.cache.0);
        if !same || root.epoch != epoch.0 || root.state != State::Open {
            return Err(fenced(epoch.0, root));
        }
        Ok(())
    }

    /// Publishes `change.cut` for a standalone volume. Group members are published together by
    /// [`crate::Members::publish`].
    pub async fn publish(&self, change: &Publish) -> Result<Published, VolumeError> {
        let published = Box::pin(self.alone().publish(std::slice::from_ref(change))).await?;
        Ok(published.into_iter().next().expect("one was published"))
    }

    /// Whether this handle created the volume, or has published it in its first epoch.
    pub fn is_first_owner(&self) -> bool {
        let state = self.inner.state.borrow();
        state.is_proved && state.stored.root.epoch == 1
    }

    /// Stops all changes through this handle. Another handle may continue the epoch, and a sweep started by this one
    /// would not know about its uploads.
    pub fn resign(&self) {
        self.inner.state.borrow_mut().hold = Hold::Free;
    }

    /// Atomically makes a published root's map visible to lookups.
    pub fn install(&self, published: Published) -> RootView {
        let installed = self.alone().install(vec![published]);
        installed.into_iter().next().expect("one was installed")
    }

    /// Whether a later publish has already installed this root or a newer one.
    pub(crate) fn is_beyond(&self, published: &Published) -> bool {
        let now = &self.inner.state.borrow().stored;
        let there = &published.stored;
        let position = |stored: &Stored| (stored.root.epoch, stored.root.content.cut_seq);
        there.is_version_of(now) || position(there) < position(now)
    }

    pub(crate) fn put_in_place(&self, published: Published) -> RootView {
        let mut state = self.inner.state.borrow_mut();
        let state = &mut *state;
        let Published {
            root: view,
            stored,
            map,
            fresh,
        } = published;
        let tail = &stored.root.content.tail;
        let is_listed = |id: Id| tail.iter().any(|segment| segment.id() == id.0);
        state.tail.keep(is_listed);
        state.tail.truncate(is_listed);
        for (segment, extents) in fresh {
            if !state.tail.holds(Id(segment.id())) {
                state.tail.push(segment, &extents);
            }
        }
        assert!(
            state.tail.segments().eq(tail),
            "the tail in memory is the root's"
        );
        map.forgotten.iter().for_each(|id| {
            state.gone.remove(id);
        });
        let mut unnamed = self.inner.fresh.borrow_mut();
        let named = tail.iter().map(TailSegment::id);
        let boot_of = |stored: &Stored| stored.root.boot.as_ref().map(|boot| boot.object.id);
        let boot = boot_of(&stored);
        let named = named.chain(map.named.iter().copied()).chain(boot);
        named.for_each(|id| {
            unnamed.remove(&id);
        });
        if boot_of(&state.stored) != boot {
            state.boot = None;
            // A fork starts with its parent's boot object and must not delete it.
            let left = state.stored.root.boot.take();
            state.left_boot = left.filter(|it| it.object.volume == stored.root.volume);
        }
        state.map = map;
        state.installs += 1;
        let mut shape = crate::Shape {
            runs: state.map.runs.clone(),
            tail: tail.clone(),
        };
        state.edits.retain(|edit| shape.apply(edit));
        if stored.root.state != State::Open {
            state.hold = Hold::Free;
        }
        state.is_proved = true;
        state.flattening.landed(&state.stored.root, &stored.root);
        state.stored = stored;
        view
    }

    /// Checks with the store that this handle's epoch is current. A stale epoch can explain why objects in the map are
    /// missing (rule 23).
    pub async fn check_epoch(&self) -> Result<(), VolumeError> {
        let ours = self.inner.state.borrow().stored.root.clone();
        let now = self.inner.bucket.read_root(&self.inner.name).await?;
        let now = now.ok_or_else(|| vanished(&self.inner.name))?;
        if now.root.epoch == ours.epoch && now.root.volume == ours.volume {
            return Ok(());
        }
        Err(fenced(ours.epoch, &now.root))
    }

    pub(crate) async fn turn(&self) -> world::sync::SemaphorePermit<'_> {
        let turn = self.inner.publishing.acquire().await;
        turn.expect("nobody closes the semaphore")
    }

    pub(crate) fn holding(&self) -> Result<Stored, VolumeError> {
        let state = self.inner.state.borrow();
        match state.hold {
            Hold::Held => Ok(state.stored.clone()),
            Hold::Free => Err(VolumeError::Invalid(format!(
                "volume `{}` is not open for writing here",
                self.inner.name
            ))),
        }
    }

    /// Checks a lost compare-and-swap. It is recoverable only if the winner was an earlier publish from this same log.
    pub(crate) fn check_lost(
        &self,
        base: &Stored,
        now: &Stored,
        change: &Publish,
    ) -> Result<(), VolumeError> {
        let position = |root: &Root| (root.epoch, root.content.cut_seq);
        let ours = change.ours.iter().any(|nonce| nonce.0 == now.root.nonce);
        if ours && now.root.epoch == base.root.epoch && now.root.volume == base.root.volume {
            return Ok(());
        }
        if now.root.volume == base.root.volume && position(&now.root) < position(&base.root) {
            let what = format!(
                "it was rolled back from epoch {} cut {} to epoch {} cut {}",
                base.root.epoch,
                base.root.content.cut_seq,
                now.root.epoch,
                now.root.content.cut_seq
            );
            return Err(VolumeError::damaged(&self.inner.name.root_key(), what));
        }
        Err(fenced(base.root.epoch, &now.root))
    }

    /// Uploads the map index for the publish of `cut`, so that this overlaps with the upload of its segments. That publish
    /// then leaves later edits to the next one. After a failure here, it uploads an index itself.
    pub async fn stage_map(&self, cut: blockcache::Seq) {
        let (Ok(base), version) = (self.holding(), self.version()) else {
            return;
        };
        let (shape, tallies) = {
            let state = self.inner.state.borrow();
            let (shape, tallies) = state.shape();
            (shape, Vec::from_iter(tallies.into_iter().cloned()))
        };
        let mut index = None;
        if !tallies.is_empty() || self.inner.state.borrow().must_forget() {
            index = Box::pin(self.index(&base, shape.runs, &tallies, cut.0))
                .await
                .ok();
            if index.is_none() {
                return;
            }
        }
        self.inner.staged_map.replace(Some(StagedMap {
            version,
            cut: cut.0,
            tail: shape.tail,
            index,
        }));
    }

    /// Completes `root` with the staged map, unless that is outdated or its tail has no room.
    fn use_staged_map(&self, base: &Stored, root: &mut Root, tail: &TailChange) -> Option<Map> {
        let (staged, state) = (self.inner.staged_map.take()?, self.inner.state.borrow());
        let (cut, kept) = (
            root.content.cut_seq,
            staged.tail.len().checked_sub(tail.replaced)?,
        );
        let fits = !tail.folds && kept + tail.new.len() <= base.tail_max();
        // Flattening drops an ancestor on the strength of edits that may be newer.
        if !fits
            || (staged.version, staged.cut) != (state.installs, cut)
            || state.flattening.has_news()
        {
            return None;
        }
        let new = tail.new.iter().map(|it| it.in_tail(cut));
        root.content.tail = staged.tail.into_iter().take(kept).chain(new).collect();
        let Some((map, reference)) = staged.index else {
            return Some(state.map.clone());
        };
        root.content.map = Some(reference);
        Some(map)
    }

    /// Builds the root for `change` on top of `base`, excluding snapshot changes. Uploads a map index if map edits are
    /// ready, and folds inline if the tail would exceed its limit.
    pub(crate) async fn plan(
        &self,
        base: &Stored,
        change: &Publish,
        now_ms: u64,
    ) -> Result<Plan, VolumeError> {
        let mut root = changed(&base.root, change, now_ms)?;
        root.durability = self
            .inner
            .staged_durability
            .get()
            .unwrap_or(root.durability);
        if root.state == State::Detached {
            root.end_journal_session();
        }
        let mut tail = Box::pin(self.merge_inline(
            &base.root,
            new_segments(&base.root, change).cloned().collect(),
        ))
        .await?;
        tail.folds = self.must_fold(base, &tail);
        root.content.inline = Box::pin(self.carry_or_spill(base, &root, change, &tail)).await?;
        let map = match self.use_staged_map(base, &mut root, &tail) {
            Some(map) => map,
            None => Box::pin(self.plan_map(base, &mut root, &tail)).await?,
        };
        for replacement in map.replacements.iter() {
            replacement.apply(&mut root.snapshots);
        }
        let planned = Planned {
            index: root.content.map,
            map,
            segments: tail.new,
        };
        Ok(Plan { root, planned })
    }

    /// Completes `root` with its tail and all finished map edits.
    async fn plan_map(
        &self,
        base: &Stored,
        root: &mut Root,
        tail: &TailChange,
    ) -> Result<Map, VolumeError> {
        if tail.folds {
            Box::pin(self.make_room()).await?;
        }
        let (mut shape, mut tallies, maker) = {
            let state = self.inner.state.borrow();
            let (shape, tallies) = state.shape();
            let tallies: Vec<Tally> = tallies.into_iter().cloned().collect();
            (shape, tallies, self.maker(&state))
        };
        let (cut, new) = (root.content.cut_seq, &tail.new);
        shape.tail.truncate(shape.tail.len() - tail.replaced);
        // Check again: compaction may have folded the tail meanwhile. No other task can grow it.
        if tail.folds && self.must_fold(base, tail) {
            let extents = self.tail_with(&shape.tail, new);
            let all = shape.tail.iter().copied();
            let all = all.chain(new.iter().map(|new| new.in_tail(cut)));
            let all: Vec<TailSegment> = all.collect();
            let zeros = zeros_over(&shape.runs);
            let folded = fold(maker.clone(), extents, zeros, &all).await?;
            shape.runs.splice(0..0, folded.run);
            tallies.push(folded.tally);
            root.content.tail.clear();
        } else {
            let new = new.iter().map(|new| new.in_tail(cut));
            root.content.tail = shape.tail.into_iter().chain(new).collect();
        }
        let keeps_index = {
            let state = self.inner.state.borrow();
            state.flattening.apply(root);
            // No later publish of this handle would drop the deleted objects from a detached volume's ledger.
            let has_deleted = base.root.state == State::Detached && !state.gone.is_empty();
            let has_deleted = has_deleted || state.must_forget();
            tallies.is_empty() && !has_deleted && !state.flattening.needs_index(&base.root)
        };
        if keeps_index {
            return Ok(self.inner.state.borrow().map.clone());
        }
        let (map, reference) = Box::pin(self.index(base, shape.runs, &tallies, cut)).await?;
        root.content.map = Some(reference);
        Ok(map)
    }

    /// Whether the tail would grow beyond its bound.
    fn must_fold(&self, base: &Stored, TailChange { replaced, new, .. }: &TailChange) -> bool {
        let state = self.inner.state.borrow();
        let segments = state.shape().0.tail.len() + new.len() - replaced;
        let extents: usize = new.iter().map(|new| new.extents.len()).sum();
        segments > base.tail_max() || state.tail.extents_count() + extents > TAIL_EXTENTS_MAX
    }

    /// Uploads a map index for these runs, with the matching ledger.
    async fn index(
        &self,
        base: &Stored,
        runs: Vec<Rc<Run>>,
        tallies: &[Tally],
        cut: u64,
    ) -> Result<(Map, ObjectRef), VolumeError> {
        let (reader, maker, before, gone) = {
            let state = self.inner.state.borrow();
            let gone = state.gone.keys().copied().collect();
            (
                self.reader(&state),
                self.maker(&state),
                state.map.clone(),
                gone,
            )
        };
        let last = base.root.content.cut_seq;
        let mut news = News::new(maker.volume, tallies, cut);
        let old = base.root.content.map;
        let old = old.filter(|map| map.volume == maker.volume.0);
        let old = old.map(|map| Dead::of(Kind::MapIndex, &map, before.birth, last));
        news.table.dead.extend(old);
        let change = Change {
            news,
            last,
            cut,
            gone: &gone,
            forgets_all: std::mem::take(&mut self.inner.state.borrow_mut().round.was_thorough),
        };
        let mut named = Vec::from_iter(change.news.table.live.iter().map(|it| it.id));
        named.extend(tallies.iter().flat_map(|it| &it.dead).map(|it| it.id));
        let kept = keep(&reader, &maker, &before.ledger, change).await?;
        named.extend(kept.ledger.chunks.iter().map(|chunk| chunk.object.id));
        let index = MapIndex {
            birth: cut,
            runs: runs.iter().map(|run| Run::clone(run)).collect(),
            ledger: kept.ledger.clone(),
        };
        let plain = index.encode();
        let index = maker.put_index(Kind::MapIndex, plain.clone()).await?;
        maker.bucket.keep_index(&index, || plain);
        named.push(index.id);
        let map = Map {
            birth: cut,
            runs,
            ledger: Rc::new(kept.ledger),
            forgotten: kept.forgotten.into(),
            named: named.into(),
            replacements: tallies
                .iter()
                .flat_map(|it| it.replacements.clone())
                .collect(),
        };
        Ok((map, index))
    }

    /// The extents of the `kept` tail segments, overlaid with `new`.
    fn tail_with(&self, kept: &[TailSegment], new: &[Uploaded]) -> Vec<Extent> {
        let tail = &self.inner.state.borrow().tail;
        let new: Vec<&[Extent]> = new.iter().map(|segment| &*segment.extents).collect();
        tail.with(|id| kept.iter().any(|segment| segment.id() == id.0), &new)
    }

    /// Gathers the data needed to install a published root. Reads from the store only if the root came from an earlier
    /// publish of ours that this handle no longer tracks.
    pub(crate) async fn prepare(
        &self,
        stored: Stored,
        change: &Publish,
        planned: Option<Planned>,
    ) -> Result<Published, VolumeError> {
        let mut reader = self.reader(&self.inner.state.borrow());
        reader.inline = stored.root.content.inline.clone();
        // The root is published, so its newest key can now encrypt objects.
        let prefix_keys = self.inner.bucket.prefix_keys();
        reader.volumes.learn(&stored.root, prefix_keys)?;
        let content = &stored.root.content;
        let map = match &planned {
            Some(it) if it.index == content.map => it.map.clone(),
            _ if self.inner.state.borrow().stored.root.content.map == content.map => {
                self.inner.state.borrow().map.clone()
            }
            _ => {
                let map = load_map(&reader, content.map.as_ref()).await?;
                // We cannot tell which deleted objects this ledger has dropped, and counting them forever would mask as
                // much garbage. Any that it still lists are deleted again.
                self.inner.state.borrow_mut().gone.clear();
                map
            }
        };
        let unknown: Vec<TailSegment> = {
            let tail = &self.inner.state.borrow().tail;
            let (known, unknown): (Vec<TailSegment>, _) =
                content.tail.iter().partition(|it| tail.holds(Id(it.id())));
            let oldest = &content.tail[..known.len()];
            // A fold drops the oldest segments, and a merge the inline ones.
            let before = &self.inner.state.borrow().stored.root.content;
            let mut ends =
                (before.stored_tail().len()..=before.tail.len()).map(|end| &before.tail[..end]);
            if !ends.any(|it| it.ends_with(oldest)) {
                let what = "its tail does not continue the previous one";
                return Err(VolumeError::damaged(&self.inner.name.root_key(), what));
            }
            unknown
        };
        let mut fresh = Vec::with_capacity(unknown.len());
        for segment in unknown {
            let mut known = planned
                .iter()
                .flat_map(|it| &it.segments)
                .chain(&change.segments);
            let extents = match known.find(|it| it.reference == segment.object) {
                Some(known) if known.body.is_some() => Rc::clone(&known.extents),
                Some(known) => {
                    reader.bucket.keep_index(&segment.object, || {
                        crate::format::segment::index(&known.extents)
                    });
                    Rc::clone(&known.extents)
                }
                None => load_segment(&reader, &segment.object).await?.into(),
            };
            fresh.push((segment, extents));
        }
        Ok(Published {
            root: stored.root.view(&stored.etag),
            stored,
            map,
            fresh,
        })
    }
}

/// The segments of `change` that `base` does not list: all of them, unless the change was already published.
fn new_segments<'a>(base: &Root, change: &'a Publish) -> impl Iterator<Item = &'a Uploaded> {
    let known = base.content.tail.clone();
    let new = change.segments.iter();
    new.filter(move |new| !known.iter().any(|it| it.object == new.reference))
}

/// Applies `change` to a root, except for the map.
fn changed(base: &Root, change: &Publish, now_ms: u64) -> Result<Root, VolumeError> {
    let mut root = base.clone();
    root.nonce = change.nonce.0;
    if change.cut.0 < root.content.cut_seq {
        return Err(VolumeError::Invalid(format!(
            "volume `{}` is at cut {} and cannot go back to {}",
            root.name, root.content.cut_seq, change.cut
        )));
    }
    // A state-only change keeps the cut's timestamp.
    if change.cut.0 > root.content.cut_seq || !change.segments.is_empty() {
        root.content.cut_seq = change.cut.0;
        root.content.cut_epoch = root.epoch;
        root.content.cut_time_ms = now_ms;
    }
    if let Some(size_bytes) = change.size_bytes {
        check_size(size_bytes)?;
        // Never shrink: a larger resize sent before a restart may have taken effect since.
        root.size_bytes = root.size_bytes.max(size_bytes);
    }
    if let Some(limits) = change.limits {
        root.limits = limits;
    }
    root.generation = root.generation.max(change.generation.unwrap_or(0));
    if let Some(state) = change.state {
        root.state = state.into();
    }
    if root.state == State::Detached {
        root.owner = None;
    }
    if let Some(key) = &change.data_key {
        rotation::add(&mut root, key);
    }
    if let Some(boot) = &change.boot {
        root.boot = Some(Boot {
            object: boot.0,
            cut_epoch: root.content.cut_epoch,
            cut_seq: root.content.cut_seq,
        });
    }
    Ok(root)
}

/// Builds the root for a takeover, if it is allowed. Records the newest placement generation, so that stale
/// orchestrator requests can be rejected (rule 19).
pub(crate) fn taken(
    base: &Root,
    owner: &Owner,
    nonce: Id,
    force: Option<Epoch>,
    generation: Option<u64>,
) -> Result<Root, VolumeError> {
    match base.state {
        State::Detached => {}
        State::Open => {
            let same = base
                .owner
                .as_ref()
                .is_some_and(|by| by.cache == owner.cache.0);
            let forced = force.is_some_and(|expected| expected.0 == base.epoch);
            if !same && !forced {
                return Err(owned(base));
            }
        }
        State::Pending | State::Suspended | State::Deleted => {
            let (name, state) = (&base.name, VolumeState::from(base.state));
            let text = format!("volume `{name}` cannot be opened for writing: it is {state:?}");
            return Err(VolumeError::Invalid(text));
        }
    }
    let mut root = base.clone();
    root.predecessor = Some(base.as_predecessor());
    root.epoch += 1;
    root.owner = Some(RootOwner::new(owner));
    root.state = State::Open;
    root.nonce = nonce.0;
    root.generation = root.generation.max(generation.unwrap_or(0));
    Ok(root)
}

pub(crate) fn owned(root: &Root) -> VolumeError {
    VolumeError::Owned {
        name: root.name.clone(),
        owner: root.owner_text(),
        epoch: Epoch(root.epoch),
    }
}

pub(crate) fn fenced(ours: u64, root: &Root) -> VolumeError {
    VolumeError::Fenced {
        name: root.name.clone(),
        ours: Epoch(ours),
        theirs: Epoch(root.epoch),
        owner: root.owner_text(),
    }
}
