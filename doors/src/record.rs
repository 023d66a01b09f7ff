//! What a process needs to adopt the block device of one that has died.
//!
//! Each device has a file, which its process keeps locked. The file is written before the device is created and deleted
//! after it, so every device has a record. The kernel stores the session's ID with the device, which exposes a record whose
//! device is gone or now belongs to another export.
#![expect(clippy::disallowed_methods, reason = "the records are plain files")]

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use glidefs_nbd::device::Session;
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};

use crate::wire::Found;
use crate::{ServeError, Source, link};

/// A record is padded to this size, so that one write replaces all of it.
const RECORD_BYTES: usize = 2048;
/// A killed process may need some time to exit: 5 s in total.
const LOCK_ATTEMPTS_MAX: u32 = 50;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Driver {
    #[default]
    Nbd,
    Ublk,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Contents {
    export: String,
    pub(crate) driver: Driver,
    /// The device's number. `None` until the kernel has created it.
    pub(crate) index: Option<u32>,
    pub(crate) found: Found,
    pub(crate) session: u32,
    token: Vec<u8>,
    /// The server has refused the session. That is final, even if it can no longer tell why.
    pub(crate) is_stale: bool,
}

/// The locked record of one export.
#[derive(Debug)]
pub(crate) struct Record {
    file: File,
    path: PathBuf,
    pub(crate) contents: Contents,
}

impl Record {
    /// Opens or creates the record. Returns `None` if a running process has it.
    pub(crate) fn lock(directory: &Path, source: &Source) -> Result<Option<Self>, ServeError> {
        let path = directory.join(format!(
            "{}{}",
            source.export.replace('/', "%"),
            suffix(&source.server)
        ));
        let lock = || {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory)?;
            for _ in 0..LOCK_ATTEMPTS_MAX {
                let file = File::options()
                    .read(true)
                    .write(true)
                    .create(true)
                    .truncate(false)
                    .open(&path)?;
                match file.try_lock() {
                    // Its last process may have deleted the file just before this one got the lock.
                    Ok(()) if file.metadata()?.nlink() == 0 => {}
                    Ok(()) => {
                        let mut contents = read(&path).unwrap_or_default();
                        contents.export.clone_from(&source.export);
                        return Ok(Some(Self {
                            file,
                            path: path.clone(),
                            contents,
                        }));
                    }
                    Err(TryLockError::WouldBlock) => link::pause(),
                    Err(TryLockError::Error(error)) => return Err(error),
                }
            }
            Ok(None)
        };
        lock().map_err(|error: io::Error| {
            ServeError::Start(format!(
                "{}: {error}; the device records need a writable directory",
                path.display()
            ))
        })
    }

    /// Starts a session for a new device.
    pub(crate) fn begin(&mut self, driver: Driver) -> io::Result<()> {
        let mut id = [0; 4];
        getrandom(&mut id, GetRandomFlags::empty())?;
        let export = std::mem::take(&mut self.contents.export);
        self.contents = Contents {
            export,
            driver,
            session: u32::from_le_bytes(id).max(1),
            ..Contents::default()
        };
        self.save()
    }

    pub(crate) fn session(&self) -> Session {
        Session::new(self.contents.session, self.contents.token.clone())
    }

    /// Must succeed before the device uses the new connection, or its next writes would look like another client's.
    pub(crate) fn connected(&mut self, session: Session, found: Found) -> io::Result<()> {
        if self.contents.index.is_none() {
            self.contents.found = found;
        }
        self.contents.token = session.token;
        self.save()
    }

    pub(crate) fn refused(&mut self) -> io::Result<()> {
        self.contents.is_stale = true;
        self.save()
    }

    pub(crate) fn created(&mut self, index: u32) -> io::Result<()> {
        self.contents.index = Some(index);
        self.save()
    }

    /// Call this only when the device is gone.
    pub(crate) fn delete(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot delete the device record");
        }
    }

    fn save(&self) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(&self.contents)?;
        bytes.resize(bytes.len().max(RECORD_BYTES), b' ');
        self.file.write_all_at(&bytes, 0)
    }
}

/// The exports of one server that have a record in the directory.
pub fn recorded_exports(directory: &Path, server: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let suffix = suffix(server);
    let own = entries
        .iter()
        .filter(|it| it.file_name().to_string_lossy().ends_with(&suffix));
    Ok(own
        .filter_map(|it| read(&it.path()))
        .map(|it| it.export)
        .collect())
}

/// The error for an export whose record is locked.
pub(crate) fn busy(source: &Source) -> ServeError {
    let why =
        "it is already attached by a running process; use that device, or stop the process first"
            .to_owned();
    ServeError::Export {
        of: source.clone(),
        why: crate::OpenError::Refused(why),
    }
}

fn read(path: &Path) -> Option<Contents> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// The same for every spelling of the socket's path, also while the socket or its directory is missing.
fn suffix(server: &Path) -> String {
    let server = std::path::absolute(server).unwrap_or_else(|_| server.to_owned());
    let resolved = server
        .ancestors()
        .skip(1)
        .find_map(|it| Some(it.canonicalize().ok()?.join(server.strip_prefix(it).ok()?)));
    format!(
        "+{}",
        resolved
            .unwrap_or(server)
            .to_string_lossy()
            .replace('/', "%")
    )
}

/// The numbers of the directory's entries that consist of this prefix and a number.
pub(crate) fn numbers(directory: &str, prefix: &str) -> Vec<u32> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|it| it.file_name().to_str()?.strip_prefix(prefix)?.parse().ok())
        .collect()
}
