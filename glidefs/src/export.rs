//! An open volume as a block device. Turns byte ranges into cache calls, and rejects what the export's role forbids.
//!
//! An acknowledged write is in the cache log. A read returns the log's data overlaid on the published map. A fenced,
//! vanished or released export acknowledges no write. Reads wait a bounded time for the store, and each cause of errors
//! is logged once, not per request.
//!
//! ```text
//!             fenced by another epoch ──────────────► Fenced ──► (last client leaves) gone
//!            /            root gone ────────────────► Vanished
//! ReadWrite ── idle, drained ─► Leaving ─► (detached, or detach abandoned) Closed
//! Damaged   ── (the loss is accepted) Closed
//! ReadOnly  ── (last client leaves) gone; promoted: replaced by a ReadWrite export
//! Prepared  ── (prepared again) replaced by a newer one; promoted: replaced by a ReadWrite export
//! ```
//!
//! The members of a group (rule 30) are opened together and change roles together ([`group`]).
//!
//! An export never returns to an earlier role: reopening creates a new [`Export`]. Read-only connections stay at their
//! cut until a promote on this node moves them to the new export (rule 23).
//!
//! [`registry`] resolves names and admits clients, and [`crate::sync`] publishes data to the store.

pub(crate) mod causes;
pub mod clients;
pub mod connection;
pub mod context;
pub mod document;
pub(crate) mod group;
pub mod journal;
pub(crate) mod meter;
pub(crate) mod open;
pub(crate) mod pause;
pub(crate) mod prefetch;
pub(crate) mod read;
pub mod registry;
pub(crate) mod sync_requests;
mod write;

use std::cell::{Cell, OnceCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{
    Cache, CacheError, CacheVolume, Known, LocalVolume, Missing, PAGE_BYTES, PageRange,
    SECTOR_BYTES,
};
use bytes::Bytes;
use futures_util::StreamExt;
use glidefs_nbd::buffers::Payload;
use glidefs_nbd::device::{IoError, PREFETCH_HELD_BYTES};
use glidefs_volume::{Limits, RootView, SHORT_LOOKUP_PAGES_MAX, Volume};
use world::World;
use world::race::{First, race};

use crate::backoff::Backoff;
#[doc(hidden)]
pub use crate::compat::export::*;
use crate::control::IoDocument;
use causes::Causes;
use clients::Clients;
use clients::departed::Content;
use clients::rate_limit::RateLimiter;
use group::Fellows;
use meter::Meter;
use prefetch::hot::Hot;
use prefetch::warm_up::Warm;
use prefetch::working_set::WorkingSet;
use read::fetch_scheduler::FetchScheduler;
use read::fork_base::{Base, Lineage};
use read::frames::{Frames, index, place};
use read::read_ahead::ReadAhead;
use sync_requests::SyncRequests;

const READ_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(8),
};
/// Limits of one prefetch request: total size, piece size and concurrent pieces.
const PREFETCH_BYTES_MAX: u64 = 64 << 20;
const PREFETCH_PIECE_BYTES: u64 = 2 << 20;
const PREFETCH_PIECES_MAX: usize = 2;
const _: () = assert!(PREFETCH_PIECE_BYTES * PREFETCH_PIECES_MAX as u64 <= PREFETCH_HELD_BYTES);

/// What an export may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    ReadWrite,
    /// Another node owns the volume. The export shows the cut that was current at connect.
    ReadOnly,
    /// Another node owns the volume, and this one is the target of a live migration. The export is announced as
    /// writable and shows the cut of the last prepare. Writes wait for the promote.
    Prepared,
    /// No client is connected, all writes are published, and the detach is in progress.
    Leaving,
    /// Unpublished writes are missing. The remaining data is readable, but writes and flushes fail until an operator
    /// accepts the loss.
    Damaged,
    /// The root has moved on to another epoch.
    Fenced,
    /// The root is gone from the store.
    Vanished,
    /// Detached, or closed in order to be reopened.
    Closed,
}

/// An open volume.
#[derive(Debug)]
pub struct Export<W: World> {
    world: W,
    name: String,
    size_bytes: Cell<u64>,
    role: Cell<Role>,
    /// Whether all acknowledged writes were published when the `ReadWrite` role ended (rule 15).
    ended_clean: Cell<bool>,
    /// None for a read-only export.
    local: Option<CacheVolume<W>>,
    frames: Rc<Frames<W>>,
    ahead: Rc<ReadAhead<W>>,
    meter: Rc<Meter>,
    read_wait: Duration,
    /// The server's rate limits, which apply to each export.
    limits_max: Limits,
    rate_limiter: RateLimiter,
    /// The server is stopping, so requests no longer wait for the store or for a promote.
    stops: Cell<bool>,
    pub(crate) clients: Clients,
    pub(crate) pause: pause::Pause,
    /// The members of the export's group.
    pub(crate) fellows: Fellows<W>,
    pub(crate) orders: SyncRequests,
    pub(crate) causes: Causes,
    /// The journal and this export's member number in it. Unset while the durability has always been local.
    pub(crate) journal: OnceCell<(Rc<journal::Journal<W>>, u8)>,
    /// Progress of the cache warm-up.
    pub(crate) warm: Warm,
    pub(crate) hot: Hot,
    pub(crate) working_set: WorkingSet,
    /// A maintenance pass is queued.
    pub(crate) is_to_be_tidied: Cell<bool>,
    /// The export that replaced this prepared or read-only one.
    successor: OnceCell<Rc<Self>>,
    /// The content when this node lost the right to write.
    ended_as: Cell<Option<Content>>,
    /// When a promote with a generation last confirmed that this node owns the volume.
    pub(crate) placed_at: Cell<Option<world::Instant>>,
}

/// The arguments of [`Export::new`].
#[derive(Debug)]
pub(crate) struct Parts<W: World> {
    pub(crate) world: W,
    pub(crate) cache: Cache<W>,
    /// `ReadWrite`, `ReadOnly`, `Prepared` or `Damaged`.
    pub(crate) role: Role,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    /// `None` if the export does not read from the log.
    pub(crate) local: Option<CacheVolume<W>>,
    /// `None` if the export was resumed without the store.
    pub(crate) volume: Option<Volume<W>>,
    /// Set for an unpublished fork.
    pub(crate) base: Option<Rc<Base<W>>>,
    /// The shard's scheduler for store fetches.
    pub(crate) turns: Rc<FetchScheduler>,
    pub(crate) siblings: context::shard_map::ShardMap,
    pub(crate) lineage: Rc<Lineage<W>>,
    pub(crate) meter: Rc<Meter>,
    /// [`context::ExportConfig::read_wait`].
    pub(crate) read_wait: Duration,
    /// [`context::ExportConfig::limits`].
    pub(crate) limits: Limits,
}

impl<W: World> Export<W> {
    pub(crate) fn new(parts: Parts<W>) -> Rc<Self> {
        assert!(
            parts.size_bytes.is_multiple_of(SECTOR_BYTES),
            "size of {} bytes is not whole sectors",
            parts.size_bytes
        );
        assert!(
            parts.local.is_some() || parts.volume.is_some(),
            "a read-only export needs a volume to read"
        );
        assert!(
            parts.role != Role::ReadWrite || parts.local.is_some(),
            "writes go to the log"
        );
        let own = parts.volume.as_ref().map(|volume| volume.root().limits);
        let rate_limiter = RateLimiter::new(parts.limits.and(own.unwrap_or_default()));
        let frames = Frames::new(&parts);
        let ahead = ReadAhead::new(&parts, Rc::clone(&frames));
        Rc::new(Self {
            clients: Clients::none_at(parts.world.now()),
            world: parts.world,
            name: parts.name,
            size_bytes: Cell::new(parts.size_bytes),
            role: Cell::new(parts.role),
            ended_clean: Cell::new(parts.role != Role::Damaged),
            local: parts.local,
            frames,
            ahead,
            meter: parts.meter,
            read_wait: parts.read_wait,
            limits_max: parts.limits,
            rate_limiter,
            stops: Cell::new(false),
            fellows: Fellows::default(),
            pause: pause::Pause::default(),
            orders: SyncRequests::default(),
            causes: Causes::default(),
            journal: OnceCell::new(),
            warm: Warm::default(),
            hot: Hot::default(),
            working_set: WorkingSet::default(),
            is_to_be_tidied: Cell::new(false),
            successor: OnceCell::new(),
            ended_as: Cell::new(None),
            placed_at: Cell::new(None),
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn role(&self) -> Role {
        self.role.get()
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.get()
    }

    /// Aborts requests that are waiting for the store or for a promote.
    pub(crate) fn stop(&self) {
        self.stops.set(true);
        self.hot.news.notify_waiters();
        self.rate_limiter.look_again();
        self.orders.news.notify_waiters();
    }

    pub(crate) fn stops(&self) -> bool {
        self.stops.get()
    }

    pub(crate) fn meter(&self) -> &Meter {
        &self.meter
    }

    pub(crate) fn world(&self) -> &W {
        &self.world
    }

    pub(crate) fn frames(&self) -> &Rc<Frames<W>> {
        &self.frames
    }

    pub(crate) fn local(&self) -> Option<&CacheVolume<W>> {
        self.local.as_ref()
    }

    pub(crate) fn local_state(&self) -> Option<LocalVolume> {
        self.local.as_ref().and_then(CacheVolume::state)
    }

    /// The root as last read or published; none while the store has not been reached.
    pub(crate) fn root(&self) -> Option<RootView> {
        self.frames.volume().map(|volume| volume.root())
    }

    /// The current content, or `None` if this node does not write the volume.
    pub(crate) fn content(&self) -> Option<Content> {
        if let Some(content) = self.ended_as.get() {
            // The log's current state may belong to a later export.
            return Some(content);
        }
        let local = self.local_state()?;
        // If the root holds the last write, it knows which epoch published it.
        let root = self.root().filter(|root| root.cut == local.last);
        Some(Content {
            volume: local.id,
            epoch: root.as_ref().map_or(local.epoch, |root| root.cut_epoch),
            last: local.last,
            is_stored: root.is_some(),
        })
    }

    /// Whether this is an unpublished fork.
    pub(crate) fn is_pending_fork(&self) -> bool {
        self.frames.base().is_some()
    }

    /// Open connections can use the new space at once, although NBD cannot tell their clients.
    pub(crate) fn set_size(&self, size_bytes: u64) {
        assert!(
            size_bytes >= self.size_bytes.get(),
            "an export never shrinks"
        );
        self.size_bytes.set(size_bytes);
    }

    /// The effective rate limits.
    pub(crate) fn limits(&self) -> Limits {
        self.rate_limiter.limits()
    }

    /// Applies the volume's new rate limits, capped by the server's.
    pub(crate) fn set_limits(&self, own: Limits) {
        self.rate_limiter
            .set(self.limits_max.and(own), self.world.now());
    }

    /// Removes all rate limits, which releases the queued requests.
    pub(crate) fn lift_limits(&self) {
        self.rate_limiter.set(Limits::default(), self.world.now());
    }

    /// Waits until the rate limiter admits a request of `bytes`.
    pub(crate) async fn keep_pace(&self, bytes: u64) {
        let has_ended = || matches!(self.role(), Role::Fenced | Role::Vanished | Role::Closed);
        let is_over = || self.stops() || has_ended();
        let waited = self.rate_limiter.admit(&self.world, bytes, is_over).await;
        if !waited.is_zero() {
            self.count(|io| {
                io.limited_requests += 1;
                io.limited_us += u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
            });
        }
    }

    pub(crate) fn count(&self, add: impl FnOnce(&mut IoDocument)) {
        let mut io = self.meter.io.get();
        add(&mut io);
        self.meter.io.set(io);
    }

    /// Ends the right to write. After a fence or a vanished root, writes that wait for cache space fail.
    pub(crate) fn end(&self, role: Role) {
        assert!(
            !matches!(
                role,
                Role::ReadWrite | Role::ReadOnly | Role::Prepared | Role::Damaged
            ),
            "{role:?} is no end"
        );
        if self.role.get() == Role::ReadWrite {
            let clean = self.local_state().is_none_or(|l| l.last <= l.published);
            self.ended_clean.set(clean);
            self.ended_as.set(self.content());
        }
        let had_it = matches!(self.role.get(), Role::ReadWrite | Role::Leaving);
        if let Some(volume) = self.frames().volume().filter(|_| had_it)
            && role != Role::Leaving
        {
            volume.resign();
        }
        self.role.set(role);
        self.hot.news.notify_waiters();
        self.rate_limiter.look_again();
        if let (Role::Fenced | Role::Vanished, Some(local)) = (role, &self.local) {
            local.fence();
        }
        self.orders.wake.notify_one();
        self.orders.news.notify_waiters();
    }

    /// Replaces this prepared, read-only or paused export with `successor`, which takes over its clients and their pending
    /// requests.
    pub(crate) fn give_way(&self, successor: &Rc<Self>) {
        match self.role() {
            Role::Prepared | Role::Closed => {
                successor.clients.take_over(&self.clients);
                successor.hot.take_over(&self.hot);
            }
            Role::ReadOnly => successor.clients.adopt_readers(&self.clients),
            role => unreachable!("a {role:?} export has no successor"),
        }
        // The guest is already running, so its next reads are not a boot working set.
        successor.working_set.forget();
        let set = self.successor.set(Rc::clone(successor));
        set.expect("it gives way once");
        self.end(Role::Closed);
    }

    /// Lets the requests that a pause has held back continue.
    pub(crate) fn unpause(&self) {
        self.pause.clear();
        self.orders.cancel_leave();
        self.orders.news.notify_waiters();
    }

    /// The export that replaced this one, if any.
    pub(crate) fn successor(&self) -> Option<&Rc<Self>> {
        self.successor.get()
    }

    /// Whether the export has no clients and no unpublished writes, so that a detach would leave nothing behind.
    pub(crate) fn may_leave(&self) -> bool {
        let clean = self.local_state().is_some_and(|l| l.last <= l.published);
        let is_held =
            self.clients.count() > 0 && !self.pause.is_complete() || self.orders.is_forking();
        self.role.get() == Role::ReadWrite && clean && !is_held
    }

    /// Waits until all writes acknowledged before this call are published. Returns an error as soon as an attempt
    /// fails, although the sync task keeps retrying.
    pub(crate) async fn drain(&self) -> Result<(), String> {
        // Fail even if nothing is dirty, because the lost writes were acknowledged and are not in the store.
        if let Some(why) = self.halted().filter(|_| self.role.get() == Role::Damaged) {
            return Err(why);
        }
        let Some(target) = self.local_state().map(|local| local.last) else {
            return Ok(());
        };
        let failures = self.orders.failures();
        let _draining = self.orders.draining();
        if let Some((journal, _)) = self.journal.get() {
            journal.stop_store_session();
        }
        self.orders.drain(target);
        loop {
            let news = self.orders.news.notified();
            if self
                .local_state()
                .is_none_or(|local| local.published >= target)
                && !self.is_pending_fork()
                && !self.must_spill()
            {
                return Ok(());
            }
            if let Some(why) = self.halted() {
                return Err(why);
            }
            if self.orders.failures() > failures {
                return Err(self.orders.last_failure());
            }
            news.await;
        }
    }

    /// Whether a drain waits for a root without inline segments or a journal in the store, which older releases read.
    pub(crate) fn must_spill(&self) -> bool {
        self.orders.is_draining()
            && self.role() == Role::ReadWrite
            && self.orders.halted().is_none()
            && self
                .frames
                .volume()
                .is_some_and(|it| it.has_inline() || journal::store_session(&[it]).is_some())
    }

    /// The reason why the export can no longer publish, if any.
    pub(crate) fn halted(&self) -> Option<String> {
        match self.role.get() {
            Role::ReadWrite | Role::ReadOnly | Role::Prepared | Role::Leaving => {
                self.orders.halted()
            }
            Role::Damaged => Some(format!(
                "unpublished writes of `{}` are missing; inspect the export, then accept the loss",
                self.name
            )),
            Role::Fenced => Some(format!(
                "`{}` is fenced: the store has a different epoch",
                self.name
            )),
            Role::Vanished => Some(format!(
                "the root of `{}` vanished from the store",
                self.name
            )),
            Role::Closed => Some(format!("`{}` is closed", self.name)),
        }
    }

    // The operations of a block device; see `BlockDevice` for what each means.

    pub(crate) async fn read(&self, at: u64, len: u64) -> Result<Bytes, IoError> {
        self.check_range(at, len);
        self.may_read()?;
        if len == 0 {
            return Ok(Bytes::new());
        }
        let pages = PageRange::touched_by(at, len);
        if self.working_set.are_on() {
            self.working_set.touch(pages, self.world.now());
        }
        self.hot.record(&self.world, at, len);
        // The buffer is either filled completely, from the cache and the store, or dropped.
        let mut out = Payload::take(index(pages.bytes()));
        // Check before the lookup, because indexing may finish during the disk read.
        let indexing = self.local.as_ref().filter(|local| !local.is_indexed());
        let missing = match &self.local {
            Some(local) => {
                let read = match &mut out {
                    // Boxed to keep the future small for all other requests.
                    Payload::Long(long) if long.is_contiguous() => {
                        Box::pin(long.lend(|buf| local.read_in_place(pages, buf))).await
                    }
                    _ => local.read(pages, out.bytes_mut()).await,
                };
                read.map_err(|error| self.cache_failed(&error))?
            }
            None => vec![Missing {
                pages,
                patches: Vec::new(),
            }],
        };

        let end = self.size_bytes.get().div_ceil(PAGE_BYTES);
        self.ahead.follow(pages, end, !missing.is_empty());
        let miss_pages = match indexing {
            _ if missing.is_empty() || self.read_kept(&missing, pages, out.bytes_mut()) => 0,
            // Boxed to keep the future small for cache hits.
            None => Box::pin(self.read_store(&missing, pages, out.bytes_mut())).await?,
            Some(local) => {
                Box::pin(self.read_early(local, &missing, pages, out.bytes_mut())).await?
            }
        };
        self.count(|io| {
            io.reads += 1;
            io.read_bytes += len;
            io.miss_pages += miss_pages;
            io.hit_pages += pages.pages() - miss_pages;
        });
        let skip = index(at - pages.start.byte());
        Ok(out.share().slice(skip..skip + index(len)))
    }

    pub(crate) async fn prefetch(&self, at: u64, len: u64) -> Result<(), IoError> {
        self.check_range(at, len);
        self.may_read()?;
        let pages = PageRange::touched_by(at, len.min(PREFETCH_BYTES_MAX));
        let piece = PREFETCH_PIECE_BYTES / PAGE_BYTES;
        let starts = (pages.start.0..pages.end.0).step_by(index(piece));
        let parts = starts.map(|start| PageRange::new(start, (start + piece).min(pages.end.0)));
        let reads = parts.map(|part| Box::pin(self.prefetch_piece(part)));
        let reads = futures_util::stream::iter(reads).buffer_unordered(PREFETCH_PIECES_MAX);
        // Best effort: a later read of the data reports the error.
        reads.all(std::future::ready).await;
        Ok(())
    }

    async fn prefetch_piece(&self, part: PageRange) -> bool {
        // Yield, because holes and cached data complete without waiting and a request has up to 32 pieces.
        self.world().yield_now().await;
        let known = self.known(part).into_iter();
        let absent: Vec<PageRange> = known
            .filter_map(|(run, known)| (known == Known::Absent).then_some(run))
            .collect();
        if absent.is_empty() {
            return true;
        }
        let mut out = vec![0; index(part.bytes())];
        self.frames.read(&absent, part, &mut out).await.is_ok()
    }

    fn known(&self, pages: PageRange) -> Vec<(PageRange, Known)> {
        match &self.local {
            Some(local) => local.known(pages),
            None => vec![(pages, Known::Absent)],
        }
    }

    /// Handles a miss while the cache is still being indexed, by racing the store against the indexer. A guest whose
    /// pages are in the log must not have to wait out a store outage (rule 14).
    async fn read_early(
        &self,
        local: &CacheVolume<W>,
        missing: &[Missing],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, IoError> {
        let fetch = Box::pin(self.read_store(missing, whole, out));
        match race(fetch, local.indexed()).await {
            // The log may still have data that the store failed to deliver.
            First::Left(Err(IoError::Io)) | First::Right(()) => local.indexed().await,
            First::Left(outcome) => return outcome,
        }
        self.may_read()?;
        let missing = local.read(whole, out).await;
        match &missing.map_err(|error| self.cache_failed(&error))?[..] {
            [] => Ok(0),
            missing => Box::pin(self.read_store(missing, whole, out)).await,
        }
    }

    /// The fast path of [`Self::read_store`] for short reads that are entirely in memory. Returns whether it applied.
    fn read_kept(&self, missing: &[Missing], whole: PageRange, out: &mut [u8]) -> bool {
        let read = |it: &Missing| {
            self.frames
                .read_now(it.pages, &mut out[place(whole, it.pages)])
        };
        let is_read = whole.pages() <= SHORT_LOOKUP_PAGES_MAX && missing.iter().all(read);
        if is_read {
            apply_patches(missing, whole, out);
        }
        is_read
    }

    /// Reads the missing pages from the store, with retries, then applies the log's partial-page writes in order.
    /// Returns the number of pages that the cache lacked.
    async fn read_store(
        &self,
        missing: &[Missing],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<u64, IoError> {
        let wanted: Vec<PageRange> = missing.iter().map(|m| m.pages).collect();
        let mut failures = 0;
        let began = self.world.now();
        let fetched_pages = loop {
            let read = pin!(self.frames.read(&wanted, whole, out));
            let error = match race(read, self.overdue(began)).await {
                First::Left(Ok(pages)) => break pages,
                First::Left(Err(error)) | First::Right(Some(error)) => error,
                First::Right(None) => return Err(IoError::Stopped),
            };
            failures += 1;
            let now = self.world.now();
            if !error.may_pass() || now - began >= self.read_wait {
                return Err(self.read_failed(&error, now));
            }
            if self.causes.raise("slow read", now) {
                tracing::warn!(export = %self.name, %error, "reads are waiting for the store");
            }
            let mut chance = [0; 4];
            self.world.fill_random(&mut chance);
            // Do not let `Retry-After` delay the client's error beyond `read_wait`.
            let left = self.read_wait.saturating_sub(now - began);
            let asked = error.retry_after().map(|asked| asked.min(left));
            let wait = READ_BACKOFF.wait(failures, u32::from_le_bytes(chance), asked);
            self.wait_unless_stopped(wait).await;
            self.may_read()?;
            if self.stops() {
                return Err(IoError::Stopped);
            }
        };
        for cause in ["read", "slow read"] {
            if self.causes.settle(cause) {
                tracing::info!(export = %self.name, "reads from the store have recovered");
            }
        }
        apply_patches(missing, whole, out);
        Ok(fetched_pages)
    }

    /// Times out a pending read. Returns another fetch's error once one occurs after the read's deadline, or `None` if
    /// the server stops.
    ///
    /// If the store hangs, each fetch holds its permit for minutes, so a read at the end of a deep queue would not even
    /// start before its deadline. If the store is merely slow, no fetch fails and the read keeps waiting.
    async fn overdue(&self, began: world::Instant) -> Option<read::frames::ReadError> {
        loop {
            self.world.sleep(READ_BACKOFF.longest).await;
            if self.stops() {
                return None;
            }
            if let Some(error) = self.frames.failure_since(began + self.read_wait) {
                return Some(error);
            }
        }
    }

    /// Sleeps in steps, so that a long `Retry-After` does not delay shutdown.
    async fn wait_unless_stopped(&self, wait: Duration) {
        let until = self.world.now() + wait;
        while !self.stops() && self.world.now() < until {
            let left = until - self.world.now();
            self.world.sleep(left.min(READ_BACKOFF.longest)).await;
        }
    }

    /// Logs the cause once, with a remedy.
    fn read_failed(&self, error: &read::frames::ReadError, now: world::Instant) -> IoError {
        self.count(|io| io.errors += 1);
        if error.may_pass() {
            if self.causes.raise("read", now) {
                tracing::error!(export = %self.name, %error, waited_s = self.read_wait.as_secs(), "reads from the store are failing; clients get input/output errors (docs/runbooks/store-unavailable.md)");
            }
        } else if self.causes.damaged(&error.to_string()) {
            tracing::error!(export = %self.name, %error, "cannot read stored data; clients get input/output errors for these pages; restore the object named in the error (docs/runbooks/volume-vanished.md)");
        }
        IoError::Io
    }

    pub(crate) fn may_read(&self) -> Result<(), IoError> {
        match self.role.get() {
            Role::ReadWrite | Role::ReadOnly | Role::Prepared | Role::Damaged | Role::Leaving => {
                Ok(())
            }
            Role::Fenced | Role::Vanished | Role::Closed => {
                self.count(|io| io.errors += 1);
                Err(self.ended())
            }
        }
    }

    fn may_write(&self) -> Result<&CacheVolume<W>, IoError> {
        match (self.role.get(), &self.local) {
            (Role::ReadWrite, Some(local)) => Ok(local),
            // The next server process may still be promoted. An I/O error would look like a broken disk to the guest.
            (Role::Prepared, _) if self.stops() => Err(IoError::Stopped),
            (Role::ReadOnly | Role::Prepared | Role::Damaged, _) | (Role::ReadWrite, None) => {
                Err(IoError::ReadOnly)
            }
            (Role::Leaving | Role::Fenced | Role::Vanished | Role::Closed, _) => {
                self.count(|io| io.errors += 1);
                Err(self.ended())
            }
        }
    }

    fn ended(&self) -> IoError {
        match self.role.get() {
            // The client reconnects to the next server process.
            _ if self.pause.is_set() && self.stops() => IoError::Stopped,
            Role::Damaged | Role::Vanished => IoError::Io,
            Role::ReadWrite
            | Role::ReadOnly
            | Role::Prepared
            | Role::Leaving
            | Role::Fenced
            | Role::Closed => IoError::Shutdown,
        }
    }

    fn cache_failed(&self, error: &CacheError) -> IoError {
        self.count(|io| io.errors += 1);
        if matches!(error, CacheError::Fenced) {
            return self.ended();
        }
        if self.causes.raise("cache", self.world.now()) {
            tracing::error!(export = %self.name, %error, "cache operation failed; clients get input/output errors (docs/runbooks/fsync-failed.md)");
        }
        IoError::Io
    }

    fn check_range(&self, at: u64, len: u64) {
        assert!(
            at.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES),
            "{len} bytes at {at} are not whole sectors"
        );
        let end = at.checked_add(len).expect("the front door checked the end");
        let size = self.size_bytes.get();
        assert!(end <= size, "{len} bytes at {at} reach beyond {size}");
    }
}

/// Applies the log's partial-page writes to the pages from the store, in order (rule 7).
pub(crate) fn apply_patches(missing: &[Missing], whole: PageRange, out: &mut [u8]) {
    for patch in missing.iter().flat_map(|m| &m.patches) {
        let from = index(patch.at - whole.start.byte());
        out[from..from + patch.bytes.len()].copy_from_slice(&patch.bytes);
    }
}
