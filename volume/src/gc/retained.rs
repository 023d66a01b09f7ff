//! Finds the segments that repacking would only store twice, because a snapshot or fork keeps them.
//!
//! A snapshot keeps a segment whole. Copying the segment's live data pays only for the part that no snapshot reads: that
//! part is freed once the present snapshots have expired, because later ones refer to the copy.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt};
use world::{Instant, World};

use super::collect::HELD_AGAIN;
use super::ledger::{Entry, ObjectId};
use super::ledger_store::{entries, load_all};
use crate::VolumeError;
use crate::format::root::{Snapshot, TailSegment};
use crate::store::bucket::load_map;
use crate::store::reader::Reader;

/// A segment stays in place if its oldest snapshot reads more of it.
const READ_PERCENT_MAX: u64 = 80;
/// Snapshots whose ledgers are in memory at a time.
pub(super) const LEDGERS_MAX: usize = 4;

/// The cuts that forks have pinned, each with the time from which its fork counts as lasting.
#[derive(Debug, Default)]
pub(super) struct Forks(BTreeMap<u64, Instant>);

impl Forks {
    /// The newest of the pinned `cuts` whose segments stay in place. A volume that is forked all the time would never be
    /// repacked, so forks that follow one that has ended must first prove to last.
    pub(super) fn newest_lasting(&mut self, cuts: &BTreeSet<u64>, now: Instant) -> Option<u64> {
        let has_ended = self.0.extract_if(.., |cut, _| !cuts.contains(cut)).count() > 0;
        let is_unproved = has_ended || self.0.values().any(|it| *it > now);
        let from = if is_unproved { now + HELD_AGAIN } else { now };
        for cut in cuts {
            self.0.entry(*cut).or_insert(from);
        }
        self.0.iter().rfind(|it| *it.1 <= now).map(|it| *it.0)
    }
}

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
    let mut held = BTreeMap::<u64, BTreeMap<ObjectId, u64>>::new();
    for segment in segments {
        if let Some((cut, _)) = by_cut.range(segment.birth..).next() {
            held.entry(*cut)
                .or_default()
                .insert(segment.id, segment.live);
        }
    }
    let checks = held.into_iter().map(|(cut, mut live)| {
        let snapshot = by_cut[&cut];
        async move {
            for entry in Box::pin(ledger_of(reader, snapshot)).await? {
                let now = live.get(&entry.id);
                if now.is_some_and(|now| is_worth_copying(entry.whole, entry.live, *now)) {
                    live.remove(&entry.id);
                }
            }
            Ok(BTreeSet::from_iter(live.into_keys()))
        }
    });
    futures_util::stream::iter(checks)
        .buffered(LEDGERS_MAX)
        .try_concat()
        .await
}

/// Takes the pages of a segment, and those that its oldest snapshot and the current data read. Pages that were overwritten
/// since that snapshot count twice: the faster a segment empties by itself, the less a second copy gains.
fn is_worth_copying(whole: u64, oldest: u64, now: u64) -> bool {
    (oldest + oldest.saturating_sub(now)) * 100 <= whole * READ_PERCENT_MAX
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

/// All of the volume's own objects that the snapshot refers to. `None` if its ledger may omit some.
pub(super) async fn objects_of<W: World>(
    reader: &Reader<W>,
    snapshot: &Snapshot,
) -> Result<Option<Vec<ObjectId>>, VolumeError> {
    let content = &snapshot.content;
    let ledger = load_map(reader, content.map.as_ref()).await?.ledger;
    if ledger.has_gaps {
        return Ok(None);
    }
    let live = load_all(reader, &ledger).await?.live;
    let mut objects = Vec::from_iter(live.iter().map(|it| it.id));
    objects.extend(ledger.chunks.iter().map(|it| it.object.id));
    objects.extend(content.tail.iter().map(TailSegment::id));
    objects.extend(content.map.map(|it| it.id));
    Ok(Some(objects))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_that_empties_quickly_is_copied_later() {
        assert!(is_worth_copying(100, 80, 80));
        assert!(!is_worth_copying(100, 81, 81));
        assert!(!is_worth_copying(100, 80, 44));
        assert!(is_worth_copying(100, 55, 30));
    }

    #[test]
    fn short_lived_forks_do_not_prevent_repacking_for_ever() {
        let (mut forks, start) = (Forks::default(), Instant::default());
        let mut newest =
            |cuts: &[u64], now| forks.newest_lasting(&cuts.iter().copied().collect(), now);
        assert_eq!(newest(&[1, 5], start), Some(5));
        assert_eq!(newest(&[1, 9], start), Some(1));
        assert_eq!(newest(&[1, 9, 12], start + HELD_AGAIN / 2), Some(1));
        assert_eq!(newest(&[1, 9, 12], start + HELD_AGAIN), Some(9));
    }
}
