//! Copies published pages that are still in use to the end of the log before their chunk is evicted.
//!
//! Chunks are evicted in order (rule 1). Without copying, a guest that keeps overwriting part of its disk would push
//! the rest out of a cache many times the disk's size.
//!
//! ```text
//!  oldest                                                     end
//!    | evicted next | <-- lead --> looked at here ... ...      | copies, between the clients' writes
//! ```
//!
//! Copying is a best-effort background task: if it falls behind, pages are evicted and fetched again. Use is tracked
//! per chunk, as the CLOCK algorithm does per page (Corbató: "A paging experiment with the Multics system", 1968). See
//! `docs/internals/cache.md`.

use std::rc::Rc;
use std::time::Duration;

use world::{Buf, File, World};

use crate::cache::Shared;
use crate::cache::shared::Pins;
use crate::format::chunk::{Batch, ChunkKind, SUPERBLOCK_BYTES};
use crate::format::record::{PAGE, Record};
use crate::index::{Found, Position};
use crate::log::{Chunk, ChunkNo, ChunkState, Log, Spare, Volume};
use crate::{Id, PAGE_BYTES, PageRange};

/// A chunk is examined when it is within `1 / LEAD_SHARE` of the log from eviction.
const LEAD_SHARE: u64 = 8;
const LEAD_CHUNKS_MIN: u64 = 2;
/// Copying stops while more than this many eighths of the write space are live. Each pass over the log copies the live
/// pages and frees the rest; at this limit, write amplification is 3.5.
const LIVE_EIGHTHS_MAX: u64 = 5;
/// Maximum chunks selected per iteration.
const DUE_CHUNKS_MAX: usize = 256;
/// Pages copied per step. Bounds the delay to client writes and flushes.
const STEP_PAGES_MAX: u32 = 64;
/// Limits copying to 128 MB/s.
const STEP_PAUSE: Duration = Duration::from_millis(2);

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

/// A chunk number and its life ID, which changes when the chunk is reused.
type Source = (ChunkNo, Id);

/// Runs until the log stops.
pub(crate) async fn copier<W: World>(shared: Rc<Shared<W>>) {
    let mut next_ordinal = 0;
    while shared.check().is_ok() {
        let due = due(&shared.log.borrow(), next_ordinal, shared.chunks_max());
        let Some((last, _)) = due.last() else {
            shared.turned.notified().await;
            continue;
        };
        next_ordinal = last + 1;
        if is_roomy(&shared.log.borrow(), shared.chunks_max()) {
            for (_, source) in due {
                Box::pin(shared.copy_chunk(source)).await;
            }
        }
        shared.world.sleep(STEP_PAUSE).await;
    }
}

impl<W: World> Shared<W> {
    /// The number of chunks that the file's size limit allows.
    fn chunks_max(&self) -> u64 {
        self.size_limit.get().saturating_sub(SUPERBLOCK_BYTES) / self.log.borrow().chunk_bytes()
    }

    async fn copy_chunk(self: &Rc<Self>, source: Source) {
        if !is_here(&self.log.borrow(), source) || !self.log.borrow().chunk(source.0).is_read {
            return;
        }
        let Ok(batches) = self.read_footer(source.0, source.1).await else {
            return;
        };
        let (written, step_pages) = {
            let log = self.log.borrow();
            let step_pages = STEP_PAGES_MAX.min(log.chunk_pages / 4).into();
            (written(&log, source.0, &batches, step_pages), step_pages)
        };
        drop(batches);
        let mut rest = &written[..];
        while let Some(first) = rest.first() {
            let step;
            let len = rest.partition_point(|it| it.end() <= first.at.0 + step_pages);
            (step, rest) = rest.split_at(len);
            if !self.copy_step(source, step).await {
                return;
            }
        }
    }

    /// False if the chunk is gone or cannot be read, or the log has stopped.
    async fn copy_step(self: &Rc<Self>, source: Source, step: &[Stretch]) -> bool {
        loop {
            if self.check().is_err() || !is_here(&self.log.borrow(), source) {
                return false;
            }
            let wanted = live(&self.log.borrow(), step);
            let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else {
                return true;
            };
            let (from, pages) = (first.at, last.end() - first.at.0);
            if !self.may_copy(pages) {
                self.turned.notified().await;
                continue;
            }
            let pins = Pins::of(self, source.0);
            let buf = Buf::zeroed(usize::try_from(pages).expect("one step") * PAGE);
            let (buf, read) = self.file.read_at(from.0 * PAGE_BYTES, buf).await;
            if read.is_err() {
                return false;
            }
            if !self.may_copy(pages) {
                continue;
            }
            self.copy(&wanted, from, &buf).await;
            drop(pins);
            self.world.sleep(STEP_PAUSE).await;
            return true;
        }
    }

    /// Whether there is free space and no client is waiting for it.
    fn may_copy(&self, pages: u64) -> bool {
        let is_wanted = self.writers_waiting.get() + self.states_waiting.get() > 0;
        !is_wanted && !self.is_over() && self.log.borrow().has_room(pages, Spare::States)
    }

    /// `read` contains the log's bytes starting at `from`. The source chunk must be pinned.
    async fn copy(&self, wanted: &[Stretch], from: Position, read: &[u8]) {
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
            if let Some(volume) = self.log.borrow_mut().volumes.get_mut(&old.volume) {
                volume.index.repoint(old.pages, old.at, to);
            }
            self.counters.borrow_mut().copied_pages += old.pages.pages();
        }
    }
}

/// Write chunks near eviction, with their ordinals, in order from `ordinal` up to the first dirty chunk.
fn due(log: &Log, ordinal: u64, chunks_max: u64) -> Vec<(u64, Source)> {
    let lead = (chunks_max / LEAD_SHARE).max(LEAD_CHUNKS_MIN);
    let soon = lead.saturating_sub(unused(log, chunks_max));
    let Some((_, oldest)) = log.chunks.oldest_writes() else {
        return Vec::new();
    };
    let writes = log.chunks.writes_from(ordinal);
    let writes = writes.filter(|(_, it)| it.state != ChunkState::Evicting);
    // Ordinals have no gaps.
    let writes_before = |it: &Chunk| it.ordinal - oldest.ordinal;
    let near = writes.take_while(|(_, it)| {
        it.state == ChunkState::Sealed && it.dirty == 0 && writes_before(it) < soon
    });
    let near: Vec<_> = near.take(DUE_CHUNKS_MAX).collect();
    let fills = next_fills(log);
    let is_due = |(_, it): &(ChunkNo, &Chunk)| {
        let room = usize::try_from(soon - writes_before(it)).unwrap_or(usize::MAX);
        fills.is_none_or(|fills| fills.are_fewer_before(log, it.age, room))
    };
    // Usually not even the first chunk is due.
    let count = match near.first().is_some_and(is_due) {
        true => near.partition_point(is_due),
        false => 0,
    };
    let due = near[..count].iter();
    due.map(|(no, it)| (it.ordinal, (*no, it.life))).collect()
}

/// The next fill chunk to evict.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextFills {
    pub(crate) chunk: ChunkNo,
    /// The chunk's effective age in the eviction order.
    pub(crate) age: u64,
    /// Computes the effective age of other fill chunks.
    age_of: fn(&Chunk) -> u64,
}

impl NextFills {
    /// Whether fewer than `count` fill chunks are evicted before a chunk of this age. Stops at `count` matches.
    fn are_fewer_before(self, log: &Log, age: u64, count: usize) -> bool {
        let older = log.chunks.fills().take_while(|(_, it)| it.age < age);
        let before = older.filter(|(_, it)| (self.age_of)(it) < age);
        before.take(count).count() < count
    }
}

/// Picks the least recently used fill chunk. Fill chunks can be evicted in any order, so they need no copying.
///
/// Falls back to FIFO if LRU would skip over a third of the clean chunks: one hot page retains a whole chunk,
/// eventually every chunk would have one, and a warm-up relies on half the cache. Linear in the chunks skipped.
pub(crate) fn next_fills(log: &Log) -> Option<NextFills> {
    let by = |age_of: fn(&Chunk) -> u64, (chunk, it)| NextFills {
        chunk,
        age: age_of(it),
        age_of,
    };
    let by_reads = |it| by(|it| it.age.max(it.read_age), it);
    let oldest = log.chunks.fills().next()?;
    let mut next = by_reads(oldest);
    for (passed, it) in (1..).zip(log.chunks.fills()) {
        next = std::cmp::min_by_key(next, by_reads(it), |it| it.age);
        if it.1.age >= next.age {
            break;
        }
        if passed > log.chunks.clean_count() / 3 {
            return Some(by(|it| it.age, oldest));
        }
    }
    Some(next)
}

/// Whether a pass over the log frees enough space even if all eligible pages are copied.
fn is_roomy(log: &Log, chunks_max: u64) -> bool {
    let sealed = log.chunks.sealed_writes_count() as u64;
    let room = (unused(log, chunks_max) + sealed) * u64::from(log.chunk_pages);
    let served = log.volumes.values().filter(|volume| is_served(volume));
    served.map(|volume| volume.index.pages()).sum::<u64>() <= room / 8 * LIVE_EIGHTHS_MAX
}

/// Chunks available without eviction.
fn unused(log: &Log, chunks_max: u64) -> u64 {
    chunks_max.saturating_sub(log.chunks.used_count() as u64)
}

fn is_sealed_writes(chunk: &Chunk) -> bool {
    chunk.kind == ChunkKind::Writes && chunk.state == ChunkState::Sealed
}

fn is_here(log: &Log, (no, life): Source) -> bool {
    is_sealed_writes(log.chunk(no)) && log.chunk(no).life == life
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
