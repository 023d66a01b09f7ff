//! Repacks the segments that snapshots hold, and gives those snapshots new maps (rule 22).
//!
//! ```text
//! count what the snapshots and the current data read of each segment -> choose victims
//!   -> oldest snapshot first: copy what it reads and no older one has, merge its map, write its ledger
//!   -> the same for the current map, as one edit that also replaces the snapshots' maps
//! ```
//!
//! The span of each new object includes the cuts of the snapshots that refer to it, so a later fork of one holds it
//! (`docs/internals/model.md`, mistake `copy-born-late`). The victims keep their spans for earlier forks and readers, so only
//! [`Volume::collect_thoroughly`] deletes them before the snapshots expire.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blockcache::{Epoch, Id, PageRange};
use world::World;

use super::ledger::{Dead, News, ObjectId, Replacement, Tally, share};
use super::ledger_store::{begin, load_all};
use super::repack::Repacked;
use super::space::stored_bytes_of;
use crate::format::container::Kind;
use crate::format::extent::{Extent, ObjectName};
use crate::format::root::{Snapshot, Stored, TailSegment};
use crate::map::compact::{MergeInput, merge};
use crate::map::lookup::gaps;
use crate::map::reserved_runs::ReservedRuns;
use crate::map::runs::{Edit, MapIndex, MergePlan, Run};
use crate::map::tail::overlaid;
use crate::map::writer::{Maker, Written};
use crate::store::bucket::vanished;
use crate::{Hold, Volume, VolumeError, is_of_fork};

/// A segment stays in place if some state reads more of it.
const READ_PERCENT_MAX: u64 = 90;
/// What a segment may store besides its frames and their rows.
const OVERHEAD_BYTES: u64 = 512;
/// Less waste than this share of the live bytes stays.
const WASTE_SHARE: u64 = 20;
/// A pass must free this much for each entry of the maps that it may rewrite, which is twice the size of one.
const BYTES_PER_ENTRY: u64 = 64;
/// Page limit per pass (2 GiB), which bounds its memory.
const PAGES_MAX: u64 = 512 << 10;

/// The most that one state reads of a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Read {
    bytes: u64,
    pages: u64,
}

#[derive(Clone, Copy, Debug)]
struct Victim {
    name: ObjectName,
    birth: u64,
    /// Zero for an ancestor's segment.
    bytes: u64,
    read: Read,
}

impl Victim {
    fn freed_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.read.bytes)
    }
}

/// The work of one pass.
#[derive(Debug, Default)]
struct Plan {
    victims: Vec<Victim>,
    /// The ancestors that are being flattened.
    ancestors: BTreeSet<Id>,
    goes_on: bool,
}

impl<W: World> Volume<W> {
    /// Runs one pass if that frees enough, also of the ancestors that [`Self::select_wasteful_ancestors`] has selected. The next
    /// publish commits it.
    pub async fn repack_snapshots(&self) -> Result<Repacked, VolumeError> {
        let _tidying = self.inner.tidying.acquire().await;
        let _compacting = self.inner.compacting.acquire().await;
        let (current, runs) = {
            let state = self.inner.state.borrow();
            if state.hold != Hold::Held || state.map.runs.is_empty() || state.map.ledger.has_gaps {
                return Ok(Repacked::default());
            }
            (self.frozen(), state.map.runs.clone())
        };
        // The ledger must reflect all edits to the runs, and a publish may be merging some of them.
        let is_ready = self.inner.state.borrow().edits.is_empty();
        let Some(_taken) = self.inner.aside.take(&runs).filter(|_| is_ready) else {
            return Ok(Repacked {
                goes_on: !is_ready,
                ..Repacked::default()
            });
        };
        let stored = Box::new(current.inner.state.borrow().stored.clone());
        let Some(plan) = Box::pin(self.plan_snapshot_repack(&current, &stored)).await? else {
            return Ok(Repacked::default());
        };
        let mut rewrite = Box::new(Rewrite::new(self, &plan));
        if let Err(error) = Box::pin(rewrite.all(&current, &stored, &plan)).await {
            Box::pin(self.give_back(&rewrite.maker.made, &rewrite.uploads)).await;
            return Err(error);
        }
        Ok(Repacked {
            victims: plan.victims.len() as u64,
            victim_bytes: plan.victims.iter().map(|it| it.bytes).sum(),
            moved_bytes: rewrite.uploads.iter().map(|it| it.object.bytes).sum(),
            goes_on: plan.goes_on,
        })
    }

    /// Reads the maps only if the garbage could pay for rewriting them.
    async fn plan_snapshot_repack(
        &self,
        current: &Self,
        stored: &Stored,
    ) -> Result<Option<Plan>, VolumeError> {
        let (totals, entries, (ancestors, ancestor_bytes)) = {
            let state = self.inner.state.borrow();
            let entries: u64 = state.map.runs.iter().map(|it| it.entries()).sum();
            (state.dead(), entries, state.flattening.selected())
        };
        let states = user_snapshots(stored).count() as u64 + 1;
        let cost = (entries * states).saturating_mul(BYTES_PER_ENTRY);
        let waste_min = totals.live_bytes / WASTE_SHARE;
        let garbage = totals.waste_bytes() + totals.dead_bytes + ancestor_bytes;
        if states == 1 || garbage <= cost.max(waste_min) {
            return Ok(None);
        }
        let segments = Box::pin(self.held_segments(current, stored)).await?;
        if segments.is_empty() && ancestors.is_empty() {
            return Ok(None);
        }
        let mut reads = Box::pin(current.reads()).await?;
        for snapshot in user_snapshots(stored) {
            let state = Box::pin(self.open_listed(stored, snapshot)).await?;
            for (name, read) in Box::pin(state.reads()).await? {
                let most = reads.entry(name).or_default();
                *most = read.max(*most);
            }
        }
        let mut own = wasteful(Id(stored.root.volume), &segments, &reads);
        if own.iter().map(Victim::freed_bytes).sum::<u64>() <= waste_min {
            own.clear();
        }
        Ok(choose(own, (ancestors, ancestor_bytes), &reads, cost))
    }

    /// The segments that a user's snapshot may hold, and no fork or reader does.
    async fn held_segments(
        &self,
        current: &Self,
        stored: &Stored,
    ) -> Result<Vec<Dead>, VolumeError> {
        let (inner, root) = (&self.inner, &stored.root);
        let held = inner
            .bucket
            .held(&inner.name, Id(root.volume), &inner.pins, None);
        let mut held = Box::pin(held).await?;
        if held.blocked_by.is_some() {
            return Ok(Vec::new());
        }
        let forks = root.snapshots.iter().filter(|it| is_of_fork(&it.name));
        held.cuts.extend(forks.map(|it| it.content.cut_seq));
        let cuts = BTreeSet::from_iter(user_snapshots(stored).map(|it| it.content.cut_seq));
        let (reader, ledger) = {
            let state = current.inner.state.borrow();
            (current.reader(&state), Rc::clone(&state.map.ledger))
        };
        let table = Box::pin(load_all(&reader, &ledger)).await?;
        let live = table.live.iter();
        let all = live.map(|it| it.into_dead(root.content.cut_seq));
        let gone = &inner.state.borrow().gone;
        let segments = all.chain(table.dead.iter().copied()).filter(|it| {
            let is_stored = it.kind == Kind::Segment && !gone.contains_key(&it.id);
            is_stored && it.birth > 0 && it.is_held(&cuts) && !it.is_held(&held.cuts)
        });
        Ok(segments.collect())
    }

    async fn reads(&self) -> Result<BTreeMap<ObjectName, Read>, VolumeError> {
        let mut reads = BTreeMap::<ObjectName, Read>::new();
        self.visit_data(|extent, spot| {
            let read = reads.entry(spot.segment).or_default();
            read.bytes += stored_bytes_of(extent, spot);
            read.pages += extent.pages.pages();
        })
        .await?;
        Ok(reads)
    }

    async fn open_listed(&self, stored: &Stored, snapshot: &Snapshot) -> Result<Self, VolumeError> {
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let opened = bucket.snapshot_of(name.clone(), stored.clone(), &snapshot.name);
        Box::pin(opened).await?.ok_or_else(|| vanished(name))
    }
}

fn user_snapshots(stored: &Stored) -> impl Iterator<Item = &Snapshot> {
    let all = stored.root.snapshots.iter();
    all.filter(|it| !is_of_fork(&it.name))
}

/// The segments that are worth copying, emptiest first.
fn wasteful(volume: Id, segments: &[Dead], reads: &BTreeMap<ObjectName, Read>) -> Vec<Victim> {
    let all = segments.iter().map(|it| {
        let (epoch, id) = (Epoch(it.epoch), Id(it.id));
        let name = ObjectName { volume, epoch, id };
        Victim {
            name,
            birth: it.birth,
            bytes: it.bytes,
            read: reads.get(&name).copied().unwrap_or_default(),
        }
    });
    let mut victims = Vec::from_iter(
        all.filter(|it| (it.read.bytes + OVERHEAD_BYTES) * 100 <= it.bytes * READ_PERCENT_MAX),
    );
    victims.sort_unstable_by_key(|it| (share(u32::MAX.into(), it.read.bytes, it.bytes), it.name));
    victims
}

/// Fills one pass, unless it would free no more than `cost`. Flattening the `ancestors` frees `ancestor_bytes` in the end.
fn choose(
    own: Vec<Victim>,
    (mut ancestors, ancestor_bytes): (BTreeSet<Id>, u64),
    reads: &BTreeMap<ObjectName, Read>,
    cost: u64,
) -> Option<Plan> {
    let inherited = reads.iter().filter(|it| ancestors.contains(&it.0.volume));
    let mut victims = Vec::from_iter(inherited.map(|(name, read)| Victim {
        name: *name,
        birth: 0,
        bytes: 0,
        read: *read,
    }));
    let passes = victims.iter().map(|it| it.read.pages).sum::<u64>() / PAGES_MAX + 1;
    if ancestor_bytes / passes <= cost {
        ancestors.clear();
        victims.clear();
    }
    victims.extend(own);
    let mut pages = 0;
    let last = victims.iter().position(|it| {
        pages += it.read.pages;
        pages > PAGES_MAX
    });
    victims.truncate(last.map_or(usize::MAX, |it| it + 1));
    let freed: u64 = victims.iter().map(Victim::freed_bytes).sum();
    (freed > cost || !ancestors.is_empty()).then_some(Plan {
        victims,
        ancestors,
        goes_on: last.is_some(),
    })
}

/// A pass in progress.
struct Rewrite<'a, W: World> {
    volume: &'a Volume<W>,
    maker: Maker<W>,
    ancestors: BTreeSet<Id>,
    /// For each victim, the copies of its pages in address order. A segment has each address at most once.
    copies: BTreeMap<ObjectName, Vec<Extent>>,
    uploads: Vec<TailSegment>,
    /// For each upload, the cut of the newest snapshot that refers to it.
    last_cuts: BTreeMap<ObjectId, u64>,
    /// The objects of the snapshots' new maps.
    maps: Vec<Dead>,
}

impl<'a, W: World> Rewrite<'a, W> {
    fn new(volume: &'a Volume<W>, plan: &Plan) -> Self {
        let victims = plan.victims.iter();
        Self {
            volume,
            maker: volume.maker(&volume.inner.state.borrow()),
            ancestors: plan.ancestors.clone(),
            copies: victims.map(|it| (it.name, Vec::new())).collect(),
            uploads: Vec::new(),
            last_cuts: BTreeMap::new(),
            maps: Vec::new(),
        }
    }

    async fn all(
        &mut self,
        current: &Volume<W>,
        stored: &Stored,
        plan: &Plan,
    ) -> Result<(), VolumeError> {
        let births = plan.victims.iter().map(|it| it.birth);
        let oldest = births.min().filter(|_| plan.ancestors.is_empty());
        let mut snapshots = Vec::from_iter(user_snapshots(stored));
        snapshots.retain(|it| it.content.cut_seq >= oldest.unwrap_or(1));
        snapshots.sort_by_key(|it| it.content.cut_seq);
        // Clients read only the current map.
        let cache = self.maker.cache.take();
        let mut replacements = Vec::new();
        for snapshot in snapshots {
            let state = Box::pin(self.volume.open_listed(stored, snapshot)).await?;
            replacements.push(Box::pin(self.snapshot(snapshot, &state)).await?);
        }
        self.maker.cache = cache;
        let moved = Box::pin(self.relocate(current, 0)).await?;
        let Written { run, mut tally } = Box::pin(self.merge(current, moved)).await?;
        self.account(&mut tally);
        tally.replacements = replacements;
        let runs = current.inner.state.borrow().map.runs.clone();
        self.volume.finished(Edit::Merge {
            inputs: runs.iter().map(|it| it.id).collect(),
            output: run,
            tally,
        });
        Ok(())
    }

    /// Adds all new objects to the tally of the current map. Those that only snapshots refer to are dead from the start.
    fn account(&mut self, tally: &mut Tally) {
        tally.takes_in(&self.uploads);
        tally.dead = std::mem::take(&mut self.maps);
        tally.born.retain(|entry| {
            let last = self.last_cuts.get(&entry.id).filter(|_| entry.live == 0);
            tally.dead.extend(last.map(|cut| entry.into_dead(*cut)));
            last.is_none()
        });
    }

    /// Uploads a map that has the snapshot's contents in one run, and no tail.
    async fn snapshot(
        &mut self,
        snapshot: &Snapshot,
        state: &Volume<W>,
    ) -> Result<Replacement, VolumeError> {
        let cut = snapshot.content.cut_seq;
        let moved = Box::pin(self.relocate(state, cut)).await?;
        let (reader, ledger, moved) = {
            let now = state.inner.state.borrow();
            let moved = overlaid(&Vec::from_iter(now.tail.since(0)), &moved);
            (state.reader(&now), Rc::clone(&now.map.ledger), moved)
        };
        let Written { run, mut tally } = Box::pin(self.merge(state, moved)).await?;
        self.maps.extend(tally.born.iter().map(|part| Dead {
            birth: cut,
            ..part.into_dead(cut)
        }));
        tally.takes_in(&snapshot.content.tail);
        tally.takes_in(&self.uploads);
        let news = News::new(self.maker.volume, &[tally], cut);
        let mut table = Box::pin(load_all(&reader, &ledger)).await?;
        if table.apply(news.table, &news.counts, cut, &BTreeSet::new()) > 0 {
            let what = "the ledger of one of its snapshots does not match the map";
            return Err(self.damaged(what));
        }
        // A restore takes the dead objects from the current ledger.
        table.dead.clear();
        for id in self.uploads.iter().map(TailSegment::id) {
            if table.live.binary_search_by_key(&id, |it| it.id).is_ok() {
                self.last_cuts.insert(id, cut);
            }
        }
        let ledger = Box::pin(begin(&reader, &self.maker, table, ledger.has_gaps, cut)).await?;
        let chunks = ledger.chunks.iter();
        self.maps
            .extend(chunks.map(|it| Dead::of(Kind::Ledger, &it.object, cut, cut)));
        let index = MapIndex {
            birth: cut,
            runs: run.iter().map(|it| Run::clone(it)).collect(),
            ledger,
        };
        let map = self.maker.put_index(Kind::MapIndex, index.encode()).await?;
        self.maps.push(Dead::of(Kind::MapIndex, &map, cut, cut));
        let runs = Vec::from_iter(run);
        Box::pin(
            self.volume
                .note_flat(&reader, map.id, runs, &self.ancestors),
        )
        .await?;
        Ok(Replacement {
            snapshot: snapshot.id,
            old: snapshot.content.clone(),
            map,
        })
    }

    /// Returns copies of all that `state` reads of the victims, in address order. New ones are born at `birth`.
    async fn relocate(
        &mut self,
        state: &Volume<W>,
        birth: u64,
    ) -> Result<Vec<Extent>, VolumeError> {
        let mut wanted = Vec::new();
        let visited = state.visit_data(|extent, spot| {
            wanted.extend(self.copies.contains_key(&spot.segment).then_some(*extent));
        });
        Box::pin(visited).await?;
        wanted.sort_unstable_by_key(Extent::start);
        let missing = Vec::from_iter(wanted.iter().flat_map(|it| self.uncopied(it)));
        let reader = state.reader(&state.inner.state.borrow());
        let moved = Box::pin(self.volume.moved(&reader, missing.clone())).await;
        let uploads = moved.uploads.into_iter();
        self.uploads
            .extend(uploads.map(|it| TailSegment { birth, ..it }));
        moved.failure.map_or(Ok(()), Err)?;
        for old in missing {
            if let Some(copies) = old.spot.and_then(|it| self.copies.get_mut(&it.segment)) {
                copies.extend(within(&moved.extents, old.pages));
            }
        }
        for copies in self.copies.values_mut() {
            copies.sort_unstable_by_key(Extent::start);
        }
        if wanted.iter().any(|it| !self.uncopied(it).is_empty()) {
            return Err(self.damaged("some data of its snapshots could not be copied"));
        }
        Ok(wanted.iter().flat_map(|it| self.copies_of(it)).collect())
    }

    fn copies_of(&self, old: &Extent) -> Vec<Extent> {
        let copies = old.spot.and_then(|it| self.copies.get(&it.segment));
        copies.map_or_else(Vec::new, |it| within(it, old.pages).collect())
    }

    fn uncopied(&self, old: &Extent) -> Vec<Extent> {
        let gaps = gaps(&[old.pages], &self.copies_of(old)).into_iter();
        gaps.map(|it| old.part(it.start.0, it.end.0)).collect()
    }

    /// Merges all runs of `state`, with `moved` on top.
    async fn merge(&self, state: &Volume<W>, moved: Vec<Extent>) -> Result<Written, VolumeError> {
        let (reader, inputs) = {
            let now = state.inner.state.borrow();
            (state.reader(&now), now.map.runs.clone())
        };
        let plan = MergePlan {
            level: inputs.last().map_or(0, |it| it.level),
            inputs,
            bottom: true,
        };
        let input = MergeInput {
            moved,
            stale_volumes: self.ancestors.clone(),
            ..MergeInput::default()
        };
        let aside = ReservedRuns::default();
        Box::pin(merge(&reader, self.maker.clone(), &plan, input, &aside)).await
    }

    fn damaged(&self, what: &str) -> VolumeError {
        VolumeError::damaged(&self.volume.inner.name.root_key(), what)
    }
}

/// The parts of sorted `extents` in `pages`.
fn within(extents: &[Extent], pages: PageRange) -> impl Iterator<Item = Extent> {
    let first = extents.partition_point(|it| it.pages.end <= pages.start);
    extents[first..].iter().map_while(move |extent| {
        let overlap = extent.pages.overlap(pages)?;
        Some(extent.part(overlap.start.0, overlap.end.0))
    })
}
