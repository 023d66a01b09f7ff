//! Resolves pages to extents by searching the tail and then the runs, newest first.
//!
//! Each address window is read in two rounds of parallel requests (directories, then leaves), so a cold lookup costs
//! two round trips regardless of the number of runs. Short lookups first try [`from_memory`], which skips older runs
//! for pages that a newer run covers.

use std::rc::Rc;

use blockcache::PageRange;
use futures_util::{StreamExt, TryStreamExt};
use world::World;

use super::leaf::{Leaf, LeafRow};
use super::node_cache::Nodes;
use super::runs::{Part, Run};
use super::tail::Tail;
use crate::VolumeError;
use crate::format::extent::Extent;
use crate::store::reader::Reader;

/// Maximum concurrent reads per lookup or open.
pub(crate) const READS_MAX: usize = 16;
/// Address range per round of reads (16 MiB). Bounds the leaves held at once.
pub(crate) const WINDOW_PAGES: u64 = (16 << 20) / blockcache::PAGE_BYTES;
/// Up to this size, setting up parallel reads or reading a whole leaf costs more than copying the pages.
pub const SHORT_LOOKUP_PAGES_MAX: u64 = 32;

/// Leaves of one run that overlap a window, in order.
type Leaves = Vec<(LeafRow, Rc<Leaf>)>;

/// Callback for each extent found. Returns `None` to stop the lookup.
type Found<'a> = &'a mut dyn FnMut(Extent) -> Option<()>;

/// Passes the extents of `pages` to `found` in order, including zeros. `None` if `found` stops early or a node is not
/// in memory.
pub(crate) fn from_memory(
    nodes: &Nodes,
    (tail, runs): (&Tail, &[Rc<Run>]),
    pages: PageRange,
    found: Found<'_>,
) -> Option<()> {
    let rest = over(nodes, tail.within(pages), runs, pages, found)?;
    descend(nodes, runs, rest, found)
}

/// Like [`from_memory`], without the tail.
fn descend(nodes: &Nodes, runs: &[Rc<Run>], pages: PageRange, found: Found<'_>) -> Option<()> {
    if pages.is_empty() {
        return Some(());
    }
    let Some((run, older)) = runs.split_first() else {
        return found(Extent { pages, spot: None });
    };
    let mut rest = pages;
    for part in run.within(pages) {
        for row in nodes.directory_now(part)?.within(pages) {
            rest = over(
                nodes,
                nodes.leaf_now(row)?.within(pages),
                older,
                rest,
                found,
            )?;
        }
    }
    descend(nodes, older, rest, found)
}

/// Emits each extent of `newer`, filling the gap before it from `older`. Returns the pages after the last extent.
fn over(
    nodes: &Nodes,
    newer: impl Iterator<Item = Extent>,
    older: &[Rc<Run>],
    mut pages: PageRange,
    found: Found<'_>,
) -> Option<PageRange> {
    for extent in newer {
        descend(
            nodes,
            older,
            PageRange::new(pages.start.0, extent.start()),
            found,
        )?;
        found(extent)?;
        pages.start = extent.pages.end;
    }
    Some(pages)
}

/// Fills the gaps in `known` (sorted, disjoint, within `wanted`) from the runs, and the rest with zeros.
pub(crate) async fn complete<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    wanted: &[PageRange],
    mut known: Vec<Extent>,
) -> Result<Vec<Extent>, VolumeError> {
    let mut holes = gaps(wanted, &known);
    while let Some((first, last)) = holes.first().zip(holes.last()) {
        let (from, end) = (first.start.0, last.end.0);
        let window = match first_part(runs, from) {
            // No run covers any page from here on.
            None => PageRange::new(from, end),
            Some(at) if at > from => PageRange::new(from, at.min(end)),
            Some(_) => PageRange::new(from, (from + WINDOW_PAGES).min(end)),
        };
        let rest = PageRange::new(window.end.0, end);
        let inside = clip(&holes, window);
        holes = clip(&holes, rest);
        resolve(reader, runs, inside, &mut known).await?;
    }
    known.sort_unstable_by_key(Extent::start);
    Ok(known)
}

/// Adds the extents that `said` returns for the gaps in `known` (sorted, disjoint, within `wanted`).
pub(crate) fn add<I: IntoIterator<Item = Extent>>(
    wanted: &[PageRange],
    known: &mut Vec<Extent>,
    said: impl Fn(PageRange) -> I,
) {
    let more: Vec<Extent> = gaps(wanted, known).into_iter().flat_map(said).collect();
    if !more.is_empty() {
        known.extend(more);
        known.sort_unstable_by_key(Extent::start);
    }
}

async fn resolve<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    mut holes: Vec<PageRange>,
    known: &mut Vec<Extent>,
) -> Result<(), VolumeError> {
    for leaves in leaves(reader, runs, &holes).await? {
        let mut left = Vec::new();
        for hole in holes {
            let from = leaves.partition_point(|(row, _)| row.pages.end <= hole.start);
            let met = leaves[from..].iter();
            let met = met.take_while(|(row, _)| row.pages.start < hole.end);
            let found: Vec<Extent> = met.flat_map(|(_, leaf)| leaf.within(hole)).collect();
            left.extend(gaps(&[hole], &found));
            known.extend(found);
        }
        holes = left;
    }
    // Pages that no run covers read as zeros.
    known.extend(holes.into_iter().map(|pages| Extent { pages, spot: None }));
    Ok(())
}

fn span(ranges: &[PageRange]) -> Option<PageRange> {
    Some(PageRange::new(
        ranges.first()?.start.0,
        ranges.last()?.end.0,
    ))
}

/// The rows of the leaves that overlap any hole, each with the index of its run, newest first.
pub(super) async fn rows<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    holes: &[PageRange],
) -> Result<Vec<(usize, LeafRow)>, VolumeError> {
    let nodes = reader.bucket.nodes();
    let Some(around) = span(holes) else {
        return Ok(Vec::new());
    };
    let meets = |pages: PageRange| {
        let at = holes.partition_point(|hole| hole.end <= pages.start);
        holes.get(at).is_some_and(|hole| hole.start < pages.end)
    };
    let parts = runs.iter().enumerate().flat_map(|(number, run)| {
        let parts = run.within(around).iter();
        parts.map(move |part| (number, part))
    });
    let parts: Vec<(usize, &Part)> = parts.filter(|(_, part)| meets(part.pages())).collect();
    let directories = parts.into_iter().map(|(number, part)| async move {
        let directory = nodes.directory(reader, part).await?;
        let rows = directory.within(around).to_vec();
        Ok::<_, VolumeError>(rows.into_iter().map(move |row| (number, row)))
    });
    let rows: Vec<_> = futures_util::stream::iter(directories)
        .buffered(READS_MAX)
        .try_collect()
        .await?;
    let rows = rows.into_iter().flatten();
    Ok(rows.filter(|(_, row)| meets(row.pages)).collect())
}

/// The leaves that overlap any hole, per run, newest first.
pub(crate) async fn leaves<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    holes: &[PageRange],
) -> Result<Vec<Leaves>, VolumeError> {
    let nodes = reader.bucket.nodes();
    let Some(around) = span(holes) else {
        return Ok(Vec::new());
    };
    let rows = rows(reader, runs, holes).await?.into_iter();
    let read = rows.map(|(number, row)| async move {
        let leaf = nodes.leaf_about(reader, &row, around).await?;
        Ok::<_, VolumeError>((number, row, leaf))
    });
    let read: Vec<_> = futures_util::stream::iter(read)
        .buffered(READS_MAX)
        .try_collect()
        .await?;
    let mut found: Vec<Leaves> = runs.iter().map(|_| Vec::new()).collect();
    for (number, row, leaf) in read {
        found[number].push((row, leaf));
    }
    Ok(found)
}

/// The first page at or after `from` that a part of any run covers.
pub(crate) fn first_part(runs: &[Rc<Run>], from: u64) -> Option<u64> {
    let starts = runs.iter().filter_map(|run| {
        let next = run.parts.partition_point(|part| part.end <= from);
        run.parts.get(next).map(|part| part.first.max(from))
    });
    starts.min()
}

/// The parts of `wanted` not covered by `known` (sorted, disjoint, each within one wanted range).
pub(crate) fn gaps(wanted: &[PageRange], known: &[Extent]) -> Vec<PageRange> {
    let (mut gaps, mut known) = (Vec::new(), known.iter().peekable());
    for pages in wanted {
        let mut at = pages.start.0;
        while let Some(extent) = known.next_if(|it| it.pages.start < pages.end) {
            if extent.start() > at {
                gaps.push(PageRange::new(at, extent.start()));
            }
            at = extent.end();
        }
        if at < pages.end.0 {
            gaps.push(PageRange::new(at, pages.end.0));
        }
    }
    gaps
}

fn clip(ranges: &[PageRange], to: PageRange) -> Vec<PageRange> {
    ranges
        .iter()
        .filter_map(|range| range.overlap(to))
        .collect()
}
