//! Estimates how much of each volume is in this node's cache.
//!
//! Fetched frames belong to no volume, so the cache cannot count them per volume. Instead each volume has a sample of
//! its pages, drawn from its map. Checking the sample against the cache needs no request to the store, so a report on a
//! sleeping volume is free and still follows eviction. Nothing is sampled until a client asks for a report.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use blockcache::{Epoch, Id, Known, LocalVolume, PageRange, Seq};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Point, Sample, Volume, VolumeError};
use world::race::race;
use world::sync::oneshot;
use world::{Instant, World};

use crate::control::CachedDocument;
use crate::export::Role;
use crate::export::open::decide::{Refusal, Seen, is_ours};
use crate::export::open::refusals::{refused, unavailable};
use crate::export::registry::{Registry, check_name};

/// Volumes with a sample, about 10 KiB each. At the limit the least cached volume loses its sample.
const VOLUMES_MAX: usize = 2048;
/// One report recounts this many volumes, the stalest first, and starts at most `SAMPLES_MAX` new samples.
const RECOUNTS_MAX: usize = 64;
const SAMPLES_MAX: usize = 16;
/// How long a report waits for new samples. They continue in the background.
const SAMPLE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Minimum time between two samples of a volume that is being written, or whose sample failed.
const RESAMPLE_INTERVAL: Duration = Duration::from_secs(300);
/// A guest waits for every miss in its boot working set, so those bytes count this many times.
const BOOT_WEIGHT: u64 = 4;
/// A hot page that misses costs a request of its own, so the hot set counts this many times, up to a multiple of all data.
const HOT_WEIGHT: u64 = 256;
const HOT_DATA_MULTIPLE_MAX: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Residency {
    entries: RefCell<BTreeMap<String, Entry>>,
    is_sampling: Cell<bool>,
    /// Volumes whose pages are being copied from the log into the fill cache.
    pub(super) pending_copies: RefCell<BTreeSet<Id>>,
}

#[derive(Debug, Default)]
struct Entry {
    data: Sample,
    boot: Sample,
    hot: Sample,
    /// The hot set has changed since the sample was drawn.
    is_stale: bool,
    /// The volume's state in the log when the sample was drawn.
    position: Option<Position>,
    /// The volume's ID in the log.
    logged: Option<Id>,
    /// Another node has opened the volume since this log last published it.
    is_superseded: bool,
    has_failed: bool,
    sampled_at: Instant,
    counted_at: Instant,
    report: CachedDocument,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    volume: Id,
    epoch: Epoch,
    published: Seq,
    is_attached: bool,
}

impl Position {
    fn of(local: &LocalVolume) -> Self {
        Self {
            volume: local.id,
            epoch: local.epoch,
            published: local.published,
            is_attached: local.attached,
        }
    }
}

/// Reports every volume that has been open on this shard or was measured by name, the most cached first.
pub(crate) async fn report<W: World>(registry: &Rc<Registry<W>>) -> Vec<CachedDocument> {
    let context = registry.context();
    if !context.residency.is_sampling.replace(true) {
        let (done, sampled) = oneshot::channel::<()>();
        let registry = Rc::clone(registry);
        context.world.spawn(async move {
            for name in due(&registry) {
                // The entry records a failure, and is retried later.
                drop(Box::pin(measure(&registry, &name)).await);
            }
            registry.context().residency.is_sampling.set(false);
            drop(done);
        });
        race(sampled, context.world.sleep(SAMPLE_WAIT_MAX)).await;
    }
    let mut entries = context.residency.entries.borrow_mut();
    let mut stalest: Vec<&mut Entry> = entries.values_mut().collect();
    stalest.sort_by_key(|it| it.counted_at);
    for entry in stalest.into_iter().take(RECOUNTS_MAX) {
        entry.count(registry);
    }
    let reports = entries
        .values()
        .filter(|it| it.position.is_some() || it.report.cached_bytes > 0);
    let mut reports: Vec<CachedDocument> = reports.map(|it| it.report.clone()).collect();
    reports.sort_by_key(|it| Reverse(it.weighted_bytes));
    reports
}

/// Names whose sample is missing or out of date.
fn due<W: World>(registry: &Registry<W>) -> Vec<String> {
    let context = registry.context();
    let entries = context.residency.entries.borrow();
    let mut locals = context.cache.volumes();
    locals.retain(is_known);
    locals.sort_by(|a, b| (&a.name, !a.attached).cmp(&(&b.name, !b.attached)));
    locals.dedup_by(|a, b| a.name == b.name);
    let is_due = |local: &LocalVolume| {
        let Some(entry) = entries.get(&local.name) else {
            // Closed volumes must not evict each other's samples in a cycle.
            return local.attached || entries.len() < VOLUMES_MAX;
        };
        let now = Position::of(local);
        let is_old = context.world.now() - entry.sampled_at >= RESAMPLE_INTERVAL;
        let was_reopened = entry.position.is_none_or(|then| {
            Position {
                published: now.published,
                ..then
            } != now
        });
        was_reopened
            || entry.is_stale
            || is_old && (entry.has_failed || entry.position != Some(now))
    };
    locals
        .into_iter()
        .filter(is_due)
        .take(SAMPLES_MAX)
        .map(|it| it.name)
        .collect()
}

/// False for a deleted export, of which the log keeps only the name, and for a fork that is not in the store yet.
fn is_known(local: &LocalVolume) -> bool {
    local.epoch > Epoch(0) && local.base.is_none()
}

/// Draws a new sample of a volume or of `VOLUME@SNAPSHOT`, as the store has it now, and reports on it.
pub(crate) async fn measure<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Result<CachedDocument, ConnectError> {
    let context = registry.context();
    let local = context.local_volumes(name, None).into_iter().find(is_known);
    let mut entry = Entry {
        position: local.as_ref().map(Position::of),
        sampled_at: context.world.now(),
        ..Entry::default()
    };
    name.clone_into(&mut entry.report.name);
    let outcome = async {
        let volume = Box::pin(open(registry, name)).await?;
        let root = volume.root();
        let local = local.filter(|it| it.id == root.volume);
        entry.logged = local.as_ref().map(|it| it.id);
        entry.is_superseded = local.is_some_and(|it| !is_ours(&root, &it));
        entry.data = Box::pin(volume.sample_data())
            .await
            .map_err(|error| unavailable(name, &error))?;
        entry.boot = Box::pin(volume.sample_boot()).await;
        let hot = Box::pin(sample_hot(registry, name, &volume)).await;
        (entry.hot, entry.report.whole) = hot.map_err(|error| unavailable(name, &error))?;
        Ok(())
    }
    .await;
    entry.has_failed = matches!(outcome, Err(ConnectError::Unavailable(_)));
    entry.count(registry);
    let report = entry.report.clone();
    if outcome.is_ok() || entry.position.is_some() {
        context.residency.insert(entry);
    }
    outcome.map(|()| report)
}

/// Also returns whether the volume is set to be cached whole.
async fn sample_hot<W: World>(
    registry: &Registry<W>,
    name: &str,
    volume: &Volume<W>,
) -> Result<(Sample, bool), VolumeError> {
    if let Some(export) = registry.get(name).filter(|it| it.role() == Role::ReadWrite)
        && let Some(is_whole) = export.hot.wants_whole()
    {
        return Ok((
            export.hot.with(|set| volume.sample_hot(set)).await?,
            is_whole,
        ));
    }
    let (hint, _) = Box::pin(volume.read_hint()).await?;
    Ok((volume.sample_hot(&hint.hot).await?, hint.is_whole))
}

async fn open<W: World>(registry: &Registry<W>, name: &str) -> Result<Volume<W>, ConnectError> {
    if let Some((volume, snapshot)) = name.split_once('@') {
        return registry.context().open_snapshot(volume, snapshot).await;
    }
    check_name(name)?;
    let owned = registry.get(name).filter(|it| it.role() == Role::ReadWrite);
    if let Some(volume) = owned.and_then(|it| it.frames().volume()) {
        return Ok(volume.frozen());
    }
    let asked = registry.context().lazy_bucket.ask(name).await;
    let refusal = match asked.seen {
        Seen::Unreachable(why) => Refusal::Unavailable(why),
        Seen::Unreadable(why) => Refusal::Unreadable(why),
        Seen::Absent | Seen::Root(_) => Refusal::Unknown,
    };
    asked.volume.ok_or_else(|| refused(name, refusal))
}

impl Residency {
    /// Drops the sample of an export that was deleted.
    pub(crate) fn remove(&self, name: &str) {
        self.entries.borrow_mut().remove(name);
    }

    /// Has the next report draw a new sample.
    pub(crate) fn invalidate(&self, name: &str) {
        if let Some(entry) = self.entries.borrow_mut().get_mut(name) {
            entry.is_stale = true;
        }
    }

    fn insert(&self, entry: Entry) {
        let mut entries = self.entries.borrow_mut();
        entries.insert(entry.report.name.clone(), entry);
        // Open volumes keep their sample, or each report would draw it again.
        let closed = entries
            .values()
            .filter(|it| it.position.is_none_or(|it| !it.is_attached));
        let coldest = closed
            .min_by_key(|it| it.report.weighted_bytes)
            .map(|it| it.report.name.clone());
        if let Some(name) = coldest.filter(|_| entries.len() > VOLUMES_MAX) {
            entries.remove(&name);
        }
    }
}

impl Entry {
    fn count<W: World>(&mut self, registry: &Registry<W>) {
        let context = registry.context();
        let (cache, now) = (&context.cache, context.world.now());
        // A superseded log counts until its copy is done. Otherwise the node would look cold right after a migration.
        let is_open = registry
            .get(&self.report.name)
            .is_some_and(|it| matches!(it.role(), Role::ReadWrite | Role::Leaving | Role::Fenced));
        let counts = |id: &Id| {
            !self.is_superseded || is_open || context.residency.pending_copies.borrow().contains(id)
        };
        let log = self.logged.filter(counts).and_then(|id| cache.volume(id));
        let is_logged = |point: &Point| {
            let page = PageRange::new(point.page.0, point.page.0 + 1);
            log.iter()
                .flat_map(|it| it.known(page))
                .any(|(_, it)| it == Known::Data)
        };
        let is_filled = |point: &Point| {
            cache.keeps_part(point.frame, &(point.page_in_frame..point.page_in_frame + 1))
        };
        // The log's own count is exact, and includes writes that came after the sample.
        let logged_bytes = log
            .as_ref()
            .map_or(0, blockcache::CacheVolume::cached_bytes);
        let report = &mut self.report;
        report.cached_bytes =
            logged_bytes + self.data.bytes_where(|it| !is_logged(it) && is_filled(it));
        report.data_bytes =
            report.cached_bytes + self.data.bytes_where(|it| !is_logged(it) && !is_filled(it));
        report.boot_bytes = self.boot.bytes;
        report.boot_cached_bytes = self.boot.bytes_where(|it| is_logged(it) || is_filled(it));
        report.hot_bytes = self.hot.bytes;
        report.hot_cached_bytes = self.hot.bytes_where(|it| is_logged(it) || is_filled(it));
        let hot_weight =
            (HOT_DATA_MULTIPLE_MAX * report.data_bytes / report.hot_bytes.max(1)).min(HOT_WEIGHT);
        report.weighted_bytes = report.cached_bytes
            + (BOOT_WEIGHT - 1) * report.boot_cached_bytes
            + hot_weight * report.hot_cached_bytes;
        report.prefetch = registry
            .get(&report.name)
            .and_then(|it| it.hot.progress.document());
        self.counted_at = now;
    }
}
