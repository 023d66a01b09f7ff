//! Tracks the map runs that a merge must skip because they are reserved by another task or unreadable.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use world::Instant;

use super::runs::Run;
use crate::VolumeError;

/// Delay before retrying an unreadable run, whose object may have been restored.
const UNREADABLE_PAUSE: Duration = Duration::from_secs(3600);

type RunId = [u8; 16];

#[derive(Debug, Default)]
pub(crate) struct ReservedRuns {
    busy: RefCell<BTreeSet<RunId>>,
    /// The time at which each run was found unreadable.
    unreadable: RefCell<BTreeMap<RunId, Instant>>,
}

/// Reserves runs until dropped. The holder's result is valid only if all of them are still in the map.
#[derive(Debug)]
pub(crate) struct Taken {
    aside: Rc<ReservedRuns>,
    runs: Vec<RunId>,
}

impl ReservedRuns {
    /// Reserves the runs. Returns `None` if any is already reserved.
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

    /// Marks the run as unreadable if the error is permanent.
    pub(crate) fn failed(&self, run: &Run, error: &VolumeError, now: Instant) {
        if error.is_unreadable() {
            self.unreadable.borrow_mut().insert(run.id, now);
        }
    }

    /// Returns the runs that a merge must currently skip.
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
