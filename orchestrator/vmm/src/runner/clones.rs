//! Function instances on Firecracker. Clones map the template's `memory` privately, and share its read-only `disk`.

use crate::StartMode;
use std::path::Path;
use std::{fs, io};

use blixard_api::model::{Generation, Name, Resources, VmSpec};
use blixard_api::platform::Vmm;
use rustix::process::Signal;
use serde_json::json;
use tokio::net::UnixStream;

use super::disks::Disk;
use super::instance::{Launch, POLL_INTERVAL};
use super::{Supervised, command_line, firecracker, snapshot, supervisor};
use crate::qemu::Qemu;
use crate::{Devices, process};

/// A template or a clone. Dropping it kills it.
#[derive(Debug)]
pub struct MicroVm(Supervised);

/// A compatibility key: a snapshot can be restored on any node with the same value.
pub(crate) async fn snapshot_format() -> io::Result<String> {
    let version = orchestrator_runtime::program::run(
        tokio::process::Command::new("firecracker").arg("--snapshot-version"),
        "",
        supervisor::COMMAND_WAIT_MAX,
    )
    .await?;
    Ok(format!(
        "firecracker-1/{}",
        version.split_whitespace().next().unwrap_or_default()
    ))
}

impl MicroVm {
    /// Boots `kernel` and `initrd` in the directory, on a GlideFS export. Also returns the agent's port.
    pub async fn boot(
        node: &Qemu,
        directory: &Path,
        size: Resources,
        disk: &Name,
        arguments: &str,
    ) -> io::Result<(Self, UnixStream)> {
        let spec: VmSpec = serde_json::from_value(json!({
            "name": "template", "cpus": size.cpus, "memory_mb": size.memory_mb, "command_line": arguments,
            "kernel": directory.join("kernel"), "initrd": directory.join("initrd"),
        }))?;
        let mut vm = Self::new(node, size, Disk::Export(disk.to_string()))?;
        command_line::fill(
            &mut vm.0.launch,
            &spec,
            &Devices::default(),
            StartMode::Boot,
        )?;
        Supervised::spawn(vm.0.directory.clone(), vm.0.launch.clone(), StartMode::Boot).await?;
        vm.with_agent().await
    }

    pub async fn restore<T, F: Future<Output = io::Result<T>>>(
        node: &Qemu,
        directory: &Path,
        size: Resources,
        prepare: impl FnOnce(Option<u32>) -> F,
    ) -> io::Result<(Self, UnixStream, T)> {
        let mut vm = Self::new(node, size, Disk::Immutable(directory.join("disk")))?;
        vm.0.launch.command = format!("firecracker {}", command_line::FIRECRACKER)
            .split(' ')
            .map(str::to_owned)
            .collect();
        vm.0.launch
            .links
            .insert("memory".to_owned(), directory.join("memory"));
        // Strip the padding that `state` got from being stored in a volume.
        let padded = fs::read(directory.join("state"))?;
        let state = padded
            .split_first_chunk()
            .and_then(|(len, rest)| rest.get(..usize::try_from(u64::from_be_bytes(*len)).ok()?));
        fs::write(
            vm.0.directory.join("state"),
            state.ok_or_else(|| {
                io::Error::other("the snapshot is truncated; deploy the function again")
            })?,
        )?;
        vm.0.launch.links.insert("state".to_owned(), "state".into());
        Supervised::spawn(
            vm.0.directory.clone(),
            vm.0.launch.clone(),
            StartMode::Incoming,
        )
        .await?;
        let (prepared, _) =
            tokio::try_join!(prepare(Some(vm.user())), firecracker::restore(&vm.0))?;
        firecracker::set_state(&vm.0, "Resumed").await?;
        vm.with_agent().await.map(|(vm, port)| (vm, port, prepared))
    }

    fn new(node: &Qemu, size: Resources, disk: Disk) -> io::Result<Self> {
        let mut random = [0; 8];
        aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
        let mut launch = Launch::new(
            node,
            Vmm::Firecracker,
            size,
            Generation(u64::from_le_bytes(random)),
        )?;
        // A VM is killed by its user, so the name keeps two instances from sharing one.
        let directory = node.machines.join(format!("function-{}", launch.user));
        if !process::of_user(launch.user)?.is_empty() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        fs::create_dir(&directory)?;
        // Nothing rotates the console log of a clone.
        launch.log = if matches!(disk, Disk::Export(_)) {
            directory.join("console.log")
        } else {
            "/dev/null".into()
        };
        (launch.disks, launch.is_transient, launch.has_scope) = (vec![disk], true, false);
        Ok(Self(Supervised { directory, launch }))
    }

    /// The caller limits the wait.
    async fn with_agent(self) -> io::Result<(Self, UnixStream)> {
        while process::of(&self.0.directory)?.is_some() {
            match self.0.connect_agent().await {
                Ok(port) => return Ok((self, port)),
                Err(_) => tokio::time::sleep(10 * POLL_INTERVAL).await,
            }
        }
        Err(io::Error::other(format!(
            "the microVM stopped; check the image, or give the function more memory. {}",
            self.console()
        )))
    }

    /// Writes `memory` and `state` into the directory.
    pub async fn save(self, directory: &Path) -> io::Result<()> {
        self.0.pause().await?;
        firecracker::snapshot(&self.0, "Full").await?;
        self.0.request(supervisor::FLUSH).await?;
        self.0.kill().await?;
        let (mut state, mut file) = (
            snapshot::open(&self.0, "state")?,
            fs::File::create(directory.join("state"))?,
        );
        io::Write::write_all(&mut file, &state.metadata()?.len().to_be_bytes())?;
        io::copy(&mut state, &mut file)?;
        snapshot::open(&self.0, "memory")?;
        fs::rename(self.0.work().join("memory"), directory.join("memory"))
    }

    pub fn user(&self) -> u32 {
        self.0.launch.user
    }

    pub fn console(&self) -> String {
        orchestrator_runtime::program::last_lines(&self.0.console_tail())
    }

    pub fn set_running(&self, runs: bool) {
        self.0
            .signal(if runs { Signal::CONT } else { Signal::STOP })
            .ok();
    }
}

impl Drop for MicroVm {
    fn drop(&mut self) {
        let vm = self.0.clone();
        tokio::spawn(async move {
            vm.kill()
                .await
                .and_then(|()| fs::remove_dir_all(&vm.directory))
        });
    }
}

/// Kills the microVMs that an earlier daemon left in the directory, and detaches their disks.
pub(crate) async fn kill_leftovers(directory: &Path) -> io::Result<()> {
    for vm in fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|it| Supervised::open(it.path()).ok())
    {
        vm.kill().await?;
    }
    Ok(())
}
