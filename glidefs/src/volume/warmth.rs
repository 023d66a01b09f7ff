//! What the fill cache had of a segment that is repacked, it has of the new one.
//!
//! Frames are kept by (object, frame), so a repack would make cold whatever it moves: a guest that woke here and overwrites
//! its disk at random would fetch all that it reads again and again. The bytes are at hand while they are moved.

use std::time::Duration;

use blockcache::{Cache, PageRange};
use world::World;

use super::extent::Extent;
use super::{FrameContent, PlainFrame, Uploaded, Volume};

/// How often and how long the frames of one segment wait for room in the fill cache, which is one flush of the disk away.
const WAITS_MAX: u32 = 100;
const ROOM_PAUSE: Duration = Duration::from_millis(2);

impl<W: World> Volume<W> {
    /// Where its frames are kept. The first call counts.
    pub(crate) fn keep_frames_in(&self, cache: &Cache<W>) {
        self.inner.cache.get_or_init(|| cache.clone());
    }

    /// Those of the new frames that have pages which are kept as `old` names them. Both are in order of address.
    ///
    /// Not pages of other volumes: what the forks of an image share would be kept once more for each that is flattened.
    pub(super) fn warm_among(&self, frames: &[PlainFrame], old: &[Extent]) -> Vec<PlainFrame> {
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

    /// Puts frames of a segment into the fill cache. Best effort.
    pub(super) async fn keep(&self, warm: Vec<PlainFrame>, segment: &Uploaded) {
        let (Some(cache), world) = (self.inner.cache.get(), self.inner.bucket.world()) else {
            return;
        };
        let mut waits = 0;
        for frame in warm {
            let found = segment
                .extents
                .binary_search_by_key(&frame.pages.start.0, Extent::start);
            let key = found.ok().and_then(|at| segment.extents[at].fill_key());
            let (Some(key), FrameContent::Data(bytes)) = (key, &frame.content) else {
                continue;
            };
            // A frame goes into the page cache without waiting: all in a row would keep clients out for milliseconds.
            world.yield_now().await;
            cache.fill(key, bytes).await;
            while !cache.keeps(key) {
                // Who writes needs the room more.
                if waits == WAITS_MAX || cache.has_waiting_writers() {
                    return;
                }
                waits += 1;
                world.sleep(ROOM_PAUSE).await;
                cache.fill(key, bytes).await;
            }
        }
    }
}
