//! A journal of create-only objects in an object store (rule 52). Each batch is one object, and its number is in its key.
//!
//! A takeover ends a session by creating a *fence* at the first missing number. The writer acknowledges batches only in order, so
//! it can never get past that. Fences are never deleted, because the writer may be paused for any time.

use std::collections::VecDeque;
use std::time::Duration;

use blockcache::Id;
use bytes::Bytes;
use futures_util::future::{join, select_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use world::race::{First, race};
use world::store::{JOURNALS, Part};
use world::{Store as _, StoreError, StoreErrorKind, World};

use super::StoreSession;
use crate::store::metered::Metered;
use crate::store::retry;
use crate::{Bucket, Volume, VolumeError};

/// The batches that a writer may have sent, counted from its first unconfirmed one. Part of the stored format.
pub const IN_FLIGHT_MAX: usize = 8;
/// No batch has this length.
const FENCE: &[u8] = b"GLIDEEND";
/// Proves to a takeover that it sees the session's bucket, and that the bucket was not emptied.
const MARKER: &str = "session";
const REQUESTS_MAX: usize = 32;
/// A batch that is not stored after this time fails.
const APPEND_TIME_MAX: Duration = Duration::from_secs(30);
/// Twice the batches of a full journal.
const LISTED_MAX: usize = 1 << 17;
const TAG_BYTES: usize = 4;

/// The prefix that holds journals: the volumes' own, or one in another bucket.
#[derive(Clone, Debug)]
pub struct JournalBucket<W: World> {
    world: W,
    store: Metered<W>,
    /// In another bucket, this starts the ID of each session of our store. A copy of the store has the same volume IDs.
    tag: Option<[u8; TAG_BYTES]>,
}

/// The objects of one session.
#[derive(Clone, Debug)]
pub struct StoreJournal<W: World> {
    bucket: JournalBucket<W>,
    volume: Id,
    session: StoreSession,
}

enum Slot {
    Missing,
    Batch(Bytes),
    Fence,
}

impl<W: World> Volume<W> {
    pub fn journal_bucket(&self) -> JournalBucket<W> {
        self.inner.bucket.journal_bucket()
    }
}

impl<W: World> Bucket<W> {
    pub(crate) fn journal_bucket(&self) -> JournalBucket<W> {
        JournalBucket {
            world: self.world().clone(),
            store: self.store().clone(),
            tag: None,
        }
    }
}

impl<W: World> JournalBucket<W> {
    /// `volumes_at` is the address of the store whose journals it holds.
    pub fn new(world: W, store: W::Store, volumes_at: &str) -> Self {
        Self {
            tag: blake3::hash(volumes_at.as_bytes())
                .as_bytes()
                .first_chunk()
                .copied(),
            store: Metered::new(world.clone(), store),
            world,
        }
    }

    pub fn new_session(&self, epoch: u64) -> StoreSession {
        let mut id = self.world.random_id();
        if let Some(tag) = self.tag {
            id[..TAG_BYTES].copy_from_slice(&tag);
        }
        StoreSession::new(id, epoch, self.tag.is_some())
    }

    /// A group's journal belongs to its lowest volume ID.
    pub fn journal(&self, volume: Id, session: StoreSession) -> StoreJournal<W> {
        StoreJournal {
            bucket: self.clone(),
            volume,
            session,
        }
    }

    /// Checks that the bucket can hold a journal, and returns the median time of a small write.
    pub async fn probe(&self) -> Result<Duration, VolumeError> {
        let journal = self.journal(Id(self.world.random_id()), self.new_session(0));
        let measured = async {
            journal.begin().await?;
            let mut times = Vec::new();
            for number in 0..9 {
                let began = self.world.now();
                journal
                    .create(&journal.key(number), vec![0; 4096].into())
                    .await?;
                times.push(self.world.now() - began);
            }
            journal.check().await?;
            times.sort();
            Ok(times[times.len() / 2])
        };
        let measured = Box::pin(measured).await;
        let deleted = Box::pin(journal.collect(false)).await;
        measured.and_then(|time| Ok(deleted.map(|()| time)?))
    }
}

impl<W: World> StoreJournal<W> {
    /// Call this before a root names the session.
    pub async fn begin(&self) -> Result<(), VolumeError> {
        let key = self.marker();
        self.create(&key, Bytes::copy_from_slice(&self.session.id))
            .await?;
        // The volumes' own bucket is probed when the server starts.
        if !self.session.is_separate {
            return Ok(());
        }
        match self.bucket.store.create(&key, Bytes::from_static(b"probe")).await {
            Err(error) if error.kind == StoreErrorKind::Conflict => Ok(()),
            Err(error) => Err(error.into()),
            Ok(_) => Err(VolumeError::Invalid(
                "the journal's bucket ignores `If-None-Match`, so it cannot fence a writer; use another store for `journal.url`".to_owned(),
            )),
        }
    }

    /// Fails unless the session's objects are in this bucket.
    pub async fn check(&self) -> Result<(), VolumeError> {
        match self.get(&self.marker()).await? {
            Slot::Batch(_) => Ok(()),
            Slot::Missing | Slot::Fence => Err(VolumeError::damaged(
                &self.marker(),
                "it is missing, so `journal.url` differs from the previous owner's, or the journal was deleted",
            )),
        }
    }

    /// Stores a batch. Sends it again after `patience`, which doubles each time, and keeps the two newest requests open.
    pub async fn append(
        &self,
        number: u32,
        batch: Bytes,
        mut patience: Duration,
    ) -> Result<(), StoreError> {
        let (world, key) = (&self.bucket.world, self.key(number.into()));
        let (deadline, mut attempts) = (world.now() + APPEND_TIME_MAX, VecDeque::new());
        while world.now() < deadline {
            attempts.drain(..attempts.len().saturating_sub(1));
            attempts.push_back(Box::pin(self.create(&key, batch.clone())));
            if let First::Left((outcome, ..)) =
                race(select_all(&mut attempts), world.sleep(patience)).await
            {
                return outcome;
            }
            patience = (2 * patience).min(APPEND_TIME_MAX);
        }
        Err(StoreError {
            operation: "create",
            key: key.clone(),
            kind: StoreErrorKind::Unknown,
            message: "no response".to_owned(),
            retry_after: None,
        })
    }

    /// For a batch below the first one that the published root names.
    pub async fn delete(&self, number: u32) -> Result<(), StoreError> {
        retry::delete(
            &self.bucket.world,
            &self.bucket.store,
            &self.key(number.into()),
        )
        .await
    }

    /// For messages: the key of a batch that [`Self::read`] has returned.
    pub fn key_of_read(&self, index: usize) -> String {
        self.key(u64::from(self.session.first) + index as u64)
    }

    /// Returns the batches that the root does not cover. With `fences`, the writer can never acknowledge another.
    pub async fn read(&self, fences: bool) -> Result<Vec<Bytes>, VolumeError> {
        let (first, mut batches) = (u64::from(self.session.first), Vec::new());
        // A writer that is still running is always one batch ahead, so a second fence further on stops it.
        let (mut lead, mut is_overtaken) = (Some(2), false);
        loop {
            let mut slots = stream::iter(first + batches.len() as u64..)
                .map(async |number| self.get(&self.key(number)).await)
                .buffered(REQUESTS_MAX.min(2 + batches.len()));
            let mut slot = Slot::Missing;
            for _ in 0..REQUESTS_MAX.max(batches.len()) {
                slot = slots.next().await.expect("the numbers never end")?;
                let Slot::Batch(batch) = &slot else { break };
                batches.push(batch.clone());
            }
            drop(slots);
            let next = first + batches.len() as u64;
            match (slot, lead.filter(|_| is_overtaken)) {
                (Slot::Batch(_), _) => continue,
                (Slot::Missing, None) if fences => is_overtaken = !self.fence(next).await?,
                (Slot::Missing, Some(distance)) if fences => {
                    let (here, ahead) = join(self.fence(next), self.fence(next + distance)).await;
                    (is_overtaken, lead) = (!here?, (!ahead?).then_some(2 * distance));
                }
                (Slot::Missing | Slot::Fence, _) => is_overtaken = false,
            }
            if !is_overtaken {
                return self.check_end(next, fences).await.map(|()| batches);
            }
        }
    }

    /// The batch with the highest number, even if an earlier one is missing.
    pub async fn last_batch(&self) -> Result<Option<Bytes>, StoreError> {
        let Some(number) = self.last_number().await? else {
            return Ok(None);
        };
        Ok(match self.get(&self.key(number)).await? {
            Slot::Batch(batch) => Some(batch),
            Slot::Missing | Slot::Fence => None,
        })
    }

    async fn last_number(&self) -> Result<Option<u64>, StoreError> {
        let (JournalBucket { world, store, .. }, directory) = (&self.bucket, self.directory());
        let listed = retry::list(world, store, &directory, None, LISTED_MAX).await?;
        let batches = listed.iter().filter(|it| it.size != FENCE.len() as u64);
        Ok(batches
            .filter_map(|it| u64::from_str_radix(it.key.strip_prefix(&directory)?, 16).ok())
            .max())
    }

    /// Deletes the batches of this store's sessions of the volume, up to this epoch. The published root must name none of them, except this
    /// one if it is kept. The listing may be in any order.
    pub async fn collect(&self, keeps_this: bool) -> Result<(), StoreError> {
        let JournalBucket { world, store, tag } = &self.bucket;
        let tag = String::from_iter(tag.iter().flatten().map(|byte| format!("{byte:02x}")));
        let (prefix, own) = (format!("{JOURNALS}{}/", self.volume), self.directory());
        loop {
            let listed = retry::list(world, store, &prefix, None, LISTED_MAX).await?;
            let is_garbage = |key: &str| {
                let epoch = key.get(prefix.len()..prefix.len() + 16);
                let epoch = epoch.and_then(|hex| u64::from_str_radix(hex, 16).ok());
                epoch.is_some_and(|it| it <= self.session.epoch)
                    && key
                        .get(prefix.len() + 17..)
                        .is_some_and(|id| id.starts_with(&tag))
                    && !(keeps_this && key.starts_with(&own))
            };
            let garbage = listed
                .iter()
                .filter(|it| it.size != FENCE.len() as u64 && is_garbage(&it.key));
            let deletes = stream::iter(garbage).map(|it| retry::delete(world, store, &it.key));
            let deleted: Vec<()> = deletes.buffer_unordered(REQUESTS_MAX).try_collect().await?;
            if deleted.is_empty() || listed.len() < LISTED_MAX {
                return Ok(());
            }
        }
    }

    /// A writer sends a batch that far beyond the end only after it has confirmed the one at the end.
    async fn check_end(&self, end: u64, is_fenced: bool) -> Result<(), VolumeError> {
        if is_fenced && self.last_number().await? >= Some(end + IN_FLIGHT_MAX as u64) {
            return Err(VolumeError::damaged(
                &self.key(end),
                "it is missing, but later batches exist",
            ));
        }
        Ok(())
    }

    /// Returns false if a batch has that number by now.
    async fn fence(&self, number: u64) -> Result<bool, StoreError> {
        let key = self.key(number);
        match self.create(&key, Bytes::from_static(FENCE)).await {
            Err(error) if error.kind == StoreErrorKind::Conflict => match self.get(&key).await? {
                Slot::Batch(_) => Ok(false),
                Slot::Missing | Slot::Fence => Err(error),
            },
            created => created.map(|()| true),
        }
    }

    async fn create(&self, key: &str, body: Bytes) -> Result<(), StoreError> {
        Box::pin(retry::create(
            &self.bucket.world,
            &self.bucket.store,
            key,
            body,
        ))
        .await
    }

    async fn get(&self, key: &str) -> Result<Slot, StoreError> {
        match Box::pin(retry::get(
            &self.bucket.world,
            &self.bucket.store,
            key,
            Part::All,
        ))
        .await
        {
            Ok(object) if object.bytes == FENCE => Ok(Slot::Fence),
            Ok(object) => Ok(Slot::Batch(object.bytes)),
            Err(error) if error.kind == StoreErrorKind::NotFound => Ok(Slot::Missing),
            Err(error) => Err(error),
        }
    }

    fn directory(&self) -> String {
        let StoreSession { id, epoch, .. } = self.session;
        format!("{JOURNALS}{}/{epoch:016x}-{}/", self.volume, Id(id))
    }

    fn marker(&self) -> String {
        self.directory() + MARKER
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number:08x}", self.directory())
    }
}
