//! Undoes or completes the operations that failed, or that a crash interrupted (protocol rule 50).
//!
//! Every step can be repeated, so a recovery may itself be interrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::{Generation, Name};
use blixard_api::volume::ExportName;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{
    CheckpointChange, ForkedVolume, OperationChange, OperationKind, State, Vm,
};
use orchestrator_vmm::Hypervisor;
use tokio::time::Instant;

use super::TASKS_MAX;
use crate::agent::memory_volume::MemoryVolume;
use crate::agent::plan::TRY_AGAIN;
use crate::agent::{Agent, Ended, StepError, Work, hotplug, images};
use crate::storage::Storage;

/// A recovery is abandoned after this many failures that waiting does not cure. It would block its VM's operations.
const REFUSALS_MAX: u32 = 6;
const ADMIT_INTERVAL: Duration = Duration::from_secs(1);

/// For each operation, the number of its recovery's permanent failures, and when it last failed.
pub(in crate::agent) type Failures = BTreeMap<String, (u32, Instant)>;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Starts the recovery of each operation that nothing is working on, and that is this node's to recover.
    pub(in crate::agent) fn start_recoveries<'a>(
        &'a self,
        work: &mut Work<'a>,
        is_due: impl Fn(&OperationKind) -> bool,
    ) {
        let me = self.cluster.me;
        let (running, mut due) = {
            let inbox = self.operations.0.borrow();
            (inbox.running.clone(), inbox.failed.clone())
        };
        self.cluster.known().look(|state| {
            let abandoned = state
                .operations
                .iter()
                .filter(|(id, it)| match it.is_aborted {
                    true => state.recovering_node(it) == Some(me),
                    false => it.node == me && !running.contains(*id),
                });
            due.extend(abandoned.map(|(id, it)| (id.clone(), it.kind.clone())));
        });
        work.failures.retain(|id, _| due.contains_key(id));
        for (id, kind) in due {
            let failure = work.failures.get(&id).copied();
            let subject = kind.subject().clone();
            if is_due(&kind)
                && work.tasks < TASKS_MAX
                && !work.busy.contains(&subject)
                && failure.is_none_or(|it| it.1.elapsed() >= TRY_AGAIN)
            {
                work.tasks += 1;
                work.start(subject.clone(), async move {
                    let outcome = self.recover(&id, &kind, failure.map_or(0, |it| it.0)).await;
                    if let Err(error) = &outcome {
                        tracing::warn!(%subject, %error, "cannot clean up after an interrupted {}; retrying", kind.verb());
                    }
                    Ended::Recovery(subject, id, outcome)
                });
            }
        }
    }

    async fn recover(
        &self,
        id: &str,
        kind: &OperationKind,
        refusals: u32,
    ) -> Result<(), StepError> {
        let me = self.cluster.me;
        let find = |state: &State| {
            state
                .operations
                .get(id)
                .map(|it| (it.is_aborted, state.recovering_node(it)))
        };
        if let Some((false, _)) = self.cluster.current().await?.look(find) {
            self.cluster
                .submit(
                    None,
                    OperationChange::Abort {
                        id: id.to_owned(),
                        node: me,
                    },
                )
                .await?;
        }
        let has_failed_here = self.operations.0.borrow().failed.contains_key(id);
        let (recorded, schema) = self
            .cluster
            .known()
            .look(|state| (find(state), state.schema));
        let outcome = match recorded {
            Some((true, Some(node))) if node == me => {
                self.undo_or_complete(id, kind, refusals).await
            }
            // Another node may have recovered it before this one made its last volume. Its snapshots were fenced.
            None if has_failed_here
                && (schema < 12
                    || matches!(
                        kind,
                        OperationKind::Fork { .. }
                            | OperationKind::Spare { .. }
                            | OperationKind::Import { .. }
                            | OperationKind::Download { .. }
                    )) =>
            {
                self.undo(id, kind).await
            }
            _ => Ok(()),
        };
        let outcome = match outcome {
            Err(error) if !error.is_transient() && refusals >= REFUSALS_MAX => {
                let what = format!(
                    "cannot clean up after an interrupted {}, so its snapshots or volumes may remain: {error}",
                    kind.verb()
                );
                self.cluster.warn(kind.subject(), what).await;
                match recorded {
                    Some(_) => self.forget(id).await,
                    None => Ok(()),
                }
            }
            outcome => outcome,
        };
        if outcome.is_ok() || recorded.is_some() {
            self.operations
                .0
                .send_if_modified(|it| it.failed.remove(id).is_some());
        }
        outcome
    }

    async fn undo_or_complete(
        &self,
        id: &str,
        kind: &OperationKind,
        refusals: u32,
    ) -> Result<(), StepError> {
        let vm = self
            .cluster
            .known()
            .look(|state| state.vms.get(kind.subject()).cloned().map(Box::new));
        if let (
            OperationKind::Rollback {
                snapshot, before, ..
            },
            Some(vm),
        ) = (kind, vm)
        {
            if vm.guest.rollback.is_none() {
                self.delete_snapshot(&vm, &before.0, &before.1).await?;
            } else if refusals < REFUSALS_MAX && vm.wanted != orchestrator_state::Wanted::Deleted {
                // With the same ID, it adopts the forks of the first attempt.
                let mut recorder = self.operations.recorder_for(&self.cluster, id.to_owned());
                return self
                    .roll_back(&mut recorder, &vm, snapshot, None)
                    .await
                    .map(drop);
            }
        }
        self.undo(id, kind).await?;
        self.forget(id).await
    }

    async fn undo(&self, id: &str, kind: &OperationKind) -> Result<(), StepError> {
        let vm = self
            .cluster
            .known()
            .look(|state| state.vms.get(kind.subject()).cloned().map(Box::new));
        match (kind, vm) {
            (OperationKind::Fork { .. } | OperationKind::Rollback { .. }, _) => {
                let purged = futures_util::future::join_all(
                    kind.forks().iter().map(|it| self.purge_fork(id, it)),
                );
                purged.await.into_iter().collect()
            }
            (OperationKind::Spare { name, volumes }, _) => {
                self.remove_spare(id, name, volumes).await
            }
            (OperationKind::Import { id }, _) => {
                images::purge(&self.cluster, &self.disks, id).await
            }
            (OperationKind::Download { volumes, .. }, _) => {
                for volume in volumes {
                    match self.disks.discard_fork(volume).await {
                        Err(error) if error.is_absent() => {}
                        purged => purged?,
                    }
                }
                Ok(())
            }
            (
                OperationKind::Snapshot { name, volumes, .. }
                | OperationKind::TemporarySnapshot { name, volumes, .. },
                Some(vm),
            ) => self.delete_snapshot(&vm, name, volumes).await,
            (OperationKind::ChangeDisk { vm: key }, Some(vm)) => {
                match vm.runs_at().filter(|it| it.0 == self.cluster.me) {
                    Some((_, generation)) if self.has_instance(key).await => {
                        self.unless_needed(&vm, self.hotplug(key, generation).restore(None))
                            .await
                    }
                    // Its next start follows the definition.
                    _ => Ok(()),
                }
            }
            // The VM's deletion has removed the snapshots.
            (_, None) => Ok(()),
        }
    }

    /// Repeats the fork with the operation's ID. That succeeds only if the volume is the operation's own, and it also
    /// settles a request that is still in flight.
    pub(in crate::agent) async fn purge_fork(
        &self,
        id: &str,
        volume: &ForkedVolume,
    ) -> Result<(), StepError> {
        let name: &Name = &volume.name;
        let owner = name
            .as_str()
            .strip_suffix(".memory")
            .and_then(|it| it.parse::<Name>().ok());
        if self.cluster.known().look(|state| {
            state.volume(name).is_ok() || owner.is_some_and(|it| state.vms.contains_key(&it))
        }) {
            return Ok(());
        }
        match self
            .disks
            .fork_in(&volume.disk(), &volume.backing, id)
            .await
        {
            Err(ClientError::Refused { status, .. }) if status.is_client_error() => Ok(()),
            Err(error) => Err(error.into()),
            Ok(()) if volume.backing.class.is_glidefs() => {
                Ok(self.disks.discard_fork(name).await?)
            }
            Ok(()) => Ok(self
                .disks
                .delete_in(name, &volume.backing, Generation(0))
                .await?),
        }
    }

    /// Deletes a snapshot from the catalog, and from those of the volumes that have it and still belong to the VM.
    async fn delete_snapshot(
        &self,
        vm: &Vm,
        name: &str,
        volumes: &[ExportName],
    ) -> Result<(), StepError> {
        let (key, memory) = (&vm.spec.name, vm.spec.name.of_memory());
        let delete = async {
            if self
                .cluster
                .known()
                .look(|state| state.checkpoint(key, name).is_some())
            {
                self.cluster
                    .submit(
                        None,
                        CheckpointChange::Remove {
                            vm: key.clone(),
                            name: name.to_owned(),
                        },
                    )
                    .await?;
            }
            let ours = volumes
                .iter()
                .filter(|it| ***it == memory || vm.existing_disks().any(|disk| *disk == ***it));
            for volume in ours {
                // An interrupted checkpoint may have left the memory volume with another node.
                if **volume == memory
                    && let Some(placement) = vm.placement
                    && self.disks.find(volume).await?.is_some()
                {
                    MemoryVolume::of(&self.disks, &vm.spec)
                        .open(&self.cluster, placement.generation)
                        .await?;
                }
                self.snapshots().remove_if_present(volume, name).await?;
            }
            Ok(())
        };
        match vm.placement {
            Some(_) => self.unless_needed(vm, delete).await?,
            None => self.while_locked(vm, delete).await?,
        }
        // The VM's first checkpoint has created the memory volume.
        let is_unused = |state: &State| {
            state
                .vms
                .get(key)
                .is_some_and(|it| it.memory.is_none() && !it.guest.has_memory_volume)
                && !state.checkpoints.contains_key(key)
        };
        if volumes.iter().any(|it| **it == memory) && self.cluster.known().look(is_unused) {
            let generation = vm.placement.map_or_else(
                || self.cluster.known().look(State::newest_generation),
                |it| it.generation,
            );
            self.discard_memory(vm, generation).await?;
        }
        Ok(())
    }

    /// For a VM that is being deleted. Its disks outlive it as volumes or in the trash, where no recovery reaches them.
    pub(in crate::agent) async fn delete_provisional_snapshots(
        &self,
        vm: &Vm,
    ) -> Result<(), StepError> {
        let mut due = Vec::new();
        self.cluster.known().look(|state| {
            for (name, volumes) in state.provisional_snapshots(&vm.spec.name) {
                let disks = vm
                    .existing_disks()
                    .filter(|disk| volumes.iter().any(|it| **it == **disk));
                due.extend(disks.map(|disk| (disk, name.to_owned())));
            }
        });
        for (disk, name) in due {
            match self.snapshots().remove_if_present(disk, &name).await {
                Err(error) if !error.is_transient() => {
                    let what =
                        format!("disk `{disk}` keeps the unfinished snapshot `{name}`: {error}");
                    self.cluster.warn(&vm.spec.name, what).await;
                }
                removed => removed?,
            }
        }
        Ok(())
    }

    async fn forget(&self, id: &str) -> Result<(), StepError> {
        self.cluster
            .submit(None, OperationChange::Forget { id: id.to_owned() })
            .await?;
        Ok(())
    }

    /// Keeps the disks reachable that were attached to running VMs. Never returns.
    pub async fn keep_disks_attached(&self) {
        let me = self.cluster.me;
        // Without records, any VM may have been in the middle of a change when the daemon stopped.
        let unsure = self.cluster.known().look(|state| {
            Vec::from_iter(
                state
                    .on(me)
                    .filter(|it| state.schema < 12 && it.guest.slots.is_some())
                    .map(|it| it.spec.name.clone()),
            )
        });
        let unsure = unsure
            .into_iter()
            .map(|vm| (vm.to_string(), OperationKind::ChangeDisk { vm }));
        self.operations
            .0
            .send_modify(|inbox| inbox.failed.extend(unsure));
        let mut trigger = Trigger::new(&self.cluster, "attached disks", ADMIT_INTERVAL);
        loop {
            let vms = self.cluster.known().look(|state| {
                Vec::from_iter(
                    state
                        .on(me)
                        .filter(|it| !it.guest.attached.is_empty())
                        .cloned(),
                )
            });
            trigger.idle_if(vms.is_empty());
            for vm in vms {
                // GlideFS may be restarting.
                hotplug::admit(&self.disks, &vm).await.ok();
            }
            trigger.next().await;
        }
    }
}
