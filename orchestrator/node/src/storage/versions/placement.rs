//! Chooses a new address for each block of a file: one at which the previous version has the same bytes, if there is one. Pure.

use std::collections::BTreeSet;
use std::ops::Range;

use super::blocks::{Extent, Role};

/// A block's truncated BLAKE3, or [`ZERO`].
pub(super) type Hash = u128;
/// A block of zeros, or one that was not read.
pub(super) const ZERO: Hash = 0;
/// The addresses that are tried for a run of joined blocks.
const CANDIDATES_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Placement {
    /// By a block's address in the new filesystem.
    targets: Vec<usize>,
    /// By target.
    is_taken: Vec<bool>,
    /// The length and start of each free range.
    holes: BTreeSet<(usize, usize)>,
}

impl Placement {
    /// `capacity` is at least the number of roles. Joined blocks that fit no hole go beyond it.
    pub(super) fn new(roles: &[Role], capacity: usize, new: &[Hash], old: &[Hash]) -> Self {
        let mut is_taken = Vec::from_iter(
            roles
                .iter()
                .map(|role| *role != Role::Free && !role.is_movable()),
        );
        is_taken.resize(capacity, false);
        let mut placement = Self {
            targets: (0..roles.len()).collect(),
            is_taken,
            holes: BTreeSet::new(),
        };
        let unmatched = placement.match_runs(roles, new, old);
        let mut start = 0;
        for range in placement.is_taken.chunk_by(|a, b| a == b) {
            if !range[0] {
                placement.holes.insert((range.len(), start));
            }
            start += range.len();
        }
        for neighbours in unmatched.chunk_by(|a, b| a.end == b.start) {
            placement.fill_holes(neighbours);
        }
        placement
    }

    pub(super) fn target(&self, block: usize) -> usize {
        self.targets[block]
    }

    /// Whether each address is in use.
    pub(super) fn taken(&self) -> &[bool] {
        &self.is_taken
    }

    /// The same blocks at their targets, in extents of at most `len_max`.
    pub(super) fn moved(&self, extents: &[Extent], len_max: usize) -> Vec<Extent> {
        let mut moved: Vec<Extent> = Vec::new();
        for extent in extents {
            for offset in 0..extent.len {
                let (logical, start) =
                    (extent.logical + offset, self.target(extent.start + offset));
                match moved.last_mut() {
                    Some(last)
                        if (last.logical + last.len, last.start + last.len) == (logical, start)
                            && last.len < len_max =>
                    {
                        last.len += 1;
                    }
                    _ => moved.push(Extent {
                        logical,
                        start,
                        len: 1,
                    }),
                }
            }
        }
        moved
    }

    /// Takes one more block, for metadata.
    pub(super) fn allocate(&mut self) -> Option<usize> {
        let (len, start) = self.holes.pop_first()?;
        self.holes.extend((len > 1).then(|| (len - 1, start + 1)));
        self.is_taken[start] = true;
        Some(start)
    }

    /// Places the runs that the previous version has, and returns the others.
    fn match_runs(&mut self, roles: &[Role], new: &[Hash], old: &[Hash]) -> Vec<Range<usize>> {
        let usable = old.iter().zip(&self.is_taken).enumerate();
        let mut index: BTreeSet<(Hash, usize)> = usable
            .filter(|(_, (hash, is_taken))| **hash != ZERO && !**is_taken)
            .map(|(at, (hash, _))| (*hash, at))
            .collect();
        let (mut unmatched, mut start, mut next) = (Vec::new(), 0, None);
        for run in roles.chunk_by(|_, role| *role == Role::Joined) {
            let range = start..start + run.len();
            start = range.end;
            if !run[0].is_movable() {
                continue;
            }
            let hashes = &new[range.clone()];
            let fits = |at: &usize| {
                let place = *at..at + hashes.len();
                let taken = self.is_taken.get(place.clone());
                old.get(place) == Some(hashes) && taken.is_some_and(|it| !it.contains(&true))
            };
            let lookup = || {
                let offset = hashes.iter().position(|it| *it != ZERO)?;
                let equal = index.range((hashes[offset], 0)..=(hashes[offset], usize::MAX));
                let starts = equal.filter_map(|(_, at)| at.checked_sub(offset));
                starts.take(CANDIDATES_MAX).find(fits)
            };
            // The address after the last match comes first, so that equal blocks do not fragment a file.
            let found = next.filter(fits).or_else(lookup);
            next = found.map(|at| at + hashes.len());
            let Some(at) = found else {
                unmatched.push(range);
                continue;
            };
            for (offset, hash) in hashes.iter().enumerate() {
                index.remove(&(*hash, at + offset));
            }
            self.put(range, at);
        }
        unmatched
    }

    /// Uses the smallest hole that has room for all the runs, or else the largest holes.
    fn fill_holes(&mut self, mut runs: &[Range<usize>]) {
        while let (Some(first), Some(last)) = (runs.first(), runs.last()) {
            let best = self.holes.range((last.end - first.start, 0)..).next();
            let hole = best.or(self.holes.last()).copied();
            let (room, at) = hole
                .filter(|(len, _)| *len >= first.len())
                .unwrap_or_else(|| {
                    let end = self.is_taken.len();
                    self.is_taken.resize(end + first.len(), false);
                    (first.len(), end)
                });
            let count = runs.partition_point(|run| run.end - first.start <= room);
            let range = first.start..runs[count - 1].end;
            self.holes.remove(&(room, at));
            self.holes
                .extend((room > range.len()).then(|| (room - range.len(), at + range.len())));
            self.put(range, at);
            runs = &runs[count..];
        }
    }

    fn put(&mut self, range: Range<usize>, at: usize) {
        for (block, target) in range.zip(at..) {
            (self.targets[block], self.is_taken[target]) = (target, true);
        }
    }
}
