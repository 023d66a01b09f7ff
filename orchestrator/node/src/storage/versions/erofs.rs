//! Finds the chunks of an erofs filesystem's files, and rewrites their addresses when they move.
//!
//! Offsets follow the kernel's `fs/erofs/erofs_fs.h`. Only the files of `mkfs.erofs --chunksize` have chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::blocks::{BLOCK_BYTES, Extent, Metadata, Role, crc, get, require, set, unsupported};
use super::placement::Placement;

const SUPERBLOCK_AT: usize = 1024;
const HAS_CHECKSUM: usize = 1;
const HAS_CHUNKS: usize = 4;
/// Also `zero_padding`, which concerns only compressed files.
const INCOMPAT_KNOWN: usize = HAS_CHUNKS | 1;

const PLAIN: usize = 0;
const INLINE: usize = 2;
const CHUNKED: usize = 4;
const CHUNK_BITS: usize = 0x1f;
const HAS_INDEXES: usize = 0x20;
const HOLE: usize = 0xffff_ffff;
const ENTRY_BYTES: usize = 12;
/// Files may share blocks, so the size of the disk does not limit the work.
const REFERENCES_MAX: usize = 1 << 24;

#[derive(Debug)]
pub(super) struct Erofs {
    pub(super) roles: Vec<Role>,
    /// Each chunk, by the offset at which its address is stored.
    pub(super) chunks: BTreeMap<usize, Vec<Extent>>,
    references: usize,
}

struct Inode {
    layout: usize,
    is_directory: bool,
    size: usize,
    /// The first block, or the format of the chunks.
    info: usize,
    /// The offset of its inline data or its chunks' addresses.
    end: usize,
}

impl Erofs {
    pub(super) fn open(disk: &mut Metadata<'_>) -> io::Result<Self> {
        let superblock = disk.read(SUPERBLOCK_AT, 128)?;
        let (features, blocks) = (get::<4>(&superblock, 80), get::<4>(&superblock, 36));
        require(
            get::<4>(&superblock, 0) == 0xe0f5_e1e2,
            "no erofs superblock",
        )?;
        require(
            superblock[12] == 12
                && features & HAS_CHUNKS != 0
                && features & !INCOMPAT_KNOWN == 0
                && blocks <= disk.blocks(),
            "no chunks, or unusual features",
        )?;
        let mut filesystem = Self {
            roles: vec![Role::Fixed; blocks],
            chunks: BTreeMap::new(),
            references: 0,
        };
        let (mut pending, mut seen) = (vec![get::<2>(&superblock, 14)], BTreeSet::new());
        while let Some(number) = pending.pop() {
            let inode = Inode::read(disk, get::<4>(&superblock, 40) * BLOCK_BYTES + 32 * number)?;
            if inode.is_directory {
                filesystem.count(inode.size / ENTRY_BYTES)?;
                pending.extend(
                    inode
                        .children(disk)?
                        .into_iter()
                        .filter(|it| seen.insert(*it)),
                );
            } else if inode.layout == CHUNKED {
                filesystem.add_chunks(disk, &inode)?;
            }
        }
        Ok(filesystem)
    }

    pub(super) fn relocate(
        &self,
        disk: &mut Metadata<'_>,
        placement: &Placement,
    ) -> io::Result<()> {
        for (at, chunk) in &self.chunks {
            disk.write(*at, &placement.target(chunk[0].start).to_le_bytes()[..4])?;
        }
        let mut head = disk.read(SUPERBLOCK_AT, BLOCK_BYTES - SUPERBLOCK_AT)?;
        set::<4>(&mut head, 36, placement.taken().len());
        if get::<4>(&head, 8) & HAS_CHECKSUM != 0 {
            set::<4>(&mut head, 4, 0);
            let checksum = crc(!0, &head);
            head[4..8].copy_from_slice(&checksum.to_le_bytes());
        }
        disk.write(SUPERBLOCK_AT, &head)
    }

    fn count(&mut self, references: usize) -> io::Result<()> {
        self.references += references;
        require(self.references <= REFERENCES_MAX, "too many files")
    }

    fn add_chunks(&mut self, disk: &mut Metadata<'_>, inode: &Inode) -> io::Result<()> {
        let (format, blocks) = (inode.info & 0xffff, inode.size.div_ceil(BLOCK_BYTES));
        require(format & !(CHUNK_BITS | HAS_INDEXES) == 0, "unusual chunks")?;
        self.count(blocks)?;
        let chunk_blocks = 1 << (format & CHUNK_BITS);
        // The address is the end of an entry.
        let entry_bytes = if format & HAS_INDEXES == 0 { 4 } else { 8 };
        let first = inode.end.next_multiple_of(entry_bytes) + entry_bytes - 4;
        for (index, logical) in (0..blocks).step_by(chunk_blocks).enumerate() {
            let at = first + index * entry_bytes;
            let (start, len) = (
                get::<4>(&disk.read(at, 4)?, 0),
                chunk_blocks.min(blocks - logical),
            );
            if start == HOLE {
                continue;
            }
            let roles = self.roles.get_mut(start..start + len);
            let roles = roles.ok_or_else(|| unsupported("an address beyond its end"))?;
            // Another file's longer chunk may include this one.
            if roles[0] == Role::Fixed {
                roles[0] = Role::Data;
            }
            roles[1..].fill(Role::Joined);
            self.chunks.insert(
                at,
                vec![Extent {
                    logical,
                    start,
                    len,
                }],
            );
        }
        Ok(())
    }
}

impl Inode {
    fn read(disk: &mut Metadata<'_>, at: usize) -> io::Result<Self> {
        let inode = disk.read(at, 32)?;
        let (format, attributes) = (get::<2>(&inode, 0), get::<2>(&inode, 2));
        let is_extended = format & 1 != 0;
        let high = if is_extended { get::<4>(&inode, 12) } else { 0 };
        require(high < 256, "a file of over 1 TiB")?;
        let attribute_bytes = if attributes == 0 {
            0
        } else {
            8 + 4 * attributes
        };
        Ok(Self {
            layout: (format >> 1) & 7,
            is_directory: get::<2>(&inode, 4) >> 12 == 4,
            size: (high << 32) + get::<4>(&inode, 8),
            info: get::<4>(&inode, 16),
            end: at + (32 << usize::from(is_extended)) + attribute_bytes,
        })
    }

    /// The inode numbers in a directory.
    fn children(&self, disk: &mut Metadata<'_>) -> io::Result<Vec<usize>> {
        require(
            [PLAIN, INLINE].contains(&self.layout),
            "an unusual directory",
        )?;
        let mut children = Vec::new();
        for offset in (0..self.size).step_by(BLOCK_BYTES) {
            let is_inline = self.layout == INLINE && offset + BLOCK_BYTES >= self.size;
            let at = if is_inline {
                self.end
            } else {
                self.info * BLOCK_BYTES + offset
            };
            let block = disk.read(at, BLOCK_BYTES.min(self.size - offset))?;
            require(block.len() >= ENTRY_BYTES, "a damaged directory")?;
            // The names follow the entries.
            let entries = block
                .as_chunks::<ENTRY_BYTES>()
                .0
                .iter()
                .take(get::<2>(&block, 8) / ENTRY_BYTES);
            children.extend(entries.map(|entry| get::<4>(entry, 0)));
        }
        Ok(children)
    }
}
