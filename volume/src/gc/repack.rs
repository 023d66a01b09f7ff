//! Repacking reclaims space by copying the live data of mostly dead segments into new segments.
//!
//! ```text
//! ledger -> choose victims: the emptiest segments, up to a limit on live pages
//!        -> scan the runs for the victims' live extents, in address order
//!        -> per batch of victims: one GET each, then write new segments in address order
//!        -> merge all runs, with the moved extents on top
//! ```
//!
//! The merge is an ordinary map edit: the next publish commits it, and the victims are dead from that root on. Page
//! contents never change, and concurrent writes take precedence because they are in the tail or a newer run.
//!
//! Choosing the emptiest first is greedy cleaning (Rosenblum, Ousterhout: "The design and implementation of a
//! log-structured file system", 1992).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use blockcache::{PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::StreamExt;
use world::World;

use super::collect::Left;
use super::ledger::{Entry, Ledger, ObjectId};
use super::ledger_store::tables;
use super::maintenance::MaintenanceConfig;
use super::retained;
use super::victim_scan::scan;
use crate::format::container::Kind;
use crate::format::extent::{Extent, FRAME_PAGES_MAX, ObjectName};
use crate::format::root::{Snapshot, TailSegment};
use crate::map::compact::{Cursor, MergeInput, READ_AHEAD_BYTES};
use crate::map::merge::{Step, decide};
use crate::map::runs::Run;
use crate::map::writer::Zeros;
use crate::store::reader::{FramePart, Reader};
use crate::{FrameContent, Hold, PlainFrame, Volume, VolumeError, is_of_fork};

/// Segments with a higher live percentage are never repacked.
const LIVE_PERCENT_MAX: u64 = 90;
/// Map parts with at most this live percentage are rewritten.
const PART_PERCENT_MAX: u64 = 50;
/// Page limit per pass (512 MiB). Bounds memory (about 100 bytes per extent) and how long folds wait. Small in unit
/// tests, to force several passes.
pub(crate) const PAGES_MAX: u64 = if cfg!(test) { 64 } else { 128 << 10 };
/// Also limits a pass to 1/`MOVED_SHARE` of the live bytes, because moved data is stored twice until the victims are
/// deleted.
const MOVED_SHARE: u64 = 12;
/// Maximum stored bytes fetched into memory per batch.
const GROUP_BYTES_MAX: u64 = 16 << 20;
/// Segments that are read at a time. The batch size bounds their memory.
const READS_MAX: usize = 16;
/// Pages of one new segment.
const SEGMENT_PAGES: u64 = if cfg!(test) { 16 } else { 25 * FRAME_PAGES_MAX };

/// The result of one repack pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Repacked {
    pub victims: u64,
    pub victim_bytes: u64,
    pub moved_bytes: u64,
    /// Enough waste remains for another pass once this one is published.
    pub goes_on: bool,
}

/// Data that was copied into new segments.
#[derive(Debug, Default)]
pub(crate) struct Moved {
    /// In order of address.
    pub(crate) extents: Vec<Extent>,
    /// The new segments.
    pub(crate) uploads: Vec<TailSegment>,
    /// The error that left some data uncopied, if any.
    pub(crate) failure: Option<VolumeError>,
}

/// The segments and map parts to rewrite.
#[derive(Debug, Default)]
struct Victims {
    segments: Vec<Entry>,
    parts: BTreeSet<ObjectId>,
    /// The waste in segments that stay in place for snapshots and forks.
    retained_bytes: u64,
    /// Enough waste remains for another pass.
    goes_on: bool,
}

impl<W: World> Volume<W> {
    /// Runs one repack pass if there is enough waste. The next publish commits it.
    pub(crate) async fn repack(&self, tidy: &MaintenanceConfig) -> Result<Repacked, VolumeError> {
        let Ok(_turn) = self.inner.compacting.try_acquire() else {
            return Ok(Repacked::default());
        };
        let (reader, ledger, runs, snapshots) = {
            let state = self.inner.state.borrow();
            // The ledger must reflect all edits to the runs.
            let ready = state.hold == Hold::Held && state.is_proved && state.edits.is_empty();
            if !ready || !self.is_wasteful(tidy) {
                return Ok(Repacked::default());
            }
            let map = &state.map;
            let (ledger, runs) = (Rc::clone(&map.ledger), map.runs.clone());
            // The snapshot that a fork is made from lasts only until its pin is in place.
            let snapshots = state.stored.root.snapshots.iter();
            let snapshots = Vec::from_iter(snapshots.filter(|it| !is_of_fork(&it.name)).cloned());
            (self.reader(&state), ledger, runs, snapshots)
        };
        // A publish may be merging some of the runs.
        let Some(_taken) = self.inner.aside.take(&runs) else {
            return Ok(Repacked::default());
        };
        let held_until = self
            .inner
            .held_until
            .get()
            .max(Box::pin(self.forked_until()).await?);
        let victims = Box::pin(choose(&reader, &ledger, tidy, held_until, &snapshots)).await?;
        let now = self.inner.bucket.world().now();
        self.inner.state.borrow_mut().round.retained =
            Some(Left::new(victims.retained_bytes, &snapshots, now));
        if runs.is_empty() || victims.segments.is_empty() && victims.parts.is_empty() {
            return Ok(Repacked::default());
        }
        let left = scan(&reader, &runs, &victims.segments).await?;
        let Moved {
            extents,
            uploads,
            failure,
        } = Box::pin(self.moved(&reader, left)).await;
        if let (Some(error), true) = (&failure, uploads.is_empty()) {
            return Err(error.clone());
        }
        let input = MergeInput {
            moved: extents,
            stale_parts: victims.parts,
            ..MergeInput::default()
        };
        Box::pin(self.merge_all(&reader, &runs, input, &uploads)).await?;
        if let Some(error) = failure {
            return Err(error);
        }
        Ok(Repacked {
            victims: victims.segments.len() as u64,
            victim_bytes: victims.segments.iter().map(|it| it.bytes).sum(),
            moved_bytes: uploads.iter().map(|it| it.object.bytes).sum(),
            goes_on: victims.goes_on,
        })
    }

    /// The newest cut that a lasting fork holds.
    async fn forked_until(&self) -> Result<Option<u64>, VolumeError> {
        let (bucket, volume) = (&self.inner.bucket, self.root().volume);
        let held =
            match Box::pin(bucket.held(&self.inner.name, volume, &self.inner.pins, None)).await {
                // A damaged pin must not stop maintenance.
                Err(error) if error.is_unreadable() => return Ok(None),
                held => held?,
            };
        let forks = &mut self.inner.state.borrow_mut().round.forks;
        Ok(forks.newest_lasting(&(&held.cuts - &held.read_cuts), bucket.world().now()))
    }

    /// Copies the extents' data into new segments. Returns partial progress on failure, or every attempt would leak its
    /// uploads.
    pub(crate) async fn moved(&self, reader: &Reader<W>, left: Vec<Extent>) -> Moved {
        let mut moved = Moved::default();
        let done = Box::pin(self.move_all(reader, left, &mut moved)).await;
        moved.failure = done.err();
        moved.extents.sort_unstable_by_key(Extent::start);
        moved
    }

    async fn move_all(
        &self,
        reader: &Reader<W>,
        left: Vec<Extent>,
        moved: &mut Moved,
    ) -> Result<(), VolumeError> {
        let sources = sources(&left);
        // Skip unreadable data, so that it does not block the rest.
        let mut unreadable = None;
        for (group, extents) in batches(&sources, left) {
            let bodies = Box::pin(bodies(reader, group, &mut unreadable)).await?;
            for chunk in segments(&extents) {
                let frames = Box::pin(read(reader, &bodies, chunk, &mut unreadable)).await?;
                if frames.is_empty() {
                    continue;
                }
                let warm = self.warm_among(&frames, chunk);
                let uploaded = Box::pin(self.upload(frames)).await?;
                Box::pin(self.keep(warm, &uploaded)).await;
                moved.extents.extend(uploaded.extents.iter().copied());
                moved.uploads.push(uploaded.in_tail(0));
            }
        }
        unreadable.map_or(Ok(()), Err)
    }
}

/// Chooses the emptiest segments and the mostly dead map parts.
async fn choose<W: World>(
    reader: &Reader<W>,
    ledger: &Ledger,
    tidy: &MaintenanceConfig,
    held_until: Option<u64>,
    snapshots: &[Snapshot],
) -> Result<Victims, VolumeError> {
    let mut victims = Victims::default();
    let mut add = |live: &[Entry]| {
        for entry in live {
            let percent = |share: u64| entry.live * 100 <= entry.whole * share;
            match entry.kind {
                Kind::Segment if percent(LIVE_PERCENT_MAX) => victims.segments.push(*entry),
                Kind::MapPart if percent(PART_PERCENT_MAX) => {
                    victims.parts.insert(entry.id);
                }
                _ => {}
            }
        }
    };
    add(&ledger.recent.live);
    let mut tables = tables(reader, ledger, |_| true);
    while let Some(table) = tables.next().await {
        add(&table?.live);
    }
    let forked = victims
        .segments
        .extract_if(.., |it| held_until.is_some_and(|cut| it.birth <= cut));
    let forked = Vec::from_iter(forked);
    let retained = retained::among(reader, snapshots, &victims.segments).await?;
    let retained = victims
        .segments
        .extract_if(.., |it| retained.contains(&it.id));
    victims.retained_bytes = retained
        .chain(forked)
        .map(|it| it.bytes.saturating_sub(it.live_bytes()))
        .sum();
    let share =
        |it: &Entry| u128::from(it.live) * u128::from(u32::MAX) / u128::from(it.whole.max(1));
    victims
        .segments
        .sort_unstable_by_key(|it| (share(it), it.id));
    // Aim for half the waste threshold, to keep passes infrequent.
    let totals = ledger.totals();
    let left = tidy.waste_bytes.max(totals.live_bytes / tidy.waste_share) / 2;
    let waste_bytes = totals.waste_bytes().saturating_sub(victims.retained_bytes);
    let goal = waste_bytes.saturating_sub(left);
    let moved_max = totals.live_bytes / MOVED_SHARE;
    let (mut pages, mut moved, mut freed) = (0, 0, 0);
    let enough = victims.segments.iter().position(|it| {
        pages += it.live;
        moved += it.live_bytes();
        freed += it.bytes.saturating_sub(it.live_bytes());
        pages > PAGES_MAX || moved > moved_max || freed > goal
    });
    // Include the segment that crosses the limit: a segment is far smaller than a pass.
    let len = enough.map_or(victims.segments.len(), |last| last + 1);
    victims.segments.truncate(len);
    let left = waste_bytes.saturating_sub(freed);
    victims.goes_on = enough.is_some() && tidy.is_waste(left, &totals);
    Ok(victims)
}

/// Visits the merged extents of `runs` in address order, from page `from` until `visit` breaks.
pub(crate) async fn walk<W: World>(
    reader: &Reader<W>,
    runs: &[Rc<Run>],
    from: u64,
    mut visit: impl FnMut(&Extent) -> ControlFlow<()>,
) -> Result<(), VolumeError> {
    let inputs = u32::try_from(runs.len()).expect("a map has few runs");
    let ahead = READ_AHEAD_BYTES / inputs.max(1);
    let mut cursors: Vec<Cursor<'_, W>> = runs
        .iter()
        .map(|run| Cursor::new(reader, Rc::as_ref(run), ahead).from(from))
        .collect();
    loop {
        let mut heads = Vec::with_capacity(cursors.len());
        for cursor in &mut cursors {
            heads.push(cursor.head(|_| false, Zeros::Keep).await?);
        }
        match decide(&heads) {
            Step::Finished => return Ok(()),
            Step::Carry(input) | Step::Load(input) => cursors[input].load().await?,
            Step::Emit(extent) => {
                let to = extent.end();
                cursors.iter_mut().for_each(|cursor| cursor.advance(to));
                if visit(&extent).is_break() {
                    return Ok(());
                }
            }
        }
    }
}

/// A segment and the byte range that covers the data to move.
type Source = (ObjectName, Range<u32>);

fn sources(left: &[Extent]) -> Vec<Source> {
    let mut spans: BTreeMap<ObjectName, Range<u32>> = BTreeMap::new();
    for spot in left.iter().filter_map(|extent| extent.spot) {
        let end = spot.offset.saturating_add(spot.stored);
        let span = spans.entry(spot.segment).or_insert(spot.offset..end);
        *span = span.start.min(spot.offset)..span.end.max(end);
    }
    spans.into_iter().collect()
}

/// Divides the sorted sources into batches, each with its extents in their original order.
fn batches(sources: &[Source], left: Vec<Extent>) -> Vec<(&[Source], Vec<Extent>)> {
    let (mut batches, mut rest) = (Vec::new(), sources);
    while !rest.is_empty() {
        let group;
        (group, rest) = rest.split_at(group_len(rest));
        batches.push((group, Vec::new()));
    }
    for extent in left {
        if let Some(spot) = extent.spot {
            let after = batches.partition_point(|(group, _)| group[0].0 <= spot.segment);
            batches[after - 1].1.push(extent);
        }
    }
    batches
}

/// The number of sources in the next batch, at least one.
fn group_len(sources: &[Source]) -> usize {
    let mut bytes = 0;
    let end = sources.iter().position(|(_, span)| {
        bytes += u64::from(span.end - span.start);
        bytes > GROUP_BYTES_MAX
    });
    end.unwrap_or(sources.len()).max(1)
}

/// The start offset and bytes of the range fetched from each segment.
type FetchedRanges = BTreeMap<ObjectName, (u32, Bytes)>;

/// Fetches a batch of sources. Skips unreadable ones and records the first such error.
async fn bodies<W: World>(
    reader: &Reader<W>,
    group: &[Source],
    unreadable: &mut Option<VolumeError>,
) -> Result<FetchedRanges, VolumeError> {
    let got = group.iter().map(|(name, span)| async move {
        let body = reader.stored(Kind::Segment, *name, span.clone()).await;
        (*name, span.start, body)
    });
    let mut got = futures_util::stream::iter(got).buffered(READS_MAX);
    let mut bodies = FetchedRanges::new();
    while let Some((name, start, body)) = got.next().await {
        if let Some(body) = or_noted(body, unreadable)? {
            bodies.insert(name, (start, body));
        }
    }
    Ok(bodies)
}

/// Turns a permanent read error into `None`, keeping the first in `unreadable`.
fn or_noted<T>(
    read: Result<T, VolumeError>,
    unreadable: &mut Option<VolumeError>,
) -> Result<Option<T>, VolumeError> {
    match read {
        Err(error) if error.is_unreadable() => {
            unreadable.get_or_insert(error);
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Splits the extents into one slice per new segment.
pub(crate) fn segments(extents: &[Extent]) -> Vec<&[Extent]> {
    let (mut segments, mut from, mut pages) = (Vec::new(), 0, 0);
    for (at, extent) in extents.iter().enumerate() {
        let more = extent.pages.pages();
        if pages + more > SEGMENT_PAGES && at > from {
            segments.push(&extents[from..at]);
            (from, pages) = (at, 0);
        }
        pages += more;
    }
    if from < extents.len() {
        segments.push(&extents[from..]);
    }
    segments
}

/// Decodes the readable extents and coalesces adjacent ones into frames, up to the maximum frame size.
async fn read<W: World>(
    reader: &Reader<W>,
    bodies: &FetchedRanges,
    extents: &[Extent],
    unreadable: &mut Option<VolumeError>,
) -> Result<Vec<PlainFrame>, VolumeError> {
    let mut frames: Vec<(PageRange, Vec<u8>)> = Vec::new();
    let is_there = |it: &&Extent| it.spot.is_some_and(|it| bodies.contains_key(&it.segment));
    let mut extents: Vec<&Extent> = extents.iter().filter(is_there).collect();
    // Sort by frame so that each is decoded once, then restore address order.
    extents.sort_by_key(|extent| extent.spot.map(|spot| (spot.segment, spot.number)));
    let parts = extents.iter().map(|extent| part_of(reader, bodies, extent));
    let opened = reader.open_parts(parts.collect()).await;
    let mut opened: Vec<_> = extents.into_iter().zip(opened).collect();
    opened.sort_by_key(|(extent, _)| extent.start());
    for (extent, bytes) in opened {
        let Some(bytes) = or_noted(bytes, unreadable)? else {
            continue;
        };
        let joins = frames.last().is_some_and(|(pages, _)| {
            pages.end == extent.pages.start
                && pages.pages() + extent.pages.pages() <= FRAME_PAGES_MAX
        });
        match frames.last_mut().filter(|_| joins) {
            Some((pages, data)) => {
                pages.end = extent.pages.end;
                data.extend_from_slice(&bytes);
            }
            None => frames.push((extent.pages, bytes)),
        }
    }
    let frames = frames.into_iter().map(|(pages, data)| PlainFrame {
        pages,
        content: FrameContent::Data(Bytes::from(data)),
    });
    Ok(frames.collect())
}

/// Where the bytes of an extent are in the frame that holds them.
fn part_of<W: World>(
    reader: &Reader<W>,
    bodies: &FetchedRanges,
    extent: &Extent,
) -> Result<FramePart, VolumeError> {
    let spot = extent.spot.expect("only data is left of a segment");
    let target = extent.frame().expect("it has a frame");
    let short = || {
        reader.damaged(
            Kind::Segment,
            spot.segment,
            "it is shorter than the map says",
        )
    };
    let body = bodies.get(&spot.segment);
    let stored = usize::try_from(spot.stored).map_err(|_wide| short())?;
    let stored = body.and_then(|(start, body)| {
        let from = usize::try_from(spot.offset.checked_sub(*start)?).ok()?;
        let end = from.checked_add(stored).filter(|end| *end <= body.len())?;
        Some(body.slice(from..end))
    });
    let page = usize::try_from(PAGE_BYTES).expect("4096");
    let skip = usize::from(spot.skip) * page;
    let len = usize::try_from(extent.pages.bytes()).expect("at most a frame");
    Ok(FramePart {
        target,
        stored: stored.ok_or_else(short)?,
        wanted: skip..skip + len,
    })
}
