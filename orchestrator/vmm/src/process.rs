//! Finds a VM's process by its PID file, to distinguish an unresponsive QEMU from one that has exited.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{FlockType, Pid, Signal, fcntl_getlk, kill_process};

pub(super) const FILE: &str = "pid";
/// USER_HZ on every platform where QEMU supports KVM.
const TICKS_PER_S: u64 = 100;

/// The live process for a VM directory, if any. An error such as EMFILE means unknown: a running VM must not be treated
/// as dead.
pub(super) fn of(folder: &Path) -> io::Result<Option<Pid>> {
    let file = folder.join(FILE);
    let Some(opened) = there(std::fs::File::open(&file))? else {
        return Ok(None);
    };
    let pid = io::read_to_string(&opened)?;
    let Some(pid) = pid.trim().parse().ok().and_then(Pid::from_raw) else {
        return Ok(None);
    };
    // QEMU locks its PID file. Reading its command line can block for as long as its guest waits for a page.
    if fcntl_getlk(&opened, &FlockType::WriteLock.into())?.is_some() {
        return Ok(Some(pid));
    }
    // The PID may have been reused. A runner's supervisor has the PID file on its command line.
    let command = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero()));
    let command = there(command)?.unwrap_or_default();
    let mut words = command.split(|it| *it == 0);
    let is_its = words.any(|word| word == file.as_os_str().as_encoded_bytes());
    Ok(is_its.then_some(pid))
}

fn there<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Ok(read) => Ok(Some(read)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // The process exited during the read.
        Err(error) if error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The process's total CPU time.
pub(super) fn busy(pid: Pid) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // The name may contain any character. It is followed by 11 fields, then utime and stime.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    let ticks = ticks()? + ticks()?;
    Some(Duration::from_millis(ticks * 1000 / TICKS_PER_S))
}

pub(super) fn kill(pid: Pid) {
    // The process may have exited already.
    kill_process(pid, Signal::KILL).ok();
}

/// The live processes of a VM's own user. A runner can leave its process group, but it cannot change its user.
pub(super) fn of_user(user: u32) -> io::Result<Vec<Pid>> {
    use std::os::unix::fs::MetadataExt as _;
    assert!(
        user > super::sandbox::GROUP,
        "{user} is not the user of a VM"
    );
    let owned = std::fs::read_dir("/proc")?
        .flatten()
        .filter(|it| it.metadata().is_ok_and(|it| it.uid() == user));
    Ok(owned
        .filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?))
        .filter(|it| !has_exited(*it))
        .collect())
}

/// The main thread becomes a zombie while the others may still hold the process's files.
fn has_exited(pid: Pid) -> bool {
    std::fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()))
        .is_ok_and(|it| it.contains("\nState:\tZ") && it.contains("\nThreads:\t1\n"))
}

/// Returns whether any of them was alive.
pub(super) fn signal_all(processes: Vec<Pid>, signal: Signal) -> bool {
    processes
        .into_iter()
        .filter(|it| kill_process(*it, signal).is_ok())
        .count()
        > 0
}

/// `None` if there is no such cgroup.
pub(super) fn in_cgroup(cgroup: &Path) -> Option<Vec<Pid>> {
    let listed = std::fs::read_to_string(cgroup.join("cgroup.procs")).ok()?;
    Some(
        listed
            .lines()
            .filter_map(|it| Pid::from_raw(it.parse().ok()?))
            .collect(),
    )
}
