//! The process of a machine, by the id that QEMU wrote down: one that is silent is not one that has ended.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

pub(super) const FILE: &str = "pid";
/// As the kernel counts for people, on every platform that QEMU has KVM on.
const TICKS_PER_S: u64 = 100;

/// The process that has this folder, if it is there. An error: that is not known, as where this process has too many files open, and
/// a machine that runs must not be taken for one that died.
pub(super) fn of(folder: &Path) -> io::Result<Option<Pid>> {
    let file = folder.join(FILE);
    let Some(pid) = there(std::fs::read_to_string(&file))? else {
        return Ok(None);
    };
    let Some(pid) = pid.trim().parse().ok().and_then(Pid::from_raw) else {
        return Ok(None);
    };
    // The id may be another's by now. Its command line names the file.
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
        // It ended while it was read.
        Err(error) if error.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Processor time that it has had.
pub(super) fn busy(pid: Pid) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // Behind its name, which may have anything in it: 11 others, then user and system time.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    let ticks = ticks()? + ticks()?;
    Some(Duration::from_millis(ticks * 1000 / TICKS_PER_S))
}

/// Ends it at once.
pub(super) fn kill(pid: Pid) {
    // It may have ended by itself.
    kill_process(pid, Signal::KILL).ok();
}
