//! Creates a VM, sandbox or template from another VM: from its current disks or a snapshot, with or without its memory.

use blixard_api::definition::VmDefinition;
use blixard_api::model::{DiskSpec, Name};
use blixard_api::storage::Backing;
use futures_util::future::{OptionFuture, join_all};
use orchestrator_runtime::start_trace::{self, Trace};
use orchestrator_state::{
    Change, Checkpoint, CheckpointChange, Define, Done, ForkedVolume, Memory, OperationKind, Phase,
    Role, SandboxChange, SnapshotChange, SnapshotPlan, State, TEMPLATE_SNAPSHOT, Vm, VmChange,
};
use orchestrator_vmm::Hypervisor;

use super::changing;
use crate::agent::memory_volume::MemoryVolume;
use crate::agent::{Agent, StepError};
use crate::operations::{Fork, Recorder};
use crate::storage::Storage;

/// What a fork creates.
pub(in crate::agent) struct Plan {
    pub(in crate::agent) vm: Box<VmDefinition>,
    /// Its disks, and any memory volume last.
    pub(in crate::agent) volumes: Vec<ForkedVolume>,
    /// Set if the cluster has a record of the snapshot.
    snapshot: Option<Box<SnapshotPlan>>,
    /// What the memory of a checkpoint needs.
    pub(in crate::agent) checkpoint: Option<Box<Checkpoint>>,
}

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Forks the disks now. At the new VM's first start they would have later content.
    pub(super) async fn fork(
        &self,
        recorder: &mut Recorder,
        key: &Name,
        fork: &Fork,
        request_id: Option<String>,
    ) -> Result<Done, StepError> {
        let mut trace = Trace::begin();
        let (source, mut plan, schema) = self.cluster.known().look(|state| {
            let source = state
                .vms
                .get(&fork.source)
                .ok_or_else(|| orchestrator_state::Refused::NoVm(fork.source.clone()))?;
            Ok::<_, StepError>((
                Box::new(source.clone()),
                Plan::new(state, source, key, fork)?,
                state.schema,
            ))
        })?;
        recorder
            .begin(OperationKind::Fork {
                name: key.clone(),
                volumes: plan.volumes.clone(),
            })
            .await?;

        trace.mark(start_trace::Phase::Raft);
        let is_live = fork.snapshot.is_none() && !fork.with_memory;
        let frozen = OptionFuture::from(
            is_live.then(|| self.guests.freeze(&self.cluster, &self.disks, &source)),
        )
        .await;
        let forked = self.fork_volumes(recorder.id(), &plan.volumes).await;
        self.guests
            .thaw(&self.cluster, &source, frozen.flatten())
            .await;
        forked?;

        let memory = OptionFuture::from(
            fork.with_memory
                .then(|| self.forked_memory(&source, fork, &plan)),
        )
        .await
        .transpose()?;
        if let Some((_, Role::Template(_))) = &fork.role {
            self.seal_template(&mut plan).await?;
        }
        trace.mark(start_trace::Phase::Store);
        trace.hand_over(key.as_str());
        let result = plan.into_change(&source, fork, memory, schema);
        Ok(recorder.finish(request_id, vec![result]).await?)
    }

    /// Waits for all of them, also after a failure, so that no fork is still in flight during the cleanup.
    pub(in crate::agent) async fn fork_volumes(
        &self,
        id: &str,
        volumes: &[ForkedVolume],
    ) -> Result<(), StepError> {
        let forks = join_all(
            volumes
                .iter()
                .map(async |it| self.disks.fork_in(&it.disk(), &it.backing, id).await),
        );
        Ok(forks.await.into_iter().collect::<Result<(), _>>()?)
    }

    /// Checks after the forks that the memory still fits the disks, because a snapshot or a disk may have been replaced.
    async fn forked_memory(
        &self,
        source: &Vm,
        fork: &Fork,
        plan: &Plan,
    ) -> Result<Memory, StepError> {
        let key = &source.spec.name;
        let bytes = match fork.snapshot.as_ref().zip(plan.checkpoint.as_ref()) {
            // A template's snapshots never change.
            Some((_, planned)) if source.template().is_some() => planned.bytes,
            Some((name, planned))
                if self
                    .snapshots()
                    .checkpoint(&*self.find_vm(key).await?, name)
                    .await?
                    == *planned =>
            {
                planned.bytes
            }
            Some(_) => return Err(changing(key)),
            None => self.check_saved_memory(source).await?,
        };
        MemoryVolume::of(&self.disks, &plan.vm.spec)
            .with_cuts(bytes)
            .await
    }

    /// A template never runs, so its content becomes a snapshot at once.
    async fn seal_template(&self, plan: &mut Plan) -> Result<(), StepError> {
        for volume in &plan.volumes {
            self.disks
                .take_snapshot(&volume.name, TEMPLATE_SNAPSHOT)
                .await?;
            self.disks.release(&volume.name).await?;
        }
        if let Some(checkpoint) = &mut plan.checkpoint {
            let disks = Vec::from_iter(plan.vm.spec.disks.iter().map(|it| it.name.clone()));
            checkpoint.vm = (*plan.vm).clone();
            checkpoint.taken_at = self.snapshots().times(&disks, TEMPLATE_SNAPSHOT).await?;
        }
        Ok(())
    }
}

impl Plan {
    pub(in crate::agent) fn new(
        state: &State,
        source: &Vm,
        key: &Name,
        fork: &Fork,
    ) -> Result<Self, StepError> {
        let (from, name) = (&source.spec.name, fork.snapshot.as_deref());
        let checkpoint = match name.filter(|_| fork.with_memory) {
            Some(name) => Some(Box::new(state.checkpoint(from, name).cloned().ok_or_else(|| {
                StepError::NotFound(format!("VM `{from}` has no snapshot `{name}` with memory; see `blixard vm snapshot list {from}`"))
            })?)),
            None if fork.with_memory && source.phase != Phase::Suspended => {
                return Err(StepError::Conflict(format!("VM `{from}` is not suspended, perhaps because traffic woke it; try again")));
            }
            None => None,
        };
        if let Some(name) = name {
            state.check_snapshot_usable(source, name)?;
        }
        let recorded = name.filter(|it| {
            fork.role.is_none() && (checkpoint.is_some() || state.snapshot_of(source, it).is_some())
        });
        let mut snapshot = recorded
            .map(|it| state.plan_snapshot(source, it, Some(key)))
            .transpose()?;
        snapshot
            .iter_mut()
            .for_each(|it| state.leave_services(from, &mut it.vm.spec.labels));
        let vm = match (&fork.role, &snapshot) {
            (Some((vm, _)), _) => vm.clone(),
            (None, Some(snapshot)) => Box::new(snapshot.vm.clone()),
            (None, None) => {
                let mut vm = source
                    .definition()
                    .fork(key, name)
                    .map_err(|why| StepError::Invalid(why.to_string()))?;
                vm.settings.hostname = None;
                state.leave_services(from, &mut vm.spec.labels);
                Box::new(vm)
            }
        };
        let mut disks = match &snapshot {
            Some(it) => state
                .may_fork(it)
                .map(|()| it.forks.iter().map(|it| it.0.clone()).collect())?,
            None => state.may_create(&vm).map(|()| vm.spec.disks.clone())?,
        };
        disks.extend(fork.with_memory.then(|| DiskSpec {
            name: key.of_memory(),
            size_gb: 0.0,
            from: Some(format!(
                "{}{}",
                from.of_memory(),
                name.map(|it| format!("@{it}")).unwrap_or_default()
            )),
            limits: None,
        }));
        let volumes = disks
            .iter()
            .map(|it| ForkedVolume::new(it, Backing::default()))
            .collect();
        Ok(Self {
            vm,
            volumes,
            snapshot,
            checkpoint,
        })
    }

    /// The change that creates the VM, in a form that every node of the cluster can read.
    fn into_change(self, source: &Vm, fork: &Fork, memory: Option<Memory>, schema: u32) -> Change {
        let Self {
            vm,
            snapshot,
            checkpoint,
            ..
        } = self;
        match (&fork.role, snapshot, checkpoint, memory) {
            (Some((_, role)), _, checkpoint, memory) => SandboxChange::Create {
                vm,
                memory: checkpoint.zip(memory),
                role: role.clone(),
            }
            .into(),
            (_, _, Some(checkpoint), Some(memory)) if schema < 12 => CheckpointChange::Fork {
                vm,
                checkpoint,
                memory,
            }
            .into(),
            (_, Some(plan), checkpoint, memory) => SnapshotChange::Fork {
                plan,
                memory: checkpoint.zip(memory),
            }
            .into(),
            (.., Some(memory)) => VmChange::ForkMemory {
                vm,
                source: source.spec.name.clone(),
                changed: source.changed,
                memory,
            }
            .into(),
            _ if schema < 6 => VmChange::define(*vm, Define::Create).into(),
            _ => VmChange::define(*vm, Define::Fork).into(),
        }
    }
}
