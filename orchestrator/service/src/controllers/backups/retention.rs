//! Expires the backups of deleted VMs and volumes.
//!
//! Retention goes by the order of a volume's snapshots in the store, never by their times. A deleted disk gets no new
//! backups, so each run of the policy takes the place of one.

use blixard_api::model::Name;
use blixard_api::operations::BackupPolicy;
use orchestrator_node::snapshots::Snapshots;
use orchestrator_node::storage::Storage;
use orchestrator_state::{ArchiveChange, Retention, State, archived_disk};

use super::{Backend, Backups};
use crate::Result;

impl<B: Backend, D: Storage> Backups<B, D> {
    /// Returns the failures. `is_counted`: the current run counts, although its record says so only at its end.
    pub(super) async fn prune_deleted(
        &self,
        policy: &BackupPolicy,
        is_counted: bool,
    ) -> Result<Vec<String>> {
        // A VM goes before its memory image, which was retired first and which its backups pin.
        let items = self.cluster.current().await?.look(|state| {
            let held = state
                .archive
                .held
                .iter()
                .rev()
                .filter(|(id, _)| is_kept(state, **id));
            let items = held.filter_map(|(id, it)| {
                let runs = it
                    .runs
                    .get(&policy.name)
                    .copied()
                    .unwrap_or(0)
                    .saturating_add(is_counted.into());
                (policy.keep > 0 && runs > 0).then(|| {
                    (
                        *id,
                        it.saved.name.clone(),
                        it.saved.disks.len(),
                        policy.keep.saturating_sub(runs),
                    )
                })
            });
            Vec::from_iter(items)
        });
        let mut errors = Vec::new();
        for (id, name, disks, keep) in items {
            self.check_is_steward()?;
            // Someone may restore or purge it meanwhile.
            if let Err(error) = self.prune_disks(id, disks, &policy.name, keep).await
                && self
                    .cluster
                    .current()
                    .await?
                    .look(|state| is_kept(state, id))
            {
                errors.push(format!(
                    "cannot prune the backups of the deleted `{name}`: {}",
                    error.message
                ));
            }
        }
        Ok(errors)
    }

    async fn prune_disks(&self, id: u64, disks: usize, policy: &Name, keep: u8) -> Result<()> {
        for disk in (0..disks).map(|index| archived_disk(id, index)) {
            if self.disks.find(&disk).await?.is_some() {
                let all = self.disks.list_snapshots(&disk).await?;
                let old = self.snapshots().expired(&disk, all, policy, keep).await?;
                prune_item(&self.snapshots(), id, &disk, old).await?;
            }
        }
        Ok(())
    }

    pub(super) fn snapshots(&self) -> Snapshots<'_, D> {
        Snapshots {
            cluster: &self.cluster,
            disks: &self.disks,
        }
    }
}

fn is_kept(state: &State, id: u64) -> bool {
    let held = state.archive.held.get(&id);
    held.is_some_and(|it| matches!(it.retention, Retention::Trash { .. } | Retention::Backups))
}

/// Deletes snapshots of an item's disk. The generation is older than any that a restored VM gets, so this cannot take a disk
/// from one.
pub(crate) async fn prune_item<D: Storage>(
    snapshots: &Snapshots<'_, D>,
    id: u64,
    disk: &Name,
    names: Vec<String>,
) -> Result<()> {
    let Snapshots { cluster, disks } = snapshots;
    if names.is_empty() {
        return Ok(());
    }
    cluster.submit(None, ArchiveChange::Claim(id)).await?;
    let held = cluster.known().look(|state| {
        state
            .archive
            .held
            .get(&id)
            .map(|it| (it.generation, it.retention))
    });
    let Some((generation, retention)) = held else {
        return Ok(());
    };
    disks.open(disk, generation).await?;
    for name in names {
        snapshots.remove(disk, &name).await?;
    }
    disks.release(disk).await?;
    if retention == Retention::Backups {
        cluster
            .submit(
                None,
                ArchiveChange::Expire {
                    id,
                    with_backups: false,
                },
            )
            .await?;
    }
    Ok(())
}
