//! Publishes a live fork, which is already open on this node (rules 20, 22).
//!
//! ```text
//! parent's task: publish exactly the fork's cut, with a snapshot of it
//! fork's task:   pin, read that snapshot, create the root as its owner -> attach it in the log -> sync
//! parent's task: drop the snapshot with its next publish
//! ```
//!
//! The fork's data survives a crash at any point: the snapshot is dropped only after the log records that the fork's
//! root exists, and that root has a pin. Every step can be repeated.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{FORKS_MAX, ForkBase, Id, LocalVolume, Opened, PendingFork, Seq};
use glidefs_volume::{Born, Fork, SnapshotChange, Volume, fork_snapshot};
use world::World;
use world::race::{First, race};

use super::member::Member;
use super::{BACKOFF, SyncError, Syncer, Task};
use crate::export::Role;
use crate::export::open::decide::{Ours, Plan, Refusal, Seen, decide};
use crate::export::open::refusals::refused;
use crate::export::prefetch::boot;
use crate::export::read::fork_base::Base;

/// Obsolete fork snapshots normally wait for the next publish. This many force one, to leave room for new forks.
const ENDED_MAX: usize = FORKS_MAX / 2;
/// Consecutive reads that find the parent's root missing before the fork is declared lost. They span about a minute,
/// which outlasts a gateway's spurious 404.
const PARENT_ABSENCES_MAX: u32 = 8;
/// Pause after releasing the fork's cut, before checking again whether writers need the log space.
const LET_GO_PAUSE: Duration = Duration::from_millis(200);

/// What a publish does for the forks of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ForksDue {
    /// Forks that get a snapshot of this cut.
    pub(super) begun: Vec<Id>,
    /// Forks whose snapshot is no longer needed.
    pub(super) ended: Vec<Id>,
}

/// What happens to a fork if its parent published past its cut without a snapshot, which must not occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Late {
    Lost,
    /// Planted bug: the fork gets the cut that is being published.
    #[cfg(feature = "planted")]
    Taken,
}

/// The result of one attempt to publish a fork.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Done,
    /// Waiting for the parent, which is open here or has just changed. The parent reports its own failures.
    Waits,
    /// Waiting for a parent that is not open here, with the reason.
    Stuck(Until, String),
    /// The parent's root is missing, possibly only briefly.
    Orphan,
    /// The fork can never be published, for this reason.
    Lost(String),
}

/// What a fork is waiting for when its parent is not open here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Until {
    /// The parent will be opened as soon as possible.
    Opened,
    /// An operator must act first. A shutdown does not wait for that.
    Person,
}

/// A parent that is not open here, as seen by the log and the store.
struct Away<'a> {
    of: &'a ForkBase,
    /// The log's state before the store was read. `now` is its state afterwards.
    before: &'a LocalVolume,
    now: Option<&'a LocalVolume>,
    /// It was opened here meanwhile.
    is_open: bool,
    seen: &'a Seen,
    /// This shard's cache id, which identifies it as a root's owner.
    cache: Id,
}

/// The state that persists between attempts to publish a fork.
#[derive(Debug, Default)]
struct Way {
    /// As for [`Bucket::bear`](crate::volume::Bucket).
    begun: Cell<Option<Option<Id>>>,
    failures: u32,
    /// Consecutive reads that found the parent's root missing.
    absences: u32,
    /// The parent's failure count when it was last checked.
    heard: Option<u64>,
}

impl ForksDue {
    /// The fork snapshots to add and drop when publishing exactly `cut`.
    fn at(cut: Seq, forks: &[PendingFork], late: Late, is_pending: impl Fn(Id) -> bool) -> Self {
        let mut due = Self::default();
        for fork in forks {
            let is_passed = !fork.is_carried && fork.cut < cut && late == Late::Lost;
            // A fork whose cut has been passed is lost. Its own task detects that.
            if !is_pending(fork.child) || is_passed {
                due.ended.push(fork.child);
            } else if !fork.is_carried && fork.cut <= cut {
                due.begun.push(fork.child);
            }
        }
        due
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = SnapshotChange> {
        let ended = self.ended.iter().map(|id| SnapshotChange::Drop { id: *id });
        let begun = self.begun.iter().map(|id| SnapshotChange::Take {
            id: *id,
            name: fork_snapshot(*id),
        });
        ended.chain(begun)
    }
}

impl<W: World> Member<W> {
    /// Whether the volume's forks require a publish now, even without new writes.
    pub(super) fn forks_wait(&self, state: &LocalVolume) -> bool {
        let cache = &self.context.cache;
        let is_pending = |fork: &&PendingFork| cache.is_pending_fork(fork.child);
        let pending = state.forks.iter().filter(is_pending);
        let pending: Vec<bool> = pending.map(|fork| fork.is_carried).collect();
        pending.contains(&false) || state.forks.len() - pending.len() >= ENDED_MAX
    }

    /// Whether the volume has unpublished forks, which prevent it from detaching.
    pub(super) fn has_forks(&self, state: &LocalVolume) -> bool {
        let mut forks = state.forks.iter();
        self.export.orders.is_forking()
            || forks.any(|fork| self.context.cache.is_pending_fork(fork.child))
    }

    pub(super) fn forks_due(&self, cut: Seq) -> ForksDue {
        let forks = self.state().forks;
        #[cfg(feature = "planted")]
        let late = match self.context.config.forks_of_any_cut {
            true => Late::Taken,
            false => Late::Lost,
        };
        #[cfg(not(feature = "planted"))]
        let late = Late::Lost;
        ForksDue::at(cut, &forks, late, |id| {
            self.context.cache.is_pending_fork(id)
        })
    }

    /// Call this after the publish is installed and before the log marks the cut clean, with no await in between.
    pub(super) fn forks_published(&self, volume: &Volume<W>, due: &ForksDue) {
        let (carried, left): (Vec<Id>, Vec<Id>) =
            due.begun.iter().partition(|id| volume.has_snapshot(**id));
        for id in &left {
            tracing::error!(export = %self.export.name(), fork = %id, "a fork is lost because the volume has too many snapshots to create one for it; delete the `live-fork.` snapshots whose forks no longer exist (docs/runbooks/export-fenced.md)");
        }
        self.context.lineage.published(&carried, volume);
        let ended = [&*due.ended, &*left].concat();
        self.local.forks_published(&carried, &ended);
    }
}

impl<W: World> Syncer<W> {
    /// Publishes the fork, switching its read source along the way. Returns once the fork is published, lost or
    /// deleted.
    pub(super) async fn publish_fork(&self, base: Rc<Base<W>>) -> Task {
        // `make_room` never returns, so `bring_fork` is never cancelled.
        let way = Box::pin(self.bring_fork(&base));
        match race(way, Box::pin(self.make_room(&base))).await {
            First::Left(task) => task,
            First::Right(never) => match never {},
        }
    }

    /// Releases the fork's cut whenever writers need the log space.
    async fn make_room(&self, base: &Base<W>) -> Infallible {
        loop {
            self.lead().local.cuts_wanted().await;
            base.let_go();
            self.context.world.sleep(LET_GO_PAUSE).await;
        }
    }

    async fn bring_fork(&self, base: &Base<W>) -> Task {
        let mut way = Way::default();
        loop {
            // Register before checking, so that no notification is missed.
            let news = self.context.lineage.news.notified();
            if self.export().role() != Role::ReadWrite {
                return Task::Ends;
            }
            let step = Box::pin(self.fork_step(base, &way.begun)).await;
            // Stop if an operator deleted the fork meanwhile.
            if self.export().role() != Role::ReadWrite {
                return Task::Ends;
            }
            let is_stuck = matches!(&step, Ok(Step::Stuck(Until::Person, _)));
            self.export().orders.stick(is_stuck);
            if matches!(&step, Ok(Step::Waits | Step::Stuck(..))) {
                way.absences = 0;
            }
            match step {
                Ok(Step::Done) => {
                    self.recovered();
                    self.export().orders.news.notify_waiters();
                    self.context.lineage.left(&base.of);
                    return Task::GoesOn;
                }
                Ok(Step::Waits) => {
                    race(self.context.world.sleep(BACKOFF.longest), news).await;
                    self.hear_parent(base, &mut way.heard);
                }
                Ok(Step::Stuck(until, why)) => {
                    self.tell_stuck(base, until, &why);
                    race(self.context.world.sleep(BACKOFF.longest), news).await;
                }
                Ok(Step::Orphan) => {
                    if self.orphaned(base, &mut way).await == Task::Ends {
                        return Task::Ends;
                    }
                }
                Ok(Step::Lost(why)) => {
                    self.lose_fork(base, &why).await;
                    return Task::Ends;
                }
                Err(error) => {
                    way.failures += 1;
                    self.tell_parent(base, &error.to_string());
                    if self.failed(&error).await == Task::Ends
                        || self.back_off(way.failures, error.retry_after()).await == Task::Ends
                    {
                        return Task::Ends;
                    }
                }
            }
        }
    }

    async fn fork_step(
        &self,
        base: &Base<W>,
        begun: &Cell<Option<Option<Id>>>,
    ) -> Result<Step, SyncError> {
        // Do not wait for the parent if the log has stopped.
        self.context.cache.check()?;
        // Read this before any await, because the fork may be dropped from the log meanwhile.
        let state = self.lead().state();
        let parent = self.context.cache.volume(base.of.parent);
        let parent = parent.and_then(|parent| parent.state());
        if let Some(parent) = parent {
            let mut forks = parent.forks.iter();
            let is_due = forks.any(|fork| fork.child == base.child && !fork.is_carried);
            if is_due && let Some(step) = self.wait_for_parent(base, &parent).await? {
                return Ok(step);
            }
        }
        let owner = &self.context.owner;
        let fork = Fork::live(&base.of.name, self.export().name(), base.child, state.nonce)?;
        let bucket = self.context.lazy_bucket.bucket().await?;
        if self.export().role() != Role::ReadWrite {
            return Ok(Step::Waits);
        }
        match Box::pin(bucket.bear(&fork, owner, begun)).await? {
            Born::Never(why) => Ok(Step::Lost(why)),
            Born::Orphan => Ok(Step::Orphan),
            Born::Made => self.own_fork(&state).await,
        }
    }

    /// Returns `None` if the store already has the fork's snapshot.
    async fn wait_for_parent(
        &self,
        base: &Base<W>,
        parent: &LocalVolume,
    ) -> Result<Option<Step>, SyncError> {
        if let Some(export) = self.context.lineage.writer(parent.id) {
            base.find(&export);
            return Ok(Some(Step::Waits));
        }
        if parent.damage.is_some() {
            let why =
                "writes to it are missing from this node's cache; accept their loss, or delete it";
            return Ok(Some(Step::Stuck(Until::Person, why.to_owned())));
        }
        if self.context.closing.get() {
            let why = "the server is shutting down and cannot open volumes";
            return Ok(Some(Step::Stuck(Until::Person, why.to_owned())));
        }
        let asked = self.context.lazy_bucket.ask(&base.of.name).await;
        let now = self
            .context
            .cache
            .volume(parent.id)
            .and_then(|it| it.state());
        let away = Away {
            of: &base.of,
            before: parent,
            now: now.as_ref(),
            is_open: self.context.lineage.writer(parent.id).is_some(),
            seen: &asked.seen,
            cache: self.context.owner.cache,
        };
        let step = away.step();
        let is_known = step != Step::Waits
            && asked.volume.is_some_and(|volume| {
                volume.root().volume == parent.id && volume.has_snapshot(base.child)
            });
        if is_known {
            return Ok(None);
        }
        if let Step::Stuck(Until::Opened, _) = &step {
            self.context.lineage.want(&base.of.name);
        }
        Ok(Some(step))
    }

    /// Attaches the fork in the log once its root exists. This must precede the fork's first sync.
    async fn own_fork(&self, state: &LocalVolume) -> Result<Step, SyncError> {
        let bucket = self.context.lazy_bucket.bucket().await?;
        let volume = Box::pin(bucket.open_volume(self.export().name())).await?;
        Box::pin(boot::learn_index(&self.context.cache, &volume)).await;
        let root = volume.root();
        let is_ours = root.volume == state.id && root.nonce == state.nonce;
        if !is_ours || volume.resume(&self.context.owner, root.epoch).is_err() {
            let text = "another node took over the fork after it was created in the store";
            return Ok(Step::Lost(text.to_owned()));
        }
        let size_bytes = root.size_bytes.max(self.export().size_bytes());
        let opened = Opened {
            id: root.volume,
            name: root.name,
            size_bytes: root.size_bytes,
            epoch: root.epoch,
            nonce: root.nonce,
            published: root.cut,
        };
        if self.export().role() != Role::ReadWrite {
            return Ok(Step::Waits);
        }
        self.context.cache.attach(opened).await?;
        if self.export().role() != Role::ReadWrite {
            // The fork was deleted meanwhile, and attaching brought it back into the log.
            self.context.cache.forget(state.id).await?;
            return Ok(Step::Waits);
        }
        tracing::info!(export = %self.export().name(), cut = %root.cut, "fork published");
        self.export().frames().settle(volume);
        self.export().set_size(size_bytes);
        Ok(Step::Done)
    }

    /// Passes a store error on to the parent's waiters, which would otherwise keep waiting for the fork.
    fn tell_parent(&self, base: &Base<W>, error: &str) {
        if let Some(parent) = self.context.lineage.writer(base.of.parent) {
            let name = self.export().name();
            let text = format!("its fork `{name}` is not published: {error}");
            parent.orders.failed(text);
            parent.orders.wake.notify_one();
        }
    }

    /// Reports the reason to the callers that wait for a drain, and logs it once.
    fn tell_stuck(&self, base: &Base<W>, until: Until, why: &str) {
        let (name, parent) = (self.export().name(), &base.of.name);
        let now = self.context.world.now();
        if until == Until::Person && self.export().causes.raise("sync fails", now) {
            tracing::error!(export = %name, parent = %parent, why, "the fork is waiting for its parent, which is not open on this node; its writes stay in the cache (docs/runbooks/export-fenced.md)");
        }
        let text = format!("its parent `{parent}` is not open here: {why}");
        self.export().orders.failed(text);
    }

    /// Handles a missing parent root. The fork is lost only if the root stays missing for some time.
    async fn orphaned(&self, base: &Base<W>, way: &mut Way) -> Task {
        way.absences += 1;
        let why = gone(&base.of, "its root is missing from the store");
        if way.absences == PARENT_ABSENCES_MAX {
            self.lose_fork(base, &why).await;
            return Task::Ends;
        }
        if way.absences == 1 {
            tracing::error!(export = %self.export().name(), parent = %base.of.name, "the root of the fork's parent is not in the store: restore it, or the fork will fail (docs/runbooks/volume-vanished.md)");
        }
        self.export().orders.failed(why);
        self.back_off(way.absences, None).await
    }

    /// Passes the parent's sync failures on to the fork's waiters.
    fn hear_parent(&self, base: &Base<W>, seen: &mut Option<u64>) {
        let Some(parent) = self.context.lineage.writer(base.of.parent) else {
            return;
        };
        let failures = parent.orders.failures();
        if seen
            .replace(failures)
            .is_some_and(|before| before < failures)
        {
            self.export().orders.failed(parent.orders.last_failure());
            base.let_go();
        }
    }

    async fn lose_fork(&self, base: &Base<W>, why: &str) {
        let state = self.lead().state();
        tracing::error!(export = %self.export().name(), parent = %base.of.name, why, dirty_bytes = state.dirty_bytes, "the fork can never be published: this node stops serving it; its writes are kept in the log (`glidefs salvage`); fork again (docs/runbooks/export-fenced.md)");
        self.export().end(Role::Fenced);
        base.let_go();
        self.give_up_epochs().await;
        self.context.lineage.left(&base.of);
    }
}

impl Away<'_> {
    /// Decides how the fork proceeds. Pure.
    fn step(&self) -> Step {
        let known = |it: &LocalVolume| (it.nonce, it.published, it.epoch, it.attached);
        // The parent was opened here during the read and may have published since, so the root may be stale.
        if self.is_open || self.now.map(known) != Some(known(self.before)) {
            return Step::Waits;
        }
        let lost = |what: &str| Step::Lost(gone(self.of, what));
        if matches!(self.seen, Seen::Root(root) if root.volume != self.before.id) {
            return lost("another volume has its name");
        }
        let ours = Ours {
            cache: self.cache,
            local: Some(self.before),
            create_bytes: None,
            over_deleted: false,
        };
        match decide(self.seen, ours) {
            Plan::ReadOnly => lost("another node has taken it over"),
            Plan::Refuse(Refusal::Vanished) => Step::Orphan,
            Plan::Refuse(Refusal::Deleted) => lost("it is missing from the store"),
            Plan::Refuse(Refusal::Salvage(_)) => lost("another node has published it since"),
            Plan::Refuse(Refusal::Unavailable(why)) => {
                Step::Stuck(Until::Opened, format!("the store is unavailable: {why}"))
            }
            Plan::Refuse(refusal) => {
                let why = refused(&self.of.name, refusal).to_string();
                Step::Stuck(Until::Person, why)
            }
            _ => Step::Stuck(Until::Opened, "it is about to be opened".to_owned()),
        }
    }
}

/// Why a fork is lost.
fn gone(parent: &ForkBase, what: &str) -> String {
    format!(
        "its parent `{}` was lost before the fork's cut was published: {what}",
        parent.name
    )
}

#[cfg(test)]
mod tests {
    use blockcache::Epoch;
    use world::{ETag, UnixTime};

    use super::*;
    use glidefs_volume::{Limits, Owner, RootView, VolumeState};

    const HERE: Id = Id([1; 16]);
    const PARENT: Id = Id([2; 16]);

    fn parent() -> LocalVolume {
        LocalVolume {
            id: PARENT,
            name: "vm".to_owned(),
            size_bytes: 1 << 30,
            epoch: Epoch(1),
            nonce: Id([3; 16]),
            published: Seq(5),
            last: Seq(9),
            attached: true,
            intents: Vec::new(),
            dirty_bytes: 4096,
            dirty_age: Duration::from_secs(1),
            damage: None,
            kept: Seq(9),
            forks: vec![fork(7, 8, false)],
            base: None,
        }
    }

    /// The parent's root with the given cut and nonce.
    fn root(cut: u64, nonce: Id) -> RootView {
        RootView {
            volume: PARENT,
            name: "vm".to_owned(),
            size_bytes: 1 << 30,
            epoch: Epoch(1),
            state: VolumeState::Open,
            group: None,
            limits: Limits::default(),
            owner: Some(Owner {
                cache: HERE,
                host: "node".to_owned(),
            }),
            generation: 0,
            parent: None,
            cut: Seq(cut),
            cut_epoch: Epoch(1),
            cut_time: UnixTime(0),
            nonce,
            before_taken: None,
            etag: ETag("e".to_owned()),
        }
    }

    /// The decision for a read of the store, after which the log's state is `now`.
    fn step(seen: Seen, now: Option<&LocalVolume>, is_open: bool) -> Step {
        let of = ForkBase {
            parent: PARENT,
            name: "vm".to_owned(),
            cut: Seq(8),
        };
        let before = parent();
        let away = Away {
            of: &of,
            before: &before,
            now,
            is_open,
            seen: &seen,
            cache: HERE,
        };
        away.step()
    }

    /// During the read of the store, the parent is opened, publishes, and either closes or stays open. Regression: the
    /// fork mistook its own node's publish for another node's, and gave up.
    #[test]
    fn what_the_parents_own_task_published_meanwhile_ends_no_fork() {
        let moved_on = || Seen::Root(root(8, Id([9; 16])));
        let was = parent();
        let published = LocalVolume {
            nonce: Id([9; 16]),
            published: Seq(8),
            ..parent()
        };
        assert_eq!(step(moved_on(), Some(&published), false), Step::Waits);
        assert_eq!(step(moved_on(), Some(&was), true), Step::Waits);
        assert_eq!(step(moved_on(), None, false), Step::Waits);
        let Step::Lost(why) = step(moved_on(), Some(&was), false) else {
            panic!("nobody here has published it");
        };
        assert!(why.contains("another node has published it"), "{why}");
    }

    #[test]
    fn a_fork_waits_for_a_parent_that_may_come_back_and_says_who_must_act() {
        let was = parent();
        let now = |seen| step(seen, Some(&was), false);
        let opened = |step: Step| matches!(step, Step::Stuck(Until::Opened, _));
        let person = |step: Step| matches!(step, Step::Stuck(Until::Person, _));
        assert!(opened(now(Seen::Root(root(5, Id([3; 16]))))));
        assert!(opened(now(Seen::Unreachable("down".to_owned()))));
        assert!(person(now(Seen::Unreadable("damaged".to_owned()))));
        assert!(person(now(Seen::Root(root(4, Id([3; 16]))))), "rolled back");
        assert_eq!(now(Seen::Absent), Step::Orphan, "perhaps for a moment");
        let other = RootView {
            volume: Id([8; 16]),
            ..root(5, Id([3; 16]))
        };
        assert!(matches!(now(Seen::Root(other)), Step::Lost(_)));
        let deleted = RootView {
            state: VolumeState::Deleted,
            ..root(5, Id([3; 16]))
        };
        assert!(matches!(now(Seen::Root(deleted)), Step::Lost(_)));
    }

    fn fork(child: u8, cut: u64, is_carried: bool) -> PendingFork {
        PendingFork {
            child: Id([child; 16]),
            cut: Seq(cut),
            is_carried,
        }
    }

    #[test]
    fn a_snapshot_is_taken_at_its_cut_and_dropped_when_nobody_needs_it() {
        let forks = [
            fork(1, 5, true),
            fork(2, 5, false),
            fork(3, 9, false),
            fork(4, 9, false),
        ];
        let pending = |id: Id| id != Id([1; 16]) && id != Id([4; 16]);
        let due = ForksDue::at(Seq(5), &forks, Late::Lost, pending);
        assert_eq!(due.begun, [Id([2; 16])]);
        assert_eq!(due.ended, [Id([1; 16]), Id([4; 16])]);
        let due = ForksDue::at(Seq(4), &forks, Late::Lost, pending);
        assert_eq!(due.begun, []);
        let due = ForksDue::at(Seq(6), &forks, Late::Lost, pending);
        assert_eq!(due.begun, []);
        assert!(due.ended.contains(&Id([2; 16])), "never of another cut");
    }
}
