//! Opens and creates files and directories, so that their names survive a power loss.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

pub(super) fn open_at(path: &Path, more: OFlags) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | more;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
}

/// Creates a file that survives a power cut as a name in its folder: a log that vanishes together
/// with its folder entry would take flushed data with it.
pub(super) fn create(path: &Path) -> Result<OwnedFd, Errno> {
    let folder = folder_of(path);
    create_folder(folder)?;
    let fd = open_at(path, OFlags::CREATE)?;
    persist_folder(folder)?;
    Ok(fd)
}

/// Creates a folder with those above it, each durably.
pub(super) fn create_folder(folder: &Path) -> Result<(), Errno> {
    let mode = Mode::RWXU | Mode::RGRP | Mode::XGRP;
    match rustix::fs::mkdir(folder, mode) {
        Ok(()) => persist_folder(folder_of(folder)),
        // Whoever created it may have died before its name was durable. A folder above that may not
        // be opened, or knows no fsync, is not one that we create anything in.
        Err(Errno::EXIST) => match persist_folder(folder_of(folder)) {
            Err(Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::INVAL) => Ok(()),
            other => other,
        },
        Err(Errno::NOENT) if folder_of(folder) != folder => {
            create_folder(folder_of(folder))?;
            // Once: below a link to nowhere, or in /proc, it stays "not found" for ever.
            rustix::fs::mkdir(folder, mode)?;
            persist_folder(folder_of(folder))
        }
        Err(errno) => Err(errno),
    }
}

pub(super) fn persist_folder(folder: &Path) -> Result<(), Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::fsync(rustix::fs::open(folder, flags, Mode::empty())?)
}

/// The folder that holds `path`; the working directory for a bare name.
pub(super) fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}
