//! Background map compaction: folds the tail into a run, and merges runs. The objects written here stay unreferenced
//! until a publish includes the resulting [`Edit`]. An unpublished edit leaves only garbage.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use blockcache::Id;
use bytes::Bytes;
use world::World;

use super::leaf::{LEAF_ENTRIES_MAX, LeafRow};
use super::merge::{Carry, Head, Step, decide};
use super::node_cache::open_leaf;
use super::reserved_runs::ReservedRuns;
use super::runs::{
    Edit, LEVEL_RUNS_MAX, MergePlan, RUNS_MAX, Run, hidden_bytes, plan_merge, plan_merge_all,
};
use super::writer::{Maker, RunWriter, Written, Zeros};
use crate::format::container::Kind;
use crate::format::extent::{Extent, ObjectName};
use crate::format::root::TailSegment;
use crate::gc::ledger::{Counts, ObjectId};
use crate::store::reader::Reader;
use crate::{Hold, Now, Volume, VolumeError};

/// A smaller leaf is reused only if it is alone in its slot, to limit fragmentation.
const CARRY_ENTRIES_MIN: usize = LEAF_ENTRIES_MAX / 4;

/// Maximum edits awaiting a publish. No new compaction starts at this limit.
const EDITS_MAX: usize = 8;

/// Read-ahead budget of a merge in stored bytes, shared by its inputs. Avoids one round trip per leaf.
pub(crate) const READ_AHEAD_BYTES: u32 = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionThresholds {
    /// The tail is folded when it reaches this many segments, or `tail_extents` extents.
    pub(crate) tail_segments: usize,
    pub(crate) tail_extents: usize,
    /// A level is merged when it has more runs than this.
    pub(crate) level_runs: usize,
    pub(crate) hidden: Hidden,
}

/// Limit on data in the oldest run that the tail and newer runs may shadow. Exceeding it triggers a fold and a full
/// merge; only then is that space counted as garbage. The largest of the three limits applies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hidden {
    pub(crate) bytes: u64,
    /// Divisor of the live bytes.
    pub(crate) share: u64,
    /// Allowance per entry of the oldest run, because a merge rewrites most entries.
    pub(crate) bytes_per_entry: u64,
}

/// Weight of zeroed pages in the garbage estimate. A trim explicitly frees data, while a write may replace nothing.
const TRIMMED_WEIGHT: u64 = 4;

impl CompactionThresholds {
    /// Compacts well before a publish would be forced to.
    pub(crate) const USUAL: Self = Self {
        tail_segments: 32,
        tail_extents: 48 << 10,
        level_runs: LEVEL_RUNS_MAX,
        hidden: Hidden::USUAL,
    };
}

impl Hidden {
    /// An entry takes about 32 stored bytes, so a merge writes at most an eighth of what it may reclaim.
    ///
    /// Reclaiming less than 64 MiB does not pay: one PUT costs as much as storing that for two hours, and a small, busy
    /// volume would issue several per minute.
    pub(crate) const USUAL: Self = Self {
        bytes: 64 << 20,
        share: 16,
        bytes_per_entry: 256,
    };
    /// Shadowed data never triggers a full merge.
    #[cfg(test)]
    pub(crate) const UNBOUNDED: Self = Self {
        bytes: u64::MAX,
        share: u64::MAX,
        bytes_per_entry: 0,
    };

    fn bytes_max(&self, live_bytes: u64, oldest: Option<&Run>) -> u64 {
        let entries = oldest.map_or(0, Run::entries);
        self.bytes
            .max(live_bytes / self.share)
            .max(entries.saturating_mul(self.bytes_per_entry))
    }
}

impl<W: World> Volume<W> {
    /// Folds a long tail into a run and merges a level that has too many runs. Call in a separate task after each
    /// publish. Publishes continue meanwhile, and a later one includes the result. Does nothing if a compaction is
    /// already running.
    pub async fn compact_map(&self) -> Result<(), VolumeError> {
        self.compact_beyond(CompactionThresholds::USUAL)
            .await
            .map(drop)
    }

    /// Returns true if the next publish exposes shadowed data as garbage, which may justify a maintenance pass.
    pub(crate) async fn compact_beyond(
        &self,
        patience: CompactionThresholds,
    ) -> Result<bool, VolumeError> {
        let Ok(_turn) = self.inner.compacting.try_acquire() else {
            return Ok(false);
        };
        let mut uncovers = false;
        if let Some(work) = self.fold_work(patience) {
            let FoldWork {
                segments,
                extents,
                zeros,
                hides,
            } = work;
            uncovers = hides;
            let maker = self.maker(&self.inner.state.borrow());
            let folded = Box::pin(fold(maker, extents, zeros, &segments)).await?;
            let Written { run, tally } = folded;
            let segments = segments.iter().map(|it| Id(it.id())).collect();
            self.finished(Edit::Fold {
                segments,
                run,
                tally,
            });
        }
        let plan = {
            let state = self.inner.state.borrow();
            let room = state.edits.len() < EDITS_MAX && state.hold == Hold::Held;
            let runs = room.then(|| state.shape().0.runs);
            runs.and_then(|runs| {
                let aside = self.aside(&runs);
                let hidden_bytes_max = hidden_bytes_max(&state, &runs, &patience);
                let all = plan_merge_all(&runs, hidden_bytes_max);
                let all = all.filter(|_| aside.is_empty()).map(|plan| (plan, true));
                all.or_else(|| Some((plan_merge(&runs, patience.level_runs, &aside)?, false)))
            })
        };
        match plan {
            Some((plan, all)) => Box::pin(self.merge(plan)).await.map(|()| uncovers || all),
            None => Ok(uncovers),
        }
    }

    /// Estimates how many entries the next compaction rewrites at most.
    pub(crate) fn entries_to_compact(&self, patience: CompactionThresholds) -> u64 {
        let state = self.inner.state.borrow();
        let mut runs = state.shape().0.runs;
        if !hides_too_much(&state, &runs, &patience) {
            // A fold may first add a run to the level.
            let plan = plan_merge(&runs, patience.level_runs, &self.aside(&runs))
                .or_else(|| plan_merge(&runs, patience.level_runs - 1, &self.aside(&runs)));
            runs = plan.map(|it| it.inputs).unwrap_or_default();
        }
        state.tail.extents_count() as u64 + runs.iter().map(|run| run.entries()).sum::<u64>()
    }

    /// Runs currently excluded from merges.
    fn aside(&self, runs: &[Rc<Run>]) -> BTreeSet<[u8; 16]> {
        self.inner.aside.of(runs, self.inner.bucket.world().now())
    }

    /// Merges until there is room for the run that a publish must fold. Only has work if [`Volume::compact_map`] is not
    /// called, or is blocked for hours by a pass over a large map. It then merges the runs added since.
    pub async fn make_room(&self) -> Result<(), VolumeError> {
        loop {
            let turn = self.inner.compacting.try_acquire().ok();
            let runs = self.inner.state.borrow().shape().0.runs;
            if has_room(&runs) {
                return Ok(());
            }
            if let Some(plan) = plan_merge(&runs, 1, &self.aside(&runs)) {
                match Box::pin(self.merge(plan)).await {
                    // The unreadable run is now excluded from merges.
                    Err(error) if error.is_unreadable() => {}
                    merged => merged?,
                }
            } else if turn.is_none() && self.inner.aside.is_busy() {
                let turn = self.inner.compacting.acquire().await;
                drop(turn.expect("nobody closes the semaphore"));
            } else {
                // Rule out fencing first: a new owner may have deleted runs that it no longer needs.
                Box::pin(self.check_epoch()).await?;
                let key = self.inner.name.root_key();
                let what = "too many parts of its map are unreadable, so no more can be added";
                return Err(VolumeError::damaged(&key, what));
            }
        }
    }

    async fn merge(&self, plan: MergePlan) -> Result<(), VolumeError> {
        let Some(_taken) = self.inner.aside.take(&plan.inputs) else {
            return Ok(());
        };
        let reader = self.reader(&self.inner.state.borrow());
        Box::pin(self.merge_with(&reader, &plan, MergeInput::default(), &[])).await
    }

    /// [`Volume::merge_with`] for all runs, if any. The caller must have reserved them.
    pub(crate) async fn merge_all(
        &self,
        reader: &Reader<W>,
        runs: &[Rc<Run>],
        input: MergeInput,
        uploads: &[TailSegment],
    ) -> Result<(), VolumeError> {
        let Some(bottom) = runs.last() else {
            return Ok(());
        };
        let plan = MergePlan {
            inputs: runs.to_vec(),
            level: bottom.level,
            bottom: true,
        };
        Box::pin(self.merge_with(reader, &plan, input, uploads)).await
    }

    /// Merges runs with the extents that were copied into `uploads`. On failure, deletes those segments and the partial
    /// run. Otherwise each attempt would leak them until the volume is released.
    async fn merge_with(
        &self,
        reader: &Reader<W>,
        plan: &MergePlan,
        input: MergeInput,
        uploads: &[TailSegment],
    ) -> Result<(), VolumeError> {
        let maker = self.maker(&self.inner.state.borrow());
        let made = Rc::clone(&maker.made);
        let aside = &self.inner.aside;
        let written = Box::pin(merge(reader, maker, plan, input, aside)).await;
        if written.is_err() {
            Box::pin(self.give_back(&made, uploads)).await;
        }
        let Written { run, mut tally } = written?;
        tally.takes_in(uploads);
        self.finished(Edit::Merge {
            inputs: plan.inputs.iter().map(|run| run.id).collect(),
            output: run,
            tally,
        });
        Ok(())
    }

    pub(crate) fn finished(&self, edit: Edit) {
        let mut state = self.inner.state.borrow_mut();
        // If a publish folded the same segments meanwhile, the edit is obsolete and its objects are garbage.
        if state.shape().0.apply(&edit) {
            state.edits.push(edit);
        }
    }

    fn fold_work(&self, patience: CompactionThresholds) -> Option<FoldWork> {
        let state = self.inner.state.borrow();
        let Now { tail, edits, .. } = &*state;
        let waiting = edits.iter().any(|edit| matches!(edit, Edit::Fold { .. }));
        // Fold early: group members have short tails, and folding during a publish delays all of them.
        let segments_max = state.stored.tail_max() / 2;
        let held = state.hold == Hold::Held;
        if !held || waiting || edits.len() >= EDITS_MAX {
            return None;
        }
        let runs = state.shape().0.runs;
        // The last run slot is reserved for a publish that must fold.
        if !has_room(&runs) {
            return None;
        }
        // A run must not refer to an inline segment, which may never become an object.
        let stored = state.stored.root.content.stored_tail();
        let long = stored.len() >= patience.tail_segments.min(segments_max)
            || tail.extents_count() >= patience.tail_extents;

        // While a full merge is impossible, folding would add a useless run per publish.
        let hides = self.aside(&runs).is_empty() && hides_too_much(&state, &runs, &patience);
        (!stored.is_empty() && (long || hides)).then(|| FoldWork {
            segments: stored.to_vec(),
            extents: tail.of_segments(0..stored.len()).collect(),
            zeros: zeros_over(&runs),
            hides,
        })
    }
}

/// Whether another run fits without using the last slot.
fn has_room(runs: &[Rc<Run>]) -> bool {
    runs.len() + 1 < RUNS_MAX
}

/// Whether the tail and the newer runs may shadow enough data to justify a full merge.
pub(crate) fn hides_too_much(
    state: &Now,
    runs: &[Rc<Run>],
    patience: &CompactionThresholds,
) -> bool {
    let bytes: u64 = state.tail.segments().map(|it| it.object.bytes).sum();
    // Cap trimmed bytes at the stored size: guests mostly trim space that was already free.
    let stored = state.map.ledger.totals().live_bytes.saturating_add(bytes);
    let trimmed = state
        .tail
        .trimmed_bytes()
        .min(stored)
        .saturating_mul(TRIMMED_WEIGHT);
    bytes
        .saturating_add(trimmed)
        .saturating_add(hidden_bytes(runs))
        > hidden_bytes_max(state, runs, patience)
}

fn hidden_bytes_max(state: &Now, runs: &[Rc<Run>], patience: &CompactionThresholds) -> u64 {
    let live_bytes = state.map.ledger.totals().live_bytes;
    let oldest = runs.last().map(Rc::as_ref);
    patience.hidden.bytes_max(live_bytes, oldest)
}

/// The tail as it was when folding began.
struct FoldWork {
    segments: Vec<TailSegment>,
    extents: Vec<Extent>,
    zeros: Zeros,
    /// The tail may shadow enough data, including its own older segments, to be worth reclaiming.
    hides: bool,
}

pub(crate) fn zeros_over(runs: &[Rc<Run>]) -> Zeros {
    if runs.is_empty() {
        Zeros::Drop
    } else {
        Zeros::Keep
    }
}

/// Writes extents (in order, disjoint) of these segments as a run of the lowest level.
pub(crate) async fn fold<W: World>(
    maker: Maker<W>,
    extents: Vec<Extent>,
    zeros: Zeros,
    segments: &[TailSegment],
) -> Result<Written, VolumeError> {
    let mut writer = RunWriter::new(maker, zeros);
    let mut hides_bytes: u64 = segments.iter().map(|it| it.object.bytes).sum();
    for extent in extents {
        if extent.spot.is_none() {
            let trimmed = extent.pages.bytes().saturating_mul(TRIMMED_WEIGHT);
            hides_bytes = hides_bytes.saturating_add(trimmed);
        }
        writer.push(extent).await?;
    }
    let mut written = writer.finish(0, hides_bytes).await?;
    written.tally.takes_in(segments);
    Ok(written)
}

/// Merge inputs other than the runs.
#[derive(Debug, Default)]
pub(crate) struct MergeInput {
    /// Newer than all runs, in order of address.
    pub(crate) moved: Vec<Extent>,
    /// Parts whose leaves must be rewritten.
    pub(crate) stale_parts: BTreeSet<ObjectId>,
    /// Volumes whose leaves must be rewritten.
    pub(crate) stale_volumes: BTreeSet<Id>,
}

/// Merges runs into one. Memory use is one directory and one leaf per input, plus [`READ_AHEAD_BYTES`].
pub(crate) async fn merge<W: World>(
    reader: &Reader<W>,
    maker: Maker<W>,
    plan: &MergePlan,
    input: MergeInput,
    aside: &ReservedRuns,
) -> Result<Written, VolumeError> {
    let zeros = if plan.bottom {
        Zeros::Drop
    } else {
        Zeros::Keep
    };
    let mut left = Counts::new(maker.volume);
    let mut writer = RunWriter::new(maker, zeros);
    let inputs = u32::try_from(plan.inputs.len()).expect("a map has few runs");
    let ahead = READ_AHEAD_BYTES / inputs.max(1);
    let inputs = plan.inputs.iter();
    let cursor = |run| Cursor::new(reader, Rc::as_ref(run), ahead);
    let mut cursors: Vec<Cursor<'_, W>> = inputs.map(cursor).collect();
    let mut moved = VecDeque::from(input.moved);
    loop {
        let mut heads = Vec::with_capacity(cursors.len() + 1);
        for cursor in &mut cursors {
            let carries = |row: &LeafRow| {
                let entries = usize::try_from(row.entries).unwrap_or(usize::MAX);
                let whole =
                    entries >= CARRY_ENTRIES_MIN || writer.between_leaves(row.pages.start.0);
                whole
                    && !input.stale_parts.contains(&row.object.id.0)
                    && !input.stale_volumes.contains(&row.object.volume)
            };
            let head = cursor.head(carries, zeros).await;
            heads.push(head.inspect_err(|error| cursor.blame(aside, error))?);
        }
        // Moved extents are the newest input, so they go first. Head `i` then belongs to cursor `i - 1`.
        heads.insert(0, moved.front().map_or(Head::Done, |it| Head::Extent(*it)));
        match decide(&heads) {
            Step::Finished => {
                cursors.iter().for_each(|cursor| left.extend(&cursor.left));
                let mut written = writer.finish(plan.level, plan.hides_bytes()).await?;
                written.tally.counts.extend(&left);
                return Ok(written);
            }
            Step::Carry(input) => writer.carry(cursors[input - 1].take_row()).await?,
            Step::Load(input) => {
                let cursor = &mut cursors[input - 1];
                let loaded = cursor.load().await;
                loaded.inspect_err(|error| cursor.blame(aside, error))?;
            }
            Step::Emit(extent) => {
                let to = extent.end();
                cursors.iter_mut().for_each(|cursor| cursor.advance(to));
                pass(&mut moved, to);
                writer.push(extent).await?;
            }
        }
    }
}

/// Drops everything before page `to`.
fn pass(extents: &mut VecDeque<Extent>, to: u64) {
    while let Some(extent) = extents.pop_front() {
        if let Some(left) = Head::Extent(extent).after(to) {
            extents.push_front(left);
            return;
        }
    }
}

/// A read position in a run.
#[derive(Debug)]
pub(crate) struct Cursor<'a, W: World> {
    reader: &'a Reader<W>,
    run: &'a Run,
    next_part: usize,
    rows: VecDeque<LeafRow>,
    extents: VecDeque<Extent>,
    /// Read-ahead buffer, starting at the last leaf fetched and limited by `ahead_max`.
    ahead: Option<Ahead>,
    ahead_max: u32,
    /// Leaves before this page are not read at all.
    from: u64,
    /// Everything before this page is in the result.
    done: u64,
    /// Negative counts for the references consumed so far. Shadowed leaves are read too, because they may hold the last
    /// reference to an object.
    left: Counts,
}

/// A buffered byte range of a part object.
#[derive(Debug)]
struct Ahead {
    object: ObjectName,
    start: u32,
    bytes: Bytes,
}

impl Ahead {
    fn leaf(&self, row: &LeafRow) -> Option<Bytes> {
        let at = usize::try_from(row.offset.checked_sub(self.start)?).ok()?;
        let end = at.checked_add(usize::try_from(row.stored).ok()?)?;
        let here = self.object == row.object && end <= self.bytes.len();
        here.then(|| self.bytes.slice(at..end))
    }
}

impl<'a, W: World> Cursor<'a, W> {
    pub(crate) fn new(reader: &'a Reader<W>, run: &'a Run, ahead_max: u32) -> Self {
        Self {
            reader,
            run,
            next_part: 0,
            rows: VecDeque::new(),
            extents: VecDeque::new(),
            ahead: None,
            ahead_max,
            from: 0,
            done: 0,
            left: Counts::new(reader.volumes.own()),
        }
    }

    /// Starts the cursor at page `from`. Skipped leaves are not counted in `left`.
    pub(crate) fn from(self, from: u64) -> Self {
        let next_part = self.run.parts.partition_point(|part| part.end <= from);
        Self {
            next_part,
            from,
            done: from,
            ..self
        }
    }

    /// Records a failure to read this run.
    fn blame(&self, aside: &ReservedRuns, error: &VolumeError) {
        let now = self.reader.bucket.world().now();
        aside.failed(self.run, error, now);
    }

    /// Peeks at the next extent or leaf. `carries` selects the leaves that may be reused unchanged.
    pub(crate) async fn head(
        &mut self,
        carries: impl Fn(&LeafRow) -> bool,
        zeros: Zeros,
    ) -> Result<Head, VolumeError> {
        loop {
            if let Some(extent) = self.extents.front() {
                return Ok(Head::Extent(*extent));
            }
            let Some(row) = self.row().await? else {
                return Ok(Head::Done);
            };
            if row.pages.start.0 < self.done {
                // Newer extents shadow part or all of the leaf.
                self.load().await?;
                continue;
            }
            let clean = zeros == Zeros::Keep || !row.has_zeros;
            let carry = if clean && carries(&row) {
                Carry::Yes
            } else {
                Carry::No
            };
            let pages = row.pages;
            return Ok(Head::Leaf { pages, carry });
        }
    }

    /// The next leaf.
    async fn row(&mut self) -> Result<Option<LeafRow>, VolumeError> {
        while self.rows.is_empty()
            && let Some(part) = self.run.parts.get(self.next_part)
        {
            self.next_part += 1;
            let nodes = self.reader.bucket.nodes();
            let directory = nodes.directory_in_passing(self.reader, part).await?;
            let from = self.from;
            let rows = directory.leaves.iter().copied();
            self.rows.extend(rows.filter(|row| row.pages.end.0 > from));
            let reference = &part.directory;
            let stored = i64::from(reference.stored);
            self.left.add(&reference.name(), -stored);
        }
        Ok(self.rows.front().copied())
    }

    fn take_row(&mut self) -> LeafRow {
        let row = self.rows.pop_front().expect("the head was a leaf");
        self.left.add(&row.object, -i64::from(row.stored));
        row
    }

    pub(crate) async fn load(&mut self) -> Result<(), VolumeError> {
        let row = self.take_row();
        let stored = self.stored(&row).await?;
        let leaf = open_leaf(self.reader, &row, stored).await?;
        let extents = (0..leaf.len()).map(|at| leaf.extent(at));
        extents
            .clone()
            .for_each(|extent| self.left.extent(&extent, -1));
        self.extents.extend(extents);
        self.advance(self.done);
        Ok(())
    }

    /// The leaf's stored bytes, read together with those that follow it in the same object.
    async fn stored(&mut self, row: &LeafRow) -> Result<Bytes, VolumeError> {
        if let Some(bytes) = self.ahead.as_ref().and_then(|ahead| ahead.leaf(row)) {
            return Ok(bytes);
        }
        self.ahead = None;
        let start = row.offset;
        let mut end = start + row.stored;
        for next in &self.rows {
            let follows = next.object == row.object && next.offset == end;
            if !follows || end - start + next.stored > self.ahead_max {
                break;
            }
            end += next.stored;
        }
        let read = self.reader.stored(Kind::MapPart, row.object, start..end);
        let bytes = read.await?;
        let first = row.stored as usize;
        let leaf = bytes.slice(..first);
        self.ahead = Some(Ahead {
            object: row.object,
            start,
            bytes,
        });
        Ok(leaf)
    }

    pub(crate) fn advance(&mut self, to: u64) {
        self.done = to;
        pass(&mut self.extents, to);
    }
}
