//! The fetches in flight on all shards of a server. Forks of one image boot together, and each frame is fetched once.
//!
//! Queued fetches are excluded, or a quiet export would wait in a busy export's queue.

#![expect(
    clippy::disallowed_types,
    reason = "shards are threads; locked on a cache miss, never on a hit"
)]

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use blockcache::{FillKey, Id};
use bytes::Bytes;
use glidefs_volume::VolumeError;
use world::sync::Notify;

pub(crate) type Fetched = Result<Bytes, VolumeError>;

#[derive(Debug, Default)]
pub(crate) struct InFlightFetches {
    /// Frames that have been requested and are not cached yet.
    frames: Mutex<BTreeMap<FillKey, Arc<Flight>>>,
    /// Boot objects that are being downloaded, each with the number of the shard that does it.
    boots: Mutex<BTreeMap<Id, (usize, Weak<Lead>)>>,
}

/// A download that any thread can wait for.
#[derive(Debug, Default)]
pub(crate) struct Flight {
    /// `None` inside: the lead was dropped without a result.
    outcome: OnceLock<Option<Fetched>>,
    ended: Notify,
}

/// The responsibility for a flight. Dropping it releases the waiters, also when a shard stops.
#[derive(Debug, Default)]
pub(crate) struct Lead(Arc<Flight>);

impl Flight {
    pub(crate) fn result(&self) -> Option<&Fetched> {
        self.outcome.get()?.as_ref()
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.outcome.get().is_some()
    }

    pub(crate) async fn wait(&self) -> Option<Fetched> {
        loop {
            // Register before checking, to avoid a lost wakeup.
            let ended = self.ended.notified();
            if let Some(outcome) = self.outcome.get() {
                return outcome.clone();
            }
            ended.await;
        }
    }

    fn end(&self, outcome: Option<Fetched>) {
        if self.outcome.set(outcome).is_ok() {
            self.ended.notify_waiters();
        }
    }
}

impl Lead {
    pub(crate) fn flight(&self) -> &Flight {
        &self.0
    }

    pub(crate) fn finish(&self, result: Fetched) {
        self.0.end(Some(result));
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        self.0.end(None);
    }
}

impl InFlightFetches {
    /// Registers `lead` for a frame, or returns the flight that is registered already.
    pub(crate) fn lead_or_follow(&self, key: FillKey, lead: &Lead) -> Option<Arc<Flight>> {
        match locked(&self.frames).entry(key) {
            Entry::Occupied(other) => Some(Arc::clone(other.get())),
            Entry::Vacant(place) => {
                place.insert(Arc::clone(&lead.0));
                None
            }
        }
    }

    /// Does nothing if the key belongs to another flight.
    pub(crate) fn remove(&self, key: FillKey, lead: &Lead) {
        let mut frames = locked(&self.frames);
        if frames.get(&key).is_some_and(|it| Arc::ptr_eq(it, &lead.0)) {
            frames.remove(&key);
        }
    }

    /// Reserves the download of a boot object for one shard's exports, while any of them holds the result. The error is
    /// another shard's download.
    pub(crate) fn claim_boot(&self, boot: Id, shard: usize) -> Result<Arc<Lead>, Arc<Flight>> {
        let mut boots = locked(&self.boots);
        boots.retain(|_, (_, lead)| lead.strong_count() > 0);
        match boots
            .get(&boot)
            .and_then(|(by, lead)| Some((*by, lead.upgrade()?)))
        {
            Some((by, lead)) if by == shard => Ok(lead),
            Some((_, lead)) => Err(Arc::clone(&lead.0)),
            None => {
                let lead = Arc::default();
                boots.insert(boot, (shard, Arc::downgrade(&lead)));
                Ok(lead)
            }
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic on any shard ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
