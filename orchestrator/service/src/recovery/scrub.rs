//! Has this node's GlideFS scrub the store, and reports what the scrub finds. The servers agree among themselves which of
//! them runs a pass.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::volume::ExportName;
use glidefs_client::server;
use glidefs_client::types::ScrubDocument;
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::State;
use tokio::time::{sleep, timeout};

use crate::Node;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Much damage must not displace all other events.
const EVENTS_MAX: usize = 20;

impl Node {
    /// Never returns.
    pub async fn run_scrub(&self) {
        let mut reported = BTreeSet::new();
        loop {
            sleep(POLL_INTERVAL).await;
            // A drill shares the store of a live cluster.
            let interval_s = self.cluster.known().look(|state| {
                let is_ours = !state.is_drill() && !state.automation.is_fenced;
                if is_ours {
                    state.health.settings.scrub_interval_s()
                } else {
                    0
                }
            });
            // The server forgets the schedule when it restarts, and an older one has no scrub.
            timeout(
                RESPONSE_WAIT_MAX,
                self.disks.call(server::schedule_scrub(interval_s)),
            )
            .await
            .ok();
            let Some(status) = self.scrub_status().await else {
                continue;
            };
            METRICS
                .scrub_damaged
                .set(status.damaged.len().try_into().unwrap_or(i64::MAX));
            METRICS
                .scrub_finished_s
                .set((status.finished_ms.unwrap_or(0) / 1000).cast_signed());
            if self.cluster.is_steward() {
                let found = status
                    .damaged
                    .iter()
                    .filter(|(state, _)| !reported.contains(*state));
                let events = found.take(EVENTS_MAX).map(|(damaged, cause)| {
                    self.cluster
                        .known()
                        .look(|state| event(state, damaged, cause))
                });
                for (about, what) in BTreeSet::from_iter(events) {
                    self.cluster.warn(&about, what).await;
                }
                reported = status.damaged.into_keys().collect();
            }
        }
    }

    /// Empty while the scrub is off, and `None` if GlideFS does not respond.
    pub(crate) async fn scrub_status(&self) -> Option<ScrubDocument> {
        let status = timeout(RESPONSE_WAIT_MAX, self.disks.call(server::scrub())).await;
        Some(status.ok()?.ok()?.unwrap_or_default())
    }
}

/// The subject and text of the event about a damaged `EXPORT` or `EXPORT@SNAPSHOT`. Only a volume's own team may learn its name.
fn event(state: &State, damaged: &str, cause: &str) -> (Name, String) {
    let export = damaged
        .split_once('@')
        .map_or(damaged, |(export, _)| export);
    let disk = export
        .parse::<ExportName>()
        .ok()
        .map(|it| state.disk_with(&it));
    match disk.and_then(|it| state.volume(&it).ok()) {
        Some(volume) => (
            volume.vm.unwrap_or(volume.name),
            format!("the scrub has found damage in `{damaged}`: {cause}"),
        ),
        None => (
            "cluster".parse().expect("a valid name"),
            "the scrub has found damage in the store; see `blixard doctor`".to_owned(),
        ),
    }
}
