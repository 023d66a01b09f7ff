//! Opens and creates files and directories, so that their names survive a power loss.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

pub(super) fn open_at(path: &Path, more: OFlags) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | more;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
}

/// Creates a file and syncs its directory entry. A log that lost its entry on power loss would lose flushed data.
pub(super) fn create(path: &Path) -> Result<OwnedFd, Errno> {
    let folder = folder_of(path);
    create_folder(folder)?;
    let fd = open_at(path, OFlags::CREATE)?;
    persist_folder(folder)?;
    Ok(fd)
}

/// Durably creates a directory and its parents.
pub(super) fn create_folder(folder: &Path) -> Result<(), Errno> {
    let mode = Mode::RWXU | Mode::RGRP | Mode::XGRP;
    match rustix::fs::mkdir(folder, mode) {
        Ok(()) => persist_folder(folder_of(folder)),
        // Its creator may have crashed before syncing the parent. If the parent cannot be opened or does not support
        // fsync, GlideFS did not create this directory.
        Err(Errno::EXIST) => match persist_folder(folder_of(folder)) {
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::INVAL) => Ok(()),
            other => other,
        },
        Err(Errno::NOENT) if folder_of(folder) != folder => {
            create_folder(folder_of(folder))?;
            // Retry only once: under a dangling symlink or in /proc, `mkdir` always fails with `ENOENT`.
            match rustix::fs::mkdir(folder, mode) {
                Ok(()) | Err(Errno::EXIST) => persist_folder(folder_of(folder)),
                Err(errno) => Err(errno),
            }
        }
        Err(errno) => Err(errno),
    }
}

pub(super) fn persist_folder(folder: &Path) -> Result<(), Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::fsync(rustix::fs::open(folder, flags, Mode::empty())?)
}

/// The parent directory of `path`, or the working directory for a bare name.
pub(super) fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}
