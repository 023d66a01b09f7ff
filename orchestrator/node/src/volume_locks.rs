//! Works on volumes that no VM has open, under a lock in the cluster state. The caller must not cancel this work.

use std::time::Duration;

use blixard_api::model::{Generation, Name};
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{
    Access, ArchiveChange, Change, Done, Refused, ResourceError, VolumeChange, VolumeOutcome,
};
use tokio::time::{Instant, sleep};

/// How long a request waits for another one's lock.
const WAIT_MAX: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Locks a disk of a VM that is on no node, which keeps that VM from starting.
pub fn of_vm(cluster: &Cluster, disk: &Name) -> impl Fn(String) -> Change + use<> {
    let (node, disk) = (cluster.me, disk.clone());
    move |token| {
        ArchiveChange::LockVm {
            disk: disk.clone(),
            node,
            token,
        }
        .into()
    }
}

pub fn of_volume(
    cluster: &Cluster,
    name: &Name,
    access: Access,
) -> impl Fn(String) -> Change + use<> {
    let (node, name) = (cluster.me, name.clone());
    move |token| {
        Change::Volume(VolumeChange::Lock {
            name: name.clone(),
            node,
            token,
            access,
        })
    }
}

/// `lock` makes the change that locks `name` with a token. `work` gets the generation with which it may open the volume.
pub async fn with_lock<E: From<AskError>, F: Future<Output = Result<VolumeOutcome, E>>>(
    cluster: &Cluster,
    name: &Name,
    lock: impl Fn(String) -> Change,
    request_id: Option<String>,
    work: impl FnOnce(Generation) -> F,
) -> Result<Done, E> {
    let token = format!("{:032x}", u128::from_le_bytes(crate::guest::random()));
    let outcome = async {
        let deadline = Instant::now() + WAIT_MAX;
        for attempt in 0.. {
            match cluster
                .submit(Some(format!("{token}-{attempt}")), lock(token.clone()))
                .await
            {
                Err(AskError::Refused(Refused::Resource(ResourceError::Locked(_))))
                    if Instant::now() < deadline =>
                {
                    sleep(RETRY_INTERVAL).await;
                }
                locked => {
                    locked?;
                    break;
                }
            }
        }
        let held = cluster.known().look(|state| {
            Some(
                state
                    .volume_locks
                    .get(name)
                    .filter(|it| it.token == token)?
                    .generation,
            )
        });
        let taken = || AskError::Refused(Refused::from(ResourceError::Locked(name.clone())));
        work(held.ok_or_else(taken)?).await
    }
    .await;
    let id = request_id
        .filter(|_| outcome.is_ok())
        .unwrap_or_else(|| format!("{token}-unlock"));
    let unlock = Change::Volume(VolumeChange::Unlock {
        name: name.clone(),
        token,
        outcome: *outcome.as_ref().unwrap_or(&VolumeOutcome::Unchanged),
    });
    let unlocked = cluster.commit_eventually(id, unlock).await;
    outcome.and(unlocked.map_err(E::from))
}
