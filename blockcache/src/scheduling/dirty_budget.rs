//! How much may be dirty, and how writers slow down on the way there. Pure.

use std::time::Duration;

/// The longest a write is delayed below the bound.
const DELAY_MAX: Duration = Duration::from_millis(20);
/// The share of the bound (in eighths) up to which nobody is delayed.
const FREE_EIGHTHS: u64 = 5;
/// The share of a common bound (in eighths) that is for volumes with little of it...
const RESERVED_EIGHTHS: u64 = 1;
/// ...which is so much of the whole.
const LITTLE_SHARE: u64 = 16;
/// The share of the bound (in eighths) from which a sync should not wait for its delay.
const PRESSED_EIGHTHS: u64 = 4;

/// What a write that would make so much dirty must do first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Go,
    /// Once; then go. Grows with the square of how far the soft share is exceeded, so that the rate
    /// of writing meets the rate of publishing without a cliff.
    After(Duration),
    /// Wait until something was published.
    Wait,
}

/// `dirty` are the unpublished bytes now, `more` those of the write, `max` the bound.
/// A write larger than the bound goes when nothing else is dirty.
pub(crate) fn admit(dirty: u64, more: u64, max: u64) -> Verdict {
    let after = dirty.saturating_add(more);
    let soft = max / 8 * FREE_EIGHTHS;
    if after <= soft || dirty == 0 {
        return Verdict::Go;
    }
    if after > max {
        return Verdict::Wait;
    }
    let (over, room) = (u128::from(after - soft), u128::from((max - soft).max(1)));
    let micros = DELAY_MAX.as_micros() * over * over / (room * room);
    Verdict::After(Duration::from_micros(
        u64::try_from(micros).unwrap_or(u64::MAX),
    ))
}

/// The same for a bound that all volumes share, of which this one has `own`. Those that have much of it leave the last part to
/// the others, if there are any: or one or two that write faster than the store takes would hold up everybody.
pub(crate) fn admit_among(dirty: u64, own: u64, more: u64, max: u64) -> Verdict {
    let reserve = max / 8 * RESERVED_EIGHTHS;
    let common = max - reserve;
    if own == dirty {
        return admit(dirty, more, max);
    }
    if own.saturating_add(more) > max / LITTLE_SHARE {
        return admit(dirty, more, common);
    }
    match dirty.saturating_add(more) <= common {
        true => Verdict::Go,
        false => admit(dirty.saturating_sub(common), more, reserve),
    }
}

/// A sync should start now rather than wait for more writes to coalesce.
pub(crate) fn pressed(dirty: u64, max: u64) -> bool {
    dirty > max / 8 * PRESSED_EIGHTHS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_little_is_not_held_up_by_who_has_much() {
        let max = 1600;
        // Two that write all they can.
        assert_eq!(admit_among(1400, 700, 10, max), Verdict::Wait);
        assert!(matches!(admit_among(1300, 600, 10, max), Verdict::After(_)));
        assert_eq!(admit_among(1390, 0, 10, max), Verdict::Go);
        assert_eq!(admit_among(1410, 40, 10, max), Verdict::Go);
        // Many with little meet the bound as well.
        assert!(matches!(admit_among(1580, 90, 10, max), Verdict::After(_)));
        assert_eq!(admit_among(1595, 90, 10, max), Verdict::Wait);
        assert_eq!(admit_among(0, 0, 10_000, max), Verdict::Go);
    }

    #[test]
    fn writers_slow_down_smoothly_and_stop_at_the_bound() {
        let max = 800;
        assert_eq!(admit(0, 10_000, max), Verdict::Go);
        assert_eq!(admit(400, 100, max), Verdict::Go);
        let mut last = Duration::ZERO;
        for dirty in 500..=790 {
            let Verdict::After(delay) = admit(dirty, 10, max) else {
                panic!("at {dirty}")
            };
            assert!(delay >= last && delay <= DELAY_MAX);
            last = delay;
        }
        assert_eq!(last, DELAY_MAX);
        assert_eq!(admit(795, 10, max), Verdict::Wait);
    }
}
