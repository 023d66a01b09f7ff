//! Runs the background scrub on a thread of its own, so that its hashing never delays a shard.

use world::sync::watch;

use super::verify::with_bucket;
use crate::config::FullConfig;
use crate::control::ScrubDocument;

/// The store is first opened after one poll interval, so a scrub adds nothing to the server's start.
#[expect(clippy::disallowed_methods, reason = "edge: a thread and real time")]
pub(super) fn start(config: &FullConfig, status: watch::Sender<Option<ScrubDocument>>) {
    let (Some(schedule), config) = (config.scrub, config.clone()) else {
        return;
    };
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(schedule.poll_interval());
            let status = status.clone();
            let failed = with_bucket(&config, "start the scrub", async move |bucket| {
                if bucket.is_read_only() {
                    return Err("the store refuses writes".into());
                }
                let show = |it: &ScrubDocument| drop(status.send_replace(Some(it.clone())));
                Box::pin(crate::scrub::run(&bucket, schedule, &show)).await;
                Ok(())
            });
            if let Err(error) = failed {
                tracing::warn!("{error}; trying again later");
            }
        }
    });
}
