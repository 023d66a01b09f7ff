//! Serves directories to a guest with one `virtiofsd` each. It exits when the hypervisor disconnects.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

pub(super) use blixard_api::definition::Share;
use blixard_api::requirements::Program;
use rustix::process::{Pid, Signal, kill_process_group};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

const START_WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Dropping this kills the servers, which would otherwise wait forever for a hypervisor that failed to start.
#[derive(Debug)]
pub(super) struct Servers(Vec<Child>);

pub(super) fn virtiofsd() -> Option<PathBuf> {
    Program::named("virtiofsd")?.find()
}

/// The virtiofs tag of a share. Its socket is `TAG.sock`.
pub fn tag(index: usize) -> String {
    format!("share{index}")
}

/// Returns when all sockets exist in `directory`.
pub(super) async fn serve(shares: &[Share], directory: &Path) -> io::Result<Servers> {
    let (mut servers, deadline) = (Servers(Vec::new()), Instant::now() + START_WAIT_MAX);
    for (index, share) in shares.iter().enumerate() {
        let program = virtiofsd()
            .ok_or_else(|| io::Error::other(blixard_api::platform::Feature::Virtiofs.advice()))?;
        let path = directory.join(tag(index));
        let log = path.with_extension("log");
        std::fs::create_dir(&path)?;

        servers.0.push(spawn_without_setuid(
            Command::new("unshare")
                .env_clear()
                .envs(orchestrator_runtime::program::harmless_environment())
                .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
                .args(["--mount", "/bin/sh", "-c", include_str!("share.sh"), "sh"])
                .arg(program)
                .args([
                    tag(index).as_str(),
                    if share.read_only { "ro" } else { "rw" },
                ])
                .arg(&share.source)
                .current_dir(directory)
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(std::fs::File::create(&log)?)
                .process_group(0),
        )?);
        while !path.with_extension("sock").exists() {
            if servers.0[index].try_wait()?.is_some() || Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "cannot serve share {}: {}",
                    index + 1,
                    orchestrator_runtime::program::last_lines(&std::fs::read(&log)?)
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(servers)
}

/// virtiofsd sets any mode that the guest requests, as root. A seccomp filter applies to the thread that installs it and to
/// its children, so a short-lived thread starts the server.
fn spawn_without_setuid(command: &mut Command) -> io::Result<Child> {
    let runtime = tokio::runtime::Handle::current();
    let spawn = || {
        let _context = runtime.enter();
        for filter in setuid_filters().map_err(io::Error::other)? {
            seccompiler::apply_filter(&filter).map_err(io::Error::other)?;
        }
        command.spawn()
    };
    std::thread::scope(|scope| {
        scope
            .spawn(spawn)
            .join()
            .expect("the thread does not panic")
    })
}

fn setuid_filters() -> Result<[BpfProgram; 2], seccompiler::BackendError> {
    /// The calls that set a mode, each with the position of that argument.
    const CALLS: &[(i64, u8)] = &[
        (libc::SYS_fchmod, 1),
        (libc::SYS_fchmodat, 2),
        (libc::SYS_mknodat, 2),
        (libc::SYS_openat, 3),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_chmod, 1),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_fchmodat2, 2),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_mknod, 1),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_creat, 1),
        #[cfg(target_arch = "x86_64")]
        (libc::SYS_open, 2),
    ];
    let mut rules = std::collections::BTreeMap::<_, Vec<_>>::new();
    for ((call, position), bit) in CALLS
        .iter()
        .flat_map(|it| [libc::S_ISUID, libc::S_ISGID].map(|bit| (*it, bit.into())))
    {
        let is_set = SeccompCondition::new(
            position,
            SeccompCmpArgLen::Dword,
            SeccompCmpOp::MaskedEq(bit),
            bit,
        )?;
        rules
            .entry(call)
            .or_default()
            .push(SeccompRule::new(vec![is_set])?);
    }
    let refuse = |rules, errno: i32| {
        SeccompFilter::new(
            rules,
            SeccompAction::Allow,
            SeccompAction::Errno(errno.cast_unsigned()),
            std::env::consts::ARCH.try_into()?,
        )?
        .try_into()
    };
    // A filter cannot read the mode of `openat2`. Without that call, virtiofsd uses `openat`.
    Ok([
        refuse(rules, libc::EPERM)?,
        refuse([(libc::SYS_openat2, Vec::new())].into(), libc::ENOSYS)?,
    ])
}

impl Servers {
    pub(super) fn keep_running(mut self) {
        self.0.clear();
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for pid in self
            .0
            .iter()
            .filter_map(|it| Pid::from_raw(it.id()?.cast_signed()))
        {
            kill_process_group(pid, Signal::KILL).ok();
        }
    }
}
