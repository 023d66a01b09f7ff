//! Chooses a VM's virtual hardware at boot, and prepares its network card, cloud-init drive and firmware.

use std::path::PathBuf;

use blixard_api::definition::{Firmware, Hardware};
use blixard_api::function::SecretValue;
use blixard_api::model::{DiskSpec, Generation, Name};
use serde_json::{Value, json};

use super::{Agent, StepError};
use crate::guest::cloud_init;
use crate::storage::Storage;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{GuestReport, Refused, State, Vm, VmChange};
use orchestrator_vmm::memory::image::Header;
use orchestrator_vmm::memory::pager::Image;
use orchestrator_vmm::{Devices, Hypervisor, HypervisorError, qemu};

/// A VM that fails to launch on this many further nodes stays on the last one, which keeps retrying.
const OTHER_NODES_MAX: usize = 2;
/// Firecracker has no machine types, so that field records the snapshot version of the Firecracker that booted the VM.
const FIRECRACKER_MACHINE: &str = "firecracker-snapshot-";
/// Where Debian, Arch and Fedora install OVMF.
const UEFI_FIRMWARE: [&str; 3] = [
    "/usr/share/ovmf/OVMF.fd",
    "/usr/share/edk2/x64/OVMF.4m.fd",
    "/usr/share/edk2/ovmf/OVMF_CODE.fd",
];

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Records the hardware before the guest runs, so that any node can recreate it for a migration or resume.
    pub(super) async fn boot(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        let (mut hardware, is_same_cpu) = self.cluster.known().look(|state| {
            let hardware = state.boot_hardware(vm, self.hypervisor.default_hardware());
            (hardware, state.has_booted_on_cpu_of(vm, self.cluster.me))
        });
        if let Some((major, minor)) = self.snapshot_version(vm).await {
            hardware.machine_type = format!("{FIRECRACKER_MACHINE}{major}.{minor}");
        }
        let is_from_image = |it: &DiskSpec| vm.images.contains_key(&it.name);
        hardware.has_cloud_init_drive = vm.guest.settings.configures_guest()
            || vm.spec.disks.first().is_some_and(is_from_image);
        let command = VmChange::Guest {
            vm: vm.spec.name.clone(),
            generation,
            report: GuestReport::Booting(hardware.clone()),
        };
        let (mut hardware, mut slots) = (Some(hardware), vm.guest.slots.clone());
        let has_same_slots = self
            .cluster
            .known()
            .look(|state| slots == vm.slots_at_boot(state.schema));
        if hardware != vm.guest.hardware || !is_same_cpu || !has_same_slots {
            match self.cluster.commit(None, command).await {
                // During an upgrade, the VM must be able to migrate to an older node.
                Err(AskError::TooNew) => hardware = None,
                recorded => drop(recorded?),
            }
            slots = self
                .cluster
                .current()
                .await?
                .look(|state| state.vms.get(&vm.spec.name)?.guest.slots.clone());
        }
        let mut devices = self.devices(vm, generation, hardware).await?;
        devices.slots = slots;
        let pci = self
            .pci
            .reserve(&vm.guest.settings.devices)
            .await
            .map_err(StepError::Lacks)?;
        devices.pci.clone_from(&pci.addresses);
        self.add_ceph_volumes(vm, &mut devices).await?;
        self.still_ours()?;
        self.hypervisor
            .start_with(&vm.spec, generation, &devices)
            .await
            .map_err(|error| self.launch_error(vm, error))?;
        self.record_clients(vm, generation).await
    }

    /// `None` for other hypervisors, and for a flake, whose closure fixes its hypervisor.
    async fn snapshot_version(&self, vm: &Vm) -> Option<(u32, u32)> {
        let settings = &vm.guest.settings;
        match settings.vmm() == blixard_api::platform::Vmm::Firecracker && settings.runner.is_none()
        {
            true => self.hypervisor.firecracker_snapshot_version().await,
            false => None,
        }
    }

    /// Why this node cannot load the VM's saved memory, as far as is known without an attempt.
    pub(super) async fn memory_obstacle(&self, vm: &Vm) -> Option<String> {
        if let Some(why) = self
            .cluster
            .known()
            .look(|state| state.memory_mismatch(vm, self.cluster.me))
        {
            return Some(why);
        }
        let (major, minor) = vm
            .guest
            .hardware
            .as_ref()?
            .machine_type
            .strip_prefix(FIRECRACKER_MACHINE)?
            .split_once('.')?;
        let has = self.snapshot_version(vm).await?;
        (has.0 != major.parse::<u32>().ok()? || has.1 < minor.parse().ok()?).then(|| format!("its Firecracker reads snapshot version {}.{}, and the memory has version {major}.{minor}", has.0, has.1))
    }

    /// The cause may be the node or the VM, so a few other nodes get a try. Saved memory is worth trying them all.
    pub(super) fn launch_error(&self, vm: &Vm, error: HypervisorError) -> StepError {
        let has_other =
            |state: &State| orchestrator_state::scheduler::elsewhere(state, vm).is_some();
        match (vm.memory.is_some() || vm.unfit.len() < OTHER_NODES_MAX)
            && self.cluster.known().look(has_other)
        {
            true => StepError::Launch(error),
            false => error.into(),
        }
    }

    /// Starts an instance that waits for the VM's memory.
    pub(super) async fn start_incoming(
        &self,
        vm: &Vm,
        generation: Generation,
        image: Option<Header>,
    ) -> Result<(), StepError> {
        let known = self.cluster.known();
        let hardware = known.look(|state| state.continued_hardware(vm, self.cluster.me));
        let mut devices = self.devices(vm, generation, hardware).await?;
        devices.image = image.map(|header| {
            let export = self
                .cluster
                .known()
                .look(|state| state.export(&vm.spec.name.of_memory()));
            Box::new(Image::of_vm(
                header,
                export.into(),
                self.disks.socket().to_owned(),
            ))
        });
        self.add_ceph_volumes(vm, &mut devices).await?;
        self.hypervisor
            .receive_with(&vm.spec, generation, &devices)
            .await?;
        self.record_clients(vm, generation).await
    }

    async fn add_ceph_volumes(&self, vm: &Vm, devices: &mut Devices) -> Result<(), StepError> {
        add_blockdevs(&self.disks, vm, devices).await?;
        for share in &mut devices.shares {
            let Some(volume) = share.volume() else {
                continue;
            };
            let conf = self.disks.share_conf(&volume).await?;
            share.source = conf
                .ok_or_else(|| StepError::Lacks(format!("the cephfs volume `{volume}`")))?
                .display()
                .to_string();
        }
        // Ceph may have taken long enough for this node to lose the VM and regain its lease.
        if !devices.blockdevs.is_empty() {
            self.check_still_placed(vm).await?;
        }
        Ok(())
    }

    /// Without `hardware`, this only checks that the node has the VM's network and firmware.
    pub(super) async fn devices(
        &self,
        vm: &Vm,
        generation: Generation,
        hardware: Option<Hardware>,
    ) -> Result<Devices, StepError> {
        let mut devices = disk_devices(&self.cluster, vm);
        devices.vmm = vm.guest.settings.vmm();
        devices.runner.clone_from(&vm.guest.settings.runner);
        devices.has_balloon = vm.guest.settings.shares.is_empty()
            && vm.guest.settings.devices.is_empty()
            && self.cluster.known().look(|state| state.schema >= 11);
        for share in &vm.guest.settings.shares {
            let path = PathBuf::from(&share.source);
            if share.volume().is_none()
                && !tokio::task::spawn_blocking(move || path.is_dir())
                    .await
                    .unwrap_or(false)
            {
                return Err(StepError::Lacks(format!(
                    "the shared directory {}",
                    share.source
                )));
            }
            devices.shares.push(share.clone());
        }
        if vm.guest.settings.egress.is_some() {
            self.overlay
                .egress()
                .sync()
                .await
                .map_err(|error| StepError::opening(&error, error.to_string()))?;
        }
        if let Some(network) = &vm.guest.settings.network {
            // A cancelled migration or an eviction gets no tap device, and waiting for one would delay the VM's next step.
            let interface = tokio::select! {
                biased;
                interface = self.overlay.interface(generation) => interface,
                () = self.wait_until_superseded(&vm.spec.name, generation) => {
                    return Err(Refused::Stale(vm.spec.name.clone()).into());
                }
            };
            devices.interface =
                Some(interface.map_err(|why| {
                    StepError::opening(&why, format!("network `{network}`: {why}"))
                })?);
        }
        if hardware
            .as_ref()
            .map(|it| it.firmware)
            .or(vm.guest.settings.firmware)
            == Some(Firmware::Uefi)
        {
            let candidates = self
                .uefi_firmware
                .clone()
                .map_or_else(|| UEFI_FIRMWARE.map(PathBuf::from).to_vec(), |it| vec![it]);
            let found = candidates.iter().find_map(|it| it.canonicalize().ok());
            devices.uefi_firmware = Some(found.ok_or_else(|| {
                StepError::Lacks(
                    "the UEFI firmware; install OVMF (Debian: ovmf), or set `uefi_firmware`"
                        .to_owned(),
                )
            })?);
        }
        if hardware.as_ref().is_some_and(|it| it.has_cloud_init_drive) {
            devices.cloud_init = Some(cloud_init_drive(&self.cluster, &self.disks, vm).await?);
        }
        devices.hardware = hardware;
        Ok(devices)
    }

    /// Returns once the VM is neither placed with this generation nor migrating to it.
    async fn wait_until_superseded(&self, name: &Name, generation: Generation) {
        let is_current = |state: &State| {
            state.vms.get(name).is_some_and(|vm| {
                [vm.placement, vm.moving.map(|it| it.to)]
                    .into_iter()
                    .flatten()
                    .any(|it| it.generation == generation)
            })
        };
        self.cluster.known().until(|it| !is_current(it)).await;
    }
}

/// Adds QEMU's options for the disks that are in Ceph.
pub(super) async fn add_blockdevs(
    disks: &impl Storage,
    vm: &Vm,
    devices: &mut Devices,
) -> Result<(), StepError> {
    for disk in &vm.spec.disks {
        if let Some(options) = disks.blockdev(&disk.name).await? {
            devices.blockdevs.insert(disk.name.clone(), options);
        }
    }
    Ok(())
}

/// The exports and slots of the VM's disks, and the devices that the cluster state has chosen.
pub(super) fn disk_devices(cluster: &Cluster, vm: &Vm) -> Devices {
    let export = |disk: &DiskSpec| {
        (
            disk.name.clone(),
            cluster.known().look(|state| state.export(&disk.name)),
        )
    };
    let mut devices = Devices::default();
    devices.exports = vm.spec.disks.iter().map(export).collect();
    devices.slots.clone_from(&vm.guest.slots);
    devices.created_ms = Some(vm.guest.created_ms);
    if let Some(set) = vm
        .guest
        .devices
        .filter(|_| !vm.guest.settings.uses_runner_driver())
    {
        let hash = blake3::hash(format!("{}.{}", vm.spec.name, set.placed).as_bytes());
        devices.generation_id = hash
            .as_bytes()
            .first_chunk()
            .copied()
            .map(u128::from_le_bytes);
        devices.has_io_thread = true;
        devices.has_portable_offloads = set.has_portable_offloads;
        devices.network_queues = Some(vm.network_queues());
    }
    devices
}

pub(super) async fn cloud_init_drive(
    cluster: &Cluster,
    disks: &impl Storage,
    vm: &Vm,
) -> Result<Vec<u8>, StepError> {
    let mut definition = vm.definition();
    for (variable, name) in &vm.guest.settings.secrets {
        let value = open_secret(cluster, name).await?;
        if value.is_binary() {
            return Err(HypervisorError(format!("secret `{name}` is binary, so it cannot be the variable {variable}; mount it with --secret-file")).into());
        }
        definition.settings.env.insert(variable.clone(), value.0);
    }
    let mut secret_files = Vec::new();
    for (file, name) in &vm.guest.settings.secret_files {
        let content = open_secret(cluster, name).await?.to_bytes();
        secret_files.push((
            file.as_str(),
            content.ok_or_else(|| StepError::Lacks(format!("the secret `{name}`")))?,
        ));
    }
    let mounts = guest_disks(disks, vm, vm.guest.settings.mounts.values()).await;
    let drive = cloud_init::drive(&definition, mounts, &secret_files, vm.guest.network_changes);
    Ok(drive
        .map_err(|error| HypervisorError(format!("cannot build the cloud-init drive: {error}")))?)
}

async fn open_secret(cluster: &Cluster, name: &Name) -> Result<SecretValue, StepError> {
    let sealed = cluster
        .known()
        .look(|state| state.functions.secrets.get(name).cloned());
    let sealed = sealed.ok_or_else(|| StepError::Lacks(format!("the secret `{name}`")))?;
    Ok(SecretValue(cluster.unseal(&sealed.0).await?))
}

/// Describes some of the VM's disks to its guest agent.
pub(super) async fn guest_disks(
    disks: &impl Storage,
    vm: &Vm,
    names: impl Iterator<Item = &Name>,
) -> Vec<Value> {
    let mut described = Vec::new();
    for name in names {
        let Some((index, disk)) = vm
            .spec
            .disks
            .iter()
            .enumerate()
            .find(|it| it.1.name == *name)
        else {
            continue;
        };
        let path = vm
            .guest
            .settings
            .mounts
            .iter()
            .find(|it| it.1 == name)
            .map(|it| it.0);
        let opened_by = vm
            .guest
            .attached
            .get(name)
            .map(|it| it.1)
            .or(vm.placement.map(|it| it.generation));
        described.push(json!({
            "volume": name.local(),
            // An older agent formats a volume if an earlier one of this `name` failed to format, so the name never repeats.
            "name": format!("{}.{}", name.local(), opened_by.unwrap_or_default()),
            "serial": (!vm.guest.settings.uses_runner_driver()).then(|| qemu::serial(&vm.spec, name)),
            "index": index,
            "size_bytes": orchestrator_state::mb_from_gb(disk.size_gb).saturating_sub(1) << 20,
            "path": path.map_or("", String::as_str),
            "is_new": path.is_some() && disks.is_new(name).await,
        }));
    }
    described
}
