//! Copies published pages into the fill cache before the log evicts them ([`blockcache::Cache::next_spill`]).
//!
//! The copy is best effort. It yields to clients, so a bulk writer can outrun it.

use std::rc::{Rc, Weak};
use std::time::Duration;

use blockcache::{Cache, FillKey, PageRange};
use bytes::Bytes;
use glidefs_volume::{Source, Volume};
use world::World;

use crate::export::Export;
use crate::export::context::ShardContext;
use crate::export::read::frames::{Piece, key};
use crate::export::read::parent_log;

/// Bytes per batch, which is one long write.
const BATCH_BYTES: u64 = 2 << 20;
/// Bytes copied between two yields.
const STEP_BYTES: u64 = 512 << 10;
/// How long one batch waits for a free chunk.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) async fn run<W: World>(cache: Cache<W>, context: Weak<ShardContext<W>>) {
    loop {
        let (volume, mut ranges) = cache.next_spill().await;
        let Some(context) = context.upgrade() else {
            return;
        };
        ranges.dedup_by(|next, last| {
            let is_adjacent = next.start == last.end;
            last.end = if is_adjacent { next.end } else { last.end };
            is_adjacent
        });
        if let Some(export) = context.lineage.writer(volume) {
            Box::pin(copy(&context, &export, &ranges)).await;
        }
    }
}

async fn copy<W: World>(
    context: &ShardContext<W>,
    export: &Rc<Export<W>>,
    ranges: &[PageRange],
) -> Option<()> {
    let volume = export.frames().volume()?;
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for range in ranges {
        let version = volume.version();
        for piece in pieces(&volume, *range).await? {
            if context.closing.get() {
                return None;
            }
            if context.cache.keeps_part(key(&piece.frame), &piece.pages()) {
                continue;
            }
            // No await between this check and the read: the log must have the data that the map named.
            if volume.version() == version || parent_log::is_of(export, &piece) {
                let data = parent_log::published(export, piece.run).await;
                batch.extend(data.map(|data| (piece.clone(), data)));
            }
            let before = bytes;
            bytes += piece.run.bytes();
            if before / STEP_BYTES < bytes / STEP_BYTES {
                context.world.yield_to_clients(false).await;
            }
            if before / BATCH_BYTES < bytes / BATCH_BYTES {
                keep(&context.cache, std::mem::take(&mut batch)).await;
            }
        }
    }
    keep(&context.cache, batch).await;
    Some(())
}

/// The extents that overlap `range`, each at its full length: the fill cache serves a read from a single entry.
async fn pieces<W: World>(volume: &Volume<W>, range: PageRange) -> Option<Vec<Piece>> {
    let mut found = Box::pin(volume.lookup(range)).await.ok()?;
    let frames = found.iter().filter_map(|(_, source)| match source {
        Source::Frame { frame, .. } => Some(frame.pages),
        Source::Zero => None,
    });
    let around = frames.fold(range, |all, it| PageRange {
        start: all.start.min(it.start),
        end: all.end.max(it.end),
    });
    if around != range {
        found = Box::pin(volume.lookup(around)).await.ok()?;
    }
    let pieces = found.into_iter().filter_map(Piece::of);
    Some(Vec::from_iter(
        pieces.filter(|it| it.run.overlap(range).is_some()),
    ))
}

async fn keep<W: World>(cache: &Cache<W>, batch: Vec<(Piece, Bytes)>) {
    let frames = batch.iter().filter_map(|(piece, data)| {
        let key = match piece.run == piece.frame.pages {
            true => key(&piece.frame),
            false => key(&piece.frame).part(&piece.pages())?,
        };
        Some((key, data.clone()))
    });
    let frames: Vec<(FillKey, Bytes)> = frames.collect();
    cache.fill_spilled(&frames, SPACE_WAIT_MAX).await;
}
