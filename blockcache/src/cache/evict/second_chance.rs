//! Copies published pages that are still in use to the end of the log before their chunk is evicted.
//!
//! Chunks are evicted in order (rule 1). Without copying, a guest that keeps overwriting part of its disk would push
//! the rest out of a cache many times the disk's size.
//!
//! While the cache has room for all pages of the open volumes, one read saves every page of its chunk. Otherwise only
//! the hot pages are copied.

use std::rc::Rc;

use world::{Buf, File, World};

use super::copier::{LIVE_EIGHTHS_MAX, STEP_PAGES_MAX, Source};
use crate::cache::Shared;
use crate::cache::shared::Pins;
use crate::format::chunk::Batch;
use crate::format::record::{PAGE, Record};
use crate::index::{Found, Position};
use crate::log::{ChunkNo, Log, Spare, Volume};
use crate::{Id, PAGE_BYTES, PageRange};

/// Pages of a volume that are contiguous in the log.
#[derive(Clone, Copy, Debug)]
struct Stretch {
    volume: Id,
    pages: PageRange,
    at: Position,
}

impl Stretch {
    fn part(&self, pages: PageRange) -> Self {
        let at = Position(self.at.0 + (pages.start.0 - self.pages.start.0));
        Self { pages, at, ..*self }
    }

    fn end(&self) -> u64 {
        self.at.0 + self.pages.pages()
    }
}

impl<W: World> Shared<W> {
    pub(super) async fn copy_writes(self: &Rc<Self>, source: Source, batches: Vec<Batch>) {
        let step_pages = STEP_PAGES_MAX.min(self.log.borrow().chunk_pages / 4).into();
        let all = written(&self.log.borrow(), source.no, &batches, step_pages);
        drop(batches);
        let kept = {
            let log = self.log.borrow();
            match log.chunk(source.no).awaits_copier() && is_roomy(&log, self.unused_chunks()) {
                true => all.clone(),
                false => hot(&log, source, &all),
            }
        };
        let mut rest = &kept[..];
        while let Some(first) = rest.first() {
            let step;
            let len = rest.partition_point(|it| it.end() <= first.at.0 + step_pages);
            (step, rest) = rest.split_at(len);
            if !self.copy_step(source, step).await {
                return;
            }
        }
        if self.spills_any() && source.is_here(&self.log.borrow()) {
            let left = live(&self.log.borrow(), &all).into_iter();
            self.announce_spills(left.map(|it| (it.volume, it.pages)));
        }
    }

    /// False if the chunk is gone or cannot be read, or the log has stopped.
    async fn copy_step(self: &Rc<Self>, source: Source, step: &[Stretch]) -> bool {
        loop {
            if self.check().is_err() || !source.is_here(&self.log.borrow()) {
                return false;
            }
            let wanted = live(&self.log.borrow(), step);
            let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
                return true;
            };
            let (from, pages) = (first.at, last.end() - first.at.0);
            let usage = source.usage(&self.log.borrow(), from);
            self.begin_step(source, usage.is_hot().then(|| usage.tenant()))
                .await;
            if !source.is_here(&self.log.borrow()) {
                return false;
            }
            if !self.may_copy(pages) {
                self.wait_for_space().await;
                continue;
            }
            let pins = Pins::of(self, source.no);
            let buf = Buf::zeroed(usize::try_from(pages).expect("one step") * PAGE);
            let (buf, read) = self.file.read_at(from.0 * PAGE_BYTES, buf).await;
            if read.is_err() {
                return false;
            }
            if !self.may_copy(pages) {
                continue;
            }

            self.copy(source, &wanted, from, &buf).await;
            drop(pins);

            return true;
        }
    }

    /// Whether there is free space and no client is waiting for it.
    fn may_copy(&self, pages: u64) -> bool {
        let is_wanted =
            self.writers_waiting.get() + self.states_waiting.get() > self.writers_at_bound.get();
        !is_wanted && !self.is_over() && self.log.borrow().has_room(pages, Spare::States)
    }

    /// `read` contains the log's bytes starting at `from`. The source chunk must be pinned.
    async fn copy(&self, source: Source, wanted: &[Stretch], from: Position, read: &[u8]) {
        let byte = |at: u64| usize::try_from(at - from.0).expect("one step") * PAGE;
        let mut copies = Vec::new();
        // Recheck liveness and do not await before appending: a copy must not land after a newer write.
        let wanted = live(&self.log.borrow(), wanted);
        for stretch in wanted {
            let data = &read[byte(stretch.at.0)..byte(stretch.end())];
            // Copying a corrupt page would give it a valid checksum.
            if self.check_pages(stretch.at, data).is_ok() {
                let mut log = self.log.borrow_mut();
                let placed = log.append_copy(stretch.volume, stretch.pages.start, data);
                copies.extend(
                    placed
                        .into_iter()
                        .map(|(pages, to)| (stretch.part(pages), to)),
                );
            }
        }
        self.space_wanted.notify_one();
        // Reads use the old position until the copies are committed, because the log may stop before writing them.
        if self.all_committed().await.is_err() {
            return;
        }
        for (old, to) in copies {
            let mut log = self.log.borrow_mut();
            let usage = Vec::from_iter((old.at.0..old.end()).map(|at| {
                log.chunks
                    .hot
                    .reinsert(source.usage(&log, Position(at)), source.rule)
            }));
            if usage.iter().any(Option::is_some) {
                log.update_usage(to, old.pages.pages(), |page, _| {
                    usage[page].unwrap_or_default()
                });
            }
            if let Some(volume) = log.volumes.get_mut(&old.volume) {
                volume.index.repoint(old.pages, old.at, to);
            }
            self.counters.borrow_mut().copied_pages += old.pages.pages();
        }
    }
}

/// Whether a pass over the log frees enough space even if all eligible pages are copied.
fn is_roomy(log: &Log, unused_chunks: u64) -> bool {
    let sealed = log.chunks.sealed_writes_count() as u64;
    let room = (unused_chunks + sealed) * u64::from(log.chunk_pages);
    let served = log.volumes.values().filter(|volume| is_served(volume));
    served.map(|volume| volume.index.pages()).sum::<u64>() <= room / 8 * LIVE_EIGHTHS_MAX
}

/// Pages of detached, fenced or damaged volumes are left to age out.
fn is_served(volume: &Volume) -> bool {
    volume.state.attached && !volume.fenced && volume.damage.is_none()
}

/// A chunk's full-page writes in log order, split into at most `pages_max` pages each. Skips relocated records, which
/// leave the index by the time they are published.
fn written(log: &Log, no: ChunkNo, batches: &[Batch], pages_max: u64) -> Vec<Stretch> {
    let mut stretches = Vec::new();
    for (page, record) in batches.iter().flat_map(Batch::placed) {
        let Record::Write { stamp, start, crcs } = record else {
            continue;
        };
        let whole = Stretch {
            volume: stamp.volume,
            pages: PageRange::new(start.0, start.0 + crcs.len() as u64),
            at: log.position(no, page),
        };
        let mut from = start.0;
        while from < whole.pages.end.0 {
            let to = (from + pages_max).min(whole.pages.end.0);
            stretches.push(whole.part(PageRange::new(from, to)));
            from = to;
        }
    }
    stretches
}

/// The parts of `stretches` whose usage earns them another pass.
fn hot(log: &Log, source: Source, stretches: &[Stretch]) -> Vec<Stretch> {
    let mut hot: Vec<Stretch> = Vec::new();
    for stretch in stretches {
        let pages = (stretch.pages.start.0..stretch.pages.end.0)
            .map(|page| stretch.part(PageRange::new(page, page + 1)));
        for page in pages.filter(|it| {
            log.chunks
                .hot
                .reinsert(source.usage(log, it.at), source.rule)
                .is_some()
        }) {
            match hot
                .last_mut()
                .filter(|last| last.end() == page.at.0 && page.at != stretch.at)
            {
                Some(last) => last.pages.end = page.pages.end,
                None => hot.push(page),
            }
        }
    }
    hot
}

/// The parts of `stretches` that a read would return unchanged. Excludes pages with newer sector writes: the copy would
/// follow those in the log and outlive them (rule 1).
fn live(log: &Log, stretches: &[Stretch]) -> Vec<Stretch> {
    let mut live = Vec::new();
    for stretch in stretches {
        let Some(volume) = log.volumes.get(&stretch.volume).filter(|it| is_served(it)) else {
            continue;
        };
        for (pages, found) in volume.index.lookup(stretch.pages, volume.state.published) {
            let part = stretch.part(pages);
            live.extend((found == Found::Log(part.at)).then_some(part));
        }
    }
    live
}
