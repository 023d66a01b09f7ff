//! Snapshots all of a VM's disks at one instant, with or without its memory.
//!
//! ```text
//! disks:       freeze ─► pause ─► snapshot disks ─► resume ─► thaw
//! with memory: sync ─► pause ─► write memory ─► snapshot disks ─► resume ─► snapshot the memory volume
//! ```
//!
//! After a failure, the guest may stay paused. The VM's next step resumes it, if the VM is still this node's.

use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::platform::Vmm;
use futures_util::future::{join_all, try_join_all};
use orchestrator_state::{Checkpoint, CheckpointChange, Done, OperationKind, Phase, Vm, Wanted};
use orchestrator_vmm::{Hypervisor, STALL_MAX, Status, VmInstance};
use tokio::time::{Instant, sleep, timeout};

use super::changing;
use crate::agent::memory_volume::{self, MemoryVolume};
use crate::agent::{Agent, StepError};
use crate::operations::Recorder;
use crate::snapshots::disks_of;
use crate::storage::Storage;

/// The longest that the snapshots of its disks keep a VM paused.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// A slower copy of the memory is cancelled, so that the guest continues.
const COPY_MB_PER_S_MIN: u64 = 20;
/// Attempts to snapshot the disks of an idle VM while others keep changing it.
const IDLE_ATTEMPTS_MAX: u32 = 5;
const RESET_WAIT_MAX: Duration = Duration::from_secs(5);
const SILENT_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Returns once the snapshot is in the store and in the catalog.
    pub(super) async fn take_snapshot(
        &self,
        recorder: &mut Recorder,
        vm: &Vm,
        name: &str,
        with_memory: bool,
    ) -> Result<Done, StepError> {
        let (key, disks) = (&vm.spec.name, disks_of(vm));
        self.check_local(vm)?;
        self.snapshots().check_unused(vm, name).await?;
        let volumes = disks
            .iter()
            .cloned()
            .chain(with_memory.then(|| key.of_memory()))
            .map(Into::into)
            .collect();
        recorder
            .begin(OperationKind::Snapshot {
                vm: key.clone(),
                name: name.to_owned(),
                volumes,
            })
            .await?;
        // From now on the name is reserved. A snapshot that has taken it meanwhile is not this operation's to delete.
        if let Err(error) = self.snapshots().check_unused(vm, name).await {
            recorder.finish(None, Vec::new()).await?;
            return Err(error);
        }
        let bytes = match with_memory {
            false => self
                .snapshot_together(vm, &disks, name)
                .await
                .map(|()| None)?,
            true if vm.placement.is_some() => Some(self.checkpoint_running(vm, name).await?),
            true => Some(
                self.while_locked(vm, self.checkpoint_suspended(vm, name))
                    .await?,
            ),
        };
        let mut results = Vec::new();
        if let Some(bytes) = bytes {
            let checkpoint = Box::new(Checkpoint::of(
                vm,
                bytes,
                self.snapshots().times(&disks, name).await?,
            ));
            let generation = vm.placement.map(|it| it.generation);
            results.push(
                CheckpointChange::Add {
                    name: name.to_owned(),
                    generation,
                    checkpoint,
                }
                .into(),
            );
        }
        results.extend(self.snapshots().record(vm, name));
        Ok(recorder.finish(None, results).await?)
    }

    pub(super) async fn snapshot_disks(
        &self,
        vm: &Vm,
        disks: &[Name],
        name: &str,
    ) -> Result<(), StepError> {
        self.check_local(vm)?;
        let outcome = self.snapshot_together(vm, disks, name).await;
        for disk in disks.iter().filter(|_| outcome.is_err() && disks.len() > 1) {
            self.disks.remove_snapshot(disk, name).await.ok();
        }
        outcome
    }

    /// After a crash, a repeated request adopts the fork.
    pub(super) async fn fork_disk(
        &self,
        vm: &Vm,
        fork: &blixard_api::model::DiskSpec,
    ) -> Result<(), StepError> {
        self.check_local(vm)?;
        let frozen = self.guests.freeze(&self.cluster, &self.disks, vm).await;
        let forked = self.disks.make(fork).await;
        self.guests.thaw(&self.cluster, vm, frozen).await;
        Ok(forked?)
    }

    /// The record goes first, so after a failure the recovery must delete the disks' snapshots.
    pub(super) async fn delete_recorded_snapshot(
        &self,
        recorder: &mut Recorder,
        vm: &Vm,
        name: &str,
        disks: &[Name],
    ) -> Result<Done, StepError> {
        let key = &vm.spec.name;
        self.check_local(vm)?;
        if !disks
            .iter()
            .all(|disk| vm.existing_disks().any(|it| it == disk))
        {
            return Err(changing(key));
        }
        let delete = async {
            recorder
                .begin(OperationKind::Snapshot {
                    vm: key.clone(),
                    name: name.to_owned(),
                    volumes: disks.iter().cloned().map(Into::into).collect(),
                })
                .await?;
            for disk in disks {
                self.snapshots().remove_if_present(disk, name).await?;
            }
            Ok(recorder.finish(None, Vec::new()).await?)
        };
        // A VM that waits for a node cannot be locked.
        match vm.placement.is_some() || vm.needs_a_node() {
            true => delete.await,
            false => self.while_locked(vm, delete).await,
        }
    }

    /// Deletes the memory of a snapshot.
    pub(super) async fn delete_checkpoint(&self, vm: &Vm, name: &str) -> Result<(), StepError> {
        let volume = vm.spec.name.of_memory();
        let delete = async {
            let remove = CheckpointChange::Remove {
                vm: vm.spec.name.clone(),
                name: name.to_owned(),
            };
            self.cluster.submit(None, remove).await?;
            match self.disks.remove_snapshot(&volume, name).await {
                Err(error) if !error.is_absent() => Err(error.into()),
                _ => Ok(()),
            }
        };
        self.check_local(vm)?;
        match vm.placement {
            _ if self.disks.find(&volume).await?.is_none() => delete.await,
            None => self.while_locked(vm, delete).await,
            Some(placement) => {
                // A failover leaves the volume with the old node.
                self.open_disk(vm, &volume, placement.generation).await?;
                delete.await
            }
        }
    }

    /// A freeze is not enough for several disks, because it needs the guest agent and does not stop writes to a raw device.
    pub(super) async fn snapshot_together(
        &self,
        vm: &Vm,
        disks: &[Name],
        name: &str,
    ) -> Result<(), StepError> {
        let frozen = self.guests.freeze(&self.cluster, &self.disks, vm).await;
        let outcome = match disks {
            [disk] => self
                .disks
                .take_snapshot_with_reason(disk, name)
                .await
                .map_err(Into::into),
            _ if vm.placement.is_some() => self.snapshot_paused(vm, disks, name).await,
            _ => self.snapshot_idle(vm, disks, name).await,
        };
        self.guests.thaw(&self.cluster, vm, frozen).await;
        outcome
    }

    /// Returns the size of a suspended VM's memory, if that still fits its disks.
    pub(super) async fn check_saved_memory(&self, vm: &Vm) -> Result<u64, StepError> {
        let key = &vm.spec.name;
        let saved = vm.memory.as_ref().ok_or_else(|| changing(key))?;
        match MemoryVolume::of(&self.disks, &vm.spec)
            .with_cuts(saved.bytes)
            .await?
            == *saved
        {
            true => Ok(saved.bytes),
            false => Err(StepError::Conflict(format!(
                "the disks of VM `{key}` changed while it was suspended; start it first"
            ))),
        }
    }

    /// Only an unchanged revision proves that the VM has not run meanwhile. So even a new label means another attempt.
    async fn snapshot_idle(&self, vm: &Vm, disks: &[Name], name: &str) -> Result<(), StepError> {
        let (key, mut revision) = (&vm.spec.name, vm.changed);
        for attempt in 1.. {
            self.snapshot_each(disks, name).await?;
            let now = self.find_vm(key).await?;
            if now.changed == revision {
                return Ok(());
            }
            if attempt == IDLE_ATTEMPTS_MAX || !is_still_idle(vm, &now) {
                break;
            }
            revision = now.changed;
            for disk in disks {
                self.snapshots().remove_if_present(disk, name).await?;
            }
        }
        Err(changing(key))
    }

    async fn snapshot_paused(&self, vm: &Vm, disks: &[Name], name: &str) -> Result<(), StepError> {
        let key = &vm.spec.name;
        // This shortens the pause, and avoids it if the store is down.
        self.drain(vm).await?;
        let Some(instance) = self.instance(key).await? else {
            return self.snapshot_idle(vm, disks, name).await;
        };
        if !matches!(instance.status, Status::Runs | Status::Paused)
            || vm.wanted != Wanted::Running
            || vm.moving.is_some()
        {
            return Err(changing(key));
        }
        self.hypervisor.pause(&instance).await?;
        let taken = self.snapshot_while_paused(&instance, disks, name).await;
        let now = self.find_vm(key).await?;
        if (now.placement, now.moving) != (vm.placement, None) || self.is_lost() {
            return Err(changing(key));
        }
        // The thaw needs a running guest.
        if instance.status == Status::Runs && self.still_ours().is_ok() {
            self.hypervisor.resume(&instance).await.ok();
        }
        taken
    }

    /// Returns the size of the memory.
    async fn checkpoint_running(&self, vm: &Vm, name: &str) -> Result<u64, StepError> {
        let (key, volume) = (&vm.spec.name, MemoryVolume::of(&self.disks, &vm.spec));
        let instance = VmInstance {
            name: key.clone(),
            generation: self.check_undisturbed(vm).await?,
            status: Status::Paused,
        };
        let paging = memory_volume::paging(&self.cluster, &self.hypervisor, &instance)?;
        volume
            .prepare(&self.cluster, &paging, instance.generation)
            .await?;
        // An interrupted deletion may have left a snapshot with this name.
        self.disks.remove_snapshot(&volume.name, name).await.ok();
        // The disks may be forked without this memory.
        self.guests.sync(&self.cluster, vm).await;
        let hot = self.guests.hot_memory(vm, &paging).await;
        // This shortens the pause.
        try_join_all(vm.spec.disks.iter().map(|it| self.disks.drain(&it.name))).await?;

        self.check_undisturbed(vm).await?;
        self.hypervisor.pause(&instance).await?;
        let write_max = STALL_MAX + Duration::from_secs(vm.spec.memory_mb / COPY_MB_PER_S_MIN);
        let (bytes, _) = tokio::select! {
            written = Box::pin(volume.write(&self.hypervisor, &instance, &paging, &hot)) => written?,
            () = self.wanted_otherwise(vm) => return Err(changing(key)),
            () = sleep(write_max) => return Err(StepError::Unavailable("the memory was not saved in time; check the store".to_owned())),
        };
        self.snapshot_while_paused(&instance, &disks_of(vm), name)
            .await?;
        self.check_undisturbed(vm).await?;
        self.hypervisor.resume(&instance).await.ok();
        self.refresh_guest(vm, &instance).await;

        self.disks
            .take_snapshot_with_reason(&volume.name, name)
            .await?;
        Ok(bytes)
    }

    async fn checkpoint_suspended(&self, vm: &Vm, name: &str) -> Result<u64, StepError> {
        let (key, volume) = (&vm.spec.name, vm.spec.name.of_memory());
        let now = self.find_vm(key).await?;
        if now.phase != Phase::Suspended || now.memory != vm.memory {
            return Err(changing(key));
        }
        let bytes = self.check_saved_memory(vm).await?;
        self.disks.remove_snapshot(&volume, name).await.ok();
        self.snapshot_each(&[disks_of(vm), vec![volume]].concat(), name)
            .await?;
        Ok(bytes)
    }

    /// Fails unless the instance was paused throughout.
    async fn snapshot_while_paused(
        &self,
        instance: &VmInstance,
        disks: &[Name],
        name: &str,
    ) -> Result<(), StepError> {
        let late = || {
            StepError::Unavailable("the store did not take the snapshots within 15 s".to_owned())
        };
        timeout(PAUSE_MAX, self.snapshot_each(disks, name))
            .await
            .unwrap_or_else(|_late| Err(late()))?;
        match self.instance(&instance.name).await? {
            Some(it) if (it.generation, it.status) == (instance.generation, Status::Paused) => {
                Ok(())
            }
            _ => Err(changing(&instance.name)),
        }
    }

    async fn snapshot_each(&self, disks: &[Name], name: &str) -> Result<(), StepError> {
        let taken = join_all(
            disks
                .iter()
                .map(|it| self.disks.take_snapshot_with_reason(it, name)),
        )
        .await;
        Ok(taken.into_iter().collect::<Result<(), _>>()?)
    }

    /// Corrects the guest's clock after the pause. A Firecracker snapshot also resets vsock, which the host notices only at a write.
    async fn refresh_guest(&self, vm: &Vm, instance: &VmInstance) {
        if let Some(link) = self
            .guests
            .link(&instance.name, instance.generation, Duration::ZERO)
            .await
        {
            let ended = link.disconnected();
            link.refresh();
            if vm.guest.settings.vmm() == Vmm::Firecracker {
                timeout(RESET_WAIT_MAX, ended).await.ok();
            }
        }
    }

    /// Waits for a hypervisor that is only slow.
    async fn instance(&self, key: &Name) -> Result<Option<VmInstance>, StepError> {
        let started = Instant::now();
        loop {
            match self
                .hypervisor
                .list()
                .await?
                .into_iter()
                .find(|it| it.name == *key)
            {
                Some(it) if it.status == Status::Silent && started.elapsed() < STALL_MAX => {
                    sleep(SILENT_POLL_INTERVAL).await;
                }
                found => return Ok(found),
            }
        }
    }

    /// The VM may have moved while the task was queued.
    pub(super) fn check_local(&self, vm: &Vm) -> Result<(), StepError> {
        match vm.placement.is_some_and(|it| it.node != self.cluster.me) {
            true => Err(changing(&vm.spec.name)),
            false => Ok(()),
        }
    }
}

/// Whether a snapshot that was planned for `before` still fits the VM. The VM may have gained disks.
fn is_still_idle(before: &Vm, now: &Vm) -> bool {
    let life = |it: &Vm| {
        let (created_ms, started) = (it.guest.created_ms, it.guest.started);
        (created_ms, started, it.wanted, it.phase, it.placement)
    };
    life(now) == life(before)
        && now.memory == before.memory
        && before
            .spec
            .disks
            .iter()
            .all(|it| now.spec.disks.contains(it))
}
