//! Formats a volume so that an interruption cannot be mistaken for data, nor data for an interruption.
//!
//! ```text
//! mkfs on a sparse file -> marker in the first page -> copy the rest -> the real first page
//! ```
//!
//! Each step is flushed. The superblocks of ext4 and XFS are in the first page, so the filesystem appears with one write.
//! The marker is part of the contents, so any other use of the volume overwrites it or leaves a signature for `blkid`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tonic::Status;

use super::mounts;
use crate::Result;
use crate::request::Filesystem;

const PAGE_BYTES: usize = 4096;
const MARKER: &[u8; 32] = b"glidefs-csi: unfinished format.\n";

pub(super) fn is_unfinished(device: &Path) -> Result<bool> {
    let mut page = [0; PAGE_BYTES];
    let read = File::open(device).and_then(|it| it.read_exact_at(&mut page, 0));
    read.map_err(|error| {
        Status::unavailable(format!("cannot read {}: {error}", device.display()))
    })?;
    Ok(page.chunks(MARKER.len()).all(|it| it == MARKER))
}

/// Makes the volume empty again, before a workload gets it as a block device.
pub(super) fn undo(device: &Path) -> Result<()> {
    discard_rest(device)?;
    mounts::run(
        Command::new("blkdiscard")
            .arg(format!("--length={PAGE_BYTES}"))
            .arg(device),
    )
}

/// The volume must be empty, or have an unfinished format.
pub(super) fn format(device: &Path, size_bytes: u64, filesystem: Filesystem) -> Result<()> {
    let image = tempfile::tempfile().and_then(|it| it.set_len(size_bytes).map(|()| it));
    let image = image.map_err(|error| Status::internal(format!("cannot create a sparse file of {size_bytes} bytes in {}: {error}; set TMPDIR to another filesystem", std::env::temp_dir().display())))?;
    let (program, options) = match filesystem {
        // No blocks are reserved for root, and small volumes get the layout of large ones, so that they can grow.
        Filesystem::Ext4 => (
            "mkfs.ext4",
            ["-q", "-F", "-m0", "-b4096", "-Tdefault"].as_slice(),
        ),
        Filesystem::Xfs => ("mkfs.xfs", ["-q", "-f", "-ssize=4096"].as_slice()),
    };
    mounts::run(Command::new(program).args(options).arg(format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        image.as_raw_fd()
    )))?;
    if is_unfinished(device)? {
        discard_rest(device)?;
    }
    let copied = File::options()
        .write(true)
        .open(device)
        .and_then(|it| install(&image, &it));
    copied.map_err(|error| {
        Status::unavailable(format!("cannot format {}: {error}", device.display()))
    })
}

fn install(image: &File, device: &File) -> io::Result<()> {
    write_first(device, &MARKER.repeat(PAGE_BYTES / MARKER.len()))?;
    let mut page = [0; PAGE_BYTES];
    let mut at = PAGE_BYTES as u64;
    loop {
        let start = match seek(image, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            start => start? / PAGE_BYTES as u64 * PAGE_BYTES as u64,
        };
        image.read_exact_at(&mut page, start)?;
        if page != [0; PAGE_BYTES] {
            device.write_all_at(&page, start)?;
        }
        at = start + PAGE_BYTES as u64;
    }
    device.sync_all()?;
    image.read_exact_at(&mut page, 0)?;
    write_first(device, &page)
}

fn write_first(device: &File, page: &[u8]) -> io::Result<()> {
    device.write_all_at(page, 0)?;
    device.sync_all()
}

/// Removes what an unfinished format has written, except its marker. GlideFS reads a discarded range as zeros.
fn discard_rest(device: &Path) -> Result<()> {
    mounts::run(
        Command::new("blkdiscard")
            .arg(format!("--offset={PAGE_BYTES}"))
            .arg(device),
    )
}
