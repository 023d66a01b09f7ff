//! Reads and changes files for the host.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown, fchown};
use std::path::{Path, PathBuf};

use blixard_guest::calls::Entry;
use blixard_guest::protocol::{DATA_BYTES_MAX, Process};
use rustix::fs::XattrFlags;

use super::invalid;
use crate::users::{self, User};
use crate::{about, process};

const ATTRIBUTE_PREFIX: &str = "user.e2b.";
/// ext4 keeps a file's attributes in one block.
const ATTRIBUTE_BYTES_MAX: usize = 4096;

/// The filesystem as one user names it.
pub(super) struct Files {
    user: User,
    /// The image's working directory and `PATH`.
    directory: Option<String>,
    path: Option<String>,
    passwd: String,
    group: String,
}

impl Files {
    pub(super) fn new(request: &Process) -> io::Result<Self> {
        let defaults = process::configured(Process::default());
        let [passwd, group] = ["/etc/passwd", "/etc/group"]
            .map(|it| String::from_utf8_lossy(&fs::read(it).unwrap_or_default()).into_owned());
        let name = request
            .user
            .as_deref()
            .or(defaults.user.as_deref())
            .unwrap_or("0");
        Ok(Self {
            user: users::resolve(name, &passwd, &group).map_err(invalid)?,
            directory: defaults.directory,
            path: defaults.env.get("PATH").cloned(),
            passwd,
            group,
        })
    }

    /// Resolves the process's directory, where an empty one means the image's or else the home directory. Sets `USER`.
    pub(super) fn complete(&self, process: &mut Process) {
        process.directory = process.directory.as_deref().map(|it| match it {
            "" => self
                .directory
                .clone()
                .or_else(|| Some(self.user.home.clone()).filter(|it| Path::new(it).is_dir()))
                .unwrap_or_else(|| "/".to_owned()),
            path => self.resolve(path).display().to_string(),
        });
        // A template's profile restores the PATH from this.
        if let Some(path) = process.env.get("PATH").or(self.path.as_ref()) {
            process.env.insert("BLIXARD_PATH".to_owned(), path.clone());
        }
        for key in ["USER", "LOGNAME"] {
            process
                .env
                .entry(key.to_owned())
                .or_insert_with(|| users::name(self.user.uid, &self.passwd));
        }
    }

    pub(super) fn read(&self, path: &str, output: &mut impl Write) -> io::Result<()> {
        let mut file =
            open(&self.resolve(path), File::options().read(true)).map_err(about(path))?;
        io::copy(&mut file, output).map(drop)
    }

    pub(super) fn write(
        &self,
        name: &str,
        wanted: &BTreeMap<String, String>,
        mut input: crate::session::Input,
    ) -> io::Result<Entry> {
        let path = &self.resolve(name);
        let mut write = || {
            self.create_parents(path)?;
            let is_new = !path.exists();
            let staged = stage(path, &mut input)?;
            let mut file = open(
                path,
                File::options().write(true).create(true).truncate(true),
            )?;
            if is_new {
                fchown(&file, Some(self.user.uid), Some(self.user.gid))?;
            }
            match staged {
                Some(mut staged) => io::copy(&mut staged, &mut file)?,
                None => io::copy(
                    &mut BufReader::with_capacity(DATA_BYTES_MAX, &mut input),
                    &mut file,
                )?,
            };
            for key in attributes(path).keys() {
                rustix::fs::fremovexattr(&file, format!("{ATTRIBUTE_PREFIX}{key}"))?;
            }
            for (key, value) in wanted {
                rustix::fs::fsetxattr(
                    &file,
                    format!("{ATTRIBUTE_PREFIX}{key}"),
                    value.as_bytes(),
                    XattrFlags::empty(),
                )
                .map_err(|error| {
                    invalid(format!(
                        "cannot store the metadata `{key}`, of 4 KiB in total: {error}"
                    ))
                })?;
            }
            self.entry(path)
        };
        write().map_err(about(name))
    }

    pub(super) fn stat(&self, path: &str) -> io::Result<Entry> {
        self.entry(&self.resolve(path)).map_err(about(path))
    }

    /// Depth first, in name order. Follows no link below `path`.
    pub(super) fn list(
        &self,
        path: &str,
        depth: u32,
        mut emit: impl FnMut(Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        let below = |path: &Path, level| {
            let mut all =
                Vec::from_iter(fs::read_dir(path)?.flatten().map(|it| (it.path(), level)));
            all.sort_by(|a, b| b.cmp(a));
            io::Result::Ok(all)
        };
        let mut pending = below(&self.directory(path)?, 1)?;
        while let Some((path, level)) = pending.pop() {
            // It may have been removed meanwhile.
            let Ok(entry) = self.entry(&path) else {
                continue;
            };
            if level < depth && entry.target.is_none() {
                pending.extend(below(&path, level + 1).unwrap_or_default());
            }
            emit(entry)?;
        }
        Ok(())
    }

    pub(super) fn make_directory(&self, name: &str) -> io::Result<Entry> {
        let path = &self.resolve(name);
        if path.exists() {
            self.directory(name)?;
        }
        self.create_parents(path)
            .and_then(|()| self.create_directory(path))
            .and_then(|()| self.entry(path))
            .map_err(about(name))
    }

    pub(super) fn rename(&self, source: &str, target: &str) -> io::Result<Entry> {
        let (from, to) = (self.stat(source)?.path, &self.resolve(target));
        self.create_parents(to)
            .and_then(|()| fs::rename(from, to))
            .and_then(|()| self.entry(to))
            .map_err(about(target))
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.resolve(name);
        match path.symlink_metadata() {
            _ if name.is_empty() => Err(invalid("the path is empty")),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Ok(it) if it.is_dir() => fs::remove_dir_all(path).map_err(about(name)),
            _ => fs::remove_file(path).map_err(about(name)),
        }
    }

    pub(super) fn directory(&self, name: &str) -> io::Result<PathBuf> {
        let path = self.resolve(name);
        path.metadata()
            .map_err(about(name))?
            .is_dir()
            .then_some(path)
            .ok_or_else(|| invalid(format!("{name} is not a directory")))
    }

    pub(super) fn entry(&self, path: &Path) -> io::Result<Entry> {
        let (mut entry, mut metadata) = (Entry::default(), path.symlink_metadata()?);
        if metadata.is_symlink() {
            entry.target = Some(
                path.canonicalize()
                    .or_else(|_| path.read_link())?
                    .display()
                    .to_string(),
            );
            metadata = path.metadata().unwrap_or(metadata);
        }
        (entry.path, entry.attributes) = (path.display().to_string(), attributes(path));
        (entry.mode, entry.size) = (metadata.mode(), metadata.len());
        entry.owner = users::name(metadata.uid(), &self.passwd);
        entry.group = users::name(metadata.gid(), &self.group);
        entry.modified_ms = metadata
            .mtime()
            .saturating_mul(1000)
            .saturating_add(metadata.mtime_nsec() / 1_000_000);
        Ok(entry)
    }

    fn resolve(&self, path: &str) -> PathBuf {
        let path = Path::new(path);
        Path::new(&self.user.home)
            .join(path.strip_prefix("~").unwrap_or(path))
            .components()
            .collect()
    }

    fn create_parents(&self, path: &Path) -> io::Result<()> {
        let missing = Vec::from_iter(path.ancestors().skip(1).take_while(|it| !it.exists()));
        // Another upload may create them at the same time.
        missing.iter().rev().try_for_each(|it| {
            self.create_directory(it)
                .or_else(|error| it.is_dir().then_some(()).ok_or(error))
        })
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)?;
        chown(path, Some(self.user.uid), Some(self.user.gid))
    }
}

/// A FIFO or device could block the session forever.
fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let file = options
        .custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY)
        .open(path)?;
    file.metadata()?
        .is_file()
        .then_some(file)
        .ok_or_else(|| invalid("not a regular file"))
}

/// Receives the new content of an existing file first, so that a failed upload keeps the old. A rename would break hard
/// links and hide the write from watchers. `None` if there is nothing to keep, or the root filesystem has no temporary files.
fn stage(path: &Path, input: &mut crate::session::Input) -> io::Result<Option<File>> {
    let has_content = path.metadata().is_ok_and(|it| it.is_file() && it.len() > 0);
    let create = || {
        File::options()
            .read(true)
            .write(true)
            .custom_flags(libc::O_TMPFILE)
            .open("/")
    };
    let Some(Ok(mut staged)) = has_content.then(create) else {
        return Ok(None);
    };
    let len = io::copy(
        &mut BufReader::with_capacity(DATA_BYTES_MAX, &mut *input),
        &mut staged,
    )?;
    let space = rustix::fs::statvfs(path)?;
    if input.is_aborted() {
        return Err(invalid("the upload was interrupted"));
    } else if space.f_blocks > 0 && space.f_bavail * space.f_frsize + path.metadata()?.len() < len {
        return Err(ErrorKind::StorageFull.into());
    }
    io::Seek::rewind(&mut staged)?;
    Ok(Some(staged))
}

fn attributes(path: &Path) -> BTreeMap<String, String> {
    let [mut names, mut value] = [[0_u8; ATTRIBUTE_BYTES_MAX]; 2];
    let len = rustix::fs::listxattr(path, &mut names).unwrap_or(0);
    let read = |name: &str| {
        let key = name.strip_prefix(ATTRIBUTE_PREFIX)?;
        let len = rustix::fs::getxattr(path, name, &mut value).ok()?;
        Some((
            key.to_owned(),
            String::from_utf8_lossy(&value[..len]).into_owned(),
        ))
    };
    String::from_utf8_lossy(&names[..len])
        .split('\0')
        .filter_map(read)
        .collect()
}
