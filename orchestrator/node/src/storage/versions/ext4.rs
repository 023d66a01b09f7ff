//! Finds the blocks of an ext4 filesystem's files, and rewrites its extent trees and bitmaps when they move.
//!
//! Offsets and checksums follow the kernel's `Documentation/filesystems/ext4`. Any feature that is not listed here is refused.

use std::collections::BTreeMap;
use std::io;

use super::blocks::{BLOCK_BYTES, Extent, Metadata, Role, crc, get, require, set, unsupported};
use super::placement::Placement;

const SUPERBLOCK_AT: usize = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const GROUP_BLOCKS: usize = 8 * BLOCK_BYTES;
const DESCRIPTOR_BYTES: usize = 64;
const INODE_BYTES: usize = 256;
const ROOT_INODE: usize = 2;

/// `has_journal`, `ext_attr`, `resize_inode`, `dir_index` and `orphan_file`.
const COMPAT_KNOWN: usize = 0x103c;
/// `extent` and `64bit`.
const INCOMPAT_REQUIRED: usize = 0xc0;
const NEEDS_RECOVERY: usize = 0x4;
const HAS_SEED: usize = 0x2000;
/// Also `filetype`, `flex_bg` and `large_dir`.
const INCOMPAT_KNOWN: usize = INCOMPAT_REQUIRED | NEEDS_RECOVERY | HAS_SEED | 0x4202;
/// `sparse_super` and `metadata_csum`.
const RO_COMPAT_REQUIRED: usize = 0x401;
const HAS_ORPHANS: usize = 0x1_0000;
/// Also `large_file`, `huge_file`, `dir_nlink` and `extra_isize`.
const RO_COMPAT_KNOWN: usize = RO_COMPAT_REQUIRED | HAS_ORPHANS | 0x6a;

const INODES_UNINITIALIZED: usize = 1;
const BLOCKS_UNINITIALIZED: usize = 2;
const USES_EXTENTS: usize = 0x8_0000;

const TREE_MAGIC: usize = 0xf30a;
const TREE_ROOT: std::ops::Range<usize> = 0x28..0x64;
const TREE_DEPTH_MAX: usize = 5;
/// Of a node's header, and of each entry.
const ENTRY_BYTES: usize = 12;
const ROOT_ENTRIES_MAX: usize = 4;
const NODE_ENTRIES_MAX: usize = 340;
/// A greater length marks an unwritten extent.
const EXTENT_BLOCKS_MAX: usize = 1 << 15;

#[derive(Debug)]
pub(super) struct Ext4 {
    superblock: Vec<u8>,
    descriptors: Vec<Vec<u8>>,
    seed: u32,
    pub(super) roles: Vec<Role>,
    /// By inode number. Directories and long symbolic links count as files.
    pub(super) files: BTreeMap<usize, Vec<Extent>>,
    /// The blocks of each file's extent tree.
    tree_blocks: BTreeMap<usize, usize>,
}

#[derive(Default)]
struct Tree {
    extents: Vec<Extent>,
    nodes: Vec<usize>,
    has_unwritten: bool,
}

impl Ext4 {
    /// Reads only the bitmaps, so every block in use is fixed. That also works on the snapshot of a mounted filesystem.
    pub(super) fn open(disk: &mut Metadata<'_>) -> io::Result<Self> {
        let superblock = disk.read(SUPERBLOCK_AT, SUPERBLOCK_BYTES)?;
        let field = |at| get::<4>(&superblock, at);
        let has = |at, required: usize, known: usize| {
            field(at) & required == required && field(at) & !known == 0
        };
        require(get::<2>(&superblock, 0x38) == 0xef53, "no ext4 superblock")?;
        require(
            has(0x5c, 0, COMPAT_KNOWN)
                && has(0x60, INCOMPAT_REQUIRED, INCOMPAT_KNOWN)
                && has(0x64, RO_COMPAT_REQUIRED, RO_COMPAT_KNOWN),
            "unusual features",
        )?;
        require(
            [0x14, 0x18, 0x20, 0x150].map(field) == [0, 2, GROUP_BLOCKS, 0]
                && [0x58, 0xfe].map(|at| get::<2>(&superblock, at))
                    == [INODE_BYTES, DESCRIPTOR_BYTES]
                && (1..=GROUP_BLOCKS).contains(&field(0x28))
                && (1..=disk.blocks()).contains(&field(0x04)),
            "an unusual geometry",
        )?;
        let groups = field(0x04).div_ceil(GROUP_BLOCKS);
        let table = disk.read(BLOCK_BYTES, groups * DESCRIPTOR_BYTES)?;
        let seed = if field(0x60) & HAS_SEED == 0 {
            crc(!0, &superblock[0x68..0x78])
        } else {
            u32::try_from(field(0x270)).expect("four bytes")
        };
        let mut filesystem = Self {
            descriptors: table.chunks(DESCRIPTOR_BYTES).map(<[u8]>::to_vec).collect(),
            seed,
            roles: vec![Role::Free; field(0x04)],
            files: BTreeMap::new(),
            tree_blocks: BTreeMap::new(),
            superblock,
        };
        (0..groups).try_for_each(|group| filesystem.read_bitmap(disk, group))?;
        (0..groups).try_for_each(|group| filesystem.mark_tables(group))?;
        Ok(filesystem)
    }

    /// Marks the blocks that may move. The filesystem must be unmounted, read-only or frozen.
    pub(super) fn find_files(&mut self, disk: &mut Metadata<'_>) -> io::Result<()> {
        require(
            self.field(0x60) & NEEDS_RECOVERY == 0
                && self.field(0x64) & HAS_ORPHANS == 0
                && self.field(0xe8) == 0,
            "an unfinished journal or orphans",
        )?;
        for group in 0..self.descriptors.len() {
            let bitmap_at = get::<4>(&self.descriptors[group], 0x04) * BLOCK_BYTES;
            let bitmap = disk.read(bitmap_at, BLOCK_BYTES)?;
            for index in (0..self.used_inodes(group)).filter(|it| is_set(&bitmap, *it)) {
                self.add_file(disk, group * self.field(0x28) + index + 1)?;
            }
        }
        Ok(())
    }

    /// Makes the metadata describe the placement. Returns the new nodes of extent trees.
    pub(super) fn relocate(
        &self,
        disk: &mut Metadata<'_>,
        placement: &mut Placement,
    ) -> io::Result<BTreeMap<usize, Vec<u8>>> {
        let mut nodes = BTreeMap::new();
        for (&number, extents) in &self.files {
            let at = self.inode_at(number);
            let (mut inode, before) = (disk.read(at, INODE_BYTES)?, nodes.len());
            let seed = crc(self.numbered_seed(number), &inode[0x64..0x68]);
            let moved = placement.moved(extents, EXTENT_BLOCKS_MAX);
            let root = build_tree(&moved, seed, placement, &mut nodes)?;
            inode[TREE_ROOT].copy_from_slice(&root);
            let sectors = (get::<4>(&inode, 0x1c) + 8 * (nodes.len() - before))
                .checked_sub(8 * self.tree_blocks[&number])
                .ok_or_else(|| unsupported("a wrong block count"))?;
            set::<4>(&mut inode, 0x1c, sectors);
            seal_inode(&mut inode, seed);
            disk.write(at, &inode)?;
        }
        let mut free = 0;
        for (group, taken) in placement.taken().chunks(GROUP_BLOCKS).enumerate() {
            free += self.write_bitmap(disk, group, taken)?;
        }
        let mut superblock = self.superblock.clone();
        set::<4>(&mut superblock, 0x0c, free);
        let checksum = crc(!0, &superblock[..0x3fc]);
        superblock[0x3fc..].copy_from_slice(&checksum.to_le_bytes());
        disk.write(SUPERBLOCK_AT, &superblock)?;
        Ok(nodes)
    }

    fn field(&self, at: usize) -> usize {
        get::<4>(&self.superblock, at)
    }

    fn numbered_seed(&self, number: usize) -> u32 {
        crc(self.seed, &number.to_le_bytes()[..4])
    }

    fn inode_at(&self, number: usize) -> usize {
        let (group, index) = (
            (number - 1) / self.field(0x28),
            (number - 1) % self.field(0x28),
        );
        get::<4>(&self.descriptors[group], 0x08) * BLOCK_BYTES + index * INODE_BYTES
    }

    /// The inodes after these have never been used.
    fn used_inodes(&self, group: usize) -> usize {
        let descriptor = &self.descriptors[group];
        if get::<2>(descriptor, 0x12) & INODES_UNINITIALIZED == 0 {
            self.field(0x28).saturating_sub(get::<2>(descriptor, 0x1c))
        } else {
            0
        }
    }

    fn read_bitmap(&mut self, disk: &mut Metadata<'_>, group: usize) -> io::Result<()> {
        let (descriptor, first) = (&self.descriptors[group], group * GROUP_BLOCKS);
        if get::<2>(descriptor, 0x12) & BLOCKS_UNINITIALIZED == 0 {
            let bitmap = disk.read(get::<4>(descriptor, 0) * BLOCK_BYTES, BLOCK_BYTES)?;
            let roles = self.roles[first..].iter_mut().take(GROUP_BLOCKS);
            for (_, role) in roles.enumerate().filter(|(at, _)| is_set(&bitmap, *at)) {
                *role = Role::Fixed;
            }
        }
        Ok(())
    }

    /// A group without a bitmap still has these.
    fn mark_tables(&mut self, group: usize) -> io::Result<()> {
        let is_power_of = |base: usize| base.pow(group.ilog(base)) == group;
        if group == 0 || [3, 5, 7].into_iter().any(is_power_of) {
            let table = (self.descriptors.len() * DESCRIPTOR_BYTES).div_ceil(BLOCK_BYTES);
            let len = 1 + table + get::<2>(&self.superblock, 0xce);
            self.blocks(group * GROUP_BLOCKS, len)?.fill(Role::Fixed);
        }
        let [blocks, inodes, table] = [0, 4, 8].map(|at| get::<4>(&self.descriptors[group], at));
        let [all, used] = [self.field(0x28), self.used_inodes(group)]
            .map(|count| (count * INODE_BYTES).div_ceil(BLOCK_BYTES));
        self.blocks(blocks, 1)?.fill(Role::Fixed);
        self.blocks(inodes, 1)?.fill(Role::Fixed);
        self.blocks(table, all)?.fill(Role::Reserved);
        self.blocks(table, used)?.fill(Role::Fixed);
        Ok(())
    }

    fn blocks(&mut self, start: usize, len: usize) -> io::Result<&mut [Role]> {
        let roles = self.roles.get_mut(start..start + len);
        roles.ok_or_else(|| unsupported("an address beyond its end"))
    }

    /// Changes the role of blocks that are in use, and that no other file has.
    fn claim(&mut self, start: usize, len: usize, role: Role) -> io::Result<()> {
        let roles = self.blocks(start, len)?;
        require(
            roles.iter().all(|it| *it == Role::Fixed),
            "a block that is free or used twice",
        )?;
        roles.fill(role);
        Ok(())
    }

    fn add_file(&mut self, disk: &mut Metadata<'_>, number: usize) -> io::Result<()> {
        let inode = disk.read(self.inode_at(number), INODE_BYTES)?;
        let is_journal = number == self.field(0xe0);
        // The checksums of the orphan file's blocks include their addresses.
        let is_ordinary =
            number == ROOT_INODE || number >= self.field(0x54) && number != self.field(0x280);
        if get::<4>(&inode, 0x20) & USES_EXTENTS == 0 || !is_ordinary && !is_journal {
            return Ok(());
        }
        let mut tree = Tree::default();
        self.read_tree(disk, &inode[TREE_ROOT], TREE_DEPTH_MAX, &mut tree)?;
        if is_journal || tree.has_unwritten {
            for node in tree.nodes {
                self.roles[node] = Role::Fixed;
            }
            return if is_journal {
                self.empty_journal(disk, &tree.extents)
            } else {
                Ok(())
            };
        }
        for extent in &tree.extents {
            self.claim(extent.start, extent.len, Role::Data)?;
        }
        self.tree_blocks.insert(number, tree.nodes.len());
        self.files.insert(number, tree.extents);
        Ok(())
    }

    /// Only its superblock matters. The rest has old metadata, with the names of deleted files.
    fn empty_journal(&mut self, disk: &mut Metadata<'_>, extents: &[Extent]) -> io::Result<()> {
        let first = extents.first().ok_or_else(|| unsupported("no journal"))?;
        let start = disk.read(first.start * BLOCK_BYTES + 0x1c, 4)?;
        require(start == [0; 4], "an unfinished journal")?;
        for extent in extents {
            self.claim(extent.start, extent.len, Role::Reserved)?;
        }
        self.blocks(first.start, 1)?.fill(Role::Fixed);
        Ok(())
    }

    /// Frees each node's block, so that a cycle is an error.
    fn read_tree(
        &mut self,
        disk: &mut Metadata<'_>,
        node: &[u8],
        depth_max: usize,
        tree: &mut Tree,
    ) -> io::Result<()> {
        let (count, depth) = (get::<2>(node, 2), get::<2>(node, 6));
        require(
            get::<2>(node, 0) == TREE_MAGIC
                && depth <= depth_max
                && count < node.len() / ENTRY_BYTES,
            "a damaged extent tree",
        )?;
        for entry in node.chunks(ENTRY_BYTES).skip(1).take(count) {
            if depth > 0 {
                let block = get::<4>(entry, 4);
                self.claim(block, 1, Role::Free)?;
                tree.nodes.push(block);
                let child = disk.read(block * BLOCK_BYTES, BLOCK_BYTES)?;
                self.read_tree(disk, &child, depth - 1, tree)?;
            } else {
                tree.has_unwritten |= get::<2>(entry, 4) > EXTENT_BLOCKS_MAX;
                tree.extents.push(Extent {
                    logical: get::<4>(entry, 0),
                    len: get::<2>(entry, 4),
                    start: get::<4>(entry, 8),
                });
            }
        }
        Ok(())
    }

    /// Returns the group's free blocks.
    fn write_bitmap(
        &self,
        disk: &mut Metadata<'_>,
        group: usize,
        taken: &[bool],
    ) -> io::Result<usize> {
        let (mut bitmap, mut free) = (vec![0xff_u8; BLOCK_BYTES], 0);
        for (at, _) in taken.iter().enumerate().filter(|(_, is_taken)| !**is_taken) {
            bitmap[at / 8] &= !(1 << (at % 8));
            free += 1;
        }
        let mut descriptor = self.descriptors[group].clone();
        let flags = get::<2>(&descriptor, 0x12);
        if flags & BLOCKS_UNINITIALIZED != 0 && free == get::<2>(&descriptor, 0x0c) {
            return Ok(free);
        }
        let checksum = crc(self.seed, &bitmap).to_le_bytes();
        descriptor[0x18..0x1a].copy_from_slice(&checksum[..2]);
        descriptor[0x38..0x3a].copy_from_slice(&checksum[2..]);
        set::<2>(&mut descriptor, 0x0c, free);
        set::<2>(&mut descriptor, 0x12, flags & !BLOCKS_UNINITIALIZED);
        set::<2>(&mut descriptor, 0x1e, 0);
        let checksum = crc(self.numbered_seed(group), &descriptor).to_le_bytes();
        descriptor[0x1e..0x20].copy_from_slice(&checksum[..2]);
        disk.write(get::<4>(&descriptor, 0) * BLOCK_BYTES, &bitmap)?;
        disk.write(BLOCK_BYTES + group * DESCRIPTOR_BYTES, &descriptor)?;
        Ok(free)
    }
}

/// Returns the root, which is stored in the inode. The other nodes are added to `nodes`.
fn build_tree(
    extents: &[Extent],
    seed: u32,
    placement: &mut Placement,
    nodes: &mut BTreeMap<usize, Vec<u8>>,
) -> io::Result<Vec<u8>> {
    let mut entries = Vec::from_iter(extents.iter().map(|extent| {
        let mut entry = [0; ENTRY_BYTES];
        set::<4>(&mut entry, 0, extent.logical);
        set::<2>(&mut entry, 4, extent.len);
        set::<4>(&mut entry, 8, extent.start);
        entry
    }));
    let mut depth = 0;
    while entries.len() > ROOT_ENTRIES_MAX {
        let mut parents = Vec::new();
        for children in entries.chunks(NODE_ENTRIES_MAX) {
            let block = placement.allocate();
            let block = block.ok_or_else(|| unsupported("no free block"))?;
            let mut node = encode_node(children, NODE_ENTRIES_MAX, depth);
            node.extend(crc(seed, &node).to_le_bytes());
            nodes.insert(block, node);
            let mut parent = [0; ENTRY_BYTES];
            parent[..4].copy_from_slice(&children[0][..4]);
            set::<4>(&mut parent, 4, block);
            parents.push(parent);
        }
        (entries, depth) = (parents, depth + 1);
    }
    Ok(encode_node(&entries, ROOT_ENTRIES_MAX, depth))
}

fn encode_node(entries: &[[u8; ENTRY_BYTES]], entries_max: usize, depth: usize) -> Vec<u8> {
    let mut node = vec![0; ENTRY_BYTES];
    for (at, value) in [
        (0, TREE_MAGIC),
        (2, entries.len()),
        (4, entries_max),
        (6, depth),
    ] {
        set::<2>(&mut node, at, value);
    }
    node.extend(entries.as_flattened());
    node.resize((1 + entries_max) * ENTRY_BYTES, 0);
    node
}

fn seal_inode(inode: &mut [u8], seed: u32) {
    // The upper half of the checksum is among the inode's extra fields.
    let halves = [0x7c, 0x82];
    let halves = &halves[..=usize::from(get::<2>(inode, 0x80) >= 4)];
    halves.iter().for_each(|at| set::<2>(inode, *at, 0));
    let checksum = crc(seed, inode).to_le_bytes();
    for (at, half) in halves.iter().zip(checksum.chunks(2)) {
        inode[*at..at + 2].copy_from_slice(half);
    }
}

fn is_set(bitmap: &[u8], at: usize) -> bool {
    bitmap[at / 8] & (1 << (at % 8)) != 0
}
