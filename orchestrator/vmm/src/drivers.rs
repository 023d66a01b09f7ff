//! A node's drivers, and what its host can run.

mod router;
mod usage;

pub use usage::Usage;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::hardware::Abilities;
use blixard_api::model::Generation;
use blixard_api::paths::find_program;
use blixard_api::platform::{Feature, Platform, Vmm};

use tokio::time::Instant;

use super::qemu::{Accelerator, Qemu, fencing, folders};
use super::runner::{self, Runner};
use super::{Instance, process, sandbox, shares};
use crate::Result;
use orchestrator_runtime::program;

/// The oldest versions that the drivers work with.
const MINIMUM_VERSIONS: [(Vmm, (u32, u32)); 2] =
    [(Vmm::Qemu, (6, 0)), (Vmm::CloudHypervisor, (52, 0))];
/// The guard lists the instances several times a second, and checks their processes this often.
const ALIVE_AGE_MAX: Duration = Duration::from_secs(10);
const VERSION_WAIT_MAX: Duration = Duration::from_secs(10);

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

/// Fences the VMs of all drivers for the guard. It works while the daemon is down or stuck.
pub struct NodeFencing {
    vms: PathBuf,
    runners: PathBuf,
    /// The directories whose process was alive, and when the set was last emptied.
    alive: RefCell<(BTreeSet<OsString>, Instant)>,
}

impl NodeFencing {
    pub fn new(data: &Path) -> Self {
        Self {
            vms: data.join("vms"),
            runners: data.join(runner::DIRECTORY),
            alive: RefCell::new((BTreeSet::new(), Instant::now())),
        }
    }

    /// Finds a new instance at once. It may still list one for a while after its process has exited, which is harmless.
    pub fn instances(&self) -> Vec<Instance> {
        let (alive, since) = &mut *self.alive.borrow_mut();
        if since.elapsed() > ALIVE_AGE_MAX {
            (*alive, *since) = (BTreeSet::new(), Instant::now());
        }
        let all = [&self.vms, &self.runners].map(|it| folders(it).unwrap_or_default());
        // A process that cannot be checked counts as alive.
        let all = all.into_iter().flatten().filter(|(.., path)| {
            alive.contains(path.as_os_str())
                || !matches!(process::of(path), Ok(None)) && alive.insert(path.into())
        });
        Vec::from_iter(all.map(|(name, generation, _)| Instance { name, generation }))
    }

    /// Returns whether the guest was running.
    pub async fn pause(&self, instance: &Instance) -> Result<bool> {
        match runner::Supervised::open(directory(&self.runners, instance)) {
            Ok(vm) => Ok(vm.fence()?),
            Err(_) => fencing::pause(&directory(&self.vms, instance)).await,
        }
    }

    /// Resumes a guest that only [`Self::pause`] has paused. Returns whether it did.
    pub async fn resume(&self, instance: &Instance) -> Result<bool> {
        match runner::Supervised::open(directory(&self.runners, instance)) {
            Ok(vm) => Ok(vm.unfence()?),
            Err(_) => fencing::resume(&directory(&self.vms, instance)).await,
        }
    }
}

fn directory(parent: &Path, instance: &Instance) -> PathBuf {
    parent.join(format!("{}.{}", instance.name, instance.generation))
}
