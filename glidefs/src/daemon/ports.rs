//! Waits for a TCP port that is in use. A killed server keeps its ports until its last thread has exited, and by then
//! the next server may have started.

use std::net::SocketAddr;
use std::time::Duration;

/// Together 5 s, which is also how long the cache waits for its directory.
const RETRIES_MAX: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Calls `bind` again while the address is in use, and returns the last result.
#[expect(clippy::disallowed_methods, reason = "edge: real time")]
pub(super) async fn bind_once_free<T, E>(
    address: SocketAddr,
    bind: impl AsyncFn(SocketAddr) -> Result<T, E>,
    is_in_use: impl Fn(&E) -> bool,
) -> Result<T, E> {
    for retry in 0..RETRIES_MAX {
        match bind(address).await {
            Err(error) if is_in_use(&error) => {}
            result => return result,
        }
        if retry == 0 {
            tracing::info!(%address, "the address is in use; waiting for it");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    bind(address).await
}
