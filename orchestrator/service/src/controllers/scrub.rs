//! Has this node's GlideFS scrub the store, and reports what the scrub finds. The servers agree among themselves which of
//! them runs a pass.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::volume::ExportName;
use glidefs_client::server;
use glidefs_client::types::ScrubDocument;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_node::storage::GlideFs;
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::State;
use tokio::time::timeout;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Much damage must not displace all other events.
const EVENTS_MAX: usize = 20;

/// Never returns.
pub async fn run(cluster: Cluster, glidefs: GlideFs) {
    let (mut trigger, mut reported) = (
        Trigger::new(&cluster, "scrub", POLL_INTERVAL),
        BTreeSet::new(),
    );
    loop {
        trigger.next().await;
        // A drill shares the store of a live cluster.
        let interval_s = cluster.known().look(|state| {
            let is_ours = !state.is_drill() && !state.automation.is_fenced;
            is_ours.then(|| state.health.settings.scrub_interval_s())
        });
        // The server forgets the schedule when it restarts, and an older one has no scrub.
        let schedule = glidefs.call(server::schedule_scrub(interval_s.unwrap_or(0)));
        timeout(RESPONSE_WAIT_MAX, schedule).await.ok();
        let Some(status) = status(&glidefs).await else {
            continue;
        };
        let (damaged, finished_s) = (status.damaged, status.finished_ms.unwrap_or(0) / 1000);
        METRICS
            .scrub_damaged
            .set(damaged.len().try_into().unwrap_or(i64::MAX));
        METRICS
            .scrub_finished_timestamp_seconds
            .set(finished_s.cast_signed());
        if cluster.is_steward() {
            let found = damaged.iter().filter(|(name, _)| !reported.contains(*name));
            let events = cluster.known().look(|state| {
                let events = found.map(|(name, cause)| event(state, name, cause));
                BTreeSet::from_iter(events.take(EVENTS_MAX))
            });
            for (about, what) in events {
                cluster.warn(&about, what).await;
            }
            reported = damaged.into_keys().collect();
        }
    }
}

/// Empty while the scrub is off, and `None` if GlideFS does not respond.
pub(crate) async fn status(glidefs: &GlideFs) -> Option<ScrubDocument> {
    let status = timeout(RESPONSE_WAIT_MAX, glidefs.call(server::scrub())).await;
    Some(status.ok()?.ok()?.unwrap_or_default())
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
