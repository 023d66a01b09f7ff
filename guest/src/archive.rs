//! Copies one file or directory as a tar stream. The receiver does not trust the sender.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The archive's name for the copied item. The receiver chooses the real name.
const ITEM: &str = "item";
/// The last entry. Without it, a stream that stops between two entries would look complete.
const END: &str = "end";
/// The tar crate holds an entry's long name and extended headers in memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// A file whose content the kernel generates is read into memory, to learn its size.
const GENERATED_BYTES_MAX: u64 = 16 << 20;

/// Follows `path` if it is a symbolic link. Links inside a directory stay links.
///
/// The files may be in use. Each is copied up to the size that it had when it was opened, and one that vanishes is left out.
/// So are sockets, pipes and devices inside a directory.
pub fn pack(path: &Path, output: impl Write) -> io::Result<()> {
    let (path, mut archive) = (path.canonicalize()?, tar::Builder::new(output));
    if !path.is_dir() && !path.is_file() {
        return Err(io::Error::other(
            "it is a device, socket or pipe; use `blixard vm exec` with `cat`",
        ));
    }
    let mut pending = vec![(path, PathBuf::from(ITEM))];
    while let Some((path, name)) = pending.pop() {
        match append(&mut archive, &path, &name) {
            Ok(children) => pending.extend(
                children
                    .into_iter()
                    .map(|it| (path.join(&it), name.join(it))),
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound && name != Path::new(ITEM) => {}
            Err(error) if name == Path::new(ITEM) || error.kind() == io::ErrorKind::BrokenPipe => {
                return Err(error);
            }
            Err(error) => {
                return Err(io::Error::new(
                    error.kind(),
                    format!("{}: {error}", path.display()),
                ));
            }
        }
    }
    let mut end = tar::Header::new_gnu();
    end.set_size(0);
    archive.append_data(&mut end, END, io::empty())?;
    archive.into_inner()?.flush()
}

/// Returns the names in a directory. It fails with `NotFound` only before it has written anything.
fn append(
    archive: &mut tar::Builder<impl Write>,
    path: &Path,
    name: &Path,
) -> io::Result<Vec<OsString>> {
    let (metadata, mut header) = (path.symlink_metadata()?, tar::Header::new_gnu());
    header.set_metadata(&metadata);
    if metadata.is_dir() {
        let children = fs::read_dir(path)?
            .map(|it| Ok(it?.file_name()))
            .collect::<io::Result<_>>()?;
        return archive
            .append_data(&mut header, name, io::empty())
            .map(|()| children);
    }
    if metadata.is_symlink() {
        archive.append_link(&mut header, name, fs::read_link(path)?)?;
    } else if metadata.is_file() {
        let file = fs::File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(path)?;
        append_file(archive, header, name, file)?;
    }
    Ok(Vec::new())
}

fn append_file(
    archive: &mut tar::Builder<impl Write>,
    mut header: tar::Header,
    name: &Path,
    mut file: fs::File,
) -> io::Result<()> {
    let metadata = file.metadata()?;
    // The files of /proc and /sys have no blocks, and their size says nothing.
    if metadata.blocks() == 0 && metadata.len() <= GENERATED_BYTES_MAX {
        let mut data = Vec::new();
        match file.take(GENERATED_BYTES_MAX + 1).read_to_end(&mut data) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok(len) if len as u64 > GENERATED_BYTES_MAX => {
                return Err(io::Error::other(
                    "it has no size, and more than 16 MiB of content; use `blixard vm exec` with `cat`",
                ));
            }
            // A directory such as /proc/1 has files that even root cannot read.
            Err(_) if name != Path::new(ITEM) => return Ok(()),
            read => drop(read?),
        }
        header.set_size(data.len() as u64);
        return archive.append_data(&mut header, name, &data[..]);
    }
    // Archive a sparse file without its holes.
    if metadata.blocks() * 512 + GENERATED_BYTES_MAX < metadata.len() {
        return archive.append_file(name, &mut file);
    }
    // As in tar, zeros replace the end of a file that shrinks.
    header.set_size(metadata.len());
    archive.append_data(
        &mut header,
        name,
        file.chain(io::repeat(0)).take(metadata.len()),
    )
}

/// Unpacks to `path`, or to `path/name` if `path` is a directory. An incomplete archive changes nothing.
pub fn unpack(input: impl Read, path: &Path, name: &str) -> io::Result<()> {
    unpack_as(input, path, name, None)
}

/// Like [`unpack`], and gives new files this UID and GID.
pub fn unpack_as(
    mut input: impl Read,
    path: &Path,
    name: &str,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    // Follows a symbolic link only if the path ends with a slash.
    let (directory, target) = match is_directory(&path) {
        true => (&*path, path.join(name)),
        false => (path.parent().unwrap_or(&path), path.clone()),
    };
    directory.metadata()?;
    let staging = tempfile::tempdir_in(directory)?;
    for_each_entry(&mut input, |entry| {
        // A read-only directory still has to receive its files.
        if entry.unpack_in(&staging)?
            && entry.header().entry_type().is_dir()
            && entry.path()?.starts_with(ITEM)
        {
            let directory = staging.path().join(entry.path()?.components().as_path());
            if is_directory(&directory) {
                fs::set_permissions(
                    directory,
                    fs::Permissions::from_mode(entry.header().mode()? & 0o777 | 0o700),
                )?;
            }
        }
        Ok(())
    })?;
    io::copy(&mut input, &mut io::sink())?;
    if !staging.path().join(END).exists() {
        return Err(io::Error::other("the transfer was interrupted"));
    }
    if target.is_symlink() || staging.path().join(ITEM).is_symlink() {
        return Err(io::Error::other(
            "it is a symbolic link; name its target, or end a directory with /",
        ));
    }
    if let Some(owner) = owner {
        chown_all(staging.path().join(ITEM), owner)?;
    }
    merge(&staging.path().join(ITEM), &target)
}

fn chown_all(root: PathBuf, (uid, gid): (u32, u32)) -> io::Result<()> {
    let (mut all, mut next) = (vec![root], 0);
    while let Some(path) = all.get(next) {
        if is_directory(path) {
            all.extend(
                fs::read_dir(path)?
                    .map(|it| Ok(it?.path()))
                    .collect::<io::Result<Vec<_>>>()?,
            );
        }
        next += 1;
    }
    // Parents last, so that the user cannot replace an entry with a link meanwhile.
    all.iter()
        .rev()
        .try_for_each(|it| std::os::unix::fs::lchown(it, Some(uid), Some(gid)))
}

/// Visits the entries of an untrusted archive, in bounded memory.
pub fn for_each_entry(
    input: impl Read,
    mut visit: impl FnMut(&mut tar::Entry<'_, &mut dyn Read>) -> io::Result<()>,
) -> io::Result<()> {
    let budget = Cell::new(HEADER_BYTES_MAX);
    let mut input = Budgeted(input, &budget);
    for entry in tar::Archive::new(&mut input as &mut dyn Read).entries()? {
        let mut entry = entry?;
        budget.set(u64::MAX);
        visit(&mut entry)?;
        io::copy(&mut entry, &mut io::sink())?;
        budget.set(HEADER_BYTES_MAX);
    }
    Ok(())
}

struct Budgeted<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Budgeted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.0.read(buffer)?;
        self.1.set(
            self.1
                .get()
                .checked_sub(len as u64)
                .ok_or_else(|| io::Error::other("a tar header exceeds 1 MiB"))?,
        );
        Ok(len)
    }
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|it| it.is_dir())
}

/// Never follows a symbolic link, which an earlier copy from the same sender may have planted.
fn merge(source: &Path, target: &Path) -> io::Result<()> {
    match target.symlink_metadata() {
        Ok(old) if old.is_file() && source.symlink_metadata()?.is_file() => {
            // Only root can keep another user as the owner.
            std::os::unix::fs::chown(source, Some(old.uid()), Some(old.gid())).ok();
            fs::set_permissions(source, fs::Permissions::from_mode(old.mode() & 0o777))?;
        }
        Ok(old) if !(old.is_file() || old.is_dir() || old.is_symlink()) => {
            return Err(io::Error::other(
                "the target is a device, socket or pipe; use `blixard vm exec` with `cat`",
            ));
        }
        _ => {}
    }
    if !is_directory(source) || !is_directory(target) {
        return fs::rename(source, target);
    }
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        merge(&entry.path(), &target.join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes the file at each write of the archive.
    struct Busy<F>(Vec<u8>, F);

    impl<F: Fn()> Write for Busy<F> {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            self.1();
            self.0.write(data)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_file_that_grows_or_shrinks_keeps_the_size_that_it_had() {
        for new_len in [100, 300_000] {
            let root = tempfile::tempdir().unwrap();
            let (log, copy) = (root.path().join("log"), root.path().join("copy"));
            fs::write(&log, [7; 100_000]).unwrap();
            let file = fs::File::options().write(true).open(&log).unwrap();
            let mut archive = Busy(Vec::new(), || file.set_len(new_len).unwrap());
            pack(&log, &mut archive).unwrap();
            unpack(&archive.0[..], &copy, "").unwrap();
            let copied = fs::read(copy).unwrap();
            assert_eq!((copied.len(), copied[99]), (100_000, 7));
        }
    }

    #[test]
    fn generated_files_are_read_and_sockets_left_out() {
        let (root, mut archive) = (tempfile::tempdir().unwrap(), Vec::new());
        pack(Path::new("/proc/version"), &mut archive).unwrap();
        unpack(&archive[..], root.path(), "version").unwrap();
        assert_eq!(
            fs::read(root.path().join("version")).unwrap(),
            fs::read("/proc/version").unwrap()
        );

        let _socket = std::os::unix::net::UnixListener::bind(root.path().join("socket")).unwrap();
        let (copy, mut archive) = (tempfile::tempdir().unwrap(), Vec::new());
        pack(root.path(), &mut archive).unwrap();
        unpack(&archive[..], copy.path(), "").unwrap();
        assert_eq!(
            Vec::from_iter(
                fs::read_dir(copy.path())
                    .unwrap()
                    .map(|it| it.unwrap().file_name())
            ),
            ["version"]
        );
        pack(&root.path().join("socket"), io::sink()).unwrap_err();
    }

    #[test]
    fn a_copy_merges_and_an_interrupted_or_redirected_one_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let path = |it: &str| root.path().join(it);
        for directory in ["from/sub", "to/site", "outside"] {
            fs::create_dir_all(path(directory)).unwrap();
        }
        fs::write(path("from/sub/new"), "new").unwrap();
        fs::write(path("to/site/old"), "old").unwrap();
        let mut archive = Vec::new();
        pack(&path("from"), &mut archive).unwrap();

        assert!(unpack(&archive[..1024], &path("to"), "site").is_err());
        assert!(!path("to/site/sub").exists());

        std::os::unix::fs::symlink(path("outside"), path("to/site/sub")).unwrap();
        assert!(unpack(&archive[..], &path("to"), "site").is_err());
        assert!(unpack(&archive[..], &path("to/site/sub"), "new").is_err());
        assert!(!path("outside/new").exists());

        fs::remove_file(path("to/site/sub")).unwrap();
        unpack(&archive[..], &path("to"), "site").unwrap();
        assert_eq!(fs::read(path("to/site/sub/new")).unwrap(), b"new");
        assert!(path("to/site/old").exists());
        assert_eq!(fs::read_dir(path("to")).unwrap().count(), 1);

        fs::set_permissions(path("to/site/sub/new"), fs::Permissions::from_mode(0o600)).unwrap();
        unpack(&archive[..], &path("to"), "site").unwrap();
        assert_eq!(
            path("to/site/sub/new").metadata().unwrap().mode() & 0o777,
            0o600
        );
    }
}
