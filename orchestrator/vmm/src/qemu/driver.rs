//! Starts a QEMU instance, and drives it over QMP.

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU16;
use std::path::Path;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::Hardware;
use blixard_api::model::{Generation, Name, VmSpec};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::spawn_blocking;

use super::command_line::{self, Machine};
use super::launcher::Launcher;
use super::{
    Accelerator, LOG_START, LOOK_EVERY, LOOK_WAIT_MAX, Qemu, failed, fencing, files, hotplug, ports,
};
use crate::memory::{Capture, Paging};
use crate::{
    Activity, Capabilities, Devices, Hypervisor, HypervisorError, Result, StartMode, VmInstance,
    boot_failure, log, pages, process, qmp, sandbox, shares, socket,
};

const LOG_CHUNK_BYTES_MAX: u64 = 1 << 20;
/// How long QEMU may take to quit before it is killed.
const END_WAIT_MAX: Duration = Duration::from_secs(10);

impl Qemu {
    pub(crate) async fn launch(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
        mode: StartMode,
    ) -> Result {
        let folder = self.prepare(spec, generation, devices)?;
        let servers = shares::serve(&devices.shares, &folder).await?;
        if let Some(image) = &devices.image {
            self.map_image(image, &folder).await?;
        }
        let machine = Machine {
            spec,
            devices,
            beginning: mode,
            accelerator: self.accelerator,
            version: self.version,
            has_vhost_net: self.accelerator == Accelerator::Kvm && has_vhost_net(),
            log: &self.log(&spec.name),
            disks: &self.disks,
        };
        let launcher = Launcher {
            qemu: self.clone(),
            directory: folder.clone(),
            user: sandbox::user(generation),
            size: spec.resources(),
            pins_memory: !devices.pci.is_empty(),
        };
        launcher
            .daemonize(machine.arguments(), devices.image.is_some())
            .await?;
        servers.keep_running();
        std::fs::remove_file(folder.join(pages::RAM_FILE)).ok();
        if let Err(error) =
            process::of(&folder).and_then(|pid| pid.map_or(Ok(()), |pid| launcher.confine(pid)))
        {
            tracing::warn!(machine = %spec.name, %error, "cgroups are unavailable, so the VM runs without resource limits");
        }
        Ok(())
    }
}

impl Hypervisor for Qemu {
    async fn list(&self) -> Result<Vec<VmInstance>> {
        self.list_with(None).await
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            cpus_max: command_line::CPUS_MAX,
        }
    }

    fn default_hardware(&self) -> Hardware {
        command_line::default_hardware(self.version, self.accelerator)
    }

    async fn lacks(&self, spec: &VmSpec) -> Result<Option<String>> {
        for path in [&spec.kernel, &spec.initrd].into_iter().flatten() {
            if let Some(why) = files::look(path).await? {
                return Ok(Some(format!("{}: {why}", path.display())));
            }
        }
        Ok(None)
    }

    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result {
        self.start_with(spec, generation, &Devices::default()).await
    }

    async fn start_with(&self, spec: &VmSpec, generation: Generation, devices: &Devices) -> Result {
        self.launch(spec, generation, devices, StartMode::Boot)
            .await
    }

    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result {
        self.receive_with(spec, generation, &Devices::default())
            .await
    }

    async fn receive_with(&self, spec: &VmSpec, generation: Generation, with: &Devices) -> Result {
        self.launch(spec, generation, with, StartMode::Incoming)
            .await
    }

    fn remembered(&self) -> BTreeSet<Name> {
        let logs = std::fs::read_dir(&self.logs).into_iter().flatten();
        let logs = logs.filter_map(|it| {
            it.ok()?
                .file_name()
                .to_str()?
                .split_once(".log")?
                .0
                .parse()
                .ok()
        });
        let instances = self.folders().into_iter().flatten();
        instances.map(|(name, ..)| name).chain(logs).collect()
    }

    async fn forget(&self, name: &Name) -> Result {
        // Remove the directories of instances that exited on their own.
        let leftovers = self.folders().map_err(failed(&self.machines))?;
        for (_, _, path) in leftovers.iter().filter(|(it, ..)| it == name) {
            if process::of(path).map_err(failed(path))?.is_none() {
                std::fs::remove_dir_all(path).map_err(failed(path))?;
            }
        }
        sandbox::sweep(&self.machines);
        let log = self.log(name);
        log::delete(&log).map_err(failed(&log))
    }

    async fn send<L>(&self, vm: &VmInstance, stream: L, downtime_max: Duration) -> Result
    where
        L: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        self.send_over(vm, stream, downtime_max).await
    }

    async fn give_up_sending(&self, vm: &VmInstance) -> Result {
        self.resume(vm).await
    }

    async fn power_down(&self, machine: &VmInstance) -> Result {
        let folder = self.folder_of(machine);
        qmp::tell(&folder, "system_powerdown", json!({}))
            .await
            .map(drop)
    }

    async fn end(&self, machine: &VmInstance) -> Result {
        let folder = self.folder_of(machine);
        let quits = qmp::tell(&folder, "quit", json!({}));
        // Kill an unresponsive QEMU immediately. It may also have exited already.
        let is_deaf = tokio::time::timeout(LOOK_WAIT_MAX, quits).await.is_err();
        let began = tokio::time::Instant::now();
        // Wait for the process: QEMU closes its socket long before it releases its disks.
        while let Some(pid) = process::of(&folder).map_err(failed(&folder))? {
            if is_deaf || began.elapsed() > END_WAIT_MAX {
                process::kill(pid);
                pages::unmap(&folder);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        std::fs::remove_dir_all(&folder).map_err(failed(&folder))?;
        sandbox::remove(&folder);
        Ok(())
    }

    async fn pause(&self, machine: &VmInstance) -> Result {
        let folder = self.folder_of(machine);
        fencing::take_over(&folder);
        qmp::tell(&folder, "stop", json!({})).await.map(drop)
    }

    async fn resume(&self, machine: &VmInstance) -> Result {
        let folder = self.folder_of(machine);
        fencing::take_over(&folder);
        // An abandoned migration may have paused the VM.
        qmp::tell(&folder, "migrate_cancel", json!({})).await?;
        // A guest can enter ACPI S3 even though it is disabled. The command fails harmlessly if the guest is awake.
        qmp::tell(&folder, "system_wakeup", json!({})).await.ok();
        qmp::tell(&folder, "cont", json!({})).await?;
        // Bridges learn the guest's location from this. It may have been suspended on another node.
        let schedule = json!({"initial": 50, "max": 550, "rounds": 5, "step": 100});
        qmp::tell(&folder, "announce-self", schedule).await.ok();
        Ok(())
    }

    async fn activity(&self, machine: &VmInstance) -> Result<Activity> {
        let folder = self.folder_of(machine);
        let status = qmp::tell(&folder, "query-status", json!({})).await?;
        if status["status"] != "running" {
            return Err(HypervisorError("the VM is not running".to_owned()));
        }
        let said = qmp::tell(&folder, "query-blockstats", json!({})).await?;
        let disks = said.as_array().into_iter().flatten();
        let written = disks.filter_map(|disk| disk["stats"]["wr_bytes"].as_u64());

        Ok(Activity {
            busy: process::of(&folder)
                .map_err(failed(&folder))?
                .and_then(process::busy)
                .ok_or_else(|| HypervisorError("QEMU has exited".to_owned()))?,
            written_bytes: written.sum(),
            connections: ports::connections(&folder).await?,
            is_kept_awake: is_kept_awake(&folder).await?,
        })
    }

    async fn finish_sending(&self, machine: &VmInstance) -> Result {
        self.finish(machine).await
    }

    async fn recall(&self, machine: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result {
        self.take_memory(machine, memory).await
    }

    fn paging(&self, instance: &VmInstance) -> io::Result<Paging> {
        self.find_paging(instance)
    }

    async fn capture(&self, instance: &VmInstance) -> Result<Capture> {
        self.capture_pages(instance).await
    }

    async fn connect_agent(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        Ok(self.gate_agent(
            name,
            socket::connect(&self.folder(name, generation), "agent").await?,
        ))
    }

    async fn connect_migration(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        let directory = self.folder(name, generation);
        Ok(Box::new(socket::connect(&directory, "incoming").await?))
    }

    async fn connect_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<Stream> {
        let stream = self.enter(name, (generation, port)).await;
        Ok(Box::new(stream.map_err(io::Error::other)?))
    }

    async fn forward_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<Stream> {
        let stream = ports::try_connect(&self.folder(name, generation), port).await;
        Ok(Box::new(stream.map_err(io::Error::other)?))
    }

    async fn forward_udp_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<u16> {
        let forwarded = ports::forward_udp(&self.folder(name, generation), port).await;
        forwarded.map_err(io::Error::other)
    }

    async fn change_disks(&self, vm: &VmInstance, spec: &VmSpec, devices: &Devices) -> Result {
        hotplug::change_disks(&self.folder_of(vm), &self.disks, spec, devices).await
    }

    async fn connect_console(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        Ok(Box::new(self.console(name, generation).await?))
    }

    async fn console_tail(&self, name: &Name, bytes_max: u64) -> Vec<u8> {
        self.console_log(name, bytes_max).await.unwrap_or_default()
    }

    fn has_foreign_log(&self, name: &Name, created_ms: u64) -> bool {
        log::is_foreign(&self.log(name), created_ms)
    }

    async fn console_log(&self, name: &Name, bytes_max: u64) -> io::Result<Vec<u8>> {
        let log = self.log(name);
        spawn_blocking(move || log::end(&log, bytes_max)).await?
    }

    async fn console_log_from(
        &self,
        name: &Name,
        generation: Generation,
        offset: Option<u64>,
    ) -> io::Result<(Vec<u8>, u64)> {
        let (log, start) = (
            self.log(name),
            self.folder(name, generation).join(LOG_START),
        );
        let read = move || {
            let offset = offset.or_else(|| std::fs::read_to_string(start).ok()?.parse().ok());
            let offset = offset.ok_or(io::ErrorKind::NotFound)?;
            log::since(&log, offset, LOG_CHUNK_BYTES_MAX)
        };
        spawn_blocking(read).await?
    }

    fn guest_failure(&self, vm: &VmInstance) -> Option<String> {
        boot_failure::find(&self.folder_of(vm), &self.log(&vm.name))
    }
}

/// Whether a guest process has the keep-awake port open.
async fn is_kept_awake(folder: &Path) -> Result<bool> {
    let said = qmp::tell(folder, "query-chardev", json!({})).await?;
    let mut ports = said.as_array().into_iter().flatten();
    let port = ports.find(|it| it["label"] == command_line::AWAKE);
    Ok(port.is_some_and(|it| it["frontend-open"] == true))
}

/// Opening the device also loads its kernel module.
fn has_vhost_net() -> bool {
    std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/vhost-net")
        .is_ok()
}
