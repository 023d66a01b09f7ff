//! The runner driver: microvm.nix runners, and every hypervisor other than QEMU.
//!
//! Each VM has a supervisor process, which outlives the daemon. It attaches the disks, serves the console, and runs the
//! hypervisor as the VM's own user. Firecracker and Cloud Hypervisor are also driven through their APIs, to save and move memory.

#![expect(
    clippy::disallowed_types,
    reason = "transfers are shared between steps, and nothing waits while it holds the lock"
)]

pub mod clones;
mod cloud_hypervisor;
mod command_line;
mod disks;
mod firecracker;
mod instance;
mod loop_device;
mod peer;
mod snapshot;
pub mod supervisor;
mod vmlinux;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use blixard_api::client::{ReadWrite, Stream};
use blixard_api::model::{Generation, Name, VmSpec};
use blixard_api::platform::Vmm;
use tokio::io::AsyncRead;
use tokio::process::Command;

use super::qemu::{self, Qemu};
use super::{Activity, Devices, HypervisorError, VmInstance, log, pages, process, sandbox};
use crate::memory::{Capture, Paging};
use crate::{Result, StartMode};
use instance::Marker;
pub(super) use instance::Supervised;

/// In the data directory. It holds one subdirectory per instance.
pub(super) const DIRECTORY: &str = "runners";
const GC_ROOT_WAIT_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
pub(super) struct Runner {
    /// Instance directories and console logs are laid out as in the QEMU driver.
    pub(super) layout: Qemu,
    migrations: Arc<Mutex<BTreeMap<Generation, cloud_hypervisor::Switchover>>>,
}

impl Runner {
    pub(super) fn new(qemu: &Qemu) -> io::Result<Self> {
        let machines = qemu.machines.with_file_name(DIRECTORY);
        std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700)
            .recursive(true)
            .create(&machines)?;
        Ok(Self {
            layout: Qemu {
                machines,
                ..qemu.clone()
            },
            migrations: Arc::default(),
        })
    }

    pub(super) fn has(&self, name: &Name, generation: Generation) -> bool {
        self.layout.folder(name, generation).exists()
    }

    pub(super) async fn list(&self) -> Result<Vec<VmInstance>> {
        let mut found = Vec::new();
        for (name, generation, directory) in qemu::folders(&self.layout.machines)? {
            if log::is_full(&self.layout.log(&name)) {
                self.layout.cut_log(&name).await;
            }
            match Supervised::open(directory) {
                Ok(vm) => found.extend(vm.status()?.map(|status| VmInstance {
                    name,
                    generation,
                    status,
                })),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(found)
    }

    pub(super) async fn remove_exited(&self, name: &Name) -> Result {
        for (_, generation, directory) in qemu::folders(&self.layout.machines)?
            .into_iter()
            .filter(|it| it.0 == *name)
        {
            if process::of(&directory)?.is_none() {
                self.end(&VmInstance {
                    name: name.clone(),
                    generation,
                    status: super::Status::Off,
                })
                .await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn usage(
        &self,
        name: &Name,
        generation: Generation,
    ) -> Option<crate::drivers::Usage> {
        let vm = Supervised::open(self.layout.folder(name, generation)).ok()?;
        tokio::task::spawn_blocking(move || vm.usage())
            .await
            .ok()?
            .ok()
    }

    fn open(&self, vm: &VmInstance) -> io::Result<Supervised> {
        Supervised::open(self.layout.folder(&vm.name, vm.generation))
    }

    fn migrations(&self) -> MutexGuard<'_, BTreeMap<Generation, cloud_hypervisor::Switchover>> {
        self.migrations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn launch(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
        start: StartMode,
    ) -> Result {
        self.remove_exited(&spec.name).await?;
        let directory = self.layout.prepare(spec, generation, devices)?;
        if let Some(runner) = &devices.runner {
            orchestrator_runtime::program::run(
                Command::new("nix-store")
                    .args(["--realise", runner, "--indirect", "--add-root"])
                    .arg(directory.join("gc-root")),
                "",
                GC_ROOT_WAIT_MAX,
            )
            .await?;
        }
        let mut launch =
            instance::Launch::new(&self.layout, devices.vmm, spec.resources(), generation)?;
        launch.log = self.layout.log(&spec.name);
        launch.tap = devices.interface.as_ref().map(|it| it.tap.clone());
        launch.shares.clone_from(&devices.shares);
        launch.disks = spec
            .disks
            .iter()
            .map(|it| match devices.blockdevs.get(&it.name) {
                Some(options) => disks::Disk::Blockdev(options.clone()),
                None => disks::Disk::Export(devices.export(&it.name).to_owned()),
            })
            .collect();
        command_line::fill(&mut launch, spec, devices, start)?;
        if let Some(image) = &devices.image {
            self.layout.map_image(image, &directory).await?;
            launch
                .links
                .insert("memory".to_owned(), directory.join(pages::RAM_FILE));
        }
        Supervised::spawn(directory, launch, start).await?;
        Ok(())
    }

    pub(super) async fn power_down(&self, vm: &VmInstance) -> Result {
        // A guest that cannot be told is killed after its `stop_wait_s`, like one that ignores the power button.
        if let Err(error) = self.open(vm)?.request_shutdown().await {
            tracing::debug!(vm = %vm.name, %error, "cannot ask the guest to shut down");
        }
        Ok(())
    }

    pub(super) async fn end(&self, vm: &VmInstance) -> Result {
        match self.open(vm) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            opened => opened?.kill().await?,
        }
        self.migrations().remove(&vm.generation);
        std::fs::remove_dir_all(self.layout.folder(&vm.name, vm.generation))?;
        sandbox::remove(&self.layout.folder(&vm.name, vm.generation));
        Ok(())
    }

    pub(super) async fn pause(&self, vm: &VmInstance) -> Result {
        Ok(self.open(vm)?.pause().await?)
    }

    pub(super) async fn resume(&self, vm: &VmInstance) -> Result {
        self.migrations().remove(&vm.generation);
        Ok(self.open(vm)?.resume().await?)
    }

    pub(super) async fn activity(&self, vm: &VmInstance) -> Result<Activity> {
        let vm = self.open(vm)?;
        tokio::task::spawn_blocking(move || Ok(vm.activity()?))
            .await
            .map_err(io::Error::from)?
    }

    /// A paused VM is being suspended, and a running one migrated.
    pub(super) async fn send(
        &self,
        vm: &VmInstance,
        line: impl ReadWrite + 'static,
        downtime_max: Duration,
    ) -> Result {
        let source = self.open(vm)?;
        if source.has(Marker::Paused) {
            snapshot::save(&source, line).await?;
        } else if source.launch.vmm == Vmm::CloudHypervisor {
            let switchover = cloud_hypervisor::send(&source, Box::new(line), downtime_max).await?;
            self.migrations().insert(vm.generation, switchover);
        } else {
            return Err(HypervisorError(format!(
                "{} cannot migrate live",
                source.launch.vmm
            )));
        }
        // The guest believes that the writes in the host's page cache are on its disks.
        Ok(source.request(supervisor::FLUSH).await?)
    }

    pub(super) async fn finish_sending(&self, vm: &VmInstance) -> Result {
        let Some(switchover) = self.migrations().remove(&vm.generation) else {
            return Ok(());
        };
        Ok(switchover.finish().await?)
    }

    pub(super) async fn recall(
        &self,
        vm: &VmInstance,
        memory: impl AsyncRead + Unpin + Send,
    ) -> Result {
        Ok(snapshot::load(&self.open(vm)?, memory).await?)
    }

    pub(super) fn paging(&self, vm: &VmInstance) -> io::Result<Paging> {
        match self.open(vm)?.launch.vmm {
            Vmm::Firecracker => self.layout.find_paging(vm),
            _ => Ok(Paging::Stream("only QEMU and Firecracker save by pages")),
        }
    }

    pub(super) async fn capture(&self, vm: &VmInstance) -> Result<Capture> {
        let source = self.open(vm)?;
        let capture = snapshot::capture(&source, &self.layout).await?;
        source.request(supervisor::FLUSH).await?;
        Ok(capture)
    }

    pub(super) async fn connect_agent(
        &self,
        name: &Name,
        generation: Generation,
    ) -> io::Result<Stream> {
        Ok(Box::new(
            Supervised::open(self.layout.folder(name, generation))?
                .connect_agent()
                .await?,
        ))
    }

    pub(super) async fn connect_migration(
        &self,
        name: &Name,
        generation: Generation,
    ) -> io::Result<Stream> {
        cloud_hypervisor::receive(Supervised::open(self.layout.folder(name, generation))?).await
    }
}
