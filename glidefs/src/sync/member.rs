//! One volume of those that are published together: what is asked of it, and its segments on their way to the store.
//!
//! Absent: when and what to publish ([`super::Syncer`], [`super::attempt`]).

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

use super::plan::{FRAME_PAGES_MAX, FrameKind, FramePlan, SegmentLimits, SegmentPlan};
use super::{SyncError, count};
use crate::export::apply_patches;
use crate::export::context::ShardContext;
use crate::export::context::upload_limiter::UploadPermit;
use crate::export::read::frames::{index, place};
use crate::export::{Export, Role};

/// Groups of frames of one segment that are read at a time.
const READS_MAX: usize = 8;

/// So long a detach waits until what it replaced is deleted.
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

    /// Only where the store was reached.
    pub(super) fn volume(&self) -> Volume<W> {
        let volume = self.export.frames().volume();
        volume.expect("the store was reached before")
    }

    pub(super) fn is_writable(&self) -> bool {
        self.export.role() == Role::ReadWrite
    }

    /// Somebody waits for a publish, also if nothing was written.
    pub(super) fn is_ordered(&self, state: &LocalVolume) -> bool {
        let orders = &self.export.orders;
        orders.drain_to() > state.published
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
            || orders.has_snapshots()
            || orders.is_leaving()
            || orders.skips_delay(self.context.world.now())
            || self.forks_wait(&state)
    }

    /// Whether the sync may leave the shard to its clients no longer: somebody waits for it, or the next one is due. Else a
    /// neighbour who keeps the shard busy would let the store fall behind a quick writer, however much it can take (promise 3).
    fn is_urgent(&self) -> bool {
        self.is_late() || !self.is_writable() || self.is_ordered(&self.state())
    }

    /// Whether the oldest unpublished write has waited longer than busy clients may delay it.
    pub(super) fn is_late(&self) -> bool {
        self.state().dirty_age >= 2 * self.context.config.sync.delay
    }

    fn must_grow(&self) -> bool {
        // By the same measure as the change that will come of it: an order of which none comes would be given for ever.
        match self.export.root() {
            Some(_) => self.new_size().is_some(),
            None => self.export.orders.grow_to().is_some(),
        }
    }

    /// The root says this size: by a publish of now, or by one of before a restart that landed late.
    pub(super) fn follow_size(&self, size_bytes: u64) {
        if size_bytes > self.export.size_bytes() {
            self.export.set_size(size_bytes);
            self.local.resized(size_bytes);
        }
        self.export.orders.grown(size_bytes);
        self.export.orders.grows_no_more();
    }

    /// When it may be given up, as far as it is concerned; none while somebody is here.
    pub(super) fn leave_at(&self, is_ordered: bool) -> Option<Instant> {
        let since = self.export.clients.none_since()?;
        if is_ordered || self.export.clients.is_handed_over() {
            return Some(since);
        }
        // The grace time is not to end in the middle of a shutdown, which gives the order itself.
        let end = (since + self.context.config.grace).max(self.context.clients_come_until);
        (!self.context.closing.get() && !self.export.warm.is_running()).then_some(end)
    }

    /// Waits until somebody gives an order; or writes, while all is published; or presses, while it is not.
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

    /// Also if nothing was written.
    pub(super) fn is_asked_to_publish(&self) -> bool {
        let orders = &self.export.orders;
        // Behind the cut of a fork nothing is published before that is.
        let state = self.state();
        let has_cuts = state.forks.iter().any(|fork| !fork.is_carried);
        let has_forks = has_cuts || self.forks_wait(&state);
        orders.has_snapshots() || orders.has_settings() || orders.is_carrying() || has_forks
    }

    /// The size that the next root gets, if that is another.
    pub(super) fn new_size(&self) -> Option<u64> {
        let size_bytes = self.export.root().map(|root| root.size_bytes);
        let wanted = self.export.orders.grow_to();
        wanted.filter(|wanted| size_bytes.is_some_and(|size| *wanted > size))
    }

    /// Snapshots that were asked for up to this write go with the cut.
    pub(super) fn snapshots_until(&self, cut: Seq) -> Seq {
        #[cfg(feature = "planted")]
        if self.context.config.snapshots_of_any_cut {
            return Seq(u64::MAX);
        }
        cut
    }

    /// So that no restart during an outage resumes an epoch that is known to be over.
    pub(super) async fn give_up_epoch(&self) {
        if let Err(error) = self.local.detached().await {
            tracing::error!(export = %self.export.name(), %error, "failed to record the end of the epoch in the log (docs/runbooks/fsync-failed.md)");
        }
    }

    /// Of uploads that no publish will name any more.
    pub(super) async fn give_back(&self, uploaded: &[Uploaded]) {
        if let Some(volume) = self.export.frames().volume() {
            Box::pin(volume.give_back_uploads(uploaded)).await;
        }
    }

    /// Keeps the map short and gives space back, beside the next syncs, which carry the result.
    pub(super) fn tidy(&self) {
        let Some(volume) = self.export.frames().volume() else {
            return;
        };
        if self.export.is_to_be_tidied.replace(true) {
            return;
        }
        let (export, context) = (Rc::clone(&self.export), Rc::clone(&self.context));
        self.context.world.spawn(async move {
            let sync = &context.config.sync;
            let turn = context.tidying.acquire().await.expect("never closed");
            export.is_to_be_tidied.set(false);
            // Whoever has the volume now would find what we move as garbage, if at all.
            if export.role() != Role::ReadWrite {
                return;
            }
            let tidied = Box::pin(volume.tidy(&sync.tidy)).await;
            drop(turn);
            match tidied {
                Ok(tidied) => {
                    export.causes.settle("map");
                    count(&export, &tidied);
                    // What was moved is in the store twice until a publish says so. With as many overwrites as it gets
                    // behind a pass for each sync, waste would grow until the passes free as much as is overwritten.
                    if !tidied.repacked.goes_on {
                        if !tidied.uncovers && tidied.repacked.victims == 0 {
                            return;
                        }
                        // A busy volume has another sync by then. One that was trimmed, or overwritten, and falls quiet
                        // would keep what is dead since in the store.
                        export.world().sleep(2 * sync.delay).await;
                        if !volume.has_edits() {
                            return;
                        }
                    }
                    if export.role() == Role::ReadWrite {
                        export.orders.carry();
                    }
                }
                Err(error) if export.causes.raise("map", export.world().now()) => {
                    tracing::warn!(export = %export.name(), %error, "background maintenance of the stored volume failed; retrying after the next sync");
                }
                Err(_told) => {}
            }
        });
    }

    /// Work on the map that was under way is lost with the detach; what it wrote is not left behind, nor is what the
    /// detach itself has let go of.
    pub(super) fn discard(&self) {
        let Some(volume) = self.export.frames().volume() else {
            return;
        };
        let export = Rc::clone(&self.export);
        self.context.world.spawn(async move {
            let discarded = async {
                Box::pin(volume.discard_fresh()).await?;
                // Of an owner before this one; its turn among those that are tidied may not have come.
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

    /// What was uploaded, and is in no root, goes: nobody looks for it any more. Another node has the volume, and nothing that
    /// was sent from here can land.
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

    /// The boot object that the last publish did not name any more. What is not deleted now costs money and nothing else.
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
        // The server may end behind a detach. The next sync of one that goes on is not held up.
        if !self.is_writable() {
            race(deleted, self.context.world.sleep(DROP_WAIT_MAX)).await;
        }
    }

    pub(super) async fn upload_one(
        &self,
        cut: &Cut<W>,
        plan: &SegmentPlan,
        turn: UploadPermit<'_>,
        packing: SemaphorePermit<'_>,
    ) -> Result<Uploaded, SyncError> {
        let volume = self.volume();
        let loan = volume.loan();
        let (frames, bytes) = self.read(cut, plan).await?;
        let sealed = Box::pin(volume.seal(frames, loan)).await;
        drop(packing);
        let asked = self.context.world.now();
        let uploaded = Box::pin(volume.put(sealed)).await;
        let took = self.context.world.now().since(asked);
        let uploaded = match uploaded {
            Ok(uploaded) => uploaded,
            Err(error) => {
                turn.failed(took);
                return Err(error.into());
            }
        };
        // A small one is answered sooner, which says nothing about a queue.
        let blocks = self.context.config.sync.blocks_per_batch;
        let full = SegmentLimits::from_blocks_per_batch(blocks).pages_max * PAGE_BYTES;
        if bytes >= full / 2 {
            turn.answered(took);
        }
        self.export.count(|io| {
            io.uploaded_segments += 1;
            io.uploaded_bytes += uploaded.bytes();
            io.packed_bytes += bytes;
        });
        Ok(uploaded)
    }

    /// The frames of a segment, and how many bytes they have. Some at a time: pages that have to come
    /// from the store, or the SSD, are waited for together.
    async fn read(
        &self,
        cut: &Cut<W>,
        plan: &SegmentPlan,
    ) -> Result<(Vec<PlainFrame>, u64), SyncError> {
        let is_urgent = self.is_urgent();
        let groups = stream::iter(groups(&plan.frames)).then(async |group| {
            // What the page cache holds is read without waiting: clients are served in between.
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

    /// Frames that lie in one buffer: small ones cost less so.
    async fn read_group(
        &self,
        cut: &Cut<W>,
        group: &[FramePlan],
    ) -> Result<(Vec<PlainFrame>, u64), SyncError> {
        let len = index(group.iter().map(data_bytes).sum());
        let mut buffer = vec![0; len];
        let mut spots = Vec::with_capacity(group.len());
        let mut from = 0;
        for frame in group {
            let to = from + index(data_bytes(frame));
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

    /// The bytes of one frame: the cut's, over those of the map that was published before it.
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

/// Frames that follow each other, up to the size of the largest single one.
fn groups(frames: &[FramePlan]) -> impl Iterator<Item = &[FramePlan]> {
    let mut rest = frames;
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = rest.iter().take_while(|frame| {
            bytes += data_bytes(frame);
            bytes <= FRAME_PAGES_MAX * PAGE_BYTES
        });
        let (group, behind) = rest.split_at(fitting.count());
        rest = behind;
        (!group.is_empty()).then_some(group)
    })
}

/// Of a frame in the segment before compression; zeros have none.
fn data_bytes(frame: &FramePlan) -> u64 {
    match frame.kind {
        FrameKind::Zero => 0,
        FrameKind::Whole | FrameKind::Completed => frame.pages.bytes(),
    }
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
