//! Attaches, grows and detaches the disks of a running VM.
//!
//! ```text
//! attach, grow: cluster state ─► open ─► regroup ─► hypervisor ─► mount
//! detach:       unmount ─► hypervisor ─► regroup ─► release ─► cluster state
//! ```
//!
//! So the state always lists every disk that the guest can write to, and a failover fences them all. After a failure at
//! any point, [`Hotplug::restore`] makes the instance match the state again.

use std::time::Duration;

use super::grouping::{self, IfRefused};
use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use serde_json::Value;

use super::StepError;
use super::devices::{cloud_init_drive, disk_devices, guest_disks};
use crate::guest::Guests;
use crate::storage::Storage;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{Entry, Grouping, LiveChange, Refused, ResourceError, State, Vm};
use orchestrator_vmm::{Hypervisor, HypervisorError, VmInstance, qemu};

/// For an agent that is reconnecting, or a guest that has just booted.
const AGENT_WAIT_MAX: Duration = Duration::from_secs(60);
/// Growing a filesystem is optional, so a guest without an agent delays it less.
const OPTIONAL_AGENT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Attempts to record a change while others keep changing the VM.
const COMMITS_MAX: u32 = 20;

pub struct Hotplug<'a, H, D> {
    pub cluster: &'a Cluster,
    pub hypervisor: &'a H,
    pub disks: &'a D,
    pub guests: &'a Guests,
    pub instance: VmInstance,
}

/// Why the VM has to reboot for a change of this disk.
pub fn obstacle(state: &State, vm: &Vm, next: &VmDefinition, disk: &Name) -> Option<&'static str> {
    let position =
        |vm: &blixard_api::model::VmSpec| vm.disks.iter().position(|it| it.name == *disk);
    let mut kept = vm
        .spec
        .disks
        .iter()
        .map(|it| &it.name)
        .filter(|it| *it != disk);
    let (old, paths) = (&vm.guest.settings, next.settings.mounts.keys());
    let mut added = paths.filter(|it| !old.mounts.contains_key(*it));
    let mounted = || {
        old.mounts
            .keys()
            .chain(old.shares.iter().map(|it| &it.target))
    };
    if added.any(|new| mounted().any(|it| std::path::Path::new(it).starts_with(new))) {
        Some("the volume would hide another one that is mounted below that path")
    } else if vm.runs_at().is_none() {
        Some("it is suspended, starting or stopping")
    } else if vm.guest.settings.uses_runner_driver() {
        Some("only QEMU without a flake's runner can change disks while it runs")
    } else if vm.guest.slots.is_none() {
        Some("it booted before every node was upgraded")
    } else if !state.backing(disk).class.is_glidefs() {
        Some("the volume has the class rbd")
    } else if position(&vm.spec).or(position(&next.spec)) == Some(0)
        && position(&vm.spec) != position(&next.spec)
    {
        Some("the volume is its first disk")
    } else if kept.any(|it| qemu::serial(&vm.spec, it) != qemu::serial(&next.spec, it)) {
        Some("the names of two of its disks start with the same 20 characters")
    } else {
        None
    }
}

impl<H: Hypervisor, D: Storage> Hotplug<'_, H, D> {
    /// `next` differs from the VM's definition only in this disk. An attach that fails is undone.
    pub async fn change(
        &self,
        next: VmDefinition,
        disk: &Name,
        request_id: Option<String>,
    ) -> Result<(), StepError> {
        let old = self.vm()?.definition();
        let has_disk = |vm: &VmDefinition| vm.spec.disks.iter().any(|it| it.name == *disk);
        if !has_disk(&next) {
            return self.detach(next, disk, request_id).await;
        }
        let is_mounted = next.settings.mounts.values().any(|it| it == disk);
        if next.settings.cache_whole && has_disk(&old) {
            self.grow_first(&next, disk).await?;
        }
        self.commit(next, None).await?;
        let outcome = async {
            self.plug(&*self.vm()?, (!has_disk(&old)).then_some(disk))
                .await?;
            if is_mounted
                && let Err(error) = self
                    .run_in_guest("mount", [disk].into_iter(), AGENT_WAIT_MAX)
                    .await
            {
                if !has_disk(&old) {
                    // A guest that was still booting has also found the volume on its cloud-init drive, and would wait for it.
                    self.run_in_guest("unmount", [disk].into_iter(), Duration::ZERO)
                        .await
                        .ok();
                }
                return Err(error);
            }
            Ok(())
        }
        .await;
        if outcome.is_err() && !has_disk(&old) {
            self.unplug(old, disk, None).await.ok();
        } else if outcome.is_ok()
            && has_disk(&old)
            && let Err(error) = self
                .run_in_guest("grow", [disk].into_iter(), OPTIONAL_AGENT_WAIT_MAX)
                .await
        {
            self.cluster
                .warn(
                    &self.instance.name,
                    format!("disk `{disk}` has grown, but not its filesystem: {error}"),
                )
                .await;
        }
        outcome
    }

    /// The cache may refuse the new size of a disk that is cached whole, and a recorded size cannot be taken back.
    async fn grow_first(&self, next: &VmDefinition, disk: &Name) -> Result<(), StepError> {
        let entry = Entry {
            id: None,
            at_ms: 0,
            command: self.redefinition(next.clone()).into(),
        };
        // The disk must not outgrow a quota.
        let mut trial = Box::new(self.cluster.known().look(State::clone));
        trial.apply_entry(&entry)?;
        for spec in next.spec.disks.iter().filter(|it| it.name == *disk) {
            self.disks.fit(spec).await?;
        }
        Ok(())
    }

    /// Makes the instance's disks match the cluster state, and mounts them if the guest agent can.
    pub async fn restore(&self, joining: Option<&Name>) -> Result<(), StepError> {
        let vm = self.vm()?;
        self.plug(&vm, joining).await?;
        if !vm.guest.settings.mounts.is_empty()
            && let Err(error) = self
                .run_in_guest(
                    "mount",
                    vm.guest.settings.mounts.values(),
                    OPTIONAL_AGENT_WAIT_MAX,
                )
                .await
        {
            tracing::info!(vm = %vm.spec.name, %error, "cannot check the mounts of the running VM");
        }
        Ok(())
    }

    async fn detach(
        &self,
        next: VmDefinition,
        disk: &Name,
        request_id: Option<String>,
    ) -> Result<(), StepError> {
        // Linux would eject a disk that is mounted.
        let outcome = match self
            .run_in_guest("unmount", [disk].into_iter(), AGENT_WAIT_MAX)
            .await
        {
            Ok(()) => self.unplug(next, disk, request_id).await,
            Err(error) => Err(HypervisorError(format!(
                "{error}; stop using it in the guest, or add --restart"
            ))
            .into()),
        };
        if outcome.is_err() && self.cluster.current().await.is_ok() {
            self.restore(Some(disk)).await.ok();
        }
        outcome
    }

    async fn unplug(
        &self,
        next: VmDefinition,
        disk: &Name,
        request_id: Option<String>,
    ) -> Result<(), StepError> {
        let mut vm = self.vm()?;
        if let Some((slots, index)) = vm
            .guest
            .slots
            .as_mut()
            .zip(vm.spec.disks.iter().skip(1).position(|it| it.name == *disk))
        {
            slots.remove(index);
        }
        (vm.spec, vm.guest.settings) = (next.spec.clone(), (*next.settings).clone());
        // Another disk that cannot grow must not keep this one attached.
        vm.spec.disks.iter_mut().for_each(|it| it.size_gb = 0.0);
        self.change_devices(&vm).await?;
        self.regroup(&vm, Some(disk)).await?;
        self.disks.release(disk).await?;
        self.commit(next, request_id).await
    }

    /// If GlideFS restarts meanwhile, it serves the disks apart. So a guest that keeps several is paused while one disk joins
    /// or leaves. After a failure, the agent regroups them before it resumes the guest.
    async fn regroup(&self, vm: &Vm, changing: Option<&Name>) -> Result<(), StepError> {
        let members = self.cluster.known().look(|state| state.grouped_disks(vm));
        let must_pause =
            changing.is_some_and(|disk| members.iter().filter(|it| *it != disk).count() > 1);
        if must_pause {
            // This shortens the pause, and avoids it if the store is down.
            self.disks.check_store().await?;
            self.disks.drain(&members[0]).await?;
            self.hypervisor.pause(&self.instance).await?;
        }
        let if_refused = match vm.guest.grouping == Some(Grouping::Together)
            && changing.is_some_and(|it| members.contains(it))
        {
            true => IfRefused::Fail,
            false => IfRefused::RunApart,
        };
        grouping::ensure(
            self.cluster,
            self.disks,
            vm,
            self.instance.generation,
            if_refused,
        )
        .await?;
        if must_pause {
            self.cluster.current().await?;
            self.vm()?;
            self.hypervisor.resume(&self.instance).await?;
            if let Some(link) = self
                .guests
                .link(
                    &self.instance.name,
                    self.instance.generation,
                    Duration::ZERO,
                )
                .await
            {
                link.refresh();
            }
        }
        Ok(())
    }

    async fn plug(&self, vm: &Vm, joining: Option<&Name>) -> Result<(), StepError> {
        for disk in &vm.spec.disks {
            self.disks
                .open(&disk.name, self.instance.generation)
                .await?;
            super::disks::fit(self.disks, vm, disk).await?;
        }
        self.regroup(vm, joining).await?;
        admit(self.disks, vm).await?;
        self.change_devices(vm).await?;
        super::disks::unpin(self.disks, vm).await;
        Ok(())
    }

    async fn change_devices(&self, vm: &Vm) -> Result<(), StepError> {
        let mut devices = disk_devices(self.cluster, vm);
        super::devices::add_blockdevs(self.disks, vm, &mut devices).await?;
        if vm
            .guest
            .hardware
            .as_ref()
            .is_some_and(|it| it.has_cloud_init_drive)
        {
            devices.cloud_init = Some(cloud_init_drive(self.cluster, self.disks, vm).await?);
        }
        Ok(self
            .hypervisor
            .change_disks(&self.instance, &vm.spec, &devices)
            .await?)
    }

    async fn run_in_guest(
        &self,
        command: &str,
        disks: impl Iterator<Item = &Name>,
        wait_max: Duration,
    ) -> Result<(), StepError> {
        let link = self
            .guests
            .link(&self.instance.name, self.instance.generation, wait_max)
            .await;
        let link = link.ok_or_else(|| {
            HypervisorError(format!(
                "the guest agent is not running, so it cannot {command} the volume"
            ))
        })?;
        let disks = Value::from(guest_disks(self.disks, &*self.vm()?, disks).await);
        Ok(link
            .run_agent_command(command, disks.to_string())
            .await
            .map_err(HypervisorError::from)?)
    }

    async fn commit(
        &self,
        next: VmDefinition,
        request_id: Option<String>,
    ) -> Result<(), StepError> {
        // Labels and other settings can change while the guest mounts or unmounts.
        for attempt in 1.. {
            let vm = self.vm()?;
            let mut merged = vm.definition();
            merged.spec.disks.clone_from(&next.spec.disks);
            merged.settings.mounts.clone_from(&next.settings.mounts);
            let cluster = self.cluster.unless_changed_since(Some(vm.changed));
            match cluster
                .submit(request_id.clone(), self.redefinition(merged))
                .await
            {
                Err(AskError::Refused(Refused::Resource(ResourceError::Changed)))
                    if attempt < COMMITS_MAX =>
                {
                    self.cluster.current().await?;
                }
                done => return Ok(done.map(drop)?),
            }
        }
        unreachable!("the last attempt returns")
    }

    fn redefinition(&self, next: VmDefinition) -> LiveChange {
        LiveChange::Disks {
            vm: Box::new(next),
            generation: self.instance.generation,
        }
    }

    fn vm(&self) -> Result<Box<Vm>, StepError> {
        let vm = self
            .cluster
            .known()
            .look(|state| state.vms.get(&self.instance.name).cloned().map(Box::new));
        let vm = vm.filter(|it| {
            it.placement
                .is_some_and(|it| it.generation == self.instance.generation)
        });
        Ok(vm.ok_or_else(|| HypervisorError("the VM has left this node".to_owned()))?)
    }
}

/// Lets the VM connect to the disks that were attached while it ran. Repeat it, because GlideFS forgets it at a restart.
pub async fn admit(disks: &impl Storage, vm: &Vm) -> Result<(), StepError> {
    for (disk, (placement, generation)) in &vm.guest.attached {
        disks.admit_guest(disk, *generation, *placement).await?;
    }
    Ok(())
}
