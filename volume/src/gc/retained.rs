//! Finds the segments that repacking would only store twice, because a snapshot reads most of them.
//!
//! A snapshot keeps a segment whole. Copying the segment's live data pays only for the part that no snapshot reads: that
//! part is freed once the present snapshots have expired, because later ones refer to the copy.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt};
use world::World;

use super::ledger::{Entry, ObjectId};
use super::ledger_store::entries;
use crate::VolumeError;
use crate::format::root::Snapshot;
use crate::store::bucket::load_map;
use crate::store::reader::Reader;

/// A segment stays in place if its oldest snapshot reads more of it. This bounds its amplification at 1.25.
const READ_PERCENT_MAX: u64 = 80;
/// Snapshots whose ledgers are in memory at a time.
const LEDGERS_MAX: usize = 4;

/// Those of `segments` that should stay in place.
pub(super) async fn among<W: World>(
    reader: &Reader<W>,
    snapshots: &[Snapshot],
    segments: &[Entry],
) -> Result<BTreeSet<ObjectId>, VolumeError> {
    let by_cut: BTreeMap<u64, &Snapshot> = snapshots
        .iter()
        .map(|it| (it.content.cut_seq, it))
        .collect();
    // A segment only loses pages, so its oldest snapshot reads the most of it.
    let mut held = BTreeMap::<u64, BTreeSet<ObjectId>>::new();
    for segment in segments {
        if let Some((cut, _)) = by_cut.range(segment.birth..).next() {
            held.entry(*cut).or_default().insert(segment.id);
        }
    }
    let checks = held.into_iter().map(|(cut, mut ids)| {
        let snapshot = by_cut[&cut];
        async move {
            for entry in Box::pin(ledger_of(reader, snapshot)).await? {
                if entry.live * 100 <= entry.whole * READ_PERCENT_MAX {
                    ids.remove(&entry.id);
                }
            }
            Ok(ids)
        }
    });
    futures_util::stream::iter(checks)
        .buffered(LEDGERS_MAX)
        .try_concat()
        .await
}

/// Lacks the segments of the snapshot's tail. Empty if the ledger is damaged, which must not stop maintenance.
async fn ledger_of<W: World>(
    reader: &Reader<W>,
    snapshot: &Snapshot,
) -> Result<Vec<Entry>, VolumeError> {
    let table = async {
        let map = load_map(reader, snapshot.content.map.as_ref()).await?;
        entries(reader, &map.ledger).await
    };
    match table.await {
        Err(error) if error.is_unreadable() => Ok(Vec::new()),
        table => Ok(table?.live),
    }
}
