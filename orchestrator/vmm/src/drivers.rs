//! Routes each VM to its driver, and detects what the host can run.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::definition::Hardware;
use blixard_api::hardware::Abilities;
use blixard_api::model::{Generation, Name, VmSpec};
use blixard_api::paths::find_program;
use blixard_api::platform::{Feature, Platform, Vmm};
use tokio::io::{AsyncRead, AsyncWrite};

use super::qemu::fencing::{self, QemuFencing};
use super::qemu::{Accelerator, Qemu};
use super::runner::{self, Runner};
use super::{
    Activity, Capabilities, Devices, Fencing, Hypervisor, HypervisorError, Instance, VmInstance,
    sandbox, shares,
};
use crate::memory::{Capture, Paging};
use orchestrator_runtime::program;

/// The oldest versions that the drivers work with.
const MINIMUM_VERSIONS: [(Vmm, (u32, u32)); 2] =
    [(Vmm::Qemu, (6, 0)), (Vmm::CloudHypervisor, (52, 0))];
const VERSION_WAIT_MAX: Duration = Duration::from_secs(10);

type Result<T = ()> = std::result::Result<T, HypervisorError>;

/// All drivers of a node. Dereferences to the QEMU driver.
#[derive(Clone, Debug)]
pub struct Drivers {
    qemu: Qemu,
    runner: Runner,
    events: super::qemu::events::Events,
    pub platform: Platform,
    /// `None` if QEMU does not run.
    pub abilities: Option<Arc<Abilities>>,
    /// The installed hypervisors that are too old, each with what to do.
    pub outdated: Vec<String>,
}

/// Awaits a method of the driver that has the instance.
macro_rules! route {
    ($self:ident, $name:expr, $generation:expr, $($call:tt)*) => {
        match $self.runner.has(&$name, $generation) {
            true => $self.runner.$($call)*.await,
            false => $self.qemu.$($call)*.await,
        }
    };
}

impl Drivers {
    pub async fn new(qemu: Qemu) -> io::Result<Self> {
        let outdated = outdated(&qemu).await;
        let abilities = qemu.probe().await.inspect_err(|error| {
            tracing::warn!(%error, "cannot ask QEMU for its CPU features, so migrations to this node are not checked");
        });
        let has = |program: &str| find_program(program).is_some();
        let (has_kvm, has_runner) = (
            qemu.accelerator == Accelerator::Kvm || has_kvm(),
            sandbox::user(Generation(0)).is_some() && has("unshare") && has("setpriv"),
        );
        let features = [
            (Feature::Kvm, has_kvm),
            (Feature::Vsock, Path::new("/dev/vhost-vsock").exists()),
            (Feature::Nix, has("nix")),
            (Feature::Runner, has_runner),
            (Feature::UserNetwork, has("slirp4netns")),
            (Feature::Virtiofs, shares::virtiofsd().is_some()),
        ];
        let can_run = |vmm: &Vmm| match vmm {
            Vmm::Qemu => qemu.version != (0, 0),
            other => has_kvm && has_runner && has(other.program()),
        };
        let platform = Platform {
            architecture: std::env::consts::ARCH.to_owned(),
            hypervisors: Vmm::ALL
                .into_iter()
                .filter(|it| can_run(it) && !outdated.contains_key(it))
                .collect(),
            features: features
                .into_iter()
                .filter_map(|(it, is_present)| is_present.then_some(it))
                .collect(),
        };
        Ok(Self {
            runner: Runner::new(&qemu)?,
            events: super::qemu::events::Events::default(),
            qemu,
            platform,
            abilities: abilities.ok().map(Arc::new),
            outdated: outdated.into_values().collect(),
        })
    }
}

async fn outdated(qemu: &Qemu) -> BTreeMap<Vmm, String> {
    let mut outdated = BTreeMap::new();
    for (vmm, minimum) in MINIMUM_VERSIONS {
        let mut command = tokio::process::Command::new(if vmm == Vmm::Qemu {
            &qemu.program
        } else {
            vmm.program()
        });
        let output = program::run(command.arg("--version"), "", VERSION_WAIT_MAX).await;
        if let Some((major, minor)) = output
            .ok()
            .and_then(|it| version(&it))
            .filter(|it| *it < minimum)
        {
            let advice = format!(
                "{vmm} {major}.{minor} is too old and is not used; install {}.{} or later",
                minimum.0, minimum.1
            );
            tracing::warn!("{advice}");
            outdated.insert(vmm, advice);
        }
    }
    outdated
}

/// Finds the first `MAJOR.MINOR`, as in `cloud-hypervisor v52.0.0`.
fn version(output: &str) -> Option<(u32, u32)> {
    output
        .split(|it: char| !it.is_ascii_digit() && it != '.')
        .find_map(|word| {
            let mut numbers = word.split('.').map(str::parse);
            Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
        })
}

/// Some hosts have `/dev/kvm` but no hardware virtualization, and cannot boot a stock kernel on it.
pub fn has_kvm() -> bool {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    (cfg!(target_arch = "aarch64") || cpu.split_whitespace().any(|it| it == "vmx" || it == "svm"))
        && std::fs::File::options()
            .read(true)
            .write(true)
            .open("/dev/kvm")
            .is_ok()
}

impl std::ops::Deref for Drivers {
    type Target = Qemu;

    fn deref(&self) -> &Qemu {
        &self.qemu
    }
}

impl Hypervisor for Drivers {
    async fn list(&self) -> Result<Vec<VmInstance>> {
        Ok([
            self.qemu.list_with(Some(&self.events)).await?,
            self.runner.list().await?,
        ]
        .concat())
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
        self.qemu.start(spec, generation).await
    }

    async fn receive(&self, spec: &VmSpec, generation: Generation) -> Result {
        self.qemu.receive(spec, generation).await
    }

    async fn start_with(&self, spec: &VmSpec, generation: Generation, devices: &Devices) -> Result {
        match (devices.vmm, &devices.runner) {
            (Vmm::Qemu, None) => self.qemu.start_with(spec, generation, devices).await,
            _ => {
                self.runner
                    .start(spec, generation, devices, runner::Start::Boot)
                    .await
            }
        }
    }

    async fn receive_with(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
    ) -> Result {
        match devices.vmm {
            Vmm::Qemu => self.qemu.receive_with(spec, generation, devices).await,
            _ => {
                self.runner
                    .start(spec, generation, devices, runner::Start::Incoming)
                    .await
            }
        }
    }

    /// Both drivers keep their console logs in one directory.
    fn remembered(&self) -> std::collections::BTreeSet<Name> {
        let runners = super::qemu::folders(&self.runner.layout.machines)
            .into_iter()
            .flatten();
        runners
            .map(|it| it.0)
            .chain(self.qemu.remembered())
            .collect()
    }

    async fn forget(&self, name: &Name) -> Result {
        self.runner.remove_exited(name).await?;
        self.qemu.forget(name).await
    }

    async fn power_down(&self, vm: &VmInstance) -> Result {
        route!(self, vm.name, vm.generation, power_down(vm))
    }

    async fn end(&self, vm: &VmInstance) -> Result {
        route!(self, vm.name, vm.generation, end(vm))
    }

    async fn pause(&self, vm: &VmInstance) -> Result {
        route!(self, vm.name, vm.generation, pause(vm))
    }

    async fn resume(&self, vm: &VmInstance) -> Result {
        route!(self, vm.name, vm.generation, resume(vm))
    }

    async fn activity(&self, vm: &VmInstance) -> Result<Activity> {
        route!(self, vm.name, vm.generation, activity(vm))
    }

    async fn send<L: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &self,
        vm: &VmInstance,
        line: L,
        downtime_max: Duration,
    ) -> Result {
        route!(self, vm.name, vm.generation, send(vm, line, downtime_max))
    }

    async fn finish_sending(&self, vm: &VmInstance) -> Result {
        route!(self, vm.name, vm.generation, finish_sending(vm))
    }

    async fn give_up_sending(&self, vm: &VmInstance) -> Result {
        self.resume(vm).await
    }

    async fn recall(&self, vm: &VmInstance, memory: impl AsyncRead + Unpin + Send) -> Result {
        route!(self, vm.name, vm.generation, recall(vm, memory))
    }

    async fn connect_agent(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        route!(self, name, generation, connect_agent(name, generation))
    }

    async fn connect_migration(&self, name: &Name, generation: Generation) -> io::Result<Stream> {
        route!(self, name, generation, connect_migration(name, generation))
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
        self.layout(name, generation)
            .connect_console(name, generation)
            .await
    }

    async fn console_tail(&self, name: &Name, bytes_max: u64) -> Vec<u8> {
        self.qemu
            .console_log(name, bytes_max)
            .await
            .unwrap_or_default()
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
        self.layout(name, generation)
            .console_log_from(name, generation, offset)
            .await
    }

    fn paging(&self, vm: &VmInstance) -> io::Result<Paging> {
        match self.runner.has(&vm.name, vm.generation) {
            true => self.runner.paging(vm),
            false => self.qemu.paging(vm),
        }
    }

    async fn capture(&self, vm: &VmInstance) -> Result<Capture> {
        route!(self, vm.name, vm.generation, capture(vm))
    }

    fn guest_failure(&self, vm: &VmInstance) -> Option<String> {
        self.layout(&vm.name, vm.generation).guest_failure(vm)
    }
}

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

/// Fences the VMs of all drivers.
pub struct NodeFencing {
    qemu: QemuFencing,
    runners: QemuFencing,
}

impl NodeFencing {
    pub fn new(data: &Path) -> Self {
        Self {
            qemu: QemuFencing {
                vms: data.join("vms"),
            },
            runners: QemuFencing {
                vms: data.join(runner::DIRECTORY),
            },
        }
    }

    fn supervised(&self, instance: &Instance) -> Option<runner::Supervised> {
        runner::Supervised::open(fencing::directory(&self.runners.vms, instance)).ok()
    }
}

impl Fencing for NodeFencing {
    fn instances(&self) -> Vec<Instance> {
        [self.qemu.instances(), self.runners.instances()].concat()
    }

    async fn pause(&self, instance: &Instance) -> Result<bool> {
        match self.supervised(instance) {
            Some(vm) => Ok(vm.fence()?),
            None => self.qemu.pause(instance).await,
        }
    }

    async fn resume(&self, instance: &Instance) -> Result<bool> {
        match self.supervised(instance) {
            Some(vm) => Ok(vm.unfence()?),
            None => self.qemu.resume(instance).await,
        }
    }
}
