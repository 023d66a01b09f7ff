//! Limits dirty data and throttles writers as they approach the limit. Pure.

use std::time::Duration;

/// The longest a write is delayed below the bound.
const DELAY_MAX: Duration = Duration::from_millis(20);
/// The soft limit, in eighths of the limit. Writes below it are not delayed.
const FREE_EIGHTHS: u64 = 5;
/// Eighths of a shared limit reserved for volumes with little dirty data.
const RESERVED_EIGHTHS: u64 = 1;
/// A volume may use the reserve while it holds at most `1 / LITTLE_SHARE` of the limit.
const LITTLE_SHARE: u64 = 16;
/// Eighths of the limit above which a sync starts without its delay.
const PRESSED_EIGHTHS: u64 = 4;

/// The admission decision for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Go,
    /// Delay once, then proceed. The delay grows quadratically above the soft limit, so that the write rate converges
    /// smoothly to the publish rate.
    After(Duration),
    /// Wait for a publish.
    Wait,
}

/// Decides on a write of `more` bytes, given `dirty` unpublished bytes and the limit `max`. A write larger than the
/// limit proceeds when nothing else is dirty.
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

/// Like [`admit`] for a shared limit, of which this volume uses `own`. Heavy writers leave a reserve if other volumes
/// are dirty, so that a few volumes that outpace the store cannot stall the rest.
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
        // Two saturating writers.
        assert_eq!(admit_among(1400, 700, 10, max), Verdict::Wait);
        assert!(matches!(admit_among(1300, 600, 10, max), Verdict::After(_)));
        assert_eq!(admit_among(1390, 0, 10, max), Verdict::Go);
        assert_eq!(admit_among(1410, 40, 10, max), Verdict::Go);
        // Many light writers also reach the limit.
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
