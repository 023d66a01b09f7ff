//! Published pages that are in use are appended again before their chunk goes.
//!
//! Chunks go in their order (rule 1), so without this a guest that overwrites a part of its disk pushes the rest out of a
//! cache that is many times as large as the disk.
//!
//! ```text
//!  oldest                                                     end
//!    | evicted next | <-- lead --> looked at here ... ...      | copies, between the clients' writes
//! ```
//!
//! Best effort, by a task that nobody waits for: where it falls behind, pages are evicted and fetched again. A chunk is the
//! unit of "in use", as a page is in the clock (Corbató: "A paging experiment with the Multics system", 1968);
//! `docs/internals/cache.md` has the rest.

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

/// A chunk is looked at when so much of the log, as one in so many, is left to be used before it.
const LEAD_SHARE: u64 = 8;
const LEAD_CHUNKS_MIN: u64 = 2;
/// Nothing is copied while more than so many eighths of the room for writes are live. Each turn of the log copies what is
/// live and wins the rest: at this bound the disk takes 3.5 pages for each that a client writes.
const LIVE_EIGHTHS_MAX: u64 = 5;
/// Chunks for which one look counts.
const DUE_CHUNKS_MAX: usize = 256;
/// Read and appended at a time. Clients' writes and flushes wait behind that much at most.
const STEP_PAGES_MAX: u32 = 64;
/// After each step: 128 MB/s at most.
const STEP_PAUSE: Duration = Duration::from_millis(2);

/// Pages of a volume that lie one after the other in the log.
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

/// A chunk in one of its lives.
type Source = (ChunkNo, Id);

/// Ends when the log stops.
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
    /// That the file may have.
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

    /// There is room that no client waits for.
    fn may_copy(&self, pages: u64) -> bool {
        let is_wanted = self.writers_waiting.get() + self.states_waiting.get() > 0;
        !is_wanted && !self.is_over() && self.log.borrow().has_room(pages, Spare::States)
    }

    /// `read` holds the log from `from` on, and their chunk is pinned.
    async fn copy(&self, wanted: &[Stretch], from: Position, read: &[u8]) {
        let byte = |at: u64| usize::try_from(at - from.0).expect("one step") * PAGE;
        let mut copies = Vec::new();
        // Asked again, and no await until they are appended: a copy must not land behind a write that came meanwhile.
        let wanted = live(&self.log.borrow(), wanted);
        for stretch in wanted {
            let data = &read[byte(stretch.at.0)..byte(stretch.end())];
            // What has decayed would get a sound checksum.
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
        // Reads go to the old place until then: if the log stops first, nothing is at the new one.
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

/// Chunks of writes from this ordinal on that go soon, with their ordinals and in their order, up to the first that is not
/// all published.
fn due(log: &Log, ordinal: u64, chunks_max: u64) -> Vec<(u64, Source)> {
    let lead = (chunks_max / LEAD_SHARE).max(LEAD_CHUNKS_MIN);
    let soon = lead.saturating_sub(unused(log, chunks_max));
    let Some((_, oldest)) = log.chunks.oldest_writes() else {
        return Vec::new();
    };
    let writes = log.chunks.writes_from(ordinal);
    let writes = writes.filter(|(_, it)| it.state != ChunkState::Evicting);
    // Ordinals are dense.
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
    // Mostly not even the first is.
    let count = match near.first().is_some_and(is_due) {
        true => near.partition_point(is_due),
        false => 0,
    };
    let due = near[..count].iter();
    due.map(|(no, it)| (it.ordinal, (*no, it.life))).collect()
}

/// The chunk of frames that goes first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NextFills {
    pub(crate) chunk: ChunkNo,
    /// As which it goes.
    pub(crate) age: u64,
    /// The same of the others.
    age_of: fn(&Chunk) -> u64,
}

impl NextFills {
    /// Whether fewer than `count` chunks of frames go before one of this age. Takes a look at that many.
    fn are_fewer_before(self, log: &Log, age: u64, count: usize) -> bool {
        let older = log.chunks.fills().take_while(|(_, it)| it.age < age);
        let before = older.filter(|(_, it)| (self.age_of)(it) < age);
        before.take(count).count() < count
    }
}

/// Chunks of frames may go in any order, so they need no copy: one is as young as its last read.
///
/// Unless that passes over more than a third of all that may go. One page that is in use keeps a whole chunk, and in the end each would
/// have one; and a warm-up counts on half of the cache. Takes a look at each that is passed over.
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

/// Whether a turn of the log wins enough if all that may be copied is.
fn is_roomy(log: &Log, chunks_max: u64) -> bool {
    let sealed = log.chunks.sealed_writes_count() as u64;
    let room = (unused(log, chunks_max) + sealed) * u64::from(log.chunk_pages);
    let served = log.volumes.values().filter(|volume| is_served(volume));
    served.map(|volume| volume.index.pages()).sum::<u64>() <= room / 8 * LIVE_EIGHTHS_MAX
}

/// Chunks that can be had without evicting any.
fn unused(log: &Log, chunks_max: u64) -> u64 {
    chunks_max.saturating_sub(log.chunks.used_count() as u64)
}

fn is_sealed_writes(chunk: &Chunk) -> bool {
    chunk.kind == ChunkKind::Writes && chunk.state == ChunkState::Sealed
}

fn is_here(log: &Log, (no, life): Source) -> bool {
    is_sealed_writes(log.chunk(no)) && log.chunk(no).life == life
}

/// What a volume has here that has left, or is about to, ages out.
fn is_served(volume: &Volume) -> bool {
    volume.state.attached && !volume.fenced && volume.damage.is_none()
}

/// The whole pages of a chunk's writes, in its order, in stretches of so many pages at most. Not those of moved records, which
/// the index has forgotten by the time that they are published.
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

/// The parts of them that a read would get, and nothing else. Not a page with newer sectors: its copy would lie behind
/// them, and outlive them (rule 1).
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
