//! Flattening copies the data that a fork shares with its ancestors, so that they can be deleted.
//!
//! ```text
//! count the pages referenced in each ancestor -> choose ancestors to drop
//!   -> copy their data in batches, one map edit each (as repacking does)
//!   -> rewrite the leaves and indices that they store
//!   -> scan the whole map to confirm that no reference remains
//!   -> publish `unnamed_from` = this cut
//!   -> wait until no snapshot or reader is at or before this cut -> publish without the ancestors -> delete the pins
//! ```
//!
//! Pins are deleted last. Otherwise a new fork of this volume could reference data that is already gone
//! (`docs/internals/model.md`, mistake `unpin-before-flat`). Forks pin ancestors themselves, but readers do not. So
//! read pins are listed here, after the publish that gives new readers a map without those ancestors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::rc::Rc;

use blockcache::{Id, Seq};
use world::{Instant, World};

use super::pins::Cleans;
use crate::format::extent::Extent;
use crate::format::name::VolumeName;
use crate::format::pin;
use crate::format::root::{NamedVolume, Root, State};
use crate::gc::ledger::ObjectId;
use crate::gc::maintenance::MaintenanceConfig;
use crate::gc::repack::{Moved, PAGES_MAX, walk};
use crate::map::compact::{CompactionThresholds, MergeInput};
use crate::map::runs::{Map, Run};
use crate::store::bucket::load_map;
use crate::store::reader::Reader;
use crate::store::retry;
use crate::{Hold, Now, ObjectRef, Volume, VolumeError};

/// What one pass did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flattened {
    pub moved_bytes: u64,
    /// More work remains, either now or once pending edits ([`Volume::has_edits`]) are published.
    pub goes_on: bool,
    /// Ancestors that the volume still depends on.
    pub needs: Vec<String>,
    /// The reason for retaining ancestors that the map no longer references.
    pub held_by: Option<String>,
}

/// Flattening progress. A restart loses it, which costs one map scan.
#[derive(Debug, Default)]
pub(crate) struct Flattening {
    chosen: BTreeSet<[u8; 16]>,
    /// What dropping them frees, if they were chosen for that.
    freed_bytes: u64,
    /// The map indexes of repacked snapshots, each with an ancestor that it does not refer to.
    flat_maps: BTreeSet<(ObjectId, [u8; 16])>,
    /// This process has copied all data of the chosen ancestors below this page.
    from: u64,
    /// All runs have been merged since copying finished.
    is_merged: bool,
    /// Ancestors that the next publish marks as unreferenced (`unnamed`) or removes from the root (`unneeded`).
    unnamed: BTreeSet<[u8; 16]>,
    unneeded: BTreeSet<[u8; 16]>,
    /// Ancestors removed from the published root but still pinned.
    pinned: Vec<NamedVolume>,
    /// When a pass last failed or could not drop an unreferenced ancestor.
    held_at: Option<Instant>,
    /// Injected bug: ignore snapshots and readers.
    #[cfg(feature = "planted")]
    is_blind: bool,
}

impl Flattening {
    /// Whether changes await the next publish.
    pub(crate) fn has_news(&self) -> bool {
        !self.unnamed.is_empty() || !self.unneeded.is_empty()
    }

    /// Whether the map index must be rewritten because it belongs to an ancestor being dropped.
    pub(crate) fn needs_index(&self, root: &Root) -> bool {
        let map = root.content.map;
        map.is_some_and(|map| self.unnamed.contains(&map.volume))
    }

    /// Applies the pending changes to the next root.
    pub(crate) fn apply(&self, root: &mut Root) {
        let cut = root.content.cut_seq;
        let mut dropped = self.free(root);
        dropped.retain(|id, _| self.unneeded.contains(id));
        root.volumes.retain(|it| !dropped.contains_key(&it.volume));
        for named in &mut root.volumes {
            if self.unnamed.contains(&named.volume) {
                named.unnamed_from.get_or_insert(cut);
            }
        }
    }

    /// The ancestors that neither the map nor a snapshot refers to, each with the map's first cut without it.
    fn free(&self, root: &Root) -> BTreeMap<[u8; 16], u64> {
        let snapshots = &root.snapshots[..];
        #[cfg(feature = "planted")]
        let snapshots = if self.is_blind { &[] } else { snapshots };
        let all = unnamed(root).map(|(named, from)| (named.volume, from));
        all.filter(|(ancestor, from)| {
            snapshots.iter().all(|it| {
                let map = it.content.map.filter(|_| it.content.tail.is_empty());
                *from < it.content.cut_seq
                    || map.is_some_and(|map| self.flat_maps.contains(&(map.id, *ancestor)))
            })
        })
        .collect()
    }

    /// The ancestors that were chosen to free space, and that space.
    pub(crate) fn selected(&self) -> (BTreeSet<Id>, u64) {
        let chosen = self.chosen.iter().filter(|_| self.freed_bytes > 0);
        (chosen.copied().map(Id).collect(), self.freed_bytes)
    }

    /// Updates progress after a publish replaced `before` with `now`.
    pub(crate) fn landed(&mut self, before: &Root, now: &Root) {
        self.unnamed.retain(|id| {
            let named = now.volumes.iter().find(|it| it.volume == *id);
            named.is_some_and(|it| it.unnamed_from.is_none())
        });
        let is_listed = |id: &[u8; 16]| now.volumes.iter().any(|it| it.volume == *id);
        let gone = before.volumes.iter().filter(|it| !is_listed(&it.volume));
        self.pinned.extend(gone.cloned());
        // If a snapshot blocked the removal, a later pass must request it again.
        self.unneeded.clear();
    }
}

impl<W: World> Volume<W> {
    /// Number of ancestors that the map may reference.
    pub fn chain(&self) -> usize {
        let state = self.inner.state.borrow();
        named(&state.stored.root).count()
    }

    /// Runs one pass towards a map that references at most `keep` ancestors, keeping those most expensive to copy. Does
    /// nothing if the volume is not open for writing or a publish must come first.
    pub async fn flatten(
        &self,
        keep: usize,
        tidy: &MaintenanceConfig,
    ) -> Result<Flattened, VolumeError> {
        self.unpin().await?;
        if self.has_foreign_tail() {
            let patience = CompactionThresholds {
                tail_segments: 1,
                ..CompactionThresholds::USUAL
            };
            Box::pin(self.compact_beyond(patience)).await?;
        }
        let turn = self.inner.compacting.acquire().await;
        let _turn = turn.expect("nobody closes the semaphore");
        let (root, map) = {
            let state = self.inner.state.borrow();
            let waits = !state.edits.is_empty()
                || state.flattening.has_news()
                // Check in the same borrow as the map: a publish may fold the tail at any time.
                || has_foreign(&state);
            if state.hold != Hold::Held || !state.is_proved || waits {
                let goes_on = state.hold == Hold::Held;
                return Ok(flattened(&state.stored.root, goes_on));
            }
            (state.stored.root.clone(), state.map.clone())
        };
        if root.volumes.len() == 1 {
            return Ok(Flattened::default());
        }
        if named(&root).count() <= keep {
            return Box::pin(self.let_go(&root, tidy)).await;
        }
        Box::pin(self.move_some(&root, &map, keep)).await
    }

    /// Has the next passes drop these ancestors, unless they are already dropping others. Returns how many remain.
    pub(crate) fn select_ancestors(
        &self,
        ancestors: BTreeSet<[u8; 16]>,
        freed_bytes: u64,
    ) -> Option<usize> {
        let keep = self.chain().checked_sub(ancestors.len())?;
        let flattening = &mut self.inner.state.borrow_mut().flattening;
        if flattening.chosen.is_empty() && !flattening.has_news() {
            (flattening.chosen, flattening.from) = (ancestors.clone(), 0);
            flattening.freed_bytes = freed_bytes;
        }
        (!ancestors.is_empty() && flattening.chosen == ancestors).then_some(keep)
    }

    /// Scans a snapshot's new map. If it refers to none of the `ancestors`, it does not keep them from being dropped.
    pub(crate) async fn note_flat(
        &self,
        reader: &Reader<W>,
        index: ObjectId,
        runs: Vec<Rc<Run>>,
        ancestors: &BTreeSet<Id>,
    ) -> Result<(), VolumeError> {
        let map = Map {
            runs,
            ..Map::default()
        };
        let ancestors = BTreeSet::from_iter(ancestors.iter().map(|it| it.0));
        if !ancestors.is_empty()
            && Box::pin(named_of(reader, &map, &ancestors, 0))
                .await?
                .is_empty()
            && !Box::pin(has_parts_of(reader, &map, &ancestors)).await?
        {
            let flat_maps = &mut self.inner.state.borrow_mut().flattening.flat_maps;
            flat_maps.extend(ancestors.into_iter().map(|it| (index, it)));
        }
        Ok(())
    }

    /// Finds the snapshots that an earlier process has repacked without an ancestor. Stops at the first that needs it.
    pub(crate) async fn find_flat_snapshots(&self, root: &Root) -> Result<(), VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        for (named, from) in unnamed(root) {
            let ancestor = BTreeSet::from([Id(named.volume)]);
            let contents = root.snapshots.iter().map(|it| &it.content);
            for content in contents.filter(|it| it.cut_seq <= from) {
                let is_own = |it: &ObjectRef| it.volume == root.volume && content.tail.is_empty();
                let Some(index) = content.map.filter(is_own) else {
                    break;
                };
                let is_flat = || {
                    let flattening = &self.inner.state.borrow().flattening;
                    flattening.flat_maps.contains(&(index.id, named.volume))
                };
                let runs = load_map(&reader, Some(&index)).await?.runs;
                // A scan of several runs would skip the extents that they hide.
                if !is_flat() && runs.len() <= 1 {
                    Box::pin(self.note_flat(&reader, index.id, runs, &ancestor)).await?;
                }
                if !is_flat() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether the tail still contains inherited segments.
    fn has_foreign_tail(&self) -> bool {
        has_foreign(&self.inner.state.borrow())
    }

    async fn move_some(
        &self,
        root: &Root,
        map: &Map,
        keep: usize,
    ) -> Result<Flattened, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let more = || flattened(root, true);
        // A publish may be merging some of the runs.
        let Some(_taken) = self.inner.aside.take(&map.runs) else {
            return Ok(more());
        };
        let known = {
            let flattening = &self.inner.state.borrow().flattening;
            (flattening.chosen.clone(), flattening.from)
        };
        let (chosen, from) = match known {
            (chosen, _) if chosen.is_empty() => (choose(&reader, root, map, keep).await?, 0),
            known => known,
        };
        let left = named_of(&reader, map, &chosen, from).await?;
        // At the end of the map, restart at page 0 for a full scan.
        let next = left.last().map_or(0, Extent::end);
        let goes_to = |page: u64| {
            let flattening = &mut self.inner.state.borrow_mut().flattening;
            flattening.chosen.clone_from(&chosen);
            flattening.from = page;
        };
        if !left.is_empty() {
            let Moved {
                extents,
                uploads,
                failure,
            } = Box::pin(self.moved(&reader, left)).await;
            let input = MergeInput {
                moved: extents,
                ..MergeInput::default()
            };
            if !uploads.is_empty() {
                Box::pin(self.merge_all(&reader, &map.runs, input, &uploads)).await?;
            }
            if let Some(error) = failure {
                return Err(error);
            }
            goes_to(next);
            return Ok(Flattened {
                moved_bytes: uploads.iter().map(|it| it.object.bytes).sum(),
                ..more()
            });
        }
        goes_to(0);
        if from > 0 {
            return Ok(more());
        }
        let is_merged = self.inner.state.borrow().flattening.is_merged;
        // Merge at least once: extents shadowed by newer runs may still reference the ancestors.
        if !is_merged && map.runs.len() > 1 || Box::pin(has_parts_of(&reader, map, &chosen)).await?
        {
            let input = MergeInput {
                stale_volumes: chosen.iter().copied().map(Id).collect(),
                ..MergeInput::default()
            };
            Box::pin(self.merge_all(&reader, &map.runs, input, &[])).await?;
            self.inner.state.borrow_mut().flattening.is_merged = true;
            return Ok(more());
        }
        let mut state = self.inner.state.borrow_mut();
        (state.flattening.is_merged, state.flattening.freed_bytes) = (false, 0);
        state.flattening.unnamed = std::mem::take(&mut state.flattening.chosen);
        Ok(more())
    }

    /// Schedules the removal of unreferenced ancestors that no snapshot or reader needs. `root` must be published.
    async fn let_go(
        &self,
        root: &Root,
        tidy: &MaintenanceConfig,
    ) -> Result<Flattened, VolumeError> {
        #[cfg(feature = "planted")]
        self.blinded(0);
        let mut free = self.inner.state.borrow().flattening.free(root);
        let now = self.inner.bucket.world().now();
        let held = |by: Option<String>| {
            self.inner.state.borrow_mut().flattening.held_at = Some(now);
            Flattened {
                held_by: by,
                ..flattened(root, false)
            }
        };
        if free.is_empty() {
            let snapshots = root.snapshots.iter().map(|it| it.name.as_str());
            let snapshots: Vec<&str> = snapshots.collect();
            let is_held = unnamed(root).next().is_some();
            return Ok(held(
                is_held.then(|| format!("earlier snapshots: {}", snapshots.join(", "))),
            ));
        }
        // Serialize pin listings: concurrent ones would delete each other's markers.
        let turn = self.inner.collecting.acquire().await;
        let _turn = turn.expect("nobody closes the semaphore");
        let (bucket, name) = (&self.inner.bucket, &self.inner.name);
        let cleans = Some(Cleans::AfterWait(tidy.childless_wait));
        let pins = bucket.held(name, Id(root.volume), &self.inner.pins, cleans);
        let pins = Box::pin(pins).await?;
        if let Some(by) = pins.blocked_by {
            return Ok(held(Some(format!("`{by}` (temporary)"))));
        }
        let oldest = pins.read_cuts.first().copied().unwrap_or(u64::MAX);
        #[cfg(feature = "planted")]
        let oldest = self.blinded(oldest);
        free.retain(|_, from| *from < oldest);
        if free.is_empty() {
            let text = format!("a reader of cut {}", Seq(oldest));
            return Ok(held(Some(text)));
        }
        self.inner.state.borrow_mut().flattening.unneeded = free.into_keys().collect();
        Ok(flattened(root, true))
    }

    #[cfg(feature = "planted")]
    fn blinded(&self, oldest: u64) -> u64 {
        let bucket = &self.inner.bucket;
        let is_blind = bucket.is_planted(crate::Planted::FlattenBlind);
        self.inner.state.borrow_mut().flattening.is_blind = is_blind;
        if is_blind { u64::MAX } else { oldest }
    }

    /// Whether an unreferenced ancestor is waiting to be dropped or unpinned.
    fn may_let_go(&self) -> bool {
        let state = self.inner.state.borrow();
        let has_pins = !state.flattening.pinned.is_empty();
        has_pins || unnamed(&state.stored.root).next().is_some()
    }

    /// Flattens the cheapest ancestors if the chain is too long, and drops unneeded ones. Backs off after a failed or
    /// blocked pass.
    pub(crate) async fn shorten(&self, tidy: &MaintenanceConfig) -> Result<Flattened, VolumeError> {
        let now = self.inner.bucket.world().now();
        let held_at = self.inner.state.borrow().flattening.held_at;
        if held_at.is_some_and(|at| now.since(at) < tidy.blocked_wait) {
            return Ok(Flattened::default());
        }
        let chain = self.chain();
        let keep = match chain > tidy.chain_max {
            true => tidy.chain_max / 2,
            false if self.may_let_go() => chain,
            false => return Ok(Flattened::default()),
        };
        let done = Box::pin(self.flatten(keep, tidy)).await;
        if done.is_err() {
            self.inner.state.borrow_mut().flattening.held_at = Some(now);
        }
        done
    }

    /// Deletes this volume's pins on ancestors that the published root no longer lists. Only this handle tracks them,
    /// so this also runs when the volume is released.
    pub async fn unpin(&self) -> Result<(), VolumeError> {
        let (own, pinned) = {
            let state = self.inner.state.borrow();
            let own = Id(state.stored.root.volume);
            (own, state.flattening.pinned.clone())
        };
        for named in pinned {
            let of = VolumeName::parse(&named.name)?;
            let key = pin::key(of.as_str(), own);
            let (world, store) = (self.inner.bucket.world(), self.inner.bucket.store());
            retry::delete(world, store, &key).await?;
            // A deleted ancestor that this pin retained has no owner to finish purging it.
            let bucket = &self.inner.bucket;
            let left = bucket.read_root(&of).await?;
            let is_deleted = left.is_some_and(|it| {
                it.root.volume == named.volume && it.root.state == State::Deleted
            });
            if is_deleted {
                Box::pin(bucket.bury_unless_shared(of.as_str())).await?;
            }
            let mut state = self.inner.state.borrow_mut();
            let pinned = &mut state.flattening.pinned;
            pinned.retain(|it| it.volume != named.volume);
            tracing::info!(export = %self.inner.name, of = named.name, "flattened: the volume no longer depends on this ancestor");
        }
        Ok(())
    }
}

fn has_foreign(now: &Now) -> bool {
    let own = now.stored.root.volume;
    now.tail.segments().any(|it| it.object.volume != own)
}

/// Ancestors that the map may reference.
fn named(root: &Root) -> impl Iterator<Item = &NamedVolume> {
    let others = root.volumes[1..].iter();
    others.filter(|named| named.unnamed_from.is_none())
}

/// Ancestors that the map no longer references, each with the first such cut.
fn unnamed(root: &Root) -> impl Iterator<Item = (&NamedVolume, u64)> {
    let others = root.volumes[1..].iter();
    others.filter_map(|named| Some((named, named.unnamed_from?)))
}

fn flattened(root: &Root, goes_on: bool) -> Flattened {
    Flattened {
        goes_on,
        needs: root.volumes[1..].iter().map(|it| it.name.clone()).collect(),
        ..Flattened::default()
    }
}

/// Chooses all but `keep` ancestors, preferring those with the least data to copy.
async fn choose<W: World>(
    reader: &Reader<W>,
    root: &Root,
    map: &Map,
    keep: usize,
) -> Result<BTreeSet<[u8; 16]>, VolumeError> {
    let mut pages: BTreeMap<[u8; 16], u64> = named(root).map(|it| (it.volume, 0)).collect();
    let counts = |extent: &Extent| {
        let segment = extent.spot.map(|spot| spot.segment);
        if let Some(count) = segment.and_then(|it| pages.get_mut(&it.volume.0)) {
            *count += extent.pages.pages();
        }
        ControlFlow::Continue(())
    };
    walk(reader, &map.runs, 0, counts).await?;
    let mut pages: Vec<_> = pages.into_iter().map(|(id, count)| (count, id)).collect();
    pages.sort_unstable();
    pages.truncate(pages.len().saturating_sub(keep));
    Ok(pages.into_iter().map(|(_, id)| id).collect())
}

/// One pass's batch of extents stored in the chosen ancestors, starting at page `from`.
async fn named_of<W: World>(
    reader: &Reader<W>,
    map: &Map,
    chosen: &BTreeSet<[u8; 16]>,
    from: u64,
) -> Result<Vec<Extent>, VolumeError> {
    let (mut left, mut pages) = (Vec::new(), 0);
    let collects = |extent: &Extent| {
        let segment = extent.spot.map(|spot| spot.segment);
        if segment.is_none_or(|it| !chosen.contains(&it.volume.0)) {
            return ControlFlow::Continue(());
        }
        left.push(*extent);
        pages += extent.pages.pages();
        match pages < PAGES_MAX {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    };
    walk(reader, &map.runs, from, collects).await?;
    Ok(left)
}

/// Whether the chosen ancestors store any of the map's directories or leaves.
async fn has_parts_of<W: World>(
    reader: &Reader<W>,
    map: &Map,
    chosen: &BTreeSet<[u8; 16]>,
) -> Result<bool, VolumeError> {
    let parts = map.runs.iter().map(Rc::as_ref);
    for part in parts.flat_map(|run: &Run| &run.parts) {
        if chosen.contains(&part.directory.volume) {
            return Ok(true);
        }
        let directory = reader.bucket.nodes().directory(reader, part).await?;
        let mut rows = directory.leaves.iter();
        if rows.any(|row| chosen.contains(&row.object.volume.0)) {
            return Ok(true);
        }
    }
    Ok(false)
}
