//! Reinserts the hot pages of a fill chunk. They become partial frames, so a hot page does not keep its whole frame.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use world::World;

use super::copier::{STEP_PAGES_MAX, Source};
use crate::FillKey;
use crate::cache::Shared;
use crate::cache::read::fills::Way;
use crate::cache::shared::Pins;
use crate::format::chunk::Batch;
use crate::format::record::{PAGE, Record};
use crate::index::Position;
use crate::log::Log;
use crate::log::usage::Usage;

/// If at most this fraction of a frame was read, one read makes those pages hot. They were not part of a scan, and
/// fetching them again would evict far more than they occupy.
const SPARSE_SHARE: usize = 4;

/// Adjacent pages of a frame that are reinserted.
struct Piece {
    key: FillKey,
    at: Position,
    usage: Vec<Usage>,
}

impl<W: World> Shared<W> {
    /// Moves a chunk whose data is mostly hot to the end of the eviction order, which needs no copying.
    pub(super) fn renew_if_hot(&self, source: Source, batches: &[Batch]) -> bool {
        let mut log = self.log.borrow_mut();
        let pieces = hot_pieces(&log, source, batches);
        if pieces.iter().map(|it| it.usage.len()).sum::<usize>() < log.chunk_pages as usize / 4 * 3
        {
            return false;
        }
        log.chunks.clear_usage(source.no);
        for Piece { at, usage, .. } in pieces {
            log.update_usage(at, usage.len() as u64, |page, _| usage[page]);
        }
        let age = log.next_age;
        log.next_age += 1;
        log.chunks.change(source.no, |it| it.age = age);
        true
    }

    pub(super) async fn copy_frames(self: &Rc<Self>, source: Source, batches: &[Batch]) {
        let mut pieces = hot_pieces(&self.log.borrow(), source, batches)
            .into_iter()
            .peekable();
        while let Some(tenant) = pieces.peek().map(|it| it.usage[0].tenant()) {
            self.begin_step(source, Some(tenant)).await;
            if self.is_over() || !source.is_here(&self.log.borrow()) {
                return;
            }
            let (pins, mut pages) = (Pins::of(self, source.no), 0);
            let (mut frames, mut usages) = (Vec::new(), Vec::new());
            while let Some(Piece { key, at, usage }) =
                pieces.next_if(|_| pages < STEP_PAGES_MAX as usize)
            {
                pages += usage.len();
                let mut data = vec![0; usage.len() * PAGE];
                if self.read_log(at, &mut data).await.is_ok() {
                    frames.push((key, Bytes::from(data)));
                    usages.push(usage);
                }
            }
            // The reclaimer may need this chunk to make room for the copies.
            drop(pins);
            self.reinsert_frames(&frames, usages).await;
        }
    }

    async fn reinsert_frames(
        self: &Rc<Self>,
        frames: &[(FillKey, Bytes)],
        usages: Vec<Vec<Usage>>,
    ) {
        let mut patience = std::time::Duration::from_secs(1);
        let gives_up = || self.awaits_publish();
        self.fill_in(None, frames, Way::Copy, (&mut patience, gives_up))
            .await;
        let mut log = self.log.borrow_mut();
        for ((key, _), usage) in frames.iter().zip(usages) {
            if let Some(copy) = log.fills.get(*key) {
                log.update_usage(copy.at, usage.len() as u64, |page, _| usage[page]);
            }
        }
    }
}

fn hot_pieces(log: &Log, source: Source, batches: &[Batch]) -> Vec<Piece> {
    let mut pieces = Vec::new();
    for (page, record) in batches.iter().flat_map(Batch::placed) {
        let first = log.position(source.no, page);
        if let Record::Fill { key, crcs } = record
            && log.fills.get(*key).is_some_and(|it| it.at == first)
        {
            let usage = Vec::from_iter(
                (first.0..)
                    .take(crcs.len())
                    .map(|at| source.usage(log, Position(at))),
            );
            let kept = adjusted(*key, usage)
                .into_iter()
                .map(|it| log.chunks.hot.reinsert(it, source.rule));
            pieces.extend(runs(&Vec::from_iter(kept)).filter_map(|(pages, usage)| {
                let key = if usage.len() == crcs.len() {
                    *key
                } else {
                    key.narrow(&pages)?
                };
                Some(Piece {
                    key,
                    at: Position(first.0 + u64::from(pages.start)),
                    usage,
                })
            }));
        }
    }
    pieces
}

/// The usage by which a frame's pages are judged.
fn adjusted(key: FillKey, usage: Vec<Usage>) -> Vec<Usage> {
    let whole = 0..u32::try_from(usage.len()).expect("one record");
    if key.narrow(&whole).is_none() {
        // Metadata cannot be cached in part.
        let most_read = usage
            .iter()
            .copied()
            .max_by_key(|it| it.reads())
            .unwrap_or_default();
        return vec![most_read; usage.len()];
    }
    let is_sparse = usage.iter().filter(|it| it.reads() > 0).count() <= usage.len() / SPARSE_SHARE;
    usage
        .into_iter()
        .map(|it| if is_sparse { it.promoted() } else { it })
        .collect()
}

fn runs(kept: &[Option<Usage>]) -> impl Iterator<Item = (Range<u32>, Vec<Usage>)> {
    let mut end = 0;
    kept.chunk_by(|a, b| a.is_some() == b.is_some())
        .filter_map(move |run| {
            let start = end;
            end += u32::try_from(run.len()).expect("one record");
            Some((start..end, run.iter().copied().collect::<Option<_>>()?))
        })
}
