//! Divides the memory for in-flight requests among exports and connections.
//!
//! An export may always hold [`super::PAYLOAD_OF_ONE_MIN_BYTES`]. Beyond that, a connection's usage plus its export's
//! usage must not exceed the free memory. Greedy clients therefore always leave memory for the next connection to any
//! export (Choudhury, Hahne: "Dynamic queue length thresholds for shared-memory packet switches", 1998). An export that
//! holds nothing may always start a request.
//!
//! Replies have a small reserve: writes stalled by a store outage must not block cached reads (protocol rule 10).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

/// Reply bytes that an export may hold regardless of other usage.
const ANSWERS_MIN_BYTES: u64 = 2 << 20;

/// The direction of a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// From the client.
    Sent,
    /// To the client.
    Answer,
}

/// The budget of one server.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    max_bytes: u64,
    min_bytes: u64,
    held: Held,
    /// Usage of each export that has a connection.
    exports: RefCell<BTreeMap<String, Weak<Held>>>,
}

#[derive(Debug, Default)]
struct Held {
    sent_bytes: Cell<u64>,
    answer_bytes: Cell<u64>,
    /// Cumulative count of admitted requests.
    requests: Cell<u64>,
    /// Cumulative count of connections.
    connections: Cell<u64>,
}

/// One connection's usage, released on drop.
#[derive(Debug)]
pub(crate) struct Share {
    pool: Rc<MemoryBudget>,
    of_export: Rc<Held>,
    own: Held,
}

impl Held {
    fn bytes(&self) -> u64 {
        self.sent_bytes.get() + self.answer_bytes.get()
    }

    fn part(&self, part: Part) -> &Cell<u64> {
        match part {
            Part::Sent => &self.sent_bytes,
            Part::Answer => &self.answer_bytes,
        }
    }
}

impl MemoryBudget {
    pub(crate) fn new(max_bytes: u64, min_bytes: u64) -> Rc<Self> {
        Rc::new(Self {
            max_bytes,
            min_bytes,
            held: Held::default(),
            exports: RefCell::default(),
        })
    }

    /// Registers a new connection to `export`.
    pub(crate) fn share(self: &Rc<Self>, export: &str) -> Share {
        let mut exports = self.exports.borrow_mut();
        exports.retain(|_name, held| held.strong_count() > 0);
        let known = exports.get(export).and_then(Weak::upgrade);
        let of_export = known.unwrap_or_else(|| {
            let held = Rc::<Held>::default();
            exports.insert(export.to_owned(), Rc::downgrade(&held));
            held
        });
        of_export.connections.update(|count| count + 1);
        Share {
            pool: Rc::clone(self),
            of_export,
            own: Held::default(),
        }
    }
}

impl Share {
    /// Bytes held by this connection.
    pub(crate) fn held_bytes(&self) -> u64 {
        self.own.bytes()
    }

    /// Whether a request that needs `bytes` can be admitted.
    pub(crate) fn has_room(&self, bytes: u64, part: Part) -> bool {
        let (held, pool) = (self.of_export.bytes(), &self.pool);
        let free = pool.max_bytes.saturating_sub(pool.held.bytes());
        let answers = self.of_export.answer_bytes.get() + bytes;
        bytes == 0
            || held == 0
            || held + bytes <= pool.min_bytes
            || self.own.bytes() + held + bytes <= free
            || part == Part::Answer && answers <= ANSWERS_MIN_BYTES
    }

    /// Counts a request and charges `bytes` for it.
    pub(crate) fn admit(&self, bytes: u64, part: Part) {
        for held in [&*self.of_export, &self.pool.held] {
            held.requests.update(|requests| requests + 1);
        }
        self.hold(bytes, part);
    }

    /// Grows with each request to another export.
    pub(crate) fn requests_of_others(&self) -> u64 {
        self.pool.held.requests.get() - self.of_export.requests.get()
    }

    /// Grows with each connection to this export.
    pub(crate) fn connections(&self) -> u64 {
        self.of_export.connections.get()
    }

    pub(crate) fn hold(&self, bytes: u64, part: Part) {
        for held in self.all(part) {
            held.set(held.get() + bytes);
        }
    }

    pub(crate) fn release(&self, bytes: u64, part: Part) {
        for held in self.all(part) {
            let before = held.get();
            assert!(bytes <= before, "releasing {bytes} bytes of {before}");
            held.set(before - bytes);
        }
    }

    fn all(&self, part: Part) -> [&Cell<u64>; 3] {
        [&self.own, &*self.of_export, &self.pool.held].map(|held| held.part(part))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        for part in [Part::Sent, Part::Answer] {
            self.release(self.own.part(part).get(), part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes pieces of 10 KiB until there is no room.
    fn fill(share: &Share) -> u64 {
        let piece = 10 << 10;
        while share.has_room(piece, Part::Sent) {
            share.hold(piece, Part::Sent);
        }
        share.held_bytes() >> 10
    }

    #[test]
    fn who_wants_everything_leaves_something_to_the_next() {
        let pool = MemoryBudget::new(1200 << 10, 40 << 10);
        let greedy = pool.share("a");
        assert_eq!(fill(&greedy), 400);
        let second = pool.share("a");
        assert_eq!(fill(&second), 140, "another client of the same export");
        let other = pool.share("b");
        assert_eq!(fill(&other), 220);
        let others: Vec<Share> = (0..20).map(|n| pool.share(&format!("c{n}"))).collect();
        let held: Vec<u64> = others.iter().map(fill).collect();
        assert!(
            held.is_sorted_by(|a, b| a >= b) && held[19] == 40,
            "{held:?}"
        );
        // Cached reads must not wait for stalled writes.
        for share in [&greedy, &others[19]] {
            assert!(share.has_room(ANSWERS_MIN_BYTES, Part::Answer));
            share.hold(ANSWERS_MIN_BYTES, Part::Answer);
            assert!(!share.has_room(1, Part::Answer));
        }
        drop((greedy, second, others));
        assert!(other.has_room(10, Part::Sent), "what is given back is free");
        drop(other);
        assert_eq!(pool.held.bytes(), 0);
        let any = pool.share("d");
        assert!(any.has_room(5 << 20, Part::Sent), "one request always fits");
        assert_eq!(pool.exports.borrow().len(), 1);
    }
}
