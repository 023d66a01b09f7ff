//! The task that writes one journal. In Ceph, one batch is in flight at a time, so the journal never has a gap, and flushes that
//! arrive meanwhile share the next batch. [`objects`] has the sessions in an object store.

mod objects;

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use blockcache::Seq;
use futures_util::future::try_join_all;
use glidefs_volume::journal::{Codec, DurabilitySetting, Entry, Session, StoreJournal};
use world::World;
use world::journal::{Change, WriterId};
use world::race::race;

use super::{Journal, Member, OBJECTS, SEND_BYTES_MIN, object_names, pool_id, store};
use crate::backoff::Backoff;
use crate::control::DurabilityLevel;
use crate::export::context::ShardContext;
use crate::export::{Export, Role};
pub(super) use objects::Progress;

/// An object of this size takes no further batch. When all objects are full, clients wait for a publish.
const OBJECT_BYTES_MAX: u64 = 32 << 20;
/// A batch of this size takes no further entry.
const BATCH_BYTES_MAX: usize = 4 << 20;
const RESTART: Backoff = Backoff {
    first: Duration::from_secs(1),
    longest: Duration::from_secs(30),
};

struct Writer<W: World> {
    context: Rc<ShardContext<W>>,
    journal: Rc<Journal<W>>,
    exports: Vec<Rc<Export<W>>>,
    names: [String; OBJECTS],
    /// The session that last tried to claim the objects.
    claimed: Option<WriterId>,
    /// The last session in an object store, until its objects are deleted.
    leftovers: Option<StoreJournal<W>>,
    failures: u32,
}

/// What one journal object holds.
#[derive(Default)]
struct Usage {
    bytes: u64,
    /// Each member's durable sequence number after the object's last batch.
    last: Vec<Seq>,
}

pub(super) fn spawn<W: World>(
    context: &Rc<ShardContext<W>>,
    journal: &Rc<Journal<W>>,
    exports: Vec<Rc<Export<W>>>,
) {
    let writer = Writer {
        context: Rc::clone(context),
        journal: Rc::clone(journal),
        exports,
        names: object_names(journal.members[0].id),
        claimed: None,
        leftovers: None,
        failures: 0,
    };
    context.world.spawn(writer.run());
}

impl<W: World> Writer<W> {
    async fn run(mut self) {
        self.until(|| self.journal.volumes().is_some()).await;
        if let (None, Some(volumes)) = (self.journal.mode.get(), self.journal.volumes()) {
            self.journal
                .set_mode(self.context.journal.mode_of(&volumes));
        }
        while self.is_open() {
            let mode = self.journal.mode();
            let outcome = match mode {
                DurabilityLevel::Ceph => Box::pin(self.session()).await,
                DurabilityLevel::Store => {
                    Box::pin(self.end_session(Some(DurabilitySetting::Store))).await;
                    Box::pin(self.store_session()).await
                }
                _ => {
                    // Without a setting, the root keeps the format that older releases read.
                    let is_default = self.context.journal.default_level() == mode;
                    Box::pin(self.end_session((!is_default).then_some(DurabilitySetting::Local)))
                        .await;
                    self.until(|| self.journal.mode() != mode).await;
                    Ok(())
                }
            };
            self.journal.stop_appending();
            if let Err(why) = outcome {
                Box::pin(self.fall_back(mode, why)).await;
            }
        }
        // After a detach everything is published. After any other end, the next owner needs the journal.
        let is_released = matches!(self.lead().role(), Role::Leaving | Role::Closed);
        if is_released && self.exports.iter().all(|it| it.ended_clean.get()) {
            self.remove_objects().await;
            if let Some(objects) = self.leftovers.take() {
                Box::pin(self.delete_objects(&objects)).await;
            }
        }
        self.journal.is_closed.set(true);
        self.journal.progress.notify_waiters();
    }

    /// Publishes a root that names no session, and deletes the journal.
    async fn end_session(&mut self, setting: Option<DurabilitySetting>) {
        if self.end_store_session(setting).await {
            self.remove_objects().await;
        }
    }

    /// Runs until the export ends, its mode changes or a request to Ceph fails.
    async fn session(&mut self) -> Result<(), String> {
        let session = Session {
            pool: pool_id(&self.context).await?,
            id: self.context.world.random_id(),
        };
        let Some(volume) = self.lead().frames().volume().filter(|_| self.is_open()) else {
            return Ok(());
        };
        let (store, epoch) = (store(&self.context)?, volume.root().epoch.0);
        self.claimed = Some(session.id);
        let claims = self
            .names
            .iter()
            .map(|name| store.claim(name, epoch, session.id));
        try_join_all(claims)
            .await
            .map_err(|error| error.to_string())?;
        // Each write from here on is queued, and the publish covers all earlier ones.
        self.journal.queue.replace(Some(VecDeque::new()));
        if !self
            .publish(Some(DurabilitySetting::Ceph(Some(session))))
            .await
        {
            return Ok(());
        }
        try_join_all((0..OBJECTS).map(|object| self.change(object, Change::Clear))).await?;
        if self.journal.state.borrow_mut().error.take().is_some() {
            tracing::info!(export = self.lead().name(), "the journal has recovered");
        }
        self.append_batches(&volume.journal_codec(session)).await
    }

    async fn append_batches(&mut self, codec: &Codec) -> Result<(), String> {
        let journal = Rc::clone(&self.journal);
        let mut objects: [Usage; OBJECTS] = Default::default();
        let (mut current, mut number, mut published) = (0, 0, Vec::new());
        while self.is_open() && journal.mode() == DurabilityLevel::Ceph && number < u32::MAX {
            let now: Vec<Seq> = journal.members.iter().map(Member::published).collect();
            if let Some(object) = objects.iter().position(|it| {
                it.bytes > 0 && it.last.iter().zip(&now).all(|(last, cut)| last <= cut)
            }) {
                self.change(object, Change::Clear).await?;
                objects[object] = Usage::default();
                continue;
            }
            // Moving on after each publish lets the next one trim this object.
            if now != published || objects[current].bytes >= OBJECT_BYTES_MAX {
                current = objects
                    .iter()
                    .position(|it| it.bytes == 0)
                    .unwrap_or(current);
                published = now;
                journal.drop_published();
            }
            if objects.iter().filter(|it| it.bytes > 0).count() > OBJECTS / 2 {
                journal.request_publish();
            }
            let usage = &objects[current];
            let has_room = usage.bytes < OBJECT_BYTES_MAX;
            journal.state.borrow_mut().journaling = has_room;
            journal.state.borrow_mut().journal_bytes = objects.iter().map(|it| it.bytes).sum();
            let entries = if has_room {
                self.next_batch(BATCH_BYTES_MAX)
            } else {
                Vec::new()
            };
            if entries.is_empty() {
                self.next_event().await;
                continue;
            }
            let (offset, bytes) = (usage.bytes, codec.encode(number, &entries));
            let end = offset + bytes.len() as u64;
            number += 1;
            self.change(current, Change::Write { offset, bytes })
                .await?;
            for entry in entries {
                journal.members[usize::from(entry.member)]
                    .durable
                    .set(entry.seq);
            }
            objects[current] = Usage {
                bytes: end,
                last: journal.members.iter().map(|it| it.durable.get()).collect(),
            };
            self.failures = 0;
            journal.state.borrow_mut().batches += 1;
            journal.progress.notify_waiters();
        }
        Ok(())
    }

    /// Empty if nothing is due.
    fn next_batch(&self, bytes_max: usize) -> Vec<Entry> {
        let journal = &self.journal;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let is_due = journal.is_flush_waiting.get() || journal.queued_bytes.get() >= SEND_BYTES_MIN;
        if is_due && let Some(queue) = &mut *journal.queue.borrow_mut() {
            while bytes < bytes_max
                && let Some(entry) = queue.pop_front()
            {
                bytes += entry.encoded_len();
                batch.push(entry);
            }
            journal.queued_bytes.update(|queued| queued - bytes);
            journal
                .is_flush_waiting
                .update(|is_waiting| is_waiting && !queue.is_empty());
        }
        batch
    }

    /// Ends the session in the root, so that a takeover does not need the journal. If another node fenced the journal, this publish
    /// finds that out.
    async fn fall_back(&mut self, mode: DurabilityLevel, error: String) {
        let is_new = self
            .journal
            .state
            .borrow_mut()
            .error
            .replace(error.clone())
            .is_none();
        if is_new && self.is_open() {
            tracing::warn!(
                export = self.lead().name(),
                error,
                "cannot write the journal; flushes wait for a publish (docs/runbooks/journal.md)"
            );
        }
        let setting = match mode {
            DurabilityLevel::Ceph => DurabilitySetting::Ceph(None),
            _ => DurabilitySetting::Store,
        };
        self.publish(Some(setting)).await;
        self.failures = self.failures.saturating_add(1);
        let mut jitter = [0; 4];
        self.context.world.fill_random(&mut jitter);
        let pause = RESTART.wait(self.failures, u32::from_le_bytes(jitter), None);
        race(
            self.context.world.sleep(pause),
            self.until(|| self.journal.mode() != mode),
        )
        .await;
    }

    /// Records `durability` in the root, with a cut that covers every write so far. False if the export ends first, or a drain stages another.
    async fn publish(&self, durability: Option<DurabilitySetting>) -> bool {
        let journal = &self.journal;
        journal.stage(durability);
        let is_wanted = || self.is_open() && journal.next.get() == Some(durability);
        while !journal.roots_have(durability) && is_wanted() {
            self.lead().orders.carry();
            self.next_event().await;
        }
        journal
            .owns_root
            .update(|owns| owns || journal.roots_have(durability));
        self.exports
            .iter()
            .for_each(|it| it.orders.news.notify_waiters());
        is_wanted()
    }

    async fn change(&self, object: usize, change: Change) -> Result<(), String> {
        let writer = self
            .claimed
            .expect("objects are claimed before they are changed");
        store(&self.context)?
            .change(&self.names[object], writer, change)
            .await
            .map_err(|error| error.to_string())
    }

    async fn remove_objects(&mut self) {
        if self.claimed.is_some()
            && let Err(error) =
                try_join_all((0..OBJECTS).map(|object| self.change(object, Change::Remove))).await
        {
            tracing::info!(
                export = self.lead().name(),
                error,
                "cannot delete the unused journal; the next open clears it"
            );
        }
        self.claimed = None;
        self.journal.state.borrow_mut().journal_bytes = 0;
    }

    async fn until(&self, is_done: impl Fn() -> bool) {
        while !is_done() && self.is_open() {
            self.next_event().await;
        }
    }

    async fn next_event(&self) {
        race(
            self.journal.work.notified(),
            self.lead().orders.news.notified(),
        )
        .await;
    }

    fn lead(&self) -> &Export<W> {
        &self.exports[0]
    }

    fn is_open(&self) -> bool {
        self.lead().role() == Role::ReadWrite && self.lead().orders.halted().is_none()
    }
}
