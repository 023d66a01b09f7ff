//! Schedules a shard's background work: it runs when the shard is idle, and at a minimum rate when it is busy.
//!
//! Tasks are polled round-robin, and a request needs three polls: receive, write and respond. If a sync ran a step
//! between each of them, the client would get only a fifth of the shard (`docs/internals/data-path.md`).

use std::collections::VecDeque;
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::Instant;

/// Interval between the starts of two steps on a shard that is never idle. A sync step takes a quarter of it.
pub(super) const PAUSE_MAX: Duration = Duration::from_micros(600);
/// The same while clients flush. A step reads from the disk, and a flush waits behind that read.
const FLUSHING_PAUSE_MAX: Duration = Duration::from_millis(2);
/// Clients count as flushing for this long after a flush has begun.
const FLUSH_INTERVAL_MAX: Duration = Duration::from_millis(1);

/// A FIFO queue of background steps, which are released one at a time.
#[derive(Debug, Default)]
pub(super) struct Background {
    /// The wakers of the tickets from `called` on. A cancelled ticket keeps its place and uses up its slot.
    waiting: VecDeque<Waker>,
    /// All tickets below this have been released.
    called: usize,
    /// One past the last urgent ticket. Tickets below this are released without a pause.
    hurried: usize,
    /// When the last ticket was released.
    stepped: Option<Instant>,
    /// Until when the shard counts as busy with flushes.
    flushing_until: Instant,
}

impl Background {
    /// Takes a ticket at the back of the queue.
    pub(super) fn ticket(&mut self, is_urgent: bool) -> usize {
        let ticket = self.called + self.waiting.len();
        self.waiting.push_back(Waker::noop().clone());
        if is_urgent {
            self.hurried = ticket + 1;
        }
        ticket
    }

    /// Ready once the ticket has been released. Otherwise registers `waker`.
    pub(super) fn poll(&mut self, ticket: usize, waker: &Waker) -> Poll<()> {
        let Some(place) = ticket.checked_sub(self.called) else {
            return Poll::Ready(());
        };
        self.waiting[place].clone_from(waker);
        Poll::Pending
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn flush_begins(&mut self, now: Instant) {
        self.flushing_until = now + FLUSH_INTERVAL_MAX;
    }

    /// When the next ticket is due, if one waits. `is_idle` means that no task is ready.
    pub(super) fn due(&self, now: Instant, is_idle: bool) -> Option<Instant> {
        self.waiting.front()?;
        let Some(stepped) = self.stepped.filter(|_| self.called >= self.hurried) else {
            return Some(now);
        };
        let is_flushing = now < self.flushing_until;
        Some(match (is_flushing, is_idle) {
            (true, true) => (stepped + FLUSHING_PAUSE_MAX).min(self.flushing_until),
            (true, false) => stepped + FLUSHING_PAUSE_MAX,
            (false, true) => now,
            (false, false) => stepped + PAUSE_MAX,
        })
    }

    /// Releases the next ticket if it is due, and returns its waker.
    pub(super) fn call(&mut self, now: Instant, is_idle: bool) -> Option<Waker> {
        let is_due = self.due(now, is_idle)? <= now;
        let next = self.waiting.pop_front_if(|_| is_due)?;
        self.called += 1;
        self.stepped = Some(now);
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_called(background: &mut Background, ticket: usize) -> bool {
        background.poll(ticket, Waker::noop()).is_ready()
    }

    #[test]
    fn a_busy_shard_takes_one_step_after_each_pause_and_an_idle_one_all_in_their_order() {
        let (mut background, start) = (Background::default(), Instant::default());
        let tickets = [(); 4].map(|()| background.ticket(false));
        let mut called_at = |now, is_idle| {
            background.call(now, is_idle);
            let called = tickets.iter();
            called
                .take_while(|it| is_called(&mut background, **it))
                .count()
        };
        assert_eq!(called_at(start, false), 1);
        assert_eq!(called_at(start + PAUSE_MAX / 2, false), 1);
        assert_eq!(called_at(start + 9 * PAUSE_MAX, false), 2);
        assert_eq!(called_at(start + 9 * PAUSE_MAX, false), 2, "none is owed");
        assert_eq!(called_at(start + 9 * PAUSE_MAX, true), 3);
        assert_eq!(called_at(start + 9 * PAUSE_MAX, true), 4);
        assert!(background.is_empty());
    }

    #[test]
    fn a_shard_that_waits_for_flushes_is_not_idle() {
        let (mut background, start) = (Background::default(), Instant::default());
        let tickets = [(); 4].map(|()| background.ticket(false));
        let mut steps = Vec::new();
        for now in (0..5).map(|it| start + it * FLUSHING_PAUSE_MAX / 4) {
            background.flush_begins(now);
            steps.push(background.call(now, true).is_some());
        }
        assert_eq!(steps, [true, false, false, false, true]);
        let (last, end) = (
            start + FLUSHING_PAUSE_MAX,
            start + FLUSHING_PAUSE_MAX + FLUSH_INTERVAL_MAX,
        );
        assert_eq!(
            background.due(last, true),
            Some(end),
            "the flushes have ended by then"
        );
        background.ticket(true);
        assert!(background.call(last, true).is_some() && is_called(&mut background, tickets[2]));
    }

    #[test]
    fn an_urgent_step_waits_for_no_pause_of_its_own_or_of_those_before_it() {
        let mut background = Background::default();
        let tickets = [false, false, true, false].map(|it| background.ticket(it));
        for _ in tickets {
            background.call(Instant::default(), false);
        }
        let called = tickets.map(|it| is_called(&mut background, it));
        assert_eq!(called, [true, true, true, false]);
    }
}
