//! Keeps cached data warm when its segment is repacked.
//!
//! The fill cache is keyed by (object, frame), so repacked data would otherwise go cold, and a guest doing random
//! overwrites would refetch its working set repeatedly. The repack already has the data in memory.

use std::time::Duration;

use blockcache::{Cache, FillKey, PageRange};
use bytes::Bytes;
use world::World;

use crate::format::extent::Extent;
use crate::{FrameContent, PlainFrame, Uploaded, Volume};

/// How long the frames of one segment wait for room in the fill cache.
const ROOM_WAIT_MAX: Duration = Duration::from_millis(200);
const HOT_WAIT_MAX: Duration = Duration::from_secs(1);
/// One in this many frame reads also marks its map nodes on the SSD as recently used.
const RENEW_ONE_IN: u64 = 61;

impl<W: World> Volume<W> {
    /// Sets the cache for this volume's frames. Later calls have no effect.
    pub fn keep_frames_in(&self, cache: &Cache<W>) {
        self.inner.cache.get_or_init(|| cache.clone());
    }

    /// Records a client read from a frame. After the first, newly written map nodes are also cached on the SSD. A
    /// volume that is write-only or entirely in the log would never use them.
    pub fn note_read(&self, pages: PageRange) {
        self.inner.frame_reads.update(|count| count + 1);
        if self.inner.frame_reads.get() % RENEW_ONE_IN == 1
            && let Some(cache) = self.inner.cache.get()
        {
            let runs = &self.inner.state.borrow().map.runs;
            self.inner.bucket.nodes().renew(cache, runs, pages);
        }
    }

    /// The new frames that overlap a cached extent in `old`. Both inputs are in address order.
    ///
    /// Ignores other volumes' extents, or each flattened fork would cache its own copy of the shared image.
    pub(crate) fn warm_among(&self, frames: &[PlainFrame], old: &[Extent]) -> Vec<PlainFrame> {
        let Some(cache) = self.inner.cache.get() else {
            return Vec::new();
        };
        let own = self.inner.state.borrow().volumes.own();
        let is_kept = |extent: &Extent| {
            let is_own = extent.spot.is_some_and(|spot| spot.segment.volume == own);
            let key = extent.fill_key().filter(|_| is_own);
            key.is_some_and(|key| cache.keeps_part(key, &extent.in_frame()))
        };
        let is_warm = |pages: PageRange| {
            let from = old.partition_point(|extent| extent.pages.end <= pages.start);
            let mut met = old[from..]
                .iter()
                .take_while(|it| it.pages.start < pages.end);
            met.any(is_kept)
        };
        let warm = frames.iter().filter(|frame| is_warm(frame.pages));
        warm.cloned().collect()
    }

    /// Caches the frames that were uploaded as `segment`, and marks them as hot. Best effort.
    pub async fn keep_hot(&self, frames: Vec<PlainFrame>, segment: &Uploaded) {
        let Some(cache) = self.inner.cache.get() else {
            return;
        };
        // Waiting writers are no reason to give up, because they usually wait for this very publish.
        let (frames, mut patience) = (keyed(frames, segment), HOT_WAIT_MAX);
        cache.fill_within(&frames, &mut patience, || false).await;
        let cache = cache.for_volume(self.inner.state.borrow().volumes.own());
        for extent in segment.extents.iter() {
            if let Some(key) = extent.fill_key() {
                cache.mark_hot(key, &extent.in_frame());
            }
        }
    }

    /// Puts frames of a segment into the fill cache. Best effort.
    pub(crate) async fn keep(&self, warm: Vec<PlainFrame>, segment: &Uploaded) {
        let Some(cache) = self.inner.cache.get() else {
            return;
        };
        let (frames, mut patience) = (keyed(warm, segment), ROOM_WAIT_MAX);
        // Client writes have priority for cache space.
        let gives_up = || cache.has_waiting_writers();
        cache.fill_within(&frames, &mut patience, gives_up).await;
    }
}

fn keyed(frames: Vec<PlainFrame>, segment: &Uploaded) -> Vec<(FillKey, Bytes)> {
    let frames = frames.into_iter().filter_map(|frame| {
        let FrameContent::Data(bytes) = frame.content else {
            return None;
        };
        let extents = &segment.extents;
        let found = extents.binary_search_by_key(&frame.pages.start.0, Extent::start);
        Some((extents[found.ok()?].fill_key()?, bytes))
    });
    frames.collect()
}
