//! Formats a blank volume. Only the volume's own content decides whether that is allowed.
//!
//! A marker in the last block, which the new filesystem leaves out at first, tells an interrupted format from user data.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

/// Holds `mkfs.ext4` in the `base` image and in OCI images.
const TOOLS: &str = "/.blixard/tools";
const MKFS_OPTIONS: &str =
    "-q -F -b 4096 -I 256 -i 16384 -m 0 -E lazy_itable_init=1,lazy_journal_init=1,nodiscard -d";
const BLOCK_BYTES: u64 = 4096;
const SCAN_BYTES: u64 = 1 << 20;
const HEAD_BYTES: u64 = 32 << 20;
const EXT4_GROUP_BYTES: u64 = 128 << 20;
const MARKER: &[u8] = b"Blixard is formatting this volume\n";
/// `mkfs.ext4` writes the superblock last.
const EXT4_MAGIC: (u64, &[u8]) = (1080, &[0x53, 0xef]);
/// Btrfs, Linux RAID and ISO 9660 can leave both the first and the last block as they were.
const OTHER_MAGICS: [(u64, &[u8]); 3] = [
    (0x1_0040, b"_BHRfS_M"),
    (0x1000, &[0xfc, 0x4e, 0x2b, 0xa9]),
    (0x8001, b"CD001"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// Only zeros, or the remains of an interrupted format.
    Blank,
    /// Formatted, but its root directory may lack its owner.
    Unfinished,
    Data,
}

/// `is_new`: the host knows that the volume was never written.
pub(crate) fn inspect(disk: &File, is_new: bool) -> io::Result<Content> {
    let has = |(at, wanted): (u64, &[u8])| {
        let mut found = wanted.to_vec();
        disk.read_exact_at(&mut found, at).map(|()| found == wanted)
    };
    if !has((marker_at(disk)?, MARKER))? {
        return Ok(if is_blank(disk, is_new)? {
            Content::Blank
        } else {
            Content::Data
        });
    }
    for magic in OTHER_MAGICS {
        if has(magic)? {
            return Ok(Content::Data);
        }
    }
    Ok(match (has((0, &[0; 4096]))?, has(EXT4_MAGIC)?) {
        (true, _) => Content::Blank,
        (false, true) => Content::Unfinished,
        (false, false) => Content::Data,
    })
}

/// Creates a filesystem with the files of `seed`. A failure leaves the volume blank, also if it is grown afterwards.
pub(crate) fn begin(device: &Path, seed: &Path) -> io::Result<()> {
    let at = write_marker(device, MARKER)?;
    let mkfs = Some(Path::new(TOOLS).join("mkfs.ext4")).filter(|it| it.exists());
    let made = crate::disks::run(
        Command::new(mkfs.unwrap_or("mkfs.ext4".into()))
            .args(MKFS_OPTIONS.split(' '))
            .arg(seed)
            .arg(device)
            .arg((at / BLOCK_BYTES).to_string()),
    );
    if made.is_err() {
        let disk = File::options().write(true).open(device)?;
        let punch = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
        // Where the disk cannot do this, the marker stays.
        rustix::fs::fallocate(disk, punch, 0, at + BLOCK_BYTES).ok();
    }
    made
}

/// The filesystem must not be mounted.
pub(crate) fn finish(device: &Path) -> io::Result<()> {
    write_marker(device, &[0; MARKER.len()]).map(drop)
}

fn write_marker(device: &Path, content: &[u8]) -> io::Result<u64> {
    let disk = File::options().write(true).open(device)?;
    let at = marker_at(&disk)?;
    disk.write_all_at(content, at)?;
    disk.sync_all().map(|()| at)
}

fn marker_at(mut disk: &File) -> io::Result<u64> {
    Ok((disk.seek(SeekFrom::End(0))? / BLOCK_BYTES).saturating_sub(1) * BLOCK_BYTES)
}

/// Whether the disk has only zeros. `is_new` is outdated after a reboot from inside the guest, so a new volume is still read
/// wherever a damaged filesystem would have left traces: at both ends, and at the first backups of an ext4 superblock.
fn is_blank(mut disk: &File, is_new: bool) -> io::Result<bool> {
    let (bytes, zeros) = (disk.seek(SeekFrom::End(0))?, vec![0; 1 << 20]);
    let mut buffer = zeros.clone();
    let is_likely = |at: u64| {
        at < HEAD_BYTES
            || at + 2 * SCAN_BYTES > bytes
            || [1, 3, 9, 27].map(|it| it * EXT4_GROUP_BYTES).contains(&at)
    };
    for at in (0..bytes)
        .step_by(zeros.len())
        .filter(|at| !is_new || is_likely(*at))
    {
        let len = usize::try_from((bytes - at).min(SCAN_BYTES)).map_err(io::Error::other)?;
        disk.read_exact_at(&mut buffer[..len], at)?;
        if buffer != zeros {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_anywhere_keeps_a_disk_from_being_formatted() {
        let bytes = EXT4_GROUP_BYTES + 5 * SCAN_BYTES + 512;
        for (at, is_new) in [
            (0, true),
            (bytes - 1, true),
            (2 * SCAN_BYTES, true),
            (EXT4_GROUP_BYTES, true),
            (2 * HEAD_BYTES, false),
        ] {
            let disk = tempfile::tempfile().unwrap();
            disk.set_len(bytes).unwrap();
            assert!(is_blank(&disk, is_new).unwrap());
            disk.write_all_at(&[1], at).unwrap();
            assert!(!is_blank(&disk, is_new).unwrap(), "{at}");
        }
    }

    #[test]
    fn only_the_remains_of_an_interrupted_format_are_formatted_again() {
        let inodes: (u64, &[u8]) = (0x2_0000, b"inodes");
        for (has_marker, (at, data), content) in [
            (true, inodes, Content::Blank),
            (false, inodes, Content::Data),
            (true, EXT4_MAGIC, Content::Unfinished),
            (false, EXT4_MAGIC, Content::Data),
            (true, (0, b"XFSB"), Content::Data),
            (true, OTHER_MAGICS[0], Content::Data),
        ] {
            let disk = tempfile::NamedTempFile::new().unwrap();
            disk.as_file().set_len(SCAN_BYTES).unwrap();
            if has_marker {
                write_marker(disk.path(), MARKER).unwrap();
            }
            disk.as_file().write_all_at(data, at).unwrap();
            assert_eq!(
                inspect(disk.as_file(), false).unwrap(),
                content,
                "{has_marker} {at}"
            );
        }
    }
}
