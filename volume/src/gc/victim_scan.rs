//! Finds the extents that a map still has in the segments that are to be repacked.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;

use blockcache::{Epoch, Id, PageRange};
use futures_util::{StreamExt, TryStreamExt, stream};
use world::World;

use super::ledger::Entry;
use super::repack::walk;
use crate::VolumeError;
use crate::format::container::{Kind, TRAILER_BYTES, reference_of};
use crate::format::extent::{Extent, ObjectName};
use crate::map::leaf::LEAF_ENTRIES_MAX;
use crate::map::lookup::{READS_MAX, complete};
use crate::map::runs::Run;
use crate::store::bucket::load_segment;
use crate::store::object;
use crate::store::reader::Reader;

/// A victim's index takes two requests, and leads to at least one leaf.
const REQUESTS_PER_VICTIM: u64 = 3;

/// The victims' live extents, in address order. Reads only the leaves at their addresses, unless those are all over the map.
pub(super) async fn scan<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    victims: &[Entry],
) -> Result<Vec<Extent>, VolumeError> {
    let volume = reader.volumes.own();
    let names = BTreeSet::from_iter(victims.iter().map(|it| ObjectName {
        volume,
        epoch: Epoch(it.epoch),
        id: Id(it.id),
    }));
    let is_wanted = |it: &Extent| it.spot.is_some_and(|it| names.contains(&it.segment));
    let leaves = runs.iter().map(|it| it.entries()).sum::<u64>() / LEAF_ENTRIES_MAX as u64;
    if names.len() as u64 * REQUESTS_PER_VICTIM <= leaves
        && let Some(ranges) = Box::pin(addresses(reader, &names)).await?
        && ranges.len() as u64 <= leaves
    {
        let mut left = Box::pin(complete(reader, runs, &ranges, Vec::new())).await?;
        left.retain(is_wanted);
        return Ok(left);
    }
    let mut left = Vec::new();
    walk(reader, runs, 0, |extent| {
        left.extend(Some(*extent).filter(is_wanted));
        ControlFlow::Continue(())
    })
    .await?;
    Ok(left)
}

/// Sorted, disjoint ranges that cover the segments' data. `None` if an index is unreadable.
async fn addresses<W: World>(
    reader: &Reader<W>,
    segments: &BTreeSet<ObjectName>,
) -> Result<Option<Vec<PageRange>>, VolumeError> {
    let indexes = stream::iter(segments).map(async |name| {
        let key = reader.volumes.address(Kind::Segment, *name)?.key;
        let (world, store) = (reader.bucket.world(), reader.bucket.store());
        let end = object::get(world, store, &key, Some(TRAILER_BYTES as u64)).await?;
        let reference = end.and_then(|it| reference_of(&it.bytes, Kind::Segment, it.size));
        let reference = reference.ok_or_else(|| reader.missing(&key))?;
        let extents = load_segment(reader, &reference).await?;
        let data = extents.iter().filter(|it| it.spot.is_some());
        Ok::<_, VolumeError>(joined(data.map(|it| it.pages).collect()))
    });
    match indexes.buffer_unordered(READS_MAX).try_concat().await {
        Err(error) if error.is_unreadable() => Ok(None),
        ranges => Ok(Some(joined(ranges?))),
    }
}

/// Also joins ranges that are so close that they mostly share a leaf.
fn joined(mut ranges: Vec<PageRange>) -> Vec<PageRange> {
    ranges.sort_unstable_by_key(|it| it.start);
    ranges.dedup_by(|next, last| {
        let is_near = next.start.0 <= last.end.0 + LEAF_ENTRIES_MAX as u64;
        if is_near {
            last.end = last.end.max(next.end);
        }
        is_near
    });
    ranges
}
