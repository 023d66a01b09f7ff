//! Pings the service manager's watchdog for as long as every shard responds.
//!
//! A hung shard blocks its clients, and a restart frees them without losing acknowledged writes. To tolerate a shard
//! that is only slow, the server pings three times per watchdog timeout.

use std::time::Duration;

use super::notify::Supervisor;
use crate::control::{Control, Request};

/// Pings per watchdog timeout.
const SIGNS: u32 = 3;

/// Never returns. `wait_max` is the watchdog timeout.
#[expect(clippy::disallowed_methods, reason = "edge: real time")]
pub(super) async fn keep_telling(supervisor: Supervisor, wait_max: Duration, control: Control) {
    loop {
        match control.ask(Request::Server).await {
            Ok(_) => supervisor.alive(),
            Err(error) => {
                tracing::debug!(%error, "skipped the service manager watchdog notification");
            }
        }
        // Sleep instead of ticking at a fixed rate, so that a late reply is not followed by a burst of pings.
        tokio::time::sleep(wait_max / SIGNS).await;
    }
}
