//! Runs the tasks that the service has queued, and the recovery of aborted operations.
//!
//! Each takes the place of its VM's next step. So nothing else pauses, resumes or stops that VM meanwhile.

mod backup;
pub(super) mod fork;
mod recovery;
mod rollback;
mod snapshot;

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use orchestrator_state::{Done, OperationKind, Refused, State, Vm, VolumeOutcome, Wanted};
use orchestrator_vmm::{Hypervisor, Status, VmInstance};

use tokio::time::{Instant, sleep, timeout};

use super::hotplug::Hotplug;
use super::{Agent, Ended, StepError, Work};
use crate::operations::{Outcome, Recorder, Request, Task};
use crate::snapshots::Snapshots;
use crate::storage::Storage;
use crate::volume_locks;
pub(super) use recovery::Failures;

/// Tasks and recoveries in progress on a node. Further ones wait in their order.
const TASKS_MAX: usize = 64;
/// A task waits this long for the cleanup of an earlier operation on its VM. It then runs, and is refused.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(30);
/// A task that waits for the store delays a stop, suspend or failover of its VM for at most this long.
const GRACE: Duration = Duration::from_secs(10);
/// A task on a running VM is cancelled once the store has been unreachable for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(45);

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Starts the queued tasks whose VM is idle and `is_due`.
    pub(super) fn start_tasks<'a>(&'a self, work: &mut Work<'a>, is_due: impl Fn(&Name) -> bool) {
        if self.operations.0.borrow().queue.is_empty() {
            return;
        }
        let mut unclean: BTreeSet<Name> = self.cluster.known().look(|state| {
            let exclusive = state
                .operations
                .values()
                .filter(|it| it.kind.is_exclusive());
            exclusive.map(|it| it.kind.subject().clone()).collect()
        });
        self.operations.0.send_if_modified(|inbox| {
            let was_full = inbox.is_full();
            unclean.extend(
                inbox
                    .failed
                    .values()
                    .filter(|it| it.is_exclusive())
                    .map(|it| it.subject().clone()),
            );
            for request in std::mem::take(&mut inbox.queue) {
                let is_unclean =
                    unclean.contains(&request.vm) && request.queued_at.elapsed() < CLEANUP_WAIT_MAX;
                let must_wait = work.tasks >= TASKS_MAX || is_unclean;
                if must_wait || !is_due(&request.vm) || work.busy.contains(&request.vm) {
                    inbox.queue.push_back(request);
                } else if !request.reply.is_closed() {
                    work.tasks += 1;
                    work.start(request.vm.clone(), self.serve(request));
                }
            }
            was_full && !inbox.is_full()
        });
    }

    async fn serve(&self, request: Request) -> Ended {
        let Request {
            id,
            vm,
            task,
            request_id,
            reply,
            ..
        } = request;
        let mut recorder = self.operations.recorder_for(&self.cluster, id);
        let outcome = self.run_task(&mut recorder, &vm, task, request_id).await;
        drop(recorder);
        reply.send(outcome).ok();
        Ended::Task(vm)
    }

    async fn run_task(
        &self,
        recorder: &mut Recorder,
        key: &Name,
        task: Task,
        request_id: Option<String>,
    ) -> Result<Outcome, StepError> {
        // A retry may have waited in the queue behind its first attempt.
        let (answered, vm) = self.cluster.current().await?.look(|state| {
            (
                request_id.as_ref().and_then(|it| state.answered(it)),
                state.vms.get(key).cloned().map(Box::new),
            )
        });
        if let Some(outcome) = answered {
            return Ok(outcome?.into());
        }
        let vm = vm.ok_or_else(|| Refused::NoVm(key.clone()));
        let done = match task {
            Task::Fork(fork) => self.fork(recorder, key, &fork, request_id).await,
            Task::RollBack { snapshot } => {
                return self.roll_back(recorder, &*vm?, &snapshot, request_id).await;
            }
            Task::ChangeDisk { disk, old, next } => {
                let vm = vm?;
                let generation = self.check_undisturbed(&vm).await?;
                if vm.definition() != *old {
                    return Err(Refused::Stale(key.clone()).into());
                }
                recorder
                    .begin(OperationKind::ChangeDisk { vm: key.clone() })
                    .await?;
                self.hotplug(key, generation)
                    .change(*next, &disk, request_id)
                    .await
                    .map_err(|error| match error {
                        StepError::Cluster(_) => error,
                        error => StepError::Conflict(format!("VM `{key}`: {error}")),
                    })?;
                Ok(recorder.finish(None, Vec::new()).await?)
            }
            Task::Snapshot { name, with_memory } => {
                let vm = vm?;
                self.unless_needed(&vm, self.take_snapshot(recorder, &vm, &name, with_memory))
                    .await
            }
            Task::BackUp { policy, snapshot } => {
                let vm = vm?;
                let taken =
                    self.unless_needed(&vm, self.back_up(recorder, &vm, &policy, &snapshot));
                return taken.await.map(|()| Outcome::default());
            }
            Task::SnapshotDisks { name, disks } => {
                let vm = vm?;
                let taken = self.unless_needed(&vm, self.snapshot_disks(&vm, &disks, &name));
                return taken.await.map(|()| Outcome::default());
            }
            Task::ForkDisk(fork) => {
                let vm = vm?;
                let forked = self.unless_needed(&vm, self.fork_disk(&vm, &fork));
                return forked.await.map(|()| Outcome::default());
            }
            Task::DeleteSnapshot { name, disks } => {
                let vm = vm?;
                let delete = self.delete_recorded_snapshot(recorder, &vm, &name, &disks);
                self.unless_needed(&vm, delete).await
            }
            Task::DeleteCheckpoint { name } => {
                let vm = vm?;
                let deleted = self.unless_needed(&vm, self.delete_checkpoint(&vm, &name));
                return deleted.await.map(|()| Outcome::default());
            }
        };
        done.map(Outcome::from)
    }

    /// Cancels work that keeps a VM on this node from its next step. Work on any other VM may hold a lock, and runs to its end.
    async fn unless_needed<T>(
        &self,
        vm: &Vm,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let work = Box::pin(work);
        if vm.placement.is_none() {
            return work.await;
        }
        let is_needed = async {
            let goal = |it: &Vm| (it.wanted, it.placement, it.moving, it.at_once);
            let has_changed = |it: &State| it.vms.get(&vm.spec.name).map(goal) != Some(goal(vm));
            self.cluster.known().until(has_changed).await;
            sleep(GRACE).await;
        };
        // Meanwhile the VM may have crashed, or the guard may have paused it.
        let is_store_down = async {
            let mut reached = Instant::now();
            while reached.elapsed() < OUTAGE_MAX {
                sleep(GRACE).await;
                if let Ok(Ok(())) = timeout(GRACE, self.disks.check_store()).await {
                    reached = Instant::now();
                }
            }
        };
        tokio::select! {
            biased;
            outcome = work => outcome,
            () = is_needed => Err(changing(&vm.spec.name)),
            () = is_store_down => Err(StepError::Unavailable("the store is unreachable; try again when it is back".to_owned())),
        }
    }

    /// Returns the generation, if the VM still runs on this node and is meant to stay.
    async fn check_undisturbed(&self, vm: &Vm) -> Result<Generation, StepError> {
        let generation = self.cluster.current().await?.look(|state| {
            state.nodes.get(&self.cluster.me).filter(|it| !it.is_lost)?;
            let now = state.vms.get(&vm.spec.name).filter(|it| {
                (it.wanted, it.placement, it.moving) == (Wanted::Running, vm.placement, None)
            })?;
            Some(now.runs_at().filter(|it| it.0 == self.cluster.me)?.1)
        });
        generation
            .filter(|_| self.still_ours().is_ok())
            .ok_or_else(|| changing(&vm.spec.name))
    }

    /// Opens the volumes of a VM that is on no node, and keeps it from starting meanwhile.
    async fn while_locked<T>(
        &self,
        vm: &Vm,
        work: impl Future<Output = Result<T, StepError>>,
    ) -> Result<T, StepError> {
        let key = &vm.spec.name;
        let has_memory = vm.memory.is_some()
            || self
                .cluster
                .known()
                .look(|state| state.checkpoints.contains_key(key));
        let volumes = Vec::from_iter(
            vm.existing_disks()
                .cloned()
                .chain(has_memory.then(|| key.of_memory())),
        );
        let first = &vm.spec.disks.first().ok_or_else(|| changing(key))?.name;
        let (mut outcome, work) = (None, Box::pin(work));
        let locked = async |generation| {
            for volume in &volumes {
                self.disks.open(volume, generation).await?;
            }
            outcome = Some(work.await);
            for volume in &volumes {
                self.disks.release(volume).await?;
            }
            Ok::<_, StepError>(VolumeOutcome::Unchanged)
        };
        let lock = volume_locks::of_vm(&self.cluster, first);
        let unlocked: Result<Done, StepError> =
            volume_locks::with_lock(&self.cluster, first, lock, None, locked).await;
        match outcome {
            Some(outcome) => outcome.and_then(|it| unlocked.map(|_| it)),
            None => unlocked.and(Err(changing(key))),
        }
    }

    async fn find_vm(&self, key: &Name) -> Result<Box<Vm>, StepError> {
        let vm = self
            .cluster
            .current()
            .await?
            .look(|state| state.vms.get(key).cloned().map(Box::new));
        Ok(vm.ok_or_else(|| Refused::NoVm(key.clone()))?)
    }

    fn snapshots(&self) -> Snapshots<'_, D> {
        Snapshots {
            cluster: &self.cluster,
            disks: &self.disks,
        }
    }

    fn hotplug(&self, key: &Name, generation: Generation) -> Hotplug<'_, H, D> {
        Hotplug {
            cluster: &self.cluster,
            hypervisor: &self.hypervisor,
            disks: &self.disks,
            guests: &self.guests,
            instance: VmInstance {
                name: key.clone(),
                generation,
                status: Status::Runs,
            },
        }
    }
}

fn changing(vm: &Name) -> StepError {
    StepError::Conflict(format!(
        "VM `{vm}` is starting, stopping or moving; try again"
    ))
}
