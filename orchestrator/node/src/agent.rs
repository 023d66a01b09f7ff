//! The node agent: reconciles this node's VMs with the cluster's desired state, one step per VM at a time.
//!
//! It compares desired and actual state, and [`plan`] picks the next step. Every step is idempotent, so the process may
//! crash at any point and recover by observing the VMs again. Steps of different VMs run concurrently. Only the agent
//! drives a VM: the service sends it [`tasks`] for snapshots, forks, rollbacks and disk changes.

pub mod cache_report;
pub mod conditions;
mod devices;
mod disks;
mod error;
mod grouping;
pub mod guard;

pub mod hotplug;
pub mod idle;
pub mod images;
mod instance;
mod memory_volume;
pub mod migration;
pub mod plan;
mod rbd_fencing;
mod spares;
mod start;
mod suspend;
mod sweep;
mod takeover;
mod tasks;
mod work;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::model::{Generation, Name, NodeId};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::operations::Operations;
use crate::storage::{DiskError, Storage};
pub use error::StepError;
pub(crate) use memory_volume::SavedImage;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{
    Cause, Change, FailoverChange, Found, Phase, Refused, State, Vm, VmChange, Wanted,
};

use orchestrator_vmm::{Hypervisor, HypervisorError, Status, VmInstance};
use plan::{Here, Leg, Step};
use work::{Ended, Work};

/// VMs that start, or that save their memory, at the same time for each CPU. They mostly wait for the store.
const STEPS_PER_CPU: usize = 12;

/// A VM is reported as failed once its hypervisor, or the cluster during a step, has not responded for this long.
const SILENT_MAX: Duration = Duration::from_secs(30);

/// How often a VM that no node could resume tries them all again.
const RETRY_NODES_INTERVAL: Duration = Duration::from_secs(120);

/// Runs the VMs that are placed on this node.
#[derive(Debug)]
pub struct Agent<H, D> {
    pub cluster: Cluster,
    pub hypervisor: H,
    pub disks: D,
    pub operations: Operations,
    pub spares: crate::spares::Spares,
    pub guests: crate::guest::Guests,
    pub overlay: orchestrator_network::Overlay,
    pub uefi_firmware: Option<PathBuf>,
    pub pci: orchestrator_vmm::vfio::PciDevices,
    pub nix: crate::storage::nix::NixCache,
    /// Receives unpublished writes that a failover left on this node, if no fork can take them.
    salvage_dir: PathBuf,
    /// One task saves salvage at a time.
    salvaging: Semaphore,
    /// Holds this node's copies of the images' kernels and initrds.
    images_dir: PathBuf,
    /// Has a directory for each pager.
    pagers_dir: PathBuf,
    /// One download into `images_dir` at a time.
    fetching: Semaphore,
    /// A burst of starts waits here, so that each hypervisor still gets enough CPU time to respond.
    starts: Semaphore,
    /// The same for suspends. They have their own queue, so that they do not delay a wake.
    saves: Semaphore,
}

/// Per-VM state kept between steps. Losing it in a restart only causes a delay.
#[derive(Clone, Copy, Debug, Default)]
struct Memory {
    /// When the power button was first pressed for the current shutdown.
    stopping_since: Option<Instant>,
    /// When the power button was last pressed. Kept until the VM exits, even if the stop is cancelled.
    pressed_at: Option<Instant>,
    /// Since when a VM that this node owns has been unresponsive or waiting for its migrated memory.
    unheard_since: Option<Instant>,
    status: Option<Status>,
    failed_at: Option<Instant>,
    /// Since when every step has failed.
    failing_since: Option<Instant>,
    /// Non-retryable failures since the last successful step, such as a refusal to release a disk.
    refusals: u32,
}

impl Memory {
    fn observe(&mut self, vm: &Vm, actual: Option<&VmInstance>) {
        let waits = actual.is_some_and(|it| matches!(it.status, Status::Incoming | Status::Silent));
        // The time for which a hypervisor stalled does not count against its incoming memory.
        let status = actual.map(|it| it.status);
        let is_same = std::mem::replace(&mut self.status, status) == status;
        let since = self
            .unheard_since
            .filter(|_| is_same)
            .unwrap_or_else(Instant::now);
        self.unheard_since = (waits && vm.moving.is_none()).then_some(since);
    }
}

/// An export counts a killed client as connected for a few seconds. More refusals than this are treated as permanent.
const REFUSALS_MAX: u32 = 4;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// `data` is the node's data directory.
    pub fn new(cluster: Cluster, hypervisor: H, disks: D, data: &Path) -> Self {
        let steps = STEPS_PER_CPU * std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            cluster,
            hypervisor,
            disks,
            operations: Operations::default(),
            spares: crate::spares::Spares::default(),
            guests: crate::guest::Guests::default(),
            overlay: orchestrator_network::Overlay::default(),
            uefi_firmware: None,
            pci: orchestrator_vmm::vfio::PciDevices::default(),
            nix: crate::storage::nix::NixCache::default(),
            salvage_dir: data.join("salvage"),
            salvaging: Semaphore::new(1),
            images_dir: data.join("images"),
            pagers_dir: data.join("pagers"),
            fetching: Semaphore::new(1),
            starts: Semaphore::new(steps),
            saves: Semaphore::new(steps),
        }
    }

    fn is_lost(&self) -> bool {
        let is_lost = |state: &State| {
            state
                .nodes
                .get(&self.cluster.me)
                .is_some_and(|it| it.is_lost)
        };
        self.cluster.known().look(is_lost)
    }

    /// The planned step, except that a halted guest is reported as failed instead of running.
    fn next_step(
        &self,
        vm: &Vm,
        actual: Option<&VmInstance>,
        memory: &Memory,
        cut_off_for: Duration,
    ) -> Option<Step> {
        let step = next(vm, self.cluster.me, actual, memory, cut_off_for);
        // A halted guest cannot react to its power button.
        if step == Some(Step::PressAgain) && self.hypervisor.guest_failure(actual?).is_some() {
            return Some(Step::End);
        }
        let is_steady = matches!(step, None | Some(Step::Tell(Found::Running)))
            && matches!(vm.wanted, Wanted::Running | Wanted::Suspended)
            && vm.moving.is_none();
        let may_report = cut_off_for < plan::LEASE
            && memory
                .failed_at
                .is_none_or(|at| at.elapsed() >= plan::TRY_AGAIN);
        let silent_max = if vm.wanted == Wanted::Suspended {
            orchestrator_vmm::STALL_MAX
        } else {
            SILENT_MAX
        };
        let failure = actual
            .filter(|_| is_steady && may_report)
            .and_then(|actual| match actual.status {
                Status::Runs => self.hypervisor.guest_failure(actual),
                Status::Silent if memory.unheard_since?.elapsed() >= silent_max => {
                    Some("the hypervisor process is not responding".to_owned())
                }
                _ => None,
            });
        match failure {
            Some(why) if vm.phase == Phase::Failed && vm.why.as_ref() == Some(&why) => None,
            Some(why) => Some(Step::Tell(Found::Failed { why })),
            None => step,
        }
    }

    /// Kills instances of VMs that were deleted or now belong to another node. An instance unknown to the cluster is only
    /// paused and logged, because it may hold the last copy of some data (protocol rule 40).
    async fn hold_strangers(
        &self,
        machines: impl Iterator<Item = &VmInstance>,
        known: &mut BTreeSet<Name>,
    ) {
        let me = self.cluster.me;
        for machine in machines {
            let place = self.cluster.known().look(|state| {
                let vm = state.vms.get(&machine.name);
                let may_return = |vm: &Vm| {
                    vm.reclaimable()
                        .is_some_and(|it| it.generation == machine.generation)
                };
                vm.map(|vm| vm.is_on(me) || may_return(vm)).or_else(|| {
                    // The VM may have been deleted while this node was offline.
                    let is_deleted = state.has_deleted(&machine.name, machine.generation);
                    // A spare whose record is gone has never run, so it holds no data.
                    let is_spare = state.spares_on(me).any(|it| *it.0 == machine.name);
                    (is_spare || is_deleted || machine.status == Status::Incoming)
                        .then_some(is_spare)
                })
            });
            let done = match place {
                Some(true) => continue,
                Some(false) => self.hypervisor.end(machine).await,
                None => {
                    if known.insert(machine.name.clone()) {
                        tracing::error!(machine = %machine.name, "found a VM that is unknown to the cluster; it is paused and keeps its memory. To reuse its disks, create a VM with this name; otherwise kill its QEMU process");
                    }
                    match machine.status {
                        Status::Runs => self.hypervisor.pause(machine).await,
                        _ => continue,
                    }
                }
            };
            if let Err(error) = done {
                tracing::warn!(machine = %machine.name, %error, "cannot kill the VM");
            }
        }
    }

    async fn perform(&self, vm: Vm, actual: Option<VmInstance>, step: Step) -> Ended {
        let name = vm.spec.name.clone();
        tracing::debug!(machine = %name, ?step, "next");
        let is_broken = |state: &State| state.condition_against(self.cluster.me, &vm).is_some();
        let done = match self.try_to(&vm, actual.as_ref(), &step).await {
            Err(StepError::Disk(error))
                if step == Step::Start
                    && self.cluster.known().look(is_broken)
                    && !self.has_instance(&name).await =>
            {
                self.before_it_leaves(
                    &vm,
                    DiskError {
                        is_final: true,
                        ..error
                    }
                    .into(),
                )
                .await
            }
            Err(error) if error.is_unfit() && matches!(step, Step::Start | Step::Release) => {
                self.before_it_leaves(&vm, error).await
            }
            done => done,
        };
        Ended::Step(name, step, done)
    }

    /// Drains the disks before this node reports that it cannot handle the VM. The next node takes the disks by force,
    /// which would silently lose any unpublished writes.
    async fn before_it_leaves(&self, vm: &Vm, why: StepError) -> Result<(), StepError> {
        let started = vm
            .placement
            .map(|it| it.generation)
            .filter(|it| vm.guest.started == Some(*it));
        let mut must_drain = started.is_some();
        for disk in &vm.spec.disks {
            must_drain = must_drain || self.disks.has_unpublished(&disk.name).await;
        }
        if !must_drain {
            return Err(why);
        }
        match (self.drain(vm).await, started) {
            (Err(StepError::Disk(error)), _) if !error.is_final => Err(error.into()),
            // The guest wrote here, and this cache can no longer publish that. So the failover policy decides.
            (Err(_), Some(generation)) if vm.memory.is_none() => {
                let (vm, cause) = (vm.spec.name.clone(), Cause::CacheReplaced);
                self.commit(FailoverChange::Evacuate {
                    vm,
                    generation,
                    cause,
                })
                .await
            }
            // The drain succeeded, or the disks are not this node's to publish.
            _ => Err(why),
        }
    }

    async fn has_instance(&self, name: &Name) -> bool {
        let instances = self.hypervisor.list().await;
        instances.map_or(true, |all| all.iter().any(|it| it.name == *name))
    }

    async fn try_to(
        &self,
        vm: &Vm,
        actual: Option<&VmInstance>,
        step: &Step,
    ) -> Result<(), StepError> {
        // The step may have been planned from stale state, as on a node that has just reconnected.
        if !self.is_current(vm).await? {
            return Ok(());
        }
        let generation = vm.placement.map_or(Generation(0), |it| it.generation);
        if matches!(step, Step::Settle | Step::Release | Step::Delete) {
            self.fence(vm, generation).await?;
        }
        let told = async |found| self.report(&vm.spec.name, generation, found).await;
        match step {
            Step::Start => {
                Box::pin(self.start(vm, generation)).await?;
                self.keep_template_small(vm).await;
                Ok(())
            }
            Step::Suspend => match actual {
                Some(machine) => self.suspend(vm, machine, generation).await,
                None => Ok(()),
            },
            Step::PowerDown | Step::PressAgain => {
                if let Some(machine) = actual {
                    self.hypervisor.power_down(machine).await?;
                }
                if *step == Step::PressAgain {
                    return Ok(());
                }
                told(Found::Stopping).await
            }
            Step::Resume => match actual {
                Some(machine) => self.unpause(vm, machine).await,
                None => Ok(()),
            },
            Step::Receive => self.receive(vm).await,
            Step::TellReady => self.tell_ready(vm).await,
            Step::Send => match actual {
                Some(machine) => self.send(vm, machine).await,
                None => Ok(()),
            },
            Step::End => match actual {
                Some(machine) => self.kill(vm, machine).await,
                None => Ok(()),
            },
            Step::TakeAsOff => {
                self.settle(vm, generation).await?;
                told(Found::PoweredOff).await?;
                // Kill it last: only the powered-off instance distinguishes a shutdown from a crash, which causes a restart.
                match actual {
                    Some(machine) => Ok(self.hypervisor.end(machine).await?),
                    None => Ok(()),
                }
            }
            Step::Settle => {
                self.settle(vm, generation).await?;
                told(Found::Stopped).await
            }
            Step::Release => {
                for disk in &vm.spec.disks {
                    self.disks.release(&disk.name).await?;
                }
                told(self.release_memory(vm, generation).await?).await
            }
            Step::Delete => self.delete(vm, generation).await,
            // The start may have been interrupted before it recorded the disks' clients.
            Step::Tell(Found::Running) => {
                self.record_clients(vm, generation).await?;
                told(Found::Running).await
            }
            Step::Tell(found) => told(found.clone()).await,
        }
    }

    /// A new version of a template stores only its changes, and so no boot object of its own.
    async fn keep_template_small(&self, vm: &Vm) {
        let is_build = vm.sandbox().is_some_and(|it| it.template.is_empty());
        if let Some(disk) = vm.spec.disks.first().filter(|_| is_build) {
            self.disks.keep_boot_object(&disk.name).await;
        }
    }

    async fn is_current(&self, vm: &Vm) -> Result<bool, StepError> {
        Ok(self.cluster.current().await?.look(|state| {
            let here = state.nodes.get(&self.cluster.me);
            let now = state.vms.get(&vm.spec.name);
            let now = now.filter(|_| here.is_some_and(|it| !it.is_lost));
            now.is_some_and(|now| {
                (now.wanted, now.placement, now.moving) == (vm.wanted, vm.placement, vm.moving)
                    && (&now.memory, &now.created) == (&vm.memory, &vm.created)
                    && now.guest.hardware == vm.guest.hardware
                    && now.guest.is_purged == vm.guest.is_purged
            })
        }))
    }

    /// Checks that this node meets the VM's requirements. If it does not, another node may.
    async fn able(&self, vm: &Vm) -> Result<(), StepError> {
        if let Some(runner) = &vm.guest.settings.runner {
            let keys = self.cluster.known().look(|state| state.nix_keys.clone());
            self.nix.fetch(runner, &keys).await.map_err(|error| {
                HypervisorError(format!(
                    "cannot fetch the runner from the binary cache: {error}"
                ))
            })?;
        }
        let lacks = self.hypervisor.lacks(&vm.spec).await?;
        lacks.map_or(Ok(()), |what| Err(StepError::Lacks(what)))
    }

    /// Records an event for the VM. Best effort: a failure is only logged.
    async fn note(&self, vm: &Vm, generation: Generation, what: String) {
        let note = VmChange::Note {
            vm: vm.spec.name.clone(),
            generation,
            what: what.clone(),
        };
        if let Err(error) = self.cluster.commit(None, note).await {
            tracing::warn!(machine = %vm.spec.name, %what, %error, "cannot record the event in the cluster");
        }
    }

    /// Checks the lease before a VM starts. The guard would pause the VM too, but only after it had run briefly.
    fn still_ours(&self) -> Result<(), StepError> {
        match self.cluster.cut_off_for() < plan::LEASE {
            true => Ok(()),
            false => {
                let why =
                    "this node lost contact with the cluster, and another node may own the VM";
                Err(StepError::Vmm(HypervisorError(why.to_owned())))
            }
        }
    }

    async fn settle(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        if vm.memory.is_some() {
            // The VM was suspended, so its disks are already in the store.
            self.forget_memory(vm, generation).await;
            return Ok(());
        }
        match self.drain(vm).await {
            // The VM never ran here, or another node took its disks. A retry would not help.
            Err(StepError::Disk(error)) if error.is_final => {
                tracing::info!(machine = %vm.spec.name, %error, "skipping the drain: this node has nothing to publish");
                Ok(())
            }
            drained => {
                drained?;
                self.forget_memory(vm, generation).await;
                Ok(())
            }
        }
    }

    async fn report(
        &self,
        vm: &Name,
        generation: Generation,
        found: Found,
    ) -> Result<(), StepError> {
        let vm = vm.clone();
        let report = VmChange::Report {
            vm,
            generation,
            found,
        };
        match self.cluster.commit(None, report).await {
            // The VM has been moved or deleted, which the next iteration will see.
            Ok(_) | Err(AskError::Refused(Refused::Stale(_) | Refused::NoVm(_))) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::report`], this treats a change that another has overtaken as done.
    async fn commit(&self, change: impl Into<Change>) -> Result<(), StepError> {
        match self.cluster.submit(None, change).await {
            Ok(_) | Err(AskError::Refused(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn remember(
        &self,
        name: &Name,
        memory: &mut Memory,
        step: Step,
        outcome: Result<(), StepError>,
    ) {
        let now = Instant::now();
        memory.failed_at = None;
        match (&step, &outcome) {
            (Step::PowerDown | Step::PressAgain, Ok(())) => {
                memory.stopping_since.get_or_insert(now);
                memory.pressed_at = Some(now);
            }
            (Step::Tell(Found::Running), Ok(())) => memory.stopping_since = None,
            (Step::Start | Step::End | Step::TakeAsOff, Ok(())) => {
                (memory.stopping_since, memory.pressed_at) = (None, None);
            }
            _ => {}
        }
        let Err(error) = outcome else {
            (memory.refusals, memory.failing_since) = (0, None);
            return;
        };
        memory.failed_at = Some(now);
        tracing::warn!(machine = %name, ?step, %error, "step failed; retrying");
        let failing_for = now - *memory.failing_since.get_or_insert(now);
        // A report can only arrive once the cluster is available again, and the retry then succeeds too.
        let is_outage = matches!(error, StepError::Cluster(AskError::Unavailable(_)));
        if is_outage && failing_for < SILENT_MAX {
            return;
        }
        let why = error.to_string();
        memory.refusals += u32::from(error.is_unfit());
        let is_unfit = match step {
            Step::Start => error.is_unfit(),
            Step::Delete | Step::Release => error.is_unfit() && memory.refusals > REFUSALS_MAX,
            _ => false,
        };
        let found = match is_unfit {
            true => Found::Unfit { why },
            false => Found::Failed { why },
        };
        self.tell_failure(name, found).await;
        if is_unfit {
            memory.failing_since = None;
        } else if failing_for >= RETRY_NODES_INTERVAL {
            memory.failing_since = None;
            self.retry_other_nodes(name).await;
        }
    }

    /// Reports a failure, unless the same failure is already recorded.
    async fn tell_failure(&self, name: &Name, found: Found) {
        let generation = self.cluster.known().look(|state| {
            let vm = state.vms.get(name)?;
            let is_news = match &found {
                // A VM that is starting may still carry the same message from the previous node.
                Found::Failed { why } => {
                    vm.why.as_ref() != Some(why) || vm.phase == Phase::Starting
                }
                _ => true,
            };
            // The VM may have left this node in the meantime.
            let here = vm.placement.filter(|it| it.node == self.cluster.me);
            Some(here.filter(|_| is_news)?.generation)
        });
        if let Some(generation) = generation
            && let Err(error) = self.report(name, generation, found).await
        {
            tracing::warn!(machine = %name, %error, "cannot report the VM's failure to the cluster");
        }
    }
}

fn next(
    vm: &Vm,
    me: NodeId,
    actual: Option<&VmInstance>,
    memory: &Memory,
    cut_off_for: Duration,
) -> Option<Step> {
    let comes = vm.moving.filter(|it| it.to.node == me);
    let goes = vm.moving.map(|it| Leg::Away {
        is_ready: it.is_ready,
    });
    let placement = comes.map(|it| it.to).or(vm.placement);
    let now = Instant::now();
    let since = |at: Option<Instant>| at.map(|at| now.saturating_duration_since(at));
    // A guest whose disks outlive it gets a clean shutdown.
    let shuts_down =
        vm.wanted == Wanted::Deleted && actual.is_some() && vm.kept_disks().next().is_some();
    plan::next(&Here {
        wanted: if shuts_down {
            Wanted::Stopped
        } else {
            vm.wanted
        },
        phase: vm.phase,
        generation: placement.map_or(Generation(0), |it| it.generation),
        moving: comes
            .map(|it| Leg::Here {
                is_ready: it.is_ready,
            })
            .or(goes),
        actual: actual.map(|it| (it.generation, it.status)),
        is_kept: vm.memory.is_some(),
        stop_wait: vm.stop_wait(),
        stopping_for: since(memory.stopping_since),
        pressed_for: since(memory.pressed_at),
        unheard_for: since(memory.unheard_since),
        failed_for: since(memory.failed_at),
        cut_off_for,
    })
}
