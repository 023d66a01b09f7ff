//! Scrubs the whole store in the background. The servers of a store share one status object, and whichever replaces it
//! first runs the pass. Another server continues a pass whose server has stopped reporting.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use glidefs_volume::{Bucket, Damage, Scrub, VolumeError, VolumeName};
use world::race::race;
use world::store::Part;
use world::sync::Notify;
use world::{ETag, Instant, Store, StoreErrorKind, World};

use crate::control::ScrubDocument;

const STATUS: &str = "scrub-status";
const POLL_INTERVAL: Duration = Duration::from_secs(600);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
const ABANDONED_AFTER: Duration = Duration::from_secs(300);
/// Damaged volumes are checked again this often, so that a repair clears them before the next pass.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// A smaller object counts as this large, which limits the rate of requests.
const REQUEST_BYTES_MIN: u64 = 256 << 10;
const NAMES_PAGE: usize = 100;
const DAMAGED_MAX: usize = 1000;

/// How often and how fast a store is scrubbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubSchedule {
    /// From the start of one pass to that of the next.
    pub interval: Duration,
    pub bytes_per_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    Start,
    Continue,
    Recheck,
}

impl ScrubSchedule {
    pub(crate) const DEFAULT_BYTES_PER_S: u64 = 16 << 20;

    pub fn new(interval: Duration, bytes_per_s: u64) -> Self {
        Self {
            interval,
            bytes_per_s,
        }
    }

    pub(crate) fn poll_interval(self) -> Duration {
        self.interval.min(POLL_INTERVAL)
    }

    /// `unchanged` is how long this server has seen the same status. The servers' clocks may differ by more than that.
    fn due(self, status: &ScrubDocument, now_ms: u64, unchanged: Duration) -> Option<Work> {
        if status.after.is_some() {
            return (unchanged >= ABANDONED_AFTER).then_some(Work::Continue);
        }
        // A time far in the future comes from a wrong clock, and must not stop the scrub.
        let is_over = |since_ms| Duration::from_millis(now_ms.abs_diff(since_ms)) >= self.interval;
        if status.started_ms.is_none_or(is_over) {
            return Some(Work::Start);
        }
        (!status.damaged.is_empty() && unchanged >= RECHECK_INTERVAL).then_some(Work::Recheck)
    }
}

/// Never returns. `show` gets each status that this server reads or writes.
pub async fn run<W: World>(
    bucket: &Bucket<W>,
    schedule: ScrubSchedule,
    show: &dyn Fn(&ScrubDocument),
) {
    let mut seen = (0, bucket.world().now());
    loop {
        if let Err(error) = Box::pin(poll(bucket, schedule, &mut seen, show)).await {
            tracing::warn!(%error, "the scrub was interrupted; it continues later");
        }
        bucket.world().sleep(schedule.poll_interval()).await;
    }
}

/// `seen` is the time in the last status, and when this server first read it.
async fn poll<W: World>(
    bucket: &Bucket<W>,
    schedule: ScrubSchedule,
    seen: &mut (u64, Instant),
    show: &dyn Fn(&ScrubDocument),
) -> Result<(), VolumeError> {
    let (mut status, mut etag) = match bucket.store().get(STATUS, Part::All).await {
        // A status that is unreadable starts a pass, which replaces it.
        Ok(it) => (
            serde_json::from_slice(&it.bytes).unwrap_or_default(),
            Some(it.etag),
        ),
        Err(error) if error.kind == StoreErrorKind::NotFound => (ScrubDocument::default(), None),
        Err(error) => return Err(error.into()),
    };
    show(&status);
    let now_ms = bucket.world().unix_time().0;
    if seen.0 != status.updated_ms {
        *seen = (status.updated_ms, bucket.world().now());
    }
    let Some(work) = schedule.due(&status, now_ms, bucket.world().now() - seen.1) else {
        return Ok(());
    };
    if work == Work::Start {
        (status.started_ms, status.after, status.read_bytes) =
            (Some(now_ms), Some(String::new()), 0);
    }
    let pass = Pass {
        bucket,
        scrub: Scrub::new(bucket),
        schedule,
        status: RefCell::new(status),
        next_read: Cell::new(bucket.world().now()),
        is_over: Cell::new(false),
        news: Notify::new(),
    };
    match pass.report(&mut etag, show).await {
        Err(VolumeError::Store(error)) if error.kind == StoreErrorKind::Conflict => return Ok(()),
        claimed => claimed?,
    }
    let checks = async {
        let outcome = Box::pin(pass.check(work)).await;
        pass.is_over.set(true);
        pass.news.notify_one();
        outcome
    };
    let reports = async {
        let mut is_last = false;
        while !is_last {
            race(pass.news.notified(), bucket.world().sleep(REPORT_INTERVAL)).await;
            is_last = pass.is_over.get();
            pass.report(&mut etag, show).await?;
        }
        Ok(())
    };
    // A failed report may mean that another server has taken over, so it cancels the checks.
    let checks = async { Ok::<_, VolumeError>(checks.await) };
    futures_util::future::try_join(checks, reports).await?.0
}

struct Pass<'a, W: World> {
    bucket: &'a Bucket<W>,
    scrub: Scrub<W>,
    schedule: ScrubSchedule,
    status: RefCell<ScrubDocument>,
    next_read: Cell<Instant>,
    is_over: Cell<bool>,
    /// The status is due to be written.
    news: Notify,
}

impl<W: World> Pass<'_, W> {
    async fn report(
        &self,
        etag: &mut Option<ETag>,
        show: &dyn Fn(&ScrubDocument),
    ) -> Result<(), VolumeError> {
        self.status.borrow_mut().updated_ms = self.bucket.world().unix_time().0;
        let status = self.status.borrow().clone();
        let body = serde_json::to_vec(&status).expect("plain data").into();
        *etag = Some(match &*etag {
            Some(seen) => self.bucket.store().replace(STATUS, seen, body).await?,
            None => self.bucket.store().create(STATUS, body).await?,
        });
        show(&status);
        Ok(())
    }

    async fn check(&self, work: Work) -> Result<(), VolumeError> {
        if work == Work::Recheck {
            let states = Vec::from_iter(self.status.borrow().damaged.keys().cloned());
            let names = states
                .iter()
                .filter_map(|it| VolumeName::parse(volume_of(it)).ok());
            for name in std::collections::BTreeSet::from_iter(names) {
                Box::pin(self.check_volume(&name)).await?;
            }
            return Ok(());
        }
        loop {
            let after = self.status.borrow().after.clone().unwrap_or_default();
            let names = self.bucket.volumes_after(&after, NAMES_PAGE).await?;
            if names.is_empty() {
                let mut status = self.status.borrow_mut();
                (status.after, status.finished_ms) =
                    (None, Some(self.bucket.world().unix_time().0));
                let (bytes, damaged) = (status.read_bytes, status.damaged.len());
                tracing::info!(bytes, damaged, "the scrub has checked all volumes");
                return Ok(());
            }
            for found in names {
                Box::pin(self.check_volume(&found.name)).await?;
                self.status.borrow_mut().after = Some(found.name.to_string());
            }
        }
    }

    async fn check_volume(&self, name: &VolumeName) -> Result<(), VolumeError> {
        let pace = async |bytes| self.pace(bytes).await;
        let Damage { states, .. } = match Box::pin(self.scrub.volume(name, &pace)).await {
            Err(error @ VolumeError::Store(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(volume = %name, %error, "the scrub skips a volume");
                return Ok(());
            }
            Ok(damage) => damage,
        };
        {
            let damaged = &mut self.status.borrow_mut().damaged;
            damaged.retain(|it, _| volume_of(it) != name.as_str());
            for (state, cause) in states
                .into_iter()
                .take(DAMAGED_MAX.saturating_sub(damaged.len()))
            {
                tracing::error!(
                    state,
                    cause,
                    "the scrub has found damage (docs/runbooks/volume-vanished.md)"
                );
                damaged.insert(state, cause);
            }
        }
        self.pace(0).await;
        Ok(())
    }

    async fn pace(&self, bytes: u64) {
        let world = self.bucket.world();
        self.status.borrow_mut().read_bytes += bytes;
        let micros = bytes.max(REQUEST_BYTES_MIN) * 1_000_000 / self.schedule.bytes_per_s.max(1);
        let next = self.next_read.get().max(world.now()) + Duration::from_micros(micros);
        self.next_read.set(next);
        world.sleep_until(next).await;
    }
}

fn volume_of(state: &str) -> &str {
    state.split_once('@').map_or(state, |it| it.0)
}
