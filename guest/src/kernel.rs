//! System calls that the standard library lacks.

#![expect(
    unsafe_code,
    reason = "these ioctls and `pre_exec` have no safe wrapper"
)]

pub(crate) mod network;

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use blixard_guest::protocol::TerminalSize;
use rustix::process::{Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::termios::{Winsize, tcsetwinsize};
use rustix::thread::{self, UnshareFlags};
use rustix::time::{ClockId, clock_settime};

use crate::users::User;

// From linux/ext4.h, linux/fs.h and linux/random.h.
const EXT4_IOC_RESIZE_FS: libc::Ioctl = libc::_IOW::<u64>(0x66, 16);
const FIFREEZE: libc::Ioctl = libc::_IOWR::<i32>(0x58, 119);
const FITHAW: libc::Ioctl = libc::_IOWR::<i32>(0x58, 120);
const RNDADDENTROPY: libc::Ioctl = libc::_IOW::<[i32; 2]>(0x52, 3);
const RNDRESEEDCRNG: libc::Ioctl = libc::_IO(0x52, 7);

const FILES_SOFT_MIN: u64 = 65_536;
/// What containerd gives a container.
const FILES_HARD_MIN: u64 = 1 << 20;

/// The PID and mount namespaces of a new process.
pub(crate) enum Namespace {
    Guest,
    /// The process is PID 1, and has its own /proc. All other mounts stay shared with the guest.
    New,
    Existing {
        pids: File,
        mounts: File,
    },
}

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
    checked(unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut argument) })
}

pub(crate) fn grow_ext4(mount: &File, blocks: u64) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the request reads one `u64`.
    checked(unsafe { libc::ioctl(mount.as_raw_fd(), EXT4_IOC_RESIZE_FS, &raw const blocks) })
}

pub(crate) fn mount(
    source: &CStr,
    target: &CStr,
    kind: &CStr,
    flags: libc::c_ulong,
    options: &CStr,
) -> io::Result<()> {
    // SAFETY: all four strings end with a NUL, and outlive the call.
    checked(unsafe {
        libc::mount(
            source.as_ptr(),
            target.as_ptr(),
            kind.as_ptr(),
            flags,
            options.as_ptr().cast(),
        )
    })
}

pub(crate) fn unmount(target: &CStr) -> io::Result<()> {
    // SAFETY: the string ends with a NUL, and outlives the call.
    checked(unsafe { libc::umount(target.as_ptr()) })
}

/// Unlike rustix, this also sends real-time signals. The process may have exited.
pub(crate) fn signal(pid: i32, number: i32) {
    // SAFETY: the call takes no pointer, and the signal goes to another process.
    unsafe { libc::kill(pid, number) };
}

fn unshare(flags: UnshareFlags) -> io::Result<()> {
    // SAFETY: only `UnshareFlags::FILES` is unsafe, which no caller passes.
    Ok(unsafe { thread::unshare_unsafe(flags) }?)
}

fn checked(result: i32) -> io::Result<()> {
    match result {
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

/// Makes the command enter the mount namespace and the directory, and then become the user. Start it with [`spawn`].
pub(crate) fn confine(
    command: &mut Command,
    namespace: &Namespace,
    directory: &str,
    user: &User,
) -> io::Result<()> {
    let (is_new, directory) = (
        matches!(namespace, Namespace::New),
        CString::new(directory)?,
    );
    let existing = match namespace {
        Namespace::Existing { mounts, .. } => Some(mounts.try_clone()?),
        Namespace::Guest | Namespace::New => None,
    };
    if user.uid == u32::MAX || user.groups.contains(&u32::MAX) {
        return Err(io::Error::other("4294967295 is not a valid user or group"));
    }
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    let groups = Vec::from_iter(user.groups.iter().copied().map(Gid::from_raw));
    let streams = (io::stdin(), io::stdout(), io::stderr());
    let enter = move || {
        if is_new {
            unshare(UnshareFlags::NEWNS)?;
            mount(c"", c"/proc", c"", libc::MS_PRIVATE | libc::MS_REC, c"")?;
            mount(
                c"proc",
                c"/proc",
                c"proc",
                libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC,
                c"",
            )?;
        }
        if let Some(mounts) = &existing {
            thread::move_into_link_name_space(mounts.as_fd(), None)?;
        }
        rustix::process::chdir(&*directory)?;
        // The user can then reopen its pipes, as /dev/stdout for example.
        for stream in [streams.0.as_fd(), streams.1.as_fd(), streams.2.as_fd()] {
            if rustix::fs::fstat(stream).is_ok_and(|it| it.st_mode & libc::S_IFMT == libc::S_IFIFO)
            {
                rustix::fs::fchown(stream, Some(uid), None).ok();
            }
        }
        thread::set_thread_groups(&groups)?;
        thread::set_thread_gid(gid)?;
        Ok(thread::set_thread_uid(uid)?)
    };
    // SAFETY: the closure only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(enter) };
    Ok(())
}

pub(crate) fn spawn(command: &mut Command, namespace: &Namespace) -> io::Result<Child> {
    if matches!(namespace, Namespace::Guest) {
        return command.spawn();
    }
    let spawn = || {
        match namespace {
            Namespace::Existing { pids, .. } => {
                thread::move_into_link_name_space(pids.as_fd(), None)?;
            }
            Namespace::Guest | Namespace::New => unshare(UnshareFlags::NEWPID)?,
        }
        command.spawn()
    };
    // Use a temporary thread, because all its later children would also be in the PID namespace.
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, spawn)?
            .join()
            .expect("it does not panic")
    })
}

pub(crate) fn allow_many_files() {
    let old = getrlimit(Resource::Nofile);
    let raise = |limit: Option<u64>, least: u64| limit.map(|it| it.max(least));
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: raise(old.current, FILES_SOFT_MIN),
            maximum: raise(old.maximum, FILES_HARD_MIN),
        },
    )
    .ok();
}

/// How many processes the OOM killer has ended since the boot.
pub(crate) fn oom_kills() -> u64 {
    let counters = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    counters
        .lines()
        .find_map(|it| it.strip_prefix("oom_kill ")?.parse().ok())
        .unwrap_or(0)
}
