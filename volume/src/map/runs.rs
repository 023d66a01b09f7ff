//! The upper level of the map: sorted runs, newest first, each a list of part objects. Also defines how folds and
//! merges change that list. Pure. See `docs/format/map.md`.

use std::collections::BTreeSet;
use std::rc::Rc;

use blockcache::{Id, PageRange};
use serde::{Deserialize, Serialize};

use crate::format::container::ObjectRef;
use crate::format::extent::VOLUME_PAGES_MAX;
use crate::format::root::TailSegment;
use crate::gc::ledger::{Ledger, ObjectId, Replacement, Tally};

/// Maximum runs per map. A publish that would exceed it waits for a merge.
pub(crate) const RUNS_MAX: usize = 48;
/// Runs a level may hold before it is merged.
pub(crate) const LEVEL_RUNS_MAX: usize = 3;
/// Maximum parts across all runs. At 1024 leaves per part, this is far more than any volume needs.
pub(crate) const PARTS_MAX: usize = 1 << 16;
const LEVEL_MAX: u8 = 30;

/// The map index object's body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MapIndex {
    /// The cut of the first root that referenced this index.
    pub(crate) birth: u64,
    /// Newest first.
    pub(crate) runs: Vec<Run>,
    pub(crate) ledger: Ledger,
}

/// A map index in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Map {
    pub(crate) birth: u64,
    pub(crate) runs: Vec<Rc<Run>>,
    /// Empty if this volume is a fork that still uses an ancestor's index.
    pub(crate) ledger: Rc<Ledger>,
    /// Deleted objects that this version dropped from the ledger.
    pub(crate) forgotten: Rc<[ObjectId]>,
    /// Objects first referenced by this version.
    pub(crate) named: Rc<[ObjectId]>,
    /// Snapshots that change together with this version, whose ledger lists their new objects.
    pub(crate) replacements: Rc<[Replacement]>,
}

/// Extents from many segments, sorted by address. A run shadows older runs for the same pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) id: [u8; 16],
    /// Merge depth. Never decreases from newer to older runs.
    pub(crate) level: u8,
    /// Upper bound on the bytes shadowed in older runs: the folded segments plus zeroed pages. The oldest run shadows
    /// nothing.
    pub(crate) hides_bytes: u64,
    pub(crate) parts: Vec<Part>,
}

/// One object of a run: leaves and their directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) first: u64,
    pub(crate) end: u64,
    pub(crate) entries: u64,
    pub(crate) directory: ObjectRef,
}

impl Part {
    pub(crate) fn pages(&self) -> PageRange {
        PageRange::new(self.first, self.end)
    }
}

impl Run {
    pub(crate) fn entries(&self) -> u64 {
        let entries = self.parts.iter().map(|part| part.entries);
        // The counts are not validated. They only affect merge scheduling.
        entries.fold(0, u64::saturating_add).min(VOLUME_PAGES_MAX)
    }

    /// The parts that overlap `pages`.
    pub(crate) fn within(&self, pages: PageRange) -> &[Part] {
        let from = self.parts.partition_point(|part| part.end <= pages.start.0);
        let to = self.parts.partition_point(|part| part.first < pages.end.0);
        &self.parts[from..to.max(from)]
    }
}

impl MapIndex {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("plain data always encodes")
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, &'static str> {
        let (index, rest) = postcard::take_from_bytes::<Self>(bytes)
            .map_err(|_bad| "the map index does not decode")?;
        let parts: usize = index.runs.iter().map(|run| run.parts.len()).sum();
        if !rest.is_empty() || index.runs.len() > RUNS_MAX || parts > PARTS_MAX {
            return Err("the map index is too long");
        }
        if !index.runs.is_sorted_by_key(|run| run.level) {
            return Err("the map index has levels out of order");
        }
        for run in &index.runs {
            if run.parts.is_empty() || run.level > LEVEL_MAX {
                return Err("the map index has an invalid run");
            }
            if !run.parts.is_sorted_by(|a, b| a.end <= b.first) {
                return Err("a run of the map index is not in order");
            }
            for part in &run.parts {
                if part.first >= part.end || part.end > VOLUME_PAGES_MAX {
                    return Err("a part of the map index covers an invalid range");
                }
                part.directory.check()?;
            }
        }
        index.ledger.check()?;
        Ok(index)
    }
}

/// A map change that is uploaded but not yet published.
#[derive(Clone, Debug)]
pub(crate) enum Edit {
    /// The oldest tail segments became a run. There is no run if they held only zeros that shadowed nothing.
    Fold {
        segments: Vec<Id>,
        run: Option<Rc<Run>>,
        tally: Tally,
    },
    /// Adjacent runs were merged into one.
    Merge {
        inputs: Vec<[u8; 16]>,
        output: Option<Rc<Run>>,
        tally: Tally,
    },
}

impl Edit {
    pub(crate) fn tally(&self) -> &Tally {
        match self {
            Self::Fold { tally, .. } | Self::Merge { tally, .. } => tally,
        }
    }
}

/// The state that an [`Edit`] applies to: the runs and the tail's segments.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) runs: Vec<Rc<Run>>,
    pub(crate) tail: Vec<TailSegment>,
}

impl Shape {
    /// Applies the edit. Returns false if its inputs are gone, which means that a published root already includes it.
    pub(crate) fn apply(&mut self, edit: &Edit) -> bool {
        match edit {
            Edit::Fold { segments, run, .. } => {
                let oldest = self.tail.iter().map(|segment| Id(segment.id()));
                if segments.is_empty() || !oldest.take(segments.len()).eq(segments.iter().copied())
                {
                    return false;
                }
                self.tail.drain(..segments.len());
                self.runs.splice(0..0, run.clone());
                true
            }
            Edit::Merge { inputs, output, .. } => {
                let first = self
                    .runs
                    .iter()
                    .position(|run| Some(&run.id) == inputs.first());
                let Some(first) = first else { return false };
                let same = self.runs[first..].iter().map(|run| run.id);
                if !same.take(inputs.len()).eq(inputs.iter().copied()) {
                    return false;
                }
                self.runs
                    .splice(first..first + inputs.len(), output.clone());
                true
            }
        }
    }
}

/// Adjacent runs to merge.
#[derive(Debug)]
pub(crate) struct MergePlan {
    pub(crate) inputs: Vec<Rc<Run>>,
    pub(crate) level: u8,
    /// The inputs include the oldest run, so zero extents can be dropped.
    pub(crate) bottom: bool,
}

impl MergePlan {
    /// The `hides_bytes` of the output run.
    pub(crate) fn hides_bytes(&self) -> u64 {
        let inputs = self.inputs.iter().map(|run| run.hides_bytes);
        if self.bottom {
            0
        } else {
            inputs.fold(0, u64::saturating_add)
        }
    }
}

/// Upper bound on the bytes that newer runs shadow in the oldest: garbage that is not yet accounted for.
pub(crate) fn hidden_bytes(runs: &[Rc<Run>]) -> u64 {
    let upper = runs.split_last().map_or(runs, |(_oldest, upper)| upper);
    upper
        .iter()
        .fold(0, |sum, run| sum.saturating_add(run.hides_bytes))
}

/// Plans a merge of all runs if the newer ones shadow more than `hidden_bytes_max`.
pub(crate) fn plan_merge_all(runs: &[Rc<Run>], hidden_bytes_max: u64) -> Option<MergePlan> {
    let oldest = runs.last()?;
    if hidden_bytes(runs) <= hidden_bytes_max {
        return None;
    }
    Some(MergePlan {
        inputs: runs.to_vec(),
        level: oldest.level.max(1),
        bottom: true,
    })
}

/// Picks the lowest level with too many adjacent runs, excluding those in `aside`. Each entry is rewritten once per
/// level.
pub(crate) fn plan_merge(
    runs: &[Rc<Run>],
    level_runs_max: usize,
    aside: &BTreeSet<[u8; 16]>,
) -> Option<MergePlan> {
    let mut start = 0;
    let may = |run: &Run| !aside.contains(&run.id);
    for level in runs.chunk_by(|a, b| a.level == b.level && may(a) && may(b)) {
        let end = start + level.len();
        if level.len() > level_runs_max {
            // The output must not exceed the level of the next older run, which may have been skipped.
            let level_max = runs.get(end).map_or(LEVEL_MAX, |next| next.level);
            return Some(MergePlan {
                inputs: level.to_vec(),
                level: (level[0].level + 1).min(level_max),
                bottom: end == runs.len(),
            });
        }
        start = end;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(level: u8, hides_bytes: u64) -> Rc<Run> {
        let id = [level; 16];
        let parts = Vec::new();
        Rc::new(Run {
            id,
            level,
            hides_bytes,
            parts,
        })
    }

    #[test]
    fn runs_become_one_when_they_hide_too_much_of_the_oldest() {
        // The oldest run has nothing left to shadow.
        let runs = [run(0, 40), run(1, 30), run(2, 1 << 40)];
        assert!(plan_merge_all(&runs, 70).is_none());
        let plan = plan_merge_all(&runs, 69).expect("70 are hidden");
        assert_eq!((plan.inputs.len(), plan.bottom), (3, true));
        assert_eq!(plan.hides_bytes(), 0);
        assert!(plan_merge_all(&runs[2..], 0).is_none());
        assert!(plan_merge_all(&[], 0).is_none());
    }

    #[test]
    fn a_run_that_is_left_aside_divides_its_level() {
        let numbered = |id: u8, level| {
            let run = Run::clone(&run(level, 0));
            Rc::new(Run {
                id: [id; 16],
                ..run
            })
        };
        let runs: Vec<_> = (0..5).map(|id| numbered(id, 0)).collect();
        let planned = |aside: u8| {
            let plan = plan_merge(&runs, 1, &BTreeSet::from([[aside; 16]]))?;
            let ids: Vec<u8> = plan.inputs.iter().map(|run| run.id[0]).collect();
            Some((ids, plan.level, plan.bottom))
        };
        // Levels never decrease from newer to older runs.
        assert_eq!(planned(2), Some((vec![0, 1], 0, false)));
        assert_eq!(planned(0), Some((vec![1, 2, 3, 4], 1, true)));
        assert_eq!(planned(9), Some((vec![0, 1, 2, 3, 4], 1, true)));
        let all = runs.iter().map(|run| run.id).collect();
        assert!(plan_merge(&runs, 1, &all).is_none());
    }

    #[test]
    fn a_merge_hides_what_its_inputs_hid() {
        let runs = [run(0, 1), run(0, 2), run(0, u64::MAX - 1), run(1, 9)];
        let plan = plan_merge(&runs, 2, &BTreeSet::new()).expect("three of a level");
        assert_eq!((plan.inputs.len(), plan.bottom), (3, false));
        assert_eq!(plan.hides_bytes(), u64::MAX);
        assert_eq!(
            hidden_bytes(&[run(0, u64::MAX), run(0, 1), run(1, 1)]),
            u64::MAX
        );
    }
}
