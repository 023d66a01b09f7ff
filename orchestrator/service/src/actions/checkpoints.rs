//! Takes snapshots that include a VM's memory, and forks snapshots.

use std::time::Duration;

use blixard_api::model::{DiskSpec, Generation, Name, VmSpec};
use blixard_api::requests::{Fork, Options, TakeSnapshot};
use futures_util::future::{join_all, try_join_all};
use hyper::{Method, StatusCode};
use serde_json::json;

use super::snapshots::PAUSE_MAX;
use crate::{ApiError, Node, Result, random_token};
use orchestrator_node::agent::memory_volume;
use orchestrator_node::agent::memory_volume::MemoryVolume;
use orchestrator_node::agent::plan::LEASE;
use orchestrator_node::storage::Storage as _;
use orchestrator_state::{
    ArchiveChange, Checkpoint, CheckpointChange, Done, Memory, Phase, State, Vm, VolumeOutcome,
    Wanted,
};
use orchestrator_state::{Change, SnapshotChange};
use orchestrator_vmm::memory::image::SNAPSHOT_PREFIX;
use orchestrator_vmm::{Hypervisor as _, Status, VmInstance};

/// For one VM. Its memory volume also needs snapshots for images and backups.
const CHECKPOINTS_MAX: usize = 32;
/// A slower copy is given up, so that the guest continues.
const COPY_MB_PER_S_MIN: u64 = 20;

const RESET_WAIT_MAX: Duration = Duration::from_secs(5);

impl Node {
    /// Returns once the checkpoint is in the store. The caller must not cancel this.
    pub(super) async fn take_checkpoint(
        &self,
        key: &Name,
        request: &TakeSnapshot,
        options: &Options,
    ) -> Result<()> {
        let (vm, other) = self.locate_disks(key, options).await?;
        let (vm, name) = (&*Box::new(vm), &request.name);
        self.cluster
            .known()
            .look(|state| check_new(state, vm, name))?;
        if let Some(other) = other {
            let path = format!("/v1/vms/{key}/checkpoints?passed_on=true");
            return Ok(other
                .ask_patiently::<TakeSnapshot>(Method::POST, &path, Some(&json!(request)))
                .await
                .map(drop)?);
        }
        let _volume = self.holds.acquire(&key.of_memory()).await;
        self.check_snapshot_name(vm, name).await?;
        if self
            .read(|state| state.checkpoint(key, name).is_some())
            .await?
        {
            return Err(ApiError::conflict(format!(
                "VM `{key}` already has a snapshot `{name}`; choose another name, or delete it first"
            )));
        }
        let outcome = match vm.phase {
            Phase::Suspended => self
                .while_locked(vm, options, || {
                    Box::pin(self.checkpoint_suspended(key, name))
                })
                .await
                .map(drop),
            _ => self.checkpoint_running(vm, name).await,
        };
        if outcome.is_err()
            && self
                .read(|state| state.checkpoint(key, name).is_none())
                .await?
        {
            for volume in volumes(vm) {
                self.remove_snapshot(&volume, name).await.ok();
            }
        }
        outcome
    }

    async fn checkpoint_running(&self, vm: &Vm, name: &str) -> Result<()> {
        let (key, volume) = (&vm.spec.name, MemoryVolume::of(&self.disks, &vm.spec));
        let instance = VmInstance {
            name: key.clone(),
            generation: self.check_undisturbed(vm).await?,
            status: Status::Paused,
        };
        let paging =
            memory_volume::paging(&self.cluster, &self.hypervisor, &instance).map_err(failed)?;
        volume
            .prepare(&self.cluster, &paging, instance.generation)
            .await
            .map_err(failed)?;
        // An interrupted deletion may have left a snapshot with this name.
        self.disks.remove_snapshot(&volume.name, name).await.ok();
        // The disks may be forked without this memory.
        self.guests.sync(&self.cluster, vm).await;
        // This shortens the pause.
        try_join_all(vm.spec.disks.iter().map(|it| self.disks.drain(&it.name))).await?;

        // After a failure, the agent resumes the VM when the hold ends.
        let hold = self.holds.acquire(key).await;
        self.check_undisturbed(vm).await?;
        self.hypervisor.pause(&instance).await.map_err(failed)?;
        let write = Box::pin(volume.write(&self.hypervisor, &instance, &paging));
        let write_max = orchestrator_vmm::STALL_MAX
            + Duration::from_secs(vm.spec.memory_mb / COPY_MB_PER_S_MIN);
        let (bytes, _) = tokio::select! {
            written = write => written.map_err(failed)?,
            () = self.until_unwanted(key) => return Err(changing(key)),
            () = tokio::time::sleep(write_max) => return Err(ApiError::unavailable("the memory was not saved in time; check the store")),
        };
        let disks = try_join_all(
            vm.spec
                .disks
                .iter()
                .map(|it| self.disks.take_snapshot(&it.name, name)),
        );
        tokio::time::timeout(PAUSE_MAX, disks)
            .await
            .map_err(|_late| {
                ApiError::unavailable("the store did not take the snapshots within 15 s")
            })??;
        if self.instance(key).await?.as_ref() != Some(&instance) {
            return Err(changing(key));
        }
        self.check_undisturbed(vm).await?;
        self.hypervisor.resume(&instance).await.ok();
        drop(hold);
        self.refresh_guest(vm, &instance).await;

        self.disks.take_snapshot(&volume.name, name).await?;
        self.record_checkpoint(vm, name, bytes).await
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
            if vm.guest.settings.vmm() == blixard_api::platform::Vmm::Firecracker {
                tokio::time::timeout(RESET_WAIT_MAX, ended).await.ok();
            }
        }
    }

    async fn until_unwanted(&self, key: &Name) {
        let known = self.cluster.known();
        let is_unwanted = |state: &State| {
            state
                .vms
                .get(key)
                .is_none_or(|it| it.wanted != Wanted::Running)
        };
        let mut changes = known.changes();
        while !known.look(is_unwanted) && changes.changed().await.is_ok() {}
    }

    async fn checkpoint_suspended(&self, key: &Name, name: &str) -> Result<()> {
        let vm = &*Box::new(self.find_vm(key).await?);
        let saved = vm.memory.as_ref().ok_or_else(|| changing(key))?;
        if MemoryVolume::of(&self.disks, &vm.spec)
            .with_cuts(saved.bytes)
            .await
            .map_err(failed)?
            != *saved
        {
            return Err(ApiError::conflict(format!(
                "the disks of VM `{key}` changed while it was suspended; start it first"
            )));
        }
        self.disks
            .remove_snapshot(&key.of_memory(), name)
            .await
            .ok();
        for volume in volumes(vm) {
            self.disks.take_snapshot(&volume, name).await?;
        }
        self.record_checkpoint(vm, name, saved.bytes).await
    }

    async fn record_checkpoint(&self, vm: &Vm, name: &str, bytes: u64) -> Result<()> {
        self.record_snapshot(vm, name).await?;
        let checkpoint = Box::new(Checkpoint::of(
            vm,
            bytes,
            self.snapshot_times(&vm.spec, name).await?,
        ));
        Ok(self
            .cluster
            .submit(
                None,
                CheckpointChange::Add {
                    name: name.to_owned(),
                    generation: vm.placement.map(|it| it.generation),
                    checkpoint,
                },
            )
            .await
            .map(drop)?)
    }

    /// Deletes the memory of a snapshot, if it has any and this node has the VM's disks.
    pub(super) async fn delete_checkpoint(
        &self,
        key: &Name,
        name: &str,
        options: &Options,
    ) -> Result<()> {
        let (vm, other) = self.locate_snapshots(key, options).await?;
        let (vm, volume) = (&*Box::new(vm), &key.of_memory());
        if other.is_some()
            || self
                .cluster
                .known()
                .look(|state| state.checkpoint(key, name).is_none())
        {
            return Ok(());
        }
        let _volume = self.holds.acquire(volume).await;
        let delete = || {
            Box::pin(async move {
                self.cluster
                    .submit(
                        None,
                        CheckpointChange::Remove {
                            vm: key.clone(),
                            name: name.to_owned(),
                        },
                    )
                    .await?;
                match self.disks.remove_snapshot(volume, name).await {
                    Err(error) if !error.is_absent() => Err(error.into()),
                    _ => Ok(()),
                }
            })
        };
        if self.disks.find(volume).await?.is_none() {
            return delete().await;
        }
        let Some(placement) = vm.placement else {
            return self
                .while_locked(vm, &Options::default(), delete)
                .await
                .map(drop);
        };
        // A failover leaves the volume with the old node.
        self.disks.open(volume, placement.generation).await?;
        delete().await
    }

    /// A former owner may have a stale list of snapshots, so the node of a running source does this.
    pub async fn fork_snapshot(
        &self,
        key: &Name,
        name: &str,
        request: &Fork,
        options: &Options,
    ) -> Result<Done> {
        let id = request
            .request_id
            .clone()
            .or_else(|| options.request_id.clone())
            .map_or_else(random_token, Ok)?;
        if let Some(done) = self.earlier_result(Some(&id)).await? {
            return Ok(done);
        }
        let owner = self.cluster.known().look(|state| {
            Some(state.vms.get(key)?.runs_at()?.0).filter(|id| {
                state
                    .nodes
                    .get(id)
                    .is_some_and(|it| !it.is_lost && it.maintenance_s.is_none())
            })
        });
        if let Some(other) = self.forward_to(owner, options)? {
            let (path, mut body) = (format!("/v1/vms/{key}/fork?passed_on=true"), json!(request));
            body["request_id"] = json!(id);
            return Ok(other
                .ask_with_code(Method::POST, &path, Some(&body))
                .await?);
        }
        self.create_from_snapshot((key, name), request, id).await
    }

    async fn create_from_snapshot(
        &self,
        (key, name): (&Name, &str),
        request: &Fork,
        id: String,
    ) -> Result<Done> {
        let checkpoint = match request.with_memory {
            true => Some(self.find_checkpoint(key, name).await?),
            false => None,
        };
        let source = Box::new(self.find_vm(key).await?);
        let (plan, schema) = self.cluster.known().look(|state| {
            let plan = state.plan_snapshot(&source, name, Some(&request.name))?;
            state.may_fork(&plan).map(|()| (plan, state.schema))
        })?;
        let (spec, id) = (
            Box::new(VmSpec {
                disks: plan.forks.iter().map(|it| it.0.clone()).collect(),
                ..plan.vm.spec.clone()
            }),
            &id,
        );
        let create = |memory: Option<(Box<Checkpoint>, Memory)>| async move {
            let change: Change = match memory {
                _ if memory.as_ref().map(|it| &it.0) != checkpoint.as_ref() => {
                    return Err(changing(key));
                }
                Some((checkpoint, memory)) if schema < 12 => CheckpointChange::Fork {
                    vm: Box::new(plan.vm),
                    checkpoint,
                    memory,
                }
                .into(),
                memory => SnapshotChange::Fork { plan, memory }.into(),
            };
            Ok(self.cluster.submit(Some(id.clone()), change).await?)
        };
        self.fork_volumes(
            &spec,
            request.with_memory.then_some((key, name)),
            id,
            create,
        )
        .await
    }

    /// Forks the disks of a new VM, and the memory of a source's checkpoint. Deletes them unless `create` records the VM.
    pub(crate) async fn fork_volumes<F: Future<Output = Result<Done>>>(
        &self,
        spec: &VmSpec,
        from: Option<(&Name, &str)>,
        id: &str,
        create: impl FnOnce(Option<(Box<Checkpoint>, Memory)>) -> F,
    ) -> Result<Done> {
        let mut disks = spec.disks.clone();
        disks.extend(from.map(|(key, name)| DiskSpec {
            name: spec.name.of_memory(),
            size_gb: 0.0,
            from: Some(format!("{}@{name}", key.of_memory())),
            limits: None,
        }));
        let forks = join_all(disks.iter().map(|it| self.disks.fork_disk(it, id))).await;
        let forked = Vec::from_iter(
            disks
                .into_iter()
                .zip(&forks)
                .filter(|it| it.1.is_ok())
                .map(|it| it.0.name),
        );
        let outcome = async {
            forks.into_iter().collect::<Result<(), _>>()?;
            let mut memory = None;
            if let Some((key, name)) = from {
                // After the forks, because a snapshot may have been replaced meanwhile.
                let checkpoint = self.find_checkpoint(key, name).await?;
                let saved = MemoryVolume::of(&self.disks, spec)
                    .with_cuts(checkpoint.bytes)
                    .await
                    .map_err(failed)?;
                memory = Some((checkpoint, saved));
            }
            create(memory).await
        }
        .await;
        if outcome.as_ref().is_err_and(|it| !it.is_indeterminate()) {
            self.discard_failed_fork(forked).await;
        }
        outcome
    }

    pub(super) async fn find_checkpoint(&self, key: &Name, name: &str) -> Result<Box<Checkpoint>> {
        let vm = Box::new(self.find_vm(key).await?);
        let found = self
            .cluster
            .known()
            .look(|state| state.checkpoint(key, name).cloned().map(Box::new));
        let found = found.ok_or_else(|| ApiError::not_found(format!("VM `{key}` has no snapshot `{name}` with memory; see `blixard vm snapshot list {key}`")))?;
        let disks = self
            .cluster
            .known()
            .look(|state| state.snapshot_disks(&vm, name));
        let times = self.times_on(disks.clone(), name).await?;
        match found
            .vm
            .spec
            .disks
            .iter()
            .map(|it| found.taken_at.get(&it.name))
            .eq(disks.iter().map(|it| times.get(it)))
        {
            true => Ok(found),
            false => Err(ApiError::conflict(format!(
                "a disk of `{key}@{name}` was detached, or its snapshot deleted or replaced, so the memory no longer fits; take another snapshot"
            ))),
        }
    }

    /// Returns the generation, if the VM still runs on this node and is meant to stay.
    pub(super) async fn check_undisturbed(&self, vm: &Vm) -> Result<Generation> {
        let generation = self.read(|state| {
            state.nodes.get(&self.cluster.me).filter(|it| !it.is_lost)?;
            let now = state.vms.get(&vm.spec.name).filter(|it| {
                (it.wanted, it.placement, it.moving) == (Wanted::Running, vm.placement, None)
            })?;
            Some(now.runs_at().filter(|it| it.0 == self.cluster.me)?.1)
        });
        generation
            .await?
            .filter(|_| self.cluster.cut_off_for() < LEASE)
            .ok_or_else(|| changing(&vm.spec.name))
    }

    /// Opens the volumes of a VM that is on no node, and keeps it from starting meanwhile.
    pub(super) async fn while_locked<F: Future<Output = Result<()>>>(
        &self,
        vm: &Vm,
        options: &Options,
        work: impl FnOnce() -> F,
    ) -> Result<Done> {
        let has_memory = vm.memory.is_some()
            || self
                .cluster
                .known()
                .look(|state| state.checkpoints.contains_key(&vm.spec.name));
        let all = &Vec::from_iter(
            vm.existing_disks()
                .cloned()
                .chain(has_memory.then(|| vm.spec.name.of_memory())),
        );
        let first = &vm
            .spec
            .disks
            .first()
            .ok_or_else(|| changing(&vm.spec.name))?
            .name;
        let lock = |token| {
            ArchiveChange::LockVm {
                disk: first.clone(),
                node: self.cluster.me,
                token,
            }
            .into()
        };
        let work = |generation| async move {
            for volume in all {
                self.disks.open(volume, generation).await?;
            }
            let outcome = work().await;
            for volume in all {
                self.disks.release(volume).await?;
            }
            outcome.map(|()| VolumeOutcome::Unchanged)
        };
        self.with_lock(first, lock, options, work).await
    }
}

fn check_new(state: &State, vm: &Vm, name: &str) -> Result<()> {
    let key = &vm.spec.name;
    if state.schema < 11 {
        Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "a snapshot with memory needs every node to be upgraded",
        ))
    } else if name.starts_with(SNAPSHOT_PREFIX) {
        Err(ApiError::invalid(format!(
            "names that start with `{SNAPSHOT_PREFIX}` are reserved; choose another"
        )))
    } else if let Some(why) = vm.guest.settings.suspend_obstacle() {
        Err(ApiError::conflict(format!("`{key}`: {why}")))
    } else if vm.memory.is_some() && vm.wanted == Wanted::Running {
        Err(ApiError::conflict(format!(
            "VM `{key}` is waiting to resume; run `blixard vm suspend {key}` first"
        )))
    } else if !matches!(vm.phase, Phase::Running | Phase::Suspended) {
        Err(ApiError::conflict(format!(
            "VM `{key}` is not running or suspended, so it has no memory; start it first"
        )))
    } else if state
        .checkpoints
        .get(key)
        .is_some_and(|it| it.len() >= CHECKPOINTS_MAX)
    {
        Err(ApiError::conflict(format!(
            "VM `{key}` has {CHECKPOINTS_MAX} snapshots with memory; delete one first"
        )))
    } else {
        Ok(state.check_checkpoint_quota(key, vm.spec.memory_mb)?)
    }
}

fn volumes(vm: &Vm) -> Vec<Name> {
    vm.spec
        .disks
        .iter()
        .map(|it| it.name.clone())
        .chain([vm.spec.name.of_memory()])
        .collect()
}

fn changing(vm: &Name) -> ApiError {
    ApiError::conflict(format!(
        "VM `{vm}` is starting, stopping or moving; try again"
    ))
}

fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::conflict(error.to_string())
}
