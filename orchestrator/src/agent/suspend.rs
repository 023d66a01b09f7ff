//! Machines whose memory is in the store while they rest: a volume like a disk, that is read once.
//!
//! ```text
//! held ─► memory and disks to the store ─► Keep: it must not go on here ─► it ends, its disks are let go ─► rests
//!      ─► placed ─► disks opened ─► loaded, and stands still ─► Recall: this memory is used now or never ─► goes on, or boots
//! ```
//!
//! A memory fits its disks only as they were when it was taken. So it is called back in the state, by one node and once, before anything
//! runs with it; and a disk that has been written to since is another cut. Whatever fails before `Keep`, the machine goes on.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::{DiskSpec, Generation, Name};
use futures_util::future::{join, try_join};

use super::{Agent, StepError};
use crate::cluster::raft::AskError;
use crate::hypervisor::{Hypervisor, HypervisorError, Status, VmInstance};
use crate::state::{Command, Found, Memory, Refused, State, Vm, Wanted};
use crate::storage::Storage;

/// Between QEMU and the volume.
const PIPE_BYTES: usize = 1 << 20;
/// For what is left of it at the end.
const SEND_TIME: Duration = Duration::from_secs(1);
/// How often a memory is loaded, and how long apart at first: half a minute in all, as a store may be away for a moment. Then it boots:
/// what cannot be read would keep it down for ever.
const LOADS_MAX: u32 = 7;
const LOAD_PAUSE: Duration = Duration::from_millis(500);
/// What a memory takes beside itself, as the state of devices. What is not written takes no space.
const MORE_MB: u64 = 512;

/// Which cut each disk is, as it was opened. None: it holds writes of which no cut is made yet.
pub(super) type Cuts = BTreeMap<Name, Option<u64>>;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Until all of it is in the store, and the cluster knows.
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
        let keep = Command::Keep {
            vm: vm.spec.name.clone(),
            generation,
            memory,
        };
        match self.cluster.ask(None, keep).await {
            Ok(_) => Ok(()),
            Err(AskError::Refused(Refused::Stale(_))) => self.runs_on(vm, machine).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Returns once it is not to be suspended any more: somebody needs it, and must not wait until all of its memory has gone to the store
    /// and come back (protocol rule 36).
    async fn wanted_otherwise(&self, vm: &Vm) {
        let mut changes = self.cluster.known().changes();
        let is_same = |state: &State| {
            let now = state.vms.get(&vm.spec.name);
            now.is_some_and(|now| (now.wanted, now.placement) == (vm.wanted, vm.placement))
        };
        while self.cluster.known().look(is_same) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// It was held, if at all, for something that is not wanted any more.
    async fn runs_on(&self, vm: &Vm, machine: &VmInstance) -> Result<(), StepError> {
        // A node that was away may know what was wanted before another one got it.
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
        // What is in the store of its memory goes before the next one, or with the machine: it must not wait for that now.
        Ok(())
    }

    async fn bring_memory(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        generation: Generation,
    ) -> Result<Memory, StepError> {
        let name = vm.spec.name.of_memory();
        // Of another time.
        self.disks.delete(&name, generation).await?;
        let size_mb = vm.spec.memory_mb.saturating_add(MORE_MB);
        let volume = DiskSpec {
            name: name.clone(),
            size_gb: size_mb as f64 / 1024.0,
            from: None,
            limits: None,
        };
        self.disks.make(&volume).await?;
        self.disks.open(&name, generation).await?;
        // Most of it while it runs.
        self.drain(vm).await?;
        // One that writes to its memory all the time would never be all there.
        self.hypervisor.pause(machine).await?;
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let sent = async {
            // It stands still already.
            self.hypervisor.send(machine, theirs, SEND_TIME).await?;
            Ok(self.hypervisor.finish_sending(machine).await?)
        };
        let written = async { Ok::<_, StepError>(self.disks.write(&name, ours).await?) };
        // If either fails, the other one would wait for ever.
        let (bytes, ()) = try_join(written, sent).await?;
        self.disks.drain(&name).await?;
        self.drain(vm).await?;
        let mut cuts = BTreeMap::new();
        for disk in &vm.spec.disks {
            let cut = self.disks.cut(&disk.name).await?;
            let writes = || HypervisorError(format!("disk `{}` is still being written", disk.name));
            cuts.insert(disk.name.clone(), cut.ok_or_else(writes)?);
        }
        Ok(Memory { bytes, cuts })
    }

    /// Lets go of it, and says how the machine rests.
    pub(super) async fn release_memory(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<Found, StepError> {
        if vm.wanted == Wanted::Suspended && vm.memory.is_some() {
            self.disks.release(&vm.spec.name.of_memory()).await?;
            return Ok(Found::Suspended);
        }
        self.forget_memory(vm, generation).await;
        Ok(Found::Asleep)
    }

    /// Lets it go on where it was. False: it has to boot.
    pub(super) async fn recall(
        &self,
        vm: &Vm,
        (memory, generation): (&Memory, Generation),
        opened: &Cuts,
    ) -> Result<bool, StepError> {
        let is_same = |(disk, cut): (&Name, &Option<u64>)| cut.as_ref() == memory.cuts.get(disk);
        if !opened.iter().all(is_same) || opened.len() != memory.cuts.len() {
            self.use_up(vm, generation).await?;
            let why = "its disks were modified while it was suspended";
            return Ok(self.must_boot((vm, generation), why).await);
        }
        let machine = VmInstance {
            name: vm.spec.name.clone(),
            generation,
            status: Status::Incoming,
        };
        let loaded = Box::pin(self.load_patiently(vm, &machine, memory)).await;
        if loaded.is_err() {
            self.hypervisor.end(&machine).await.ok();
        }
        // That took a while. Until it is used up it is whole, here or elsewhere, whatever becomes of this process and its node.
        self.still_ours()?;
        // If it is not known whether it is, the next look is: one that stands still goes on, unless its memory is in the store.
        if !self.use_up(vm, generation).await? {
            self.hypervisor.end(&machine).await.ok();
            let why = "an earlier resume already used its saved memory";
            return Ok(self.must_boot((vm, generation), why).await);
        }
        if let Err(error) = loaded {
            let why = error.to_string();
            return Ok(self.must_boot((vm, generation), &why).await);
        }
        self.still_ours()?;
        self.hypervisor.resume(&machine).await?;
        Ok(true)
    }

    /// From here on nobody else goes on with its memory. False: somebody has, and may have written.
    async fn use_up(&self, vm: &Vm, generation: Generation) -> Result<bool, StepError> {
        let recall = Command::Recall {
            vm: vm.spec.name.clone(),
            generation,
        };
        match self.cluster.ask(None, recall).await {
            Ok(_) => return Ok(true),
            Err(AskError::Refused(Refused::Stale(_))) => {}
            Err(error) => return Err(error.into()),
        }
        // Or it was placed elsewhere while its memory came.
        let is_here = self.cluster.current().await?.look(|state| {
            let placement = state.vms.get(&vm.spec.name)?.placement?;
            Some((placement.node, placement.generation) == (self.cluster.me, generation))
        });
        match is_here {
            Some(true) => Ok(false),
            _ => Err(HypervisorError("another node now owns the VM".to_owned()).into()),
        }
    }

    /// Whoever used it is to know that what it had in memory is gone. Returns whether it goes on.
    async fn must_boot(&self, (vm, generation): (&Vm, Generation), why: &str) -> bool {
        let what = format!("booting instead of resuming: {why}");
        tracing::warn!(machine = %vm.spec.name, "{what}");
        self.note(vm, generation, what).await;
        false
    }

    /// A store or a GlideFS that is away for a moment must not cost it.
    async fn load_patiently(
        &self,
        vm: &Vm,
        machine: &VmInstance,
        memory: &Memory,
    ) -> Result<(), StepError> {
        let mut pause = LOAD_PAUSE;
        for _ in 1..LOADS_MAX {
            match Box::pin(self.load(vm, machine, memory)).await {
                Ok(()) => return Ok(()),
                Err(error) => {
                    tracing::warn!(machine = %vm.spec.name, %error, "cannot load the saved memory; retrying");
                }
            }
            self.hypervisor.end(machine).await.ok();
            tokio::time::sleep(pause).await;
            self.still_ours()?;
            pause *= 2;
        }
        Box::pin(self.load(vm, machine, memory)).await
    }

    async fn load(&self, vm: &Vm, machine: &VmInstance, memory: &Memory) -> Result<(), StepError> {
        let name = vm.spec.name.of_memory();
        self.disks.open(&name, machine.generation).await?;
        let started = self.hypervisor.receive(&vm.spec, machine.generation);
        started.await?;
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let read = self.disks.read(&name, memory.bytes, theirs);
        let (read, runs) = join(read, self.hypervisor.recall(machine, ours)).await;
        if let Err(error) = runs {
            // The first of the two to break off knows why.
            return read.map_err(StepError::from).and(Err(error.into()));
        }
        Ok(())
    }

    /// Nobody needs it any more. What cannot be deleted now is deleted before the next one, or with the machine.
    pub(super) async fn forget_memory(&self, vm: &Vm, generation: Generation) {
        if vm.memory.is_none() {
            return;
        }
        let name = vm.spec.name.of_memory();
        if let Err(error) = self.disks.delete(&name, generation).await {
            tracing::warn!(volume = %name, %error, "cannot delete an obsolete memory volume; it is deleted before the next suspend or with the VM. To delete it now, run `glidefs export delete VOLUME --purge`");
        }
    }
}
