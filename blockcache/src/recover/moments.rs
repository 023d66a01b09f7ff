//! Assigns ordering timestamps ("moments") to recovered records, so that group cuts keep write order (rule 30).
//!
//! A cut must not include a write and omit another that was acknowledged before it was issued. The acknowledged write
//! was appended first, so timestamps increase in log order. Three cases need more care:
//!
//! - A record that survives only as a relocated copy is older than every record still in place. Only the oldest write
//!   chunk is relocated, its originals take precedence while it exists, and chunks are evicted in order.
//! - The order among relocated copies is unknown: a record relocated twice can follow a newer one relocated once. All
//!   copies therefore share the first timestamp, and a cut includes all of them or none.
//! - The records of one write share a timestamp. They are adjacent in the log and cover consecutive pages, so separate
//!   writes with that pattern are treated as one. If a write's first records were relocated, the rest are at the start
//!   of the oldest surviving chunk.
//!
//! If part of the log is lost, a record from before the gap may survive as a copy after it. The order is then
//! uncertain, and all recovered records share one timestamp.

use world::Instant;

use crate::log::{Log, TICK, Volume};
use crate::{Id, PageRange, Seq};

/// Assigns timestamps during the replay.
#[derive(Debug)]
pub(super) struct Moments {
    /// The timestamp of all relocated copies, and of all records if the order is uncertain.
    first: Instant,
    newest: Instant,
    /// The volume of the last unpublished record that was replayed in place.
    last: Option<Id>,
    is_certain: bool,
}

impl Moments {
    pub(super) fn new(start: Instant) -> Self {
        Self {
            first: start,
            newest: start,
            last: None,
            is_certain: true,
        }
    }

    /// The timestamp for a volume's next record, which survives only as a relocated copy.
    pub(super) fn of_copy(&mut self, volume: &Volume) -> Instant {
        let before = volume.dirty.back();
        // In an intact log, no copy follows an in-place record. The first timestamp would misorder such a copy.
        self.is_certain &= before.is_none_or(|record| record.moved);
        self.first
    }

    /// The timestamp for a volume's next record, which is in its original place.
    pub(super) fn of_record(&mut self, volume: &Volume, seq: Seq, pages: PageRange) -> Instant {
        let id = volume.state.id;
        let is_next = self.last.is_none_or(|last| last == id);
        if !(is_next && goes_on(volume, seq, pages)) {
            self.newest = self.newest + TICK;
        }
        self.last = Some(id);
        self.newest
    }

    /// Records that part of the log is lost.
    pub(super) fn not_certain(&mut self) {
        self.is_certain = false;
    }

    /// Starts the log's clock after the replay. If the order is uncertain, gives all records the first timestamp.
    pub(super) fn settle(self, log: &mut Log) {
        if self.is_certain {
            log.begin_at(self.newest);
            return;
        }
        log.begin_at(self.first);
        let volumes = log.volumes.values_mut();
        let records = volumes.flat_map(|volume| volume.dirty.iter_mut());
        records.for_each(|record| record.since = self.first);
    }
}

/// Whether the record may belong to the same write as its volume's last unpublished record. A fork's cut always ends a
/// timestamp. Otherwise the records up to the cut could only be published with later ones, which wait for the fork.
fn goes_on(volume: &Volume, seq: Seq, pages: PageRange) -> bool {
    let Some(before) = volume.dirty.back() else {
        return false;
    };
    let mut forks = volume.state.forks.iter();
    before.seq.next() == seq
        && before.what().pages().end == pages.start
        && !forks.any(|fork| fork.cut == before.seq)
}
