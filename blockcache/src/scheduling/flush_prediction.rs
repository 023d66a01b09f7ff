//! Predicts client flushes. Pure.
//!
//! A committing database repeats a round of writes and a flush. Once the pattern is stable, the disk flush can start as
//! soon as the kernel has the write, overlapping the client's round trip. This applies only to a single active volume:
//! several would each trigger a disk flush where one could serve them all.
//!
//! A shard that has long served only one volume's commits may block on the disk ([`FlushPredictor::is_alone`]).

use crate::Id;

/// Rounds of equal length required before predicting the next.
const ROUNDS_MIN: u32 = 4;
/// Equal rounds without a read after which no other client is expected: about 50 ms. A less frequent client waits for
/// at most one disk flush.
const ALONE_ROUNDS_MIN: u32 = 256;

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
    /// How many of `rounds` followed the last read.
    alone_rounds: u32,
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

    /// Records a read or fill for any volume.
    pub(crate) fn read(&mut self) {
        self.alone_rounds = 0;
    }

    /// Whether one volume's commits have long been the only activity, and the next flush fits their pattern.
    pub(crate) fn is_alone(&self) -> bool {
        self.alone_rounds >= ALONE_ROUNDS_MIN && self.records == self.usual
    }

    /// A client asked for a flush.
    pub(crate) fn flushed(&mut self, volume: Id) {
        self.is_about(volume);
        match std::mem::take(&mut self.records) {
            // A flush without new writes is not a round.
            0 => {}
            records if records == self.usual => {
                self.rounds = self.rounds.saturating_add(1);
                self.alone_rounds = self.alone_rounds.saturating_add(1);
            }
            records => (self.usual, self.rounds, self.alone_rounds) = (records, 0, 0),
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
    fn who_commits_is_alone_until_anything_else_happens() {
        let others: [fn(&mut FlushPredictor); 3] = [
            FlushPredictor::read,
            |it| it.wrote(Id([2; 16])),
            |it| it.wrote(ONE),
        ];
        for other in others {
            let mut flush_predictor = FlushPredictor::default();
            for _ in 0..=ALONE_ROUNDS_MIN {
                flush_predictor.wrote(ONE);
                assert!(!flush_predictor.is_alone());
                flush_predictor.flushed(ONE);
            }
            flush_predictor.wrote(ONE);
            assert!(flush_predictor.is_alone());
            other(&mut flush_predictor);
            assert!(!flush_predictor.is_alone());
            flush_predictor.flushed(ONE);
            flush_predictor.wrote(ONE);
            assert!(!flush_predictor.is_alone(), "it has to be shown anew");
        }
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
