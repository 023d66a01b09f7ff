//! The sync task, which publishes writes to the store. Each root has one such task, its only writer. The root belongs
//! to one read-write export or to a group (rule 30).
//!
//! ```text
//! (dirty for `delay`, cache pressure or request) -> cut -> plan -> read, fill partial pages -> upload -> publish
//!            ^                                                                                             |
//!            '----- install the map and mark the cut clean, in one step <----------------------------------'
//! ```
//!
//! A root is published only after its segments are in the store and its intent is durable in the log. A store error
//! loses nothing, and only the failed part is retried. A fenced or vanished volume is never written again.
//!
//! Retries have no time limit: during a long outage, the cache's dirty limit throttles the writers instead.

pub(crate) mod attempt;
mod fork;
mod inline;
pub(crate) mod maintenance;
mod member;
pub mod plan;
mod prove;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{CacheError, CacheVolume, Id, LocalVolume};
use glidefs_volume::{MaintenanceReport, Members, Volume, VolumeError};
use world::race::{First, any, join_all, race};
use world::{Instant, World};

use crate::backoff::Backoff;
use crate::export::context::ShardContext;
#[doc(hidden)]
pub use crate::export::context::SyncConfig;
use crate::export::journal::Journal;
use crate::export::prefetch::retain;
use crate::export::read::frames::{ReadError, is_temporary};
use crate::export::{Export, Role};
use attempt::{Attempt, Kept};
use member::Member;

const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(30),
};

/// Caps `Retry-After` for a detach during shutdown, so that another attempt fits within the shard's `DETACH_WAIT_MAX`.
/// A volume that is not detached by then needs a forced takeover, which is worse than one early request.
pub(crate) const ENDING_ASKED_MAX: Duration = Duration::from_secs(5);

/// A sync step that makes no progress for this long is logged. This is several times a slow store's longest request.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Why a sync failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyncError {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// A race rather than a failure: start over at once.
    #[error("the volume was written or published concurrently")]
    Overtaken,
}

impl SyncError {
    /// The store's `Retry-After`, if any.
    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Volume(error) => error.retry_after(),
            Self::Read(error) => error.retry_after(),
            Self::Cache(_) | Self::Overtaken => None,
        }
    }

    /// Whether the cut's data is permanently unreadable: in the log, or in the store for a partially written page.
    fn is_of_the_content(&self) -> bool {
        match self {
            Self::Cache(error) | Self::Read(ReadError::Cache(error)) => {
                matches!(error, CacheError::Damaged { .. } | CacheError::Disk(_))
            }
            Self::Volume(error) | Self::Read(ReadError::Volume(error)) => error.is_unreadable(),
            Self::Read(ReadError::NotYet) | Self::Overtaken => false,
        }
    }
}

/// The sync task of one root.
#[derive(Debug)]
pub(crate) struct Syncer<W: World> {
    context: Rc<ShardContext<W>>,
    /// One export, or all members of a group. They are in the group's order once the store has been reached.
    members: Vec<Member<W>>,
    /// The earliest time for the next write of the root (rule 29).
    turn: Cell<Instant>,
    /// The nonce of an intent that has not been sent to the store, and that the next intent can therefore withdraw.
    unsent: Cell<Option<Id>>,
    /// The last upload succeeded within the minimum interval between publishes.
    uploads_quickly: Cell<bool>,
    /// The shard's count of recoveries when this task last started an attempt.
    recoveries_seen: Cell<u64>,
    /// The shard's inline budget has admitted the current sync.
    affords_inline: Cell<bool>,
}

/// The task's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Sync,
    Leave,
    End,
}

/// Whether the task continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    GoesOn,
    Ends,
}

/// What an error means for the exports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// Retry later, keeping all state.
    Again,
    Fenced,
    Vanished,
    /// The log has stopped, so nothing more can be published.
    Halt,
}

/// Starts the sync task of an export or group. All exports must be `ReadWrite`, and either all have their stored
/// volumes or all were resumed without the store. The task ends when they leave that role.
pub(crate) fn start<W: World>(context: &Rc<ShardContext<W>>, exports: &[Rc<Export<W>>]) {
    assert!(!exports.is_empty(), "a task has something to publish");
    // The open, or the previous process, may have just written the root.
    let turn = context.world.now() + context.config.sync.publish_interval_min;
    let mut members = Vec::with_capacity(exports.len());
    for export in exports {
        let local = export.local().expect("only read-write exports sync");
        context
            .lineage
            .opened(local.id(), export, context.world.now());
        members.push(Member {
            context: Rc::clone(context),
            export: Rc::clone(export),
            local: local.clone(),
        });
    }
    Journal::start_if_needed(context, exports);
    let syncer = Syncer {
        context: Rc::clone(context),
        members,
        turn: Cell::new(turn),
        unsent: Cell::default(),
        uploads_quickly: Cell::new(false),
        recoveries_seen: Cell::new(0),
        affords_inline: Cell::new(true),
    };
    context.world.spawn(async move { syncer.run().await });
}

impl<W: World> Syncer<W> {
    async fn run(mut self) {
        let proved = match self.export().frames().base() {
            Some(base) => Box::pin(self.publish_fork(base)).await,
            None if self.export().root().is_none() => Box::pin(self.prove()).await,
            None => Task::GoesOn,
        };
        if proved == Task::Ends {
            return;
        }
        self.put_in_order();
        loop {
            for member in &self.members {
                self.context.keep_map_offline(&member.export);
            }
            match self.next_work().await {
                Work::Sync => {}
                // From here on, a connecting client waits for this task to end and then reopens the volumes.
                Work::Leave if self.begin_leaving() => {}
                Work::Leave => continue,
                Work::End => return,
            }
            if Box::pin(self.sync()).await == Task::Ends {
                return;
            }
        }
    }

    /// The first member, which holds the state that is kept once per group.
    fn lead(&self) -> &Member<W> {
        self.members.first().expect("one at least")
    }

    fn export(&self) -> &Rc<Export<W>> {
        &self.lead().export
    }

    fn journal(&self) -> Option<&Journal<W>> {
        self.export().journal.get().map(|(journal, _)| &**journal)
    }

    fn locals(&self) -> Vec<CacheVolume<W>> {
        self.members.iter().map(|it| it.local.clone()).collect()
    }

    /// The members' names, for log messages.
    fn names(&self) -> String {
        let names: Vec<&str> = self.members.iter().map(|it| it.export.name()).collect();
        names.join(", ")
    }

    fn states(&self) -> Vec<LocalVolume> {
        self.members.iter().map(Member::state).collect()
    }

    /// The members' stored volumes, as one unit.
    fn together(&self) -> Result<Members<W>, VolumeError> {
        Members::of(self.members.iter().map(Member::volume).collect())
    }

    /// Sorts the members into the stored group's order. If they do not form a group, each publish reports that.
    fn put_in_order(&mut self) {
        let Ok(together) = self.together() else {
            return;
        };
        let order: Vec<Id> = ids(together.volumes());
        let place = |member: &Member<W>| order.iter().position(|id| *id == member.local.id());
        self.members.sort_by_key(place);
    }

    /// Waits until there is work, rechecking the state after every event.
    async fn next_work(&self) -> Work {
        loop {
            if !self.members.iter().all(Member::is_writable) {
                return Work::End;
            }
            let (now, states) = (self.context.world.now(), self.states());
            let dirty = states.iter().any(|state| state.last > state.published);
            let ages = self.members.iter().map(|it| it.local.dirty_age());
            let age = ages.max().unwrap_or_default();
            let delay = match self
                .members
                .iter()
                .any(|it| it.export.orders.skips_delay(now))
            {
                true => Duration::ZERO,
                false => self.context.config.sync.delay,
            };
            let mut all = self.members.iter().zip(&states);
            let has_forks = all.any(|(member, state)| member.has_forks(state));
            let leave_at = self.leave_at().filter(|_| !has_forks);
            let leaving = leave_at.is_some_and(|at| at <= now);
            let mut all = self.members.iter().zip(&states);
            let ordered = all.any(|(member, state)| member.is_ordered(state));
            let pressed = self.members.iter().any(|it| it.local.pressed());
            if ordered || dirty && (leaving || age >= delay || pressed) {
                return Work::Sync;
            }
            if leaving && !dirty {
                return Work::Leave;
            }
            let sync_at = dirty.then(|| now + delay.saturating_sub(age));
            self.wait(dirty, [leave_at, sync_at].into_iter().flatten().min())
                .await;
        }
    }

    /// When to detach unless a client connects first, or `None` while any member is in use. A detach request for one
    /// member applies to all, because they share ownership.
    fn leave_at(&self) -> Option<Instant> {
        let mut members = self.members.iter();
        let is_ordered = members.any(|it| it.export.orders.is_leaving());
        let each = self.members.iter().map(|it| it.leave_at(is_ordered));
        let each: Option<Vec<Instant>> = each.collect();
        each?.into_iter().max()
    }

    /// Stops writes to all members atomically. Returns false if one of them cannot detach yet.
    fn begin_leaving(&self) -> bool {
        let may_leave = self.members.iter().all(|it| it.export.may_leave());
        if may_leave {
            self.end(Role::Leaving);
        }
        may_leave
    }

    /// Ends every member's right to write.
    fn end(&self, role: Role) {
        for member in &self.members {
            member.export.end(role);
        }
    }

    async fn wait(&self, dirty: bool, until: Option<Instant>) {
        let timer = async {
            match until {
                Some(at) => self.context.world.sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let news = self.members.iter().map(|it| it.news(dirty)).collect();
        race(timer, any(news)).await;
    }

    /// Publishes one cut, or one root change without a cut. Retries until it succeeds or never can.
    async fn sync(&self) -> Task {
        let (mut attempt, mut kept) = (None, Kept::default());
        let mut failures = 0;
        self.recoveries_seen.set(*self.context.recoveries.borrow());
        let began = self.context.world.now();
        self.ask_inline_budget();
        loop {
            match self.watched(self.step(&mut attempt, &mut kept)).await {
                Ok(()) => {
                    let took = self.context.world.now() - began;
                    for member in &self.members {
                        member.export.meter().sync.record(took);
                    }
                    if failures == 0 {
                        self.report_to_inline_budget(took);
                    }
                    self.recovered();
                    if let Some(journal) = self.journal()
                        && self.export().role() == Role::Leaving
                    {
                        journal.wait_closed(&self.context.world).await;
                    }
                    return self.after_publish();
                }
                Err(SyncError::Overtaken) => {
                    if let Some(attempt) = attempt.take() {
                        // The uploads are older than the cut that is now published.
                        if !attempt.defers_writes {
                            kept = kept.and(&attempt);
                        }
                        self.give_back(&kept).await;
                        kept = Kept::default();
                    }
                }
                Err(error) => {
                    let error = self.explained(error).await;
                    failures += 1;
                    if self.failed(&error).await == Task::Ends {
                        return Task::Ends;
                    }
                    if self.back_off(failures, error.retry_after()).await == Task::Ends {
                        return Task::Ends;
                    }
                    // Switch to a newer cut, so that pages overwritten meanwhile are not uploaded twice. Segments that
                    // are already uploaded are reused.
                    if let Some(attempt) = attempt.take_if(|it| it.is_replaceable(&kept, &error)) {
                        kept = kept.and(&attempt);
                    }
                }
            }
        }
    }

    /// Discards uploads that no publish will reference.
    async fn give_back(&self, kept: &Kept) {
        for (member, uploaded) in self.members.iter().zip(kept.uploaded()) {
            member.give_back(uploaded).await;
        }
    }

    /// Runs `step` and logs a warning if it stalls, because a request to a hung store takes minutes to fail.
    async fn watched<T>(&self, step: impl Future<Output = T>) -> T {
        let mut step = Box::pin(step);
        let world = &self.context.world;
        loop {
            let uploaded = || -> u64 {
                let each = self.members.iter();
                each.map(|it| it.export.meter().io.get().uploaded_segments)
                    .sum()
            };
            let before = uploaded();
            if let First::Left(done) = race(&mut step, world.sleep(SILENCE_MAX)).await {
                return done;
            }
            // A large cut is not stalled as long as its segments keep completing.
            if uploaded() == before {
                break;
            }
        }
        if self.export().causes.raise("sync", world.now()) {
            tracing::warn!(export = %self.names(), waited_s = SILENCE_MAX.as_secs(), dirty_bytes = self.dirty_bytes(), "sync to the store is slow; writes stay in the cache");
        }
        step.await
    }

    fn dirty_bytes(&self) -> u64 {
        self.states().iter().map(|state| state.dirty_bytes).sum()
    }

    /// Checks the epoch if an object is missing. A new owner may have collected the data needed to complete a partial
    /// page. This node is then fenced, but would never get as far as the publish that reveals it.
    async fn explained(&self, error: SyncError) -> SyncError {
        let is_missing = match &error {
            SyncError::Volume(error) | SyncError::Read(ReadError::Volume(error)) => {
                error.is_missing()
            }
            _ => false,
        };
        // Checking one member is enough, because a takeover takes the whole group.
        let volume = self.export().frames().volume();
        match volume.filter(|_| is_missing) {
            Some(volume) => match Box::pin(volume.check_epoch()).await {
                Ok(()) => error,
                Err(why) => why.into(),
            },
            None => error,
        }
    }

    /// Begins, uploads and publishes. After a failure, the next call resumes from the progress left in `attempt`.
    ///
    /// If the store refuses the upload, as a full one does, the changes that free space are published without it.
    async fn step(
        &self,
        attempt: &mut Option<Attempt<W>>,
        kept: &mut Kept,
    ) -> Result<(), SyncError> {
        Box::pin(self.finish_deferring(attempt)).await?;
        if attempt.is_none() {
            *attempt = Box::pin(self.begin(kept)).await?;
        }
        let Some(current) = attempt else {
            return Ok(());
        };
        let Err(error) = self.upload_and_publish(current).await else {
            return Ok(());
        };
        let frees_space = self.members.iter().any(|it| it.export.orders.frees_space());
        if frees_space && is_refusal(&error) && current.is_deferrable() {
            *kept = kept.and(current);
            *attempt = None;
            *attempt = Some(Box::pin(self.begin_without_writes()).await?);
            Box::pin(self.finish_deferring(attempt)).await?;
        }
        Err(error)
    }

    /// Publishes and takes an attempt that defers the writes.
    async fn finish_deferring(&self, attempt: &mut Option<Attempt<W>>) -> Result<(), SyncError> {
        if let Some(deferring) = attempt.as_ref().filter(|it| it.defers_writes) {
            self.publish(deferring).await?;
            *attempt = None;
            self.after_publish();
        }
        Ok(())
    }

    async fn upload_and_publish(&self, attempt: &Attempt<W>) -> Result<(), SyncError> {
        let deadline = self.context.world.now() + self.context.config.sync.publish_interval_min;
        self.uploads_quickly.set(false);
        self.upload(attempt).await?;
        self.uploads_quickly
            .set(self.context.world.now() < deadline);
        self.publish(attempt).await
    }

    fn after_publish(&self) -> Task {
        if self.export().role() != Role::Leaving {
            for member in &self.members {
                member.export.orders.news.notify_waiters();
                member.spill_in_background();
                maintenance::after_publish(&self.context, &member.export);
            }
            return Task::GoesOn;
        }
        for member in &self.members {
            member.discard();
            retain::start(&self.context, &member.export);
            tracing::info!(export = %member.export.name(), "drained and detached: any node may open the volume now");
        }
        self.end(Role::Closed);
        if let Ok(members) = self.together()
            && !self.export().pause.is_set()
        {
            maintenance::after_detach(&self.context, &members);
        }
        Task::Ends
    }

    fn recovered(&self) {
        let causes = &self.export().causes;
        if causes.settle("sync") | causes.settle("sync fails") {
            tracing::info!(export = %self.names(), "sync to the store has recovered");
            self.context.recoveries.send_modify(|count| *count += 1);
        }
    }

    /// Handles a failed step: logs it once per outage, and notifies the callers that wait for a drain.
    async fn failed(&self, error: &SyncError) -> Task {
        for member in &self.members {
            member.export.count(|io| io.sync_errors += 1);
        }
        let task = self.judge(error).await;
        // Pending forks are waiting for this publish too.
        let mut states = self.members.iter().filter_map(|it| it.local.state());
        if states.any(|state| !state.forks.is_empty()) {
            self.context.lineage.news.notify_waiters();
        }
        task
    }

    /// The error text for the operator. Translates the log offset of a corrupt page into a volume and an offset.
    fn text_of(&self, error: &SyncError) -> String {
        let SyncError::Cache(CacheError::Damaged { at, .. }) = error else {
            return error.to_string();
        };
        let mut members = self.members.iter();
        let found = members.find_map(|it| Some((it.export.name(), it.local.unpublished_at(*at)?)));
        let Some((name, page)) = found else {
            return error.to_string();
        };
        format!(
            "4096 bytes at {} of `{name}` are not in the store yet and cannot be read back from the cache disk; nothing after them is published until they are written again ({error})",
            page.byte()
        )
    }

    async fn judge(&self, error: &SyncError) -> Task {
        let text = self.text_of(error);
        match verdict(error) {
            Verdict::Again => {
                self.say_failure(error);
                self.tell_failure(&text);
                return Task::GoesOn;
            }
            Verdict::Fenced => {
                match self.dirty_bytes() {
                    // This is normal whenever a VM migrates.
                    0 => {
                        tracing::info!(export = %self.names(), %error, "another node took over the volume; all of this node's writes were published");
                    }
                    dirty_bytes => {
                        tracing::error!(export = %self.names(), %error, dirty_bytes, "fenced: this node stops serving the volume; unpublished writes are kept in its log (docs/runbooks/export-fenced.md)");
                    }
                }
                self.end(Role::Fenced);
                self.give_up_epochs().await;
                for member in &self.members {
                    member.discard_uploads();
                    retain::start(&self.context, &member.export);
                }
            }
            Verdict::Vanished => {
                tracing::error!(export = %self.names(), %error, "the volume is missing from the store and will not be recreated (docs/runbooks/volume-vanished.md)");
                self.end(Role::Vanished);
            }
            Verdict::Halt => {
                tracing::error!(export = %self.names(), %error, "the cache log has stopped; no further writes will be published (docs/runbooks/fsync-failed.md)");
                for member in &self.members {
                    member.export.orders.halt(text.clone());
                }
                // Release the callers that wait for the detach, because this task is ending.
                if self.export().role() == Role::Leaving {
                    self.end(Role::Closed);
                }
            }
        }
        self.tell_failure(&text);
        Task::Ends
    }

    /// Reports the failure to the waiters of every member.
    fn tell_failure(&self, text: &str) {
        for member in &self.members {
            member.export.orders.failed(text.to_owned());
        }
    }

    /// All at once, so that no member counts as attached while another waits for the disk.
    async fn give_up_epochs(&self) {
        join_all(self.members.iter().map(Member::give_up_epoch).collect()).await;
    }

    /// Logs temporary and lasting failures separately, so that an outage does not hide credentials that expire during
    /// it.
    fn say_failure(&self, error: &SyncError) {
        let (names, causes) = (self.names(), &self.export().causes);
        let now = self.context.world.now();
        if is_passing(error) {
            if causes.raise("sync", now) {
                tracing::warn!(export = %names, %error, "sync to the store failed temporarily; writes stay in the cache and are retried");
            }
        } else if causes.raise("sync fails", now) {
            if let SyncError::Cache(CacheError::Damaged { .. }) = error {
                let error = self.text_of(error);
                tracing::error!(export = %names, %error, "an unpublished page is corrupt in the cache and blocks publishing of later writes; rewrite it from the guest, and replace the cache disk (docs/runbooks/page-decayed.md)");
            } else {
                tracing::error!(export = %names, %error, "sync to the store is failing; writes stay in the cache and are retried (docs/runbooks/store-unavailable.md)");
            }
        }
    }

    /// Waits before the next attempt. A failing detach is abandoned as soon as a caller wants to open one of the
    /// volumes. Opening raises the epoch, so the detach cannot take effect later.
    async fn back_off(&self, failures: u32, asked: Option<Duration>) -> Task {
        let world = &self.context.world;
        let mut chance = [0; 4];
        world.fill_random(&mut chance);
        let chance = u32::from_le_bytes(chance);
        let began = world.now();
        self.say_asked(asked, began);
        let (mut recoveries, mut recovered_at) = (self.context.recoveries.subscribe(), None);
        loop {
            let is_leaving = self.export().role() == Role::Leaving;
            let mut members = self.members.iter();
            if is_leaving && members.any(|it| it.export.orders.is_staying())
                || self.export().orders.is_abandoned()
            {
                self.end(Role::Closed);
                return Task::Ends;
            }
            let members = self.members.iter();
            let wakes = members.map(|it| it.export.orders.wake.notified());
            let woken = any(wakes.collect());
            // Recomputed after each wake-up, because a shutdown may begin during a long `Retry-After`.
            let kept = match asked {
                Some(asked) if is_leaving && self.context.closing.get() => {
                    Some(asked.min(ENDING_ASKED_MAX))
                }
                asked => asked,
            };
            let deadline = began + BACKOFF.wait(failures, chance, kept);
            let count = *recoveries.borrow_and_update();
            if self.recoveries_seen.replace(count) < count {
                recovered_at = recovered_at.or(Some(world.now()));
            }
            // Once another export has reached the store again, the backoff starts over.
            let deadline = recovered_at.map_or(deadline, |at| {
                deadline.min(at + BACKOFF.wait(1, chance, kept))
            });
            if let First::Left(()) = race(
                world.sleep_until(deadline),
                race(woken, recoveries.changed()),
            )
            .await
            {
                return Task::GoesOn;
            }
        }
    }

    /// Logs that `Retry-After` is delaying a detach, which explains why another node cannot open the volume yet.
    fn say_asked(&self, asked: Option<Duration>, now: Instant) {
        let is_leaving = self.export().role() == Role::Leaving;
        let Some(asked) = asked.filter(|_| is_leaving) else {
            return;
        };
        if self.export().causes.raise("detach waits", now) {
            tracing::warn!(export = %self.names(), asked_s = asked.as_secs(), at_the_end_s = ENDING_ASKED_MAX.as_secs(), "the store is throttling requests: the detach waits for the requested delay (at most `at_the_end_s` during shutdown). Until then, other nodes can only open the volume by force; this node can reopen it immediately");
        }
    }
}

/// The volumes' ids, which the log uses too.
fn ids<W: World>(volumes: &[Volume<W>]) -> Vec<Id> {
    let ids = volumes.iter().map(|volume| volume.root().volume);
    ids.collect()
}

/// Adds a maintenance pass to the export's metrics.
pub(crate) fn count<W: World>(export: &Export<W>, tidied: &MaintenanceReport) {
    export.count(|io| {
        io.repacked_bytes += tidied.repacked.moved_bytes;
        io.flattened_bytes += tidied.flattened.moved_bytes;
        io.collected_objects += tidied.collected.deleted_objects;
        io.collected_bytes += tidied.collected.deleted_bytes;
    });
}

fn verdict(error: &SyncError) -> Verdict {
    let volume = match error {
        SyncError::Cache(CacheError::Stopped(_)) => return Verdict::Halt,
        SyncError::Cache(_)
        | SyncError::Overtaken
        | SyncError::Read(ReadError::NotYet | ReadError::Cache(_)) => {
            return Verdict::Again;
        }
        SyncError::Volume(error) | SyncError::Read(ReadError::Volume(error)) => error,
    };
    match volume {
        VolumeError::Fenced { .. } | VolumeError::Owned { .. } => Verdict::Fenced,
        VolumeError::Vanished { .. } => Verdict::Vanished,
        _ => Verdict::Again,
    }
}

fn is_refusal(error: &SyncError) -> bool {
    matches!(error, SyncError::Volume(VolumeError::Store(it)) if it.kind == world::StoreErrorKind::Refused)
}

/// Whether the error is temporary. Otherwise it needs an operator.
fn is_passing(error: &SyncError) -> bool {
    match error {
        SyncError::Volume(error) => is_temporary(error),
        SyncError::Read(error) => error.is_temporary(),
        SyncError::Overtaken => true,
        SyncError::Cache(_) => false,
    }
}

#[cfg(test)]
mod tests;
