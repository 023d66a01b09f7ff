//! Takes and prunes the snapshots of a backup policy.
//!
//! Retention goes by the order of a volume's snapshots in the store, never by their times. It runs only after a complete
//! backup, so failing runs displace nothing.

use std::time::Duration;

use blixard_api::error::Reason;
use blixard_api::failover::Condition;
use blixard_api::model::{Generation, Name};
use blixard_api::operations::BackupPolicy;
use blixard_api::recovery::policy_of;
use blixard_api::requests::Options;
use blixard_api::resources::Snapshot;
use blixard_api::volume::SnapshotAction;
use serde::{Deserialize, Serialize};

use crate::{ApiError, Node, Result};
use orchestrator_cluster::raft::AskError;
use orchestrator_node::operations::Task;
use orchestrator_node::snapshots::SNAPSHOTS_MAX;
use orchestrator_node::storage::Storage as _;
use orchestrator_node::volume_locks;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{ArchiveChange, Retention, Vm, VolumeOutcome, Wanted, archived_disk};

/// A VM that is starting, migrating or failing over gets this many tries.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The leader's request to the node that has a VM's disks.
#[derive(Debug, Serialize, Deserialize)]
pub struct VmBackup {
    vm: Name,
    policy: BackupPolicy,
    snapshot: String,
}

impl Node {
    /// Returns the number of snapshots.
    pub(super) async fn back_up_vm(
        &self,
        name: &Name,
        policy: &BackupPolicy,
        snapshot: &str,
    ) -> Result<u64> {
        let request = VmBackup {
            vm: name.clone(),
            policy: policy.clone(),
            snapshot: snapshot.to_owned(),
        };
        for attempt in 1.. {
            let node = self.read(|state| {
                let vm = state
                    .vms
                    .get(name)
                    .filter(|it| it.wanted != Wanted::Deleted)?;
                let node = vm.disks_are_on().filter(|id| {
                    state.nodes.get(id).is_some_and(|it| {
                        let is_healthy =
                            it.maintenance_s.is_none() && state.conditions(*id).next().is_none();
                        // A VM without a placement has published its writes, so any node can back it up.
                        !it.is_lost && (is_healthy || vm.placement.is_some())
                    })
                });
                let lacks_store = state.uses_glidefs(vm)
                    && node.is_some_and(|it| state.has_condition(it, Condition::StoreUnreachable));
                Some((node, lacks_store))
            });
            let Some((node, lacks_store)) = node.await? else {
                break;
            };
            // The attempts would take minutes, and every other backup would wait for them.
            if lacks_store {
                return Err(ApiError::unavailable("its node cannot reach the store"));
            }
            let taken = match self.forward_to(node, &Options::default())? {
                Some(other) => {
                    other
                        .send(hyper::Method::POST, "/cluster/backup", &request)
                        .await
                }
                None => self.back_up_local_vm(&request).await,
            };
            if taken.is_ok() || attempt == ATTEMPTS_MAX {
                return taken;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(0)
    }

    /// The caller must not cancel this, because it may hold a lock.
    pub async fn back_up_local_vm(&self, request: &VmBackup) -> Result<u64> {
        let vm = Box::new(self.find_vm(&request.vm).await?);
        self.check_not_failing_over(&vm)?;
        if let Some(why) = vm.unfinished_rollback() {
            return Err(ApiError::conflict(why));
        }
        let disks = vm.spec.disks.iter().map(|it| it.name.clone());
        let disks = Vec::from_iter(disks.filter(|it| vm.made.contains(it)));
        match disks.first().filter(|_| vm.placement.is_none()) {
            Some(first) => {
                let lock = volume_locks::of_vm(&self.cluster, first);
                let work = |generation| self.back_up_offline(request, &disks, generation);
                volume_locks::with_lock(&self.cluster, first, lock, None, work).await?;
            }
            None => {
                self.back_up_disks(request, &vm, &disks).await?;
                if let Some((_, generation)) = vm
                    .runs_at()
                    .filter(|it| it.0 == self.cluster.me && vm.guest.has_memory_volume)
                {
                    self.prune_memory(&vm, generation).await?;
                }
            }
        }
        Ok(disks.len() as u64)
    }

    async fn back_up_offline(
        &self,
        request: &VmBackup,
        disks: &[Name],
        generation: Generation,
    ) -> Result<VolumeOutcome> {
        let (vm, mut disks) = (Box::new(self.find_vm(&request.vm).await?), disks.to_vec());
        let outcome: Result<()> = async {
            let mut fits_memory = vm.memory.is_some();
            for disk in &disks {
                let cut = self.disks.open(disk, generation).await?;
                fits_memory &= vm
                    .memory
                    .as_ref()
                    .is_some_and(|it| it.cuts.get(disk) == cut.as_ref());
            }
            if fits_memory {
                disks.push(vm.spec.name.of_memory());
                self.disks
                    .open(&vm.spec.name.of_memory(), generation)
                    .await?;
            }
            self.back_up_disks(request, &vm, &disks).await?;
            if vm.memory.is_some()
                || self
                    .cluster
                    .known()
                    .look(|state| state.checkpoints.contains_key(&request.vm))
            {
                self.prune_memory(&vm, generation).await?;
            }
            Ok(())
        }
        .await;
        let mut released = Ok(());
        for disk in &disks {
            released = released.and(self.disks.release(disk).await);
        }
        outcome?;
        Ok(released.map(|()| VolumeOutcome::Unchanged)?)
    }

    async fn back_up_disks(&self, request: &VmBackup, vm: &Vm, disks: &[Name]) -> Result<()> {
        let VmBackup {
            policy, snapshot, ..
        } = request;
        // An earlier attempt may have left this name on some of the disks.
        for disk in disks {
            if self
                .disks
                .list_snapshots(disk)
                .await?
                .iter()
                .any(|it| it.name == *snapshot)
            {
                self.snapshots().remove(disk, snapshot).await?;
            }
            self.make_room_for_backup(disk, snapshot).await?;
        }
        let task = Task::SnapshotDisks {
            name: snapshot.clone(),
            disks: disks.to_vec(),
        };
        if let Err(error) = self
            .run_task(&vm.spec.name, task, &Options::default())
            .await
        {
            if error.reason == Reason::SnapshotLimit {
                self.make_room_in_group(disks, snapshot).await?;
            }
            return Err(error);
        }
        let saved = Box::new(
            self.read(|state| state.save_vm(vm, disks, now_ms()))
                .await?,
        );
        self.cluster
            .submit(
                None,
                ArchiveChange::BackedUp {
                    snapshot: snapshot.clone(),
                    saved,
                },
            )
            .await?;
        for disk in disks {
            for old in surplus(
                self.disks.list_snapshots(disk).await?,
                &policy.name,
                policy.keep,
            ) {
                self.snapshots().remove(disk, &old).await?;
            }
        }
        Ok(())
    }

    /// Deletes automatic snapshots if the group's root is full, so that the next attempt fits. If a disk has reached its own
    /// limit, deleting those of the other disks would gain nothing.
    async fn make_room_in_group(&self, disks: &[Name], snapshot: &str) -> Result<()> {
        for disk in disks {
            if self.disks.list_snapshots(disk).await?.len() >= SNAPSHOTS_MAX {
                return Ok(());
            }
        }
        for disk in disks {
            self.snapshots()
                .prune_automatic(disk, 0, 1, snapshot)
                .await?;
        }
        Ok(())
    }

    /// Only some backups include memory, so its snapshots expire with those of the first disk.
    async fn prune_memory(&self, vm: &Vm, generation: Generation) -> Result<()> {
        let volume = vm.spec.name.of_memory();
        let Some((disk, _)) = vm.spec.disks.first().zip(self.disks.find(&volume).await?) else {
            return Ok(());
        };
        let kept = self.disks.list_snapshots(&disk.name).await?;
        for Snapshot { name, .. } in self.disks.list_snapshots(&volume).await? {
            if policy_of(&name).is_some() && kept.iter().all(|it| it.name != name) {
                self.disks.open(&volume, generation).await?;
                self.snapshots().remove(&volume, &name).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn back_up_volume(
        &self,
        name: &Name,
        policy: &BackupPolicy,
        snapshot: &str,
    ) -> Result<u64> {
        let (create, options) = (
            SnapshotAction::Create(snapshot.to_owned()),
            Options::default(),
        );
        let all = self.volume_snapshots(name, &create, &options).await?;
        let saved = Box::new(
            self.read(|state| state.save_volume(name, now_ms()))
                .await??,
        );
        match self
            .cluster
            .submit(
                None,
                ArchiveChange::BackedUp {
                    snapshot: snapshot.to_owned(),
                    saved,
                },
            )
            .await
        {
            Err(AskError::TooNew) => {}
            recorded => drop(recorded?),
        }
        for old in surplus(all, &policy.name, policy.keep) {
            self.volume_snapshots(name, &SnapshotAction::Delete(old), &options)
                .await?;
        }
        Ok(1)
    }

    /// A deleted disk gets no new backups, so each run of the policy takes the place of one.
    pub(super) async fn prune_deleted(&self, policy: &BackupPolicy) -> Result<()> {
        let items = self.cluster.known().look(|state| {
            let held = state.archive.held.iter().filter(|(_, it)| {
                policy.keep > 0
                    && matches!(it.retention, Retention::Trash { .. } | Retention::Backups)
            });
            let runs = held.filter_map(|(id, it)| {
                Some((*id, it.saved.disks.len(), *it.runs.get(&policy.name)?))
            });
            Vec::from_iter(runs)
        });
        for (id, disks, runs) in items {
            for disk in (0..disks).map(|index| archived_disk(id, index)) {
                if self.disks.find(&disk).await?.is_some() {
                    let old = surplus(
                        self.disks.list_snapshots(&disk).await?,
                        &policy.name,
                        policy.keep.saturating_sub(runs),
                    );
                    self.prune_item(id, &disk, old).await?;
                }
            }
        }
        Ok(())
    }

    /// The generation is older than any that a restored VM gets, so this cannot take a disk from one.
    pub(crate) async fn prune_item(
        &self,
        id: u64,
        disk: &Name,
        snapshots: Vec<String>,
    ) -> Result<()> {
        if snapshots.is_empty() {
            return Ok(());
        }
        self.cluster.submit(None, ArchiveChange::Claim(id)).await?;
        let held = self.read(|state| {
            state
                .archive
                .held
                .get(&id)
                .map(|it| (it.generation, it.retention))
        });
        let Some((generation, retention)) = held.await? else {
            return Ok(());
        };
        self.disks.open(disk, generation).await?;
        for snapshot in snapshots {
            self.snapshots().remove(disk, &snapshot).await?;
        }
        self.disks.release(disk).await?;
        if retention == Retention::Backups {
            self.cluster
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
}

/// The policy's snapshots beyond the newest `keep`. Both lists have the oldest first.
fn surplus(all: Vec<Snapshot>, policy: &Name, keep: u8) -> Vec<String> {
    let names = all.into_iter().map(|it| it.name);
    let mut ours = Vec::from_iter(names.filter(|it| policy_of(it) == Some(policy.as_str())));
    ours.truncate(ours.len().saturating_sub(keep.into()));
    ours
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_deletes_only_the_policys_own_snapshots_in_the_order_that_they_were_taken() {
        let names = [
            "backup.a.mine",
            "backup.b.20260101-000000",
            "backup.a.20990101-000000",
            "backup.a.20260101-000000",
            "backup.a.20260102-000000",
        ];
        let all = names.map(|it| Snapshot {
            name: it.to_owned(),
            taken_at: String::new(),
        });
        assert_eq!(surplus(all.into(), &"a".parse().unwrap(), 2), [names[2]]);
    }
}
