//! Where pages are: the tail over the runs, newest first.
//!
//! For each stretch of addresses everything that may be needed is read in two rounds (directories,
//! then leaves), each in parallel: a cold look-up costs two round trips, however many runs there are. A short one is tried
//! [`from_memory`] first, which asks no run about pages that a newer one knows.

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

/// Reads in flight of one look-up or one open.
pub(crate) const READS_MAX: usize = 16;
/// Addresses that one round of reads is about: bounds the leaves held at once. 16 MiB.
pub(crate) const WINDOW_PAGES: u64 = (16 << 20) / blockcache::PAGE_BYTES;
/// Of a look-up for which it costs more to prepare rounds of reads, or to read a whole leaf, than to copy the pages.
pub const SHORT_LOOKUP_PAGES_MAX: u64 = 32;

/// Leaves of one run that meet a window, in order.
type Leaves = Vec<(LeafRow, Rc<Leaf>)>;

/// Takes the next extent of a look-up, or ends it.
type Found<'a> = &'a mut dyn FnMut(Extent) -> Option<()>;

/// The extents of these pages in order, zeros too. None if that ends before the last one, as it does at a node that is not in memory.
pub(crate) fn from_memory(
    nodes: &Nodes,
    (tail, runs): (&Tail, &[Rc<Run>]),
    pages: PageRange,
    found: Found<'_>,
) -> Option<()> {
    let rest = over(nodes, tail.within(pages), runs, pages, found)?;
    descend(nodes, runs, rest, found)
}

/// The same of runs alone.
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

/// Each of `newer`, and before it what `older` say of the gap. Returns the pages behind the last.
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

/// Completes `known` (in order, disjoint, within `wanted`) by what the runs say, and by zeros.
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
            // No run says anything from here on.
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

/// Adds what somebody else knows of the pages that are not known (in order, disjoint, within `wanted`).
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
    // What nobody knows was never written.
    known.extend(holes.into_iter().map(|pages| Extent { pages, spot: None }));
    Ok(())
}

/// Per run, newest first, the leaves that meet any of the holes.
pub(crate) async fn leaves<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    holes: &[PageRange],
) -> Result<Vec<Leaves>, VolumeError> {
    let nodes = reader.bucket.nodes();
    let around = match (holes.first(), holes.last()) {
        (Some(first), Some(last)) => PageRange::new(first.start.0, last.end.0),
        _ => return Ok(Vec::new()),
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
    let rows = rows
        .into_iter()
        .flatten()
        .filter(|(_, row)| meets(row.pages));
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
fn first_part(runs: &[Rc<Run>], from: u64) -> Option<u64> {
    let starts = runs.iter().filter_map(|run| {
        let next = run.parts.partition_point(|part| part.end <= from);
        run.parts.get(next).map(|part| part.first.max(from))
    });
    starts.min()
}

/// The pages of these stretches that no extent (in order, disjoint, each within one of them) covers.
fn gaps(wanted: &[PageRange], known: &[Extent]) -> Vec<PageRange> {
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
