//! A VM's network and guest settings, and what its node reports about the guest. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_api::definition::{Hardware, Health, VmDefinition, VmSettings};
use blixard_api::model::{Generation, Name, NodeId};
use blixard_api::workload::{Workload, WorkloadState};
use serde::{Deserialize, Serialize};

use crate::{Phase, Refused, State, Vm, Wanted};

/// An outbound connection breaks once the VM has left this many further nodes.
const EARLIER_NODES_MAX: usize = 4;
const NETWORK_QUEUES_MAX: u32 = 8;
/// After this, a woken VM gets connections although its health check has not passed.
const WAKE_HOLD_MS_MAX: u64 = 100_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    pub settings: VmSettings,
    /// The settings that go with [`Vm::next`].
    pub next_settings: Option<Box<VmSettings>>,
    pub address: Option<Ipv4Addr>,
    /// `None` for a VM that booted before schema 7, and therefore has no agent port.
    pub hardware: Option<Hardware>,
    pub health: Health,
    /// The guest has the memory of another VM, and still uses its host name and addresses.
    pub needs_identity: bool,
    /// The nodes that the VM has migrated from, newest first. They keep translating its older outbound connections.
    pub earlier_nodes: Vec<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arrival: Option<crate::Arrival>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Name>,
    /// When its deployment took it out of service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retired_ms: Option<u64>,
    /// Memory sent by the latest migration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migrated_bytes: Option<u64>,
    /// Disk data that the target of the latest migration has cached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warmed_bytes: Option<u64>,
    /// Why the scheduler chose the VM's node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement_reason: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takeover: Option<super::failover::Takeover>,
    /// The last placement under which the guest is known to have run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Generation>,
    /// The CPU that it booted on, as an index into the cluster's list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<usize>,
    /// How often it has changed networks, and so its MAC address, since it first booted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_changes: Option<u32>,
    /// Its deletion skips the trash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_purged: bool,
    /// It has resumed or taken a checkpoint since it last stopped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_memory_volume: bool,
    /// The hot-plug slot of each disk after the first. `None` if the VM booted without a bridge for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slots: Option<Vec<u8>>,
    /// The disks that were attached while it ran, each with the VM's generation and the newer one that opened the disk.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub attached: BTreeMap<Name, (Generation, Generation)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload: Option<Box<Workload>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grouping: Option<crate::Grouping>,
    /// The snapshot of an unfinished rollback, and the VM's revision before the first attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<(String, u64)>,
    /// The disks that a rollback forked in the place of a detached volume, each with that volume's export.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<Name, String>,
    /// When traffic woke it, until its health check passes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) woken_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<crate::Role>,
    /// `None` if it booted before schema 12, and so keeps the devices of that time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub devices: Option<DeviceSet>,
    /// Tells it from an earlier VM of the same name. 0 if it was created before schema 12.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub created_ms: u64,
}

/// The guest has a VM generation ID device, an I/O thread, and a network queue for each vCPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceSet {
    /// The VM generation ID derives from this. It changes at a resume, fork or rollback, and not in a live migration.
    pub placed: Generation,
    /// Its network card lacks the offloads that depend on a node's kernel. False if it booted before schema 13.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_portable_offloads: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestReport {
    /// The VM is about to boot with this hardware.
    Booting(Hardware),
    IdentitySet,
    Migrated {
        bytes: u64,
    },
    Ready,
    Unhealthy {
        why: String,
    },
}

impl Guest {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn record_migration(&mut self, source: Option<NodeId>) {
        if let Some(reason) = &mut self.placement_reason {
            *reason = "the VM was migrated to it".into();
        }
        if let Some(source) = source.filter(|_| self.address.is_some()) {
            self.earlier_nodes.retain(|it| *it != source);
            self.earlier_nodes.insert(0, source);
            self.earlier_nodes.truncate(EARLIER_NODES_MAX);
        }
    }
}

impl Vm {
    pub fn definition(&self) -> VmDefinition {
        VmDefinition {
            spec: self.spec.clone(),
            settings: Box::new(self.guest.settings.clone()),
        }
    }

    /// The VM's node and generation, while it runs.
    pub fn runs_at(&self) -> Option<(NodeId, Generation)> {
        let placement = self.placement.filter(|_| self.phase == Phase::Running)?;
        Some((placement.node, placement.generation))
    }

    /// Whether the VM runs and passes its health check, if it has one.
    pub fn is_ready(&self) -> bool {
        self.runs_at().is_some()
            && self.guest.retired_ms.is_none()
            && !self.has_failing_workload()
            && self.guest.mount_error.is_none()
            && (self.guest.settings.health.is_none() || self.guest.health == Health::Ready)
    }

    pub fn has_failing_workload(&self) -> bool {
        self.guest
            .workload
            .as_ref()
            .is_some_and(|it| it.state != WorkloadState::Running)
    }

    /// Whether new connections must wait for the health check of a VM that traffic has woken.
    pub fn holds_connections(&self, now_ms: u64) -> bool {
        self.guest
            .woken_ms
            .is_some_and(|it| now_ms.abs_diff(it) < WAKE_HOLD_MS_MAX)
    }

    /// The slots that its disks get at a boot. If there are any, that of the cloud-init drive follows.
    pub fn slots_at_boot(&self, schema: u32) -> Option<Vec<u8>> {
        let slots = self.spec.disks.iter().skip(1).zip(1..).map(|it| it.1);
        let slots = slots.chain((self.spec.disks.len() > 1).then_some(super::live::SEED_SLOT));
        (schema >= 11 && !self.guest.settings.uses_runner_driver()).then(|| slots.collect())
    }

    /// Call this before the VM gets a placement. Saved memory, and an instance on a lost node, keep their devices.
    pub(crate) fn choose_devices(&mut self, placed: Generation, schema: u32) {
        let may_still_run = self.evicted.is_some() || self.must_fence;
        let boots = self.memory.is_none() && self.wanted == Wanted::Running;
        if schema >= 12 && !may_still_run && (boots || self.guest.devices.is_some()) {
            let had_them = self
                .guest
                .devices
                .is_some_and(|it| it.has_portable_offloads);
            let set = DeviceSet {
                placed,
                has_portable_offloads: if boots { schema >= 13 } else { had_them },
            };
            self.guest.devices = (!self.guest.settings.uses_runner_driver()).then_some(set);
        }
    }

    /// The number of queue pairs of its tap device.
    pub fn network_queues(&self) -> u32 {
        match self.guest.devices.is_some() && !self.guest.settings.uses_runner_driver() {
            true => self.spec.cpus.min(NETWORK_QUEUES_MAX),
            false => 1,
        }
    }

    pub fn wakes_on_traffic(&self) -> bool {
        match self.guest.role {
            None => self.is_paused(),
            Some(_) => {
                self.wanted == Wanted::Suspended && self.sandbox().is_some_and(|it| it.auto_resume)
            }
        }
    }
}

impl State {
    /// The VM keeps its address unless it changes networks.
    pub(crate) fn configure_guest(&mut self, name: &Name, settings: &VmSettings) {
        if self
            .vms
            .get(name)
            .is_some_and(|it| it.guest.settings.network != settings.network)
        {
            self.release_address(name);
            let is_counted = self.schema >= 10;
            if let Some(vm) = self
                .vms
                .get_mut(name)
                .filter(|it| is_counted && it.guest.hardware.is_some())
            {
                *vm.guest.network_changes.get_or_insert(0) += 1;
            }
        }
        if let Some(vm) = self.vms.get_mut(name) {
            let network = settings
                .network
                .as_ref()
                .and_then(|it| self.networks.get_mut(it));
            vm.guest.address = vm.guest.address.or_else(|| network?.allocate(name));
            vm.guest.settings = settings.clone();
        }
    }

    pub(crate) fn report_guest(
        &mut self,
        name: &Name,
        generation: Generation,
        report: &GuestReport,
        at_ms: u64,
    ) -> Result<(), Refused> {
        let node = self.vm(name)?.placement.map(|it| it.node);
        let (cpu, schema) = (node.and_then(|it| self.cpu_of(it)), self.schema);
        let vm = self.vm(name)?;
        if vm.placement.is_none_or(|it| it.generation != generation) {
            return Err(Refused::Stale(name.clone()));
        }
        match report {
            GuestReport::Booting(hardware) => {
                (vm.guest.hardware, vm.guest.cpu) = (Some(hardware.clone()), cpu);
                vm.guest.slots = vm.slots_at_boot(schema);
            }
            GuestReport::Migrated { bytes } => vm.guest.migrated_bytes = Some(*bytes),
            GuestReport::IdentitySet => vm.guest.needs_identity = false,
            _ if vm.phase != Phase::Running => return Err(Refused::Stale(name.clone())),
            GuestReport::Ready => {
                (vm.guest.health, vm.guest.woken_ms) = (Health::Ready, None);
                self.event(name, at_ms, "health check passed".to_owned());
            }
            GuestReport::Unhealthy { why } => {
                vm.guest.health = Health::Unhealthy;
                let restarts = vm
                    .guest
                    .settings
                    .health
                    .as_ref()
                    .is_some_and(|it| it.restart);
                self.event(name, at_ms, format!("health check failed: {why}"));
                if restarts {
                    self.restart(name, false, None, at_ms)?;
                }
            }
        }
        Ok(())
    }
}
