//! A directory as an object store. Each object is a file, and `/` in a key separates directories.
//!
//! Guarantees, which also hold between processes that share the directory:
//! - Writes are atomic, and durable when the call returns.
//! - Of concurrent creates, or concurrent replaces of one version, exactly one succeeds.
//! - A file holds only the object's bytes, so the directory can be copied to a real store.
//!
//! The `ETag` is the file's size and its mtime in nanoseconds. Every replace sets a later mtime than the previous one,
//! so a version never recurs. Touching a file by hand changes its version.
//!
//! Deliberately absent: removal of empty directories, which a create in another process may be about to use, and keys
//! that are both an object and a directory.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use rustix::fs::{AtFlags, CWD, FileType, FlockOperation, Mode, OFlags, Stat, Timespec};
use rustix::io::Errno;

use super::failure::Failure;
use crate::linux::create::{create_folder, folder_of, persist_folder};
use crate::linux::disk::pwrite_all;
use crate::linux::fill_random;
use crate::store::{ETag, Listed, Object, Part, StoreErrorKind, WHOLE_BYTES_MAX};

/// The directory for files that are still being written. It also marks the store as present, so that an empty mount
/// point is not mistaken for missing objects.
const STAGING: &str = ".staging";
const NANOS_PER_SECOND: i64 = 1_000_000_000;

#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    staging: PathBuf,
    /// Set when a directory fsync fails. All later requests fail, including reads, which would otherwise find the entry
    /// in the kernel's cache and assume that it is durable.
    failed: OnceLock<String>,
}

impl Files {
    /// Opens the directory, creating it if needed.
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        // Use an absolute path, so that changing the working directory does not move the store.
        let root = std::path::absolute(root)?;
        let files = Self {
            staging: root.join(STAGING),
            root,
            failed: OnceLock::new(),
        };
        create_folder(&files.staging)?;
        // A crashed writer may have left unsynced directory entries, which readers would assume to be durable.
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        rustix::fs::syncfs(rustix::fs::open(&files.root, flags, Mode::empty())?)?;
        files.sweep_staging()?;
        Ok(files)
    }

    /// Removes the staged files of crashed writers. A live writer holds a lock on its file, and until then on the
    /// staging directory.
    fn sweep_staging(&self) -> io::Result<()> {
        let _nobody_begins = lock_folder(&self.staging, FlockOperation::LockExclusive)?;
        for entry in std::fs::read_dir(&self.staging)? {
            let path = entry?.path();
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            let Ok(fd) = rustix::fs::open(&path, flags, Mode::empty()) else {
                continue;
            };
            if rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive).is_ok() {
                let _removed = rustix::fs::unlink(&path);
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, key: &str, part: &Part) -> Result<Object, Failure> {
        let path = self.path(key)?;
        let found = open_object(&path).map_err(|errno| self.failure(errno))?;
        let (start, end) = match *part {
            Part::All if found.size > WHOLE_BYTES_MAX => return Err(Failure::too_long(found.size)),
            Part::All => (0, found.size),
            Part::Range(ref range) => (range.start, range.end.max(range.start)),
            Part::Suffix(len) => (found.size.saturating_sub(len), found.size),
        };
        if end > found.size {
            let why = format!(
                "{start}..{end} is outside an object of {} bytes",
                found.size
            );
            return Err(Failure::new(StoreErrorKind::Refused, why));
        }
        let bytes = read_range(&found.fd, start, end).map_err(|errno| self.failure(errno))?;
        Ok(Object {
            bytes,
            etag: found.etag,
            size: found.size,
        })
    }

    pub(super) fn create(&self, key: &str, body: &Bytes) -> Result<ETag, Failure> {
        let path = self.path(key)?;
        self.check_present()?;
        create_folder(folder_of(&path)).map_err(|errno| match errno {
            // The kernel reports this error once. A retry would find the directory and succeed.
            Errno::IO => self.not_kept(folder_of(&path), errno),
            _ => self.failure(errno),
        })?;
        let staged = self.stage(body, i64::MIN)?;
        // `link` fails if the name exists, which decides a race between creates.
        match rustix::fs::link(&staged.path, &path) {
            Ok(()) => {}
            Err(Errno::EXIST) => {
                return Err(Failure::new(
                    StoreErrorKind::Conflict,
                    "the object already exists",
                ));
            }
            Err(errno) => return Err(self.unclear(errno)),
        }
        self.persist_name(&path)?;
        Ok(staged.etag.clone())
    }

    pub(super) fn replace(&self, key: &str, seen: &ETag, body: &Bytes) -> Result<ETag, Failure> {
        let path = self.path(key)?;
        let _locked = lock_folder(folder_of(&path), FlockOperation::LockExclusive)
            .map_err(|errno| self.failure(errno))?;
        let found = open_object(&path).map_err(|errno| self.failure(errno))?;
        if found.etag != *seen {
            let why = format!("the object is at version {}, not {seen}", found.etag);
            return Err(Failure::new(StoreErrorKind::Conflict, why));
        }
        let staged = self.stage(body, found.modified)?;
        rustix::fs::rename(&staged.path, &path).map_err(|errno| self.unclear(errno))?;
        self.persist_name(&path)?;
        Ok(staged.etag.clone())
    }

    pub(super) fn delete(&self, key: &str) -> Result<(), Failure> {
        let path = self.path(key)?;
        let gone = |failure: Failure| match failure.kind {
            StoreErrorKind::NotFound => Ok(()),
            _ => Err(failure),
        };
        // Excludes a replace that has just checked the object's version.
        let _locked = match lock_folder(folder_of(&path), FlockOperation::LockExclusive) {
            Ok(locked) => locked,
            Err(errno) => return gone(self.failure(errno)),
        };
        match rustix::fs::unlink(&path) {
            Ok(()) => self.persist_name(&path),
            Err(errno) => gone(self.failure(errno)),
        }
    }

    pub(super) fn list(
        &self,
        prefix: &str,
        after: &str,
        count_max: usize,
    ) -> Result<Vec<Listed>, Failure> {
        self.check_present()?;
        let folder = prefix.rfind('/').map_or("", |slash| &prefix[..=slash]);
        // Rejects prefixes that escape the store.
        if !folder.is_empty() {
            self.path(folder.trim_end_matches('/'))?;
        }
        let mut walk = Walk {
            root: &self.root,
            prefix,
            after,
            count_max,
            listed: Vec::new(),
        };
        match walk.folder(folder) {
            Ok(()) | Err(Errno::NOENT | Errno::NOTDIR) => Ok(walk.listed),
            Err(errno) => Err(self.failure(errno)),
        }
    }

    /// Durably writes `body` to a temporary file with an mtime later than `modified_before`.
    fn stage(&self, body: &Bytes, modified_before: i64) -> Result<Staged, Failure> {
        let mut id = [0; 16];
        fill_random(&mut id);
        let name = format!("{:032x}", u128::from_be_bytes(id));
        let path = self.staging.join(name);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR | Mode::RGRP | Mode::ROTH;
        let fd = self
            .begin(&path, flags, mode)
            .map_err(|errno| self.failure(errno))?;
        let mut staged = Staged {
            fd,
            path,
            etag: ETag(String::new()),
        };
        staged
            .fill(body, modified_before)
            .map_err(|errno| self.failure(errno))?;
        Ok(staged)
    }

    /// Creates and locks a staged file, so that no sweep can run between the two steps.
    fn begin(&self, path: &Path, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
        let _no_sweep = lock_folder(&self.staging, FlockOperation::LockShared)?;
        let fd = rustix::fs::open(path, flags, mode)?;
        rustix::fs::flock(&fd, FlockOperation::NonBlockingLockExclusive)?;
        Ok(fd)
    }

    /// Syncs the parent directory, so that a create, replace or delete survives power loss.
    fn persist_name(&self, path: &Path) -> Result<(), Failure> {
        let folder = folder_of(path);
        persist_folder(folder).map_err(|errno| self.not_kept(folder, errno))
    }

    /// Marks the store as failed, so that all later requests fail.
    fn not_kept(&self, folder: &Path, errno: Errno) -> Failure {
        let why = format!(
            "cannot persist a change to {} ({errno}): stored data may be lost on power failure; \
             check the disk, then restart",
            folder.display()
        );
        tracing::error!("{why}");
        self.failed.get_or_init(|| why.clone());
        Failure::new(StoreErrorKind::Unknown, why)
    }

    fn check_sound(&self) -> Result<(), Failure> {
        match self.failed.get() {
            None => Ok(()),
            Some(why) => Err(Failure::new(StoreErrorKind::Refused, why.clone())),
        }
    }

    fn path(&self, key: &str) -> Result<PathBuf, Failure> {
        self.check_sound()?;
        let bad = |part: &str| part.is_empty() || part == "." || part == ".." || part == STAGING;
        if key.split('/').any(bad) || key.contains('\0') {
            let why = "a key must be names separated by single slashes";
            return Err(Failure::new(StoreErrorKind::Refused, why));
        }
        Ok(self.root.join(key))
    }

    fn check_present(&self) -> Result<(), Failure> {
        self.check_sound()?;
        match rustix::fs::stat(&self.staging) {
            Ok(_) => Ok(()),
            Err(errno) => {
                let why = format!(
                    "store directory {} is missing ({errno}); is its disk mounted?",
                    self.root.display()
                );
                Err(Failure::new(StoreErrorKind::Refused, why))
            }
        }
    }

    /// Classifies an error that occurred before any change.
    fn failure(&self, errno: Errno) -> Failure {
        let kind = match errno {
            Errno::NOENT | Errno::NOTDIR | Errno::ISDIR => {
                if let Err(failure) = self.check_present() {
                    return failure;
                }
                StoreErrorKind::NotFound
            }
            Errno::OPNOTSUPP => StoreErrorKind::Unsupported,
            Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::NAMETOOLONG | Errno::INVAL => {
                StoreErrorKind::Refused
            }
            // Possibly transient: a full or failing disk, or too many open files.
            _ => StoreErrorKind::Retry,
        };
        Failure::new(kind, errno.to_string())
    }

    /// Classifies an error that occurred during or after a change.
    fn unclear(&self, errno: Errno) -> Failure {
        let failure = self.failure(errno);
        match failure.kind {
            StoreErrorKind::Refused | StoreErrorKind::Unsupported => failure,
            _ => Failure {
                kind: StoreErrorKind::Unknown,
                ..failure
            },
        }
    }
}

/// A temporary file that is not yet an object. It is unlinked on drop.
#[derive(Debug)]
struct Staged {
    fd: OwnedFd,
    path: PathBuf,
    etag: ETag,
}

impl Staged {
    fn fill(&mut self, body: &Bytes, modified_before: i64) -> Result<(), Errno> {
        pwrite_all(&self.fd, 0, body)?;
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
        let now = nanos(now.tv_sec, now.tv_nsec);
        let modified = now.max(modified_before.saturating_add(1));
        let time = Timespec {
            tv_sec: modified.div_euclid(NANOS_PER_SECOND),
            tv_nsec: modified.rem_euclid(NANOS_PER_SECOND),
        };
        let times = rustix::fs::Timestamps {
            last_access: time,
            last_modification: time,
        };
        rustix::fs::futimens(&self.fd, &times)?;
        rustix::fs::fsync(&self.fd)?;
        let stat = rustix::fs::fstat(&self.fd)?;
        if modified_nanos(&stat) != modified {
            // The filesystem rounds timestamps, so two versions could get the same `ETag`.
            return Err(Errno::OPNOTSUPP);
        }
        self.etag = etag_of(&stat);
        Ok(())
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // Fails harmlessly after a rename. The next start removes any other leftover.
        let _removed = rustix::fs::unlink(&self.path);
    }
}

/// An open object file. The descriptor keeps this version even if the object is replaced or deleted.
struct Found {
    fd: OwnedFd,
    size: u64,
    modified: i64,
    etag: ETag,
}

fn open_object(path: &Path) -> Result<Found, Errno> {
    let fd = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let stat = rustix::fs::fstat(&fd)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Err(Errno::ISDIR);
    }
    Ok(Found {
        fd,
        size: size_of_file(&stat),
        modified: modified_nanos(&stat),
        etag: etag_of(&stat),
    })
}

fn read_range(fd: &OwnedFd, start: u64, end: u64) -> Result<Bytes, Errno> {
    let len = usize::try_from(end - start).map_err(|_too_long| Errno::NOMEM)?;
    let mut bytes = vec![0; len];
    let (mut at, mut rest) = (start, &mut bytes[..]);
    while !rest.is_empty() {
        match rustix::io::pread(fd, &mut *rest, at) {
            // The file was truncated from outside the store.
            Ok(0) => return Err(Errno::IO),
            Ok(count) => {
                at += u64::try_from(count).unwrap_or(0);
                rest = &mut rest[count..];
            }
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(Bytes::from(bytes))
}

/// Takes an `flock` on a directory. Replaces and deletes hold it exclusively. It is released if the process dies.
fn lock_folder(folder: &Path, how: FlockOperation) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let fd = rustix::fs::open(folder, flags, Mode::empty())?;
    loop {
        match rustix::fs::flock(&fd, how) {
            Err(Errno::INTR) => {}
            other => return other.map(|()| fd),
        }
    }
}

fn etag_of(stat: &Stat) -> ETag {
    let (modified, size) = (modified_nanos(stat), size_of_file(stat));
    ETag(format!("{modified:x}-{size:x}"))
}

fn modified_nanos(stat: &Stat) -> i64 {
    nanos(
        stat.st_mtime,
        i64::try_from(stat.st_mtime_nsec).unwrap_or(0),
    )
}

fn nanos(seconds: i64, nanos: i64) -> i64 {
    seconds
        .saturating_mul(NANOS_PER_SECOND)
        .saturating_add(nanos)
}

fn size_of_file(stat: &Stat) -> u64 {
    u64::try_from(stat.st_size).unwrap_or(0)
}

/// A directory walk that lists keys in byte order.
struct Walk<'a> {
    root: &'a Path,
    prefix: &'a str,
    after: &'a str,
    count_max: usize,
    listed: Vec<Listed>,
}

impl Walk<'_> {
    /// `folder` is empty or ends with a slash.
    fn folder(&mut self, folder: &str) -> Result<(), Errno> {
        for name in self.names(folder)? {
            if self.listed.len() >= self.count_max {
                return Ok(());
            }
            let key = format!("{folder}{name}");
            if key.ends_with('/') {
                let wanted = key.starts_with(self.prefix) || self.prefix.starts_with(&key);
                let passed = key.as_str() < self.after && !self.after.starts_with(&key);
                if wanted && !passed {
                    self.folder(&key)?;
                }
            } else if key.starts_with(self.prefix) && key.as_str() > self.after {
                let path = self.root.join(&key);
                match rustix::fs::statat(CWD, &path, AtFlags::SYMLINK_NOFOLLOW) {
                    Ok(stat) => self.listed.push(Listed {
                        key,
                        size: size_of_file(&stat),
                    }),
                    // The file was deleted after the directory was read.
                    Err(Errno::NOENT) => {}
                    Err(errno) => return Err(errno),
                }
            }
        }
        Ok(())
    }

    /// The sorted entries of a directory. Subdirectories get a trailing slash, so that the walk visits keys in byte
    /// order (`a-b` before `a/b`).
    fn names(&self, folder: &str) -> Result<Vec<String>, Errno> {
        let read = |error: io::Error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
        let mut names = Vec::new();
        for entry in std::fs::read_dir(self.root.join(folder)).map_err(read)? {
            let entry = entry.map_err(read)?;
            // Keys are UTF-8, so any other name is not an object.
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let kind = entry.file_type().map_err(read)?;
            if kind.is_dir() && name != STAGING {
                names.push(format!("{name}/"));
            } else if kind.is_file() {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }
}

#[cfg(test)]
mod tests;
