//! How fast the clients of a volume may be. Pure.

use serde::{Deserialize, Serialize};

/// Longer bursts are no bound.
pub const BURST_MS_MAX: u64 = 3_600_000;
/// Where nobody says: long enough for a guest's queue, too short to be noticed in a second's average.
pub const BURST_MS_DEFAULT: u64 = 100;
/// Fewer bytes a second would hold a single request for longer than clients wait.
pub const BYTES_PER_S_MIN: u64 = 64 << 10;

/// Bounds of all clients of a volume together. They are in its root, and so go with it to whichever node opens it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Requests a second, but for flushes; 0: no bound.
    pub iops_max: u64,
    /// Bytes read and written a second; 0: no bound.
    pub bytes_per_s_max: u64,
    /// What an idle volume saves up: so many milliseconds at the full rate may be used at once.
    pub burst_ms: u64,
}

impl Limits {
    pub fn is_none(self) -> bool {
        self.iops_max == 0 && self.bytes_per_s_max == 0
    }

    /// Both hold: of each number the lower one.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let lower = |a: u64, b: u64| match (a, b) {
            (0, bound) | (bound, 0) => bound,
            (a, b) => a.min(b),
        };
        Self {
            iops_max: lower(self.iops_max, other.iops_max),
            bytes_per_s_max: lower(self.bytes_per_s_max, other.bytes_per_s_max),
            burst_ms: match (self.is_none(), other.is_none()) {
                (true, _) => other.burst_ms,
                (_, true) => self.burst_ms,
                _ => self.burst_ms.min(other.burst_ms),
            },
        }
    }

    /// Why they cannot be meant.
    pub fn check(self) -> Result<(), &'static str> {
        if (1..BYTES_PER_S_MIN).contains(&self.bytes_per_s_max) {
            return Err("`bytes_per_s_max` must be at least 65536");
        }
        if self.burst_ms > BURST_MS_MAX {
            return Err("`burst_ms` must be at most 3600000");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_the_lower_numbers_hold() {
        let limits = |iops_max, bytes_per_s_max, burst_ms| Limits {
            iops_max,
            bytes_per_s_max,
            burst_ms,
        };
        let none = Limits::default();
        let (own, node) = (limits(500, 0, 50), limits(2000, 1 << 20, 100));
        assert_eq!(own.and(node), limits(500, 1 << 20, 50));
        assert_eq!(own.and(none), own);
        assert_eq!(none.and(node), node);
        // Without a rate its burst says nothing.
        assert_eq!(limits(0, 0, 5).and(node), node);
    }
}
