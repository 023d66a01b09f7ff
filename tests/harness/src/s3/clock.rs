//! The clock of the endpoint, which may be wrong: what it thinks of the date that a request is signed with.

use std::sync::atomic::{AtomicI64, Ordering};

/// S3 takes what was signed within so much of its own clock, before or after.
const SKEW_SECONDS_MAX: i64 = 15 * 60;

/// The clock of this machine, and by how much the endpoint's is ahead of it.
#[derive(Debug, Default)]
pub struct Clock {
    ahead_s: AtomicI64,
}

impl Clock {
    /// From now on; below 0 it is behind, and at 0 right.
    pub fn set_ahead(&self, seconds: i64) {
        self.ahead_s.store(seconds, Ordering::SeqCst);
    }

    /// Seconds since 1970.
    #[expect(
        clippy::disallowed_methods,
        clippy::disallowed_types,
        reason = "the endpoint is another machine, with a clock of its own"
    )]
    pub fn seconds(&self) -> i64 {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let right = since.map_or(0, |since| {
            i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
        });
        right.saturating_add(self.ahead_s.load(Ordering::SeqCst))
    }

    /// Whether a request that was signed with this date (`x-amz-date`) may be taken now.
    pub(super) fn takes(&self, date: &str) -> bool {
        is_near(date, self.seconds())
    }
}

fn is_near(date: &str, now: i64) -> bool {
    seconds_of(date).is_some_and(|signed| (now - signed).abs() <= SKEW_SECONDS_MAX)
}

/// Seconds since 1970 of a date as signatures have it: `20130524T000000Z`.
fn seconds_of(date: &str) -> Option<i64> {
    const FORMAT: &str = "%Y%m%dT%H%M%SZ";
    let time = jiff::civil::DateTime::strptime(FORMAT, date).ok();
    // The parser also accepts signs and missing digits.
    let time = time.filter(|it| it.strftime(FORMAT).to_string() == date)?;
    Some(jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_of_signatures_are_read() {
        for (date, seconds) in [
            ("19700101T000000Z", 0),
            ("20130524T000000Z", 1_369_353_600),
            ("20240229T235959Z", 1_709_251_199),
            ("20240301T000000Z", 1_709_251_200),
            ("21000228T000000Z", 4_107_456_000),
            ("21000301T000000Z", 4_107_542_400),
        ] {
            assert_eq!(seconds_of(date), Some(seconds), "{date}");
        }
        for nonsense in [
            "",
            "20130524",
            "20130524T000000",
            "2013-5-24T000000Z",
            "20131324T000000Z",
            "20130524T2400Z",
            "+0130524T000000Z",
        ] {
            assert_eq!(seconds_of(nonsense), None, "{nonsense}");
        }
    }

    #[test]
    fn a_quarter_of_an_hour_is_near_and_a_second_more_is_not() {
        let now = 1_369_353_600 + SKEW_SECONDS_MAX;
        assert!(is_near("20130524T000000Z", now));
        assert!(!is_near("20130524T000000Z", now + 1));
        assert!(is_near("20130524T003000Z", now));
        assert!(!is_near("20130524T003001Z", now));
        assert!(!is_near("no date", now));
    }

    #[test]
    fn a_clock_that_is_ahead_is_ahead() {
        let clock = Clock::default();
        let right = clock.seconds();
        clock.set_ahead(10_000);
        assert!(clock.seconds() >= right + 10_000);
        clock.set_ahead(-10_000);
        assert!(clock.seconds() < right);
    }
}
