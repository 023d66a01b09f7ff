//! Schedules store fetches fairly among a shard's exports.
//!
//! At most [`FETCHES_MAX`] demand fetches are in flight, and [`OF_EXPORT_MAX`] per export. The export with the fewest
//! in flight goes next, so a small read does not queue behind bulk reads. Read-ahead has separate permits and a
//! separate queue ([`FetchScheduler::ahead`]).

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use world::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};

/// Fetches in flight per shard. Even with read-ahead this is well below the store client's concurrency limit, which
/// leaves capacity for uploads.
const FETCHES_MAX: usize = 128;
/// Fetches in flight per export.
const OF_EXPORT_MAX: usize = 32;
/// Concurrent read-ahead pieces per shard.
const AHEAD_MAX: usize = 16;
/// Read-ahead bytes requested but not received: 500 MB/s at 50 ms latency. Pieces being decoded or cached do not count,
/// so they do not idle the network.
const AHEAD_ASKED_BYTES_MAX: u32 = 24 << 20;
/// Read-ahead bytes between the request and being cached or held. Pieces are sized in volume pages, and can fetch 50%
/// more where pages were overwritten.
const AHEAD_BYTES_MAX: u32 = 32 << 20;
/// Read-ahead bytes held in memory for their readers after the piece's permit is released.
const AHEAD_HELD_BYTES_MAX: usize = 16 << 20;

/// A shard's fetch queue and read-ahead limits.
#[derive(Debug)]
pub(crate) struct FetchScheduler {
    queue: RefCell<Queue<oneshot::Sender<FetchPermit>>>,
    ahead: Arc<Semaphore>,
    ahead_bytes: Semaphore,
    ahead_asked: Semaphore,
    ahead_held: Arc<Semaphore>,
}

/// Allows one fetch. Released on drop.
#[derive(Debug)]
pub(crate) struct FetchPermit {
    turns: Rc<FetchScheduler>,
    of: u64,
}

impl FetchScheduler {
    pub(crate) fn new() -> Rc<Self> {
        Rc::new(Self {
            queue: RefCell::new(Queue::default()),
            ahead: Arc::new(Semaphore::new(AHEAD_MAX)),
            ahead_bytes: Semaphore::new(AHEAD_BYTES_MAX as usize),
            ahead_asked: Semaphore::new(AHEAD_ASKED_BYTES_MAX as usize),
            ahead_held: Arc::new(Semaphore::new(AHEAD_HELD_BYTES_MAX)),
        })
    }

    /// Allocates an export's scheduling ID.
    pub(crate) fn newcomer(&self) -> u64 {
        let mut queue = self.queue.borrow_mut();
        queue.newcomers += 1;
        queue.newcomers
    }

    /// Acquires a permit for a demand fetch by export `of`.
    pub(crate) async fn turn(self: &Rc<Self>, of: u64) -> FetchPermit {
        let (sender, receiver) = oneshot::channel();
        self.queue.borrow_mut().join(of, sender);
        self.serve();
        receiver.await.expect("who is in queue is served")
    }

    /// Acquires a permit for one read-ahead piece.
    pub(crate) async fn ahead(&self) -> OwnedSemaphorePermit {
        let turn = Arc::clone(&self.ahead).acquire_owned().await;
        turn.expect("never closed")
    }

    /// Acquires two permits for a read-ahead request. Keep the first until the data is cached or held, and the second
    /// until the response arrives.
    pub(crate) async fn ask_ahead(&self, bytes: u64) -> [SemaphorePermit<'_>; 2] {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let bytes = bytes.min(AHEAD_ASKED_BYTES_MAX);
        let room = self.ahead_bytes.acquire_many(bytes).await;
        let asking = self.ahead_asked.acquire_many(bytes).await;
        [room, asking].map(|it| it.expect("never closed"))
    }

    /// Tries to reserve memory to hold read-ahead data until it is read.
    pub(crate) fn hold_ahead(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).ok()?;
        Arc::clone(&self.ahead_held)
            .try_acquire_many_owned(bytes)
            .ok()
    }

    fn serve(self: &Rc<Self>) {
        loop {
            let next = self.queue.borrow_mut().next();
            let Some((of, waiting)) = next else {
                return;
            };
            // Create no permit for a cancelled waiter. Dropping it calls `serve` recursively, and many cancellations
            // would overflow the stack.
            if waiting.is_closed() {
                self.queue.borrow_mut().leave(of);
                continue;
            }
            let turns = Rc::clone(self);
            drop(waiting.send(FetchPermit { turns, of }));
        }
    }
}

impl Drop for FetchPermit {
    fn drop(&mut self) {
        self.turns.queue.borrow_mut().leave(self.of);
        self.turns.serve();
    }
}

/// The fair queue of waiting fetches.
#[derive(Debug)]
struct Queue<T> {
    /// Exports with fetches queued or in flight.
    exports: BTreeMap<u64, Asking<T>>,
    in_flight: usize,
    served: u64,
    newcomers: u64,
}

#[derive(Debug)]
struct Asking<T> {
    in_flight: usize,
    waiting: VecDeque<T>,
    /// Value of `Line::served` when this export was last served.
    served: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            exports: BTreeMap::new(),
            in_flight: 0,
            served: 0,
            newcomers: 0,
        }
    }
}

impl<T> Queue<T> {
    fn join(&mut self, of: u64, waiting: T) {
        let asking = self.exports.entry(of).or_insert_with(|| Asking {
            in_flight: 0,
            waiting: VecDeque::new(),
            served: 0,
        });
        asking.waiting.push_back(waiting);
    }

    /// Dequeues from the export with the fewest fetches in flight. Ties go to the least recently served.
    fn next(&mut self) -> Option<(u64, T)> {
        if self.in_flight == FETCHES_MAX {
            return None;
        }
        let able = self.exports.iter_mut();
        let able = able.filter(|(_, it)| it.in_flight < OF_EXPORT_MAX && !it.waiting.is_empty());
        let (of, asking) = able.min_by_key(|(_, it)| (it.in_flight, it.served))?;
        let next = asking.waiting.pop_front()?;
        self.served += 1;
        self.in_flight += 1;
        asking.in_flight += 1;
        asking.served = self.served;
        Some((*of, next))
    }

    fn leave(&mut self, of: u64) {
        let asking = self.exports.get_mut(&of);
        let asking = asking.expect("an export with a turn is in queue");
        asking.in_flight -= 1;
        self.in_flight -= 1;
        if asking.in_flight == 0 && asking.waiting.is_empty() {
            self.exports.remove(&of);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(queue: &mut Queue<u32>) -> Vec<(u64, u32)> {
        std::iter::from_fn(|| queue.next()).collect()
    }

    #[test]
    fn one_export_takes_its_share_and_in_order() {
        let mut queue = Queue::default();
        (0..100).for_each(|n| queue.join(1, n));
        let first: Vec<(u64, u32)> = (0..).take(OF_EXPORT_MAX).map(|n| (1, n)).collect();
        assert_eq!(served(&mut queue), first);
        queue.leave(1);
        assert_eq!(served(&mut queue), [(1, 32)]);
    }

    #[test]
    fn who_reads_a_page_does_not_stand_behind_those_who_read_gigabytes() {
        let mut queue = Queue::default();
        for greedy in 1..=20 {
            (0..1000).for_each(|n| queue.join(greedy, n));
        }
        assert_eq!(served(&mut queue).len(), FETCHES_MAX);
        queue.join(21, 7);
        assert_eq!(served(&mut queue), [], "all turns are taken");
        queue.leave(3);
        assert_eq!(served(&mut queue), [(21, 7)]);
        // Equally busy exports get equal shares.
        let in_flight = |queue: &Queue<u32>, of| queue.exports[&of].in_flight;
        for _ in 0..1000 {
            let most = (1..=20).max_by_key(|of| in_flight(&queue, *of));
            queue.leave(most.expect("some"));
            assert_eq!(served(&mut queue).len(), 1);
        }
        let counts: Vec<usize> = (1..=20).map(|of| in_flight(&queue, of)).collect();
        assert!(counts.iter().all(|it| (6..=7).contains(it)), "{counts:?}");
    }

    /// This happens at process exit, when all tasks are dropped at once.
    #[test]
    fn many_that_do_not_wait_any_more_are_passed_by() {
        let turns = FetchScheduler::new();
        let of = turns.newcomer();
        let held: Vec<FetchPermit> = {
            let mut waiting = Vec::new();
            for _ in 0..OF_EXPORT_MAX {
                let (sender, receiver) = oneshot::channel();
                turns.queue.borrow_mut().join(of, sender);
                waiting.push(receiver);
            }
            turns.serve();
            let served = waiting.iter_mut().map(|it| it.try_recv());
            served.map(|it| it.expect("a turn")).collect()
        };
        for _ in 0..200_000 {
            let (sender, _gone) = oneshot::channel();
            turns.queue.borrow_mut().join(of, sender);
        }
        drop(held);
        assert!(turns.queue.borrow().exports.is_empty());
    }

    #[test]
    fn who_is_served_leaves_nothing_behind() {
        let mut queue = Queue::default();
        for of in 0..10 {
            queue.join(of, 0);
        }
        for (of, _) in served(&mut queue) {
            queue.leave(of);
        }
        assert!(queue.exports.is_empty() && queue.in_flight == 0);
    }
}
