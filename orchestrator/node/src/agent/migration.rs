//! The source and target sides of a live migration. `state/moves.rs` defines the steps.

mod progress;
mod warm_up;

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use futures_util::future::join_all;
use hyper::Method;
use tokio::time::Instant;

use super::plan::Step;
use super::{Agent, Ended, StepError, grouping};
use crate::storage::Storage;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_runtime::metrics::METRICS;
use orchestrator_state::{Move, Moving, Refused, Vm, VmChange};
use orchestrator_vmm::{Hypervisor, HypervisorError, VmInstance};
pub use warm_up::{WarmStep, warm};

/// The VM may be paused once its unpublished bytes are at most this.
const LITTLE_BYTES: u64 = 4 << 20;
/// Drains before the pause. A VM that writes faster than the store accepts is then paused anyway.
const DRAINS_MAX: usize = 8;
/// Minimum downtime allowed for the final memory transfer, however long the disks take.
const MEMORY_TIME_MIN: Duration = Duration::from_millis(20);
/// Attempts to close a prepared disk, which counts a killed client for a few seconds. GlideFS closes it by itself later.
const CANCEL_ATTEMPTS_MAX: u32 = 10;
const CANCEL_RETRY: Duration = Duration::from_secs(1);

/// Takes ownership of the disks of a VM that was handed over to this node, before the VM resumes.
pub async fn take(
    cluster: &Cluster,
    disks: &impl Storage,
    name: &Name,
    generation: Generation,
) -> Result<(), StepError> {
    let replica = cluster.current().await?;
    let taken = replica.look(|state| {
        let vm = state.vms.get(name)?;
        let here = vm.placement?;
        let is_ours = here.node == cluster.me && here.generation == generation;
        is_ours.then(|| Box::new(Vm::clone(vm)))
    });
    let taken = taken.ok_or_else(|| AskError::Refused(Refused::Stale(name.clone())))?;
    let open =
        |disk, first| async move { Ok(grouping::open(disks, disk, first, generation).await?) };
    grouping::open_all(cluster, &taken, open).await.map(drop)
}

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Prepares the disks and the hypervisor for an incoming VM.
    pub(super) async fn receive(&self, vm: &Vm) -> Result<(), StepError> {
        let Some(moves) = vm.moving else {
            return Ok(());
        };
        let prepared = async {
            let vm = &*self.with_images(vm).await?;
            self.able(vm).await?;
            // The first opens the rest of its group.
            for disks in <[_; 2]>::from(vm.spec.disks.split_at(vm.spec.disks.len().min(1))) {
                let prepared = join_all(disks.iter().map(|it| self.prepare_disk(vm, &it.name)));
                prepared.await.into_iter().collect::<Result<(), _>>()?;
            }
            self.start_incoming(vm, moves.to.generation, None).await
        };
        let step = match prepared.await {
            Ok(()) => Moving::Ready,
            Err(error) => Moving::Failed {
                why: error.to_string(),
            },
        };
        let told = self.tell_moving(vm, moves, step).await;
        // The error of a cancelled migration would mark the VM as failed, if it has been placed here since.
        let is_current = self.cluster.known().look(|state| {
            let moving = state.vms.get(&vm.spec.name).and_then(|it| it.moving);
            moving.is_some_and(|it| it.to == moves.to)
        });
        if is_current { told } else { Ok(()) }
    }

    /// Removes the migrations that have ended from `incoming`, and returns the VMs that did not arrive.
    /// `is_active` says whether a VM still has a step or a process on this node.
    pub(super) fn aborted(
        &self,
        incoming: &mut BTreeMap<Name, Vm>,
        is_active: impl Fn(&Name) -> bool,
    ) -> Vec<Vm> {
        let me = self.cluster.me;
        self.cluster.known().look(|state| {
            let is_placed = |vm: &Vm| vm.placement.is_some_and(|it| it.node == me);
            incoming.retain(|name, _| !state.vms.get(name).is_some_and(is_placed));
            let is_expected = |name: &Name| state.vms.get(name).is_some_and(|vm| vm.is_on(me));
            incoming
                .extract_if(.., |name, _| !is_expected(name) && !is_active(name))
                .map(|(_, vm)| vm)
                .collect()
        })
    }

    /// Closes the disks that an aborted migration prepared here. They would block an upgrade of GlideFS.
    pub(super) async fn cancel_receive(&self, vm: Vm) -> Ended {
        for disk in &vm.spec.disks {
            for attempt in 1..=CANCEL_ATTEMPTS_MAX {
                match self.disks.cancel_prepare(&disk.name).await {
                    Ok(()) => break,
                    Err(error) if attempt == CANCEL_ATTEMPTS_MAX => {
                        tracing::warn!(machine = %vm.spec.name, %error, "cannot close the disk of an aborted migration");
                    }
                    Err(_) => tokio::time::sleep(CANCEL_RETRY).await,
                }
            }
        }
        Ended::Step(vm.spec.name, Step::End, Ok(()))
    }

    pub(super) async fn tell_ready(&self, vm: &Vm) -> Result<(), StepError> {
        match vm.moving {
            Some(moves) => self.tell_moving(vm, moves, Moving::Ready).await,
            None => Ok(()),
        }
    }

    /// Migrates a local VM away. After a failure before the handover, the VM keeps running here.
    pub(super) async fn send(&self, vm: &Vm, machine: &VmInstance) -> Result<(), StepError> {
        let Some(moves) = vm.moving else {
            return Ok(());
        };
        let sent = self.try_to_send(vm, machine, moves).await;
        let Err(error) = sent else {
            return Ok(());
        };
        tracing::warn!(machine = %machine.name, %error, "migration failed");
        let why = error.to_string();
        // This is refused after the handover; the next agent pass then kills the local instance. The VM must not resume
        // here in that case, or if the outcome is unknown.
        METRICS.migration_failures.inc();
        // A refusal means that the migration was cancelled or handed over. The placement says which.
        if let Err(error @ StepError::Cluster(_)) =
            self.tell_moving(vm, moves, Moving::Failed { why }).await
        {
            return Err(error);
        }
        let is_ours = self.cluster.current().await?.look(|state| {
            let placement = state.vms.get(&machine.name)?.placement?;
            Some(placement.generation == machine.generation)
        });
        if is_ours == Some(true) {
            self.hypervisor.give_up_sending(machine).await?;
        }
        Ok(())
    }

    async fn try_to_send(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        moves: Move,
    ) -> Result<(), StepError> {
        // Left open, it would give this node a stale view once the target changes it. The mapped snapshot stays readable.
        if vm.guest.has_memory_volume {
            let volume = vm.spec.name.of_memory();

            if let Err(error) = self.disks.release(&volume).await {
                tracing::debug!(%error, "cannot release the memory volume");
            }
        }
        Box::pin(self.warm_target(vm, machine, moves)).await?;
        let mut storage;
        let mut drains = 0;
        loop {
            let began = Instant::now();
            let came = self.drain(vm).await?;
            storage = began.elapsed();
            drains += 1;
            if came <= LITTLE_BYTES || drains == DRAINS_MAX {
                break;
            }
        }
        let name = &machine.name;
        tracing::debug!(machine = %name, "initial drain finished; transferring memory");
        let there = self.cluster.client(moves.to.node)?;
        let path = format!("/cluster/incoming/{name}/{}", moves.to.generation);
        let line = there.open(&path).await.map_err(AskError::from)?;
        // The last drain's duration estimates the disks' share of the downtime.
        let downtime = Duration::from_millis(u64::from(moves.downtime_max_ms));
        let memory = downtime.saturating_sub(storage).max(MEMORY_TIME_MIN);
        self.send_memory(machine, moves, line, memory).await?;
        tracing::debug!(machine = %name, "paused");
        // Downtime is measured from here.
        let paused = Instant::now();
        self.drain(vm).await?;
        self.tell_moving(vm, moves, Moving::HandOver).await?;
        let path = format!("/cluster/take/{name}/{}", moves.to.generation);
        let taken = there.ask::<()>(Method::POST, &path, None);
        taken.await.map_err(AskError::from)?;
        let storage_ms = paused.elapsed().as_millis();
        self.hypervisor.finish_sending(machine).await?;
        let paused_ms = u64::try_from(paused.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(machine = %name, paused_ms, storage_ms, "migrated");
        METRICS
            .migration_downtime_seconds
            .observe(paused.elapsed().as_secs_f64());
        let arrived = Moving::Arrived { paused_ms };
        if let Err(error) = self.tell_moving(vm, moves, arrived).await {
            tracing::debug!(%error, "cannot report the migration downtime");
        }
        Ok(self.hypervisor.end(machine).await?)
    }

    /// Drains the VM's disks and returns the bytes written meanwhile.
    pub(super) async fn drain(&self, vm: &Vm) -> Result<u64, StepError> {
        let mut left = 0_u64;
        for drained in join_all(vm.spec.disks.iter().map(|it| self.disks.drain(&it.name))).await {
            left = left.saturating_add(drained?);
        }
        Ok(left)
    }

    async fn tell_moving(&self, vm: &Vm, moves: Move, step: Moving) -> Result<(), StepError> {
        let command = VmChange::Moving {
            vm: vm.spec.name.clone(),
            generation: moves.to.generation,
            step,
        };
        let told = self.cluster.commit(None, command).await;
        told.map_err(|error| match error {
            AskError::Refused(_) => StepError::Vmm(HypervisorError(
                "another request superseded the migration".to_owned(),
            )),
            error @ (AskError::Unavailable(_) | AskError::Senseless(_) | AskError::TooNew) => {
                error.into()
            }
        })?;
        Ok(())
    }
}
