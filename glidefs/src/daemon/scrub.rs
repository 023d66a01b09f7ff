//! Runs the background scrub on a thread of its own, so that its hashing never delays a shard.

use std::time::Duration;

use world::race::race;
use world::sync::{oneshot, watch};

use super::verify::with_bucket;
use crate::config::FullConfig;
use crate::control::{ScrubDocument, ScrubSetting};
use crate::scrub::ScrubSchedule;

type Status = watch::Sender<Option<ScrubDocument>>;

/// Follows the configuration's schedule, or else the one that was set through the API. Never returns.
pub(super) async fn run(
    config: FullConfig,
    mut setting: watch::Receiver<ScrubSetting>,
    status: Status,
) {
    if let Some(schedule) = config.scrub {
        return follow(&config, schedule, &status).await;
    }
    loop {
        let interval = Duration::from_secs(setting.borrow_and_update().interval_s.into());
        let schedule = ScrubSchedule::new(interval, ScrubSchedule::DEFAULT_BYTES_PER_S);
        if interval.is_zero() {
            status.send_replace(None);
        }
        tokio::select! {
            () = follow(&config, schedule, &status), if !interval.is_zero() => {}
            changed = setting.changed() => if changed.is_err() { return },
        }
    }
}

/// The store is first opened after one poll interval, so a scrub adds nothing to the server's start. Dropping the future
/// ends the thread.
#[expect(clippy::disallowed_methods, reason = "edge: a thread and real time")]
async fn follow(config: &FullConfig, schedule: ScrubSchedule, status: &Status) {
    loop {
        tokio::time::sleep(schedule.poll_interval()).await;
        let (mut running, ended) = oneshot::channel::<()>();
        let (config, status) = (config.clone(), status.clone());
        std::thread::spawn(move || {
            let failed = with_bucket(&config, "start the scrub", async move |bucket| {
                if bucket.is_read_only() {
                    return Err("the store refuses writes".into());
                }
                let show = |it: &ScrubDocument| drop(status.send_replace(Some(it.clone())));
                race(
                    Box::pin(crate::scrub::run(&bucket, schedule, &show)),
                    running.closed(),
                )
                .await;
                Ok(())
            });
            if let Err(error) = failed {
                tracing::warn!("{error}; trying again later");
            }
        });
        ended.await.ok();
    }
}
