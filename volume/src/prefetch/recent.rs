//! Lists a volume's frames for prefetching, newest first: tail segments, then map runs, each in address order. Shadowed
//! data is skipped.
//!
//! Shadowing is checked by map lookups, which also load the leaves that later reads will need. The caller decides how
//! much to fetch and where to cache it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use blockcache::{Id, PageRange};
use bytes::Bytes;
use world::World;

use crate::format::container::Kind;
use crate::map::leaf::LeafRow;
use crate::map::lookup::WINDOW_PAGES;
use crate::map::runs::Run;
use crate::store::reader::{FramePart, Reader};
use crate::{Extent, FrameRef, Source, Volume, VolumeError, source, target};

/// Maximum stored bytes per request.
const READ_BYTES_MAX: u64 = 2 << 20;
/// Gaps between frames up to this size are read through, which is cheaper than another request.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// Decoded bytes per compute job: four large frames. Handing a single page to a thread costs more than decoding it.
const OPENING_BYTES_MAX: u64 = 512 << 10;

/// A cursor over a volume's frames, newest first.
#[derive(Debug)]
pub struct Recent<W: World> {
    volume: Volume<W>,
    /// Remaining tail segments, newest last.
    segments: Vec<Id>,
    /// Remaining runs, newest last.
    runs: Vec<Rc<Run>>,
    /// Index of the next part in the current run.
    part: usize,
    /// Remaining leaves of the current part, in reverse order.
    rows: Vec<LeafRow>,
    leaves: u64,
}

impl<W: World> Volume<W> {
    /// Returns a cursor over the current map. It may miss data if the volume is published during iteration.
    pub fn recent(&self) -> Recent<W> {
        let state = self.inner.state.borrow();
        Recent {
            volume: self.clone(),
            segments: state.tail.segments().map(|it| Id(it.id())).collect(),
            runs: state.map.runs.iter().rev().map(Rc::clone).collect(),
            part: 0,
            rows: Vec::new(),
            leaves: 0,
        }
    }

    /// The distinct frames that hold `pages`, sorted by segment and offset.
    pub async fn frames_of(&self, pages: PageRange) -> Result<Vec<FrameRef>, VolumeError> {
        let found = Box::pin(self.lookup(pages)).await?.into_iter();
        let found = found.filter_map(|(_, source)| match source {
            Source::Frame { frame, .. } => Some(frame),
            Source::Zero => None,
        });
        Ok(in_place(found.collect()))
    }

    /// Fetches frames grouped by [`together`] in one request.
    pub async fn span(&self, frames: &[FrameRef]) -> Result<Bytes, VolumeError> {
        let Some((first, end)) = ends(frames) else {
            return Ok(Bytes::new());
        };
        let reader = self.reader(&self.inner.state.borrow());
        let at = target(&reader, first);
        let end = u32::try_from(end).expect("an object is smaller than 4 GiB");
        reader
            .stored(Kind::Segment, at.object, at.offset..end)
            .await
    }

    /// Verifies and decodes `some` of the frames in `span`. Uses one compute job, so pass one batch from [`openings`].
    pub async fn opened(
        &self,
        frames: &[FrameRef],
        span: &Bytes,
        some: &[FrameRef],
    ) -> Vec<Result<Bytes, VolumeError>> {
        let reader = self.reader(&self.inner.state.borrow());
        let start = ends(frames).map_or(0, |(first, _)| first.bytes.start);
        let place = |at: u64| usize::try_from(at.checked_sub(start)?).ok();
        let parts = some.iter().map(|frame| {
            let range = place(frame.bytes.start).zip(place(frame.bytes.end));
            let range = range.filter(|(from, to)| from <= to && *to <= span.len());
            let (from, to) = range.expect("a frame lies in the bytes of its neighbours");
            let target = target(&reader, frame);
            Ok(FramePart {
                target,
                stored: span.slice(from..to),
                wanted: 0..target.frame.plain as usize,
            })
        });
        let opened = reader.open_parts(parts.collect()).await.into_iter();
        opened.map(|plain| plain.map(Bytes::from)).collect()
    }
}

impl<W: World> Recent<W> {
    /// Number of leaves visited.
    pub fn leaves(&self) -> u64 {
        self.leaves
    }

    /// Returns the next batch of distinct frames, sorted by segment and offset, or `None` at the end. A batch may be
    /// empty. After an error, the next call skips the unreadable node.
    pub async fn more(&mut self) -> Result<Option<Vec<FrameRef>>, VolumeError> {
        if let Some(segment) = self.segments.pop() {
            let state = self.volume.inner.state.borrow();
            let reader = self.volume.reader(&state);
            return frames(&reader, &state.tail.of_segment(segment)).map(Some);
        }
        match self.row().await? {
            Some(row) => {
                self.leaves += 1;
                self.of_leaf(row).await.map(Some)
            }
            None => Ok(None),
        }
    }

    /// The next leaf of the newest run that is left.
    async fn row(&mut self) -> Result<Option<LeafRow>, VolumeError> {
        loop {
            if let Some(row) = self.rows.pop() {
                return Ok(Some(row));
            }
            let Some(run) = self.runs.last().map(Rc::clone) else {
                return Ok(None);
            };
            let Some(part) = run.parts.get(self.part) else {
                self.runs.pop();
                self.part = 0;
                continue;
            };
            self.part += 1;
            let reader = self.volume.reader(&self.volume.inner.state.borrow());
            let nodes = reader.bucket.nodes();
            let directory = nodes.directory(&reader, part).await?;
            self.rows.extend(directory.leaves.iter().rev().copied());
        }
    }

    /// The leaf's frames that are not shadowed.
    async fn of_leaf(&self, row: LeafRow) -> Result<Vec<FrameRef>, VolumeError> {
        let reader = self.volume.reader(&self.volume.inner.state.borrow());
        let leaf = reader.bucket.nodes().leaf(&reader, &row).await?;
        let data = (0..leaf.len()).map(|at| leaf.extent(at));
        let data: Vec<Extent> = data.filter(|extent| extent.spot.is_some()).collect();
        let spots = data.iter().filter_map(|extent| extent.spot);
        let named: BTreeSet<(Id, u32)> = spots.map(|it| (it.segment.id, it.number)).collect();
        let mut seen = Vec::new();
        // Look up only ranges near data: a trim can span terabytes, which a lookup would scan window by window.
        for near in data.chunk_by(|a, b| b.start() - a.end() <= WINDOW_PAGES) {
            let pages = PageRange::new(near[0].start(), near[near.len() - 1].end());
            seen.extend(Box::pin(self.volume.lookup(pages)).await?);
        }
        let seen = seen.into_iter().filter_map(|(_, source)| match source {
            Source::Frame { frame, .. } => Some(frame),
            Source::Zero => None,
        });
        let own = seen.filter(|frame| named.contains(&(frame.segment, frame.number)));
        Ok(in_place(own.collect()))
    }
}

fn frames<W: World>(reader: &Reader<W>, extents: &[Extent]) -> Result<Vec<FrameRef>, VolumeError> {
    let mut frames = Vec::with_capacity(extents.len());
    for extent in extents {
        if let Source::Frame { frame, .. } = source(reader, extent)? {
            frames.push(frame);
        }
    }
    Ok(in_place(frames))
}

/// Deduplicates frames and sorts them by segment and offset.
pub fn in_place(mut frames: Vec<FrameRef>) -> Vec<FrameRef> {
    // Deduplicate by number: a corrupt map may list one frame at two offsets.
    frames.sort_unstable_by_key(|frame| (frame.segment, frame.number));
    frames.dedup_by_key(|frame| (frame.segment, frame.number));
    frames.sort_unstable_by_key(|frame| (frame.segment, frame.bytes.start));
    frames
}

/// Counts the leading frames that are close enough in one segment to share a request. `frames` must be sorted by
/// location. Returns at least 1 unless it is empty.
pub fn together(frames: &[FrameRef]) -> usize {
    let Some(first) = frames.first() else {
        return 0;
    };
    let mut end = first.bytes.end;
    let near = frames.iter().take_while(|frame| {
        let is_near = frame.segment == first.segment
            && frame.bytes.start.saturating_sub(end) <= GAP_BYTES_MAX
            && frame.bytes.end.saturating_sub(first.bytes.start) <= READ_BYTES_MAX;
        end = end.max(frame.bytes.end);
        is_near
    });
    near.count().max(1)
}

/// Splits frames into index ranges, one per decoding job.
pub fn openings(frames: &[FrameRef]) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (start, mut bytes) = (end, 0);
        while let Some(frame) = frames.get(end).filter(|_| bytes < OPENING_BYTES_MAX) {
            (end, bytes) = (end + 1, bytes + frame.pages.bytes());
        }
        (start < end).then_some(start..end)
    })
}

/// Size of the request that fetches these frames.
pub fn span_bytes(frames: &[FrameRef]) -> u64 {
    ends(frames).map_or(0, |(first, end)| end.saturating_sub(first.bytes.start))
}

/// The first frame of a span and the span's end offset.
fn ends(frames: &[FrameRef]) -> Option<(&FrameRef, u64)> {
    let end = frames.iter().map(|frame| frame.bytes.end).max()?;
    Some((frames.first()?, end))
}

#[cfg(test)]
mod tests {
    use blockcache::{Epoch, PageRange};

    use super::*;

    fn frame(segment: u8, start: u64, len: u64) -> FrameRef {
        FrameRef {
            segment: Id([segment; 16]),
            number: u32::try_from(start >> 10).expect("small"),
            pages: PageRange::new(0, 1),
            epoch: Epoch(1),
            bytes: start..start + len,
            volume: 0,
            codec: 0,
            hash: [0; 16],
        }
    }

    #[test]
    fn each_frame_is_opened_once_and_small_ones_many_at_a_time() {
        let pages: Vec<FrameRef> = (0..300).map(|n| frame(1, n << 12, 1 << 12)).collect();
        assert!(openings(&pages).eq([0..128, 128..256, 256..300]));
        assert_eq!(openings(&[]).count(), 0);
    }

    #[test]
    fn neighbours_of_one_segment_are_read_together_up_to_a_bound() {
        let near = [frame(1, 0, 1000), frame(1, 1000, 1000), frame(1, 40_000, 1)];
        assert_eq!(together(&near), 3);
        assert_eq!(
            ends(&near).map(|(first, end)| (first.bytes.start, end)),
            Some((0, 40_001))
        );
        let far = [frame(1, 0, 1000), frame(1, 1000 + GAP_BYTES_MAX + 1, 1)];
        assert_eq!(together(&far), 1);
        let other = [frame(1, 0, 1000), frame(2, 1000, 1000)];
        assert_eq!(together(&other), 1);
        let many: Vec<FrameRef> = (0..100).map(|n| frame(1, n << 17, 1 << 17)).collect();
        assert_eq!(together(&many), 16);
        assert_eq!(together(&[frame(1, 0, READ_BYTES_MAX + 1)]), 1);
        assert_eq!(together(&[]), 0);
    }

    #[test]
    fn a_frame_of_which_several_parts_are_left_is_there_once() {
        let found = vec![
            frame(2, 0, 10),
            frame(1, 2048, 10),
            frame(1, 0, 10),
            frame(2, 0, 10),
        ];
        let places = in_place(found);
        let places: Vec<(u8, u64)> = places
            .iter()
            .map(|it| (it.segment.0[0], it.bytes.start))
            .collect();
        assert_eq!(places, [(1, 0), (1, 2048), (2, 0)]);
    }
}
