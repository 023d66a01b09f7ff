//! Consistency groups in the log (rule 30): finds a group's members and where its cut may end. Does no I/O.
//!
//! Each write gets a unique timestamp ("moment") that increases even if the clock does not. If one write was
//! acknowledged before another was issued, it has the earlier timestamp. A *mark* is a point in time between two
//! writes, so a cut that ends all volumes at one mark includes every write that an included write may depend on. Marks
//! need no storage of their own: the timestamps are in the dirty records.
//!
//! Recovery assigns timestamps in log order. Relocated records share one, because their order is unknown, so a cut
//! includes all of them or none (`recover/moments.rs`).

use std::collections::{BTreeMap, BTreeSet};

use world::Instant;

use super::{Log, TICK, Volume};
use crate::{Id, Seq};

impl Log {
    /// Allocates the timestamp for all records of the next write.
    pub(crate) fn moment(&mut self, now: Instant) -> Instant {
        self.last_moment = now.max(self.last_moment + TICK);
        self.last_moment
    }

    /// The timestamp of the newest write.
    pub(crate) fn newest_moment(&self) -> Instant {
        self.last_moment
    }

    /// Sets the newest timestamp after recovery. All further writes get later ones.
    pub(crate) fn begin_at(&mut self, newest: Instant) {
        self.last_moment = newest;
    }

    /// Each volume's last seq at the newest mark that covers at most `records_max` unpublished records in total. Always
    /// covers the oldest timestamp, even if a long write or relocated records exceed the limit. Never passes an
    /// unpublished fork's cut. Returns `None` if a volume is unknown.
    pub(crate) fn ends_at_mark(&self, ids: &[Id], records_max: u64) -> Option<Vec<Seq>> {
        let known = ids.iter().map(|id| self.volumes.get(id));
        let volumes: Vec<&Volume> = known.collect::<Option<_>>()?;
        let before_forks = volumes.iter().filter_map(|volume| volume.mark_of_fork());
        let newest = before_forks.fold(self.last_moment, Instant::min);
        let mark = mark(&volumes, newest, records_max);
        Some(volumes.iter().map(|volume| volume.end_at(mark)).collect())
    }

    /// The members of this volume's group, itself included. Only members share a nonce, from a completed or intended
    /// publish. Every member records the intent before the group's CAS.
    pub(crate) fn together_with(&self, id: Id) -> Vec<Id> {
        let mut found = vec![id];
        let mut nonces = BTreeSet::new();
        if let Some(volume) = self.volumes.get(&id) {
            nonces.extend(volume.nonces());
        }
        loop {
            let more: Vec<&Volume> = self
                .volumes
                .values()
                .filter(|it| !found.contains(&it.state.id))
                .filter(|it| it.nonces().any(|nonce| nonces.contains(&nonce)))
                .collect();
            if more.is_empty() {
                return found;
            }
            for volume in more {
                found.push(volume.state.id);
                nonces.extend(volume.nonces());
            }
        }
    }

    /// Extends a volume's damage to its group, because the other members must not keep writes that followed the lost
    /// ones. All roll back to the published cut once an operator accepts the loss.
    pub(crate) fn spread_damage(&mut self) {
        let damaged = self.volumes.values().filter(|it| it.damage.is_some());
        let mut damaged: BTreeSet<Id> = damaged.map(|it| it.state.id).collect();
        if damaged.is_empty() {
            return;
        }
        let shared = self.shared_nonces();
        while let Some(id) = damaged.pop_first() {
            let volume = self.volumes.get(&id);
            let is_member = |it: &&Volume| it.nonces().any(|nonce| shared.contains(&nonce));
            let Some(volume) = volume.filter(is_member) else {
                continue;
            };
            let name = volume.state.name.clone();
            for member in self.together_with(id) {
                damaged.remove(&member);
                let Some(volume) = self.volumes.get_mut(&member) else {
                    continue;
                };
                // A drained and detached volume has nothing to lose.
                let is_concerned = volume.state.attached || volume.last > volume.state.published;
                if volume.damage.is_none() && is_concerned {
                    volume.damage = Some(format!("writes of group member `{name}` are missing"));
                }
                volume.rolls_back = volume.damage.is_some();
            }
        }
    }

    /// Nonces that several volumes share. A loss may damage ten thousand volumes, few of them in groups. Searching for
    /// each one's members would delay startup by minutes.
    fn shared_nonces(&self) -> BTreeSet<Id> {
        let mut first: BTreeMap<Id, Id> = BTreeMap::new();
        let mut shared = BTreeSet::new();
        for volume in self.volumes.values() {
            for nonce in volume.nonces() {
                if *first.entry(nonce).or_insert(volume.state.id) != volume.state.id {
                    shared.insert(nonce);
                }
            }
        }
        shared
    }
}

impl Volume {
    /// The volume's last seq at a mark, but at least its published seq.
    fn end_at(&self, mark: Instant) -> Seq {
        let count = self.dirty.partition_point(|record| record.since <= mark);
        let last = count.checked_sub(1).and_then(|at| self.dirty.get(at));
        let published = self.state.published;
        last.map_or(published, |record| record.seq.max(published))
    }

    /// The mark just before the first write after a pending fork's cut, which limits publishing.
    fn mark_of_fork(&self) -> Option<Instant> {
        let cut = self.fork_cut()?;
        let behind = self.dirty.partition_point(|record| record.seq <= cut);
        let next = self.dirty.get(behind)?;
        Some(Instant::from_nanos(next.since.as_nanos().saturating_sub(1)))
    }

    /// The timestamp of the oldest unpublished write.
    fn oldest_moment(&self) -> Option<Instant> {
        let published = self.state.published;
        let behind = self.dirty.partition_point(|record| record.seq <= published);
        self.dirty.get(behind).map(|record| record.since)
    }

    /// The nonces by which this log recognizes its own roots. A volume whose state record was lost has none.
    fn nonces(&self) -> impl Iterator<Item = Id> + '_ {
        let intended = self.state.intents.iter().map(|intent| intent.nonce);
        let all = intended.chain([self.state.nonce]);
        all.filter(|nonce| *nonce != Id::default())
    }
}

/// The newest mark at or before `newest` that covers at most `records_max` unpublished records. Always covers the
/// oldest write, to guarantee progress.
fn mark(volumes: &[&Volume], newest: Instant, records_max: u64) -> Instant {
    let records = |mark: Instant| -> u64 {
        let count = |volume: &&Volume| volume.end_at(mark).0 - volume.state.published.0;
        volumes.iter().map(count).sum()
    };
    let oldest = volumes.iter().filter_map(|it| it.oldest_moment()).min();
    let Some(oldest) = oldest.filter(|oldest| *oldest < newest) else {
        return newest;
    };
    if records(newest) <= records_max {
        return newest;
    }
    let (mut fits, mut over) = (oldest.as_nanos(), newest.as_nanos());
    while over - fits > 1 {
        let middle = fits + (over - fits) / 2;
        if records(Instant::from_nanos(middle)) <= records_max {
            fits = middle;
        } else {
            over = middle;
        }
    }
    Instant::from_nanos(fits)
}

#[cfg(test)]
mod tests;
