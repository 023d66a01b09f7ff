//! Empties the trash. The leader ages its items, and the steward purges them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::Name;
use tokio::time::Instant;

use crate::Result;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_node::agent::images;
use orchestrator_node::storage::{Storage, has_backups};
use orchestrator_node::volume_locks;
use orchestrator_state::{
    Access, ArchiveChange, Done, Retention, State, VolumeOutcome, archived_disk,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Items age in steps of a hundredth of their time, and at least this often. Each step is a Raft entry.
const AGE_STEP_S_MAX: u32 = 600;
const PURGES_MAX: usize = 64;

pub struct Trash<D> {
    pub cluster: Cluster,
    pub disks: D,
}

impl<D: Storage> Trash<D> {
    /// Never returns.
    pub async fn run(self) {
        tokio::join!(
            Box::pin(self.age()),
            Box::pin(self.purge_expired()),
            Box::pin(self.purge_images()),
            Box::pin(self.purge_abandoned_volumes())
        );
    }

    /// The items that this node has to purge.
    fn due<T: Default>(&self, find: impl FnOnce(&State) -> T) -> T {
        let is_steward = self.cluster.is_steward();
        let due = |state: &State| (is_steward && !state.automation.is_fenced).then(|| find(state));
        self.cluster.known().look(due).unwrap_or_default()
    }

    async fn purge_images(&self) {
        let mut trigger = Trigger::slow(&self.cluster, "unused images", RETRY_INTERVAL / 2);
        loop {
            trigger.next().await;
            let unneeded = self.due(State::unneeded_images);
            trigger.idle_if(unneeded.is_empty());
            for id in unneeded {
                if let Err(error) = images::purge(&self.cluster, &self.disks, &id).await {
                    tracing::warn!(%id, %error, "cannot purge a deleted image; retrying");
                }
            }
        }
    }

    /// Leaves each for one interval, in which a request in flight can end and a repeated create can adopt it.
    async fn purge_abandoned_volumes(&self) {
        let mut trigger = Trigger::slow(&self.cluster, "abandoned volumes", RETRY_INTERVAL);
        loop {
            let names =
                |state: &State| BTreeSet::from_iter(state.abandoned_volumes.keys().cloned());
            let earlier = self.cluster.known().look(names);
            trigger.next().await;
            for name in self.due(|state| &earlier & &names(state)) {
                if let Err(error) = Box::pin(self.purge_abandoned(&name)).await {
                    tracing::warn!(%name, error = error.message, "cannot delete the export of an interrupted create; retrying");
                }
            }
        }
    }

    async fn purge_abandoned(&self, name: &Name) -> Result<Done> {
        let delete = |generation| async move {
            // A repeated create may have adopted it.
            let replica = self.cluster.current().await?;
            let Some(backing) = replica.look(|state| state.abandoned_volumes.get(name).cloned())
            else {
                return Ok(VolumeOutcome::Unchanged);
            };
            self.disks.delete_in(name, &backing, generation).await?;
            Ok(VolumeOutcome::Deleted)
        };
        let lock = volume_locks::of_volume(&self.cluster, name, Access::Detached);
        volume_locks::with_lock(&self.cluster, name, lock, None, delete).await
    }

    async fn age(&self) {
        let mut trigger = Trigger::new(&self.cluster, "trash expiry", POLL_INTERVAL * 2);
        let mut counted = None;
        loop {
            trigger.next().await;
            let (step_s, due) = self.cluster.known().look(|state| {
                let mut held = state.archive.held.values();
                let is_aging = held.any(|it| matches!(it.retention, Retention::Trash { .. }));
                let step_s = (state.health.settings.trash_s / 100).clamp(1, AGE_STEP_S_MAX);
                (
                    (is_aging && !state.automation.is_fenced).then_some(step_s),
                    state.due_trash(),
                )
            });
            let Some(step_s) = step_s.filter(|_| self.cluster.is_leader()) else {
                trigger.idle_if(true);
                counted = None;
                continue;
            };
            let counted = counted.get_or_insert_with(Instant::now);
            let seconds = u32::try_from(counted.elapsed().as_secs()).unwrap_or(u32::MAX);
            let age = (seconds >= step_s).then(|| {
                *counted += Duration::from_secs(seconds.into());
                ArchiveChange::Age { seconds }
            });
            let expire = due.into_iter().map(|id| ArchiveChange::Expire {
                id,
                with_backups: false,
            });
            for change in expire.take(PURGES_MAX).chain(age) {
                // A failure only keeps items for longer.
                drop(self.cluster.decide(change.into()).await);
            }
        }
    }

    async fn purge_expired(&self) {
        let mut trigger = Trigger::slow(&self.cluster, "trash", POLL_INTERVAL);
        let mut failed = BTreeMap::<u64, Instant>::new();
        loop {
            failed.retain(|_, at| at.elapsed() < RETRY_INTERVAL);
            let expired = self.due(|state| {
                let expired = state.archive.held.iter().filter(|(id, it)| {
                    matches!(it.retention, Retention::Expired { .. }) && !failed.contains_key(id)
                });
                Vec::from_iter(expired.map(|(id, _)| *id).take(PURGES_MAX))
            });
            for id in &expired {
                if let Err(error) = self.purge_item(*id).await {
                    tracing::warn!(
                        id,
                        error = error.message,
                        "cannot purge an item of the trash; retrying"
                    );
                    failed.insert(*id, Instant::now());
                }
            }
            if expired.is_empty() {
                trigger.idle_if(failed.is_empty());
                trigger.next().await;
            }
        }
    }

    /// Each attempt has a new generation, so that it can take over from a node that failed.
    async fn purge_item(&self, id: u64) -> Result<()> {
        self.cluster.submit(None, ArchiveChange::Claim(id)).await?;
        let held = self.cluster.current().await?.look(|state| {
            let held = state.archive.held.get(&id)?;
            Some((held.retention, held.generation, held.saved.disks.len()))
        });
        let Some((Retention::Expired { with_backups }, generation, disks)) = held else {
            return Ok(());
        };
        let mut is_kept = false;
        for disk in (0..disks).map(|index| archived_disk(id, index)) {
            if !with_backups && is_in_recovery_point(&self.cluster, &self.disks, &disk).await? {
                is_kept = true;
            } else {
                self.disks.delete(&disk, generation).await?;
            }
        }
        let purged = ArchiveChange::Purged {
            id,
            generation,
            has_backups: is_kept,
        };
        Ok(self.cluster.submit(None, purged).await.map(drop)?)
    }
}

/// Whether a backup, or a snapshot of a VM, includes the disk.
pub(crate) async fn is_in_recovery_point(
    cluster: &Cluster,
    disks: &impl Storage,
    disk: &Name,
) -> Result<bool> {
    let is_in_snapshot = |state: &State| state.archive.is_in_snapshot(&state.export(disk));
    Ok(cluster.current().await?.look(is_in_snapshot) || has_backups(disks, disk).await?)
}
