//! The copier, which reinserts the hot pages of the chunks that are about to be evicted.
//!
//! ```text
//!  oldest                                                     end
//!    | evicted next | <-- lead --> examined here ... ...       | copies, between the clients' data
//! ```
//!
//! Eviction never waits for the copier, which needs space itself. If the copier falls behind, it slows the bulk writes
//! and fills that drive eviction instead. `log/usage.rs` has the policy.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use world::{Instant, World};

use crate::cache::Shared;
use crate::format::chunk::{ChunkKind, SUPERBLOCK_BYTES};
use crate::index::Position;
use crate::log::usage::{DECAY_PERIOD, Reinsertion, Tenant, Usage};
use crate::log::{ChunkNo, ChunkState, Log};
use crate::{Id, PAGE_BYTES};

/// A chunk is examined when it is within `1 / LEAD_SHARE` of the log from eviction.
const LEAD_SHARE: u64 = 8;
const LEAD_CHUNKS_MIN: u64 = 2;

/// Searches for due chunks while eviction advances by the lead. Each search visits the whole lead.
const SEARCHES_PER_LEAD: u64 = 32;

/// Eighths of the space that reinserted pages may fill. At this limit, write amplification is 3.5.
pub(crate) const LIVE_EIGHTHS_MAX: u64 = 5;

/// Pages copied per step. Bounds the delay to client writes and flushes.
pub(super) const STEP_PAGES_MAX: u32 = 64;

/// Limits copying to 128 MB/s while it has time.
const STEP_PAUSE: Duration = Duration::from_millis(2);

/// Limits bulk writes and fills to 40 MB/s while the copier is behind.
const PACE_PER_PAGE: Duration = Duration::from_micros(100);
/// The same, 4 MB/s, once most of the lead is used up.
const PACE_PER_PAGE_MAX: Duration = Duration::from_millis(1);
const PACE_WAIT_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(crate) struct Pacing {
    /// Set while the copier is behind, to the tenant whose hot pages it is saving.
    behind_for: Cell<Option<Tenant>>,
    until: Cell<Instant>,
    /// The count of [`Shared::allocations`] beyond which the rest of the lead is reserved for copies and writes.
    fills_stop_at: Cell<Option<u64>>,
}

/// A chunk under examination.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) no: ChunkNo,
    /// Changes when the chunk is reused.
    pub(super) life: Id,
    pub(super) rule: Reinsertion,
    /// The count of [`Shared::allocations`] at which the chunk has used up half of the lead.
    late_at: u64,
}

impl Source {
    pub(super) fn is_here(&self, log: &Log) -> bool {
        log.chunk(self.no).state == ChunkState::Sealed && log.chunk(self.no).life == self.life
    }

    pub(super) fn usage(&self, log: &Log, at: Position) -> Usage {
        log.chunk(self.no)
            .usage
            .get(log.place_of(at).1 as usize)
            .copied()
            .unwrap_or_default()
    }
}

/// Runs until the log stops.
pub(crate) async fn copier<W: World>(shared: Rc<Shared<W>>) {
    let (started, mut search_at) = (shared.world.now(), 0);
    // The last count of allocations, and the first age after it. A chunk is renewed at most once per allocation.
    let mut last = (0, 0);
    while shared.check().is_ok() {
        shared.log.borrow_mut().chunks.period =
            (shared.world.now() - started).as_secs() / DECAY_PERIOD.as_secs();
        let (lead, now) = (
            (shared.chunks_max() / LEAD_SHARE).max(LEAD_CHUNKS_MIN),
            shared.allocations(),
        );
        if now > last.0 {
            last = (now, shared.log.borrow().next_age);
        }
        let mut found = Vec::new();
        if now >= search_at {
            shared.apply_reports();
            search_at = now + lead / SEARCHES_PER_LEAD;
            let distances = shared.unused_chunks()..lead;
            found = due(&shared.log.borrow(), distances, shared.spills_any());
            found.retain(|(_, no, _)| shared.log.borrow().chunk(*no).age < last.1);
        }
        if found.is_empty() {
            shared.pacing.fills_stop_at.set(None);
            shared.turned.notified().await;
            continue;
        }
        // A renewed chunk no longer stands between the others and their eviction.
        let mut renewed = 0;
        for (distance, no, life) in found {
            let source = Source {
                no,
                life,
                rule: shared.reinsertion(no),
                late_at: (now + distance).saturating_sub(lead / 2 + renewed),
            };
            shared
                .pacing
                .fills_stop_at
                .set(Some(source.late_at + lead / 8));
            Box::pin(shared.examine(source)).await;
            let log = shared.log.borrow();
            renewed += u64::from(source.is_here(&log) && !log.chunk(no).is_examined);
        }
        shared.world.yield_now().await;
    }
}

/// The chunks that have been read and are next in the eviction order, each with the allocations left until its eviction.
/// With `spills`, unread write chunks count too.
fn due(log: &Log, distances: std::ops::Range<u64>, spills: bool) -> Vec<(u64, ChunkNo, Id)> {
    let writes = log
        .chunks
        .writes_from(0)
        .filter(|(_, it)| it.state != ChunkState::Evicting);
    let mut writes = writes
        .take_while(|(_, it)| it.state == ChunkState::Sealed && it.dirty == 0)
        .peekable();
    let mut fills = log.chunks.fills().peekable();
    let by_age = std::iter::from_fn(|| {
        writes
            .next_if(|(_, write)| fills.peek().is_none_or(|(_, fill)| write.age < fill.age))
            .or_else(|| fills.next())
    });
    distances
        .zip(by_age)
        .filter(|(_, (_, it))| {
            it.awaits_copier() || spills && it.kind == ChunkKind::Writes && !it.is_examined
        })
        .map(|(distance, (no, it))| (distance, no, it.life))
        .collect()
}

impl<W: World> Shared<W> {
    async fn examine(self: &Rc<Self>, source: Source) {
        if !source.is_here(&self.log.borrow()) {
            return;
        }
        let batches = self
            .read_footer(source.no, source.life)
            .await
            .unwrap_or_default();
        let kind = self.log.borrow().chunk(source.no).kind;
        match kind {
            _ if !source.is_here(&self.log.borrow()) => return,
            ChunkKind::Writes => self.copy_writes(source, batches).await,
            ChunkKind::Fills if self.renew_if_hot(source, &batches) => return,
            ChunkKind::Fills => self.copy_frames(source, &batches).await,
        }
        self.pacing.behind_for.set(None);
        let mut log = self.log.borrow_mut();
        if source.is_here(&log) {
            log.chunks.clear_usage(source.no);
            log.chunk_mut(source.no).is_examined = true;
        }
    }

    fn reinsertion(&self, no: ChunkNo) -> Reinsertion {
        let mut log = self.log.borrow_mut();
        let budget = self.size_limit.get().saturating_sub(log.dirty_bytes) / PAGE_BYTES / 8
            * LIVE_EIGHTHS_MAX;
        Reinsertion {
            share: log.chunks.hot.fair_share(budget),
            decays: log.chunk(no).period != log.chunks.period,
        }
    }

    /// Pauses before a step, unless hot pages of `tenant` are running out of time.
    pub(super) async fn begin_step(&self, source: Source, tenant: Option<Tenant>) {
        self.pacing
            .behind_for
            .set(tenant.filter(|_| self.allocations() > source.late_at));
        match self.pacing.behind_for.get() {
            Some(_) => self.world.yield_now().await,
            None => self.world.sleep(STEP_PAUSE).await,
        }
    }

    pub(super) async fn wait_for_space(&self) {
        world::race::race(self.turned.notified(), self.space_freed.notified()).await;
    }

    /// If the copier is behind, the time at which a fill, or a bulk write by `writer`, may add `pages` to the cache.
    pub(crate) fn paced_until(&self, writer: Option<Id>, pages: u64) -> Option<Instant> {
        let (tenant, log) = (self.pacing.behind_for.get()?, self.log.borrow());
        let is_exempt = |id| {
            Tenant::of(id) == tenant
                || log
                    .volumes
                    .get(&id)
                    .is_none_or(|it| it.dirty_bytes < log.chunk_bytes())
        };
        if writer.is_some_and(is_exempt) {
            return None;
        }
        let now = self.world.now();
        let pace = if self.must_defer_fills() {
            PACE_PER_PAGE_MAX
        } else {
            PACE_PER_PAGE
        };
        let until =
            self.pacing.until.get().max(now) + pace * u32::try_from(pages).unwrap_or(u32::MAX);
        self.pacing.until.set(until.min(now + PACE_WAIT_MAX));
        Some(self.pacing.until.get())
    }

    /// Whether a new frame could evict hot pages before they are copied. Frames arrive in bursts, which pacing misses.
    pub(crate) fn must_defer_fills(&self) -> bool {
        self.pacing
            .fills_stop_at
            .get()
            .is_some_and(|it| self.allocations() > it)
    }

    /// Counts the chunks that have been prepared. In a full cache, each one evicts another.
    fn allocations(&self) -> u64 {
        let log = self.log.borrow();
        log.next_ordinal + log.next_fill_ordinal
    }

    /// Chunks available without eviction.
    pub(super) fn unused_chunks(&self) -> u64 {
        self.chunks_max()
            .saturating_sub(self.log.borrow().chunks.used_count() as u64)
    }

    /// The number of chunks that the file's size limit allows.
    fn chunks_max(&self) -> u64 {
        self.size_limit.get().saturating_sub(SUPERBLOCK_BYTES) / self.log.borrow().chunk_bytes()
    }
}
