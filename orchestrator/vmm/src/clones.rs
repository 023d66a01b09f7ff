//! Runs function instances on QEMU or on Firecracker.

use std::io;
use std::path::{Path, PathBuf};

use blixard_api::config::FunctionsConfig;
use blixard_api::model::{Name, Resources};
use blixard_api::platform::{Feature, Platform, Vmm};
use tokio::net::UnixStream;

use crate::qemu::{Qemu, clones as qemu};
use crate::runner::clones as firecracker;

#[derive(Debug)]
pub struct Cloner {
    qemu: qemu::Cloner,
    vmm: Vmm,
    spares: usize,
    /// A compatibility key: a snapshot can be restored on any node with the same value.
    pub platform: String,
}

#[derive(Debug)]
pub enum MicroVm {
    Qemu(Box<qemu::MicroVm>),
    Firecracker(firecracker::MicroVm),
}

impl Cloner {
    pub async fn new(
        config: &FunctionsConfig,
        node: &Qemu,
        host: &Platform,
        directory: PathBuf,
    ) -> io::Result<Self> {
        firecracker::kill_leftovers(&directory).await?;
        let qemu = qemu::Cloner::new(node, directory)?;
        let has_firecracker = host.hypervisors.contains(&Vmm::Firecracker)
            && host.features.contains(&Feature::UserNetwork);
        let (vmm, platform) = match config.hypervisor {
            None | Some(Vmm::Firecracker) if has_firecracker => (
                Vmm::Firecracker,
                format!(
                    "{}/{}",
                    firecracker::snapshot_format().await?,
                    qemu::host_cpu()?
                ),
            ),
            None | Some(Vmm::Qemu) => (Vmm::Qemu, qemu.platform.clone()),
            Some(_) => {
                return Err(io::Error::other(
                    "`functions.hypervisor` must be qemu, or firecracker on a node with root, KVM, firecracker and slirp4netns",
                ));
            }
        };
        Ok(Self {
            qemu,
            vmm,
            spares: config.spare_processes.into(),
            platform,
        })
    }

    /// Versions that were deployed on QEMU keep running there after Firecracker is installed.
    pub fn other_platform(&self) -> Option<String> {
        (self.vmm != Vmm::Qemu).then(|| self.qemu.platform.clone())
    }

    pub async fn boot(
        &self,
        snapshot: &Path,
        size: Resources,
        disk: &Name,
        arguments: &str,
    ) -> io::Result<(MicroVm, UnixStream)> {
        match self.vmm {
            Vmm::Qemu => self
                .qemu
                .boot(snapshot, size, disk, arguments)
                .await
                .map(|(vm, port)| (MicroVm::Qemu(Box::new(vm)), port)),
            _ => firecracker::MicroVm::boot(&self.qemu.qemu, snapshot, size, disk, arguments)
                .await
                .map(|(vm, port)| (MicroVm::Firecracker(vm), port)),
        }
    }

    /// `prepare` gets the hypervisor's UID, and finishes before the guest runs.
    pub async fn restore<T, F: Future<Output = io::Result<T>>>(
        &self,
        platform: &str,
        snapshot: &Path,
        size: Resources,
        prepare: impl FnOnce(Option<u32>) -> F,
    ) -> io::Result<(MicroVm, UnixStream, T)> {
        match platform == self.qemu.platform {
            true => self
                .qemu
                .restore(snapshot, size, prepare)
                .await
                .map(|(vm, port, it)| (MicroVm::Qemu(Box::new(vm)), port, it)),
            false => firecracker::MicroVm::restore(&self.qemu.qemu, snapshot, size, prepare)
                .await
                .map(|(vm, port, it)| (MicroVm::Firecracker(vm), port, it)),
        }
    }

    /// Like [`Self::restore`], but boots on QEMU, because a snapshot cannot have a PCI device.
    pub async fn boot_with_devices<T, F: Future<Output = io::Result<T>>>(
        &self,
        snapshot: &Path,
        size: Resources,
        command_line: &str,
        devices: &[blixard_api::hardware::PciAddress],
        prepare: impl FnOnce(Option<u32>) -> F,
    ) -> io::Result<(MicroVm, UnixStream, T)> {
        let (vm, port, prepared) = self
            .qemu
            .boot_with_devices(snapshot, size, command_line, devices, prepare)
            .await?;
        Ok((MicroVm::Qemu(Box::new(vm)), port, prepared))
    }

    pub fn sweep(&self) {
        self.qemu.sweep();
    }

    /// Keeps spare QEMU processes of the size that most functions have.
    pub async fn refill_spares(&self, versions: &[blixard_api::function::Version]) {
        let mut counts = std::collections::BTreeMap::<_, usize>::new();
        for version in versions
            .iter()
            .filter(|it| it.platform == self.qemu.platform)
        {
            *counts.entry((version.cpus, version.memory_mb)).or_default() += 1;
        }
        let size = counts
            .into_iter()
            .max_by_key(|it| it.1)
            .map(|((cpus, memory_mb), _)| Resources { cpus, memory_mb });
        if let Err(error) = self.qemu.refill_spares(size, self.spares).await {
            tracing::debug!(%error, "cannot start a spare QEMU process");
        }
    }
}

impl MicroVm {
    pub async fn save(self, snapshot: &Path) -> io::Result<()> {
        match self {
            Self::Qemu(vm) => vm.save(snapshot).await,
            Self::Firecracker(vm) => vm.save(snapshot).await,
        }
    }

    pub async fn console(&mut self) -> io::Result<String> {
        match self {
            Self::Qemu(vm) => vm.console().await,
            Self::Firecracker(vm) => Ok(vm.console()),
        }
    }

    /// The UID of its hypervisor, unless that is the daemon's.
    pub fn user(&self) -> Option<u32> {
        match self {
            Self::Qemu(vm) => vm.user,
            Self::Firecracker(vm) => Some(vm.user()),
        }
    }

    pub fn set_running(&mut self, runs: bool) {
        match self {
            Self::Qemu(vm) => vm.set_running(runs),
            Self::Firecracker(vm) => vm.set_running(runs),
        }
    }
}
