//! Runs of the map that a merge leaves as they are: somebody is at work on them, or they cannot be read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use world::Instant;

use super::runs::Run;
use crate::VolumeError;

/// After that an unreadable one is tried again: somebody may have brought its object back.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(3600);

type RunId = [u8; 16];

#[derive(Debug, Default)]
pub(crate) struct ReservedRuns {
    busy: RefCell<BTreeSet<RunId>>,
    /// And when that was found.
    unreadable: RefCell<BTreeMap<RunId, Instant>>,
}

/// Work on these runs, until it is dropped. What comes of it counts only if they are all there still.
#[derive(Debug)]
pub(crate) struct Taken {
    aside: Rc<ReservedRuns>,
    runs: Vec<RunId>,
}

impl ReservedRuns {
    /// None if somebody is at work on one of them.
    pub(crate) fn take(self: &Rc<Self>, runs: &[Rc<Run>]) -> Option<Taken> {
        let mut busy = self.busy.borrow_mut();
        if runs.iter().any(|run| busy.contains(&run.id)) {
            return None;
        }
        let runs: Vec<RunId> = runs.iter().map(|run| run.id).collect();
        busy.extend(&runs);
        let aside = Rc::clone(self);
        Some(Taken { aside, runs })
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.busy.borrow().is_empty()
    }

    /// Notes that reading this run failed, if it will fail again.
    pub(crate) fn failed(&self, run: &Run, error: &VolumeError, now: Instant) {
        if error.is_unreadable() {
            self.unreadable.borrow_mut().insert(run.id, now);
        }
    }

    /// What a merge may not touch now.
    pub(crate) fn of(&self, runs: &[Rc<Run>], now: Instant) -> BTreeSet<RunId> {
        let mut unreadable = self.unreadable.borrow_mut();
        unreadable.retain(|_, found| now - *found < UNREADABLE_PAUSE);
        let busy = self.busy.borrow();
        let ids = runs.iter().map(|run| run.id);
        ids.filter(|id| busy.contains(id) || unreadable.contains_key(id))
            .collect()
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut busy = self.aside.busy.borrow_mut();
        for run in &self.runs {
            busy.remove(run);
        }
    }
}
