//! Copies one file or directory as a tar stream. The receiver does not trust the sender.

use std::cell::Cell;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

/// The archive's name for the copied item. The receiver chooses the real name.
const ITEM: &str = "item";
/// The last entry. Without it, a stream that stops between two entries would look complete.
const END: &str = "end";
/// The tar crate holds an entry's long name and extended headers in memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// Follows `path` if it is a symbolic link. Links inside a directory stay links.
pub fn pack(path: &Path, output: impl Write) -> io::Result<()> {
    let path = path.canonicalize()?;
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    match path.is_dir() {
        true => archive.append_dir_all(ITEM, path)?,
        false => archive.append_path_with_name(path, ITEM)?,
    }
    let mut end = tar::Header::new_gnu();
    end.set_size(0);
    archive.append_data(&mut end, END, io::empty())?;
    archive.into_inner()?.flush()
}

/// Unpacks to `path`, or to `path/name` if `path` is a directory. An incomplete archive changes nothing.
pub fn unpack(mut input: impl Read, path: &Path, name: &str) -> io::Result<()> {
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
    merge(&staging.path().join(ITEM), &target)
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
