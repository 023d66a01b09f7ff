//! Per-volume I/O rate limits. Pure.

use serde::{Deserialize, Serialize};

/// A longer burst would make the limit meaningless.
pub const BURST_MS_MAX: u64 = 3_600_000;
/// Long enough to absorb a guest's queue, and too short to show in a one-second average.
pub const BURST_MS_DEFAULT: u64 = 100;
/// A lower rate would delay a single request beyond client timeouts.
pub const BYTES_PER_S_MIN: u64 = 64 << 10;

/// Rate limits shared by all clients of a volume. Stored in the root, so they apply on any node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Requests per second, excluding flushes. 0 means unlimited.
    pub iops_max: u64,
    /// Bytes read and written per second. 0 means unlimited.
    pub bytes_per_s_max: u64,
    /// Burst credit that an idle volume accumulates, in milliseconds at the full rate.
    pub burst_ms: u64,
}

impl Limits {
    pub fn is_none(self) -> bool {
        self.iops_max == 0 && self.bytes_per_s_max == 0
    }

    /// Combines two limits, taking the stricter value of each field.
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

    /// Rejects out-of-range values.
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
        // A burst without a rate is ignored.
        assert_eq!(limits(0, 0, 5).and(node), node);
    }
}
