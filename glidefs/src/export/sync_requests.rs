//! Requests to an export's sync task, and notification of their outcome.

use std::cell::{Cell, RefCell};

use blockcache::Seq;
use glidefs_volume::{BootObject, Limits, NewDataKey, SnapshotChange};
use world::Instant;
use world::sync::Notify;

/// Limit on snapshot changes awaiting a publish. Further requests are rejected.
pub(crate) const SNAPSHOT_ORDERS_MAX: usize = 256;

/// Pending work for an export's sync task. Level-triggered: repeating a request has no further effect.
#[derive(Debug, Default)]
pub(crate) struct SyncRequests {
    /// Publish at least up to here, without delay.
    drain_to: Cell<Seq>,
    /// The number of drains in progress. They want a root without inline segments, which every release can read.
    drains: Cell<u32>,
    /// Until this time every write is published without the sync delay.
    no_delay_until: Cell<Instant>,
    /// Publish this size.
    grow_to: Cell<Option<u64>>,
    /// A size that was sent to the store and may take effect at any time.
    growing: Cell<u64>,
    /// Publish these limits.
    limits: Cell<Option<Limits>>,
    /// Publish this placement generation.
    generation: Cell<Option<u64>>,
    /// Snapshot changes, each with the earliest cut that includes all writes acknowledged before the request.
    snapshots: RefCell<Vec<(Seq, SnapshotChange)>>,
    /// Publish this data key and encrypt later data with it. Only one can be pending.
    data_key: RefCell<Option<NewDataKey>>,
    /// Publish this boot object, which is in the store.
    boot: Cell<Option<BootObject>>,
    /// Publish map changes, even without new writes.
    carry: Cell<bool>,
    /// Number of forks being recorded in the log. This same task must publish their cuts.
    forking: Cell<u32>,
    /// Detach as soon as there are no clients and no dirty data, skipping the grace period.
    leave: Cell<bool>,
    /// A caller is waiting to reopen the volume: abandon a failing detach.
    stay: Cell<bool>,
    /// The volume is being purged: end instead of retrying a failed sync.
    abandon: Cell<bool>,
    /// Attempts to publish that failed since the export was opened.
    failures: Cell<u64>,
    last_failure: RefCell<String>,
    /// The export is a fork that is blocked until an operator intervenes.
    stuck: Cell<bool>,
    /// Why the task exited while the export is still open (the log stopped).
    halted: RefCell<Option<String>>,
    /// Wakes the sync task to check for requests.
    pub(crate) wake: Notify,
    /// Notifies waiters of a publish, a failure or the task's exit.
    pub(crate) news: Notify,
}

impl SyncRequests {
    pub(crate) fn drain(&self, target: Seq) {
        self.drain_to.set(self.drain_to.get().max(target));
        self.wake.notify_one();
    }

    /// Keeps publishes from leaving inline segments until the guard is dropped.
    pub(crate) fn draining(&self) -> Counted<'_> {
        self.count(&self.drains)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.drains.get() > 0
    }

    fn count<'a>(&'a self, count: &'a Cell<u32>) -> Counted<'a> {
        count.set(count.get() + 1);
        Counted {
            count,
            wake: &self.wake,
        }
    }

    pub(crate) fn skip_delay_until(&self, until: Instant) {
        self.no_delay_until.set(until);
        self.wake.notify_one();
    }

    pub(crate) fn skips_delay(&self, now: Instant) -> bool {
        now < self.no_delay_until.get()
    }

    pub(crate) fn drain_to(&self) -> Seq {
        self.drain_to.get()
    }

    /// Replaces any pending resize, so that a caller can correct an unacknowledged size that was too large.
    pub(crate) fn grow(&self, size_bytes: u64) {
        self.grow_to.set(Some(size_bytes));
        self.wake.notify_one();
    }

    pub(crate) fn growing(&self, size_bytes: u64) {
        self.growing.set(self.growing.get().max(size_bytes));
    }

    /// The largest size sent to the store, which may take effect regardless of the current request.
    pub(crate) fn may_have(&self) -> u64 {
        self.growing.get()
    }

    /// Records that the resize in flight has either taken effect or never will.
    pub(crate) fn grows_no_more(&self) {
        self.growing.set(0);
    }

    pub(crate) fn grow_to(&self) -> Option<u64> {
        self.grow_to.get()
    }

    /// Clears the request after a publish, unless a larger size was requested since.
    pub(crate) fn grown(&self, size_bytes: u64) {
        if self
            .grow_to
            .get()
            .is_some_and(|wanted| wanted <= size_bytes)
        {
            self.grow_to.set(None);
        }
    }

    pub(crate) fn limit(&self, limits: Limits) {
        self.limits.set(Some(limits));
        self.wake.notify_one();
    }

    pub(crate) fn limits(&self) -> Option<Limits> {
        self.limits.get()
    }

    /// Clears the request after a publish, unless different limits were requested since.
    pub(crate) fn limited(&self, limits: Limits) {
        if self.limits.get() == Some(limits) {
            self.limits.set(None);
        }
    }

    pub(crate) fn place(&self, generation: u64) {
        self.generation
            .set(self.generation.get().max(Some(generation)));
        self.wake.notify_one();
    }

    pub(crate) fn generation(&self) -> Option<u64> {
        self.generation.get()
    }

    /// Clears the request once the root has that generation or a newer one.
    pub(crate) fn placed(&self, generation: u64) {
        if self.generation.get().is_some_and(|it| it <= generation) {
            self.generation.set(None);
        }
    }

    pub(crate) fn name_boot(&self, boot: BootObject) {
        self.boot.set(Some(boot));
        self.wake.notify_one();
    }

    pub(crate) fn boot(&self) -> Option<BootObject> {
        self.boot.get()
    }

    /// Clears the request after a publish, unless another boot object was submitted since.
    pub(crate) fn boot_named(&self, boot: Option<BootObject>) {
        if self.boot.get() == boot {
            self.boot.set(None);
        }
    }

    /// Whether a root change unrelated to writes is pending.
    pub(crate) fn has_settings(&self) -> bool {
        self.has_data_key()
            || self.limits().is_some()
            || self.generation().is_some()
            || self.boot().is_some()
    }

    /// Queues a snapshot change, ignoring duplicates. Returns false if the queue is full.
    pub(crate) fn snapshot(&self, target: Seq, change: SnapshotChange) -> bool {
        let mut waiting = self.snapshots.borrow_mut();
        if waiting.iter().any(|(_, known)| *known == change) {
            return true;
        }
        if waiting.len() == SNAPSHOT_ORDERS_MAX {
            return false;
        }
        waiting.push((target, change));
        self.wake.notify_one();
        true
    }

    pub(crate) fn has_snapshots(&self) -> bool {
        !self.snapshots.borrow().is_empty()
    }

    /// Whether a publish that lets the collector free space is waiting, and needs none of the unpublished writes.
    pub(crate) fn frees_space(&self) -> bool {
        let waiting = self.snapshots.borrow();
        self.is_carrying()
            || waiting
                .iter()
                .any(|it| matches!(it.1, SnapshotChange::Drop { .. }))
    }

    pub(crate) fn has_snapshot(&self, change: &SnapshotChange) -> bool {
        let waiting = self.snapshots.borrow();
        waiting.iter().any(|(_, known)| known == change)
    }

    /// The snapshot changes to publish with `cut`.
    pub(crate) fn snapshots_at(&self, cut: Seq) -> Vec<SnapshotChange> {
        let waiting = self.snapshots.borrow();
        let due = waiting.iter().filter(|(target, _)| *target <= cut);
        due.map(|(_, change)| change.clone()).collect()
    }

    /// Cancels changes. A publish already in flight may still apply them.
    pub(crate) fn withdraw(&self, changes: &[SnapshotChange]) {
        self.snapshots_done(changes);
    }

    /// Removes published changes from the queue.
    pub(crate) fn snapshots_done(&self, done: &[SnapshotChange]) {
        let mut waiting = self.snapshots.borrow_mut();
        waiting.retain(|(_, change)| !done.contains(change));
    }

    /// Queues a data key, ignoring duplicates. Returns false if another request's key is pending.
    pub(crate) fn renew(&self, key: NewDataKey) -> bool {
        let mut waiting = self.data_key.borrow_mut();
        if let Some(known) = &*waiting {
            return known.is_same(&key);
        }
        *waiting = Some(key);
        self.wake.notify_one();
        true
    }

    /// The key to include in the next publish.
    pub(crate) fn data_key(&self) -> Option<NewDataKey> {
        self.data_key.borrow().clone()
    }

    pub(crate) fn has_data_key(&self) -> bool {
        self.data_key.borrow().is_some()
    }

    /// Whether a key from the same request is pending.
    pub(crate) fn renews(&self, key: &NewDataKey) -> bool {
        let waiting = self.data_key.borrow();
        waiting.as_ref().is_some_and(|known| known.is_same(key))
    }

    /// Clears a published or cancelled key, but not one requested since. A publish in flight may still apply it.
    pub(crate) fn renewed(&self, key: &NewDataKey) {
        let mut waiting = self.data_key.borrow_mut();
        waiting.take_if(|known| known.is_same(key));
    }

    pub(crate) fn carry(&self) {
        self.carry.set(true);
        self.wake.notify_one();
    }

    pub(crate) fn is_carrying(&self) -> bool {
        self.carry.get()
    }

    /// Called after any publish.
    pub(crate) fn carried(&self) {
        self.carry.set(false);
    }

    /// Prevents a detach until the guard is dropped.
    pub(crate) fn forking(&self) -> Counted<'_> {
        self.count(&self.forking)
    }

    pub(crate) fn is_forking(&self) -> bool {
        self.forking.get() > 0
    }

    pub(crate) fn leave(&self) {
        self.leave.set(true);
        self.wake.notify_one();
    }

    pub(crate) fn cancel_leave(&self) {
        self.leave.set(false);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leave.get()
    }

    pub(crate) fn stay(&self) {
        self.stay.set(true);
        self.wake.notify_one();
    }

    pub(crate) fn is_staying(&self) -> bool {
        self.stay.get()
    }

    pub(crate) fn abandon(&self, is_abandoned: bool) {
        self.abandon.set(is_abandoned);
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.abandon.get()
    }

    pub(crate) fn failed(&self, text: String) {
        self.failures.set(self.failures.get() + 1);
        self.last_failure.replace(text);
        self.news.notify_waiters();
    }

    /// Server shutdown does not wait for a stuck export.
    pub(crate) fn stick(&self, is_stuck: bool) {
        self.stuck.set(is_stuck);
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck.get()
    }

    pub(crate) fn halt(&self, text: String) {
        self.halted.replace(Some(text));
        self.news.notify_waiters();
    }

    pub(crate) fn halted(&self) -> Option<String> {
        self.halted.borrow().clone()
    }

    pub(crate) fn failures(&self) -> u64 {
        self.failures.get()
    }

    pub(crate) fn last_failure(&self) -> String {
        self.last_failure.borrow().clone()
    }
}

/// Counts a request for as long as it is in progress.
#[derive(Debug)]
pub(crate) struct Counted<'a> {
    count: &'a Cell<u32>,
    wake: &'a Notify,
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.count.set(self.count.get() - 1);
        self.wake.notify_one();
    }
}
