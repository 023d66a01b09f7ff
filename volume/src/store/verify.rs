//! Reads all data of a volume from the store, and reports the ranges that fail their checks.

use std::collections::BTreeMap;

use blockcache::{Id, PAGE_BYTES, PageRange};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use world::World;

use crate::map::lookup::{READS_MAX, WINDOW_PAGES, first_part};
use crate::{FrameRef, Source, Volume, VolumeError, in_place, together};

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

impl<W: World> Volume<W> {
    /// Checks the map and every frame that it refers to. Hold a read pin meanwhile. An outage is an error, not damage.
    /// `progress` gets the offset reached.
    pub async fn verify(&self, progress: &dyn Fn(u64)) -> Result<VerifyReport, VolumeError> {
        let mut report = VerifyReport {
            size_bytes: self.root().size_bytes,
            ..VerifyReport::default()
        };
        let mut rest = PageRange::new(0, report.size_bytes.div_ceil(PAGE_BYTES));
        while let Some(start) = self.first_mapped(rest) {
            let window = PageRange::new(
                start,
                (start + 1).next_multiple_of(WINDOW_PAGES).min(rest.end.0),
            );
            match Box::pin(self.lookup(window)).await {
                Ok(sources) => Box::pin(self.verify_window(sources, &mut report)).await?,
                Err(error) if error.is_unreadable() => report.add(window, &error),
                Err(error) => return Err(error),
            }
            rest.start = window.end;
            progress(window.end.byte());
        }
        Ok(report)
    }

    pub(super) fn first_mapped(&self, pages: PageRange) -> Option<u64> {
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

    async fn verify_window(
        &self,
        sources: Vec<(PageRange, Source)>,
        report: &mut VerifyReport,
    ) -> Result<(), VolumeError> {
        let data: Vec<(PageRange, FrameRef)> = sources
            .into_iter()
            .filter_map(|(pages, source)| match source {
                Source::Frame { frame, .. } => Some((pages, frame)),
                Source::Zero => None,
            })
            .collect();
        let damaged = Box::pin(self.read_frames(&data, |_, _| ())).await?;
        for (pages, frame) in data {
            match damaged.get(&(frame.segment, frame.number)) {
                Some(error) => report.add(pages, error),
                None => report.verified_bytes += pages.bytes(),
            }
        }
        Ok(())
    }

    /// Passes each intact frame to `intact`, and returns the errors of the others.
    pub(super) async fn read_frames(
        &self,
        data: &[(PageRange, FrameRef)],
        intact: impl Fn(&FrameRef, bytes::Bytes),
    ) -> Result<BTreeMap<(Id, u32), VolumeError>, VolumeError> {
        let frames = in_place(data.iter().map(|it| it.1.clone()).collect());
        let mut rest = &frames[..];
        let spans =
            std::iter::from_fn(|| rest.first().and_then(|_| rest.split_off(..together(rest))));
        stream::iter(spans)
            .map(|span| Box::pin(self.damaged_frames(span, &intact)))
            .buffered(READS_MAX)
            .try_concat()
            .await
    }

    async fn damaged_frames(
        &self,
        frames: &[FrameRef],
        intact: &impl Fn(&FrameRef, bytes::Bytes),
    ) -> Result<BTreeMap<(Id, u32), VolumeError>, VolumeError> {
        let results = match self.span(frames).await {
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
