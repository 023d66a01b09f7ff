//! Rewrites ranges whose data is spread over many segments, so that reading them takes few requests again.
//!
//! Data shared with an ancestor stays where it is. A run over the whole volume uploads each page at most once.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use world::World;

use super::repack::{PAGES_MAX, walk};
use crate::map::compact::MergeInput;
use crate::{Extent, Hold, MaintenanceConfig, Volume, VolumeError};

/// Fragmentation is judged in aligned ranges of 4 MiB, which is about one segment.
const RANGE_PAGES: u64 = 1024;

/// A range is rewritten if more segments than this hold its data.
const RANGE_SEGMENTS_MAX: usize = 16;

impl<W: World> Volume<W> {
    /// Rewrites up to 512 MiB of fragmented ranges, starting at page `from`. The next publish commits that. Returns the
    /// bytes uploaded, and the page at which to continue if ranges remain.
    pub async fn defragment(
        &self,
        from: u64,
        config: &MaintenanceConfig,
    ) -> Result<(u64, Option<u64>), VolumeError> {
        let _pass = self.inner.tidying.acquire().await;
        // Only data in the runs can be moved, so fold the tail first.
        Box::pin(self.compact_beyond(config.thorough().patience())).await?;
        let _compacting = self.inner.compacting.acquire().await;
        let (reader, runs, may_write) = {
            let state = self.inner.state.borrow();
            (
                self.reader(&state),
                state.shape().0.runs,
                state.hold == Hold::Held,
            )
        };
        let Some(_reserved) = self.inner.aside.take(&runs).filter(|_| may_write) else {
            return Ok((0, None));
        };
        let mut selection = Selection::default();
        let is_own = |extent: &Extent| {
            extent.start() >= from
                && extent
                    .spot
                    .is_some_and(|it| it.segment.volume == reader.volumes.own())
        };
        walk(&reader, &runs, from, |extent| {
            if is_own(extent) {
                selection.visit(*extent)
            } else {
                ControlFlow::Continue(())
            }
        })
        .await?;
        selection.end_range();

        let (mut input, mut uploads, mut failure) = (MergeInput::default(), Vec::new(), None);
        // Neighbouring ranges share their source segments, and so the requests that read them.
        for ranges in selection.fragmented.chunks(2) {
            let moved = Box::pin(self.moved(&reader, ranges.concat())).await;
            input.moved.extend(moved.extents);
            uploads.extend(moved.uploads);
            failure = moved.failure.filter(|it| !it.is_unreadable());
            if failure.is_some() {
                break;
            }
        }
        if !uploads.is_empty() {
            Box::pin(self.merge_all(&reader, &runs, input, &uploads)).await?;
        }
        failure.map_or(
            Ok((
                uploads.iter().map(|it| it.object.bytes).sum(),
                selection.resume_at,
            )),
            Err,
        )
    }
}

/// Picks the fragmented ranges from extents in address order.
#[derive(Default)]
struct Selection {
    current: Vec<Extent>,
    fragmented: Vec<Vec<Extent>>,
    pages: u64,
    resume_at: Option<u64>,
}

impl Selection {
    fn visit(&mut self, extent: Extent) -> ControlFlow<()> {
        if self
            .current
            .first()
            .is_some_and(|it| it.start() / RANGE_PAGES != extent.start() / RANGE_PAGES)
        {
            self.end_range();
        }
        if self.pages >= PAGES_MAX {
            self.resume_at = Some(extent.start());
            return ControlFlow::Break(());
        }
        self.current.push(extent);
        ControlFlow::Continue(())
    }

    fn end_range(&mut self) {
        let range = std::mem::take(&mut self.current);
        let segments: BTreeSet<_> = range
            .iter()
            .filter_map(|it| Some(it.spot?.segment.id))
            .collect();
        if segments.len() > RANGE_SEGMENTS_MAX {
            self.pages += range.iter().map(|it| it.pages.pages()).sum::<u64>();
            self.fragmented.push(range);
        }
    }
}
