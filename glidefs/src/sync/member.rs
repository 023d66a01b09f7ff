//! One volume of a sync task: its pending requests, segment uploads and maintenance.
//!
//! [`super::Syncer`] and [`super::attempt`] decide when and what to publish.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{CacheVolume, Cut, LocalVolume, PAGE_BYTES, Seq};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use glidefs_volume::{FrameContent, PlainFrame, Uploaded, Volume};
use world::buf::is_zero;
use world::race::race;
use world::sync::{SemaphorePermit, oneshot};
use world::{Instant, World};

use super::SyncError;
use super::plan::{FRAME_PAGES_MAX, FrameKind, FramePlan, SegmentPlan};
use crate::export::apply_patches;
use crate::export::context::ShardContext;
use crate::export::context::upload_limiter::UploadPermit;
use crate::export::read::frames::{index, place};
use crate::export::{Export, Role};

/// Frame groups of one segment that are read concurrently.
const READS_MAX: usize = 8;

/// How long a detach waits for the deletion of the boot object that it replaced.
const DROP_WAIT_MAX: Duration = Duration::from_secs(1);

/// An export, and its volume in the log.
#[derive(Debug)]
pub(super) struct Member<W: World> {
    pub(super) context: Rc<ShardContext<W>>,
    pub(super) export: Rc<Export<W>>,
    pub(super) local: CacheVolume<W>,
}

impl<W: World> Member<W> {
    pub(super) fn state(&self) -> LocalVolume {
        let state = self.local.state();
        state.expect("a volume is dropped from the log only after its export has ended")
    }

    /// Panics if the store has not been reached yet.
    pub(super) fn volume(&self) -> Volume<W> {
        let volume = self.export.frames().volume();
        volume.expect("the store was reached before")
    }

    pub(super) fn is_writable(&self) -> bool {
        self.export.role() == Role::ReadWrite
    }

    /// Whether a request is waiting for a publish, even without new writes.
    pub(super) fn is_ordered(&self, state: &LocalVolume) -> bool {
        let orders = &self.export.orders;
        orders.drain_to() > state.published
            || self.export.must_spill()
            || orders.has_snapshots()
            || orders.has_settings()
            || orders.is_carrying()
            || self.forks_wait(state)
            || self.must_grow()
    }

    /// Whether a drain, snapshot, fork, migration or detach waits for the unpublished writes.
    pub(super) fn is_awaited(&self) -> bool {
        let (orders, state) = (&self.export.orders, self.state());
        orders.drain_to() > state.published
            || self.export.must_spill()
            || orders.has_snapshots()
            || orders.has_settings()
            || orders.is_leaving()
            || orders.skips_delay(self.context.world.now())
            || self.forks_wait(&state)
    }

    /// Whether the sync must stop yielding to clients, because a request waits for it or it is overdue. Otherwise a
    /// neighbour that keeps the shard busy could make a fast writer's sync lag, however fast the store is (promise 3).
    fn is_urgent(&self) -> bool {
        // The remaining half of a delay lets the sync finish before it is late.
        self.local.dirty_age() >= self.context.config.sync.delay * 3 / 2
            || !self.is_writable()
            || self.is_ordered(&self.state())
    }

    /// Until the result is dropped, this member can end the shard's wait for idle CPU time.
    pub(super) fn watch_urgency(&self) -> Rc<dyn Fn() -> bool> {
        let member = Self {
            context: Rc::clone(&self.context),
            export: Rc::clone(&self.export),
            local: self.local.clone(),
        };
        self.context
            .urgency
            .watch(move || member.is_urgent() || member.is_awaited() || member.local.pressed())
    }

    /// Whether the oldest unpublished write has waited longer than busy clients may delay it.
    pub(super) fn is_late(&self) -> bool {
        self.state().dirty_age >= 2 * self.context.config.sync.delay
    }

    fn must_grow(&self) -> bool {
        // Use the same test as the publish, or a request that causes no change would trigger syncs forever.
        match self.export.root() {
            Some(_) => self.new_size().is_some(),
            None => self.export.orders.grow_to().is_some(),
        }
    }

    /// Adopts the root's size, which comes from this publish or from a delayed one sent before a restart.
    pub(super) fn follow_size(&self, size_bytes: u64) {
        if size_bytes > self.export.size_bytes() {
            self.export.set_size(size_bytes);
            self.local.resized(size_bytes);
        }
        self.export.orders.grown(size_bytes);
        self.export.orders.grows_no_more();
    }

    /// When this member may detach, or `None` while it is in use.
    pub(super) fn leave_at(&self, is_ordered: bool) -> Option<Instant> {
        if is_ordered && self.export.pause.is_complete() {
            return Some(Instant::default());
        }
        let since = self.export.clients.none_since()?;
        if is_ordered || self.export.clients.is_handed_over() {
            return Some(since);
        }
        // The grace period does not expire during a shutdown, which requests the detach itself.
        let end = (since + self.context.config.grace).max(self.context.clients_come_until);
        (!self.context.closing.get() && !self.export.warm.is_running()).then_some(end)
    }

    /// Waits for a request, or for a write if the volume is clean, or for cache pressure if it is dirty.
    pub(super) async fn news(&self, is_dirty: bool) {
        let written = async {
            if is_dirty {
                self.local.wait_pressed().await;
            } else {
                self.local.wait_dirty().await;
            }
        };
        race(self.export.orders.wake.notified(), written).await;
    }

    /// Whether a publish is needed even without new writes.
    pub(super) fn is_asked_to_publish(&self) -> bool {
        let orders = &self.export.orders;
        // Nothing after a fork's cut can be published until that cut is.
        let state = self.state();
        let has_cuts = state.forks.iter().any(|fork| !fork.is_carried);
        let has_forks = has_cuts || self.forks_wait(&state);
        orders.has_snapshots()
            || orders.has_settings()
            || orders.is_carrying()
            || has_forks
            || self.export.must_spill()
    }

    /// The size for the next root, if the volume is to grow.
    pub(super) fn new_size(&self) -> Option<u64> {
        let size_bytes = self.export.root().map(|root| root.size_bytes);
        let wanted = self.export.orders.grow_to();
        wanted.filter(|wanted| size_bytes.is_some_and(|size| *wanted > size))
    }

    /// Snapshots requested up to the returned seq are published with the cut.
    pub(super) fn snapshots_until(&self, cut: Seq) -> Seq {
        #[cfg(feature = "planted")]
        if self.context.config.snapshots_of_any_cut {
            return Seq(u64::MAX);
        }
        cut
    }

    /// Records the end of the epoch, so that a restart during an outage does not resume it.
    pub(super) async fn give_up_epoch(&self) {
        if let Err(error) = self.local.detached().await {
            tracing::error!(export = %self.export.name(), %error, "failed to record the end of the epoch in the log (docs/runbooks/fsync-failed.md)");
        }
    }

    /// Discards uploads that no publish will reference.
    pub(super) async fn give_back(&self, uploaded: &[Uploaded]) {
        if let Some(volume) = self.export.frames().volume() {
            Box::pin(volume.give_back_uploads(uploaded)).await;
        }
    }

    /// After a detach, deletes the objects of unfinished maintenance and those that the detach left unreferenced.
    pub(super) fn discard(&self) {
        let Some(volume) = self.export.frames().volume() else {
            return;
        };
        let export = Rc::clone(&self.export);
        self.context.world.spawn(async move {
            let discarded = async {
                Box::pin(volume.discard_fresh()).await?;
                // Sweep an earlier owner's orphans, because the maintenance pass that does so may not have run yet.
                Box::pin(volume.sweep_leavings()).await
            };
            if let Err(error) = discarded.await {
                tracing::info!(export = %export.name(), %error, "failed to delete unreferenced objects; `glidefs gc run` removes them");
            }
            if let Err(error) = Box::pin(volume.unpin()).await {
                tracing::info!(export = %export.name(), %error, "failed to delete an unused pin on an ancestor volume; the next garbage collection or purge of that volume removes it");
            }
        });
    }

    /// After a fence, deletes the uploads that no root references. This is safe because no publish from this node can
    /// succeed any more.
    pub(super) fn discard_uploads(&self) {
        let Some(volume) = self.export.frames().volume() else {
            return;
        };
        volume.resign();
        let export = Rc::clone(&self.export);
        self.context.world.spawn(async move {
            if let Err(error) = Box::pin(volume.discard_fresh()).await {
                tracing::info!(export = %export.name(), %error, "failed to delete unreferenced objects; `glidefs gc run` removes them");
            }
        });
    }

    /// Deletes the boot object that the last publish replaced. A failure only wastes storage.
    pub(super) async fn drop_boot(&self) {
        let volume = self.volume();
        let Some(left) = volume.take_left_boot() else {
            return;
        };
        let (done, deleted) = oneshot::channel::<()>();
        let export = Rc::clone(&self.export);
        self.context.world.spawn(async move {
            let _done = done;
            if let Err(error) = volume.delete_boot(&left).await {
                tracing::info!(export = %export.name(), %error, "failed to delete the previous boot object; `glidefs gc run` removes it");
            }
        });
        // Wait only after a detach, when the server may exit. Otherwise do not delay the next sync.
        if !self.is_writable() {
            race(deleted, self.context.world.sleep(DROP_WAIT_MAX)).await;
        }
    }

    pub(super) async fn upload_one(
        &self,
        cut: &Cut<W>,
        plan: &SegmentPlan,
        turn: UploadPermit<'_>,
        packing: Option<SemaphorePermit<'_>>,
    ) -> Result<Uploaded, SyncError> {
        let volume = self.volume();
        let loan = volume.loan();
        let (frames, bytes) = self.read(cut, plan).await?;
        let kept = self.export.hot.is_whole().then(|| frames.clone());
        let sealed = Box::pin(volume.seal_when_idle(frames, loan, || {
            packing.is_none() || self.context.urgency.is_raised()
        }))
        .await;
        drop(packing);
        let asked = self.context.world.now();
        let uploaded = Box::pin(volume.put(sealed)).await;
        let took = self.context.world.now().since(asked);
        turn.finish(&uploaded, took);
        let uploaded = uploaded?;
        self.count_upload(&uploaded, bytes);
        if let Some(frames) = kept {
            Box::pin(volume.keep_hot(frames, &uploaded)).await;
        }
        Ok(uploaded)
    }

    /// Seals a small segment that its publish carries in the root.
    pub(super) async fn seal_inline(
        &self,
        cut: &Cut<W>,
        plan: &SegmentPlan,
    ) -> Result<Uploaded, SyncError> {
        let (frames, bytes) = self.read(cut, plan).await?;
        let sealed = Box::pin(self.volume().seal_inline(frames)).await;
        self.count_upload(&sealed, bytes);
        Ok(sealed)
    }

    fn count_upload(&self, uploaded: &Uploaded, packed_bytes: u64) {
        self.export.count(|io| {
            io.uploaded_segments += 1;
            io.uploaded_bytes += uploaded.bytes();
            io.packed_bytes += packed_bytes;
        });
    }

    /// Reads a segment's frames, and returns them with their total size. Reads are concurrent, so that waits for the
    /// store or the SSD overlap.
    async fn read(
        &self,
        cut: &Cut<W>,
        plan: &SegmentPlan,
    ) -> Result<(Vec<PlainFrame>, u64), SyncError> {
        let is_urgent = self.is_urgent();
        let groups = stream::iter(groups(&plan.frames)).then(async |group| {
            // Reads from the page cache never wait, so yield to let clients run.
            self.context.world.yield_to_clients(is_urgent).await;
            group
        });
        let reads = groups.map(|group| self.read_group(cut, group));
        let mut reads = pin!(reads.buffered(READS_MAX));
        let mut frames = Vec::with_capacity(plan.frames.len());
        let mut bytes = 0;
        while let Some((group, group_bytes)) = reads.try_next().await? {
            bytes += group_bytes;
            frames.extend(group);
        }
        Ok((frames, bytes))
    }

    /// Reads several frames into one buffer, which is cheaper for small frames.
    async fn read_group(
        &self,
        cut: &Cut<W>,
        group: &[FramePlan],
    ) -> Result<(Vec<PlainFrame>, u64), SyncError> {
        let len = index(group.iter().map(FramePlan::data_bytes).sum());
        let mut buffer = vec![0; len];
        let mut spots = Vec::with_capacity(group.len());
        let mut from = 0;
        for frame in group {
            let to = from + index(frame.data_bytes());
            let into = &mut buffer[from..to];
            if from < to {
                self.fill(cut, frame, into).await?;
            }
            spots.push((frame.pages, (!is_zero(into)).then_some(from..to)));
            from = to;
        }
        let buffer = Bytes::from(buffer);
        let mut bytes = 0;
        let frames = spots.into_iter().map(|(pages, spot)| {
            let content = match spot {
                None => FrameContent::Zero,
                Some(spot) => {
                    bytes += pages.bytes();
                    FrameContent::Data(buffer.slice(spot))
                }
            };
            PlainFrame { pages, content }
        });
        Ok((frames.collect(), bytes))
    }

    /// Reads one frame: the cut's data, overlaid on the previously published map.
    async fn fill(&self, cut: &Cut<W>, frame: &FramePlan, out: &mut [u8]) -> Result<(), SyncError> {
        let missing = cut.read(frame.pages, out).await?;
        if missing.is_empty() {
            return Ok(());
        }
        assert_eq!(
            frame.kind,
            FrameKind::Completed,
            "a cut holds its whole pages {}",
            frame.pages
        );
        let mut wanted = Vec::new();
        for page in missing.iter().map(|it| it.pages) {
            let into = &mut out[place(frame.pages, page)];
            if !Box::pin(cut.read_completed(page, into)).await {
                wanted.push(page);
            }
        }
        let frames = self.export.frames();
        frames.read(&wanted, frame.pages, out).await?;
        apply_patches(&missing, frame.pages, out);
        Ok(())
    }
}

/// Groups consecutive frames, up to the maximum frame size per group.
fn groups(frames: &[FramePlan]) -> impl Iterator<Item = &[FramePlan]> {
    let mut rest = frames;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take_while(|frame| {
            bytes += frame.data_bytes();
            bytes <= FRAME_PAGES_MAX * PAGE_BYTES
        });
        let (group, behind) = rest.split_at(fitting.count());
        rest = behind;
        (!group.is_empty()).then_some(group)
    })
}

#[cfg(test)]
mod tests {
    use blockcache::PageRange;

    use super::*;

    fn frame(start: u64, pages: u64, kind: FrameKind) -> FramePlan {
        FramePlan {
            pages: PageRange::new(start, start + pages),
            kind,
        }
    }

    #[test]
    fn groups_hold_every_frame_once_and_no_more_than_a_large_one() {
        let mut frames = vec![frame(0, 32, FrameKind::Whole)];
        frames.extend((0..70).map(|n| frame(100 + n * 2, 1, FrameKind::Completed)));
        frames.push(frame(1000, 1 << 20, FrameKind::Zero));
        frames.push(frame(1 << 21, 31, FrameKind::Whole));
        let grouped: Vec<&[FramePlan]> = groups(&frames).collect();
        assert_eq!(grouped.concat(), frames);
        let counts: Vec<usize> = grouped.iter().map(|group| group.len()).collect();
        assert_eq!(counts, [1, 32, 32, 7, 1]);
        assert_eq!(groups(&[]).count(), 0);
    }
}
