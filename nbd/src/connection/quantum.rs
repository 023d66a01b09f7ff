//! Limits how much a connection reads before yielding to others. Pure.
//!
//! A large quantum amortizes system calls, and a small one keeps latency low. The small one applies while other exports
//! of the shard are active.
//!
//! Only READ, CACHE and BLOCK_STATUS are deferred. Writes already yield while waiting for the log. A deferred write
//! could also overwrite newer data from another connection, or be lost at a following disconnect.

/// Quantum sizes: about 200 µs of work uncontended, and 30 µs contended. Replies are sent between quanta.
const ALONE_BYTES: u64 = 512 << 10;
const IN_COMPANY_BYTES: u64 = 64 << 10;
/// Minimum charge per request.
const REQUEST_BYTES_MIN: u64 = 16 << 10;
/// Number of small quanta after a request to another export. Under saturating load they last just over 100 ms, in which
/// that export's next request is likely to arrive.
const SHORT_TURNS: u32 = 4096;

/// One connection's read budget.
#[derive(Debug)]
pub(super) struct Quantum {
    /// Remaining budget. `None` while the connection skips a poll.
    left_bytes: Option<u64>,
    short_turns: u32,
    requests_of_others: u64,
}

impl Quantum {
    /// `requests_of_others` is a running count of requests to other exports.
    pub(super) fn new(requests_of_others: u64) -> Self {
        Self {
            left_bytes: None,
            short_turns: 0,
            requests_of_others,
        }
    }

    /// Starts a quantum. A connection that exhausted the last one and `has_more` skips this one, because it was
    /// requeued ahead of connections whose requests arrived meanwhile.
    pub(super) fn renew(&mut self, has_more: bool, requests_of_others: u64) {
        if std::mem::replace(&mut self.requests_of_others, requests_of_others) != requests_of_others
        {
            self.short_turns = SHORT_TURNS;
        }
        let bytes = match self.short_turns {
            0 => ALONE_BYTES,
            _ => IN_COMPANY_BYTES,
        };
        let sits_out = self.left_bytes == Some(0) && has_more;
        self.short_turns = self.short_turns.saturating_sub(u32::from(sits_out));
        self.left_bytes = (!sits_out).then_some(bytes);
    }

    /// Charges a read to this quantum. Returns false if no budget is left.
    pub(super) fn takes(&mut self, bytes: u64) -> bool {
        let Some(left @ 1..) = &mut self.left_bytes else {
            return false;
        };
        *left = left.saturating_sub(bytes.max(REQUEST_BYTES_MIN));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pages that a saturating reader gets in its next quantum.
    fn turn(quantum: &mut Quantum, requests_of_others: u64) -> usize {
        quantum.renew(true, requests_of_others);
        (0..1000).take_while(|_| quantum.takes(4096)).count()
    }

    #[test]
    fn turns_are_short_for_a_while_after_a_request_to_another_export() {
        let mut quantum = Quantum::new(7);
        assert_eq!(
            [7, 7, 7, 7].map(|it| turn(&mut quantum, it)),
            [32, 0, 32, 0]
        );
        for _ in 0..SHORT_TURNS {
            assert_eq!([8, 8].map(|it| turn(&mut quantum, it)), [4, 0]);
        }
        assert_eq!(turn(&mut quantum, 8), 32);
    }

    #[test]
    fn a_read_that_is_longer_than_a_turn_has_one() {
        let mut quantum = Quantum::new(0);
        quantum.renew(false, 1);
        assert!(quantum.takes(32 << 20) && !quantum.takes(512));
    }
}
