//! Tracks long-running operations, whose progress clients poll by id.
//!
//! Operations are kept in memory only. After a restart their ids are unknown, but every operation is safe to repeat.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

use world::UnixTime;

use crate::control::{
    CollectedDocument, ControlErrorKind, OperationDocument, OperationState, Reason, RequestError,
};

/// The kind of an operation that permanently deletes a volume.
pub(crate) const PURGE: &str = "purge";
/// Limits on retained operations, and on those that are queued or running.
const KEPT_MAX: usize = 2 * RUNNING_MAX;
const RUNNING_MAX: usize = 4096;

/// A new operation with `total` steps.
pub(crate) fn running(id: String, kind: &str, total: u64, now: UnixTime) -> OperationDocument {
    OperationDocument {
        id,
        kind: kind.to_owned(),
        state: OperationState::Running,
        dry_run: false,
        done: 0,
        total,
        at: String::new(),
        started_at: now.to_string(),
        ended_at: None,
        error: None,
        exports: Vec::new(),
    }
}

/// The operations of a shard, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Operations {
    all: RefCell<VecDeque<OperationDocument>>,
    /// The reasons of those that failed, by ID.
    reasons: RefCell<BTreeMap<String, Reason>>,
}

impl Operations {
    pub(crate) fn get(&self, id: &str) -> Option<OperationDocument> {
        let all = self.all.borrow();
        all.iter().rfind(|it| it.id == id).cloned()
    }

    pub(crate) fn all(&self) -> Vec<OperationDocument> {
        self.all.borrow().iter().cloned().collect()
    }

    pub(crate) fn reasons(&self) -> BTreeMap<String, Reason> {
        self.reasons.borrow().clone()
    }

    /// The operation that an earlier attempt of a request started. Ignores a failed one, so that a retry runs again.
    pub(crate) fn begun(&self, id: &str) -> Option<OperationDocument> {
        self.get(id).filter(|it| it.state != OperationState::Failed)
    }

    /// Registers an operation, replacing any with the same id. Fails if too many are running.
    pub(crate) fn begin(&self, operation: OperationDocument) -> Result<(), RequestError> {
        let mut all = self.all.borrow_mut();
        let running = all.iter().filter(|it| it.state == OperationState::Running);
        if running.count() >= RUNNING_MAX {
            let text = format!(
                "{RUNNING_MAX} operations are already running; try again when one finishes"
            );
            return Err(RequestError::new(ControlErrorKind::Unavailable, text));
        }
        all.retain(|it| it.id != operation.id);
        let mut reasons = self.reasons.borrow_mut();
        reasons.remove(&operation.id);
        if all.len() >= KEPT_MAX {
            let ended = all
                .iter()
                .position(|it| it.state != OperationState::Running);
            if let Some(evicted) = ended.and_then(|at| all.remove(at)) {
                reasons.remove(&evicted.id);
            }
        }
        all.push_back(operation);
        Ok(())
    }

    fn change(&self, id: &str, change: impl FnOnce(&mut OperationDocument)) {
        if let Some(found) = self.all.borrow_mut().iter_mut().rfind(|it| it.id == id) {
            change(found);
        }
    }

    pub(crate) fn at(&self, id: &str, export: &str) {
        self.change(id, |it| export.clone_into(&mut it.at));
    }

    pub(crate) fn collected(&self, id: &str, collected: CollectedDocument) {
        self.change(id, |it| {
            it.done += 1;
            it.exports.push(collected);
        });
    }

    /// Adds steps that were not known at the start.
    pub(crate) fn extend(&self, id: &str, steps: u64) {
        self.change(id, |it| it.total += steps);
    }

    /// Counts one step that has no result to report.
    pub(crate) fn passed(&self, id: &str) {
        self.change(id, |it| it.done += 1);
    }

    /// Sets the number of completed steps.
    pub(crate) fn reached(&self, id: &str, done: u64) {
        self.change(id, |it| it.done = done.min(it.total));
    }

    /// Reports the progress of a purge, whose total is not known in advance.
    pub(crate) fn deleted(&self, id: &str, export: &str, objects: u64) {
        self.change(id, |it| {
            it.done = objects;
            if it.at != export {
                export.clone_into(&mut it.at);
            }
        });
    }

    pub(crate) fn purged(&self, id: &str, exports: Vec<CollectedDocument>) {
        self.change(id, |it| it.exports = exports);
    }

    pub(crate) fn end(&self, id: &str, error: Option<RequestError>, now: String) {
        self.change(id, |it| {
            it.at.clear();
            it.ended_at = Some(now);
            it.state = match &error {
                None => OperationState::Done,
                Some(_) => OperationState::Failed,
            };
            it.error = error.map(|error| {
                self.reasons
                    .borrow_mut()
                    .insert(id.to_owned(), error.reason());
                error.message
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(number: usize) -> OperationDocument {
        running(number.to_string(), "gc", 1, UnixTime(0))
    }

    #[test]
    fn the_running_ones_are_limited_and_the_oldest_that_ended_are_forgotten() {
        let operations = Operations::default();
        for number in 0..RUNNING_MAX - 1 {
            operations.begin(operation(number)).expect("room");
        }
        for number in RUNNING_MAX - 1..KEPT_MAX + 1 {
            operations.begin(operation(number)).expect("room");
            operations
                .begin(operation(usize::MAX))
                .expect_err("too many run");
            operations.end(&number.to_string(), None, String::new());
        }
        assert_eq!(operations.all().len(), KEPT_MAX);
        assert!(
            operations
                .get("0")
                .is_some_and(|it| it.state == OperationState::Running)
        );
        assert!(operations.get(&(RUNNING_MAX - 1).to_string()).is_none());
        let error = RequestError::shutting_down().reworded(|_| "broken".to_owned());
        operations.end("0", Some(error), String::new());
        assert_eq!(operations.reasons()["0"], Reason::ShuttingDown);
        let ended = operations.get("0").expect("known");
        assert_eq!(
            (ended.state, ended.error),
            (OperationState::Failed, Some("broken".to_owned()))
        );
        assert_eq!(operations.begun("0"), None, "it is tried again");
        operations.begin(operation(0)).expect("room");
        assert_eq!(operations.begun("0"), Some(operation(0)));
        assert!(operations.reasons().is_empty());
        assert_eq!(operations.all().iter().filter(|it| it.id == "0").count(), 1);
    }
}
