//! Reads all data of a volume from the store, and reports the ranges that fail their checks.
//!
//! Each segment is read once, whole. Only the frames of one that fails are read again, one by one.

pub(super) mod live_frames;

use std::collections::BTreeMap;

use blockcache::{Id, PageRange};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use world::World;

use super::repair::readable;
use crate::map::lookup::{READS_MAX, WINDOW_PAGES, complete, first_part};
use crate::{Extent, FrameRef, PlainFrame, Volume, VolumeError, in_place, together};

/// Segments that are read at a time.
pub(super) const SEGMENTS_MAX: usize = 8;
/// Further damage is only counted.
const RANGES_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct VerifyReport {
    pub size_bytes: u64,
    /// Intact data, without holes.
    pub verified_bytes: u64,
    pub damaged_bytes: u64,
    pub damaged: Vec<DamagedRange>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DamagedRange {
    pub offset: u64,
    pub length: u64,
    pub error: String,
}

impl VerifyReport {
    /// For a volume that cannot be opened.
    pub fn unreadable(size_bytes: u64, error: &VolumeError) -> Self {
        let mut report = Self {
            size_bytes,
            ..Self::default()
        };
        report.add(PageRange::touched_by(0, size_bytes), error);
        report
    }

    pub(super) fn add_frames(
        &mut self,
        data: &[(PageRange, FrameRef)],
        damaged: &BTreeMap<(Id, u32), VolumeError>,
    ) {
        for (pages, frame) in data {
            match damaged.get(&(frame.segment, frame.number)) {
                Some(error) => self.add(*pages, error),
                None => self.verified_bytes += pages.bytes(),
            }
        }
    }

    pub(super) fn add(&mut self, pages: PageRange, error: &VolumeError) {
        let range = DamagedRange {
            offset: pages.start.byte(),
            length: pages.bytes(),
            error: error.to_string(),
        };
        self.damaged_bytes += range.length;
        if let Some(last) = self
            .damaged
            .last_mut()
            .filter(|it| it.offset + it.length == range.offset && it.error == range.error)
        {
            last.length += range.length;
        } else if self.damaged.len() < RANGES_MAX {
            self.damaged.push(range);
        }
    }
}

/// The segments that could not be read whole, with the cause.
pub(super) type Suspects = BTreeMap<Id, VolumeError>;

impl<W: World> Volume<W> {
    /// Checks the map and every frame that it refers to. Hold a read pin meanwhile. An outage is an error, not damage.
    /// `progress` gets a position between zero and the volume's size.
    pub async fn verify(&self, progress: &dyn Fn(u64)) -> Result<VerifyReport, VolumeError> {
        let mut report = VerifyReport {
            size_bytes: self.root().size_bytes,
            ..VerifyReport::default()
        };
        let scanned = readable(Box::pin(self.live_frames()).await)?;
        let (has_lost_map, mut live) = (scanned.is_err(), scanned.unwrap_or_default());
        for window in self.windows().take_while(|_| has_lost_map) {
            match Box::pin(self.extents_in(window)).await {
                Ok(extents) => extents.iter().for_each(|it| live.add(it)),
                Err(error) if error.is_unreadable() => report.add(window, &error),
                Err(error) => return Err(error),
            }
        }
        let (reader, count) = (self.reader(&self.inner.state.borrow()), live.0.len() as u64);
        let reads = stream::iter(&live.0).map(async |(name, segment)| {
            let frames = Box::pin(segment.read(&reader, *name)).await;
            let bytes = |it: Vec<PlainFrame>| it.iter().map(|it| it.pages.bytes()).sum::<u64>();
            (name.id, frames.map(bytes))
        });
        let (mut reads, mut suspects) = (reads.buffer_unordered(SEGMENTS_MAX), Suspects::new());
        let mut done = 0;
        while let Some((id, read)) = reads.next().await {
            report.verified_bytes += intact(id, read, &mut suspects)?.unwrap_or(0);
            done += 1;
            progress(report.size_bytes / count * done);
        }
        for window in self.windows().take_while(|_| !suspects.is_empty()) {
            match Box::pin(self.extents_in(window)).await {
                Ok(extents) => {
                    let data = self.in_suspects(&extents, &suspects);
                    let damaged = Box::pin(self.read_frames(&data, &suspects, |_, _| ())).await?;
                    report.add_frames(&data, &damaged);
                }
                Err(error) if error.is_unreadable() => {}
                Err(error) => return Err(error),
            }
        }
        report.damaged.sort_by_key(|it| it.offset);
        Ok(report)
    }

    async fn extents_in(&self, window: PageRange) -> Result<Vec<Extent>, VolumeError> {
        let (reader, runs, known) = {
            let now = self.inner.state.borrow();
            let known = now.tail.within(window).collect();
            (self.reader(&now), now.map.runs.clone(), known)
        };
        complete(&reader, &runs, &[window], known).await
    }

    /// The windows that may hold data.
    pub(super) fn windows(&self) -> impl Iterator<Item = PageRange> {
        let mut rest = PageRange::touched_by(0, self.root().size_bytes);
        std::iter::from_fn(move || {
            let start = self.first_mapped(rest)?;
            let end = (start + 1).next_multiple_of(WINDOW_PAGES).min(rest.end.0);
            rest = PageRange::new(end, rest.end.0);
            Some(PageRange::new(start, end))
        })
    }

    fn first_mapped(&self, pages: PageRange) -> Option<u64> {
        let now = self.inner.state.borrow();
        let in_tail = now
            .tail
            .within(pages)
            .find(|it| it.spot.is_some())
            .map(|it| it.start());
        in_tail
            .into_iter()
            .chain(first_part(&now.map.runs, pages.start.0))
            .min()
            .filter(|it| *it < pages.end.0)
    }

    pub(super) fn in_suspects(
        &self,
        extents: &[Extent],
        suspects: &Suspects,
    ) -> Vec<(PageRange, FrameRef)> {
        let is_suspect = |it: &&Extent| {
            it.spot
                .is_some_and(|it| suspects.contains_key(&it.segment.id))
        };
        let extents = extents.iter().filter(is_suspect);
        extents
            .filter_map(|it| Some((it.pages, self.frame_of(it)?)))
            .collect()
    }

    /// Passes each intact frame to `intact`, and returns the errors of the others.
    pub(super) async fn read_frames(
        &self,
        data: &[(PageRange, FrameRef)],
        suspects: &Suspects,
        intact: impl Fn(&FrameRef, bytes::Bytes),
    ) -> Result<BTreeMap<(Id, u32), VolumeError>, VolumeError> {
        let frames = in_place(data.iter().map(|it| it.1.clone()).collect());
        let mut rest = &frames[..];
        let spans =
            std::iter::from_fn(|| rest.first().and_then(|_| rest.split_off(..together(rest))));
        stream::iter(spans)
            .map(|span| Box::pin(self.damaged_frames(span, suspects, &intact)))
            .buffered(READS_MAX)
            .try_concat()
            .await
    }

    async fn damaged_frames(
        &self,
        frames: &[FrameRef],
        suspects: &Suspects,
        intact: &impl Fn(&FrameRef, bytes::Bytes),
    ) -> Result<BTreeMap<(Id, u32), VolumeError>, VolumeError> {
        let span = match suspects.get(&frames[0].segment) {
            Some(error) if error.is_missing() => Err(error.clone()),
            _ => self.span(frames).await,
        };
        let results = match span {
            Ok(span) => self.opened(frames, &span, frames).await,
            // A truncated object has lost only its last frames.
            Err(VolumeError::Damaged { .. }) => {
                stream::iter(frames)
                    .then(|it| Box::pin(self.fetch(it)))
                    .collect()
                    .await
            }
            Err(error) => vec![Err(error); frames.len()],
        };
        let failed = frames.iter().zip(results).filter_map(|(frame, result)| {
            Some((
                (frame.segment, frame.number),
                result.map(|plain| intact(frame, plain)).err()?,
            ))
        });
        failed
            .map(|it| {
                if it.1.is_unreadable() {
                    Ok(it)
                } else {
                    Err(it.1)
                }
            })
            .collect()
    }
}

/// Returns the result of reading a segment whole, or notes the segment as a suspect.
pub(super) fn intact<T>(
    id: Id,
    read: Result<T, VolumeError>,
    suspects: &mut Suspects,
) -> Result<Option<T>, VolumeError> {
    Ok(readable(read)?
        .map_err(|error| suspects.insert(id, error))
        .ok())
}
