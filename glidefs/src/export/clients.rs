//! Tracks an export's connected clients, for admission (rule 17) and for the grace period.

pub mod departed;
pub(crate) mod rate_limit;
pub(crate) mod session;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use std::time::Duration;

use world::{Instant, Peer};

/// A clean disconnect within this time after an explicit drain is a handover (rule 15).
const HANDOVER_WINDOW: Duration = Duration::from_secs(30);

/// The connections of an export, by peer.
#[derive(Debug)]
pub(crate) struct Clients {
    connections: RefCell<BTreeMap<Peer, u32>>,
    none_since: Cell<Option<Instant>>,
    /// Internal jobs that keep the export open.
    holds: Cell<u32>,
    /// Read-only connections that a promote moved here and that have not written yet. They keep the export open, but do not
    /// lock out another client.
    readers: Cell<u32>,
    /// The last explicit drain while a client was connected.
    drained_at: Cell<Option<Instant>>,
    is_handed_over: Cell<bool>,
}

/// Whether one export may be written by several clients at a time (a cluster filesystem).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    OneClient,
    Shared,
}

impl Clients {
    pub(crate) fn none_at(now: Instant) -> Self {
        Self {
            connections: RefCell::default(),
            none_since: Cell::new(Some(now)),
            holds: Cell::new(0),
            readers: Cell::new(0),
            drained_at: Cell::new(None),
            is_handed_over: Cell::new(false),
        }
    }

    pub(crate) fn count(&self) -> u32 {
        self.connections.borrow().values().sum::<u32>() + self.readers.get()
    }

    pub(crate) fn note_drain(&self, now: Instant) {
        self.drained_at.set((self.count() > 0).then_some(now));
    }

    /// Called after a client left with `NBD_CMD_DISC`.
    pub(crate) fn note_clean_disconnect(&self, now: Instant) {
        if self.count() == 0 {
            let drained_at = self.drained_at.take();
            self.is_handed_over
                .set(drained_at.is_some_and(|at| now - at <= HANDOVER_WINDOW));
        }
    }

    /// Whether the export detaches without waiting for the grace time.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.is_handed_over.get()
    }

    /// Takes the connections of a read-only export.
    pub(crate) fn adopt_readers(&self, before: &Self) {
        self.readers.update(|count| count + before.count());
        before.connections.take();
        if self.count() > 0 {
            self.none_since.set(None);
        }
    }

    pub(crate) fn remove_reader(&self, now: Instant) {
        self.readers.update(|count| count - 1);
        if self.count() == 0 {
            self.none_since.set(Some(now));
        }
    }

    pub(crate) fn count_of(&self, peer: &Peer) -> u32 {
        let connections = self.connections.borrow();
        connections.get(peer).copied().unwrap_or_default()
    }

    /// When the export became idle. `None` while it has a client or a hold.
    pub(crate) fn none_since(&self) -> Option<Instant> {
        self.none_since.get().filter(|_| self.holds.get() == 0)
    }

    /// Keeps the export open, without a client.
    pub(crate) fn hold(&self) {
        self.holds.set(self.holds.get() + 1);
    }

    /// Ends a hold, and [renews](Self::renew).
    pub(crate) fn release(&self, now: Instant) {
        self.holds.set(self.holds.get() - 1);
        self.renew(now);
    }

    /// Restarts the grace period, unless a client is connected.
    pub(crate) fn renew(&self, now: Instant) {
        if self.none_since.get().is_some() {
            self.none_since.set(Some(now));
        }
    }

    /// Takes over the connections of the export that this one replaces.
    pub(crate) fn take_over(&self, before: &Self) {
        let mut connections = self.connections.borrow_mut();
        for (peer, count) in std::mem::take(&mut *before.connections.borrow_mut()) {
            *connections.entry(peer).or_default() += count;
        }
        self.readers.update(|count| count + before.readers.take());
        if !connections.is_empty() || self.readers.get() > 0 {
            self.none_since.set(None);
        }
    }

    /// A connected client other than `peer`, if any. A process stays the same client when it drops root, as QEMU does.
    pub(crate) fn other_than(&self, peer: &Peer) -> Option<Peer> {
        let connections = self.connections.borrow();
        let as_root = match *peer {
            Peer::Process { pid, .. } => Some(Peer::Process { pid, uid: 0 }),
            _ => None,
        };
        connections
            .keys()
            .find(|other| *other != peer && Some(*other) != as_root.as_ref())
            .cloned()
    }

    pub(crate) fn join(&self, peer: &Peer) {
        *self
            .connections
            .borrow_mut()
            .entry(peer.clone())
            .or_default() += 1;
        self.is_handed_over.set(false);
        self.none_since.set(None);
    }

    pub(crate) fn leave(&self, peer: &Peer, now: Instant) {
        let mut connections = self.connections.borrow_mut();
        let count = connections.get_mut(peer).expect("who leaves has joined");
        *count -= 1;
        if *count == 0 {
            connections.remove(peer);
        }
        if connections.is_empty() && self.readers.get() == 0 {
            self.none_since.set(Some(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32) -> Peer {
        Peer::Process { pid, uid: 0 }
    }

    #[test]
    fn several_connections_of_one_process_are_one_client() {
        let clients = Clients::none_at(Instant::from_nanos(1));
        clients.join(&process(7));
        assert_eq!(clients.other_than(&process(7)), None);
        clients.join(&process(7));
        assert_eq!(clients.other_than(&process(8)), Some(process(7)));
        assert_eq!(
            clients.other_than(&Peer::Process { pid: 7, uid: 1000 }),
            None
        );
        assert!(
            clients
                .other_than(&Peer::Process { pid: 8, uid: 1000 })
                .is_some()
        );
        clients.leave(&process(7), Instant::from_nanos(2));
        assert_eq!((clients.count(), clients.count_of(&process(7))), (1, 1));
        assert_eq!(clients.count_of(&process(8)), 0);
        assert_eq!(clients.none_since(), None);
    }

    #[test]
    fn who_was_connected_before_is_connected_after() {
        let before = Clients::none_at(Instant::from_nanos(1));
        let after = Clients::none_at(Instant::from_nanos(2));
        after.take_over(&before);
        assert_eq!(after.none_since(), Some(Instant::from_nanos(2)));
        before.join(&process(7));
        before.join(&process(7));
        after.join(&process(8));
        after.take_over(&before);
        assert_eq!((before.count(), after.count()), (0, 3));
        after.leave(&process(8), Instant::from_nanos(3));
        after.leave(&process(7), Instant::from_nanos(4));
        assert_eq!(after.none_since(), None);
        after.leave(&process(7), Instant::from_nanos(5));
        assert_eq!(after.none_since(), Some(Instant::from_nanos(5)));
    }

    #[test]
    fn a_new_process_may_come_once_the_old_one_is_gone() {
        let clients = Clients::none_at(Instant::from_nanos(1));
        clients.join(&process(7));
        clients.leave(&process(7), Instant::from_nanos(5));
        assert_eq!(clients.none_since(), Some(Instant::from_nanos(5)));
        assert_eq!(clients.other_than(&process(8)), None);
    }
}
