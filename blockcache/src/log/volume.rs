//! Per-volume bookkeeping: the dirty list, index updates, and the last valid write.

use super::{DIRTY_KEPT_MIN, Dirty, Log, Volume, Written};
use crate::Seq;
use crate::index::{Overlay, Position, VolumeIndex};

impl Log {
    /// Unpublished bytes of fenced, damaged and detached volumes, which this node cannot publish.
    pub(crate) fn stranded_bytes(&self) -> u64 {
        let stranded = self
            .volumes
            .values()
            .filter(|volume| volume.fenced || volume.damage.is_some() || !volume.state.attached);
        stranded.map(|volume| volume.dirty_bytes).sum()
    }
}

impl Volume {
    /// Adds the newest unpublished record. The list grows by only a quarter, because a ring buffer touches all its
    /// memory.
    pub(crate) fn push_dirty(&mut self, record: Dirty) {
        if self.dirty.len() == self.dirty.capacity() {
            self.dirty
                .reserve_exact((self.dirty.len() / 4).max(DIRTY_KEPT_MIN));
        }
        self.dirty.push_back(record);
    }

    /// The unpublished record with this seq, if it is still listed.
    pub(crate) fn dirty_at(&mut self, seq: Seq) -> Option<&mut Dirty> {
        let index = self.dirty.binary_search_by_key(&seq, |record| record.seq);
        self.dirty.get_mut(index.ok()?)
    }

    /// Points the index at a record's new position, and returns the updated description.
    pub(super) fn repoint(&mut self, what: Written, to: Position) -> Written {
        match what {
            Written::Pages { pages, at } => {
                self.index.repoint(pages, at, to);
                Written::Pages { pages, at: to }
            }
            Written::Sectors { page, overlay } => {
                self.index.repoint_partial(page, overlay.at, to);
                let overlay = Overlay { at: to, ..overlay };
                Written::Sectors { page, overlay }
            }
            Written::Zeros { pages } => Written::Zeros { pages },
        }
    }

    /// Removes a published record from the index, where the index still points to it.
    pub(super) fn unpoint(&mut self, what: Written) {
        match what {
            Written::Pages { pages, at } => self.index.evict(pages, at),
            Written::Sectors { page, overlay } => self.index.uncover_partial(page, overlay.at),
            Written::Zeros { .. } => {}
        }
    }

    /// The oldest fork cut that no snapshot holds yet. No later write may be published.
    pub(crate) fn fork_cut(&self) -> Option<Seq> {
        let open = self.state.forks.iter().filter(|fork| !fork.is_carried);
        let cuts = open.map(|fork| fork.cut);
        cuts.filter(|cut| *cut >= self.state.published).min()
    }

    /// The last write of the gap-free prefix. For a damaged group member, the last published write.
    pub(crate) fn kept(&self) -> Seq {
        if self.damage.is_none() {
            return self.last;
        }
        if self.rolls_back {
            return self.state.published;
        }
        let mut kept = self.state.published;
        for record in self.dirty.iter().filter(|d| d.seq > self.state.published) {
            if record.seq != kept.next() {
                break;
            }
            kept = record.seq;
        }
        kept
    }

    /// Forgets clean pages, and unpublished ones after `kept`.
    pub(crate) fn rebuild_index(&mut self, kept: Seq) {
        self.index = VolumeIndex::default();
        let dirty = self.dirty.iter().filter(|record| record.seq <= kept);
        let dirty: Vec<(Written, Seq)> = dirty.map(|d| (d.what(), d.seq)).collect();
        dirty
            .into_iter()
            .for_each(|(what, seq)| self.apply(what, seq));
    }

    /// Applies a record to the index as its newest write.
    pub(crate) fn apply(&mut self, what: Written, seq: Seq) {
        what.apply(&mut self.index, seq);
    }
}
