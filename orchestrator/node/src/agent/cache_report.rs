//! Tells the leader how much of each volume this node has cached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::NodeId;
use tokio::time::{Instant, sleep, timeout};

use crate::storage::GlideFs;
use orchestrator_cluster::raft::{Cluster, REPORT_AGE_MAX};
use orchestrator_state::scheduler::warmth::{CachedVolume, REPORT_VOLUMES_MAX};
use orchestrator_state::{State, Vm};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A poll lists every cached volume, so it is rarer on a node with many.
const POLL_INTERVAL_PER_VOLUME: Duration = Duration::from_millis(10);
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);
/// Measuring a volume reads its map from the store, so each poll measures only a few.
const MEASUREMENTS_MAX: usize = 4;
/// How often a volume is measured again while another node writes to it.
const REMEASURE_INTERVAL: Duration = Duration::from_secs(600);

/// What the cluster knows of a volume's content. The volume is measured again when this changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    /// No VM uses the volume: it is an image, or was deleted.
    Unused,
    /// Its VM is placed on another node.
    Changing,
    /// Its VM has not run since this revision.
    AtRest(u64),
}

/// Runs for as long as the daemon does.
pub async fn run(cluster: &Cluster, glidefs: &GlideFs) {
    let mut measured: BTreeMap<String, (Version, Instant)> = BTreeMap::new();
    let (mut sent, mut sent_at) = (None, Instant::now());
    let mut interval = POLL_INTERVAL;
    loop {
        sleep(interval).await;
        let Ok(Ok(mut volumes)) = timeout(REQUEST_WAIT_MAX, glidefs.cached()).await else {
            continue;
        };
        let scaled = POLL_INTERVAL_PER_VOLUME * u32::try_from(volumes.len()).unwrap_or(u32::MAX);
        interval = scaled.clamp(POLL_INTERVAL, REPORT_AGE_MAX / 6);
        volumes.truncate(REPORT_VOLUMES_MAX);
        let mut due = cluster
            .known()
            .look(|state| versions(state, cluster.me, &volumes));
        if let (_, Some(leader)) = cluster.voters() {
            let report = Some((leader, volumes.clone()));
            let is_due = report != sent || sent_at.elapsed() > REPORT_AGE_MAX / 6;
            if is_due && cluster.report_cache(leader, volumes).await.is_ok() {
                (sent, sent_at) = (report, Instant::now());
            }
        }
        measured.retain(|name, (version, at)| {
            let is_old = *version == Version::Changing && at.elapsed() > REMEASURE_INTERVAL;
            due.get(name) == Some(version) && !is_old
        });
        due.retain(|name, _| !measured.contains_key(name));
        for (name, version) in due.into_iter().take(MEASUREMENTS_MAX) {
            // After a failure the estimate stays as it is. It affects only the quality of placement.
            drop(timeout(REQUEST_WAIT_MAX, glidefs.measure_cached(&name)).await);
            measured.insert(name, (version, Instant::now()));
        }
    }
}

/// The volumes that GlideFS cannot keep track of by itself: those that other nodes may change, and the images of local forks.
fn versions(state: &State, me: NodeId, volumes: &[CachedVolume]) -> BTreeMap<String, Version> {
    let owner = |export: &str| {
        let disk = export.split('.').next()?.parse().ok()?;
        state
            .owner(&disk)
            .filter(|_| state.export(&disk).as_str() == export)
    };
    let unfinished = state.operations.values().flat_map(|it| it.kind.forks());
    let unfinished = BTreeSet::from_iter(unfinished.map(|it| String::from(state.export(&it.name))));
    let version = |name: &str| match owner(name) {
        None if unfinished.contains(name) => None,
        None => Some(Version::Unused),
        Some(vm) if vm.disks_are_on() == Some(me) => None,
        Some(Vm {
            placement: Some(_), ..
        }) => Some(Version::Changing),
        Some(vm) => Some(Version::AtRest(vm.changed)),
    };
    let cached = volumes
        .iter()
        .filter(|it| it.cached_bytes > 0)
        .map(|it| it.name.as_str());
    let disks = cached
        .clone()
        .filter_map(owner)
        .flat_map(Vm::resolved_disks);
    let names = cached
        .map(str::to_owned)
        .chain(disks.filter_map(|it| state.as_export(&it).from));
    names
        .filter_map(|name| version(&name).map(|it| (name, it)))
        .collect()
}
