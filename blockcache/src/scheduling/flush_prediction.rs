//! Predicts client flushes. Pure.
//!
//! A committing database repeats a round of writes and a flush. Once the pattern is stable, the disk flush can start as
//! soon as the kernel has the write, overlapping the client's round trip. This applies only to a single active volume:
//! several would each trigger a disk flush where one could serve them all.

use crate::Id;

/// Rounds of equal length required before predicting the next.
const ROUNDS_MIN: u32 = 4;

/// How many records a volume appends from one flush to the next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FlushPredictor {
    volume: Id,
    /// Records since the last flush.
    records: u32,
    /// Records in the previous round.
    usual: u32,
    /// Consecutive rounds of `usual` records.
    rounds: u32,
    is_due: bool,
}

impl FlushPredictor {
    /// A record was appended.
    pub(crate) fn wrote(&mut self, volume: Id) {
        self.is_about(volume);
        self.records = self.records.saturating_add(1);
        self.is_due = self.rounds >= ROUNDS_MIN && self.records == self.usual;
    }

    /// Whether a flush is predicted after the newest record. Clears the prediction.
    pub(crate) fn take_due(&mut self) -> bool {
        std::mem::take(&mut self.is_due)
    }

    /// A client asked for a flush.
    pub(crate) fn flushed(&mut self, volume: Id) {
        self.is_about(volume);
        match std::mem::take(&mut self.records) {
            // A flush without new writes is not a round.
            0 => {}
            records if records == self.usual => self.rounds = self.rounds.saturating_add(1),
            records => (self.usual, self.rounds) = (records, 0),
        }
    }

    fn is_about(&mut self, volume: Id) {
        if self.volume != volume {
            *self = Self {
                volume,
                ..Self::default()
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Id = Id([1; 16]);

    fn is_due_after(flush_predictor: &mut FlushPredictor, volume: Id) -> bool {
        flush_predictor.wrote(volume);
        flush_predictor.take_due()
    }

    /// The prediction after each record of one round.
    fn round(flush_predictor: &mut FlushPredictor, records: u32) -> Vec<bool> {
        let said = (0..records)
            .map(|_| is_due_after(flush_predictor, ONE))
            .collect();
        flush_predictor.flushed(ONE);
        said
    }

    #[test]
    fn the_last_record_before_a_flush_is_known_after_some_rounds() {
        let mut flush_predictor = FlushPredictor::default();
        for _ in 0..=ROUNDS_MIN {
            assert_eq!(round(&mut flush_predictor, 2), [false, false]);
        }
        assert_eq!(round(&mut flush_predictor, 2), [false, true]);
        flush_predictor.flushed(ONE);
        assert_eq!(round(&mut flush_predictor, 2), [false, true]);
    }

    #[test]
    fn who_changes_the_rhythm_is_not_counted_on() {
        let mut flush_predictor = FlushPredictor::default();
        for _ in 0..8 {
            round(&mut flush_predictor, 1);
        }
        assert_eq!(round(&mut flush_predictor, 3), [true, false, false]);
        assert_eq!(round(&mut flush_predictor, 1), [false]);
        assert_eq!(round(&mut flush_predictor, 3), [false, false, false]);
    }

    #[test]
    fn who_never_flushes_is_not_counted_on() {
        let mut flush_predictor = FlushPredictor::default();
        assert!((0..1000).all(|_| !is_due_after(&mut flush_predictor, ONE)));
    }

    #[test]
    fn several_that_flush_wait_for_one_another() {
        let mut flush_predictor = FlushPredictor::default();
        for _ in 0..20 {
            assert_eq!(round(&mut flush_predictor, 1), [false]);
            assert!(!is_due_after(&mut flush_predictor, Id([2; 16])));
            flush_predictor.flushed(Id([2; 16]));
        }
    }
}
