//! Recognizes a disk file by its first bytes. Pure.
//!
//! This runs before `qemu-img` sees the file, because `qemu-img` opens any other file that a qcow2 header names.

use super::{Format, SECTOR_BYTES};

pub(super) const HEADER_BYTES: usize = 2048;
const QCOW2_EXTERNAL_DATA: u64 = 1 << 2;

/// gzip, xz, zstd, bzip2 and zip.
const COMPRESSED: [&[u8]; 5] = [
    b"\x1f\x8b",
    b"\xfd7zXZ",
    b"\x28\xb5\x2f\xfd",
    b"BZh",
    b"PK\x03\x04",
];
/// VMDK, its descriptor, VHDX, dynamic VHD, VDI, QED and qcow version 1.
const OTHER_FORMATS: [&[u8]; 7] = [
    b"KDMV",
    b"# Disk Desc",
    b"vhdxfile",
    b"conectix",
    b"<<< ",
    b"QED\0",
    b"QFI\xfb\0\0\0\x01",
];

/// Returns the format and the virtual size.
pub(super) fn disk(header: &[u8; HEADER_BYTES], file_bytes: u64) -> Result<(Format, u64), String> {
    let is_any = |magics: &[&[u8]]| magics.iter().any(|it| header.starts_with(it));
    if is_any(&COMPRESSED) || header[257..].starts_with(b"ustar") {
        return Err("the file is compressed or an archive; unpack it first".to_owned());
    }
    if is_any(&OTHER_FORMATS) {
        return Err(
            "only raw and qcow2 are supported; convert the file with `qemu-img convert -O qcow2`"
                .to_owned(),
        );
    }
    if header.starts_with(b"QFI\xfb") {
        return Ok((Format::Qcow2, qcow2_size(header)?));
    }
    let needed = declared_size(header);
    if file_bytes < needed {
        return Err(format!(
            "the file is truncated or not a disk image: it has {file_bytes} bytes but needs {needed}; download or copy it again"
        ));
    }
    Ok((Format::Raw, file_bytes))
}

fn qcow2_size(header: &[u8; HEADER_BYTES]) -> Result<u64, &'static str> {
    let field = |at: usize, len: usize| {
        header[at..at + len]
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let (version, backing_file, size, encryption) =
        (field(4, 4), field(8, 8), field(24, 8), field(32, 4));
    if backing_file != 0 || version > 2 && field(72, 8) & QCOW2_EXTERNAL_DATA != 0 {
        Err(
            "the qcow2 file names a backing file or an external data file; flatten it with `qemu-img convert -O qcow2`",
        )
    } else if encryption != 0 {
        Err("the qcow2 file is encrypted; decrypt it with `qemu-img convert`")
    } else {
        Ok(size)
    }
}

/// The size that a GPT, an ext filesystem or an MBR says the disk has at least. 0 if it has none of them.
fn declared_size(header: &[u8; HEADER_BYTES]) -> u64 {
    let field = |at: usize, len: usize| {
        header[at..at + len]
            .iter()
            .rfold(0, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let partitions = [446, 462, 478, 494];
    if header[512..].starts_with(b"EFI PART") {
        let backup_header = field(512 + 32, 8);
        backup_header.saturating_add(1).saturating_mul(SECTOR_BYTES)
    } else if field(1024 + 56, 2) == 0xef53 && field(1024 + 24, 4) <= 6 {
        field(1024 + 4, 4) * (1024 << field(1024 + 24, 4))
    } else if field(510, 2) == 0xaa55 && partitions.iter().all(|at| matches!(header[*at], 0 | 0x80))
    {
        // Type 0 is unused, and 0xee only protects a GPT.
        let used = partitions
            .iter()
            .filter(|at| !matches!(header[*at + 4], 0 | 0xee));
        used.map(|at| field(at + 8, 4) + field(at + 12, 4))
            .max()
            .unwrap_or(0)
            * SECTOR_BYTES
    } else {
        0
    }
}
