//! Tells the service manager again and again that exports are served, while they are: each shard must have answered.
//!
//! A shard that hangs is one whose clients hang, and a restart helps them, for it loses nothing that was answered. What
//! only takes long is not that: the manager says how long it waits, and is told three times in that time.

use std::time::Duration;

use super::notify::Supervisor;
use crate::control::{Control, Request};

/// Signs of life within the time after which the manager gives up.
const SIGNS: u32 = 3;

/// Never ends. `wait_max` is how long the manager waits.
#[expect(clippy::disallowed_methods, reason = "edge: real time")]
pub(super) async fn keep_telling(supervisor: Supervisor, wait_max: Duration, control: Control) {
    loop {
        match control.ask(Request::Server).await {
            Ok(_) => supervisor.alive(),
            Err(error) => {
                tracing::debug!(%error, "skipped the service manager watchdog notification");
            }
        }
        // Not on a beat of its own: a late answer must not be followed by two early signs.
        tokio::time::sleep(wait_max / SIGNS).await;
    }
}
