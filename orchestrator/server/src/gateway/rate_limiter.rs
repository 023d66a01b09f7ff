//! A token bucket for each API token on this node. Unknown tokens share one.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::Name;
use hyper::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;

use orchestrator_service::ApiError;

const REQUESTS_PER_S: u32 = 200;
const BURST: Duration = Duration::from_secs(5);

/// The time at which each bucket is full again.
#[derive(Clone, Default)]
pub(super) struct RateLimiter(watch::Sender<BTreeMap<Option<Name>, Instant>>);

impl RateLimiter {
    pub(super) fn admit(&self, token: Option<&Name>) -> Result<(), ApiError> {
        let now = Instant::now();
        let is_admitted = self.0.send_if_modified(|buckets| {
            buckets.retain(|_, full_at| *full_at > now);
            let full_at = buckets.entry(token.cloned()).or_insert(now);
            (*full_at < now + BURST)
                .then(|| *full_at += Duration::from_secs(1) / REQUESTS_PER_S)
                .is_some()
        });
        is_admitted.then_some(()).ok_or_else(|| {
            ApiError::new(
                StatusCode::TOO_MANY_REQUESTS,
                format!(
                    "a token may send {REQUESTS_PER_S} requests per second to each node; slow down"
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_limited_and_does_not_affect_other_tokens() {
        let limiter = RateLimiter::default();
        let admitted = || (0..2000).filter(|_| limiter.admit(None).is_ok()).count();
        assert_eq!(admitted(), 1000);
        assert!(limiter.admit(Some(&"other".parse().unwrap())).is_ok());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(admitted(), 200);
    }
}
