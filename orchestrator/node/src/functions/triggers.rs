//! The sources of events. Those without a waiting caller share one retry policy.

pub mod cron;
pub mod http;
pub mod jetstream;
pub mod spool;

use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::Name;
use futures_util::TryStreamExt as _;
use tokio::time::{Instant, sleep};

use super::{Event, Functions, InvokeError};

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long an event is retried while no instance can take it. The same as in AWS Lambda.
const EVENT_AGE_MAX: Duration = Duration::from_secs(6 * 3600);

impl Functions {
    /// Invokes until the handler succeeds. Only its own failures count against the function's `retries`.
    async fn deliver(self: &Arc<Self>, event: &Event) -> Result<(), String> {
        let (started, mut failures, mut backoff) = (Instant::now(), 0, BACKOFF_MIN);
        loop {
            let why = match self.invoke(event).await {
                Ok(reply) => {
                    let streamed = reply
                        .body
                        .into_data_stream()
                        .try_all(|_| async { true })
                        .await;
                    failures += 1;
                    match reply.head.error.or(streamed.err().map(|it| it.to_string())) {
                        Some(why) => why,
                        None => return Ok(()),
                    }
                }
                Err(error @ InvokeError::NotFound(_)) => return Err(error.to_string()),
                Err(error) => error.to_string(),
            };
            let retries = self.cluster.known().look(|state| {
                state
                    .function(&event.function.name)
                    .map_or(0, |it| it.spec.retries)
            });
            if failures > retries || started.elapsed() > EVENT_AGE_MAX {
                return Err(why);
            }
            sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// How many queued events of a function one node delivers at once.
    fn concurrency(&self, name: &Name) -> usize {
        self.cluster.known().look(|state| {
            state
                .function(name)
                .map_or(1, |it| it.spec.max_instances as usize)
        })
    }
}
