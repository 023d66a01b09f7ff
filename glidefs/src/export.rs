//! One open volume as a block device: ranges to cache calls, roles to errors.
//!
//! Promises: what is answered is in the cache log; what is read is the log's bytes over the
//! published map's; a fenced, vanished or left export answers no write. What only the store has
//! is waited for within a bound, and an error names its cause once in the log, not per request.
//!
//! ```text
//!             fenced by another epoch ──────────────► Fenced ──► (last client leaves) gone
//!            /            root gone ────────────────► Vanished
//! ReadWrite ── idle, drained ─► Leaving ─► (detached, or given up) Closed
//! Damaged   ── (the loss is accepted) Closed
//! ReadOnly  ── (last client leaves) gone; promoted: replaced by a ReadWrite export
//! Prepared  ── (prepared again) replaced by a newer one; promoted: replaced by a ReadWrite export
//! ```
//!
//! Those of a group (rule 30) are opened together, and have one role from then on ([`group`]).
//!
//! A role never goes back. An export that is opened again is a new [`Export`]. Read-only connections stay at their cut
//! until a promote on this node moves them to the new export (rule 23).
//!
//! Absent: what a name means, who may connect ([`registry`]); when and how data goes to the store
//! ([`crate::sync`]).

pub(crate) mod causes;
pub mod clients;
pub mod connection;
pub mod context;
pub mod document;
pub(crate) mod group;
pub mod journal;
pub(crate) mod meter;
pub(crate) mod open;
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
use prefetch::warm_up::Warm;
use prefetch::working_set::WorkingSet;
use read::fetch_scheduler::FetchScheduler;
use read::fork_base::{Base, Lineage};
use read::frames::{Frames, InFlightFetches, index, place};
use read::read_ahead::ReadAhead;
use sync_requests::SyncRequests;

const READ_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    longest: Duration::from_secs(8),
};
/// A prefetch brings at most so much, in pieces of so much, so many at a time.
const PREFETCH_BYTES_MAX: u64 = 64 << 20;
const PREFETCH_PIECE_BYTES: u64 = 1 << 20;
const PREFETCH_PIECES_MAX: usize = 4;
const _: () = assert!(PREFETCH_PIECE_BYTES * PREFETCH_PIECES_MAX as u64 <= PREFETCH_HELD_BYTES);

/// What an export may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    ReadWrite,
    /// Somebody else owns the volume; this is its cut at connect.
    ReadOnly,
    /// The same, and it is about to be promoted: a live migration's other end. It is announced writable, shows the cut
    /// at which it was prepared last, and writes wait.
    Prepared,
    /// Nobody is connected, all is published, the detach is on its way.
    Leaving,
    /// Unpublished writes are missing: what is left is shown, nothing is taken and no flush is answered
    /// well before an operator has accepted the loss.
    Damaged,
    /// Another epoch exists.
    Fenced,
    /// The root is gone from the store.
    Vanished,
    /// Detached, or left to be opened again.
    Closed,
}

/// An open volume.
#[derive(Debug)]
pub struct Export<W: World> {
    world: W,
    name: String,
    size_bytes: Cell<u64>,
    role: Cell<Role>,
    /// At the end of the role `ReadWrite`: everything answered was published (rule 15).
    ended_clean: Cell<bool>,
    /// None for a read-only export.
    local: Option<CacheVolume<W>>,
    frames: Rc<Frames<W>>,
    ahead: Rc<ReadAhead<W>>,
    meter: Rc<Meter>,
    read_wait: Duration,
    /// Of this server, for each export.
    limits_max: Limits,
    rate_limiter: RateLimiter,
    /// The server ends: nobody waits for the store, or for a promotion, any more.
    stops: Cell<bool>,
    pub(crate) clients: Clients,
    /// What was opened together with it.
    pub(crate) fellows: Fellows<W>,
    pub(crate) orders: SyncRequests,
    pub(crate) causes: Causes,
    /// The journal and this export's member number in it. Unset while the durability has always been local.
    pub(crate) journal: OnceCell<(Rc<journal::Journal<W>>, u8)>,
    /// Of one that is prepared.
    pub(crate) warm: Warm,
    working_set: WorkingSet,
    /// Waits for its turn.
    pub(crate) is_to_be_tidied: Cell<bool>,
    /// Of one that was prepared: what took its place.
    successor: OnceCell<Rc<Self>>,
    /// What it held when this node's right to write it ended.
    ended_as: Cell<Option<Content>>,
}

/// What an export is made of.
#[derive(Debug)]
pub(crate) struct Parts<W: World> {
    pub(crate) world: W,
    pub(crate) cache: Cache<W>,
    /// `ReadWrite`, `ReadOnly`, `Prepared` or `Damaged`.
    pub(crate) role: Role,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    /// None: nothing of the log is read.
    pub(crate) local: Option<CacheVolume<W>>,
    /// None: resumed without the store.
    pub(crate) volume: Option<Volume<W>>,
    /// Of a fork that is not in the store.
    pub(crate) base: Option<Rc<Base<W>>>,
    /// Of the shard: when it may ask the store.
    pub(crate) turns: Rc<FetchScheduler>,
    pub(crate) flights: Rc<InFlightFetches>,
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
            orders: SyncRequests::default(),
            causes: Causes::default(),
            journal: OnceCell::new(),
            warm: Warm::default(),
            working_set: WorkingSet::default(),
            is_to_be_tidied: Cell::new(false),
            successor: OnceCell::new(),
            ended_as: Cell::new(None),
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

    /// Ends what waits for the store or for a promotion.
    pub(crate) fn stop(&self) {
        self.stops.set(true);
        self.rate_limiter.look_again();
        self.orders.news.notify_waiters();
    }

    pub(crate) fn stops(&self) -> bool {
        self.stops.get()
    }

    /// What is counted of it.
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

    /// What it holds now; none of one that this node does not write.
    pub(crate) fn content(&self) -> Option<Content> {
        if let Some(content) = self.ended_as.get() {
            // What the log knows by now may be another one's.
            return Some(content);
        }
        let local = self.local_state()?;
        // Of what nobody has written to since it was opened the root says whose it is.
        let root = self.root().filter(|root| root.cut == local.last);
        Some(Content {
            volume: local.id,
            epoch: root.as_ref().map_or(local.epoch, |root| root.cut_epoch),
            last: local.last,
            is_stored: root.is_some(),
        })
    }

    /// It is a fork that the store does not have.
    pub(crate) fn is_pending_fork(&self) -> bool {
        self.frames.base().is_some()
    }

    /// Connections that are open keep the size they were told.
    pub(crate) fn set_size(&self, size_bytes: u64) {
        assert!(
            size_bytes >= self.size_bytes.get(),
            "an export never shrinks"
        );
        self.size_bytes.set(size_bytes);
    }

    /// What its clients are held to here.
    pub(crate) fn limits(&self) -> Limits {
        self.rate_limiter.limits()
    }

    /// Those of the volume changed.
    pub(crate) fn set_limits(&self, own: Limits) {
        self.rate_limiter
            .set(self.limits_max.and(own), self.world.now());
    }

    /// Nobody waits for his turn any more.
    pub(crate) fn lift_limits(&self) {
        self.rate_limiter.set(Limits::default(), self.world.now());
    }

    /// Waits until the limits let a client's request of so many bytes begin.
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

    /// Ends the right to write. What waits for room in the cache is woken with an error.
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
        self.rate_limiter.look_again();
        if let (Role::Fenced | Role::Vanished, Some(local)) = (role, &self.local) {
            local.fence();
        }
        self.orders.wake.notify_one();
        self.orders.news.notify_waiters();
    }

    /// Another one takes the place of one that was prepared, and has its clients from here on: what they wait for goes
    /// on there.
    pub(crate) fn give_way(&self, successor: &Rc<Self>) {
        match self.role() {
            Role::Prepared => successor.clients.take_over(&self.clients),
            Role::ReadOnly => successor.clients.adopt_readers(&self.clients),
            role => unreachable!("a {role:?} export has no successor"),
        }
        // The guest goes on.
        successor.working_set.forget();
        let set = self.successor.set(Rc::clone(successor));
        set.expect("it gives way once");
        self.end(Role::Closed);
    }

    /// What took the place of one that was prepared.
    pub(crate) fn successor(&self) -> Option<&Rc<Self>> {
        self.successor.get()
    }

    /// The last client is gone for good and all is published: once its right to write has ended, a detach says the
    /// whole truth.
    pub(crate) fn may_leave(&self) -> bool {
        let clean = self.local_state().is_some_and(|l| l.last <= l.published);
        let is_held = self.clients.count() > 0 || self.orders.is_forking();
        self.role.get() == Role::ReadWrite && clean && !is_held
    }

    /// Waits until everything answered before this call is in the store. An error once an attempt
    /// fails; the attempts go on.
    pub(crate) async fn drain(&self) -> Result<(), String> {
        // Also if nothing is left that is not published: what was answered is not in the store.
        if let Some(why) = self.halted().filter(|_| self.role.get() == Role::Damaged) {
            return Err(why);
        }
        let Some(target) = self.local_state().map(|local| local.last) else {
            return Ok(());
        };
        let failures = self.orders.failures();
        self.orders.drain(target);
        loop {
            let news = self.orders.news.notified();
            if self
                .local_state()
                .is_none_or(|local| local.published >= target)
                && !self.is_pending_fork()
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

    /// Why nothing will be published any more, if so.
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
        // Filled wholly, by the cache and the store, or dropped.
        let mut out = Payload::take(index(pages.bytes()));
        // Before the look-up: the index may be complete by the time that the disk has answered.
        let indexing = self.local.as_ref().filter(|local| !local.is_indexed());
        let missing = match &self.local {
            Some(local) => {
                let read = match &mut out {
                    // Boxed, or each request would carry the memory for it.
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
        let miss_pages: u64 = missing.iter().map(|m| m.pages.pages()).sum();
        let end = self.size_bytes.get().div_ceil(PAGE_BYTES);
        self.ahead.follow(pages, end, miss_pages > 0);
        if miss_pages > 0 && !self.read_kept(&missing, pages, out.bytes_mut()) {
            // Boxed, or each request would carry the memory for it.
            match indexing {
                None => Box::pin(self.read_store(&missing, pages, out.bytes_mut())).await?,
                Some(local) => {
                    Box::pin(self.read_early(local, &missing, pages, out.bytes_mut())).await?;
                }
            }
        }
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
        // Best effort: the read that needs it will say what is wrong.
        reads.all(std::future::ready).await;
        Ok(())
    }

    async fn prefetch_piece(&self, part: PageRange) -> bool {
        // Holes and what is here already are done with without a wait: a request is 64 of these.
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

    /// Reads what a cache misses that is still being indexed: from the store, unless the index is there first. A guest whose
    /// pages the log holds must not wait for the end of an outage (rule 14).
    async fn read_early(
        &self,
        local: &CacheVolume<W>,
        missing: &[Missing],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<(), IoError> {
        let fetch = Box::pin(self.read_store(missing, whole, out));
        match race(fetch, local.indexed()).await {
            // What the store has lost the log may have.
            First::Left(Err(IoError::Io)) | First::Right(()) => local.indexed().await,
            First::Left(outcome) => return outcome,
        }
        self.may_read()?;
        let missing = local.read(whole, out).await;
        match &missing.map_err(|error| self.cache_failed(&error))?[..] {
            [] => Ok(()),
            missing => Box::pin(self.read_store(missing, whole, out)).await,
        }
    }

    /// As [`Self::read_store`], if the read is short and all of it is in memory.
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

    /// The store's bytes first, then the log's newer parts of the same pages on top, in order.
    async fn read_store(
        &self,
        missing: &[Missing],
        whole: PageRange,
        out: &mut [u8],
    ) -> Result<(), IoError> {
        let wanted: Vec<PageRange> = missing.iter().map(|m| m.pages).collect();
        let mut failures = 0;
        let began = self.world.now();
        loop {
            let read = pin!(self.frames.read(&wanted, whole, out));
            let error = match race(read, self.overdue(began)).await {
                First::Left(Ok(())) => break,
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
            // The client is to hear of it when he was promised to, whatever the store asks for.
            let left = self.read_wait.saturating_sub(now - began);
            let asked = error.retry_after().map(|asked| asked.min(left));
            let wait = READ_BACKOFF.wait(failures, u32::from_le_bytes(chance), asked);
            self.wait_unless_stopped(wait).await;
            self.may_read()?;
            if self.stops() {
                return Err(IoError::Stopped);
            }
        }
        for cause in ["read", "slow read"] {
            if self.causes.settle(cause) {
                tracing::info!(export = %self.name, "reads from the store have recovered");
            }
        }
        apply_patches(missing, whole, out);
        Ok(())
    }

    /// Ends a read that has no answer: with the failure of another that comes once its time is up, with none if the server ends.
    /// Before a silent store each fetch keeps its turn for minutes, so the last of a deep queue would not even be tried by then.
    /// Behind a store that is only slow it waits on.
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

    /// In steps: a store that asks for a minute must not keep a server that ends for so long.
    async fn wait_unless_stopped(&self, wait: Duration) {
        let until = self.world.now() + wait;
        while !self.stops() && self.world.now() < until {
            let left = until - self.world.now();
            self.world.sleep(left.min(READ_BACKOFF.longest)).await;
        }
    }

    /// Says why, once, with what a person should do.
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

    fn may_read(&self) -> Result<(), IoError> {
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
            // It waited for a promotion, and the next server may see that: an error would be a broken disk.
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

/// Puts the log's newer parts of pages on top of what the store has of them, in order (rule 7).
pub(crate) fn apply_patches(missing: &[Missing], whole: PageRange, out: &mut [u8]) {
    for patch in missing.iter().flat_map(|m| &m.patches) {
        let from = index(patch.at - whole.start.byte());
        out[from..from + patch.bytes.len()].copy_from_slice(&patch.bytes);
    }
}
