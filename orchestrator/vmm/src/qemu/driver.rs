//! Starts a QEMU instance, and drives it over QMP.

use std::path::Path;
use std::time::Duration;

use blixard_api::client::{ReadWrite, Stream};
use blixard_api::model::{Generation, Name, VmSpec};
use serde_json::json;
use tokio::io::AsyncRead;

use super::command_line::{self, Machine};
use super::launcher::Launcher;
use super::{Accelerator, LOOK_EVERY, LOOK_WAIT_MAX, Qemu, failed, fencing, ports};
use crate::driver::{Driver, Result, StartMode};
use crate::memory::{Capture, Paging};
use crate::{
    Activity, Devices, DriverError, VmInstance, pages, process, qmp, sandbox, shares, socket,
};

/// How long QEMU may take to quit before it is killed.
const END_WAIT_MAX: Duration = Duration::from_secs(10);

impl Driver for Qemu {
    async fn start(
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

    async fn send(
        &self,
        vm: &VmInstance,
        stream: impl ReadWrite + 'static,
        downtime_max: Duration,
    ) -> Result {
        self.send_over(vm, stream, downtime_max).await
    }

    async fn power_down(&self, machine: &VmInstance) -> Result {
        let folder = self.folder_of(machine);
        qmp::tell(&folder, "system_powerdown", json!({}))
            .await
            .map(drop)
    }

    async fn kill(&self, machine: &VmInstance) -> Result {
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
            return Err(DriverError::NotRunning);
        }
        let said = qmp::tell(&folder, "query-blockstats", json!({})).await?;
        let disks = said.as_array().into_iter().flatten();
        let written = disks.filter_map(|disk| disk["stats"]["wr_bytes"].as_u64());

        Ok(Activity {
            busy: process::of(&folder)
                .map_err(failed(&folder))?
                .and_then(process::busy)
                .ok_or(DriverError::Exited)?,
            written_bytes: written.sum(),
            connections: ports::connections(&folder).await?,
            is_kept_awake: is_kept_awake(&folder).await?,
        })
    }

    async fn finish_sending(&self, machine: &VmInstance) -> Result {
        self.finish(machine).await
    }

    async fn load(&self, machine: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result {
        self.take_memory(machine, memory).await
    }

    fn paging(&self, instance: &VmInstance) -> std::io::Result<Paging> {
        self.find_paging(instance)
    }

    async fn capture(&self, instance: &VmInstance) -> Result<Capture> {
        self.capture_pages(instance).await
    }

    async fn connect_agent(&self, name: &Name, generation: Generation) -> std::io::Result<Stream> {
        Ok(self.gate_agent(
            name,
            socket::connect(&self.folder(name, generation), "agent").await?,
        ))
    }

    async fn connect_migration(
        &self,
        name: &Name,
        generation: Generation,
    ) -> std::io::Result<Stream> {
        let directory = self.folder(name, generation);
        Ok(Box::new(socket::connect(&directory, "incoming").await?))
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
