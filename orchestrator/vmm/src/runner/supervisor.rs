//! The process that runs one VM. It starts as root, in a private mount namespace.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::platform::Vmm;
use rustix::fs::{FileType, Mode};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};
use rustix::pty::{self, OpenptFlags};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::disks::{self, Attached};
use super::instance::{FREEZER, Marker, POLL_INTERVAL, Supervised, is_power_off};
use crate::{process, sandbox, shares};
use orchestrator_runtime::tasks::Task;

/// A client sends one request byte to this socket, and reads [`DONE`] or an error.
pub(super) const SOCKET: &str = "supervisor";
pub(super) const FLUSH: u8 = b'f';
pub(super) const SHUT_DOWN: u8 = b's';
pub(super) const DONE: &str = "done";
/// A private tmpfs. The VM's user cannot reach its working directory through the data directory, which may also forbid devices.
pub(super) const ROOT: &str = "/run/blixard-vm";
pub(super) const WORK: &str = "/run/blixard-vm/work";
pub(super) const COMMAND_WAIT_MAX: Duration = Duration::from_secs(60);

pub async fn run(pid_file: &Path) -> io::Result<()> {
    let vm = Supervised::open(
        pid_file
            .parent()
            .ok_or(io::ErrorKind::InvalidInput)?
            .to_owned(),
    )?;
    std::env::set_current_dir(&vm.directory)?;
    fs::write(process::FILE, std::process::id().to_string())?;
    fs::write("/proc/self/comm", "blixard-vm")
        .and(fs::write("/proc/self/oom_score_adj", "0"))
        .ok();
    if !vm.launch.has_scope
        && let Err(error) = sandbox::hold(
            rustix::process::getpid(),
            &vm.directory,
            vm.launch.size,
            vm.launch.accelerator(),
        )
    {
        tracing::warn!(%error, "cgroups are unavailable, so the VM runs without resource limits");
    }
    match sandbox::freezer(&vm.directory, vm.launch.has_scope) {
        Ok(cgroup) => symlink(cgroup, FREEZER)?,
        Err(error) => {
            tracing::warn!(%error, "the cgroup freezer is unavailable, so only SIGSTOP can pause the VM");
        }
    }
    let mut disks = Vec::new();
    let outcome = supervise(&vm, &mut disks).await;
    while vm.signal(Signal::KILL)? {
        sleep(POLL_INTERVAL).await;
    }
    for disk in disks {
        disk.detach().await;
    }
    if outcome? {
        vm.set(Marker::Off)?;
    }
    Ok(())
}

/// Returns whether the guest powered off.
async fn supervise(vm: &Supervised, disks: &mut Vec<Attached>) -> io::Result<bool> {
    let (launch, daemon) = (&vm.launch, rustix::process::getppid());
    prepare_files(vm).await?;
    for (index, disk) in launch.disks.iter().enumerate() {
        let name = format!("disk{index}");
        disks.push(disks::attach(disk, &name, vm).await?);
        symlink(Path::new(ROOT).join(&name), vm.work().join(name))?;
    }
    let _servers = shares::serve(&launch.shares, &vm.directory).await?;
    for socket in (0..launch.shares.len()).map(|it| shares::tag(it) + ".sock") {
        chown(&socket, Some(launch.user), None)?;
        fs::rename(&socket, vm.work().join(&socket))?;
    }
    chown(vm.work(), Some(launch.user), Some(sandbox::GROUP))?;

    let (terminal, guest_side) = open_terminal()?;
    let mut console = Box::pin(serve_console(
        UnixListener::bind("console")?,
        terminal,
        File::options()
            .create(true)
            .append(true)
            .open(&launch.log)?,
    ));
    let requests = UnixListener::bind(SOCKET)?;
    let links = inherit_links(vm)?;
    let mut child = as_user(vm)
        .args(
            ["/bin/sh", "-c", include_str!("user-network.sh"), "sh"]
                .iter()
                .filter(|_| launch.tap.is_none()),
        )
        .args(&launch.command)
        .stdin(guest_side.try_clone()?)
        .stdout(guest_side.try_clone()?)
        .stderr(guest_side.try_clone()?)
        .spawn()?;
    drop(links);
    vm.set(Marker::Started)?;
    let orphaned = async {
        while rustix::process::getppid() == daemon {
            sleep(Duration::from_secs(1)).await;
        }
    };
    let continued = wait_until_continued(child.id());
    let status = tokio::select! {
        status = child.wait() => status?,
        Err(error) = &mut console => return Err(error),
        Err(error) = serve_requests(vm, requests, disks) => return Err(error),
        () = orphaned, if launch.is_transient => return Ok(false),
        // alioth's device threads exit on the EINTR that follows SIGSTOP, so a fenced VM must restart.
        () = continued, if launch.vmm == Vmm::Alioth => return Ok(false),
    };
    // The last output may still be in the terminal.
    timeout(10 * POLL_INTERVAL, console).await.ok();
    // The other hypervisors also exit when their guest reboots.
    let exits_only_at_power_off = matches!(launch.vmm, Vmm::CloudHypervisor | Vmm::Alioth);
    Ok(status.success()
        && (exits_only_at_power_off
            || String::from_utf8_lossy(&vm.console_tail())
                .lines()
                .any(is_power_off)))
}

/// Returns once the child process has been stopped and then continued. Does not reap it.
async fn wait_until_continued(child: Option<u32>) {
    let pid = child.and_then(|it| Pid::from_raw(it.cast_signed()));
    let options = WaitIdOptions::CONTINUED | WaitIdOptions::NOHANG;
    while !pid.is_some_and(|it| matches!(waitid(WaitId::Pid(it), options), Ok(Some(_)))) {
        sleep(Duration::from_secs(1)).await;
    }
}

async fn prepare_files(vm: &Supervised) -> io::Result<()> {
    let (launch, work) = (&vm.launch, vm.work());
    fs::create_dir_all(ROOT)?;
    mount(&["-t", "tmpfs", "-o", "mode=711,size=1M", "tmpfs", ROOT]).await?;
    fs::create_dir(WORK)?;
    fs::create_dir(&work)?;
    fs::set_permissions(&work, Permissions::from_mode(0o700))?;
    mount(&["--bind", "work", WORK]).await?;
    for (name, device) in [
        ("kvm", "/dev/kvm"),
        ("tun", "/dev/net/tun"),
        ("vsock", "/dev/vhost-vsock"),
    ] {
        if fs::metadata(device).is_ok_and(|it| it.mode() & 0o006 != 0o006) {
            mount(&[
                "--bind",
                &clone_device(device.as_ref(), name, launch.user)?.to_string_lossy(),
                device,
            ])
            .await?;
        }
    }
    // These services would run code for a runner outside its limits and its firewall rules.
    for directory in ["/nix/var/nix/daemon-socket", "/run/dbus"]
        .into_iter()
        .filter(|it| Path::new(it).exists())
    {
        mount(&["-t", "tmpfs", "-o", "ro", "tmpfs", directory]).await?;
    }
    for (name, text) in &launch.texts {
        fs::write(work.join(name), text)?;
    }
    for (name, path) in &launch.copies {
        fs::copy(path, work.join(name))?;
    }
    if launch.vmm == Vmm::Firecracker && launch.copies.contains_key("kernel") {
        super::vmlinux::unpack(&work.join("kernel"), as_user(vm)).await?;
    }
    fs::read_dir(work)?
        .try_for_each(|it| fs::set_permissions(it?.path(), Permissions::from_mode(0o644)))
}

/// Returns descriptors for the next child process. The VM's user can reach a pager's file in no other way.
fn inherit_links(vm: &Supervised) -> io::Result<Vec<File>> {
    let inherit = |(name, path)| {
        let file = File::open(path)?;
        rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty())?;
        // A pager's file has no permissions to change.
        file.set_permissions(Permissions::from_mode(0o644)).ok();
        symlink(
            format!("/proc/self/fd/{}", file.as_raw_fd()),
            vm.work().join::<&String>(name),
        )?;
        Ok(file)
    };
    vm.launch.links.iter().map(inherit).collect()
}

async fn mount(arguments: &[&str]) -> io::Result<()> {
    orchestrator_runtime::program::run(
        Command::new("mount").arg("--no-mtab").args(arguments),
        "",
        COMMAND_WAIT_MAX,
    )
    .await
    .map(drop)
}

/// Gives the user a private node for a device. The host's node keeps its permissions.
pub(super) fn clone_device(device: &Path, name: &str, user: u32) -> io::Result<PathBuf> {
    let (original, path) = (fs::metadata(device)?, Path::new(ROOT).join(name));
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &path,
        FileType::from_raw_mode(original.mode()),
        Mode::RUSR | Mode::WUSR,
        original.rdev(),
    )?;
    chown(&path, Some(user), None)?;
    Ok(path)
}

/// The daemon's environment may hold the store's credentials. Without the supervisor, the guard would not find the VM.
fn as_user(vm: &Supervised) -> Command {
    let mut command = Command::new("/bin/sh");
    command
        .args([
            "-ec",
            r#"[ ! -e "$0" ] || echo $$ >"$0"; exec setpriv "$@""#,
        ])
        .arg(vm.directory.join(FREEZER).join("cgroup.procs"))
        .args([
            format!("--reuid={}", vm.launch.user),
            format!("--regid={}", sandbox::GROUP),
        ])
        .args([
            "--clear-groups",
            "--no-new-privs",
            "--pdeathsig=KILL",
            "setsid",
        ]);
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|it| ("PATH", it)))
        .env("HOME", WORK)
        .current_dir(WORK);
    command
}

/// Several hypervisors read console input only from a terminal.
fn open_terminal() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let ours = pty::openpt(flags)?;
    pty::unlockpt(&ours)?;
    let theirs = pty::ioctl_tiocgptpeer(&ours, flags)?;
    let mut settings = rustix::termios::tcgetattr(&theirs)?;
    settings.make_raw();
    rustix::termios::tcsetattr(&theirs, rustix::termios::OptionalActions::Now, &settings)?;
    rustix::io::ioctl_fionbio(&ours, true)?;
    Ok((ours, theirs))
}

/// A new client replaces the previous one. Neither a stalled client nor a full disk blocks the guest for long.
async fn serve_console(listener: UnixListener, terminal: OwnedFd, mut log: File) -> io::Result<()> {
    let (mut output, mut buffer, mut client) = (
        pipe::Receiver::from_owned_fd_unchecked(terminal.try_clone()?)?,
        vec![0; 4096],
        None,
    );
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (mut reader, writer) = accepted?.0.into_split();
                let mut input = pipe::Sender::from_owned_fd_unchecked(terminal.try_clone()?)?;
                let (sender, mut chunks) = tokio::sync::mpsc::channel::<Vec<u8>>(4096);
                client = Some((sender, Task::spawn(async move {
                    let mut writer = writer;
                    let write = async { while let Some(chunk) = chunks.recv().await && writer.write_all(&chunk).await.is_ok() {} };
                    tokio::select! { _ = tokio::io::copy(&mut reader, &mut input) => {} () = write => {} }
                })));
            }
            read = output.read(&mut buffer) => {
                let data = &buffer[..read?];
                log.write_all(data).ok();
                client.iter().for_each(|(sender, _)| drop(sender.try_send(data.to_vec())));
            }
        }
    }
}

async fn serve_requests(
    vm: &Supervised,
    listener: UnixListener,
    disks: &[Attached],
) -> io::Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        let outcome = match timeout(COMMAND_WAIT_MAX, client.read_u8()).await {
            Ok(Ok(FLUSH)) => futures_util::future::try_join_all(disks.iter().map(Attached::flush))
                .await
                .map(drop),
            Ok(Ok(SHUT_DOWN)) => as_user(vm)
                .args(&vm.launch.shutdown_command)
                .stderr(std::process::Stdio::null())
                .spawn()
                .map(drop),
            _ => Err(io::ErrorKind::Unsupported.into()),
        };
        client
            .write_all(
                outcome
                    .map_or_else(|it| it.to_string(), |()| DONE.to_owned())
                    .as_bytes(),
            )
            .await
            .ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_stopped_child_counts_as_continued() {
        let child = Command::new("sleep")
            .arg("60")
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
        let send = |signal| rustix::process::kill_process(pid, signal).unwrap();
        let continued = || timeout(POLL_INTERVAL, wait_until_continued(child.id()));
        send(Signal::CONT);
        continued().await.unwrap_err();
        send(Signal::STOP);
        waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED).unwrap();
        continued().await.unwrap_err();
        send(Signal::CONT);
        continued().await.unwrap();
    }
}
