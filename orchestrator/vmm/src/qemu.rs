//! The QEMU driver, with or without KVM.
//!
//! Each VM is a separate daemon with a directory, named by VM and generation, for its `qmp` and `console` sockets. A
//! restarted blixardd finds all VMs by listing these directories. Console output also goes to a persistent log.

pub mod clones;
mod command_line;
mod device_state;
mod driver;
pub(super) mod events;
pub(crate) mod fencing;
mod files;
mod firewall;
mod hotplug;
pub mod jail;
mod launcher;
mod migration;
mod pages;
mod ports;
mod probe;

use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::model::{Generation, Name, OnPartition, VmSpec};
use serde_json::json;
use tokio::net::{TcpStream, UnixStream};

use super::{
    Devices, HypervisorError, Status, VmInstance, log, process, qmp, sandbox, shares, socket,
};
use crate::Result;
pub use blixard_api::config::Accelerator;
pub use command_line::serial;
pub(super) use command_line::{CLOUD_INIT, nbd_blockdev};

pub use ports::FORWARD_ADDRESS;
pub use sandbox::{GROUP, USERS};

const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Timeout for a status query, which delays the handling of all other VMs.
const LOOK_WAIT_MAX: Duration = Duration::from_secs(2);

/// Interval for checking the firewall rules, which bounds the exposure if they are removed; then the retry delay.
const WALL_LOOK_EVERY: Duration = Duration::from_secs(5);
const WALL_RETRY: Duration = Duration::from_secs(60);
/// Marker file for a VM that keeps running when its node is partitioned.
pub(super) const RUNS_ON: &str = "runs-on";
/// Holds the length of the console log at the start of the instance.
pub(crate) const LOG_START: &str = "log-start";

/// Runs the VMs of one node.
#[derive(Clone, Debug)]
pub struct Qemu {
    pub program: String,
    /// The QEMU version, such as `(7, 2)`.
    pub version: (u32, u32),
    pub accelerator: Accelerator,
    /// Holds one subdirectory per VM.
    pub machines: PathBuf,
    /// Holds one console log per VM, across boots.
    pub logs: PathBuf,
    /// The NBD socket that serves the disks.
    pub disks: PathBuf,
}

impl Qemu {
    /// Installs the firewall rules and returns whether that succeeded. Call before starting VMs, which run either way.
    pub async fn wall_off() -> bool {
        let built = firewall::build().await;
        if let Err(error) = &built {
            tracing::warn!(%error, "guests can reach this node's loopback services and the cloud metadata address; run blixardd as root with nftables installed (docs/reference/security.md)");
        }
        built.is_ok()
    }

    /// Restores the firewall rules whenever they are removed. Never returns.
    pub async fn keep_wall() {
        loop {
            tokio::time::sleep(WALL_LOOK_EVERY).await;
            if !firewall::stands().await {
                tracing::warn!(
                    "restoring the firewall rules that block guests from this node's loopback; a firewall reload may have removed them"
                );
                while !Self::wall_off().await {
                    tokio::time::sleep(WALL_RETRY).await;
                }
            }
        }
    }

    /// Connects to a running VM's console. It serves one client at a time; others wait.
    pub async fn console(
        &self,
        name: &Name,
        generation: Generation,
    ) -> std::io::Result<UnixStream> {
        socket::connect(&self.folder(name, generation), "console").await
    }

    /// The tail of the console log, across all boots on this node.
    pub fn said(&self, name: &Name, bytes_max: u64) -> std::io::Result<Vec<u8>> {
        log::end(&self.log(name), bytes_max)
    }

    /// Connects to a guest port and waits until the guest accepts.
    pub async fn enter(
        &self,
        name: &Name,
        (generation, port): (Generation, NonZeroU16),
    ) -> Result<TcpStream, HypervisorError> {
        ports::enter(&self.folder(name, generation), port).await
    }

    pub(super) fn log(&self, name: &Name) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }

    /// Rotates the log on a blocking thread: a slow disk must not delay pausing VMs during a partition.
    pub(super) async fn cut_log(&self, name: &Name) {
        let log = self.log(name);
        let cut = tokio::task::spawn_blocking(move || log::cut(&log)).await;
        if let Err(error) = cut.unwrap_or_else(|ended| Err(std::io::Error::other(ended))) {
            tracing::warn!(machine = %name, %error, "some console output was lost; check the disk of the data directory");
        }
    }

    pub(super) fn folder(&self, name: &Name, generation: Generation) -> PathBuf {
        self.machines.join(format!("{name}.{generation}"))
    }

    fn folder_of(&self, machine: &VmInstance) -> PathBuf {
        self.folder(&machine.name, machine.generation)
    }

    fn folders(&self) -> std::io::Result<Vec<(Name, Generation, PathBuf)>> {
        folders(&self.machines)
    }

    /// Without `events`, this queries every instance.
    pub(super) async fn list_with(
        &self,
        events: Option<&events::Events>,
    ) -> Result<Vec<VmInstance>> {
        let folders = self.folders().map_err(failed(&self.machines))?;
        if !folders.is_empty() && jail::is_available() {
            // After a failure, guests keep the earlier resolvers.
            jail::copy_resolvers(self).ok();
        }
        for (name, ..) in &folders {
            if log::is_full(&self.log(name)) {
                self.cut_log(name).await;
            }
        }
        if let Some(events) = events {
            events.retain(&folders.iter().map(|it| it.2.as_path()).collect());
        }
        // Query concurrently: a guest can stall its QEMU and must not delay other VMs.
        let queries = folders
            .into_iter()
            .map(|(name, generation, directory)| async move {
                let query = Box::pin(status(&directory));
                let status = match events {
                    Some(events) => events.status(&directory, query).await?,
                    None => query.await?,
                };
                Some(VmInstance {
                    name,
                    generation,
                    status,
                })
            });
        let found = futures_util::future::join_all(queries).await;
        Ok(found.into_iter().flatten().collect())
    }

    /// Creates the directory of a new instance, and removes those of earlier ones.
    pub(super) fn prepare(
        &self,
        spec: &VmSpec,
        generation: Generation,
        devices: &Devices,
    ) -> Result<PathBuf> {
        let folder = self.folder(&spec.name, generation);
        let leftovers = self.folders().map_err(failed(&self.machines))?;
        for (_, _, path) in leftovers.iter().filter(|(name, ..)| *name == spec.name) {
            if process::of(path).map_err(failed(path))?.is_some() {
                return Err(HypervisorError(format!(
                    "VM `{}` already exists",
                    spec.name
                )));
            }
            std::fs::remove_dir_all(path).map_err(failed(path))?;
            sandbox::remove(path);
        }
        std::fs::create_dir_all(&folder).map_err(failed(&folder))?;
        if spec.on_partition == OnPartition::Run {
            std::fs::write(folder.join(RUNS_ON), "").map_err(failed(&folder))?;
        }
        if let Some(created_ms) = devices.created_ms {
            log::claim(&self.log(&spec.name), created_ms).map_err(failed(&self.logs))?;
        }
        let log_start = std::fs::metadata(self.log(&spec.name)).map_or(0, |it| it.len());
        std::fs::write(folder.join(LOG_START), log_start.to_string()).map_err(failed(&folder))?;
        if let Some(drive) = &devices.cloud_init {
            std::fs::write(folder.join(CLOUD_INIT), drive).map_err(failed(&folder))?;
        }
        Ok(folder)
    }
}

/// Whether the firewall rules are in place.
pub async fn has_firewall() -> bool {
    firewall::exists().await.unwrap_or(false)
}

/// Returns `None` if the process has exited and left its directory behind.
async fn status(folder: &Path) -> Option<Status> {
    let said = qmp::tell(folder, "query-status", json!({}));
    let said = tokio::time::timeout(LOOK_WAIT_MAX, said).await;
    let Ok(Ok(said)) = said else {
        // If the check fails, assume that the process is alive.
        let is_gone = matches!(process::of(folder), Ok(None));
        return (!is_gone).then_some(Status::Silent);
    };
    Some(match said["status"].as_str() {
        Some("running") => Status::Runs,
        Some("shutdown") => Status::Off,
        Some("inmigrate") => Status::Incoming,
        // QEMU cannot resume from this state.
        Some("internal-error") => Status::Broken,
        _ => Status::Paused,
    })
}

pub(super) fn folders(machines: &Path) -> std::io::Result<Vec<(Name, Generation, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(machines)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|it| it.to_str());
        let parts = name.and_then(|it| it.split_once('.'));
        let parts = parts.and_then(|(name, generation)| {
            let generation = generation.parse().ok().map(Generation);
            Some((name.parse().ok()?, generation?))
        });
        if let Some((name, generation)) = parts {
            found.push((name, generation, path));
        }
    }
    found.sort();
    Ok(found)
}

/// Detects the QEMU version, assuming an old one on failure. A program that cannot run is reported at VM start.
#[expect(clippy::disallowed_methods, reason = "QEMU itself")]
pub fn version(program: &str) -> (u32, u32) {
    let said = std::process::Command::new(program)
        .arg("--version")
        .output();
    let said = said.map(|it| String::from_utf8_lossy(&it.stdout).into_owned());
    command_line::version(&said.unwrap_or_default()).unwrap_or_default()
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> HypervisorError {
    move |error| HypervisorError(format!("{}: {error}", path.display()))
}
