//! One update of the root, in three steps: begin, upload and publish. A failed step can be retried without redoing the
//! work that succeeded.
//!
//! The volumes of a group are cut, uploaded and published together (rule 30). A standalone volume is a group of one.

use std::cell::{Cell, OnceCell, RefCell};

use blockcache::{Cut, CutPart, Id, NewIntent, PageRange, Seq};
use futures_util::stream::{self, StreamExt};
use glidefs_volume::{
    BootObject, Limits, NewDataKey, Publish, RootView, SnapshotChange, Uploaded, VolumeError,
    VolumeState, is_of_fork,
};
use world::World;
use world::race::{First, any, join_all, race};

use super::fork::ForksDue;
use super::member::Member;
use super::plan::{SegmentLimits, SegmentPlan, join_few, plan, within};
use super::{SyncError, Syncer};
use crate::export::Role;
use crate::export::context::cut_budget::Reservation;
use crate::export::context::upload_limiter::{Priority, UploadPermit};
use crate::export::journal::{self, Journal};
use crate::export::prefetch::{boot, hot};

/// How often a partly uploaded cut may be replaced by a newer one.
const REPLACEMENTS_MAX: u32 = 4;

/// A root update whose intent is durable in the log.
#[derive(Debug)]
pub(crate) struct Attempt<W: World> {
    pub(super) nonce: Id,
    state: VolumeState,
    /// One per member, in order.
    parts: Vec<Part<W>>,
    /// The nonce may have reached the store, so it is now bound to these cuts.
    is_sent: Cell<bool>,
    /// It leaves the unpublished writes to the next attempt.
    pub(super) defers_writes: bool,
    _extents: Reservation,
}

/// One member's part of the update.
#[derive(Debug)]
struct Part<W: World> {
    /// The seq to publish. Without a cut, the one that is already published.
    seq: Seq,
    /// Held until the first upload succeeds or fails. The log keeps the records until they are published, so the cut
    /// can be taken again.
    cut: RefCell<Option<Cut<W>>>,
    segments: Vec<Segment>,
    size_bytes: Option<u64>,
    limits: Option<Limits>,
    generation: Option<u64>,
    snapshots: Vec<SnapshotChange>,
    /// Generated up front, so that every retry of the publish carries the same key.
    data_key: Option<NewDataKey>,
    forks: ForksDue,
    /// The boot object built by a drain.
    drained_boot: Option<BootObject>,
    /// The boot object built for a detach, which takes precedence. Set at most once.
    boot: OnceCell<Option<BootObject>>,
}

impl<W: World> Attempt<W> {
    /// Whether a failed attempt should be replaced by a newer cut, which is always less to upload than this cut plus
    /// the next.
    ///
    /// A detach is never replaced, because its cut is the last. Replacements are limited, because a cut that grows with
    /// each retry never completes if writes outpace the store. A cut with unreadable data is exempt: it can never
    /// complete, and a newer one may have overwritten that data.
    pub(super) fn is_replaceable(&self, kept: &Kept, error: &SyncError) -> bool {
        let has_news = self.uploaded_count() > kept.uploaded_count();
        let is_due = !has_news || kept.replacements < REPLACEMENTS_MAX || error.is_of_the_content();
        is_due && !self.is_sent.get() && self.state == VolumeState::Open && !self.defers_writes
    }

    /// Whether it failed to upload its writes, and may give way to an attempt without them.
    pub(super) fn is_deferrable(&self) -> bool {
        !self.is_sent.get()
            && self.state == VolumeState::Open
            && !self.parts.iter().all(Part::is_uploaded)
    }

    fn uploaded_count(&self) -> usize {
        let counts = self.parts.iter().map(|part| part.uploaded().count());
        counts.sum()
    }
}

impl<W: World> Part<W> {
    fn uploaded(&self) -> impl Iterator<Item = Uploaded> {
        let uploaded = |segment: &Segment| segment.uploaded.borrow().clone();
        self.segments.iter().filter_map(uploaded)
    }

    fn is_uploaded(&self) -> bool {
        self.segments.iter().all(Segment::is_uploaded)
    }

    fn kept(&self) -> KeptPart {
        let lacking = self.segments.iter().filter(|it| !it.is_uploaded());
        let frames = lacking.flat_map(|segment| &segment.plan.frames);
        KeptPart {
            seq: self.seq,
            lacking: frames.map(|frame| frame.pages).collect(),
            uploaded: self.uploaded().collect(),
        }
    }
}

/// The unpublished uploads of replaced cuts, kept for reuse.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    /// One per member, in order. Empty if no cut was replaced.
    parts: Vec<KeptPart>,
    /// How many of the replaced cuts had uploaded new segments.
    replacements: u32,
}

/// One member's kept uploads.
#[derive(Debug, Default)]
struct KeptPart {
    /// The seq of the last replaced cut.
    seq: Seq,
    /// In write order: the later ones win.
    uploaded: Vec<Uploaded>,
    /// The pages of that cut that were not uploaded.
    lacking: Vec<PageRange>,
}

impl Kept {
    /// Each member's uploads, in member order.
    pub(super) fn uploaded(&self) -> impl Iterator<Item = &[Uploaded]> {
        self.parts.iter().map(|part| &*part.uploaded)
    }

    fn uploaded_count(&self) -> usize {
        self.uploaded().map(<[Uploaded]>::len).sum()
    }

    /// Adds the progress of an attempt that started from `self`.
    pub(super) fn and<W: World>(&self, attempt: &Attempt<W>) -> Self {
        let has_news = attempt.uploaded_count() > self.uploaded_count();
        Self {
            parts: attempt.parts.iter().map(Part::kept).collect(),
            replacements: self.replacements + u32::from(has_news),
        }
    }
}

/// A segment of a cut. Its plan is empty if it was uploaded for an earlier cut.
#[derive(Debug)]
struct Segment {
    plan: SegmentPlan,
    uploaded: RefCell<Option<Uploaded>>,
}

impl Segment {
    fn is_uploaded(&self) -> bool {
        self.uploaded.borrow().is_some()
    }
}

impl<W: World> Syncer<W> {
    /// Takes the cut and plans its segments, reusing the uploads in `kept`. Returns `None` if there is nothing to
    /// publish.
    pub(super) async fn begin(&self, kept: &Kept) -> Result<Option<Attempt<W>>, SyncError> {
        let nonce = journal::nonce(
            &self.context.world,
            self.journal().map(Journal::nonce_level).unwrap_or_default(),
        );
        let leaving = self.export().role() == Role::Leaving;
        if leaving {
            self.reach().await?;
        }
        // Read all members' requests at one instant, before anything is sent to the store.
        let sizes: Vec<Option<u64>> = self.members.iter().map(Member::new_size).collect();
        let is_asked = leaving
            || sizes.iter().any(Option::is_some)
            || self.members.iter().any(Member::is_asked_to_publish);
        let extents_max = self.extents_max(kept, leaving);
        // Other exports cut while this one waits for the disk, so an estimate stands in until the size is known.
        let estimate = self
            .context
            .cuts
            .reserve(self.unpublished_writes().min(extents_max));
        let Some(cuts) = self.cut(nonce, extents_max, is_asked).await? else {
            return Ok(None);
        };
        drop(estimate);
        let extents = cuts
            .iter()
            .flat_map(|it| &it.cut)
            .map(|cut| cut.extents.len());
        let extents = self.context.cuts.reserve(extents.sum());
        if leaving {
            // Record the detach in the log before the store, so that no restart resumes this epoch afterwards.
            for member in &self.members {
                member.local.detached().await?;
            }
        }
        let seqs: Vec<Seq> = cuts.iter().map(|cut| cut.seq).collect();
        let mut parts = Vec::with_capacity(cuts.len());
        for (number, (member, cut)) in self.members.iter().zip(cuts).enumerate() {
            let size_bytes = sizes.get(number).copied().flatten();
            let kept = kept.parts.get(number);
            parts.push(member.part(cut, kept, size_bytes).await?);
        }
        let snapshots = self.snapshots_due(&seqs);
        for (part, snapshots) in parts.iter_mut().zip(snapshots) {
            part.snapshots = snapshots;
        }
        let state = match leaving {
            true => VolumeState::Detached,
            false => VolumeState::Open,
        };
        Ok(Some(Attempt {
            nonce,
            state,
            parts,
            is_sent: Cell::new(false),
            defers_writes: false,
            _extents: extents,
        }))
    }

    /// Begins an update that has all requests except those that need the unpublished writes. It works in a full store.
    pub(super) async fn begin_without_writes(&self) -> Result<Attempt<W>, SyncError> {
        let level = self.journal().map(Journal::nonce_level).unwrap_or_default();
        let nonce = journal::nonce(&self.context.world, level);
        let (intent, locals) = (self.intent(nonce), self.locals());
        let seqs = self
            .context
            .cache
            .intend_without_writes(&locals, &intent)
            .await?;
        let mut parts = Vec::with_capacity(seqs.len());
        for (member, seq) in self.members.iter().zip(seqs.iter().copied()) {
            parts.push(member.part(CutPart { seq, cut: None }, None, None).await?);
        }
        for (part, snapshots) in parts.iter_mut().zip(self.snapshots_due(&seqs)) {
            part.snapshots = snapshots;
        }
        Ok(Attempt {
            nonce,
            state: VolumeState::Open,
            parts,
            is_sent: Cell::new(false),
            defers_writes: true,
            _extents: self.context.cuts.reserve(0),
        })
    }

    fn intent(&self, nonce: Id) -> NewIntent {
        let root = self.export().root().expect("the store was reached before");
        NewIntent {
            nonce,
            // All members share one root.
            replaces: root.etag,
            unsent: self.unsent.replace(Some(nonce)),
        }
    }

    fn extents_max(&self, kept: &Kept, leaving: bool) -> usize {
        // A detach must include all writes. Only those that a vanished client had in flight can remain by then.
        if leaving || self.journal().is_some_and(Journal::has_inherited_session) {
            return usize::MAX;
        }
        let full = self.context.config.sync.cut_extents_max;
        // A smaller cut would slow a drain, and would make a retry discard the uploads of the cut that it replaces.
        let needs_full = kept.uploaded_count() > 0 || self.members.iter().any(Member::is_awaited);
        // It also adds publishes, and so lag (promise 3), unless the export is already behind and waits for its uploads.
        let has_backlog = self.members.iter().any(Member::is_late) && !self.uploads_quickly.get();
        match has_backlog && !needs_full {
            true => self.context.cuts.limit(full),
            false => full,
        }
    }

    fn unpublished_writes(&self) -> usize {
        let writes = self
            .states()
            .into_iter()
            .map(|it| it.last.0.saturating_sub(it.published.0));
        usize::try_from(writes.sum::<u64>()).expect("each has a record in memory")
    }

    /// Takes the cut and makes it durable with its intent, before contacting the store (rules 5, 11). Returns `None` if
    /// no writes can be published and no publish was requested.
    async fn cut(
        &self,
        nonce: Id,
        extents_max: usize,
        is_asked: bool,
    ) -> Result<Option<Vec<CutPart<W>>>, SyncError> {
        let intent = self.intent(nonce);
        let (cache, locals) = (&self.context.cache, self.locals());
        let cuts = cache.cut_together(&locals, &intent, extents_max).await?;
        if cuts.is_some() || !is_asked {
            return Ok(cuts);
        }
        let seqs = cache.intend_together(&locals, &intent).await?;
        let mut cuts = Vec::with_capacity(seqs.len());
        for (member, seq) in self.members.iter().zip(seqs) {
            if seq > member.state().published {
                // A write arrived since the attempt to cut, so start over. This intent is never sent.
                return Err(SyncError::Overtaken);
            }
            cuts.push(CutPart { seq, cut: None });
        }
        Ok(Some(cuts))
    }

    /// Each member's snapshot changes to publish with these cuts.
    fn snapshots_due(&self, seqs: &[Seq]) -> Vec<Vec<SnapshotChange>> {
        let members = self.members.iter().zip(seqs);
        let due = members.map(|(member, seq)| {
            let until = member.snapshots_until(*seq);
            member.export.orders.snapshots_at(until)
        });
        of_all(due.collect())
    }

    /// Checks that the store responds. Once the log records a detach, a restart cannot serve the volume during an
    /// outage, so a detach must not begin while the store is down. The root's contents are left for the CAS to check.
    async fn reach(&self) -> Result<(), SyncError> {
        let bucket = self.context.lazy_bucket.bucket().await?;
        bucket.root(self.export().name()).await?;
        Ok(())
    }

    /// Uploads the remaining segments concurrently, and stops at the first failure. A root must never reference a
    /// missing segment.
    pub(super) async fn upload(&self, attempt: &Attempt<W>) -> Result<(), SyncError> {
        // Drop the cuts on failure. A cut pins log space, so one volume that cannot upload would eventually block all
        // writers.
        let mut cuts = Vec::with_capacity(self.members.len());
        for (member, part) in self.members.iter().zip(&attempt.parts) {
            let cut = part.cut.take();
            cuts.push(match cut {
                _ if part.is_uploaded() => None,
                Some(cut) => Some(cut),
                None => Some(member.local.cut_again(part.seq).await?),
            });
        }
        Box::pin(self.seal_small_cuts(attempt, &cuts)).await?;
        // A new object ends the inline part of the tail. After a failure here, the publish tries again.
        let large = self
            .members
            .iter()
            .zip(&attempt.parts)
            .filter(|(_, part)| !part.is_uploaded());
        let spills = large
            .map(async |(member, _)| drop(Box::pin(member.volume().spill_all()).await))
            .collect();
        Box::pin(futures_util::future::join3(
            self.upload_all(attempt, &cuts),
            join_all(spills),
            self.stage_maps(attempt),
        ))
        .await
        .0?;
        if attempt.state == VolumeState::Detached && !self.export().pause.is_set() {
            self.lay_out(attempt).await;
        }
        Ok(())
    }

    /// Saves a drain the round trip between its segments and its root. Other syncs prefer to carry the newest map edits.
    async fn stage_maps(&self, attempt: &Attempt<W>) {
        let is_draining = |it: &Member<W>| it.export.orders.drain_to() > it.state().published;
        if attempt.state == VolumeState::Open
            && !attempt.is_sent.get()
            && self.members.iter().any(is_draining)
        {
            let parts = self.members.iter().zip(&attempt.parts);
            let staged = parts
                .map(async |(member, part)| Box::pin(member.volume().stage_map(part.seq)).await);
            join_all(staged.collect()).await;
        }
    }

    /// If the root cannot keep such a cut, it still shares a PUT with the inline segment before it.
    async fn seal_small_cuts(
        &self,
        attempt: &Attempt<W>,
        cuts: &[Option<Cut<W>>],
    ) -> Result<(), SyncError> {
        for ((member, part), cut) in self.members.iter().zip(&attempt.parts).zip(cuts) {
            let stays_inline = self.may_inline()
                && attempt.state == VolumeState::Open
                && part.snapshots.is_empty();
            if let ([segment], Some(cut)) = (&part.segments[..], cut)
                && !segment.is_uploaded()
                && segment.plan.is_within(self.inline_bytes_max())
                && (stays_inline || member.volume().has_inline())
            {
                let sealed = member.seal_inline(cut, &segment.plan).await?;
                segment.uploaded.replace(Some(sealed));
            }
        }
        Ok(())
    }

    /// Stores the boot objects and hints for a detach. They are optional, so a failure is not retried.
    async fn lay_out(&self, attempt: &Attempt<W>) {
        let members = self.members.iter().zip(&attempt.parts);
        let undecided = members.filter(|(_, part)| part.boot.get().is_none());
        let laid = undecided.map(async |(member, part)| {
            let boot = Box::pin(boot::lay_out(&member.context, &member.export));
            let (boot, ()) =
                futures_util::join!(boot, hot::hand_over(&member.context, &member.export));
            part.boot.get_or_init(|| boot);
        });
        join_all(laid.collect()).await;
    }

    /// An export or group queues for one upload permit at a time, which the fair queue relies on.
    async fn upload_all(
        &self,
        attempt: &Attempt<W>,
        cuts: &[Option<Cut<W>>],
    ) -> Result<(), SyncError> {
        let failure = RefCell::new(None);
        let mut segments = attempt.parts.iter().flat_map(|it| &it.segments);
        let _watched = segments
            .any(|it| it.plan.is_large())
            .then(|| Vec::from_iter(self.members.iter().map(Member::watch_urgency)));
        let parts = self.members.iter().zip(&attempt.parts).zip(cuts);
        let open = parts.flat_map(|((member, part), cut)| {
            let open = part.segments.iter().filter(|it| !it.is_uploaded());
            let cut = cut.as_ref();
            open.filter_map(move |segment| Some((member, cut?, segment)))
        });
        let turns = stream::iter(open)
            .take_while(|_| std::future::ready(failure.borrow().is_none()))
            .then(async |(member, cut, segment)| {
                // Take the permit before reading, to bound the memory of all syncs. Few segments are packed at a time,
                // so most of those that wait for a slow store are already compressed.
                let turn = self.upload_permit(segment.plan.data_bytes()).await;
                let packing = match segment.plan.is_large() {
                    true => self.context.packing.acquire().await.ok(),
                    false => None,
                };
                ((member, cut, segment), turn, packing)
            });
        let uploads = turns.map(async |((member, cut, segment), turn, packing)| {
            // Another upload may have failed while this one was queued.
            if failure.borrow().is_some() {
                return;
            }
            match member.upload_one(cut, &segment.plan, turn, packing).await {
                Ok(uploaded) => *segment.uploaded.borrow_mut() = Some(uploaded),
                Err(error) => *failure.borrow_mut() = Some(error),
            }
        });
        let uploads_max = self.context.config.sync.uploads_max.max(1) * self.members.len();
        uploads
            .buffer_unordered(uploads_max)
            .for_each(|()| std::future::ready(()))
            .await;
        failure.into_inner().map_or(Ok(()), Err)
    }

    /// Waits for the upload budget, and moves ahead in its queue as soon as a client waits for this sync.
    async fn upload_permit(&self, bytes: u64) -> UploadPermit<'_> {
        let awaited = async {
            while !self.members.iter().any(Member::is_awaited) {
                any(self
                    .members
                    .iter()
                    .map(|it| it.export.orders.wake.notified())
                    .collect())
                .await;
            }
        };
        let uploads = &self.context.uploads;
        match race(awaited, uploads.acquire(bytes, Priority::Background)).await {
            First::Left(()) => uploads.acquire(bytes, Priority::Awaited).await,
            First::Right(permit) => permit,
        }
    }

    /// Publishes the attempt for all members.
    pub(super) async fn publish(&self, attempt: &Attempt<W>) -> Result<(), SyncError> {
        self.context.world.sleep_until(self.turn.get()).await;
        let together = self.together()?;
        together
            .volumes()
            .iter()
            .for_each(|it| it.allow_inline(self.may_inline()));
        // Restart the interval both before and after, because even a failed or ambiguous attempt may have written the
        // root at any time in between.
        self.take_turn();
        attempt.is_sent.set(true);
        for (member, part) in self.members.iter().zip(&attempt.parts) {
            member.export.orders.growing(part.size_bytes.unwrap_or(0));
        }
        self.unsent.set(None);
        if let Some(journal) = self.journal() {
            let cuts = self
                .members
                .iter()
                .zip(&attempt.parts)
                .map(|(member, part)| (member.local.id(), part.seq));
            journal.before_publish(attempt.nonce, &cuts.collect::<Vec<_>>());
        }
        let published = Box::pin(together.publish(&self.changes(attempt))).await;
        self.take_turn();
        if let Err(VolumeError::Overtaken { .. }) = published {
            // The newer root has just been installed in all members, with no await since.
            for member in &self.members {
                let root = member.volume().root();
                member.local.published(root.cut, root.nonce);
                member.follow_size(root.size_bytes);
            }
            return Err(SyncError::Overtaken);
        }
        let published = published?;
        // No await until the cuts are marked clean, so that a reader always finds a page in the log or in the installed
        // map.
        let roots = together.install(published);
        for ((member, part), root) in self.members.iter().zip(&attempt.parts).zip(&roots) {
            member.published(part, root);
        }
        join_all(self.members.iter().map(Member::drop_boot).collect()).await;
        Ok(())
    }

    /// Starts the minimum interval until the next write of the root.
    fn take_turn(&self) {
        self.turn
            .set(self.context.world.now() + self.publish_interval());
    }

    fn changes(&self, attempt: &Attempt<W>) -> Vec<Publish> {
        let states = self.members.iter().map(Member::state);
        let intents = states.flat_map(|state| state.intents);
        let mut ours: Vec<Id> = Vec::new();
        // Collect from all members, because a crash may have left an intent in only some of them.
        for intent in intents {
            if intent.nonce != attempt.nonce && !ours.contains(&intent.nonce) {
                ours.push(intent.nonce);
            }
        }
        ours.push(attempt.nonce);
        let parts = attempt.parts.iter();
        parts.map(|part| change(attempt, part, &ours)).collect()
    }
}

impl<W: World> Member<W> {
    /// Builds this member's part of an attempt, except for its snapshots.
    async fn part(
        &self,
        cut: CutPart<W>,
        kept: Option<&KeptPart>,
        size_bytes: Option<u64>,
    ) -> Result<Part<W>, SyncError> {
        let CutPart { seq, mut cut } = cut;
        let segments = match &mut cut {
            Some(cut) => self.segments(cut, kept).await?,
            None => Vec::new(),
        };
        let forks = self.forks_due(seq);
        Ok(Part {
            seq,
            cut: RefCell::new(cut),
            segments,
            // Defer a resize, because a fork must get the size that its parent had.
            size_bytes: size_bytes.filter(|_| forks.begun.is_empty()),
            limits: self.export.orders.limits(),
            generation: self.export.orders.generation(),
            snapshots: Vec::new(),
            data_key: self.export.orders.data_key(),
            forks,
            drained_boot: self.export.orders.boot(),
            boot: OnceCell::new(),
        })
    }

    /// The reused segments, followed by those that remain to be uploaded. Frees the cut's extent list, which the plan
    /// replaces.
    async fn segments(
        &self,
        cut: &mut Cut<W>,
        kept: Option<&KeptPart>,
    ) -> Result<Vec<Segment>, SyncError> {
        let is_retry = kept.is_some();
        // A size-limited cut may end before the cut that it replaces, whose uploads then cannot be reused.
        let kept = kept.filter(|kept| kept.seq <= cut.seq && !kept.uploaded.is_empty());
        let extents = std::mem::take(&mut cut.extents);
        let extents = match kept {
            None => extents,
            Some(kept) => {
                // Upload only the pages that were rewritten or not yet uploaded. The earlier cut's uploads cover the
                // rest.
                let mut wanted = self.local.rewritten(kept.seq, cut.seq).await?;
                #[cfg(feature = "planted")]
                if self.context.config.keeps_rewritten {
                    wanted.clear();
                }
                wanted.extend_from_slice(&kept.lacking);
                within(&extents, wanted)
            }
        };
        let blocks = self.context.config.sync.blocks_per_batch;
        let mut planned = plan(&extents, &SegmentLimits::from_blocks_per_batch(blocks));
        // Separate segments upload in parallel, and a failure repeats only one of them.
        if self.context.sync_options.get().joins_segments && !is_retry && !self.is_awaited() {
            join_few(&mut planned);
        }
        let uploaded = kept.into_iter().flat_map(|kept| &kept.uploaded);
        let there = uploaded.map(|uploaded| Segment {
            plan: SegmentPlan::default(),
            uploaded: RefCell::new(Some(uploaded.clone())),
        });
        let rest = planned.into_iter().map(|plan| Segment {
            plan,
            uploaded: RefCell::default(),
        });
        Ok(there.chain(rest).collect())
    }

    /// Updates the log and the requests after a publish. Must follow the map's installation with no await in between.
    fn published(&self, part: &Part<W>, root: &RootView) {
        let orders = &self.export.orders;
        self.forks_published(&self.volume(), &part.forks);
        self.local.published(root.cut, root.nonce);
        self.follow_size(root.size_bytes);
        self.export.set_limits(root.limits);
        if let Some(limits) = part.limits {
            orders.limited(limits);
        }
        orders.placed(root.generation);
        orders.boot_named(part.drained_boot);
        orders.snapshots_done(&part.snapshots);
        if let Some(key) = &part.data_key {
            orders.renewed(key);
        }
        orders.carried();
        if part.forks != ForksDue::default() {
            self.context.lineage.news.notify_waiters();
        }
        self.export.count(|io| io.syncs += 1);
    }
}

fn change<W: World>(attempt: &Attempt<W>, part: &Part<W>, ours: &[Id]) -> Publish {
    assert!(part.is_uploaded(), "everything was uploaded before");
    Publish {
        nonce: attempt.nonce,
        ours: ours.to_vec(),
        cut: part.seq,
        segments: part.uploaded().collect(),
        size_bytes: part.size_bytes,
        state: Some(attempt.state),
        snapshots: {
            let asked = part.snapshots.iter().cloned();
            asked.chain(part.forks.changes()).collect()
        },
        data_key: part.data_key.clone(),
        limits: part.limits,
        generation: part.generation,
        boot: part.boot.get().copied().flatten().or(part.drained_boot),
    }
}

/// Keeps a group snapshot only if it is due in all members, so that one publish captures a single point in time. It is
/// deferred while any member's cut lacks a write that was acknowledged before the request.
fn of_all(mut due: Vec<Vec<SnapshotChange>>) -> Vec<Vec<SnapshotChange>> {
    let is_of_one = |change: &SnapshotChange| match change {
        SnapshotChange::Take { name, id } => {
            is_of_fork(name) || *id == SnapshotChange::member_id(*id)
        }
        SnapshotChange::Drop { .. } => true,
    };
    let all = due.clone();
    for changes in &mut due {
        changes.retain(|it| is_of_one(it) || all.iter().all(|other| other.contains(it)));
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_goes_with_the_cut_of_all_members_that_have_it_due() {
        let take = |id: u8| SnapshotChange::Take {
            id: Id([id; 16]),
            name: format!("snapshot-{id}"),
        };
        let gone = |id: u8| SnapshotChange::Drop { id: Id([id; 16]) };
        assert_eq!(of_all(vec![vec![take(1)]]), [[take(1)]], "alone");
        let due = vec![vec![take(1), gone(7), take(2)], vec![take(2)]];
        assert_eq!(of_all(due), [vec![gone(7), take(2)], vec![take(2)]]);
        let due = of_all(vec![vec![take(1)], vec![]]);
        assert!(due.iter().all(Vec::is_empty), "{due:?}");
    }
}
