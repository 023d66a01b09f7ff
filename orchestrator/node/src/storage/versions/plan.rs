//! Works out the writes that turn the previous version of a disk into one with the new version's files. It only reads disks.

use std::collections::BTreeMap;
use std::io;

use super::blocks::{BLOCK_BYTES, Disk, Extent, Metadata, Role, require};
use super::erofs::Erofs;
use super::ext4::Ext4;
use super::placement::{Hash, Placement, ZERO};

/// 64 GiB, because the plan takes about 60 bytes of memory for each block.
const BLOCKS_MAX: usize = 1 << 24;
/// A fork cannot shrink, so a much larger previous version is not used.
const SIZE_RATIO_MAX: usize = 2;
/// With less in common, the fork would only keep a deleted version's data in the store.
const SHARED_PERCENT_MIN: usize = 5;
const WRITE_BLOCKS_MAX: usize = 256;
const ZERO_BLOCKS_MAX: usize = 8192;

/// The first block, the number of blocks, and their data unless they are zeroed.
pub(super) type Write = (usize, usize, Option<Vec<u8>>);

/// The resulting disk. As an iterator, it yields the writes.
pub(super) struct Plan {
    new: Box<dyn Disk + Send>,
    /// For each block of the result, the block of `new` that it is a copy of.
    sources: Vec<Option<usize>>,
    /// These blocks replace their sources.
    edits: BTreeMap<usize, Vec<u8>>,
    actions: Vec<Action>,
    next: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Keep,
    Zero,
    Write,
}

enum Layout {
    Ext4(Ext4),
    Erofs(Erofs),
    /// No block may move.
    Opaque(Vec<Role>),
}

impl Plan {
    /// Returns `None` if the versions have too little in common. Without `may_move`, the result has the bytes of `new`.
    pub(super) fn new(
        mut new: Box<dyn Disk + Send>,
        old: &mut dyn Disk,
        may_move: bool,
    ) -> io::Result<Option<Self>> {
        let size = new.blocks().max(old.blocks());
        // A volume is a whole number of MiB.
        if size > BLOCKS_MAX || size > SIZE_RATIO_MAX * new.blocks().next_multiple_of(256) {
            return Ok(None);
        }
        let old_roles = match Ext4::open(&mut Metadata::new(old)) {
            Ok(filesystem) => filesystem.roles,
            Err(_other) => vec![Role::Fixed; old.blocks()],
        };
        let mut old_hashes = hash_blocks(old, &old_roles)?;
        let layout = Layout::read(&mut Metadata::new(&mut *new), may_move)?;
        let new_hashes = hash_blocks(&mut *new, layout.roles())?;
        let (placement, edits) = layout.relocate(&mut *new, size, &new_hashes, &old_hashes)?;

        let size = size.max(placement.taken().len());
        let (mut sources, mut hashes) = (vec![None; size], vec![ZERO; size]);
        for (block, hash) in new_hashes.iter().enumerate().filter(|(_, it)| **it != ZERO) {
            let target = placement.target(block);
            (sources[target], hashes[target]) = (Some(block), *hash);
        }
        for (block, data) in &edits {
            hashes[*block] = hash(data);
        }
        old_hashes.resize(size, ZERO);
        let actions = hashes.iter().zip(old_hashes).map(|(new, old)| match *new {
            ZERO => Action::Zero,
            new if new == old => Action::Keep,
            _ => Action::Write,
        });
        let mut plan = Self {
            new,
            sources,
            edits,
            actions: actions.collect(),
            next: 0,
        };
        let result = Layout::read(&mut Metadata::new(&mut plan), may_move)?;
        require(
            result.fingerprint(&hashes) == layout.fingerprint(&new_hashes),
            "other content after its blocks have moved",
        )?;
        let [kept, written] = [Action::Keep, Action::Write]
            .map(|action| plan.actions.iter().filter(|it| **it == action).count());
        tracing::info!(
            kept,
            written,
            is_opaque = matches!(layout, Layout::Opaque(_)),
            "compared the blocks of two versions"
        );
        Ok((100 * kept >= SHARED_PERCENT_MIN * (kept + written)).then_some(plan))
    }
}

impl Iterator for Plan {
    type Item = io::Result<Write>;

    fn next(&mut self) -> Option<Self::Item> {
        let rest = &self.actions[self.next..];
        let first = self.next + rest.iter().position(|it| *it != Action::Keep)?;
        let action = self.actions[first];
        let is_zero = action == Action::Zero;
        let count_max = if is_zero {
            ZERO_BLOCKS_MAX
        } else {
            WRITE_BLOCKS_MAX
        };
        let same = self.actions[first..].iter().take_while(|it| **it == action);
        let count = same.take(count_max).count();
        self.next = first + count;
        let data = (!is_zero).then(|| self.read(first, count)).transpose();
        Some(data.map(|data| (first, count, data)))
    }
}

impl Disk for Plan {
    fn blocks(&self) -> usize {
        self.sources.len()
    }

    fn read(&mut self, first: usize, count: usize) -> io::Result<Vec<u8>> {
        let (mut data, sources) = (Vec::new(), &self.sources[first..first + count]);
        for run in sources.chunk_by(|a, b| a.map(|it| it + 1) == *b) {
            data.extend(match run[0] {
                Some(source) => self.new.read(source, run.len())?,
                None => vec![0; run.len() * BLOCK_BYTES],
            });
        }
        for (block, edited) in self.edits.range(first..first + count) {
            data[(block - first) * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(edited);
        }
        Ok(data)
    }
}

impl Layout {
    fn read(disk: &mut Metadata<'_>, may_move: bool) -> io::Result<Self> {
        let parsers: [fn(&mut Metadata<'_>) -> io::Result<Self>; 2] = [
            |disk| {
                let mut filesystem = Ext4::open(disk)?;
                filesystem.find_files(disk)?;
                Ok(Self::Ext4(filesystem))
            },
            |disk| Erofs::open(disk).map(Self::Erofs),
        ];
        for parse in parsers.into_iter().filter(|_| may_move) {
            match parse(disk) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    tracing::debug!(%error, "cannot move the blocks of a new version");
                }
                parsed => return parsed,
            }
        }
        Ok(Self::Opaque(vec![Role::Fixed; disk.blocks()]))
    }

    fn roles(&self) -> &[Role] {
        match self {
            Self::Ext4(filesystem) => &filesystem.roles,
            Self::Erofs(filesystem) => &filesystem.roles,
            Self::Opaque(roles) => roles,
        }
    }

    /// Also returns the blocks of metadata that change.
    fn relocate(
        &self,
        disk: &mut dyn Disk,
        size: usize,
        new: &[Hash],
        old: &[Hash],
    ) -> io::Result<(Placement, BTreeMap<usize, Vec<u8>>)> {
        // Only erofs can grow by a change of its superblock.
        let capacity = match self {
            Self::Erofs(_) => size,
            Self::Ext4(_) | Self::Opaque(_) => self.roles().len(),
        };
        let mut placement = Placement::new(self.roles(), capacity, new, old);
        let (mut metadata, mut added) = (Metadata::new(disk), BTreeMap::new());
        match self {
            Self::Ext4(filesystem) => added = filesystem.relocate(&mut metadata, &mut placement)?,
            Self::Erofs(filesystem) => filesystem.relocate(&mut metadata, &placement)?,
            Self::Opaque(_) => {}
        }
        added.append(&mut metadata.into_edits());
        Ok((placement, added))
    }

    /// A digest of the content of the files that may move.
    fn fingerprint(&self, hashes: &[Hash]) -> blake3::Hash {
        let files: &BTreeMap<usize, Vec<Extent>> = match self {
            Self::Ext4(filesystem) => &filesystem.files,
            Self::Erofs(filesystem) => &filesystem.chunks,
            Self::Opaque(_) => &BTreeMap::new(),
        };
        let mut hasher = blake3::Hasher::new();
        for (file, extents) in files {
            for extent in extents {
                for (logical, hash) in (extent.logical..).zip(&hashes[extent.start..][..extent.len])
                {
                    hasher.update(&file.to_le_bytes());
                    hasher.update(&logical.to_le_bytes());
                    hasher.update(&hash.to_le_bytes());
                }
            }
        }
        hasher.finalize()
    }
}

fn hash_blocks(disk: &mut dyn Disk, roles: &[Role]) -> io::Result<Vec<Hash>> {
    let (mut hashes, mut first) = (vec![ZERO; roles.len()], 0);
    let runs = roles.chunk_by(|a, b| a.has_content() == b.has_content());
    for run in runs.flat_map(|it| it.chunks(WRITE_BLOCKS_MAX)) {
        if run[0].has_content() {
            let data = disk.read(first, run.len())?;
            for (slot, block) in hashes[first..].iter_mut().zip(data.chunks(BLOCK_BYTES)) {
                *slot = hash(block);
            }
        }
        first += run.len();
    }
    Ok(hashes)
}

fn hash(block: &[u8]) -> Hash {
    if *block == [0; BLOCK_BYTES] {
        return ZERO;
    }
    let digest = blake3::hash(block);
    Hash::from_le_bytes(*digest.as_bytes().first_chunk().expect("32 bytes")).max(1)
}
