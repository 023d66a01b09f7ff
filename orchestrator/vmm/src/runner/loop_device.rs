//! Read-only loop devices. `losetup` resolves its argument to a path, which a pager's unmounted file does not have.

#![expect(
    unsafe_code,
    reason = "rustix has no loop ioctls, and the crates for them need libclang"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

const LOOP_SET_FD: libc::Ioctl = 0x4C00;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const ATTEMPTS_MAX: usize = 64;

/// Returns the device's path.
pub(super) fn attach(path: &Path) -> io::Result<String> {
    let (file, control) = (File::open(path)?, File::open("/dev/loop-control")?);
    // The kernel learns the size of a FUSE file at its first stat.
    file.metadata()?;
    for _ in 0..ATTEMPTS_MAX {
        let device = format!("/dev/loop{}", request(&control, LOOP_CTL_GET_FREE, 0)?);
        match request(&File::open(&device)?, LOOP_SET_FD, file.as_raw_fd()) {
            // Another process took the device first.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            outcome => return outcome.map(|_| device),
        }
    }
    Err(io::Error::other("no loop device is free"))
}

fn request(device: &File, code: libc::Ioctl, argument: i32) -> io::Result<u32> {
    // SAFETY: both requests of this module take an integer, and access no memory.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), code, libc::c_long::from(argument)) };
    u32::try_from(result).map_err(|_negative| io::Error::last_os_error())
}
