//! Measures the layers of an OCI image, and refuses one that tries to write outside its root.
//!
//! umoci would confine such a write, but an image that attempts one should not run.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};
use std::path::{Component, Path, PathBuf};

const BYTES_MAX: u64 = 256 << 30;
const ENTRIES_MAX: u64 = 5_000_000;
const BLOCK_BYTES: u64 = 4096;

#[derive(Debug, Default)]
pub(super) struct Checker {
    /// An upper bound of the unpacked size.
    pub(super) bytes: u64,
    pub(super) entries: u64,
    /// Symbolic links that point above the root. They are harmless until an entry passes through one.
    exits: BTreeSet<PathBuf>,
}

impl Checker {
    pub(super) fn add(&mut self, mut layer: impl BufRead) -> io::Result<()> {
        let layer: Box<dyn Read> = match layer.fill_buf()?.starts_with(b"\x1f\x8b") {
            true => Box::new(flate2::bufread::MultiGzDecoder::new(layer)),
            false => Box::new(layer),
        };
        // Some tools omit the padding after a layer's last file. umoci detects real truncation.
        blixard_guest::archive::for_each_entry(layer.chain(io::repeat(0).take(1024)), |entry| {
            let path = self.inside(&entry.path()?)?;
            self.exits.remove(&path);
            match entry.link_name()? {
                Some(target) if entry.header().entry_type().is_hard_link() => {
                    drop(self.inside(&target)?);
                }
                Some(target) if self.inside(&path.with_file_name(&*target)).is_err() => {
                    self.exits.insert(path);
                }
                _ => {}
            }
            self.entries += 1;
            self.bytes += entry.size().min(BYTES_MAX) + BLOCK_BYTES;
            if self.bytes > BYTES_MAX || self.entries > ENTRIES_MAX {
                return Err(io::Error::other(
                    "the image exceeds the limit of 256 GiB or 5 million files",
                ));
            }
            Ok(())
        })
    }

    /// Normalizes a path relative to the root.
    fn inside(&self, path: &Path) -> io::Result<PathBuf> {
        let mut normal = PathBuf::new();
        for component in path.components() {
            if self.exits.contains(&normal) || component == Component::ParentDir && !normal.pop() {
                return Err(io::Error::other(format!(
                    "a layer escapes its root at {path:?}; do not use this image"
                )));
            }
            if let Component::Normal(name) = component {
                normal.push(name);
            }
        }
        Ok(normal)
    }
}

#[cfg(test)]
mod tests {
    use tar::EntryType::{self, Link, Regular, Symlink};

    use super::*;

    /// Puts each entry into a layer of its own.
    fn accepts(entries: &[(EntryType, &str, &str)]) -> bool {
        let mut checker = Checker::default();
        entries.iter().all(|(kind, path, target)| {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(target).unwrap();
            header.set_entry_type(*kind);
            header.set_size(0);
            header.set_cksum();
            checker.add(&header.as_bytes()[..]).is_ok()
        })
    }

    #[test]
    fn a_layer_cannot_leave_its_root() {
        assert!(accepts(&[
            (Symlink, "var/run", "../run"),
            (Regular, "./var/run/x", ""),
            (Symlink, "up", "../..")
        ]));
        assert!(!accepts(&[(Regular, "a/../../x", "")]));
        assert!(!accepts(&[(Link, "x", "../y")]));
        assert!(!accepts(&[
            (Symlink, "a/up", "../.."),
            (Regular, "a/up/x", "")
        ]));
    }
}
