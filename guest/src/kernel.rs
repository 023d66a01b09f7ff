//! System calls that the standard library lacks.

#![expect(
    unsafe_code,
    reason = "these ioctls and `pre_exec` have no safe wrapper"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

use blixard_guest::protocol::TerminalSize;
use rustix::termios::{Winsize, tcsetwinsize};
use rustix::time::{ClockId, clock_settime};

// From linux/fs.h and linux/random.h.
const FIFREEZE: libc::Ioctl = libc::_IOWR::<i32>(0x58, 119);
const FITHAW: libc::Ioctl = libc::_IOWR::<i32>(0x58, 120);
const RNDADDENTROPY: libc::Ioctl = libc::_IOW::<[i32; 2]>(0x52, 3);
const RNDRESEEDCRNG: libc::Ioctl = libc::_IO(0x52, 7);

/// `struct rand_pool_info`
#[derive(Default)]
#[repr(C)]
struct Entropy {
    bits: i32,
    len: i32,
    bytes: [u8; 32],
}

pub(crate) fn freeze(mount: &File) -> io::Result<()> {
    ioctl(mount, FIFREEZE, Entropy::default())
}

pub(crate) fn thaw(mount: &File) -> io::Result<()> {
    ioctl(mount, FITHAW, Entropy::default())
}

pub(crate) fn reseed(bytes: [u8; 32]) -> io::Result<()> {
    let device = File::open("/dev/urandom")?;
    ioctl(
        &device,
        RNDADDENTROPY,
        Entropy {
            bits: 256,
            len: 32,
            bytes,
        },
    )?;
    ioctl(&device, RNDRESEEDCRNG, Entropy::default())
}

fn ioctl(file: &File, request: libc::Ioctl, mut argument: Entropy) -> io::Result<()> {
    // SAFETY: the descriptor is open. RNDADDENTROPY reads one `Entropy`, and the other requests ignore the argument.
    match unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut argument) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Leaves a clock alone that is at most a second ahead, so that the message's delay does not turn time back.
pub(crate) fn set_clock(unix_ms: u64) -> io::Result<()> {
    let (host, guest) = (
        Duration::from_millis(unix_ms),
        std::time::UNIX_EPOCH.elapsed().unwrap_or_default(),
    );
    if (host..host + Duration::from_secs(1)).contains(&guest) {
        return Ok(());
    }
    Ok(clock_settime(
        ClockId::Realtime,
        host.try_into().map_err(io::Error::other)?,
    )?)
}

pub(crate) fn resize(terminal: &File, size: TerminalSize) -> io::Result<()> {
    Ok(tcsetwinsize(
        terminal,
        Winsize {
            ws_row: size.rows,
            ws_col: size.columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?)
}

/// If the command's standard input is a terminal, that becomes its controlling terminal.
pub(crate) fn start_in_new_session(command: &mut Command) {
    let stdin = io::stdin();
    let detach = move || {
        rustix::process::setsid()?;
        rustix::process::ioctl_tiocsctty(&stdin).ok();
        // A shell starts the agent in the background with these ignored, which would disable Ctrl-C.
        for signal in [libc::SIGINT, libc::SIGQUIT] {
            // SAFETY: the default action runs no code in this process.
            unsafe { libc::signal(signal, libc::SIG_DFL) };
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(detach) };
}
