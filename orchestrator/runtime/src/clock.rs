//! Wall-clock time, for timestamps. Node leases use the monotonic clock instead.

use std::time::UNIX_EPOCH;

/// Milliseconds since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that asks for the time of day"
)]
pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a timestamp like `2026-12-23T22:10:04.123Z` into milliseconds since 1970. `None` if it is malformed.
pub fn ms_of(text: &str) -> Option<u64> {
    text.parse::<jiff::Timestamp>()
        .ok()?
        .as_millisecond()
        .try_into()
        .ok()
}

/// The inverse of [`ms_of`].
pub fn rfc3339(unix_ms: u64) -> String {
    format!(
        "{:.3}",
        jiff::Timestamp::from_millisecond(unix_ms.cast_signed()).unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read() {
        assert_eq!(ms_of("1970-01-01T00:00:00.000Z"), Some(0));
        assert_eq!(ms_of("2000-02-29T12:34:56.789Z"), Some(951_827_696_789));
        assert_eq!(ms_of("2026-12-31T19:17:25.000Z"), Some(1_798_744_645_000));
        assert_eq!(ms_of("yesterday"), None);
    }
}
