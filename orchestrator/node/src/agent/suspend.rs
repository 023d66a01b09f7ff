//! Suspend and resume. A suspended VM's memory is saved to a volume in the store and used once.
//!
//! ```text
//! suspend: pause ─► publish memory and disks ─► Keep (must not resume here) ─► kill, release disks
//! resume:  place ─► open disks ─► load memory, paused ─► Recall (consumes the memory) ─► resume or boot
//! ```
//!
//! Saved memory is valid only with the disk contents it was saved with. One node therefore consumes it in the cluster
//! state, once, before the guest runs, and a changed cut reveals a modified disk. The VM survives any failure before
//! `Keep`, and its memory survives any failure to load it (rule 49).

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::{Generation, Name};
use futures_util::future::join;

use super::memory_volume::{self, MemoryVolume, PIPE_BYTES, SavedImage};
use super::{Agent, StepError};
use crate::storage::DiskError;
use crate::storage::Storage;
use orchestrator_cluster::raft::AskError;
use orchestrator_runtime::start_trace::{Phase, Trace};
use orchestrator_state::{Found, LiveChange, Memory, Refused, State, Vm, VmChange, Wanted};
use orchestrator_vmm::memory::Paging;
use orchestrator_vmm::{Hypervisor, HypervisorError, Status, VmInstance};

/// Attempts to read saved memory before the failure is reported. The backoff totals half a minute, to outlast a short store outage.
const LOADS_MAX: u32 = 7;
const LOAD_PAUSE: Duration = Duration::from_millis(500);

/// Each disk's cut when it was opened. `None` if the disk has writes that are in no cut yet.
pub(super) type Cuts = BTreeMap<Name, Option<u64>>;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Saves the VM to the store and records that in the cluster state.
    pub(super) async fn suspend(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        generation: Generation,
    ) -> Result<(), StepError> {
        let memory = tokio::select! {
            memory = Box::pin(self.bring_memory(vm, machine, generation)) => memory?,
            () = self.wanted_otherwise(vm) => return self.runs_on(vm, machine).await,
        };
        let keep = VmChange::Keep {
            vm: vm.spec.name.clone(),
            generation,
            memory,
        };
        match self.cluster.commit(None, keep).await {
            Ok(_) => Ok(()),
            Err(AskError::Refused(Refused::Stale(_))) => self.runs_on(vm, machine).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Returns when the suspend is cancelled. A VM that is needed again must not wait for its memory to be saved and
    /// reloaded (protocol rule 36).
    pub(super) async fn wanted_otherwise(&self, vm: &Vm) {
        let is_same = |state: &State| {
            let now = state.vms.get(&vm.spec.name);
            now.is_some_and(|now| (now.wanted, now.placement) == (vm.wanted, vm.placement))
        };
        self.cluster.known().until(|it| !is_same(it)).await;
    }

    /// Resumes the VM after a cancelled suspend, if it should still run here.
    async fn runs_on(&self, vm: &Vm, machine: &VmInstance) -> Result<(), StepError> {
        // After a partition, the local state may predate the VM's placement on another node.
        let current = self.cluster.current().await?;
        let is_to_run = current.look(|state| {
            let here = state.nodes.get(&self.cluster.me);
            let now = state.vms.get(&vm.spec.name);
            let now = now.filter(|_| here.is_some_and(|it| !it.is_lost));
            now.is_some_and(|now| now.wanted == Wanted::Running && now.placement == vm.placement)
        });
        if is_to_run {
            self.still_ours()?;
            self.hypervisor.resume(machine).await?;
        }
        // Do not delay the VM for cleanup. The next suspend overwrites what this one wrote.
        Ok(())
    }

    async fn bring_memory(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        generation: Generation,
    ) -> Result<Memory, StepError> {
        let _turn = self.saves.acquire().await;
        let volume = MemoryVolume::of(&self.disks, &vm.spec);
        let paging = memory_volume::paging(&self.cluster, &self.hypervisor, machine)?;
        if !matches!(paging, Paging::Mapped(_)) {
            self.discard_memory(vm, generation).await?;
        }
        volume.prepare(&self.cluster, &paging, generation).await?;
        if let Paging::Stream(why) = paging {
            self.note(vm, generation, format!("saving its whole memory: {why}"))
                .await;
        }
        // The disks may be forked, backed up or kept without this memory.
        self.guests.sync(&self.cluster, vm).await;
        // Publish most disk data while the VM still runs.
        let (drained, hot) = tokio::join!(self.drain(vm), self.guests.hot_memory(vm, &paging));
        drained?;
        // Pause first, or the transfer might never converge for a guest that keeps dirtying memory.
        self.hypervisor.pause(machine).await?;
        let (bytes, header) = volume
            .write(&self.hypervisor, machine, &paging, &hot)
            .await?;
        self.disks.drain(&volume.name).await?;
        if let Some(header) = header {
            volume.seal(&header).await?;
        }
        self.drain(vm).await?;
        volume.with_cuts(bytes).await
    }

    /// Releases or deletes the memory volume, and returns whether the VM is suspended or asleep.
    pub(super) async fn release_memory(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<Found, StepError> {
        if vm.wanted == Wanted::Suspended && vm.memory.is_some() {
            // If this fails, the next suspend removes the older memory images.
            MemoryVolume::of(&self.disks, &vm.spec)
                .keep_newest_image()
                .await
                .ok();
            self.disks.release(&vm.spec.name.of_memory()).await?;
            return Ok(Found::Suspended);
        }
        self.forget_memory(vm, generation).await;
        Ok(Found::Asleep)
    }

    /// Resumes the VM from saved memory. Returns false if the VM must boot instead.
    pub(super) async fn recall(
        &self,
        vm: &Vm,
        (memory, image): (&Memory, Option<SavedImage>),
        generation: Generation,
        opened: &Cuts,
        trace: &mut Trace,
    ) -> Result<bool, StepError> {
        let is_same = |(disk, cut): (&Name, &Option<u64>)| cut.as_ref() == memory.cuts.get(disk);
        if !opened.iter().all(is_same) || opened.len() != memory.cuts.len() {
            return self
                .discard(
                    vm,
                    generation,
                    "its disks were modified while it was suspended",
                )
                .await;
        }
        if let Some(why) = self.memory_obstacle(vm).await {
            let why = format!("this node cannot load its memory: {why}");
            return match self.cluster.known().look(|state| {
                state.boots_without_memory(vm)
                    || vm.is_unused_fork()
                        && orchestrator_state::scheduler::elsewhere(state, vm).is_none()
            }) {
                true => self.discard(vm, generation, &why).await,
                false => Err(self.launch_error(vm, HypervisorError(kept(vm, &why)))),
            };
        }
        let machine = VmInstance {
            name: vm.spec.name.clone(),
            generation,
            status: Status::Incoming,
        };
        let loaded = self.load_patiently(vm, &machine, memory, image).await;
        if let Err(error) = loaded {
            self.hypervisor.end(&machine).await.ok();
            return match error {
                _ if self.is_memory_gone(vm).await => {
                    self.discard(
                        vm,
                        generation,
                        "its saved memory was deleted from the store",
                    )
                    .await
                }
                StepError::Vmm(error) => {
                    Err(self.launch_error(vm, HypervisorError(kept(vm, &error.0))))
                }
                StepError::Disk(error) => Err(DiskError {
                    why: kept(vm, &error.why),
                    ..error
                }
                .into()),
                error => Err(error),
            };
        }
        self.resume_loaded(vm, &machine, trace).await
    }

    /// Consumes the saved memory that a paused instance has loaded, and resumes it. Returns false if the VM must boot instead.
    pub(super) async fn resume_loaded(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        trace: &mut Trace,
    ) -> Result<bool, StepError> {
        let generation = machine.generation;
        trace.mark(Phase::Hypervisor);
        // Loading is slow, so recheck ownership. Until consumed, the saved memory stays usable on any node, even if
        // this process or node fails.
        self.still_ours()?;
        // If the outcome is unknown, the next agent pass resolves it: a paused VM resumes unless its saved memory is
        // still unconsumed.
        if !self.use_up(vm, generation).await? {
            self.hypervisor.end(machine).await.ok();
            let why = "an earlier resume already used its saved memory";
            return Ok(self.must_boot(vm, generation, why).await);
        }

        trace.mark(Phase::Raft);
        self.still_ours()?;
        self.hypervisor.resume(machine).await?;
        Ok(true)
    }

    pub(super) async fn retry_other_nodes(&self, name: &Name) {
        let placement = self.cluster.known().look(|state| {
            state
                .vms
                .get(name)
                .filter(|it| it.memory.is_some() && !it.unfit.is_empty())?
                .placement
        });
        if let Some(placement) = placement {
            self.commit(LiveChange::RetryNodes {
                vm: name.clone(),
                generation: placement.generation,
            })
            .await
            .ok();
        }
    }

    async fn is_memory_gone(&self, vm: &Vm) -> bool {
        matches!(self.disks.find(&vm.spec.name.of_memory()).await, Ok(None))
    }

    /// Only for memory that is proven unusable. Returns false (not resumed).
    async fn discard(&self, vm: &Vm, generation: Generation, why: &str) -> Result<bool, StepError> {
        self.use_up(vm, generation).await?;
        Ok(self.must_boot(vm, generation, why).await)
    }

    /// Consumes the saved memory so that no other instance resumes from it. Returns false if an earlier instance
    /// consumed it and may have written to the disks.
    async fn use_up(&self, vm: &Vm, generation: Generation) -> Result<bool, StepError> {
        let recall = VmChange::Recall {
            vm: vm.spec.name.clone(),
            generation,
        };
        match self.cluster.commit(None, recall).await {
            Ok(_) => return Ok(true),
            Err(AskError::Refused(Refused::Stale(_))) => {}
            Err(error) => return Err(error.into()),
        }
        // The refusal can also mean that the VM was placed elsewhere while its memory loaded.
        let is_here = self.cluster.current().await?.look(|state| {
            let placement = state.vms.get(&vm.spec.name)?.placement?;
            Some((placement.node, placement.generation) == (self.cluster.me, generation))
        });
        match is_here {
            Some(true) => Ok(false),
            _ => Err(HypervisorError("another node now owns the VM".to_owned()).into()),
        }
    }

    /// Tells the user that the VM's memory is lost. Always returns false (not resumed).
    async fn must_boot(&self, vm: &Vm, generation: Generation, why: &str) -> bool {
        let what = format!("booting instead of resuming: {why}");
        tracing::warn!(machine = %vm.spec.name, "{what}");
        self.note(vm, generation, what).await;
        false
    }

    /// Loads with retries, so that a short store or GlideFS outage does not fail the resume.
    async fn load_patiently(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        memory: &Memory,
        mut image: Option<SavedImage>,
    ) -> Result<(), StepError> {
        let mut pause = LOAD_PAUSE;
        for attempt in 1..LOADS_MAX {
            match self.load(vm, machine, memory, image.take()).await {
                Ok(()) => return Ok(()),
                // Another node may do better, or the user no longer waits.
                Err(error)
                    if attempt > 1 && !matches!(error, StepError::Disk(_))
                        || self.is_memory_gone(vm).await
                        || !self.is_current(vm).await? =>
                {
                    return Err(error);
                }
                Err(error) => {
                    tracing::warn!(machine = %vm.spec.name, %error, "cannot load the saved memory; retrying");
                }
            }
            self.hypervisor.end(machine).await.ok();
            tokio::time::sleep(pause).await;
            self.still_ours()?;
            pause *= 2;
        }
        self.load(vm, machine, memory, None).await
    }

    /// `opened` is the result of an earlier [`Self::open_image`].
    async fn load(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        memory: &Memory,
        opened: Option<SavedImage>,
    ) -> Result<(), StepError> {
        let image = match opened {
            Some(image) => image,
            None => self.open_image(vm, machine.generation).await?,
        };
        self.start_incoming(vm, machine.generation, image.as_ref().map(|it| it.0))
            .await?;
        self.load_memory(machine, memory, &image).await
    }

    pub(super) async fn open_image(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<SavedImage, StepError> {
        self.open_disk(vm, &vm.spec.name.of_memory(), generation)
            .await?;
        MemoryVolume::of(&self.disks, &vm.spec).sealed_image().await
    }

    /// Gives a waiting instance the device state of the image that it has mapped, or else the whole stream.
    pub(super) async fn load_memory(
        &self,
        machine: &VmInstance,
        memory: &Memory,
        image: &SavedImage,
    ) -> Result<(), StepError> {
        if let Some((_, state)) = image {
            return Ok(self.hypervisor.recall(machine, &state[..]).await?);
        }
        let (name, (theirs, ours)) = (machine.name.of_memory(), tokio::io::duplex(PIPE_BYTES));
        let read = self.disks.read(&name, memory.bytes, theirs);
        let (read, runs) = join(read, self.hypervisor.recall(machine, ours)).await;
        if let Err(error) = runs {
            // Prefer the read error, which is the root cause if there is one.
            return read.map_err(StepError::from).and(Err(error.into()));
        }
        Ok(())
    }

    /// Deletes the obsolete memory volume. On failure it is deleted before the next suspend or with the VM.
    pub(super) async fn forget_memory(&self, vm: &Vm, generation: Generation) {
        if vm.memory.is_none() && !vm.guest.has_memory_volume {
            return;
        }
        let name = vm.spec.name.of_memory();

        if let Err(error) = self.discard_memory(vm, generation).await {
            tracing::warn!(volume = %name, %error, "cannot delete an obsolete memory volume; it is deleted before the next suspend or with the VM. To delete it now, run `glidefs export delete VOLUME --purge`");
        }
    }
}

fn kept(vm: &Vm, why: &str) -> String {
    format!(
        "{why}; its saved memory is kept while Blixard retries, and `blixard vm restart {} --now` boots without it",
        vm.spec.name
    )
}
