//! One function's instances on this node, and the invocations that this node has in progress for it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use blixard_api::function::Version;
use blixard_api::model::NodeId;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::{Instance, lock};

#[derive(Debug)]
pub(super) struct Pool {
    pub(super) slots: Mutex<Slots>,
    /// Held by the invocation at the head of the queue.
    pub(super) head: Semaphore,
    pub(super) freed: Notify,
}

#[derive(Debug)]
pub(super) struct Slots {
    /// The most recently used is last, and is reused first so that the others can expire.
    pub(super) idle: Vec<Idle>,
    counts: BTreeMap<Place, u32>,
    /// Overrides the grant while this node is returning a part of it.
    pub(super) ceiling: u32,
    /// The grant, and when it last changed or was fully used.
    pub(super) grant_used: (u32, Instant),
    /// When an instance for the minimum may be started again, after a failure.
    pub(super) retry_at: Instant,
}

#[derive(Debug)]
pub(super) struct Idle {
    pub(super) instance: Box<dyn Instance>,
    pub(super) version: Version,
    pub(super) since: Instant,
    pub(super) is_paused: bool,
}

/// Where an invocation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Queue,
    Local,
    Remote(NodeId),
}

/// Counts an invocation at its place until it is dropped.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) pool: Arc<Pool>,
    pub(super) place: Place,
    /// Returns to the pool with the lease.
    pub(super) instance: Option<Idle>,
}

impl Slots {
    pub(super) fn invocations(&self) -> u32 {
        self.counts.values().sum()
    }

    pub(super) fn count(&self, place: Place) -> u32 {
        self.counts.get(&place).copied().unwrap_or(0)
    }

    /// Includes those that are starting.
    pub(super) fn instances(&self) -> u32 {
        self.count(Place::Local)
            .saturating_add(self.idle.len().try_into().unwrap_or(u32::MAX))
    }
}

impl Pool {
    pub(super) fn new() -> Arc<Self> {
        let slots = Slots {
            idle: Vec::new(),
            counts: BTreeMap::new(),
            ceiling: u32::MAX,
            grant_used: (0, Instant::now()),
            retry_at: Instant::now(),
        };
        Arc::new(Self {
            slots: Mutex::new(slots),
            head: Semaphore::new(1),
            freed: Notify::new(),
        })
    }

    /// Returns `None` if `limit` invocations are already waiting or running.
    pub(super) fn enqueue(self: &Arc<Self>, limit: u32) -> Option<Lease> {
        let mut slots = lock(&self.slots);
        (slots.invocations() < limit).then(|| self.lease(&mut slots, Place::Queue, None))
    }

    /// An idle instance of the version, or else room to start one, if need be in place of another version's.
    pub(super) fn take_local(self: &Arc<Self>, version: &Version, grant: u32) -> Option<Lease> {
        let mut slots = lock(&self.slots);
        let limit = grant.min(slots.ceiling);
        let room = limit.checked_sub(slots.count(Place::Local) + 1)?;
        let instance = slots
            .idle
            .iter()
            .rposition(|it| it.version.id == version.id)
            .map(|it| slots.idle.remove(it));
        let excess = slots.idle.len().saturating_sub(room as usize);
        slots.idle.drain(..excess);
        Some(self.lease(&mut slots, Place::Local, instance))
    }

    /// Whether `take_local` would have to stop an instance that `is_wanted`.
    pub(super) fn would_evict(
        &self,
        version: &Version,
        grant: u32,
        is_wanted: impl Fn(&Version) -> bool,
    ) -> bool {
        let slots = lock(&self.slots);
        slots.instances() >= grant
            && !slots.idle.is_empty()
            && slots
                .idle
                .iter()
                .all(|it| it.version.id != version.id && is_wanted(&it.version))
    }

    /// Other nodes may use the same grant. Its node then queues the invocation, or grows the grant.
    pub(super) fn take_remote(self: &Arc<Self>, node: NodeId, grant: u32) -> Option<Lease> {
        let (mut slots, place) = (lock(&self.slots), Place::Remote(node));
        (slots.count(place) < grant).then(|| self.lease(&mut slots, place, None))
    }

    pub(super) fn lease(
        self: &Arc<Self>,
        slots: &mut Slots,
        place: Place,
        instance: Option<Idle>,
    ) -> Lease {
        *slots.counts.entry(place).or_default() += 1;
        Lease {
            pool: Arc::clone(self),
            place,
            instance,
        }
    }
}

impl Lease {
    pub(super) fn finish(mut self, instance: Box<dyn Instance>, version: Version) {
        self.instance = Some(Idle {
            instance,
            version,
            since: Instant::now(),
            is_paused: false,
        });
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut slots = lock(&self.pool.slots);
        *slots.counts.entry(self.place).or_default() -= 1;
        slots.idle.extend(self.instance.take());
        self.pool.freed.notify_one();
    }
}
