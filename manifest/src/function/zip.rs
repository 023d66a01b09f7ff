//! Unpacks an untrusted zip file.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::Path;

const ENTRIES_MAX: usize = 250_000;
/// As much as a node accepts.
const BYTES_MAX: u64 = 1 << 30;
const LINK_BYTES_MAX: u64 = 4096;

/// `directory` must be new. Links are created last and never inside another link, so nothing is written outside it.
pub(super) fn unpack(path: &Path, directory: &Path) -> io::Result<()> {
    let mut archive = zip::ZipArchive::new(io::BufReader::new(File::open(path)?))?;
    if archive.len() > ENTRIES_MAX {
        return Err(io::Error::other("it has more than 250,000 files"));
    }
    let (mut room, mut links) = (BYTES_MAX, Vec::new());
    fs::create_dir_all(directory)?;
    for index in 0..archive.len() {
        let mut entry = archive.by_index(index)?;
        // PowerShell separates directories with backslashes.
        let name = String::from_utf8_lossy(entry.name_raw()).replace('\\', "/");
        if name.split('/').any(|it| it == "..") {
            return Err(io::Error::other("it has a path that leads outside it"));
        }
        if name.starts_with("__MACOSX/") {
            continue;
        }
        let target = directory.join(name.trim_start_matches('/'));
        if name.ends_with('/') {
            fs::create_dir_all(target)?;
            continue;
        }
        fs::create_dir_all(target.with_file_name(""))?;
        if entry.is_symlink() {
            links.push((io::read_to_string(entry.take(LINK_BYTES_MAX))?, target));
            continue;
        }
        // Many libraries store no permissions, and neither does Windows, whose files read as 664.
        let is_program = entry
            .unix_mode()
            .is_none_or(|it| it & 0o111 != 0 || it & 0o777 == 0o664)
            || target.ends_with("bootstrap");
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(if is_program { 0o755 } else { 0o644 })
            .open(target)?;
        room = room
            .checked_sub(io::copy(&mut entry.by_ref().take(room + 1), &mut file)?)
            .ok_or_else(|| io::Error::other("its content exceeds the limit of 1 GiB"))?;
    }
    links
        .into_iter()
        .try_for_each(|(to, link)| symlink(to, link))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use zip::write::SimpleFileOptions;

    use super::*;

    /// A content that starts with `/` makes a link.
    fn unpacked(entries: &[(&str, &str)]) -> io::Result<tempfile::TempDir> {
        let scratch = tempfile::tempdir()?;
        let mut writer = zip::ZipWriter::new(File::create(scratch.path().join("a.zip"))?);
        let options = SimpleFileOptions::default().large_file(true);
        for (name, content) in entries {
            if content.starts_with('/') {
                writer.add_symlink(name, content, options)?;
            } else {
                writer.start_file(name, options)?;
                writer.write_all(content.as_bytes())?;
            }
        }
        writer.finish()?;
        unpack(&scratch.path().join("a.zip"), &scratch.path().join("out")).map(|()| scratch)
    }

    #[test]
    fn zip64_and_backslashes_are_read_and_nothing_escapes() {
        let scratch = unpacked(&[("lib\\a.py", "text")]).unwrap();
        assert_eq!(
            fs::read_to_string(scratch.path().join("out/lib/a.py")).unwrap(),
            "text"
        );
        unpacked(&[("../a", "text")]).unwrap_err();
        let outside = tempfile::tempdir().unwrap();
        for inner in ["text", "/link"] {
            unpacked(&[
                ("link", outside.path().to_str().unwrap()),
                ("link/a", inner),
            ])
            .unwrap_err();
        }
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }
}
