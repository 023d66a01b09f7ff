//! Finds the ancestors that keep more data for a fork than the fork still reads of them.
//!
//! A pin holds a whole cut, however much of it the fork has overwritten. Copying the rest into the fork frees that cut.

use std::collections::{BTreeMap, BTreeSet};

use blockcache::Id;
use world::World;

use super::ledger::Dead;
use super::ledger_store::entries;
use crate::format::name::VolumeName;
use crate::format::root::{NamedVolume, Root, State};
use crate::lineage::pins::{FEW_PINS, PinCache};
use crate::lineage::restore::ended;
use crate::store::bucket::load_map;
use crate::store::reader::Reader;
use crate::{Bucket, Volume, VolumeError};

/// A fork copies an ancestor's data if it reads less than this percentage of what the ancestor keeps for it.
const READ_PERCENT_MAX: u64 = 75;

impl<W: World> Volume<W> {
    /// Selects the ancestors whose flattening frees space. Returns the `keep` for [`Self::flatten`], if there are any.
    pub async fn select_wasteful_ancestors(&self) -> Result<Option<usize>, VolumeError> {
        let root = Box::new(self.inner.state.borrow().stored.root.clone());
        match Box::pin(self.find_flat_snapshots(&root)).await {
            Err(error) if error.is_unreadable() => {}
            found => found?,
        }
        let mut held = BTreeMap::new();
        for ancestor in root.volumes[1..]
            .iter()
            .filter(|it| it.unnamed_from.is_none())
        {
            let bytes = match Box::pin(self.inner.bucket.held_for(&root, ancestor)).await {
                Err(error) if error.is_unreadable() => 0,
                bytes => bytes?,
            };
            held.extend((bytes > 0).then_some((Id(ancestor.volume), bytes)));
        }
        if held.is_empty() {
            return Ok(None);
        }
        // The oldest state reads the most.
        let oldest = match root.snapshots.first() {
            Some(snapshot) => Box::pin(self.open_snapshot(&snapshot.name)).await?,
            None => None,
        };
        let state = oldest.unwrap_or_else(|| self.frozen());
        let read = Box::pin(state.live_bytes(|it| it.volume)).await?;
        held.retain(|id, bytes| read.get(id).unwrap_or(&0) * 100 < *bytes * READ_PERCENT_MAX);
        let read: u64 = held.keys().filter_map(|it| read.get(it)).sum();
        let freed_bytes = held.values().sum::<u64>() - read;
        Ok(self.select_ancestors(held.into_keys().map(|it| it.0).collect(), freed_bytes))
    }
}

impl<W: World> Bucket<W> {
    /// The fork's share of the ancestor's objects that only pins hold. Zero if the ancestor has many forks.
    async fn held_for(&self, fork: &Root, ancestor: &NamedVolume) -> Result<u64, VolumeError> {
        let name = VolumeName::parse(&ancestor.name)?;
        if self.first_pins(&name).await?.len() > FEW_PINS {
            return Ok(0);
        }
        let stored = self.read_root(&name).await?;
        let Some(root) = stored
            .map(|it| it.root)
            .filter(|it| it.volume == ancestor.volume)
        else {
            return Ok(0);
        };
        let dead = Box::pin(self.dead_of(&root)).await?;
        if dead.is_empty() {
            return Ok(0);
        }
        let book = PinCache::default();
        let held = Box::pin(self.held(&name, Id(root.volume), &book, None)).await?;
        let (_, cut) = self.forked_cut(fork, ancestor, &BTreeMap::new()).await?;
        let snapshots = root
            .readable_snapshots()
            .iter()
            .map(|it| it.content.cut_seq);
        let pins = Vec::from_iter(held.pins.iter().map(|it| it.0));
        Ok(share(&dead, cut, &pins, &snapshots.collect()))
    }

    /// The objects that the volume's current contents do not need.
    async fn dead_of(&self, root: &Root) -> Result<Vec<Dead>, VolumeError> {
        let reader = Reader::of(self, root)?;
        match (root.state, root.last_state()) {
            (State::Deleted, Some(last)) => Ok(ended(&reader, &last).await?.0),
            (State::Deleted, None) => {
                let name = VolumeName::parse(&root.name)?;
                Ok(vec![Dead::at_every_cut(
                    self.object_bytes(&name).await?.values().sum(),
                )])
            }
            _ => {
                let map = load_map(&reader, root.content.map.as_ref()).await?;
                Ok(entries(&reader, &map.ledger).await?.dead)
            }
        }
    }
}

/// Divides each object that `cut` holds, and no snapshot does, among the pins that hold it.
fn share(dead: &[Dead], cut: u64, pins: &[u64], snapshots: &BTreeSet<u64>) -> u64 {
    let shares = dead.iter().filter_map(|it| {
        let span = it.birth..=it.last;
        let holders = pins.iter().filter(|pin| span.contains(pin)).count() as u64;
        (span.contains(&cut) && !it.is_held(snapshots)).then(|| it.bytes / holders.max(1))
    });
    shares.sum()
}
