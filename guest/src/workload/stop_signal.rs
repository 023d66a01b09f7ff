//! Sends an image's `STOPSIGNAL` to PID 1 of its container.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use rustix::process::Pid;

use crate::kernel;

/// Signals 1 to 31 on x86-64 and aarch64.
const NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// As glibc, and therefore Docker, numbers the real-time signals.
const RTMIN: i32 = 34;
const RTMAX: i32 = 64;
/// A process may be between two calls of `sigtimedwait`.
const SAMPLES: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Returns whether the signal needs no repeating.
///
/// The kernel discards a signal that PID 1 does not handle. So if the entrypoint is a plain shell, its children get the
/// signal instead. If it has none, it is killed, as the signal would do to any other process.
pub(super) fn send(pid: Pid, name: Option<&str>, signalled: &mut BTreeSet<i32>) -> bool {
    let (pid, number) = (
        pid.as_raw_nonzero().get(),
        name.and_then(parse).unwrap_or(libc::SIGTERM),
    );
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let sample = |_| {
        std::thread::sleep(SAMPLE_INTERVAL);
        is_expected(&read("status"), &read("syscall"), number)
    };
    if number == libc::SIGKILL || (0..SAMPLES).any(sample) {
        kernel::signal(pid, number);
        return true;
    }
    let children = Vec::from_iter(
        fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| {
                let status = fs::read_to_string(entry.path().join("status")).ok()?;
                (field(&status, "PPid:")? == pid.to_string()
                    && !field(&status, "State:")?.starts_with('Z'))
                .then(|| entry.file_name().to_str()?.parse::<i32>().ok())?
            }),
    );
    // A second signal makes many servers abort their shutdown.
    for child in children.iter().filter(|it| signalled.insert(**it)) {
        kernel::signal(*child, number);
    }
    if children.is_empty() {
        kernel::signal(pid, libc::SIGKILL);
    }
    false
}

/// `15`, `TERM`, `SIGTERM` or `SIGRTMIN+3`.
fn parse(text: &str) -> Option<i32> {
    let text = text.trim().to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let offset = |rest: &str| {
        if rest.is_empty() {
            Some(0)
        } else {
            rest.parse::<i8>().ok().map(i32::from)
        }
    };
    let number = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(rest), _) => RTMIN + offset(rest)?,
        (_, Some(rest)) => RTMAX + offset(rest)?,
        _ => name
            .parse()
            .ok()
            .or_else(|| Some(NAMES.split(' ').zip(1..).find(|it| it.0 == name)?.1))?,
    };
    (1..=RTMAX).contains(&number).then_some(number)
}

/// Whether a process catches, blocks, ignores or waits for the signal.
fn is_expected(status: &str, syscall: &str, number: i32) -> bool {
    let has_signal = |name| {
        field(status, name)
            .and_then(|it| u64::from_str_radix(it, 16).ok())
            .is_some_and(|it| it >> (number - 1) & 1 == 1)
    };
    ["SigCgt:", "SigBlk:", "SigIgn:"]
        .into_iter()
        .any(has_signal)
        || syscall.split(' ').next() == Some(&libc::SYS_rt_sigtimedwait.to_string())
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status
        .lines()
        .find_map(|it| it.strip_prefix(name))
        .map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_written_as_in_a_dockerfile() {
        assert_eq!(
            ["SIGQUIT", "quit", "3", "SIGWINCH", "SIGRTMIN+3", "RTMAX-1"].map(parse),
            [3, 3, 3, 28, 37, 63].map(Some)
        );
        assert_eq!(
            ["", "SIG", "0", "65", "RTMIN+99", "STOPPED"].map(parse),
            [None; 6]
        );
    }

    #[test]
    fn an_init_that_waits_for_signals_expects_them() {
        let status =
            "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000\nSigCgt:\t0000000000010002\n";
        assert_eq!(
            [libc::SIGINT, libc::SIGTERM].map(|it| is_expected(status, "running", it)),
            [true, false]
        );
        assert!(is_expected(
            status,
            &format!("{} 0x7ffc", libc::SYS_rt_sigtimedwait),
            libc::SIGTERM
        ));
    }
}
