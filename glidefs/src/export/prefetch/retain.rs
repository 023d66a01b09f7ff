//! Keeps a volume's published data usable in the cache after this node stops owning the volume.
//!
//! The log indexes written pages by address. They are all dropped once another node opens the volume (rule 11), because
//! the log cannot tell which of them that node changed. So after a detach or a fence, a background task copies them
//! into the fill cache under the keys of the frames that hold them in the store. Frames are immutable: a later reader
//! uses a copy only if the volume's current map still names that frame. Forks and snapshots share the copies.
//!
//! The copy is best effort. It stops when the volume is opened again or a writer waits for space, and uses at most half
//! of the evictable cache.

use std::rc::Rc;
use std::time::Duration;

use blockcache::{CacheVolume, FillKey, Known, LocalVolume, PageNo, PageRange};
use bytes::Bytes;
use glidefs_volume::{Extent, Volume};
use world::World;

use super::warm_up::half_of_room;
use crate::export::Export;
use crate::export::context::ShardContext;
use crate::export::read::frames::index;

/// A delete or an immediate reopen happens within this time, and makes the copy unnecessary.
const START_DELAY: Duration = Duration::from_millis(100);
/// How long one batch waits for a free chunk.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Starts the copy for an export that has just been detached or fenced.
pub(crate) fn start<W: World>(context: &Rc<ShardContext<W>>, export: &Export<W>) {
    let (Some(local), Some(state), Some(volume)) = (
        export.local(),
        export.local_state(),
        export.frames().volume(),
    ) else {
        return;
    };
    // The map must describe exactly the writes that the log counts as published.
    if local.cached_bytes() == 0 || volume.root().cut != state.published {
        return;
    }
    let retention = Retention {
        context: Rc::clone(context),
        local: local.clone(),
        state,
        volume: volume.frozen(),
    };
    context
        .residency
        .pending_copies
        .borrow_mut()
        .insert(retention.state.id);
    context.world.spawn(async move {
        retention.context.world.sleep(START_DELAY).await;
        let _permit = retention.context.retaining.acquire().await;
        let is_complete = Box::pin(retention.run()).await.is_some();
        let pending = &retention.context.residency.pending_copies;
        pending.borrow_mut().remove(&retention.state.id);
        tracing::info!(export = %retention.state.name, is_complete, "copied published data into the fill cache");
    });
}

struct Retention<W: World> {
    context: Rc<ShardContext<W>>,
    local: CacheVolume<W>,
    /// The volume's state in the log when ownership ended.
    state: LocalVolume,
    /// The volume at the cut `state.published`.
    volume: Volume<W>,
}

impl<W: World> Retention<W> {
    /// Returns `None` if the copy stopped early.
    async fn run(&self) -> Option<()> {
        self.local.indexed().await;
        self.check_unchanged()?;
        let unpublished = match self.state.last > self.state.published {
            true => self
                .local
                .rewritten(self.state.published, self.state.last)
                .await
                .ok()?,
            false => Vec::new(),
        };
        let mut budget = half_of_room(&self.context.cache);
        let mut next = PageNo(0);
        while let Some(region) = self.local.next_cached_region(next) {
            next = region.end;
            self.context.world.yield_to_clients(false).await;
            let mut frames = Vec::new();
            for extent in self.extents_in(region).await? {
                let after = unpublished.partition_point(|it| it.end <= extent.pages.start);
                if unpublished
                    .get(after)
                    .is_none_or(|it| it.start >= extent.pages.end)
                {
                    frames.extend(self.read(&extent).await);
                }
            }
            // After the reads: had the volume been reopened, they could have returned newer data.
            self.check_unchanged()?;
            budget = budget.checked_sub(frames.iter().map(|(_, data)| data.len() as u64).sum())?;
            self.context
                .cache
                .fill_together(&frames, SPACE_WAIT_MAX)
                .await;
        }
        // Reopening the volume drops its pages, which also ends the loop.
        self.check_unchanged()
    }

    fn check_unchanged(&self) -> Option<()> {
        let now = self.local.state()?;
        let position = |it: &LocalVolume| (it.epoch, it.nonce, it.published, it.last);
        let is_unchanged =
            position(&now) == position(&self.state) && !now.attached && now.damage.is_none();
        let must_yield = self.context.closing.get() || self.context.cache.has_waiting_writers();
        (is_unchanged && !must_yield).then_some(())
    }

    /// The extents that overlap a region, each at its full length: the fill cache serves a read from a single entry.
    async fn extents_in(&self, region: PageRange) -> Option<Vec<Extent>> {
        let margin = glidefs_volume::FRAME_PAGES_MAX;
        let around = PageRange::new(region.start.0.saturating_sub(margin), region.end.0 + margin);
        let mut extents = self.volume.data_extents(&[around]).await.ok()?;
        extents.retain(|it| it.pages.overlap(region).is_some());
        Some(extents)
    }

    /// Reads an extent from the log, unless the fill cache has it or part of it was evicted.
    async fn read(&self, extent: &Extent) -> Option<(FillKey, Bytes)> {
        let (frame, pages) = (extent.fill_key()?, extent.in_frame());
        let is_logged = self
            .local
            .known(extent.pages)
            .iter()
            .all(|(_, it)| *it == Known::Data);
        if !is_logged || self.context.cache.keeps_part(frame, &pages) {
            return None;
        }
        let is_whole = pages.len() == usize::from(extent.spot?.frame_pages);
        let key = if is_whole { frame } else { frame.part(&pages)? };
        let mut data = vec![0; index(extent.pages.bytes())];
        let missing = self.local.read(extent.pages, &mut data).await.ok()?;
        missing.is_empty().then(|| (key, data.into()))
    }
}
