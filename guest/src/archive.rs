//! Copies one file or directory as a tar stream. The receiver does not trust the sender.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

/// The archive's name for the copied item. The receiver chooses the real name.
const ITEM: &str = "item";
/// The last entry. Without it, a stream that stops between two entries would look complete.
const END: &str = "end";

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
    let (directory, target) = match path.is_dir() {
        true => (&*path, path.join(name)),
        false => (path.parent().unwrap_or(&path), path.clone()),
    };
    directory.metadata()?;
    let staging = tempfile::tempdir_in(directory)?;
    tar::Archive::new(&mut input).unpack(&staging)?;
    io::copy(&mut input, &mut io::sink())?;
    if !staging.path().join(END).exists() {
        return Err(io::Error::other("the transfer was interrupted"));
    }
    merge(&staging.path().join(ITEM), &target)
}

/// Never follows a symbolic link, which an earlier copy from the same sender may have planted.
fn merge(source: &Path, target: &Path) -> io::Result<()> {
    let is_directory = |path: &Path| path.symlink_metadata().is_ok_and(|it| it.is_dir());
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
        assert!(!path("outside/new").exists());

        fs::remove_file(path("to/site/sub")).unwrap();
        unpack(&archive[..], &path("to"), "site").unwrap();
        assert_eq!(fs::read(path("to/site/sub/new")).unwrap(), b"new");
        assert!(path("to/site/old").exists());
        assert_eq!(fs::read_dir(path("to")).unwrap().count(), 1);
    }
}
