//! Writes the journal of `store` durability (rule 52).
//!
//! ```text
//! a flush -> create the marker -> publish a root that names the session -> append, delete what is published
//!    ^                                                                                  |
//!    '-- delete its objects <- publish a root without it <- an error or a drain --------'
//! ```
//!
//! Until the session is named, flushes wait for publishes. So a volume that never flushes has no journal.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use blockcache::Seq;
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use futures_util::stream::{FuturesOrdered, FuturesUnordered, Stream, StreamExt as _};
use glidefs_volume::journal::{
    Codec, DurabilitySetting, FORMAT_JOURNAL, IN_FLIGHT_MAX, StoreJournal,
};
use world::race::{First, race};
use world::{StoreError, World};

use super::Writer;
use crate::control::DurabilityLevel;
use crate::export::journal::{Member, SEND_BYTES_MIN, store_journal, takeover};

/// A takeover reads this many objects and bytes at most. At half of either, the writer requests a publish.
const BATCHES_MAX: usize = 1 << 16;
const BYTES_MAX: u64 = 256 << 20;
/// More unsent data than this is left to the next publish, so bulk writes are not uploaded twice.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// For this many publishes after a flush, writes are sent ahead of the next flush.
const EAGER_PUBLISHES: u8 = 2;
const DELETES_MAX: usize = 16;
/// A request is repeated after this many times the usual latency, plus its transfer time at a slow rate.
const PATIENCE_FACTOR: u32 = 5;
const PATIENCE_MIN: Duration = Duration::from_millis(100);
const SLOW_BYTES_PER_S: u32 = 1 << 20;

/// What the writes, the flushes and the sync task need to know of a session.
#[derive(Debug, Default)]
pub(in crate::export::journal) struct Progress {
    /// The number of the first batch in `stored`.
    first: u32,
    /// The confirmed batches that no published root covers.
    stored: VecDeque<Batch>,
    stored_bytes: u64,
    /// Each member's last write that was left out. Later batches must wait until it is published.
    skipped: Vec<Seq>,
    eager_publishes: u8,
}

#[derive(Debug)]
struct Batch {
    /// Each member's last write up to this batch.
    last: Vec<Seq>,
    bytes: u64,
}

impl Progress {
    /// The first batch that a replay on top of these cuts needs.
    pub(in crate::export::journal) fn first_after(&self, cuts: &[Seq]) -> u32 {
        let covered = self
            .stored
            .partition_point(|batch| covers(cuts, &batch.last));
        self.first + u32::try_from(covered).expect("batches are numbered")
    }

    pub(in crate::export::journal) fn note_flush(&mut self) {
        self.eager_publishes = EAGER_PUBLISHES;
    }

    /// Returns whether the queue has to be dropped, which leaves out every write up to `last`.
    pub(in crate::export::journal) fn overflows(
        &mut self,
        queued_bytes: usize,
        last: impl Iterator<Item = Seq>,
    ) -> bool {
        let bytes_max = if self.eager_publishes > 0 {
            QUEUED_BYTES_MAX
        } else {
            SEND_BYTES_MIN
        };
        if queued_bytes > bytes_max {
            self.skipped = last.collect();
        }
        queued_bytes > bytes_max
    }

    fn forget_below(&mut self, first: u32) {
        while self.first < first
            && let Some(batch) = self.stored.pop_front()
        {
            self.first += 1;
            self.stored_bytes -= batch.bytes;
        }
    }

    fn exceeds(&self, share: usize) -> bool {
        self.stored.len() * share >= BATCHES_MAX || self.stored_bytes * share as u64 >= BYTES_MAX
    }
}

/// The requests of a session.
struct Requests<'a> {
    /// Each yields its batch and its latency, in the order of their numbers.
    appends: FuturesOrdered<LocalBoxFuture<'a, Result<(Batch, Duration), String>>>,
    /// After a failure, the cleanup at the end of the session deletes the object.
    deletes: FuturesUnordered<LocalBoxFuture<'a, Result<(), StoreError>>>,
    next_append: u32,
    next_delete: u32,
    sent: Vec<Seq>,
    /// A moving average.
    latency: Duration,
}

impl<W: World> Writer<W> {
    /// Runs one session, unless the export ends or its mode changes first.
    pub(super) async fn store_session(&mut self) -> Result<(), String> {
        let journal = Rc::clone(&self.journal);
        self.until(|| {
            journal.mode() != DurabilityLevel::Store
                || journal.is_flush_waiting.get() && self.may_journal()
        })
        .await;
        let Some(volume) = self.lead().frames().volume().filter(|_| self.may_journal()) else {
            return Ok(());
        };
        let (world, bucket) = (&self.context.world, self.context.journal_bucket.clone());
        let bucket = bucket.unwrap_or_else(|| volume.journal_bucket());
        let session = bucket.new_session(volume.root().epoch.0);
        let (objects, began) = (bucket.journal(volume.root().volume, session), world.now());
        self.leftovers = Some(objects.clone());
        let begun = race(
            Box::pin(objects.begin()),
            self.until(|| !self.may_journal()),
        )
        .await;
        let First::Left(begun) = begun else {
            return Ok(());
        };
        begun.map_err(|error| error.to_string())?;
        let latency = world.now() - began;
        if !self.may_journal() {
            return Ok(());
        }
        // Each write from here on is queued, and the publish covers all earlier ones.
        journal.queue.replace(Some(VecDeque::new()));
        journal.objects.replace(Some(Progress::default()));
        if !self
            .publish(Some(DurabilitySetting::StoreJournal(session)))
            .await
        {
            return Ok(());
        }
        let mut requests = Requests {
            appends: FuturesOrdered::new(),
            // An earlier process may have left sessions.
            deletes: FuturesUnordered::from_iter([objects.collect(true).boxed_local()]),
            next_append: 0,
            next_delete: 0,
            sent: journal.members.iter().map(Member::published).collect(),
            latency,
        };
        let appended = self
            .append_objects(
                &objects,
                &volume.store_journal_codec(session),
                &mut requests,
            )
            .await;
        let has_appended = requests.next_append > 0;
        drop(requests);
        if has_appended && journal.state.borrow().error.is_none() {
            self.failures = 0;
        }
        appended
    }

    /// Whether every node that may take over can replay a journal, and no drain wants a root without one.
    fn may_journal(&self) -> bool {
        self.is_open()
            && self.journal.mode() == DurabilityLevel::Store
            && !self.context.journal.avoids_objects
            && self
                .context
                .may_use_format(FORMAT_JOURNAL, self.exports.iter().map(|it| &**it))
            && !self.exports.iter().any(|it| it.orders.is_draining())
    }

    async fn append_objects<'a>(
        &'a self,
        objects: &'a StoreJournal<W>,
        codec: &Codec,
        requests: &mut Requests<'a>,
    ) -> Result<(), String> {
        let (journal, mut published) = (&self.journal, Vec::new());
        while self.may_journal() && requests.next_append < u32::MAX {
            let Some((first, may_send, is_eager)) = self.follow_root(&mut published) else {
                break;
            };
            while requests.next_delete < first && requests.deletes.len() < DELETES_MAX {
                requests
                    .deletes
                    .push(objects.delete(requests.next_delete).boxed_local());
                requests.next_delete += 1;
            }
            let is_due = journal.is_flush_waiting.get()
                || is_eager && journal.queued_bytes.get() >= SEND_BYTES_MIN;
            if may_send
                && is_due
                && requests.appends.len() < IN_FLIGHT_MAX
                && self.send(objects, codec, requests)
            {
                continue;
            }
            let background = pin!(race(next_of(&mut requests.deletes), self.next_event()));
            if let First::Left(appended) = race(next_of(&mut requests.appends), background).await {
                let (batch, latency) = appended?;
                requests.latency = (7 * requests.latency + latency.min(4 * requests.latency)) / 8;
                self.confirm(batch);
            }
        }
        Ok(())
    }

    /// Returns the root's first batch, whether there is room for another, and whether a flush was recent. `None` after a drain.
    fn follow_root(&self, published: &mut Vec<Seq>) -> Option<(u32, bool, bool)> {
        let journal = &self.journal;
        let now = Vec::from_iter(journal.members.iter().map(Member::published));
        let mut progress = journal.objects.borrow_mut();
        let progress = progress.as_mut()?;
        if now != *published {
            journal.drop_published();
            progress.eager_publishes = progress.eager_publishes.saturating_sub(1);
            *published = now;
        }
        progress.forget_below(takeover::store_session(&journal.volumes()?)?.first);
        if progress.exceeds(2) {
            journal.request_publish();
        }
        let may_send = covers(published, &progress.skipped) && !progress.exceeds(1);
        let mut state = journal.state.borrow_mut();
        if std::mem::replace(&mut state.journaling, may_send) && !may_send {
            // The flushes that wait must now request a publish.
            journal.progress.notify_waiters();
        }
        state.journal_bytes = progress.stored_bytes;
        Some((progress.first, may_send, progress.eager_publishes > 0))
    }

    /// Returns false if nothing is queued.
    fn send<'a>(
        &'a self,
        objects: &'a StoreJournal<W>,
        codec: &Codec,
        requests: &mut Requests<'a>,
    ) -> bool {
        let entries = self.next_batch(SEND_BYTES_MIN);
        if entries.is_empty() {
            return false;
        }
        for entry in &entries {
            requests.sent[usize::from(entry.member)] = entry.seq;
        }
        let (number, world) = (requests.next_append, &self.context.world);
        let encoded = codec.encode(number, &entries);
        let bytes = u32::try_from(encoded.len()).expect("the queue is limited");
        let batch = Batch {
            last: requests.sent.clone(),
            bytes: bytes.into(),
        };
        let transfer = Duration::from_secs(1) * bytes / SLOW_BYTES_PER_S;
        let (patience, began) = (
            (PATIENCE_FACTOR * requests.latency).max(PATIENCE_MIN) + transfer,
            world.now(),
        );
        requests.appends.push_back(Box::pin(async move {
            // The journal is then never ahead of an intact log, so a restart can tell one that has lost writes.
            for local in self.exports.iter().filter_map(|it| it.local()) {
                local.flush().await.map_err(|error| error.to_string())?;
            }
            let appended = objects.append(number, encoded, patience).await;
            appended.map_err(|error| error.to_string())?;
            Ok((batch, world.now() - began))
        }));
        requests.next_append += 1;
        true
    }

    fn confirm(&self, batch: Batch) {
        let journal = &self.journal;
        for (member, seq) in journal.members.iter().zip(&batch.last) {
            member.durable.update(|durable| durable.max(*seq));
        }
        if let Some(progress) = &mut *journal.objects.borrow_mut() {
            progress.stored_bytes += batch.bytes;
            progress.stored.push_back(batch);
        }
        let mut state = journal.state.borrow_mut();
        state.batches += 1;
        if state.error.take().is_some() {
            tracing::info!(export = self.lead().name(), "the journal has recovered");
        }
        journal.progress.notify_waiters();
    }

    /// Publishes a root with `setting`, which names no session, and deletes the objects of the last one.
    pub(super) async fn end_store_session(&mut self, setting: Option<DurabilitySetting>) -> bool {
        let inherited = self.journal.volumes().and_then(|all| {
            store_journal(&self.context, &all[0], takeover::store_session(&all)?).ok()
        });
        if !self.publish(setting).await {
            return false;
        }
        if let Some(objects) = self.leftovers.take().or(inherited) {
            let mode = self.journal.mode();
            let changed = self.until(|| self.journal.mode() != mode);
            if let First::Right(()) = race(Box::pin(self.delete_objects(&objects)), changed).await {
                self.leftovers = Some(objects);
            }
        }
        self.is_open()
    }

    pub(super) async fn delete_objects(&self, objects: &StoreJournal<W>) {
        if let Err(error) = objects.collect(false).await {
            tracing::warn!(export = self.lead().name(), %error, "cannot delete the unused journal; its objects stay until the volume's next one");
        }
    }
}

fn covers(cuts: &[Seq], writes: &[Seq]) -> bool {
    writes.iter().zip(cuts).all(|(write, cut)| write <= cut)
}

/// Never returns while there is no request.
async fn next_of<T>(requests: &mut (impl Stream<Item = T> + Unpin)) -> T {
    match requests.next().await {
        Some(outcome) => outcome,
        None => std::future::pending().await,
    }
}
