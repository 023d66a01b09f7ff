//! Routes each call to the driver that has the instance: the runner, or else QEMU.

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU16;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::Hardware;
use blixard_api::model::{Generation, Name, VmSpec};
use blixard_api::platform::Vmm;
use orchestrator_runtime::program;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Drivers, VERSION_WAIT_MAX, version};
use crate::memory::{Capture, Paging};
use crate::qemu::{self, Qemu};
use crate::{Activity, Capabilities, Devices, Hypervisor, Result, StartMode, VmInstance};

impl Drivers {
    /// Both drivers keep the console socket and the log in the same way.
    fn layout(&self, name: &Name, generation: Generation) -> &Qemu {
        if self.runner.has(name, generation) {
            &self.runner.layout
        } else {
            &self.qemu
        }
    }
}

macro_rules! route {
    ($self:ident, $vm:ident, $($call:tt)*) => {
        route!($self, (&$vm.name, $vm.generation), $($call)*)
    };
    ($self:ident, ($name:expr, $generation:expr), $($call:tt)*) => {
        if $self.runner.has($name, $generation) { $self.runner.$($call)* } else { $self.qemu.$($call)* }
    };
}

impl Hypervisor for Drivers {
    async fn list(&self) -> Result<Vec<VmInstance>> {
        let mut all = self.qemu.list_with(Some(&self.events)).await?;
        all.extend(self.runner.list().await?);
        Ok(all)
    }

    async fn changed(&self) {
        self.events.changed().await;
    }

    fn capabilities(&self) -> Capabilities {
        self.qemu.capabilities()
    }

    fn default_hardware(&self) -> Hardware {
        self.qemu.default_hardware()
    }

    /// Asks each time, because the program can be replaced while the daemon runs.
    async fn firecracker_snapshot_version(&self) -> Option<(u32, u32)> {
        let mut command = tokio::process::Command::new(Vmm::Firecracker.program());
        version(
            &program::run(command.arg("--snapshot-version"), "", VERSION_WAIT_MAX)
                .await
                .ok()?,
        )
    }

    async fn lacks(&self, spec: &VmSpec) -> Result<Option<String>> {
        self.qemu.lacks(spec).await
    }

    async fn start(&self, spec: &VmSpec, generation: Generation) -> Result {
        self.start_with(spec, generation, &Devices::default()).await
    }

    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result {
        self.receive_with(spec, generation, &Devices::default())
            .await
    }

    async fn start_with(&self, spec: &VmSpec, generation: Generation, devices: &Devices) -> Result {
        if devices.vmm == Vmm::Qemu && devices.runner.is_none() {
            return self.qemu.start_with(spec, generation, devices).await;
        }
        self.runner
            .launch(spec, generation, devices, StartMode::Boot)
            .await
    }

    async fn receive_with(&self, spec: &VmSpec, generation: Generation, with: &Devices) -> Result {
        if with.vmm == Vmm::Qemu {
            return self.qemu.receive_with(spec, generation, with).await;
        }
        self.runner
            .launch(spec, generation, with, StartMode::Incoming)
            .await
    }

    /// Both drivers keep their console logs in one directory.
    fn remembered(&self) -> BTreeSet<Name> {
        let runners = qemu::folders(&self.runner.layout.machines).unwrap_or_default();
        let runners = runners.into_iter().map(|(name, ..)| name);
        runners.chain(self.qemu.remembered()).collect()
    }

    async fn forget(&self, name: &Name) -> Result {
        self.runner.remove_exited(name).await?;
        crate::sandbox::sweep(&self.runner.layout.machines);
        self.qemu.forget(name).await
    }

    async fn power_down(&self, vm: &VmInstance) -> Result {
        route!(self, vm, power_down(vm).await)
    }

    async fn end(&self, vm: &VmInstance) -> Result {
        route!(self, vm, end(vm).await)
    }

    async fn pause(&self, vm: &VmInstance) -> Result {
        route!(self, vm, pause(vm).await)
    }

    async fn resume(&self, vm: &VmInstance) -> Result {
        route!(self, vm, resume(vm).await)
    }

    async fn activity(&self, vm: &VmInstance) -> Result<Activity> {
        route!(self, vm, activity(vm).await)
    }

    async fn send<L: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        vm: &VmInstance,
        line: L,
        downtime_max: Duration,
    ) -> Result {
        route!(self, vm, send(vm, line, downtime_max).await)
    }

    async fn finish_sending(&self, vm: &VmInstance) -> Result {
        route!(self, vm, finish_sending(vm).await)
    }

    async fn give_up_sending(&self, vm: &VmInstance) -> Result {
        route!(self, vm, resume(vm).await)
    }

    async fn recall(&self, vm: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result {
        route!(self, vm, recall(vm, memory).await)
    }

    async fn capture(&self, vm: &VmInstance) -> Result<Capture> {
        route!(self, vm, capture(vm).await)
    }

    fn paging(&self, vm: &VmInstance) -> io::Result<Paging> {
        route!(self, vm, paging(vm))
    }

    async fn connect_agent(&self, name: &Name, placed: Generation) -> io::Result<Stream> {
        route!(self, (name, placed), connect_agent(name, placed).await)
    }

    async fn connect_migration(&self, name: &Name, placed: Generation) -> io::Result<Stream> {
        route!(self, (name, placed), connect_migration(name, placed).await)
    }

    async fn connect_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<Stream> {
        self.qemu.connect_port(name, generation, port).await
    }

    async fn forward_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<Stream> {
        self.qemu.forward_port(name, generation, port).await
    }

    async fn forward_udp_port(
        &self,
        name: &Name,
        generation: Generation,
        port: NonZeroU16,
    ) -> io::Result<u16> {
        self.qemu.forward_udp_port(name, generation, port).await
    }

    async fn change_disks(&self, vm: &VmInstance, spec: &VmSpec, devices: &Devices) -> Result {
        self.qemu.change_disks(vm, spec, devices).await
    }

    async fn connect_console(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        let layout = self.layout(name, generation);
        layout.connect_console(name, generation).await
    }

    async fn console_tail(&self, name: &Name, bytes_max: u64) -> Vec<u8> {
        self.qemu.console_tail(name, bytes_max).await
    }

    fn has_foreign_log(&self, name: &Name, created_ms: u64) -> bool {
        self.qemu.has_foreign_log(name, created_ms)
    }

    async fn console_log(&self, name: &Name, bytes_max: u64) -> io::Result<Vec<u8>> {
        self.qemu.console_log(name, bytes_max).await
    }

    async fn console_log_from(
        &self,
        name: &Name,
        generation: Generation,
        offset: Option<u64>,
    ) -> io::Result<(Vec<u8>, u64)> {
        let layout = self.layout(name, generation);
        layout.console_log_from(name, generation, offset).await
    }

    fn guest_failure(&self, vm: &VmInstance) -> Option<String> {
        self.layout(&vm.name, vm.generation).guest_failure(vm)
    }
}
