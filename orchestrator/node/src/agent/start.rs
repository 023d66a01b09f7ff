//! The start step: opens a VM's disks, and resumes or boots it. Whatever waits for the store runs concurrently.

use std::time::Duration;

use blixard_api::model::Generation;
use futures_util::future::OptionFuture;
use orchestrator_runtime::start_trace::{Phase, Trace};
use orchestrator_state::{Found, Vm};
use orchestrator_vmm::memory::{Paging, pager};
use orchestrator_vmm::{Hypervisor, Status, VmInstance};
use tokio::time::{Instant, timeout};

use super::disks::unpin;
use super::{Agent, SavedImage, StepError};
use crate::storage::Storage;

/// The trace of a guest whose agent has not responded by then ends without it.
const GUEST_WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Started {
    Booted,
    Resumed,
}

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    pub(super) async fn start(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        let name = &vm.spec.name;
        let (began, mut trace) = (Instant::now(), Trace::take_over(name.as_str()));
        let instance = VmInstance {
            name: name.clone(),
            generation,
            status: Status::Runs,
        };
        if vm.guest.arrival == Some(orchestrator_state::Arrival::Pending) {
            self.commit(orchestrator_state::LiveChange::Rebooted {
                vm: name.clone(),
                generation,
            })
            .await?;
        }
        let from_spare = match self.spares.take_claimed(name, generation) {
            Some(image) => self.start_spare(vm, &instance, &image, &mut trace).await?,
            None => false,
        };
        let started = match from_spare {
            true => Started::Resumed,
            false => match self.start_instance(vm, generation, &mut trace).await? {
                Some(started) => started,
                None => return Ok(()),
            },
        };
        trace.mark(Phase::Hypervisor);
        let kind = match (vm.lost_ms, started) {
            (Some(_), _) => "failover",
            (None, Started::Resumed) => "resume",
            (None, Started::Booted) if vm.last_node.is_some() => "wake",
            (None, Started::Booted) => "first",
        };
        let starts = &orchestrator_runtime::metrics::METRICS.vm_start_seconds;
        starts
            .get_or_create(&[("kind", kind)])
            .observe(began.elapsed().as_secs_f64());
        let paging = self.hypervisor.paging(&instance);
        self.finish_trace(vm, &instance, started, paging.as_ref().ok(), trace);
        self.report(name, generation, Found::Running).await?;
        unpin(&self.disks, vm).await;
        if !matches!(paging, Ok(Paging::Mapped(_)) | Err(_)) {
            self.forget_memory(vm, generation).await;
        }
        Ok(())
    }

    /// Returns false if the VM needs another instance.
    async fn start_spare(
        &self,
        vm: &Vm,
        instance: &VmInstance,
        image: &SavedImage,
        trace: &mut Trace,
    ) -> Result<bool, StepError> {
        let Some(memory) = &vm.memory else {
            return Ok(false);
        };
        // The first installs the sandbox's egress policy.
        let (devices, loaded) = tokio::join!(
            self.devices(vm, instance.generation, None),
            self.load_memory(instance, memory, image)
        );
        if let Err(error) = devices.and(loaded) {
            tracing::warn!(machine = %instance.name, %error, "cannot use the spare process; starting another");
            self.hypervisor.end(instance).await?;
            return Ok(false);
        }
        self.resume_loaded(vm, instance, trace).await
    }

    /// `None` if the VM was stopped or moved while it waited for its turn.
    async fn start_instance(
        &self,
        vm: &Vm,
        generation: Generation,
        trace: &mut Trace,
    ) -> Result<Option<Started>, StepError> {
        // Check the requirements before taking the disks from their current node. A suspended VM's disks are on none, so they
        // need not wait for the download of its kernel.
        let checks_first = vm.memory.is_none() || self.has_boot_files(vm);
        let checked =
            OptionFuture::from(checks_first.then(|| self.check_start(vm, generation, trace)))
                .await
                .transpose()?;
        self.fence(vm, generation).await?;
        let _turn = match self.starts.try_acquire() {
            Ok(turn) => Some(turn),
            Err(_) => {
                let turn = tokio::select! {
                    turn = self.starts.acquire() => turn.ok(),
                    () = self.wanted_otherwise(vm) => return Ok(None),
                };
                if !self.is_current(vm).await? {
                    return Ok(None);
                }
                turn
            }
        };
        trace.mark(Phase::Raft);
        let mut resolved = Box::new(vm.clone());
        resolved.spec.disks = vm.resolved_disks().collect();
        let check = async {
            match checked {
                Some(checked) => Ok(checked),
                None => self.check_start(vm, generation, &mut Trace::begin()).await,
            }
        };
        let image = OptionFuture::from(
            vm.memory
                .as_ref()
                .map(|_| Box::pin(self.open_image(vm, generation))),
        );
        let (checked, opened, image) = tokio::join!(
            Box::pin(check),
            Box::pin(self.open_disks(&resolved, generation)),
            image
        );
        let (vm, opened) = (&*checked?, opened?);
        trace.mark(Phase::Store);
        let is_resumed = match &vm.memory {
            // After an error, the load opens the image again.
            Some(memory) => {
                self.recall(
                    vm,
                    (memory, image.and_then(Result::ok)),
                    generation,
                    &opened,
                    trace,
                )
                .await?
            }
            None => false,
        };
        if let Some(lost_ms) = vm.lost_ms {
            self.tell_loss(vm, generation, lost_ms).await;
        }
        if is_resumed {
            return Ok(Some(Started::Resumed));
        }
        self.boot(vm, generation)
            .await
            .map(|()| Some(Started::Booted))
    }

    /// Returns the VM with its local files, if this node meets its requirements.
    async fn check_start(
        &self,
        vm: &Vm,
        generation: Generation,
        trace: &mut Trace,
    ) -> Result<Box<Vm>, StepError> {
        let vm = self.with_images(vm).await?;
        self.able(&vm).await?;
        trace.mark(Phase::Store);
        self.devices(&vm, generation, None).await?;
        trace.mark(Phase::Hypervisor);
        Ok(vm)
    }

    /// The trace ends in the background, once the guest's agent has responded and a fork has its identity.
    fn finish_trace(
        &self,
        vm: &Vm,
        instance: &VmInstance,
        started: Started,
        paging: Option<&Paging>,
        mut trace: Trace,
    ) {
        let kind = match started {
            Started::Booted => "boot",
            Started::Resumed if !vm.is_unused_fork() => "resume",
            Started::Resumed if vm.sandbox().is_some() => "sandbox",
            Started::Resumed => "fork",
        };
        let (pagers, paging) = (self.pagers_dir.clone(), paging.cloned());
        let waited = move || match &paging {
            Some(Paging::Mapped(image)) => pager::waited(&pagers, image),
            _ => Duration::ZERO,
        };
        let (before, cluster, guests) = (waited(), self.cluster.clone(), self.guests.clone());
        let (name, generation) = (instance.name.clone(), instance.generation);
        tokio::spawn(async move {
            if guests
                .link(&name, generation, GUEST_WAIT_MAX)
                .await
                .is_some()
            {
                let is_named = |vm: &Vm| !vm.guest.needs_identity;
                let named = cluster
                    .known()
                    .until(|it| it.vms.get(&name).is_none_or(is_named));
                timeout(GUEST_WAIT_MAX, named).await.ok();
                trace.mark(Phase::Guest);
            }
            trace.finish(name.as_str(), kind, waited().saturating_sub(before));
        });
    }

    /// Records an event per disk with the time span of the writes left on the lost node.
    async fn tell_loss(&self, vm: &Vm, generation: Generation, lost_ms: u64) {
        for disk in &vm.spec.disks {
            let name = &disk.name;
            let Ok(Some(published_ms)) = self.disks.published_ms(name).await else {
                continue;
            };
            let ago_ms = lost_ms.saturating_sub(published_ms);
            let what = format!(
                "disk `{name}` continues from its last publish, {}.{} s before the failover. Any later writes are only on the old node: see `blixard salvage list`",
                ago_ms / 1000,
                ago_ms % 1000 / 100
            );
            self.note(vm, generation, what).await;
        }
    }
}
