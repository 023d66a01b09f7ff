//! Samples a volume's data, so that its cached share can be estimated later without the map or the store.

use blockcache::{FillKey, PAGE_BYTES, PageNo, PageRange};
use futures_util::{StreamExt, TryStreamExt, stream};
use world::World;

use crate::format::extent::{Extent, VOLUME_PAGES_MAX};
use crate::map::lookup;
use crate::{HotSet, Volume, VolumeError};

const DATA_POINTS_MAX: u64 = 256;
const BOOT_POINTS_MAX: u64 = 64;
const HOT_POINTS_MAX: u64 = 64;
/// The map is divided into cells at the start of each leaf. A sample reads this many cells, and extrapolates the rest.
const CELLS_MAX: usize = 32;

/// Evenly spaced pages that stand for `bytes` of data.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub bytes: u64,
    points: Vec<Point>,
}

/// One page, by its address and by its place in the store.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub page: PageNo,
    pub frame: FillKey,
    pub page_in_frame: u32,
}

impl Sample {
    fn of(extents: &[Extent], points_max: u64) -> Self {
        let data = || extents.iter().filter_map(|it| Some((it, it.fill_key()?)));
        let pages: u64 = data().map(|(extent, _)| extent.pages.pages()).sum();
        let count = pages.min(points_max);
        // The midpoints of `count` equal slices of the data.
        let mut wanted = (0..count)
            .map(|slice| (2 * slice + 1) * pages / (2 * count))
            .peekable();
        let (mut points, mut passed) = (Vec::new(), 0);
        for (extent, frame) in data() {
            while let Some(at) = wanted.next_if(|at| *at < passed + extent.pages.pages()) {
                let page = extent.start() + at - passed;
                let page_in_frame = extent.part(page, page + 1).in_frame().start;
                points.push(Point {
                    page: PageNo(page),
                    frame,
                    page_in_frame,
                });
            }
            passed += extent.pages.pages();
        }
        Self {
            bytes: pages * PAGE_BYTES,
            points,
        }
    }

    /// Estimates how many of the bytes satisfy a condition.
    pub fn bytes_where(&self, condition: impl Fn(&Point) -> bool) -> u64 {
        let hits = self.points.iter().filter(|it| condition(it)).count() as u64;
        (self.bytes / PAGE_BYTES * hits)
            .checked_div(self.points.len() as u64)
            .unwrap_or(0)
            * PAGE_BYTES
    }
}

impl<W: World> Volume<W> {
    /// Samples all published data, including the data that a fork shares with its ancestors.
    pub async fn sample_data(&self) -> Result<Sample, VolumeError> {
        let cells = self.cells().await?;
        let (mut extents, mut read) = (Vec::new(), 0);
        for cell in cells.iter().step_by(cells.len().div_ceil(CELLS_MAX)) {
            self.inner.bucket.world().yield_to_clients(false).await;
            let written = self.written_in(*cell).await?;
            extents.extend(self.data_extents(&written).await?);
            read += 1;
        }
        let sample = Sample::of(&extents, DATA_POINTS_MAX);
        let pages = sample.bytes / PAGE_BYTES * cells.len() as u64 / read;
        Ok(Sample {
            bytes: (pages * PAGE_BYTES).min(self.root().size_bytes),
            ..sample
        })
    }

    /// Samples the boot working set. The sample is empty if the volume has no readable boot object.
    pub async fn sample_boot(&self) -> Sample {
        if let Some(object) = self.unknown_boot() {
            let reader = self.reader(&self.inner.state.borrow());
            let index = object.offset..object.offset.saturating_add(object.stored);
            if let Ok(stored) = reader.stored(crate::Kind::Boot, object.name(), index).await {
                drop(self.recall(&object, stored).await);
            }
        }
        let state = self.inner.state.borrow();
        let extents: Vec<Extent> = state.boot.iter().flat_map(|it| it.extents()).collect();
        Sample::of(&extents, BOOT_POINTS_MAX)
    }

    /// Samples the hot pages that hold published data. The future does not borrow the set.
    pub fn sample_hot(
        &self,
        hot: &HotSet,
    ) -> impl Future<Output = Result<Sample, VolumeError>> + use<'_, W> {
        let (pages, hot_pages) = (hot.sample(HOT_POINTS_MAX), hot.hot_pages());
        async move {
            let lookups = stream::iter(&pages).map(async |page| {
                let extents = Box::pin(self.data_extents(&[*page])).await?;
                let extent = extents
                    .into_iter()
                    .find(|it| it.pages.overlap(*page).is_some());
                Ok::<_, VolumeError>(extent.map(|it| it.part(page.start.0, page.end.0)))
            });
            let found: Vec<Option<Extent>> =
                lookups.buffered(lookup::READS_MAX).try_collect().await?;
            let extents = Vec::from_iter(found.into_iter().flatten());
            Ok(Sample {
                bytes: hot_pages * extents.len() as u64 / pages.len().max(1) as u64 * PAGE_BYTES,
                ..Sample::of(&extents, HOT_POINTS_MAX)
            })
        }
    }

    /// The extents that hold data for these sorted ranges. Adjacent parts of one frame are joined.
    pub async fn data_extents(&self, ranges: &[PageRange]) -> Result<Vec<Extent>, VolumeError> {
        let mut extents = Box::pin(self.extents(ranges)).await?;
        extents.retain(|it| it.spot.is_some());
        extents.dedup_by(|next, last| last.join(next).map(|both| *last = both).is_some());
        Ok(extents)
    }

    /// Ranges that cover the address space. Each overlaps at most one leaf of every run.
    async fn cells(&self) -> Result<Vec<PageRange>, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let runs = self.inner.state.borrow().map.runs.clone();
        let mut bounds = vec![0, VOLUME_PAGES_MAX];
        for part in runs.iter().flat_map(|run| run.parts.iter()) {
            let directory = reader.bucket.nodes().directory(&reader, part).await?;
            bounds.extend(directory.leaves.iter().map(|row| row.pages.start.0));
        }
        bounds.sort_unstable();
        bounds.dedup();
        Ok(bounds
            .windows(2)
            .map(|pair| PageRange::new(pair[0], pair[1]))
            .collect())
    }

    /// The ranges of a cell for which any level of the map names data. Looking up the whole cell would walk through its
    /// holes, which can be terabytes long.
    async fn written_in(&self, cell: PageRange) -> Result<Vec<PageRange>, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let runs = self.inner.state.borrow().map.runs.clone();
        let leaves = Box::pin(lookup::leaves(&reader, &runs, &[cell])).await?;
        let state = self.inner.state.borrow();
        let in_runs = leaves
            .iter()
            .flatten()
            .flat_map(|(_, leaf)| leaf.within(cell));
        let data = in_runs
            .chain(state.tail.within(cell))
            .filter(|it| it.spot.is_some());
        let mut ranges: Vec<PageRange> = data.map(|it| it.pages).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Ok(ranges)
    }
}
