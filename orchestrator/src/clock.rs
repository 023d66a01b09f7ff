//! Wall-clock time, for timestamps. Node leases use the monotonic clock instead.

use std::time::UNIX_EPOCH;

/// Milliseconds since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that asks for the time of day"
)]
pub(crate) fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a timestamp like `2026-12-23T22:10:04.123Z` into milliseconds since 1970. `None` if it is malformed.
pub(crate) fn ms_of(text: &str) -> Option<u64> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let number = |text: &str| text.parse::<u64>().ok();
    let mut date = date.splitn(3, '-').map(number);
    let (year, month, day) = (date.next()??, date.next()??, date.next()??);
    let mut time = time.splitn(3, ':');
    let (hour, minute) = (number(time.next()?)?, number(time.next()?)?);
    let (second, ms) = time.next()?.split_once('.')?;
    if !(1..=12).contains(&month)
        || !(1..=31).contains(&day)
        || !(1970..10_000).contains(&year)
        || ms.len() != 3
    {
        return None;
    }
    // Howard Hinnant, `days_from_civil`: the year begins in March. https://howardhinnant.github.io/date_algorithms.html
    let year = year - u64::from(month <= 2);
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let days = year * 365 + year / 4 - year / 100 + year / 400 + of_year - 719_468;
    let minutes = (days * 24 + hour) * 60 + minute;
    Some((minutes * 60 + number(second)?) * 1000 + number(ms)?)
}

/// The inverse of [`ms_of`].
pub(crate) fn rfc3339(unix_ms: u64) -> String {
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
