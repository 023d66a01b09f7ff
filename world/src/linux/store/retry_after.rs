//! Passes a store's `Retry-After` and region headers to the caller.
//!
//! The library discards the headers of error responses. This module wraps its HTTP client and converts a response with
//! `Retry-After` into an error that the library propagates. Other responses pass through unchanged.
//!
//! A date is interpreted relative to the `Date` header of the same response, so the local clock plays no part. Without
//! that header, the date is ignored.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientOptions, HeaderMap};

use super::transport::Transport;
use crate::store::RETRY_AFTER_MAX;

/// The statuses on which `Retry-After` is honoured: Too Many Requests and Service Unavailable.
const STATUSES: [u16; 2] = [429, 503];

/// An error response with a `Retry-After` header.
#[derive(Debug, thiserror::Error)]
#[error("Server returned non-2xx status code: {status}, retry after {} s: {body}", wait.as_secs())]
pub(super) struct Told {
    pub(super) status: u16,
    pub(super) wait: Duration,
    body: String,
}

/// S3's redirect for a bucket in another region, which names that region only in a header.
#[derive(Debug, thiserror::Error)]
#[error("the bucket is in the region {0}; set `aws.region` or AWS_REGION to it")]
pub(super) struct WrongRegion(String);

/// Builds the HTTP client that the library sends its requests through.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) stall_timeout: Duration,
    /// Trusted instead of the system's certificates.
    pub(super) roots: Option<Vec<reqwest::Certificate>>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let transport = Transport::new(options, self.stall_timeout, self.roots.clone());
        let transport = transport.map_err(|error| object_store::Error::Generic {
            store: "HTTP client",
            source: error.into(),
        })?;
        Ok(HttpClient::new(Wrapped(transport)))
    }
}

#[derive(Debug)]
struct Wrapped(Transport);

impl HttpService for Wrapped {
    /// The expansion of `async_trait`, written by hand to avoid the dependency.
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let answer = self.0.execute(request).await?;
            let status = answer.status().as_u16();
            if let Some(region) =
                header(answer.headers(), "x-amz-bucket-region").filter(|_| status == 301)
            {
                return Err(HttpError::new(
                    HttpErrorKind::Unknown,
                    WrongRegion(region.to_owned()),
                ));
            }
            let Some(wait) = wait_of(status, answer.headers()) else {
                return Ok(answer);
            };
            let body = answer.into_body().bytes().await?;
            let body = String::from_utf8_lossy(&body).into_owned();
            // The library never retries this kind, whatever its retry settings.
            let told = Told { status, wait, body };
            Err(HttpError::new(HttpErrorKind::Unknown, told))
        })
    }
}

/// The delay that a response requests, if any.
fn wait_of(status: u16, headers: &HeaderMap) -> Option<Duration> {
    if !STATUSES.contains(&status) {
        return None;
    }
    let asked = header(headers, "retry-after")?;
    let is_number = !asked.is_empty() && asked.bytes().all(|byte| byte.is_ascii_digit());
    let seconds = if is_number {
        // A number that overflows is capped like any other long delay.
        asked.parse().unwrap_or(u64::MAX)
    } else {
        let now = unix_seconds(header(headers, "date")?)?;
        unix_seconds(asked)?.saturating_sub(now)
    };
    (seconds > 0).then(|| Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    Some(headers.get(name)?.to_str().ok()?.trim())
}

/// Parses `Sun, 06 Nov 1994 08:49:37 GMT`, the only date format that servers may send (RFC 9110, 5.6.7).
fn unix_seconds(date: &str) -> Option<u64> {
    let time =
        jiff::civil::DateTime::strptime("%d %b %Y %H:%M:%S GMT", date.split_once(", ")?.1).ok()?;
    jiff::tz::Offset::UTC
        .to_timestamp(time)
        .ok()?
        .as_second()
        .try_into()
        .ok()
}

#[cfg(test)]
mod tests {
    use object_store::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let value = HeaderValue::from_str(value).expect("a header's value");
            headers.insert(*name, value);
        }
        headers
    }

    fn seconds(status: u16, pairs: &[(&'static str, &str)]) -> Option<u64> {
        wait_of(status, &headers(pairs)).map(|wait| wait.as_secs())
    }

    #[test]
    fn a_wait_in_seconds_is_taken_up_to_the_bound() {
        for (text, wait) in [
            ("7", Some(7)),
            (" 7 ", Some(7)),
            ("59", Some(59)),
            ("60", Some(60)),
            ("3600", Some(60)),
            ("99999999999999999999999999", Some(60)),
            ("0", None),
            ("", None),
            ("-1", None),
            ("1.5", None),
            ("soon", None),
        ] {
            for status in STATUSES {
                assert_eq!(seconds(status, &[("retry-after", text)]), wait, "{text:?}");
            }
        }
        assert_eq!(seconds(503, &[]), None);
        for other in [200, 301, 404, 500, 502] {
            assert_eq!(seconds(other, &[("retry-after", "7")]), None, "{other}");
        }
    }

    #[test]
    fn a_date_is_as_far_away_as_the_store_s_own_clock_says() {
        let now = ("date", "Tue, 31 Dec 2030 23:59:50 GMT");
        let asked = |date| seconds(503, &[now, ("retry-after", date)]);
        assert_eq!(asked("Wed, 01 Jan 2031 00:00:05 GMT"), Some(15));
        assert_eq!(asked("Wed, 01 Jan 2031 10:00:05 GMT"), Some(60));
        assert_eq!(asked("Tue, 31 Dec 2030 23:59:50 GMT"), None, "it is over");
        assert_eq!(asked("Tue, 31 Dec 2030 23:00:00 GMT"), None, "it is over");
        let date = ("retry-after", "Wed, 01 Jan 2031 00:00:05 GMT");
        assert_eq!(seconds(503, &[date]), None, "nobody says what time it is");
        assert_eq!(seconds(503, &[date, ("date", "yesterday")]), None);
    }

    #[test]
    fn dates_are_read_as_they_are_written_and_nothing_else_is() {
        for (date, unix) in [
            ("Thu, 01 Jan 1970 00:00:00 GMT", 0),
            ("Sun, 06 Nov 1994 08:49:37 GMT", 784_111_777),
            ("Tue, 29 Feb 2000 12:34:56 GMT", 951_827_696),
            ("Fri, 20 Nov 2026 00:00:00 GMT", 1_795_132_800),
        ] {
            assert_eq!(unix_seconds(date), Some(unix), "{date}");
        }
        for bad in [
            "",
            "Sun, 06 Nov 1994 08:49:37 CET",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "Sun, 06 Nev 1994 08:49:37 GMT",
            "Sun, 00 Nov 1994 08:49:37 GMT",
            "Sun, 06 Nov 0000 08:49:37 GMT",
            "Sun, 06 Jan 0000 08:49:37 GMT",
            "Sun, 06 Nov 99999999999999999999 08:49:37 GMT",
            "Sun, 06 Nov 1994 24:49:37 GMT",
            "Sun, 06 Nov 1994 08:49:37:00 GMT",
        ] {
            assert_eq!(unix_seconds(bad), None, "{bad:?}");
        }
    }
}
