//! The view of a disk that the filesystem parsers share. A tenant wrote the disk, so nothing in it is trusted.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

pub(super) const BLOCK_BYTES: usize = 4096;
/// 256 MiB, which holds about a million inodes.
const METADATA_BLOCKS_MAX: usize = 1 << 16;

pub(super) trait Disk {
    fn blocks(&self) -> usize;

    /// Reads up to 1 MiB within the disk.
    fn read(&mut self, first: usize, count: usize) -> io::Result<Vec<u8>>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Free,
    /// Allocated, but its content does not matter.
    Reserved,
    /// Must stay at its address.
    Fixed,
    /// Belongs to a file, and may move.
    Data,
    /// Like `Data`, but must follow the block before it.
    Joined,
}

impl Role {
    pub(super) fn has_content(self) -> bool {
        !matches!(self, Self::Free | Self::Reserved)
    }

    pub(super) fn is_movable(self) -> bool {
        matches!(self, Self::Data | Self::Joined)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// The block's number within its file.
    pub(super) logical: usize,
    pub(super) start: usize,
    pub(super) len: usize,
}

/// Reads and edits a filesystem's metadata by byte offset. The disk itself stays unchanged.
pub(super) struct Metadata<'a> {
    disk: &'a mut dyn Disk,
    loaded: BTreeMap<usize, Vec<u8>>,
    edited: BTreeSet<usize>,
}

impl<'a> Metadata<'a> {
    pub(super) fn new(disk: &'a mut dyn Disk) -> Self {
        Self {
            disk,
            loaded: BTreeMap::new(),
            edited: BTreeSet::new(),
        }
    }

    pub(super) fn blocks(&self) -> usize {
        self.disk.blocks()
    }

    pub(super) fn read(&mut self, at: usize, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < len {
            let next = at + bytes.len();
            let rest = &self.load(next / BLOCK_BYTES)?[next % BLOCK_BYTES..];
            bytes.extend_from_slice(&rest[..rest.len().min(len - bytes.len())]);
        }
        Ok(bytes)
    }

    /// The bytes must lie within one block.
    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let block = self.load(at / BLOCK_BYTES)?;
        let place = block[at % BLOCK_BYTES..].get_mut(..bytes.len());
        place
            .ok_or_else(|| unsupported("a record that spans two blocks"))?
            .copy_from_slice(bytes);
        self.edited.insert(at / BLOCK_BYTES);
        Ok(())
    }

    pub(super) fn into_edits(mut self) -> BTreeMap<usize, Vec<u8>> {
        self.loaded.retain(|block, _| self.edited.contains(block));
        self.loaded
    }

    fn load(&mut self, block: usize) -> io::Result<&mut Vec<u8>> {
        require(block < self.disk.blocks(), "an address beyond its end")?;
        require(self.loaded.len() < METADATA_BLOCKS_MAX, "too many files")?;
        Ok(match self.loaded.entry(block) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(self.disk.read(block, 1)?),
        })
    }
}

/// A little-endian number of `N` bytes, for `N` up to 4.
pub(super) fn get<const N: usize>(bytes: &[u8], at: usize) -> usize {
    let mut wide = [0; size_of::<usize>()];
    wide[..N].copy_from_slice(&bytes[at..at + N]);
    usize::from_le_bytes(wide)
}

/// Stores the low `N` bytes of a number.
pub(super) fn set<const N: usize>(bytes: &mut [u8], at: usize, value: usize) {
    bytes[at..at + N].copy_from_slice(&value.to_le_bytes()[..N]);
}

/// CRC-32C as Linux computes it, without the final inversion.
pub(super) fn crc(seed: u32, bytes: &[u8]) -> u32 {
    !crc32c::crc32c_append(!seed, bytes)
}

/// `otherwise` completes "the filesystem has".
pub(super) fn require(condition: bool, otherwise: &str) -> io::Result<()> {
    condition
        .then_some(())
        .ok_or_else(|| unsupported(otherwise))
}

pub(super) fn unsupported(what: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("the filesystem has {what}"),
    )
}
