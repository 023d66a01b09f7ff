//! Controls a supervised VM through its directory.
//!
//! The subdirectory `work` belongs to the VM's user, so nothing in it is trusted. Everything else belongs to root.

mod control;

use crate::StartMode;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use blixard_api::model::{Generation, Resources};
use blixard_api::platform::{Feature, Vmm};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::{cloud_hypervisor, disks, firecracker};
use crate::qemu::{Accelerator, Qemu, RUNS_ON, fencing};
use crate::{Activity, Status, log, process, sandbox, shares};
use orchestrator_runtime::program;

const LAUNCH: &str = "launch.json";
/// A link to the cgroup of the hypervisor's processes.
pub(super) const FREEZER: &str = "freezer";
const ERRORS: &str = "supervisor.log";
const START_WAIT_MAX: Duration = Duration::from_secs(120);
/// A hypervisor that exits within this time has failed to start.
const PROBATION: Duration = Duration::from_secs(1);
const EXIT_WAIT_MAX: Duration = Duration::from_secs(30);
const HALT_SILENCE_MIN: Duration = Duration::from_secs(2);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the supervisor runs. Later releases read this file to adopt the VM.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Launch {
    pub(super) vmm: Vmm,
    pub(super) command: Vec<String>,
    pub(super) shutdown_command: Vec<String>,
    pub(super) user: u32,
    pub(super) size: Resources,
    pub(super) is_emulated: bool,
    /// Whether systemd applies the limits.
    pub(super) has_scope: bool,
    /// Whether the VM ends with the daemon.
    pub(super) is_transient: bool,
    pub(super) log: PathBuf,
    pub(super) nbd_socket: PathBuf,
    pub(super) disks: Vec<disks::Disk>,
    pub(super) shares: Vec<shares::Share>,
    /// `None` means user-mode networking.
    pub(super) tap: Option<String>,
    /// The guest's address on the host kernel's vsock, if the host has that.
    pub(super) cid: Option<u32>,
    /// Files to write into the working directory.
    pub(super) texts: BTreeMap<String, String>,
    /// Files to copy there.
    pub(super) copies: BTreeMap<String, PathBuf>,
    /// Files that the hypervisor can open there, and whose pages VMs share.
    pub(super) links: BTreeMap<String, PathBuf>,
}

/// A state of the VM, kept as an empty file.
#[derive(Clone, Copy, Debug)]
pub(super) enum Marker {
    /// The supervisor has started the hypervisor.
    Started,
    /// The hypervisor waits for memory.
    Incoming,
    /// Paused through the hypervisor's API.
    Paused,
    /// Stopped by the daemon with SIGSTOP.
    Frozen,

    /// The guest powered off.
    Off,
}

#[derive(Clone, Debug)]
pub(crate) struct Supervised {
    pub(super) directory: PathBuf,
    pub(super) launch: Box<Launch>,
}

impl Launch {
    pub(super) fn new(
        node: &Qemu,
        vmm: Vmm,
        size: Resources,
        generation: Generation,
    ) -> io::Result<Box<Self>> {
        let mut cid = [0; 4];
        aws_lc_rs::rand::fill(&mut cid).map_err(io::Error::other)?;
        Ok(Box::new(Self {
            vmm,
            size,
            user: sandbox::user(generation)
                .ok_or_else(|| io::Error::other(Feature::Runner.advice()))?,
            is_emulated: vmm == Vmm::Qemu && node.accelerator == Accelerator::Tcg,
            has_scope: fs::exists("/run/systemd/system")?,
            nbd_socket: node.disks.clone(),
            // Random, so that another runner cannot take it first.
            cid: fs::exists("/dev/vhost-vsock")?.then(|| (u32::from_le_bytes(cid) >> 2) + 4),
            ..Self::default()
        }))
    }

    pub(super) fn accelerator(&self) -> Accelerator {
        if self.is_emulated {
            Accelerator::Tcg
        } else {
            Accelerator::Kvm
        }
    }

    /// `user-network.sh` creates `tap0`.
    pub(super) fn tap_name(&self) -> &str {
        self.tap.as_deref().unwrap_or("tap0")
    }
}

impl Supervised {
    pub(crate) fn open(directory: PathBuf) -> io::Result<Self> {
        Ok(Self {
            launch: serde_json::from_slice(&fs::read(directory.join(LAUNCH))?)?,
            directory,
        })
    }

    pub(super) async fn spawn(
        directory: PathBuf,
        launch: Box<Launch>,
        start: StartMode,
    ) -> io::Result<Self> {
        let vm = Self { directory, launch };
        if start == StartMode::Incoming {
            vm.set(Marker::Incoming)?;
        }
        program::write_private(
            &vm.directory.join(LAUNCH),
            &serde_json::to_string(&vm.launch)?,
        )?;
        let mut command = Command::new(if vm.launch.has_scope {
            "systemd-run"
        } else {
            "unshare"
        });
        if vm.launch.has_scope {
            command
                .args(["--scope", "--collect", "--quiet", "--slice=machine"])
                // At a host shutdown, systemd then leaves the VM running until the node has drained.
                .arg("-pBefore=blixardd.service")
                .args(sandbox::scope_properties(
                    vm.launch.size,
                    vm.launch.accelerator(),
                ))
                .arg("unshare");
        }
        // This path works after an upgrade has replaced the executable.
        command
            .args([
                "--mount",
                "--propagation=slave",
                &format!("/proc/{}/exe", std::process::id()),
                "--supervise",
            ])
            .arg(vm.directory.join(process::FILE));
        let mut child = command
            .env_clear()
            .envs(program::harmless_environment())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(vm.directory.join(ERRORS))?)
            .process_group(0)
            .spawn()?;
        let ready = async {
            while !vm.has(Marker::Started)
                || start == StartMode::Incoming && vm.connect("control").await.is_err()
            {
                sleep(POLL_INTERVAL).await;
            }
            if start == StartMode::Boot {
                sleep(PROBATION).await;
            }
        };
        let is_up = tokio::select! {
            ready = tokio::time::timeout(START_WAIT_MAX, ready) => ready.is_ok(),
            _ = child.wait() => vm.has(Marker::Off),
        };
        if is_up {
            return Ok(vm);
        }
        vm.kill().await?;
        let output = if vm.has(Marker::Started) {
            vm.console_tail()
        } else {
            fs::read(vm.directory.join(ERRORS))?
        };
        Err(io::Error::other(format!(
            "{} did not start: {}",
            vm.launch.vmm,
            program::last_lines(&output)
        )))
    }

    /// `None` if the VM has ended without powering off. Most runners exit when their guest reboots.
    pub(super) fn status(&self) -> io::Result<Option<Status>> {
        if process::of(&self.directory)?.is_none() {
            // `Broken` makes the agent clean up what a killed supervisor has left.
            return Ok(if self.has(Marker::Off) {
                Some(Status::Off)
            } else {
                self.has(Marker::Started).then_some(Status::Broken)
            });
        }
        // These two have no power button, so their guests can only halt.
        let is_silent = || {
            fs::metadata(&self.launch.log)
                .and_then(|it| it.modified())
                .is_ok_and(|it| it.elapsed().is_ok_and(|it| it >= HALT_SILENCE_MIN))
        };
        let has_halted = matches!(self.launch.vmm, Vmm::Firecracker | Vmm::Kvmtool)
            && is_silent()
            && String::from_utf8_lossy(&self.console_tail())
                .trim_end()
                .lines()
                .next_back()
                .is_some_and(is_power_off);
        Ok(Some(if self.has(Marker::Incoming) {
            Status::Incoming
        } else if self.has(Marker::Paused) || self.has(Marker::Frozen) || self.is_fenced() {
            Status::Paused
        } else if has_halted {
            Status::Off
        } else {
            Status::Runs
        }))
    }

    /// The end of this instance's console output.
    pub(super) fn console_tail(&self) -> Vec<u8> {
        let start = fs::read_to_string(self.directory.join(crate::qemu::LOG_START))
            .ok()
            .and_then(|it| it.parse().ok());
        log::since(&self.launch.log, start.unwrap_or(0), 1024)
            .map(|it| it.0)
            .unwrap_or_default()
    }

    /// Returns when the disks are detached.
    pub(crate) async fn kill(&self) -> io::Result<()> {
        let deadline = Instant::now() + EXIT_WAIT_MAX;
        loop {
            let (has_processes, supervisor) =
                (self.signal(Signal::KILL)?, process::of(&self.directory)?);
            if supervisor.is_none() {
                disks::detach_leftovers(&self.directory);
            }
            match supervisor {
                None if !has_processes => return Ok(()),
                _ if Instant::now() > deadline + EXIT_WAIT_MAX => {
                    return Err(io::Error::other(
                        "the hypervisor does not exit; check the node's kernel log",
                    ));
                }
                Some(pid) if Instant::now() > deadline => process::kill(pid),
                _ => {}
            }
            sleep(5 * POLL_INTERVAL).await;
        }
    }

    pub(super) async fn pause(&self) -> io::Result<()> {
        if !matches!(self.launch.vmm, Vmm::Firecracker | Vmm::CloudHypervisor) {
            return self.freeze();
        }
        self.set(Marker::Paused)?;
        match self.launch.vmm {
            Vmm::Firecracker => firecracker::set_state(self, "Paused").await,
            _ => cloud_hypervisor::pause(self).await,
        }
    }

    pub(super) fn freeze(&self) -> io::Result<()> {
        self.set(Marker::Frozen)?;
        self.signal(Signal::STOP).map(drop)
    }

    pub(super) async fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)?;
        fencing::take_over(&self.directory);
        match self.launch.vmm {
            Vmm::Firecracker if self.has(Marker::Paused) => {
                firecracker::set_state(self, "Resumed").await?;
            }
            Vmm::CloudHypervisor => cloud_hypervisor::resume(self).await?,
            _ => {}
        }
        self.clear(Marker::Frozen);
        self.clear(Marker::Paused);
        // The guard may have stopped the VM again just before its marker was removed.
        if !self.is_fenced() {
            self.signal(Signal::CONT)?;
        }
        Ok(())
    }

    /// Stops the VM for the guard. Unlike an API call, this needs no cooperation. Returns whether the VM was running.
    pub(crate) fn fence(&self) -> io::Result<bool> {
        if self.directory.join(RUNS_ON).exists() {
            return Ok(false);
        }
        let was_running = !self.is_fenced();
        self.signal(Signal::STOP)?;
        fs::write(self.directory.join(fencing::PAUSED_BY_GUARD), "")?;
        Ok(was_running)
    }

    /// A VM whose memory has been sent to another node stays frozen.
    pub(crate) fn unfence(&self) -> io::Result<bool> {
        let may_resume = self.is_fenced() && !self.has(Marker::Frozen);
        if may_resume {
            self.signal(Signal::CONT)?;
            fencing::take_over(&self.directory);
        }
        Ok(may_resume)
    }

    fn is_fenced(&self) -> bool {
        self.directory.join(fencing::PAUSED_BY_GUARD).exists()
    }

    /// Connections reach these VMs through the overlay or the guest agent, which count them.
    pub(super) fn activity(&self) -> io::Result<Activity> {
        if self.status()? != Some(Status::Runs) {
            return Err(io::Error::other("the VM is not running"));
        }
        let busy = self
            .processes()?
            .into_iter()
            .filter_map(process::busy)
            .sum();
        Ok(Activity {
            busy,
            written_bytes: disks::written_bytes(&self.directory),
            connections: 0,
            is_kept_awake: false,
        })
    }

    pub(super) fn usage(&self) -> io::Result<crate::drivers::Usage> {
        Ok(crate::drivers::Usage {
            written_bytes: disks::written_bytes(&self.directory),
            ..crate::drivers::Usage::of_processes(&self.processes()?)
        })
    }

    pub(super) fn signal(&self, signal: Signal) -> io::Result<bool> {
        // A runner could undo SIGSTOP from another of its processes, or with a timer. It cannot thaw its cgroup.
        let freeze =
            |value| fs::write(self.directory.join(FREEZER).join("cgroup.freeze"), value).ok();
        match signal {
            Signal::STOP => freeze("1"),
            Signal::CONT => freeze("0"),
            _ => None,
        };
        let processes = match signal {
            // The user is free for another VM only once it has no process anywhere.
            Signal::KILL => process::of_user(self.launch.user)?,
            _ => self.processes()?,
        };
        Ok(process::signal_all(processes, signal))
    }

    /// Only a host without cgroup v2 needs a scan of all its processes.
    fn processes(&self) -> io::Result<Vec<rustix::process::Pid>> {
        process::in_cgroup(&self.directory.join(FREEZER))
            .map_or_else(|| process::of_user(self.launch.user), Ok)
    }

    pub(super) fn work(&self) -> PathBuf {
        self.directory.join("work")
    }

    pub(super) fn has(&self, marker: Marker) -> bool {
        self.marker(marker).exists()
    }

    pub(super) fn set(&self, marker: Marker) -> io::Result<()> {
        fs::write(self.marker(marker), "")
    }

    pub(super) fn clear(&self, marker: Marker) {
        fs::remove_file(self.marker(marker)).ok();
    }

    fn marker(&self, marker: Marker) -> PathBuf {
        self.directory.join(match marker {
            Marker::Started => "started",
            Marker::Incoming => "incoming",
            Marker::Paused => "paused",
            Marker::Frozen => "frozen",
            Marker::Off => "off",
        })
    }
}

/// Linux prints this last, at every log level.
pub(super) fn is_power_off(line: &str) -> bool {
    line.split_once("reboot: ").is_some_and(|it| {
        ["Power down", "System halted", "Power off not available"]
            .iter()
            .any(|text| it.1.starts_with(text))
    })
}
