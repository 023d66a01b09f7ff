//! Keeps the snapshots in the store and the cluster's records of them in step. Nothing here touches a running VM.

use std::collections::BTreeMap;

use blixard_api::model::Name;
use blixard_api::recovery::backup_snapshot;
use blixard_api::resources::Snapshot;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{ArchiveChange, Change, Checkpoint, SnapshotChange, Vm};

use crate::agent::StepError;
use crate::storage::{Storage, is_automatic};

/// Each rollback keeps the replaced content as a snapshot. A volume keeps this many of them.
pub const AUTOMATIC_MAX: usize = 8;
/// GlideFS's limit for one volume.
pub const SNAPSHOTS_MAX: usize = 128;

pub struct Snapshots<'a, D> {
    pub cluster: &'a Cluster,
    pub disks: &'a D,
}

impl<D: Storage> Snapshots<'_, D> {
    /// The change that records a snapshot of all of the VM's disks. `None` until every node is upgraded.
    pub fn record(&self, vm: &Vm, name: &str) -> Option<Change> {
        self.cluster.known().look(|state| {
            let saved =
                Box::new(state.save_vm(vm, &disks_of(vm), orchestrator_runtime::clock::now_ms()));
            (state.schema >= 12).then(|| {
                SnapshotChange::Add {
                    name: name.to_owned(),
                    saved,
                }
                .into()
            })
        })
    }

    /// When each of the disks that have this snapshot took it.
    pub async fn times(
        &self,
        disks: &[Name],
        name: &str,
    ) -> Result<BTreeMap<Name, String>, StepError> {
        let lists = futures_util::future::try_join_all(
            disks.iter().map(|it| self.disks.list_snapshots(it)),
        )
        .await?;
        let times = disks.iter().zip(lists).filter_map(|(disk, all)| {
            Some((
                disk.clone(),
                all.into_iter().find(|it| it.name == name)?.taken_at,
            ))
        });
        Ok(times.collect())
    }

    /// An older snapshot of one disk would pass for a part of the new one.
    pub(crate) async fn check_unused(&self, vm: &Vm, snapshot: &str) -> Result<(), StepError> {
        let taken = self.times(&disks_of(vm), snapshot).await?;
        let is_recorded = self.cluster.known().look(|state| {
            state.snapshot_of(vm, snapshot).is_some()
                || state.checkpoint(&vm.spec.name, snapshot).is_some()
        });
        let (kind, name) = match taken.keys().next() {
            None if !is_recorded => return Ok(()),
            Some(disk) if !is_recorded && taken.len() < vm.spec.disks.len() => ("volume", disk),
            _ => ("VM", &vm.spec.name),
        };
        Err(StepError::AlreadyExists(format!(
            "{kind} `{name}` already has a snapshot `{snapshot}`; choose another name, or run `blixard {} snapshot delete {name} {snapshot}` first",
            kind.to_lowercase()
        )))
    }

    /// Fails unless every disk still has the snapshot that the memory was saved with.
    pub(crate) async fn checkpoint(
        &self,
        vm: &Vm,
        name: &str,
    ) -> Result<Box<Checkpoint>, StepError> {
        let key = &vm.spec.name;
        let (found, disks) = self.cluster.known().look(|state| {
            (
                state.checkpoint(key, name).cloned(),
                state.snapshot_disks(vm, name),
            )
        });
        let found = found.ok_or_else(|| StepError::NotFound(format!("VM `{key}` has no snapshot `{name}` with memory; see `blixard vm snapshot list {key}`")))?;
        let times = self.times(&disks, name).await?;
        match found
            .vm
            .spec
            .disks
            .iter()
            .map(|it| found.taken_at.get(&it.name))
            .eq(disks.iter().map(|it| times.get(it)))
        {
            true => Ok(Box::new(found)),
            false => Err(StepError::Conflict(format!(
                "a disk of `{key}@{name}` was detached, or its snapshot deleted or replaced, so the memory no longer fits; take another snapshot"
            ))),
        }
    }

    /// Deletes a snapshot, after any backup or VM snapshot that needs it has left the catalog.
    pub async fn remove(&self, disk: &Name, snapshot: &str) -> Result<(), StepError> {
        let export = self.cluster.current().await?.look(|state| {
            state
                .archive
                .has_backup(snapshot)
                .then(|| state.export(disk))
        });
        if let Some(export) = export {
            let forget = ArchiveChange::ForgetBackup {
                snapshot: snapshot.to_owned(),
                export: export.into(),
            };
            self.cluster.submit(None, forget).await?;
        }
        Ok(self.disks.remove_snapshot(disk, snapshot).await?)
    }

    pub(crate) async fn remove_if_present(
        &self,
        disk: &Name,
        snapshot: &str,
    ) -> Result<(), StepError> {
        match self.remove(disk, snapshot).await {
            Err(StepError::Storage(failure)) if failure.error.is_absent() => Ok(()),
            removed => removed,
        }
    }

    /// The snapshots among `all` that the policy's retention deletes now.
    pub async fn expired(
        &self,
        disk: &Name,
        all: Vec<Snapshot>,
        policy: &Name,
        keep: u8,
    ) -> Result<Vec<String>, StepError> {
        let names = all.into_iter().map(|it| it.name).collect();
        let replica = self.cluster.current().await?;
        Ok(replica.look(|state| state.expired_snapshots(disk, names, policy, keep)))
    }

    /// Deletes the oldest automatic snapshots, other than `spared`, until at most `keep` are left and `room` more snapshots
    /// fit. Returns whether they do.
    pub async fn prune_automatic(
        &self,
        disk: &Name,
        keep: usize,
        room: usize,
        spared: &str,
    ) -> Result<bool, StepError> {
        let all = self.disks.list_snapshots(disk).await?;
        let automatic = Vec::from_iter(
            all.iter()
                .filter(|it| is_automatic(&it.name) && it.name != spared),
        );
        let surplus = automatic
            .len()
            .saturating_sub(keep)
            .max((all.len() + room).saturating_sub(SNAPSHOTS_MAX));
        for it in automatic.iter().take(surplus) {
            self.remove(disk, &it.name).await?;
        }
        Ok(surplus <= automatic.len())
    }
}

pub fn disks_of(vm: &Vm) -> Vec<Name> {
    vm.spec.disks.iter().map(|it| it.name.clone()).collect()
}

/// The names for a policy's snapshots at this time and at each later second.
pub fn backup_names(policy: &Name, at_ms: u64) -> impl Iterator<Item = String> {
    let times = ((at_ms / 1000).cast_signed()..)
        .map(|it| jiff::Timestamp::from_second(it).unwrap_or_default());
    times.map(|it| backup_snapshot(policy, &it.strftime("%Y%m%d-%H%M%S").to_string()))
}
