//! Short-lived microVMs that start from a memory snapshot.
//!
//! A template keeps its RAM in the file `memory`, and saves only its devices to `state`. A clone maps that file
//! privately, so it shares every page that it does not write. The devices below are part of the snapshot format: a change
//! needs a new [`FORMAT`].

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::hardware::PciAddress;
use blixard_api::model::{Generation, Name, Resources};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::command_line::{escaped, machine};
use super::launcher::Launcher;
use super::{Accelerator, Qemu, log, process, qmp, sandbox};

const FORMAT: u32 = 1;
/// The first QEMU that can add a disk before it has built the machine.
const SPARES_FROM: (u32, u32) = (7, 1);
const CLONE: [&str; 5] = ["-chardev", "null,id=console", "-S", "-incoming", "defer"];
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The x86-64-v2 level, which current distributions need. Further features only slow emulation down.
const EMULATED_CPU: &str = "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt";

#[derive(Clone, Debug)]
pub struct Cloner {
    /// A driver with its own `machines` directory, separate from that of ordinary VMs.
    pub qemu: Qemu,
    /// Processes that wait to be told their snapshot.
    spares: tokio::sync::watch::Sender<Vec<(Resources, MicroVm, UnixStream)>>,
    /// A compatibility key: a snapshot can be restored on any node with the same value.
    pub platform: String,
}

/// A template or a clone. Dropping it kills it.
#[derive(Debug)]
pub struct MicroVm {
    _child: tokio::process::Child,
    monitor: BufReader<UnixStream>,
    directory: tempfile::TempDir,
    pub user: Option<u32>,
}

#[derive(Clone, Copy)]
enum Ram<'a> {
    /// The file `memory` in this directory, which a template writes.
    Shared(&'a Path),
    /// The same file, copied on write.
    Private(&'a Path),
    /// For a guest with PCI devices.
    Pinned,
    /// A spare gets its memory later.
    Deferred,
}

impl Cloner {
    /// Kills the microVMs that an earlier daemon left in the directory.
    pub fn new(qemu: &Qemu, directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        // Snapshot files rely on this, because spares need them to be accessible to every user.
        fs::set_permissions(
            directory.parent().unwrap_or(&directory),
            std::os::unix::fs::PermissionsExt::from_mode(0o700),
        )?;
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            process::of(&path)?.into_iter().for_each(process::kill);
            fs::remove_dir_all(path)?;
        }
        let cpu = match qemu.accelerator {
            Accelerator::Tcg => "tcg".to_owned(),
            Accelerator::Kvm => host_cpu()?,
        };
        Ok(Self {
            spares: tokio::sync::watch::Sender::default(),
            platform: format!("qemu-{FORMAT}/{}/{cpu}", machine(qemu.version)),
            qemu: Qemu {
                machines: directory,
                ..qemu.clone()
            },
        })
    }

    /// Boots `kernel` and `initrd` in the directory, on a GlideFS export. Also returns the agent's port.
    pub async fn boot(
        &self,
        snapshot: &Path,
        size: Resources,
        disk: &Name,
        command_line: &str,
    ) -> io::Result<(MicroVm, UnixStream)> {
        let disk = json!({"driver": "nbd", "node-name": "disk", "export": disk, "server": {"type": "unix", "path": self.qemu.disks}});
        let mut arguments = boot_arguments(snapshot, command_line);
        arguments.extend(["-blockdev".to_owned(), disk.to_string()]);
        self.launch(Ram::Shared(snapshot), size, &arguments).await
    }

    /// Boots `kernel`, `initrd` and `disk` in the directory, with PCI devices. Writes go to a temporary file.
    pub async fn boot_with_devices<T, F: Future<Output = io::Result<T>>>(
        &self,
        snapshot: &Path,
        size: Resources,
        command_line: &str,
        devices: &[PciAddress],
        prepare: impl FnOnce(Option<u32>) -> F,
    ) -> io::Result<(MicroVm, UnixStream, T)> {
        let disk = format!(
            "if=none,id=disk,format=raw,snapshot=on,file.locking=off,file.filename={}",
            escaped(&snapshot.join("disk"))
        );
        let mut arguments = boot_arguments(snapshot, command_line);
        arguments.extend(["-S".to_owned(), "-drive".to_owned(), disk]);
        arguments.extend(crate::vfio::qemu_arguments(devices));
        let (mut vm, agent) = self.launch(Ram::Pinned, size, &arguments).await?;
        let prepared = prepare(vm.user).await?;
        vm.command("cont", json!({})).await?;
        Ok((vm, agent, prepared))
    }

    /// Starts a clone from `memory`, `state` and `disk` in the directory. Its disk is read-only.
    pub async fn restore<T, F: Future<Output = io::Result<T>>>(
        &self,
        snapshot: &Path,
        size: Resources,
        prepare: impl FnOnce(Option<u32>) -> F,
    ) -> io::Result<(MicroVm, UnixStream, T)> {
        let disk = format!(
            "driver=file,node-name=disk,read-only=on,locking=off,filename={}",
            escaped(&snapshot.join("disk"))
        );
        let (mut clone, agent) = match self.use_spare(snapshot, size).await {
            Some(spare) => spare,
            None => {
                self.launch(
                    Ram::Private(snapshot),
                    size,
                    &[&["-blockdev", &disk], &CLONE[..]].concat(),
                )
                .await?
            }
        };
        let state = fs::read(snapshot.join("state"))?;
        let (prepared, _) = tokio::try_join!(
            prepare(clone.user),
            clone.transfer("migrate-incoming", &state)
        )?;
        clone.command("cont", json!({})).await?;
        Ok((clone, agent, prepared))
    }

    async fn use_spare(&self, snapshot: &Path, size: Resources) -> Option<(MicroVm, UnixStream)> {
        let mut spare = None;
        self.spares
            .send_modify(|all| spare = all.pop_if(|it| it.0 == size));
        let (_, mut vm, agent) = spare?;
        vm.configure(snapshot, size)
            .await
            .inspect_err(
                |error| tracing::warn!(%error, "cannot use a spare QEMU process; starting another"),
            )
            .ok()?;
        Some((vm, agent))
    }

    /// Keeps `count` spares of this size, and no others.
    pub async fn refill_spares(&self, size: Option<Resources>, count: usize) -> io::Result<()> {
        self.spares
            .send_modify(|all| all.retain(|it| Some(it.0) == size));
        let missing = count.saturating_sub(self.spares.borrow().len());
        for size in std::iter::repeat_n(size.filter(|_| self.qemu.version >= SPARES_FROM), missing)
            .flatten()
        {
            let (vm, agent) = self.launch(Ram::Deferred, size, &CLONE).await?;
            self.spares.send_modify(|all| all.push((size, vm, agent)));
        }
        Ok(())
    }

    /// Removes the cgroups of microVMs that have ended.
    pub fn sweep(&self) {
        sandbox::sweep(&self.qemu.machines);
    }

    /// The monitor is QEMU's standard input and the agent's port its standard output, so nothing waits for a listener.
    async fn launch(
        &self,
        ram: Ram<'_>,
        size: Resources,
        arguments: &[impl AsRef<std::ffi::OsStr>],
    ) -> io::Result<(MicroVm, UnixStream)> {
        let directory = tempfile::TempDir::with_prefix_in("function-", &self.qemu.machines)?;
        let (monitor, agent) = (UnixStream::pair()?, UnixStream::pair()?);

        let mut random = [0; 8];
        aws_lc_rs::rand::fill(&mut random).map_err(io::Error::other)?;
        let user = sandbox::user(Generation(u64::from_le_bytes(random)));

        let launcher = Launcher {
            qemu: self.qemu.clone(),
            directory: directory.path().to_owned(),
            user,
            size,
            pins_memory: matches!(ram, Ram::Pinned),
        };
        let (stdin, stdout) = (
            OwnedFd::from(monitor.1.into_std()?),
            OwnedFd::from(agent.1.into_std()?),
        );
        let stderr = File::create(directory.path().join("errors"))?;
        let child = launcher.spawn(|command| {
            command
                .args(hardware(&self.qemu, size).split_whitespace())
                .args(arguments)
                .args(ram.arguments(size))
                .env("TMPDIR", directory.path())
                .stdin(stdin)
                .stdout(stdout)
                .stderr(stderr);
        })?;
        let pid = child
            .id()
            .map(u32::cast_signed)
            .and_then(rustix::process::Pid::from_raw);
        // Joining a cgroup takes milliseconds, so it overlaps QEMU's start.
        let confining = tokio::task::spawn_blocking(move || launcher.confine(pid?).err());
        let mut vm = MicroVm {
            _child: child,
            monitor: BufReader::new(monitor.0),
            directory,
            user,
        };
        vm.command("qmp_capabilities", json!({})).await?;
        if let Some(error) = confining.await? {
            tracing::debug!(%error, "cgroups are unavailable, so only its vCPUs and RAM limit the instance");
        }
        Ok((vm, agent.0))
    }
}

impl MicroVm {
    /// Gives a spare its memory and disk.
    async fn configure(&mut self, snapshot: &Path, size: Resources) -> io::Result<()> {
        let holder = self.hold_files(snapshot)?;
        let [memory, disk] =
            [1, 2].map(|fd| format!("/proc/{}/fd/{fd}", holder.id().unwrap_or_default()));
        self.command("object-add", json!({"qom-type": "memory-backend-file", "id": "ram", "size": size.memory_mb << 20, "mem-path": memory, "share": false})).await?;
        self.command(
            "qom-set",
            json!({"path": "/machine", "property": "memory-backend", "value": "/objects/ram"}),
        )
        .await?;
        self.command("blockdev-add", json!({"driver": "file", "node-name": "disk", "read-only": true, "locking": "off", "filename": disk})).await?;
        self.command("x-exit-preconfig", json!({})).await.map(drop)
    }

    /// A spare has dropped its privileges, and takes no descriptors before it has built its machine. So a process of its
    /// user holds `memory` as standard output and `disk` as standard error, and QEMU opens them through /proc.
    fn hold_files(&self, snapshot: &Path) -> io::Result<tokio::process::Child> {
        let open = |name, mode| {
            let path = snapshot.join(name);
            // Only a downloaded copy has permissions.
            if !path.is_symlink() {
                fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(mode))?;
            }
            File::open(path)
        };
        let mut command = tokio::process::Command::new("cat");
        if let Some(user) = self.user {
            command.uid(user).gid(sandbox::GROUP);
        }
        // QEMU opens even a privately mapped file for writing.
        command
            .stdin(std::process::Stdio::piped())
            .stdout(open("memory", 0o666)?)
            .stderr(open("disk", 0o644)?);
        command.kill_on_drop(true).spawn()
    }

    /// Writes the template's device state. It must never run again, because that would change `memory`.
    pub async fn save(mut self, snapshot: &Path) -> io::Result<()> {
        self.command("stop", json!({})).await?;
        fs::write(snapshot.join("state"), self.transfer("migrate", &[]).await?)
    }

    /// The end of a template's console output.
    pub async fn console(&mut self) -> io::Result<String> {
        Ok(self
            .command("ringbuf-read", json!({"device": "console", "size": 1024}))
            .await?
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Does not wait for the response. If QEMU has ended, so has the agent's port.
    pub fn set_running(&mut self, runs: bool) {
        let monitor = self.monitor.get_ref();
        monitor.try_read(&mut [0; 4096]).ok();
        monitor
            .try_write(
                json!({"execute": if runs { "cont" } else { "stop" }})
                    .to_string()
                    .as_bytes(),
            )
            .ok();
    }

    /// Sends `state` to QEMU, or returns what QEMU sends. It goes through a socket, because QEMU 11 accepts no file as `fd:`.
    async fn transfer(&mut self, command: &str, state: &[u8]) -> io::Result<Vec<u8>> {
        let (mut ours, theirs) = UnixStream::pair()?;
        self.command(
            "migrate-set-capabilities",
            json!({"capabilities": [{"capability": "x-ignore-shared", "state": true}]}),
        )
        .await?;
        qmp::give(&mut self.monitor, "state", theirs.as_fd()).await?;
        drop(theirs);
        self.command(command, json!({"uri": "fd:state"})).await?;
        let mut received = Vec::new();
        let copied = match state {
            [] => ours.read_to_end(&mut received).await.map(drop),
            // QEMU closes the socket without reading the padding that the store adds.
            _ => ours.write_all(state).await.or(Ok(())),
        };
        drop(ours);
        self.wait_for_transfer().await.and(copied)?;
        Ok(received)
    }

    async fn wait_for_transfer(&mut self) -> io::Result<()> {
        loop {
            let progress = self.command("query-migrate", json!({})).await?;
            match progress["status"].as_str() {
                Some("completed") => return Ok(()),
                Some("failed" | "cancelled") => {
                    return Err(io::Error::other(format!(
                        "cannot transfer the snapshot: {}",
                        progress["error-desc"]
                    )));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn command(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        qmp::say(&mut self.monitor, command, arguments)
            .await
            .map_err(|error| {
                let errors =
                    log::end(&self.directory.path().join("errors"), 500).unwrap_or_default();
                io::Error::other(format!(
                    "QEMU failed ({error}) {}",
                    String::from_utf8_lossy(&errors).trim()
                ))
            })
    }
}

impl Ram<'_> {
    fn arguments(self, size: Resources) -> Vec<String> {
        let (snapshot, share) = match self {
            Self::Shared(snapshot) => (snapshot, "on"),
            Self::Private(snapshot) => (snapshot, "off"),
            Self::Pinned => return Vec::new(),
            Self::Deferred => return vec!["-preconfig".to_owned()],
        };
        let backend = format!(
            "memory-backend-file,id=ram,size={}M,share={share},mem-path={}",
            size.memory_mb,
            escaped(&snapshot.join("memory"))
        );
        ["-machine", "memory-backend=ram", "-object", &backend]
            .map(str::to_owned)
            .into()
    }
}

fn boot_arguments(snapshot: &Path, command_line: &str) -> Vec<String> {
    let file = |name| snapshot.join(name).display().to_string();
    [
        "-kernel",
        &file("kernel"),
        "-initrd",
        &file("initrd"),
        "-append",
        command_line,
        "-chardev",
        "ringbuf,id=console,size=1024",
    ]
    .map(str::to_owned)
    .into()
}

/// The arguments that a template and its clones share.
fn hardware(qemu: &Qemu, Resources { cpus, memory_mb }: Resources) -> String {
    let (accel, cpu) = if qemu.accelerator == Accelerator::Kvm {
        ("kvm", "host")
    } else {
        ("tcg,tb-size=64", EMULATED_CPU)
    };
    let (machine, port) = (machine(qemu.version), blixard_guest::protocol::PORT);
    format!(
        "-no-reboot
        -machine {machine},sata=off,smbus=off,smm=off,vmport=off
        -accel {accel} -cpu {cpu} -smp {cpus} -m {memory_mb}
        -chardev socket,id=monitor,fd=0 -qmp chardev:monitor -serial chardev:console
        -chardev socket,id=agent,fd=1 -device virtio-serial-pci,max_ports=2 -device virtserialport,chardev=agent,name={port}
        -netdev user,id=network,ipv6=off -device virtio-net-pci,netdev=network,romfile= -device virtio-blk-pci,drive=disk"
    )
}

/// Names the CPU model that KVM passes through to guests.
pub(crate) fn host_cpu() -> io::Result<String> {
    let info = fs::read_to_string("/proc/cpuinfo")?;
    let fields = info
        .lines()
        .filter_map(|it| it.split_once(':'))
        .filter(|it| ["vendor_id", "cpu family", "model"].contains(&it.0.trim()));
    Ok(fields.take(3).fold("kvm".to_owned(), |text, it| {
        format!("{text}-{}", it.1.trim())
    }))
}
