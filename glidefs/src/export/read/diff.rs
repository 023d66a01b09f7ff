//! Finds the ranges in which two published states differ, from their maps alone.
//!
//! No change is left out. A range that was rewritten with the same bytes, or moved by garbage collection, may be included.

use blockcache::{PAGE_BYTES, PageRange};
use futures_util::{StreamExt, TryStreamExt, stream};
use glidefs_nbd::device::{ConnectError, Run, RunKind};
use glidefs_volume::{Source, Volume, VolumeError, VolumeState};
use world::World;

use crate::control::{DiffDocument, DiffQuery};
use crate::export::context::ShardContext;
use crate::export::registry::{Registry, check_name};

/// The address range of one map leaf.
const WINDOW_PAGES: u64 = (64 << 20) / PAGE_BYTES;
const WINDOWS_IN_FLIGHT_MAX: usize = 8;
/// A request ends after 64 GiB, or with the window in which it reaches its limit of ranges.
const WINDOWS_MAX: usize = 1024;
const PAGE_RANGES_MAX: usize = 8192;

type Extents = Vec<(PageRange, Source)>;

/// One page of `GET /api/exports/{name}/diff`.
pub(crate) async fn page<W: World>(
    registry: &Registry<W>,
    name: &str,
    query: &DiffQuery,
) -> Result<DiffDocument, ConnectError> {
    let context = registry.context();
    let target = open(context, name).await?;
    let base = match &query.base {
        Some(base) => Some(open(context, base).await?),
        None => None,
    };
    let size_bytes = target.root().size_bytes;
    let pages = PageRange::new(
        query.from.min(size_bytes) / PAGE_BYTES,
        size_bytes / PAGE_BYTES,
    );
    let diff = compare(
        &context.world,
        base.as_ref(),
        &target,
        pages,
        PAGE_RANGES_MAX,
    )
    .await;
    diff.map_err(|error| unreadable(name, &error))
}

/// Opens a snapshot, or a volume whose writes are all published.
pub(crate) async fn open<W: World>(
    context: &ShardContext<W>,
    name: &str,
) -> Result<Volume<W>, ConnectError> {
    if let Some((volume, snapshot)) = name.split_once('@') {
        return Box::pin(context.open_snapshot(volume, snapshot)).await;
    }
    check_name(name)?;
    let unknown = || {
        ConnectError::Unknown(format!(
            "no export `{name}`; list exports with `glidefs export list --all`"
        ))
    };
    let opened =
        Box::pin(async { context.lazy_bucket.bucket().await?.open_volume(name).await }).await;
    let volume = opened.map_err(|error| match error {
        VolumeError::Vanished { .. } => unknown(),
        error => unreadable(name, &error),
    })?;
    let root = volume.root();
    let local = context.local_volume(name, Some(&root));
    let is_current =
        local.is_some_and(|it| it.attached && it.epoch == root.epoch && it.last == root.cut);
    match root.state {
        VolumeState::Deleted => Err(unknown()),
        VolumeState::Open if !is_current => Err(ConnectError::Refused(format!(
            "`{name}` is open and may have unpublished writes; take a snapshot, and compare `{name}@SNAPSHOT`"
        ))),
        _ => Ok(volume),
    }
}

/// The changes in a byte range, for a dirty bitmap. The runs may cover only its start.
pub(crate) async fn runs<W: World>(
    world: &W,
    base: &Volume<W>,
    target: &Volume<W>,
    (at, len): (u64, u64),
    runs_max: usize,
) -> Result<Vec<Run>, VolumeError> {
    let diff = compare(
        world,
        Some(base),
        target,
        PageRange::touched_by(at, len),
        runs_max,
    )
    .await?;
    let changes = diff.ranges.iter().flat_map(|it| {
        [
            (it.offset, RunKind::Hole),
            (it.offset + it.length, RunKind::Data),
        ]
    });
    let (mut runs, mut from) = (Vec::new(), at);
    for (end, kind) in changes.chain([(diff.next.unwrap_or(at + len), RunKind::Hole)]) {
        let len = end.saturating_sub(from);
        runs.push(Run { len, kind });
        from += len;
    }
    Ok(runs)
}

/// Nothing pins the states, so a snapshot may be repacked meanwhile.
async fn compare<W: World>(
    world: &W,
    base: Option<&Volume<W>>,
    target: &Volume<W>,
    pages: PageRange,
    ranges_max: usize,
) -> Result<DiffDocument, VolumeError> {
    let once = || Box::pin(compare_once(world, base, target, pages, ranges_max));
    match once().await {
        Err(error) if error.is_missing() => {
            for volume in base.into_iter().chain([target]) {
                Box::pin(volume.follow_snapshot()).await?;
            }
            once().await
        }
        diff => diff,
    }
}

async fn compare_once<W: World>(
    world: &W,
    base: Option<&Volume<W>>,
    target: &Volume<W>,
    pages: PageRange,
    ranges_max: usize,
) -> Result<DiffDocument, VolumeError> {
    let starts = std::iter::successors(Some(pages.start.0), |start| {
        Some((start + 1).next_multiple_of(WINDOW_PAGES))
    });
    let windows = starts
        .take_while(|start| *start < pages.end.0)
        .take(WINDOWS_MAX);
    let lookups = stream::iter(windows).map(|start| {
        let window = PageRange::new(
            start,
            (start + 1).next_multiple_of(WINDOW_PAGES).min(pages.end.0),
        );
        Box::pin(async move {
            if let Some(base) = base
                && base.shares_map(target, window).await?
            {
                return Ok((window, Vec::new(), Vec::new()));
            }
            let (old, new) =
                futures_util::future::try_join(lookup(base, window), lookup(Some(target), window))
                    .await?;
            Ok::<_, VolumeError>((window, old, new))
        })
    });
    let mut lookups = lookups.buffered(WINDOWS_IN_FLIGHT_MAX.min(ranges_max));
    let mut diff = DiffDocument::default();
    diff.size_bytes = target.root().size_bytes;
    while diff.ranges.len() < ranges_max
        && let Some((window, old, new)) = lookups.try_next().await?
    {
        add_changes(&mut diff, &old, &new);
        diff.next = (window.end < pages.end).then(|| window.end.byte());
        world.yield_now().await;
    }
    Ok(diff)
}

/// Covers all of `pages`. Those beyond the volume's end count as zeros.
async fn lookup<W: World>(
    volume: Option<&Volume<W>>,
    pages: PageRange,
) -> Result<Extents, VolumeError> {
    let end = volume
        .map_or(0, |it| it.root().size_bytes / PAGE_BYTES)
        .clamp(pages.start.0, pages.end.0);
    let mut extents = match volume.filter(|_| end > pages.start.0) {
        Some(volume) => volume.lookup(PageRange::new(pages.start.0, end)).await?,
        None => Vec::new(),
    };
    extents.extend((end < pages.end.0).then(|| (PageRange::new(end, pages.end.0), Source::Zero)));
    Ok(extents)
}

/// `old` and `new` cover the same pages, in order.
fn add_changes(diff: &mut DiffDocument, old: &Extents, new: &Extents) {
    for (pages, source) in new {
        let first = old.partition_point(|(it, _)| it.end <= pages.start);
        for (part, before) in old[first..]
            .iter()
            .map_while(|(it, before)| Some((it.overlap(*pages)?, before)))
        {
            let is_same = match (before, source) {
                (Source::Zero, Source::Zero) => true,
                (Source::Frame { frame: a, .. }, Source::Frame { frame: b, .. }) => {
                    (a.hash, a.pages, a.codec) == (b.hash, b.pages, b.codec)
                }
                _ => false,
            };
            if !is_same {
                diff.push(
                    part.start.byte(),
                    part.pages() * PAGE_BYTES,
                    *source == Source::Zero,
                );
            }
        }
    }
}

fn unreadable(name: &str, error: &VolumeError) -> ConnectError {
    ConnectError::Unavailable(format!(
        "cannot read the map of `{name}` or its base: {error}"
    ))
}
