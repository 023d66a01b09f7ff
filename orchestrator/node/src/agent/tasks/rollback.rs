//! Rolls a stopped VM back to a snapshot, and starts it. Its current state becomes another snapshot.
//!
//! ```text
//! fork the disks that have left the VM ─► snapshot the current state ─► Begin ─► roll each disk back ─► Restore
//! ```
//!
//! From `Begin` on, the disks may be from different instants. The VM then cannot start, and recovery completes the rollback.

use blixard_api::model::Name;
use orchestrator_state::{
    Access, ArchiveChange, Change, Checkpoint, CheckpointChange, Done, ForkedVolume, OperationKind,
    SnapshotChange, SnapshotPlan, State, Vm, VolumeChange, VolumeOutcome,
};
use orchestrator_vmm::Hypervisor;

use crate::agent::memory_volume::MemoryVolume;
use crate::agent::{Agent, StepError};
use crate::operations::{Outcome, Recorder};
use crate::snapshots::{AUTOMATIC_MAX, disks_of};
use crate::storage::{Storage, automatic_snapshot};
use crate::volume_locks::with_lock;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    pub(super) async fn roll_back(
        &self,
        recorder: &mut Recorder,
        vm: &Vm,
        name: &str,
        request_id: Option<String>,
    ) -> Result<Outcome, StepError> {
        let key = &vm.spec.name;
        let locked = async {
            // Before the lock, another node could still delete the snapshot.
            let checkpoint = self.find_snapshot(vm, name).await?;
            self.roll_back_locked(recorder, key, name, checkpoint, request_id)
                .await
        };
        let (mut outcome, replaced) = self.while_locked(vm, locked).await?;
        for copy in replaced {
            if let Err(error) = self.move_to_trash(&copy).await {
                outcome
                    .notes
                    .push(format!("cannot delete volume `{}`: {error}", copy.local()));
            }
        }
        Ok(outcome)
    }

    /// Fails unless each of its disks has the snapshot. Returns its checkpoint, if it has one.
    async fn find_snapshot(
        &self,
        vm: &Vm,
        name: &str,
    ) -> Result<Option<Box<Checkpoint>>, StepError> {
        let key = &vm.spec.name;
        let (is_plain, disks) = self.cluster.known().look(|state| {
            (
                state.schema >= 12 && state.checkpoint(key, name).is_none(),
                state.snapshot_disks(vm, name),
            )
        });
        let checkpoint = match is_plain {
            true => None,
            false => Some(self.snapshots().checkpoint(vm, name).await?),
        };
        if disks.len() != self.snapshots().times(&disks, name).await?.len() {
            return Err(StepError::NotFound(format!(
                "VM `{key}` has no snapshot `{name}`; see `blixard vm snapshot list {key}`"
            )));
        }
        Ok(checkpoint)
    }

    async fn move_to_trash(&self, volume: &Name) -> Result<Done, StepError> {
        let lock = |token| {
            Change::Volume(VolumeChange::Lock {
                name: volume.clone(),
                node: self.cluster.me,
                token,
                access: Access::Detached,
            })
        };
        let retire = async |generation| {
            self.cluster
                .submit(
                    None,
                    ArchiveChange::RetireVolume {
                        name: volume.clone(),
                        generation,
                        purge: false,
                    },
                )
                .await?;
            Ok(VolumeOutcome::Deleted)
        };
        with_lock(&self.cluster, volume, lock, None, retire).await
    }

    /// Also returns the copies from an earlier rollback that the VM no longer needs.
    async fn roll_back_locked(
        &self,
        recorder: &mut Recorder,
        key: &Name,
        name: &str,
        checkpoint: Option<Box<Checkpoint>>,
        request_id: Option<String>,
    ) -> Result<(Outcome, Vec<Name>), StepError> {
        let vm = self.find_vm(key).await?;
        let (plan, schema) = self
            .cluster
            .known()
            .look(|state| plan_rollback(state, &vm, name).map(|it| (it, state.schema)))?;
        let forks = Vec::from_iter(
            plan.forks
                .iter()
                .map(|(disk, it)| ForkedVolume::new(disk, it.clone().unwrap_or_default().backing)),
        );
        let replaced = vm.with_disks(|disk| {
            vm.has_disk(disk) || plan.vm.spec.disks.iter().any(|it| it.name == *disk)
        });
        let before = automatic_snapshot();
        recorder
            .begin(OperationKind::Rollback {
                vm: key.clone(),
                snapshot: name.to_owned(),
                before: (
                    before.clone(),
                    disks_of(&replaced).into_iter().map(Into::into).collect(),
                ),
                forks: forks.clone(),
            })
            .await?;
        self.fork_volumes(recorder.id(), &forks).await?;
        // An unfinished rollback has kept the state already.
        if vm.guest.rollback.is_none() {
            self.keep_current_state(&replaced, &before, name).await?;
        }
        if schema >= 12 {
            self.cluster
                .submit(
                    None,
                    SnapshotChange::Begin {
                        vm: key.clone(),
                        name: name.to_owned(),
                    },
                )
                .await?;
        }
        let (notes, replaced_volumes) =
            (plan.surroundings.notes.clone(), plan.replaced_copies(&vm));
        let result = self
            .roll_back_volumes(name, plan, checkpoint, schema)
            .await
            .map_err(|error| {
                let why = format!(
                    "{error}; the rollback is unfinished, so repeat it if the VM does not start"
                );
                match error.is_transient() {
                    true => StepError::Unavailable(why),
                    false => StepError::Conflict(why),
                }
            })?;
        let revision = recorder.finish(request_id, vec![result]).await?.revision;
        Ok((Outcome { revision, notes }, replaced_volumes))
    }

    async fn keep_current_state(
        &self,
        vm: &Vm,
        before: &str,
        target: &str,
    ) -> Result<(), StepError> {
        let disks = disks_of(vm);
        for disk in &disks {
            if !self
                .snapshots()
                .prune_automatic(disk, AUTOMATIC_MAX - 1, 2, target)
                .await?
            {
                return Err(StepError::Conflict(format!(
                    "a rollback needs room for two more snapshots of `{disk}`; delete some first"
                )));
            }
        }
        self.snapshot_together(vm, &disks, before).await?;
        if let Some(record) = self.snapshots().record(vm, before) {
            self.cluster.submit(None, record).await?;
        }
        Ok(())
    }

    /// Returns the change that starts the VM.
    async fn roll_back_volumes(
        &self,
        name: &str,
        plan: Box<SnapshotPlan>,
        checkpoint: Option<Box<Checkpoint>>,
        schema: u32,
    ) -> Result<Change, StepError> {
        /// A volume's rollback always keeps the replaced content. This has the form of an automatic snapshot, and is fixed
        /// so that a repeat finds what a crash has left.
        const SURPLUS: &str = "before-restore-0000000000000";
        let volume = MemoryVolume::of(&self.disks, &plan.vm.spec);
        let mut disks = Vec::from_iter(plan.vm.spec.disks.iter().map(|it| &it.name));
        disks.retain(|disk| plan.forks.iter().all(|it| it.0.name != **disk));
        disks.extend(checkpoint.is_some().then_some(&volume.name));
        for disk in disks {
            self.disks.remove_snapshot(disk, SURPLUS).await.ok();
            self.disks.roll_back_as(disk, name, SURPLUS).await?;
            self.disks.remove_snapshot(disk, SURPLUS).await?;
        }
        let memory = match &checkpoint {
            Some(it) => Some(volume.with_cuts(it.bytes).await?),
            None => None,
        };
        Ok(match checkpoint.zip(memory) {
            Some((checkpoint, memory)) if schema < 12 => {
                CheckpointChange::Restore { checkpoint, memory }.into()
            }
            memory => SnapshotChange::Restore { plan, memory }.into(),
        })
    }
}

fn plan_rollback(state: &State, vm: &Vm, name: &str) -> Result<Box<SnapshotPlan>, StepError> {
    let key = &vm.spec.name;
    if vm.memory.is_some() {
        return Err(StepError::Conflict(format!(
            "VM `{key}` is suspended; discard its memory with `blixard vm stop {key} --now` first"
        )));
    } else if state.schema < 12 && state.checkpoint(key, name).is_some_and(|it| !it.fits(vm)) {
        return Err(StepError::Conflict(format!(
            "VM `{key}` has had its hardware or settings changed since `{name}`; upgrade every node, or fork the snapshot"
        )));
    }
    let plan = state.plan_snapshot(vm, name, None)?;
    state.may_roll_back(&plan)?;
    Ok(plan)
}
