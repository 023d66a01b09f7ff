//! When a connection lets requests gather before it reads them. Pure.
//!
//! A server that is faster than its client takes each request by itself: a wake-up, a read, a write to the log and a send
//! for each, and its answer only joins those that the client has not read yet. As long as there are such answers, a pause
//! keeps nothing from the client, and a dozen requests share all that work. It is what a network card does when it
//! coalesces interrupts (`docs/internals/data-path.md`).
//!
//! Each pause is judged by the next send. If the client has read everything by then, it may have waited: there are no
//! more pauses, and it takes twice the evidence to try again.

use std::time::Duration;

/// How long requests gather.
pub(super) const PAUSE: Duration = Duration::from_micros(100);
/// Sends in a row that must find the peer behind before the first pause: at first, and after many mistakes.
const EVIDENCE_MIN: u32 = 16;
const EVIDENCE_MAX: u32 = 8192;
/// Pauses in a row that did no harm, for which one mistake is forgiven.
const FORGIVEN_AFTER: u32 = 16;
/// Sends for which a peer that kept up is not asked about: it costs a system call.
const UNASKED: u32 = 15;
/// With so much in one send, or from the peer between two, there is nothing to gain. And the peer's socket (208 KiB unless it
/// asked for more) would be full within a pause: then it waits, though it has answers to read.
const BULK_BYTES: usize = 192 << 10;

/// What a connection has learned of how its peer reads.
#[derive(Debug)]
pub(super) struct Coalescing {
    /// Sends in a row that found the peer behind, and how many of them it takes.
    behind: u32,
    evidence: u32,
    unasked: u32,
    /// Pauses since a mistake was last made or forgiven.
    harmless: u32,
    /// Since the last send.
    has_paused: bool,
    received_bytes: usize,
    /// That send, or what came before it.
    was_bulk: bool,
    /// The last read took all that there was.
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

    /// So many bytes are about to be sent. `is_behind`: whether the peer has yet to read some of what was sent before.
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

    /// A read has brought so many bytes. `is_drained`: it had room for more.
    pub(super) fn received(&mut self, bytes: usize, is_drained: bool) {
        self.received_bytes = self.received_bytes.saturating_add(bytes);
        self.is_drained = is_drained;
    }

    /// Whether to pause before the next read. To look first would find the one request that came meanwhile, again and again.
    pub(super) fn is_due(&self) -> bool {
        self.behind >= self.evidence && self.is_drained && !self.was_bulk && !self.has_paused
    }

    /// Whether to look again after [`PAUSE`], and not as soon as something arrives. Once for each send at most, so a peer
    /// that has stopped costs no timer.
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

    /// Pauses and questions of [`SENDS`] rounds. The peer is told whether there was a pause in this one.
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
