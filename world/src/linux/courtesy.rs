//! When a shard that serves a flood offers its core to others.
//!
//! The kernel likes to wake a reader on the core of the sender, which it expects to sleep. A shard with a flood never does, so the
//! answer of a quiet client lies unread until the shard's time slice ends. Where there is such a client, the shard yields between
//! its turns (`docs/internals/data-path.md`).

use std::os::fd::RawFd;
use std::time::Duration;

use crate::Instant;

/// Sends in a row to one peer that make it a flood.
const FLOOD_SENDS_MIN: u32 = 3;
/// Turns behind an answer amid a flood, a few milliseconds: that client's next request is likely to come in them.
const TURNS: u32 = 64;
/// Whoever else wants the core may take it too, for a whole slice. So offers take one part in so many of the time at most...
const TIME_SHARE: u32 = 10;
/// ...counted over so long.
const CREDIT: Duration = Duration::from_millis(20);
/// What one offer counts for at most: the machine may have stood still for minutes.
const AWAY_MAX: Duration = Duration::from_millis(100);

/// Of one shard.
#[derive(Debug, Default)]
pub(super) struct Courtesy {
    peer: RawFd,
    /// In a row, to that one.
    sends: u32,
    turns_left: u32,
    /// When the offers so far are within their share.
    paid: Instant,
}

impl Courtesy {
    /// Something was sent to this peer.
    pub(super) fn sent(&mut self, peer: RawFd) {
        if std::mem::replace(&mut self.peer, peer) == peer {
            self.sends = self.sends.saturating_add(1);
        } else if std::mem::replace(&mut self.sends, 1) >= FLOOD_SENDS_MIN {
            self.turns_left = TURNS;
        }
    }

    /// A turn has ended: calls `offer` if that is due.
    pub(super) fn turned(&mut self, now: impl Fn() -> Instant, offer: impl FnOnce()) {
        let Some(left) = self.turns_left.checked_sub(1) else {
            return;
        };
        self.turns_left = left;
        let began = now();
        if self.paid <= began + CREDIT {
            offer();
            self.paid = self.paid.max(began) + now().since(began).min(AWAY_MAX) * TIME_SHARE;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_core_is_offered_for_a_while_behind_an_answer_amid_a_flood() {
        let offers = |peers: &[RawFd]| {
            let (mut courtesy, mut count) = (Courtesy::default(), 0);
            peers.iter().for_each(|peer| courtesy.sent(*peer));
            (0..2 * TURNS).for_each(|_| courtesy.turned(Instant::default, || count += 1));
            count
        };
        assert_eq!(offers(&[7, 7, 7, 5, 7]), TURNS);
        assert_eq!(offers(&[7; 9]), 0, "alone");
        assert_eq!(offers(&[5, 6, 7, 5, 5, 6, 7]), 0, "among equals");
    }

    #[test]
    fn a_machine_that_takes_a_slice_at_each_offer_gets_a_tenth_of_the_time() {
        let (mut courtesy, now) = (Courtesy::default(), Cell::new(Instant::default()));
        let pass = |micros| now.set(now.get() + Duration::from_micros(micros));
        for _ in 0..9000 {
            [7, 7, 7, 5].into_iter().for_each(|it| courtesy.sent(it));
            pass(100);
            courtesy.turned(|| now.get(), || pass(3000));
        }
        let took_ms = now.get().since(Instant::default()).as_millis();
        assert!((995..=1010).contains(&took_ms), "{took_ms}");
    }
}
