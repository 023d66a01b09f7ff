//! Backs up one VM, as a recorded operation whose result is the entry in the catalog (protocol rule 43).
//!
//! The task can be repeated. It deletes a snapshot of its own run only while it has that name reserved and no backup
//! lists it.

use blixard_api::error::Reason;
use blixard_api::model::Name;
use blixard_api::operations::BackupPolicy;
use blixard_api::recovery::policy_of;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{ArchiveChange, OperationKind, State, Vm};
use orchestrator_vmm::Hypervisor;

use super::changing;
use crate::agent::{Agent, StepError};
use crate::operations::Recorder;
use crate::snapshots::{SNAPSHOTS_MAX, backup_names, disks_of};
use crate::storage::Storage;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    pub(super) async fn back_up(
        &self,
        recorder: &mut Recorder,
        vm: &Vm,
        policy: &BackupPolicy,
        snapshot: &str,
    ) -> Result<(), StepError> {
        self.check_local(vm)?;
        if let Some(why) = vm.unfinished_rollback() {
            return Err(StepError::Conflict(why));
        }
        // A volume that was attached to a stopped VM is not among its made disks until the next start.
        let mut stored = self
            .cluster
            .known()
            .look(|state| vm.with_disks(|it| state.is_stored(it)));
        stored.made.extend(disks_of(&stored));
        if stored.spec.disks.is_empty() {
            return Ok(());
        }
        let work = async {
            let name = self
                .cluster
                .current()
                .await?
                .look(|state| free_name(state, &stored, policy, snapshot));
            if let Some(name) = name {
                self.take_backup(recorder, vm, &stored, &name, |state| {
                    free_name(state, &stored, policy, snapshot).as_ref() == Some(&name)
                })
                .await?;
            }
            self.prune_backups(&stored, policy).await
        };
        if vm.placement.is_some() {
            work.await
        } else {
            self.while_locked(&stored, work).await
        }
    }

    /// `stored` is the VM with only the disks that exist.
    async fn take_backup(
        &self,
        recorder: &mut Recorder,
        vm: &Vm,
        stored: &Vm,
        name: &str,
        is_due: impl Fn(&State) -> bool,
    ) -> Result<(), StepError> {
        let (key, mut disks) = (&vm.spec.name, disks_of(stored));
        if vm.placement.is_none() && vm.memory.is_some() {
            match self.check_saved_memory(stored).await {
                Ok(_) => disks.push(key.of_memory()),
                Err(StepError::Conflict(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let mut saved = Box::new(
            self.cluster
                .known()
                .look(|state| state.save_vm(vm, &disks, 0)),
        );
        let operation = OperationKind::Snapshot {
            vm: key.clone(),
            name: name.to_owned(),
            volumes: disks.iter().cloned().map(Into::into).collect(),
        };
        recorder.begin(operation).await?;
        // An attempt on another node may have finished just before the reservation.
        if !self.cluster.current().await?.look(is_due) {
            recorder.finish(None, Vec::new()).await?;
            return Err(changing(key));
        }
        for disk in &disks {
            if self
                .disks
                .list_snapshots(disk)
                .await?
                .iter()
                .any(|it| it.name == name)
            {
                self.snapshots().remove(disk, name).await?;
            }
            self.snapshots()
                .prune_automatic(disk, SNAPSHOTS_MAX, 1, name)
                .await?;
        }
        if let Err(error) = self.snapshot_together(stored, &disks, name).await {
            if matches!(&error, StepError::Storage(it) if it.reason == Reason::SnapshotLimit) {
                self.make_room_in_group(&disks, name).await?;
            }
            return Err(error);
        }
        saved.set_time(now_ms());
        let listed = ArchiveChange::BackedUp {
            snapshot: name.to_owned(),
            saved,
        };
        recorder.finish(None, vec![listed.into()]).await?;
        Ok(())
    }

    /// Deletes automatic snapshots if the group's root is full, so that the next attempt fits. If a disk has reached its own
    /// limit, deleting those of the other disks would gain nothing.
    async fn make_room_in_group(&self, disks: &[Name], snapshot: &str) -> Result<(), StepError> {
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

    /// The first disk goes first, which unpins the others.
    async fn prune_backups(&self, vm: &Vm, policy: &BackupPolicy) -> Result<(), StepError> {
        for disk in disks_of(vm) {
            let all = self.disks.list_snapshots(&disk).await?;
            for old in self
                .snapshots()
                .expired(&disk, all, &policy.name, policy.keep)
                .await?
            {
                self.snapshots().remove(&disk, &old).await?;
            }
        }
        let has_memory = match vm.placement {
            Some(_) => vm.guest.has_memory_volume,
            None => {
                vm.memory.is_some()
                    || self
                        .cluster
                        .known()
                        .look(|state| state.checkpoints.contains_key(&vm.spec.name))
            }
        };
        if has_memory {
            self.prune_memory(vm).await?;
        }
        Ok(())
    }

    /// Only some backups include memory, so its snapshots expire with those of the first disk.
    async fn prune_memory(&self, vm: &Vm) -> Result<(), StepError> {
        let volume = vm.spec.name.of_memory();
        if self.disks.find(&volume).await?.is_none() {
            return Ok(());
        }
        let kept = self.disks.list_snapshots(&vm.spec.disks[0].name).await?;
        for old in self.disks.list_snapshots(&volume).await? {
            if policy_of(&old.name).is_some() && kept.iter().all(|it| it.name != old.name) {
                // A failover leaves the volume with the old node.
                if let Some(placement) = vm.placement {
                    self.disks.open(&volume, placement.generation).await?;
                }
                self.snapshots().remove(&volume, &old.name).await?;
            }
        }
        Ok(())
    }
}

/// `None` if the run has backed the VM up. A disk that the VM got during the run may have the run's name already.
fn free_name(state: &State, vm: &Vm, policy: &BackupPolicy, snapshot: &str) -> Option<String> {
    if state
        .backed_up_disks(&vm.spec.name, &policy.name, snapshot)
        .is_some()
    {
        return None;
    }
    let mut names =
        std::iter::once(snapshot.to_owned()).chain(backup_names(&policy.name, now_ms()));
    names.find(|name| {
        vm.spec
            .disks
            .iter()
            .all(|it| !state.is_listed(&it.name, name))
    })
}
