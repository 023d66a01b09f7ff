//! How much a connection reads before the others have their turn. Pure.
//!
//! Long turns share the system calls among many requests; short ones keep nobody waiting. So they are short while
//! other exports of the shard are in use.
//!
//! Only reads are put off, with CACHE and BLOCK_STATUS. Writes give way by themselves, as they wait for the log; and one that began later than it could
//! might land on what its client has written by another connection since, or be lost with the goodbye behind it.

/// Of one turn: some 200 µs of work alone, and 30 in company. The client has the first answers meanwhile.
const ALONE_BYTES: u64 = 512 << 10;
const IN_COMPANY_BYTES: u64 = 64 << 10;
/// What a request counts for at least.
const REQUEST_BYTES_MIN: u64 = 16 << 10;
/// Turns that are short after a request to another export: a good tenth of a second of a flood, in which that one's next
/// is likely to come.
const SHORT_TURNS: u32 = 4096;

/// The turns of one connection.
#[derive(Debug)]
pub(super) struct Quantum {
    /// Of this turn; none while it lets the others go first.
    left_bytes: Option<u64>,
    short_turns: u32,
    requests_of_others: u64,
}

impl Quantum {
    /// `requests_of_others`, here and below, grows with each request to another export.
    pub(super) fn new(requests_of_others: u64) -> Self {
        Self {
            left_bytes: None,
            short_turns: 0,
            requests_of_others,
        }
    }

    /// A turn begins. One that spent its last and `has_more` stood in line again before those whose requests came
    /// meanwhile, so it sits one out.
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

    /// Whether a read of so many bytes may begin in this turn, which it counts for then.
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

    /// Pages that a flood reads in its next turn.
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
