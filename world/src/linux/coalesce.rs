//! Request coalescing: decides when a connection pauses before a read, so that requests arrive in batches. Pure.
//!
//! A server that is faster than its client pays for a wakeup, a read, a log write and a send per request. While the
//! client has unread responses, a pause does not delay it, and a dozen requests share those costs. A NIC coalesces
//! interrupts in the same way (`docs/internals/data-path.md`).
//!
//! The next send checks each pause. If the client has read everything by then, the pause may have stalled it. Pausing
//! then stops, and the threshold for resuming it doubles.

use std::time::Duration;

pub(super) const PAUSE: Duration = Duration::from_micros(100);
/// Bounds on the threshold: the number of consecutive sends that must find unread responses before pausing starts.
const EVIDENCE_MIN: u32 = 16;
const EVIDENCE_MAX: u32 = 8192;
/// The threshold halves after this many consecutive harmless pauses.
const FORGIVEN_AFTER: u32 = 16;
/// Sends that skip the check for unread responses after the peer has kept up. The check is a system call.
const UNASKED: u32 = 15;
/// Pausing gains nothing once this much is sent at once, or received between two sends. The peer's socket buffer
/// (208 KiB by default) would also fill during the pause, and block the peer although it has responses to read.
const BULK_BYTES: usize = 192 << 10;

/// The coalescing state of one connection.
#[derive(Debug)]
pub(super) struct Coalescing {
    /// Consecutive sends that found unread responses. `evidence` is the current threshold.
    behind: u32,
    evidence: u32,
    unasked: u32,
    /// Harmless pauses since the peer last caught up or the threshold was halved.
    harmless: u32,
    /// This and `received_bytes` cover the time since the last send.
    has_paused: bool,
    received_bytes: usize,
    /// The last send, or the data received before it, reached [`BULK_BYTES`].
    was_bulk: bool,
    /// The last read emptied the socket.
    is_drained: bool,
}

impl Coalescing {
    pub(super) fn new() -> Self {
        Self {
            behind: 0,
            evidence: EVIDENCE_MIN,
            unasked: UNASKED,
            harmless: 0,
            has_paused: false,
            received_bytes: 0,
            was_bulk: false,
            is_drained: false,
        }
    }

    /// Records a send of `bytes`. `is_behind` checks whether the peer has unread responses.
    pub(super) fn sends(&mut self, bytes: usize, is_behind: impl FnOnce() -> bool) {
        self.was_bulk = std::mem::take(&mut self.received_bytes).max(bytes) >= BULK_BYTES;
        if self.unasked > 0 {
            self.unasked -= 1;
            return;
        }
        let has_paused = std::mem::take(&mut self.has_paused);
        if !is_behind() {
            if has_paused {
                self.evidence = (2 * self.evidence).min(EVIDENCE_MAX);
            }
            (self.behind, self.harmless, self.unasked) = (0, 0, UNASKED);
            return;
        }
        self.behind = self.behind.saturating_add(1);
        self.harmless += u32::from(has_paused);
        if self.harmless == FORGIVEN_AFTER {
            (self.evidence, self.harmless) = (EVIDENCE_MIN.max(self.evidence / 2), 0);
        }
    }

    /// Records a read of `bytes`. `is_drained` means that the read did not fill its buffer.
    pub(super) fn received(&mut self, bytes: usize, is_drained: bool) {
        self.received_bytes = self.received_bytes.saturating_add(bytes);
        self.is_drained = is_drained;
    }

    /// Whether to pause before the next read. Trying a read first would keep finding a single new request.
    pub(super) fn is_due(&self) -> bool {
        self.behind >= self.evidence && self.is_drained && !self.was_bulk && !self.has_paused
    }

    /// Whether to sleep for [`PAUSE`] instead of waiting for data. True at most once per send, so an idle peer needs no
    /// timer.
    pub(super) fn pauses(&mut self) -> bool {
        let is_due = self.is_due();
        self.has_paused |= is_due;
        self.is_drained = false;
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENDS: u32 = 100_000;

    /// Counts the pauses and the unread checks in [`SENDS`] rounds. `is_behind` is told whether the round paused.
    fn serve(coalescing: &mut Coalescing, is_behind: impl Fn(bool) -> bool) -> (u32, u32) {
        let (mut pauses, mut questions) = (0, 0);
        for _ in 0..SENDS {
            coalescing.received(28, true);
            let has_paused = coalescing.pauses();
            pauses += u32::from(has_paused);
            coalescing.sends(16, || {
                questions += 1;
                is_behind(has_paused)
            });
        }
        (pauses, questions)
    }

    #[test]
    fn a_peer_that_waits_for_each_answer_meets_no_pause() {
        assert_eq!(serve(&mut Coalescing::new(), |_| false), (0, SENDS / 16));
    }

    #[test]
    fn one_that_runs_dry_in_a_pause_meets_few_until_its_queue_is_deeper() {
        let mut coalescing = Coalescing::new();
        let (mistakes, _) = serve(&mut coalescing, |has_paused| !has_paused);
        assert!((1..SENDS / 4000).contains(&mistakes), "{mistakes}");
        let (pauses, _) = serve(&mut coalescing, |_| true);
        assert!(pauses > SENDS / 10 * 9, "{pauses}");
        assert_eq!(coalescing.evidence, EVIDENCE_MIN);
    }

    #[test]
    fn one_that_has_stopped_is_waited_for_without_a_timer() {
        let mut coalescing = Coalescing::new();
        serve(&mut coalescing, |_| true);
        for is_first in [true, false] {
            coalescing.received(28, true);
            assert_eq!(coalescing.pauses(), is_first);
        }
    }

    #[test]
    fn each_pause_is_followed_by_a_read_and_long_requests_meet_none() {
        let mut coalescing = Coalescing::new();
        serve(&mut coalescing, |_| true);
        assert!(!coalescing.is_due());
        for (received, sent, pauses) in [(1 << 20, 16, false), (28, 1 << 20, false), (28, 16, true)]
        {
            coalescing.received(received, true);
            coalescing.sends(sent, || true);
            assert_eq!(coalescing.pauses(), pauses);
        }
    }
}
