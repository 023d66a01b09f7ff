//! Decides which waiting upload goes next. Pure.
//!
//! Exports share bytes equally, by self-clocked fair queueing (Golestani, 1994), so small uploads overtake large ones
//! without starving them. Each export queues one upload at a time, which makes state per export unnecessary.

use std::collections::BTreeMap;

/// Under contention, awaited uploads get this many bytes for each background byte.
const AWAITED_WEIGHT: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A client waits for the upload, as in a drain, snapshot or fork.
    Awaited,
    Background,
}

/// A position in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    priority: Priority,
    finish: u64,
    arrival: u64,
    pub(super) cost: u64,
}

#[derive(Debug, Default)]
pub(super) struct FairQueue<T> {
    waiting: [BTreeMap<Ticket, T>; 2],
    /// For each priority, the `finish` of the last upload that started.
    clocks: [u64; 2],
    arrivals: u64,
    /// Bytes that awaited uploads have taken beyond their share.
    lead: u64,
}

impl<T> FairQueue<T> {
    pub(super) fn push(&mut self, priority: Priority, cost: u64, waiter: T) -> Ticket {
        self.arrivals += 1;
        let finish = self.clocks[priority as usize] + cost;
        let ticket = Ticket {
            priority,
            finish,
            arrival: self.arrivals,
            cost,
        };
        self.waiting[priority as usize].insert(ticket, waiter);
        ticket
    }

    /// Awaited uploads go first until they are `lead_max` bytes ahead of their share.
    pub(super) fn next(&self, lead_max: u64) -> Option<(&Ticket, &T)> {
        let [awaited, background] = self.waiting.each_ref().map(BTreeMap::first_key_value);
        if self.lead < lead_max {
            awaited.or(background)
        } else {
            background.or(awaited)
        }
    }

    /// Accounts for an upload that starts.
    pub(super) fn charge(&mut self, ticket: Ticket) {
        self.clocks[ticket.priority as usize] = ticket.finish;
        self.lead = match ticket.priority {
            _ if self.waiting[Priority::Background as usize].is_empty() => 0,
            Priority::Awaited => self.lead + ticket.cost,
            Priority::Background => self.lead.saturating_sub(AWAITED_WEIGHT * ticket.cost),
        };
    }

    pub(super) fn remove(&mut self, ticket: Ticket) {
        self.waiting[ticket.priority as usize].remove(&ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{Awaited, Background};
    use super::*;

    /// The percentage of bytes that each export gets if all of them always have another upload.
    fn shares(exports: &[(Priority, u64)]) -> Vec<u64> {
        let (mut queue, mut bytes) = (FairQueue::default(), vec![0; exports.len()]);
        for (export, (priority, cost)) in exports.iter().enumerate() {
            queue.push(*priority, *cost, export);
        }
        for _ in 0..100_000 {
            let (&ticket, &export) = queue.next(256).unwrap();
            queue.charge(ticket);
            queue.remove(ticket);
            queue.push(ticket.priority, ticket.cost, export);
            bytes[export] += ticket.cost;
        }
        let total: u64 = bytes.iter().sum();
        bytes
            .iter()
            .map(|it| (it * 100 + total / 2) / total)
            .collect()
    }

    #[test]
    fn exports_get_equal_bytes_whatever_their_upload_size() {
        assert_eq!(shares(&[(Background, 1), (Background, 64)]), [50, 50]);
    }

    #[test]
    fn a_long_drain_leaves_a_quarter_to_the_background() {
        assert_eq!(shares(&[(Awaited, 64), (Background, 1)]), [75, 25]);
    }

    #[test]
    fn an_awaited_upload_overtakes_a_backlog() {
        let mut queue = FairQueue::default();
        for _ in 0..1000 {
            queue.push(Background, 1, "background");
        }
        queue.push(Awaited, 64, "drain");
        assert_eq!(*queue.next(256).unwrap().1, "drain");
    }
}
