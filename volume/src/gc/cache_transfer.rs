//! What the fill cache had of a segment that is repacked, it has of the new one.
//!
//! Frames are kept by (object, frame), so a repack would make cold whatever it moves: a guest that woke here and overwrites
//! its disk at random would fetch all that it reads again and again. The bytes are at hand while they are moved.

use std::time::Duration;

use blockcache::{Cache, PageRange};
use world::World;

use crate::format::extent::Extent;
use crate::{FrameContent, PlainFrame, Uploaded, Volume};

/// How long the frames of one segment wait for room in the fill cache.
const ROOM_WAIT_MAX: Duration = Duration::from_millis(200);
/// One in so many reads of frames counts as a read of their nodes on the SSD.
const RENEW_ONE_IN: u64 = 61;

impl<W: World> Volume<W> {
    /// Where its frames are kept. The first call counts.
    pub fn keep_frames_in(&self, cache: &Cache<W>) {
        self.inner.cache.get_or_init(|| cache.clone());
    }

    /// A client reads these pages of a frame. From here on what is written of the map is kept on the SSD too: of a volume that is only
    /// written, or all in the log, that would be for nobody.
    pub fn note_read(&self, pages: PageRange) {
        self.inner.frame_reads.update(|count| count + 1);
        if self.inner.frame_reads.get() % RENEW_ONE_IN == 1
            && let Some(cache) = self.inner.cache.get()
        {
            let runs = &self.inner.state.borrow().map.runs;
            self.inner.bucket.nodes().renew(cache, runs, pages);
        }
    }

    /// Those of the new frames that have pages which are kept as `old` names them. Both are in order of address.
    ///
    /// Not pages of other volumes: what the forks of an image share would be kept once more for each that is flattened.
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

    /// Puts frames of a segment into the fill cache. Best effort.
    pub(crate) async fn keep(&self, warm: Vec<PlainFrame>, segment: &Uploaded) {
        let Some(cache) = self.inner.cache.get() else {
            return;
        };
        let frames = warm.into_iter().filter_map(|frame| {
            let FrameContent::Data(bytes) = frame.content else {
                return None;
            };
            let extents = &segment.extents;
            let found = extents.binary_search_by_key(&frame.pages.start.0, Extent::start);
            Some((extents[found.ok()?].fill_key()?, bytes))
        });
        let (frames, mut patience) = (frames.collect::<Vec<_>>(), ROOM_WAIT_MAX);
        // Who writes needs the room more.
        let gives_up = || cache.has_waiting_writers();
        cache.fill_within(&frames, &mut patience, gives_up).await;
    }
}
