//! Watches this node's disks, its GlideFS and the store, and reports their faults to the cluster.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use blixard_api::failover::{Condition, Conditions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::storage::{GlideFs, Storage as _};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::HealthChange;

const INTERVAL: Duration = Duration::from_secs(1);
/// Each probe is a billed request.
const STORE_INTERVAL: Duration = Duration::from_secs(10);
/// Probing the data disk costs a flush.
const DISK_INTERVAL: Duration = Duration::from_secs(5);
/// A disk that takes longer to flush a few bytes counts as failed.
const DISK_WAIT_MAX: Duration = Duration::from_secs(60);
/// The disk is full below the first value, and has recovered above the second.
const FREE_BYTES: (u64, u64) = (32 << 20, 128 << 20);
/// Shorter outages, such as a restart or an upgrade of GlideFS, are no condition.
const OUTAGE_MIN: Duration = Duration::from_secs(15);
/// GlideFS has had every chance to start by then, so its VMs fail over.
const DOWN_MAX: Duration = Duration::from_secs(360);

/// Runs for as long as the daemon does. Each probe has its own loop, because any of them may hang.
pub async fn run(cluster: &Cluster, glidefs: &GlideFs, data: &Path) {
    let known = || {
        cluster
            .known()
            .look(|state| state.health.conditions.get(&cluster.me).cloned())
    };
    let found = watch::Sender::new(known().unwrap_or_default());
    let report = async {
        loop {
            sleep(INTERVAL / 2).await;
            let conditions = found.borrow().clone();
            if !conditions.keys().eq(known().unwrap_or_default().keys()) {
                let change = HealthChange::Report {
                    node: cluster.me,
                    conditions,
                };
                // The next iteration retries.
                drop(cluster.submit(None, change).await);
            }
        }
    };
    tokio::join!(
        Box::pin(report),
        Box::pin(watch_cache(glidefs, &found)),
        Box::pin(watch_store(glidefs, &found)),
        watch_space(data, &found),
        watch_disk(data, &found)
    );
}

fn set(found: &watch::Sender<Conditions>, condition: Condition, why: Option<String>) {
    found.send_modify(|all| match why {
        Some(why) if !all.contains_key(&condition) => {
            tracing::error!(why, "{condition}; {}", condition.advice());
            all.insert(condition, why);
        }
        Some(_) => {}
        None => drop(all.remove(&condition)),
    });
}

async fn watch_cache(glidefs: &GlideFs, found: &watch::Sender<Conditions>) {
    let mut responded = Instant::now();
    loop {
        match glidefs.cache_error().await {
            Ok(error) => {
                responded = Instant::now();
                set(found, Condition::GlidefsDown, None);
                set(found, Condition::CacheFailed, error);
            }
            Err(why) if responded.elapsed() > DOWN_MAX => {
                set(
                    found,
                    Condition::CacheFailed,
                    Some(format!("GlideFS does not start: {why}")),
                );
            }
            Err(why) if responded.elapsed() > OUTAGE_MIN => {
                set(found, Condition::GlidefsDown, Some(why));
            }
            Err(_) => {}
        }
        sleep(INTERVAL).await;
    }
}

async fn watch_store(glidefs: &GlideFs, found: &watch::Sender<Conditions>) {
    let mut failing_since = None;
    loop {
        let started = Instant::now();
        match glidefs.check_store().await {
            Ok(()) => {
                failing_since = None;
                set(found, Condition::StoreUnreachable, None);
                sleep(STORE_INTERVAL).await;
            }
            Err(error) => {
                let is_lasting = failing_since.get_or_insert(started).elapsed() > OUTAGE_MIN;
                // A GlideFS that is down says nothing about the store.
                if is_lasting && glidefs.cache_error().await.is_ok() {
                    set(found, Condition::StoreUnreachable, Some(error.why));
                }
                sleep(INTERVAL).await;
            }
        }
    }
}

async fn watch_space(data: &Path, found: &watch::Sender<Conditions>) {
    loop {
        let directory = data.to_owned();
        if let Ok(Ok(it)) = tokio::task::spawn_blocking(|| rustix::fs::statvfs(directory)).await {
            let free = it.f_bavail.saturating_mul(it.f_frsize);
            if free < FREE_BYTES.0 || it.f_files > 0 && it.f_favail == 0 {
                let why = format!(
                    "{} MiB and {} inodes are free in {}",
                    free >> 20,
                    it.f_favail,
                    data.display()
                );
                set(found, Condition::DataDiskFull, Some(why));
            } else if free > FREE_BYTES.1 {
                set(found, Condition::DataDiskFull, None);
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn watch_disk(data: &Path, found: &watch::Sender<Conditions>) {
    loop {
        let path = data.join("probe");
        let mut probe = tokio::task::spawn_blocking(move || {
            let mut file = std::fs::File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            file.write_all(b"written to test the disk\n")
                .and_then(|()| file.sync_data())
        });
        let failed = |why: String| set(found, Condition::DataDiskFailed, Some(why));
        match timeout(DISK_WAIT_MAX, &mut probe).await {
            Ok(Ok(Err(error))) if error.kind() != io::ErrorKind::StorageFull => {
                failed(error.to_string());
            }
            Ok(_) => set(found, Condition::DataDiskFailed, None),
            Err(_late) => {
                failed("a flush has taken more than 60 s".to_owned());
                drop(probe.await);
            }
        }
        sleep(DISK_INTERVAL).await;
    }
}
