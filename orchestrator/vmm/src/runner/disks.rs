//! Makes disks appear as paths, which every hypervisor can open: a kernel NBD device, or else a FUSE file.
//!
//! Both pass `fsync` on as a flush, and both hold requests while GlideFS restarts.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use blixard_api::platform::Vmm;
use glidefs_doors::kernel::{self, Detacher, KernelDevice};
use glidefs_doors::{ServeError, Source};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::process::{Child, Command};
use tokio::task::{JoinHandle, spawn_blocking};

use super::instance::{Launch, POLL_INTERVAL, Supervised};
use super::peer::{Peer, with_uid};
use super::supervisor::{COMMAND_WAIT_MAX, ROOT, clone_device};
use crate::qemu::nbd_blockdev;
use orchestrator_runtime::program;
use orchestrator_runtime::tasks::Task;

/// The kernel creates devices on demand. Low numbers are left to other programs.
const DEVICE_NUMBERS: std::ops::Range<u32> = 64..8192;
/// Matches those devices and their partitions.
const UDEV_RULES: &str = r#"SUBSYSTEM=="block", KERNEL=="nbd6[4-9]*|nbd[7-9][0-9]*|nbd[1-9][0-9][0-9]*", ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1", ENV{UDISKS_IGNORE}="1", ENV{SYSTEMD_READY}="0", OPTIONS:="nowatch"
"#;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Disk {
    Export(String),
    /// QEMU's options for a block device.
    Blockdev(Value),

    /// A file that the hypervisor may open for writing, but cannot change.
    Immutable(PathBuf),
}

pub(super) struct Attached {
    path: PathBuf,
    server: Server,
    /// Connects a FUSE server to GlideFS.
    _relay: Option<Task>,
}

enum Server {
    Kernel(Detacher, JoinHandle<io::Result<Result<(), ServeError>>>),
    Fuse(Child),
    Loop { _open: File },
}

/// Creates `ROOT/name`.
pub(super) async fn attach(disk: &Disk, name: &str, vm: &Supervised) -> io::Result<Attached> {
    let (launch, peer) = (&*vm.launch, Peer::of(vm));
    let mut relay = None;
    let server = match disk {
        // alioth takes a disk's size from `stat`, which gives 0 for a block device.
        Disk::Export(export) if launch.vmm != Vmm::Alioth && has_kernel_nbd().await => {
            hide_from_udev().await;
            attach_kernel(export, name, launch, peer)?
        }
        Disk::Export(export) => {
            let socket = PathBuf::from(format!("relay-{name}"));
            let listener = UnixListener::bind(&socket)?;
            relay = Some(Task::spawn(peer.relay(listener, launch.nbd_socket.clone())));
            attach_fuse(nbd_blockdev(&socket, export), name, launch).await?
        }

        Disk::Blockdev(options) => attach_fuse(options.clone(), name, launch).await?,
        Disk::Immutable(file) => {
            let device = super::loop_device::attach(file)?;
            let open = clone_device(device.as_ref(), name, launch.user).and_then(File::open);
            // The kernel defers this until the device is closed.
            program::run(
                Command::new("losetup").args(["--detach", &device]),
                "",
                COMMAND_WAIT_MAX,
            )
            .await?;
            Server::Loop { _open: open? }
        }
    };
    Ok(Attached {
        path: Path::new(ROOT).join(name),
        server,
        _relay: relay,
    })
}

async fn has_kernel_nbd() -> bool {
    if !kernel::is_available() {
        program::run(Command::new("modprobe").arg("nbd"), "", COMMAND_WAIT_MAX)
            .await
            .ok();
    }
    kernel::is_available()
}

/// Keeps udev from probing a guest's disks, which could activate the guest's RAID or LVM volumes on the host.
async fn hide_from_udev() {
    let path = Path::new("/run/udev/rules.d/01-blixard.rules");
    if !Path::new("/run/udev/control").exists()
        || fs::read_to_string(path).is_ok_and(|it| it == UDEV_RULES)
    {
        return;
    }
    let written = fs::create_dir_all("/run/udev/rules.d")
        .and_then(|()| program::write_private(path, UDEV_RULES));
    let mut reload = Command::new("udevadm");
    let reloaded = program::run(reload.args(["control", "--reload"]), "", COMMAND_WAIT_MAX).await;
    if let Err(error) = written.and(reloaded) {
        tracing::warn!(%error, "cannot keep udev from scanning the VM's disks");
    }
}

fn attach_kernel(export: &str, name: &str, launch: &Launch, peer: Peer) -> io::Result<Server> {
    for number in DEVICE_NUMBERS.filter(|it| owner(*it).is_none()) {
        let path = PathBuf::from(format!("/dev/nbd{number}"));
        let source = Source {
            export: export.to_owned(),
            server: launch.nbd_socket.clone(),
        };
        match with_uid(peer.first, || KernelDevice::attach_if_free(source, &path))? {
            Ok(Some(device)) => {
                fs::write(format!("nbd-{number}"), owner(number).unwrap_or_default())?;
                clone_device(&path, name, launch.user)?;
                return Ok(Server::Kernel(
                    device.detacher(),
                    spawn_blocking(move || with_uid(peer.later, || device.wait())),
                ));
            }
            // Another supervisor was faster.
            Ok(None) => {}
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    Err(io::Error::other("no NBD device is free"))
}

async fn attach_fuse(mut blockdev: Value, name: &str, launch: &Launch) -> io::Result<Server> {
    let (path, pid_file) = (Path::new(ROOT).join(name), format!("fuse-{name}"));
    File::create(&path)?;
    blockdev["node-name"] = "disk".into();
    let export = format!(
        "type=fuse,id=file,node-name=disk,mountpoint={},writable=on,allow-other=on",
        path.display()
    );
    let mut child = Command::new("setpriv")
        .args([
            "--pdeathsig=KILL",
            "qemu-storage-daemon",
            "--pidfile",
            &pid_file,
            "--blockdev",
            &blockdev.to_string(),
            "--export",
            &export,
        ])
        .kill_on_drop(true)
        .spawn()?;
    // The daemon that started this process limits the wait.
    while !fs::exists(&pid_file)? {
        if child.try_wait()?.is_some() {
            return Err(io::Error::other(
                "cannot attach a disk; the node needs the nbd kernel module, or qemu-storage-daemon and /dev/fuse",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::os::unix::fs::chown(path, Some(launch.user), None)?;
    Ok(Server::Fuse(child))
}

impl Attached {
    /// Writes out and drops the host's cached pages of the disk.
    pub(super) async fn flush(&self) -> io::Result<()> {
        let path = self.path.clone();
        spawn_blocking(move || {
            let file = File::open(path)?;
            file.sync_all()?;
            Ok(rustix::fs::fadvise(
                file,
                0,
                None,
                rustix::fs::Advice::DontNeed,
            )?)
        })
        .await?
    }

    pub(super) async fn detach(self) {
        match self.server {
            Server::Kernel(detacher, task) => {
                detacher.detach();
                task.await.ok();
            }
            Server::Fuse(mut child) => drop(child.kill().await),
            Server::Loop { .. } => {}
        }
    }
}

/// Disconnects the devices of a supervisor that was killed.
pub(super) fn detach_leftovers(directory: &Path) {
    for number in devices(directory) {
        if let Err(error) = kernel::disconnect(number) {
            tracing::warn!(%error, "cannot disconnect /dev/nbd{number}; use `nbd-client -d`");
        }
    }
}

/// For a FUSE file, this counts the requests that its server has read, which include the written data.
pub(super) fn written_bytes(directory: &Path) -> u64 {
    let field = |path: String, index| {
        fs::read_to_string(path)
            .ok()?
            .split_whitespace()
            .nth(index)?
            .parse::<u64>()
            .ok()
    };
    let kernel = devices(directory)
        .filter_map(|it| Some(field(format!("/sys/block/nbd{it}/stat"), 6)? * 512));
    kernel
        .chain(
            records(directory, "fuse-disk")
                .filter_map(|(_, pid)| field(format!("/proc/{}/io", pid.trim()), 1)),
        )
        .sum()
}

/// The NBD devices that the instance still has.
fn devices(directory: &Path) -> impl Iterator<Item = u32> {
    records(directory, "nbd-")
        .filter(|(number, pid)| owner(*number).as_ref() == Some(pid))
        .map(|it| it.0)
}

/// The number and the content of each file `PREFIXnumber`.
fn records(directory: &Path, prefix: &str) -> impl Iterator<Item = (u32, String)> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(move |it| {
            Some((
                it.file_name()
                    .to_str()?
                    .strip_prefix(prefix)?
                    .parse()
                    .ok()?,
                fs::read_to_string(it.path()).ok()?,
            ))
        })
}

fn owner(number: u32) -> Option<String> {
    fs::read_to_string(format!("/sys/block/nbd{number}/pid")).ok()
}
