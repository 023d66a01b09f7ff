//! Attributes a volume's overwritten data to the snapshots and forks that keep them. Reads only.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use world::World;

use super::ledger::Dead;
use super::ledger_store::entries;
use super::repack::walk;
use crate::format::container::{Kind, TRAILER_BYTES};
use crate::format::extent::{ObjectName, Spot};
use crate::lineage::pins::PinCache;
use crate::lineage::restore::ended;
use crate::map::lookup::gaps;
use crate::{Extent, Volume, VolumeError};

/// What keeps a volume's stored bytes, by the rules of the collector.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    pub stored_bytes: u64,
    /// For each snapshot, the bytes that nothing else keeps.
    pub snapshots: BTreeMap<String, u64>,
    /// The same for each fork.
    pub forks: BTreeMap<String, u64>,
    /// Kept by several snapshots or forks, or by a reader.
    pub shared_bytes: u64,
    /// Kept by nothing, so garbage collection frees it.
    pub unheld_bytes: u64,
}

/// An estimate of what a segment spends on a frame besides its data.
const ROW_BYTES: u64 = crate::format::row::ROW_BYTES as u64;

enum Holder {
    Snapshot(String),
    Fork(String),
    Reader,
}

impl<W: World> Volume<W> {
    /// Reads the map, the ledger and the pins, and lists the objects. Works on any node.
    pub async fn space(&self) -> Result<Space, VolumeError> {
        let volume = self.frozen();
        if volume.root().state == crate::VolumeState::Deleted {
            return Box::pin(volume.space_of_purged()).await;
        }
        let (root, ledger, reader) = {
            let state = volume.inner.state.borrow();
            (
                state.stored.root.clone(),
                std::rc::Rc::clone(&state.map.ledger),
                self.reader(&state),
            )
        };
        let (holders, stored, live, table) = Box::pin(futures_util::future::try_join4(
            volume.holders(),
            volume.stored_objects(),
            volume.live_bytes(|it| it.id.0),
            entries(&reader, &ledger),
        ))
        .await?;
        // The overwritten part of a segment would die with the next publish at the earliest.
        let now = root.content.cut_seq;
        let tail = root
            .content
            .tail
            .iter()
            .map(|it| Dead::of(Kind::Segment, &it.object, it.birth, now));
        let segments = table
            .live
            .iter()
            .filter(|it| it.kind == Kind::Segment)
            .map(|it| it.into_dead(now))
            .chain(tail);
        let waste = segments.map(|it| Dead {
            bytes: it.bytes.saturating_sub(
                live.get(&it.id)
                    .map_or(0, |live| live + 2 * TRAILER_BYTES as u64),
            ),
            ..it
        });

        let mut space = Space {
            stored_bytes: stored.values().sum(),
            ..Space::default()
        };
        holders
            .iter()
            .for_each(|(_, holder)| space.charge(holder, 0));
        // The ledger lists a deleted object until the map next changes.
        waste
            .chain(table.dead.iter().copied())
            .filter(|it| stored.contains_key(&it.id))
            .for_each(|it| space.add(&it, &holders));
        Ok(space)
    }

    /// A purged volume has no current contents. What its ledger does not list counts as shared while anything holds it.
    async fn space_of_purged(&self) -> Result<Space, VolumeError> {
        let (last, reader) = {
            let state = self.inner.state.borrow();
            (
                state.stored.root.last_state().map(Box::new),
                self.reader(&state),
            )
        };
        let (holders, mut stored) = (self.holders().await?, self.stored_objects().await?);
        let mut space = Space {
            stored_bytes: stored.values().sum(),
            ..Space::default()
        };
        holders
            .iter()
            .for_each(|(_, holder)| space.charge(holder, 0));
        if let Some(last) = last.filter(|_| !holders.is_empty()) {
            for dead in Box::pin(ended(&reader, &last)).await?.0 {
                if stored.remove(&dead.id).is_some() {
                    space.add(&dead, &holders);
                }
            }
        }
        space.add(&Dead::at_every_cut(stored.values().sum()), &holders);
        Ok(space)
    }

    /// The names of the volumes whose objects this one or its snapshots may read.
    pub fn ancestors(&self) -> Vec<String> {
        let state = self.inner.state.borrow();
        let ancestors = state.stored.root.volumes[1..].iter();
        ancestors.map(|it| it.name.clone()).collect()
    }

    /// The size of the volume's own objects, from a listing.
    pub async fn stored_bytes(&self) -> Result<u64, VolumeError> {
        Ok(self.stored_objects().await?.values().sum())
    }

    /// The newest cut that a snapshot or pin holds. Rewriting data from before it would store that data twice.
    pub async fn newest_held_cut(&self) -> Result<Option<u64>, VolumeError> {
        Ok(self.holders().await?.last().map(|(cut, _)| *cut))
    }

    /// Sorted by cut.
    async fn holders(&self) -> Result<Vec<(u64, Holder)>, VolumeError> {
        let held = Box::pin(self.inner.bucket.held(
            &self.inner.name,
            self.root().volume,
            &PinCache::default(),
            None,
        ))
        .await?;
        let pins = held
            .pins
            .into_iter()
            .map(|(cut, fork)| (cut, fork.map_or(Holder::Reader, Holder::Fork)));
        let state = self.inner.state.borrow();
        let snapshots = state
            .stored
            .root
            .readable_snapshots()
            .iter()
            .map(|it| (it.content.cut_seq, Holder::Snapshot(it.name.clone())));
        let mut holders: Vec<_> = snapshots.chain(pins).collect();
        holders.sort_by_key(|(cut, _)| *cut);
        Ok(holders)
    }

    /// The stored size of the current data by the `key` of its segment. The ledger knows it only after a full merge.
    pub(super) async fn live_bytes<K: Ord>(
        &self,
        key: fn(ObjectName) -> K,
    ) -> Result<BTreeMap<K, u64>, VolumeError> {
        let mut live = BTreeMap::new();
        self.visit_data(|extent, spot| {
            *live.entry(key(spot.segment)).or_default() += stored_bytes_of(extent, spot);
        })
        .await?;
        Ok(live)
    }

    /// Visits the extents that a read would fetch: those of the tail, and then those of the runs.
    pub(super) async fn visit_data(
        &self,
        mut visit: impl FnMut(&Extent, &Spot),
    ) -> Result<(), VolumeError> {
        let (reader, runs, tail) = {
            let state = self.inner.state.borrow();
            (
                self.reader(&state),
                state.map.runs.clone(),
                state.tail.clone(),
            )
        };
        let mut data = |extent: Extent| extent.spot.iter().for_each(|it| visit(&extent, it));
        tail.since(0).for_each(&mut data);
        walk(&reader, &runs, 0, |extent| {
            for gap in gaps(&[extent.pages], &Vec::from_iter(tail.within(extent.pages))) {
                data(extent.part(gap.start.0, gap.end.0));
            }
            ControlFlow::Continue(())
        })
        .await
    }
}

/// An estimate of the extent's share of its segment.
pub(super) fn stored_bytes_of(extent: &Extent, spot: &Spot) -> u64 {
    (u64::from(spot.stored) + ROW_BYTES) * extent.pages.pages() / u64::from(spot.frame_pages)
}

impl Space {
    /// `holders` is sorted by cut.
    fn add(&mut self, dead: &Dead, holders: &[(u64, Holder)]) {
        let holders = &holders[holders.partition_point(|(cut, _)| *cut < dead.birth)..];
        match &holders[..holders.partition_point(|(cut, _)| *cut <= dead.last)] {
            [] => self.unheld_bytes += dead.bytes,
            [(_, only)] => self.charge(only, dead.bytes),
            _ => self.shared_bytes += dead.bytes,
        }
    }

    fn charge(&mut self, holder: &Holder, bytes: u64) {
        *match holder {
            Holder::Snapshot(name) => self.snapshots.entry(name.clone()).or_default(),
            Holder::Fork(name) => self.forks.entry(name.clone()).or_default(),
            Holder::Reader => &mut self.shared_bytes,
        } += bytes;
    }
}
