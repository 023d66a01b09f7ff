//! The timeout of an invocation. A new instance fetches its pages from the store, and that wait is not the handler's time.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// A longer wait for pages counts toward the timeout, so that an invocation ends during a store outage.
const PAGING_MAX: Duration = Duration::from_secs(30);

/// Returns the total time that the instances of a version have waited for their pages.
pub type PagingClock = Box<dyn Fn() -> Duration + Send + Sync>;

/// Returns `None` if the work takes longer than `limit` and the time that `paging` counts meanwhile.
pub(super) async fn within<T>(
    limit: Duration,
    paging: Option<PagingClock>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let waited = || paging.as_ref().map_or(Duration::ZERO, |read| read());
    let (due, before, mut work) = (Instant::now() + limit, waited(), pin!(work));
    let mut deadline = due;
    loop {
        if let Ok(done) = timeout_at(deadline, &mut work).await {
            return Some(done);
        }
        deadline = due + waited().saturating_sub(before).min(PAGING_MAX);
        if deadline <= Instant::now() {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after which work that never ends times out, if it spends its first `paging_s` on pages.
    async fn timeout_s(paging_s: u64) -> u64 {
        let (started, earlier) = (Instant::now(), Duration::from_secs(100));
        let paging = move || earlier + started.elapsed().min(Duration::from_secs(paging_s));
        let work = std::future::pending::<()>();
        let outcome = within(Duration::from_secs(3), Some(Box::new(paging)), work).await;
        assert_eq!(outcome, None);
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_pages_extends_the_timeout_up_to_a_limit() {
        assert_eq!(timeout_s(0).await, 3);
        assert_eq!(timeout_s(10).await, 13);
        assert_eq!(timeout_s(1000).await, 33);
    }
}
