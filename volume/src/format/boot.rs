//! The boot object: the pages that a guest read first, stored contiguously so that the next node can prefetch them in a
//! few parallel requests (rule 28). Pure: bytes to [`BootIndex`] and back. See `docs/format/boot.md`.
//!
//! Each part records which pages of which frame it copies. Frames are immutable and a part is used only when the map
//! references its frame, so parts cannot go stale. The object only duplicates segment data, so losing it is always
//! safe.

use std::ops::Range;

use blockcache::{Id, PAGE_BYTES, PageRange};
use bytes::Bytes;

use super::compression::{CODEC_MAX, Compression};
use super::container::{Frame, Hash, Kind, ObjectRef, Placed, Sealer, TRAILER_BYTES, Target};
use super::extent::{Extent, ObjectName, VOLUME_PAGES_MAX};
use super::row::ROW_BYTES;
use super::segment::plain_len;
use crate::crypto::keys::{Secret, TAG_BYTES};
use crate::gc::ledger::ObjectId;
use crate::map::leaf::{self, Leaf};

/// Maximum parts per boot object, including zero extents.
pub(crate) const PARTS_MAX: usize = 4096;
/// Maximum uncompressed bytes per boot object.
pub const BOOT_BYTES_MAX: u64 = 32 << 20;

const HEADER_BYTES: usize = 20;
const PART_BYTES: usize = 32;
/// Encodes [`MapLevel::Runs`] in a part's row.
const OF_RUNS: u8 = 1;

// The index must fit in one fill cache entry.
const _: () = assert!(HEADER_BYTES + 8 + PARTS_MAX * (2 * ROW_BYTES + PART_BYTES) <= 1 << 20);

/// A map extent to store in a boot object, with its data.
#[derive(Clone, Debug)]
pub struct BootExtent {
    pub extent: Extent,
    /// `None` if and only if the extent is zero.
    pub data: Option<Bytes>,
    pub said_by: MapLevel,
}

/// The level of the map that resolved an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapLevel {
    Tail,
    /// The tail had no entry. A reader with the same runs can skip looking in them if its own tail has none either.
    Runs,
}

/// An extent and its location in the object (`None` for zeros).
type Row = (Extent, Option<Placed>, MapLevel);

/// The decoded index of a boot object.
#[derive(Debug)]
pub struct BootIndex {
    /// The map index that the [`MapLevel::Runs`] entries came from.
    map: Option<ObjectId>,
    extents: Leaf,
    /// One entry per extent. Zero extents have an empty location.
    parts: Vec<(Placed, MapLevel)>,
}

/// A part of a boot object, identified by its source extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootPart {
    pub extent: Extent,
    /// Its place in the index.
    pub at: usize,
}

/// Builds a boot object incrementally, so that its uncompressed data is never all in memory.
#[derive(Debug)]
pub struct BootBuilder {
    sealer: Sealer,
    map: Option<ObjectId>,
    parts: Vec<Row>,
}

impl BootBuilder {
    /// Reserves space for `extents`, of which any subset may be pushed. They must be disjoint and within the limits
    /// above.
    pub(crate) fn new(
        name: ObjectName,
        key: Option<&Secret>,
        compression: Compression,
        map: Option<ObjectId>,
        extents: impl Iterator<Item = Extent>,
    ) -> Self {
        let mut sealer = Sealer::new(Kind::Boot, name, key, compression);
        sealer.begin_in(Vec::new(), bytes_max(extents));
        let parts = Vec::new();
        Self { sealer, map, parts }
    }

    /// Appends parts, given in reverse read order, so that the data needed first ends up next to the index.
    pub fn push(&mut self, laid: impl IntoIterator<Item = BootExtent>) {
        for BootExtent {
            extent,
            data,
            said_by,
        } in laid
        {
            assert_eq!(data.is_none(), extent.spot.is_none(), "zeros have no bytes");
            let placed = data.map(|data| {
                let len = data.len() as u64;
                assert_eq!(len, extent.pages.bytes(), "data of {}", extent.pages);
                self.sealer.push(extent.pages, &data)
            });
            self.parts.push((extent, placed, said_by));
        }
        assert!(
            self.parts.len() <= PARTS_MAX,
            "too many parts for one object"
        );
    }

    /// Uncompressed size, excluding zero extents.
    pub fn plain_bytes(&self) -> u64 {
        let data = self.parts.iter().filter(|(it, ..)| it.spot.is_some());
        data.map(|(extent, ..)| extent.pages.bytes()).sum()
    }

    pub fn finish(mut self) -> (Bytes, ObjectRef) {
        self.parts
            .sort_unstable_by_key(|(extent, ..)| extent.start());
        self.sealer.finish(&encode(self.map, &self.parts))
    }
}

/// The object's size if nothing compresses.
fn bytes_max(extents: impl Iterator<Item = Extent>) -> usize {
    let data = |it: Extent| {
        it.spot
            .map_or(0, |_| plain_len(it.pages) as usize + TAG_BYTES)
    };
    let parts: usize = extents
        .map(|it| data(it) + 2 * ROW_BYTES + PART_BYTES)
        .sum();
    parts + HEADER_BYTES + 8 + TAG_BYTES + TRAILER_BYTES
}

fn encode(map: Option<ObjectId>, parts: &[Row]) -> Vec<u8> {
    let extents = leaf::encode(parts.iter().map(|(extent, ..)| *extent));
    let len = u32::try_from(extents.len()).expect("a few thousand rows");
    let mut out = Vec::with_capacity(HEADER_BYTES + extents.len() + parts.len() * PART_BYTES);
    out.extend_from_slice(&map.unwrap_or_default());
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&extents);
    for (_, placed, said_by) in parts {
        let placed = placed.unwrap_or(NOWHERE);
        let said_by = match said_by {
            MapLevel::Tail => 0,
            MapLevel::Runs => OF_RUNS,
        };
        out.extend_from_slice(&placed.number.to_le_bytes());
        out.extend_from_slice(&placed.offset.to_le_bytes());
        out.extend_from_slice(&placed.stored.to_le_bytes());
        out.extend_from_slice(&[placed.codec, said_by, 0, 0]);
        out.extend_from_slice(&placed.short_hash());
    }
    out
}

/// The placeholder location of a zero extent.
const NOWHERE: Placed = Placed {
    number: 0,
    offset: 0,
    stored: 0,
    codec: 0,
    hash: [0; 32],
};

impl BootIndex {
    /// Parses and fully validates the decompressed index of `object`.
    pub fn parse(object: &ObjectRef, bytes: &[u8]) -> Result<Self, &'static str> {
        const SHORT: &str = "its index has the wrong length";
        let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(SHORT)?;
        let (map, len) = header.split_first_chunk::<16>().ok_or(SHORT)?;
        let len = u32::from_le_bytes(*len.first_chunk().ok_or(SHORT)?);
        let len = usize::try_from(len).map_err(|_wide| SHORT)?;
        let (extents, parts) = rest.split_at_checked(len).ok_or(SHORT)?;
        let extents = Leaf::parse(PageRange::new(0, VOLUME_PAGES_MAX), extents)?;
        let (rows, left) = parts.as_chunks::<PART_BYTES>();
        if !left.is_empty() || rows.len() != extents.len() || rows.len() > PARTS_MAX {
            return Err(SHORT);
        }
        let mut parts = Vec::with_capacity(rows.len());
        for (at, row) in rows.iter().enumerate() {
            parts.push(part(&extents.extent(at), row, object)?);
        }
        Ok(Self {
            map: (*map != [0; 16]).then_some(*map),
            extents,
            parts,
        })
    }

    /// The recorded extents within `pages` that came from the runs of `map`, in address order.
    pub(crate) fn said_by_runs(&self, map: Option<&ObjectRef>, pages: PageRange) -> Vec<Extent> {
        if !self.is_of(map) {
            return Vec::new();
        }
        let known = self.extents.numbered_within(pages);
        let known = known.filter(|(at, _)| self.parts[*at].1 == MapLevel::Runs);
        known.map(|(_, extent)| extent).collect()
    }

    /// Whether extents that satisfy `holds` cover all of `pages`.
    pub(crate) fn covers(&self, pages: PageRange, holds: impl Fn(&Extent) -> bool) -> bool {
        let extents = self.extents.within(pages).take_while(holds);
        extents.map(|extent| extent.pages.pages()).sum::<u64>() == pages.pages()
    }

    /// How many bytes of a map extent the boot object contains.
    pub(crate) fn bytes_of(&self, extent: &Extent) -> u64 {
        let same = |it: &Extent| it.spot.is_some() && it.fill_key() == extent.fill_key();
        let parts = self.extents.within(extent.pages).filter(same);
        parts.map(|it| it.pages.bytes()).sum()
    }

    /// Whether the boot object was built from this map index.
    pub(crate) fn is_of(&self, map: Option<&ObjectRef>) -> bool {
        self.map == map.map(|map| map.id)
    }

    pub(crate) fn extents(&self) -> impl Iterator<Item = Extent> {
        (0..self.extents.len()).map(|at| self.extents.extent(at))
    }

    /// All data parts, in the order in which the guest first read them.
    pub fn in_order(&self) -> Vec<BootPart> {
        let all = self.extents().enumerate();
        let data = all.filter(|(_, extent)| extent.spot.is_some());
        let mut data: Vec<BootPart> = data.map(|(at, extent)| BootPart { extent, at }).collect();
        data.sort_unstable_by_key(|part| std::cmp::Reverse(self.parts[part.at].0.number));
        data
    }

    /// The part that has these pages of a frame.
    pub fn find(&self, segment: Id, number: u32, pages: &Range<u32>) -> Option<BootPart> {
        let all = self.extents().enumerate();
        let mut found = all.filter(|(_, extent)| {
            extent.spot.is_some_and(|spot| {
                let has = extent.in_frame();
                let is_of_frame = spot.segment.id == segment && spot.number == number;
                is_of_frame && has.start <= pages.start && pages.end <= has.end
            })
        });
        found.next().map(|(at, extent)| BootPart { extent, at })
    }

    /// The information needed to fetch and verify a part.
    pub(crate) fn target(&self, object: &ObjectRef, part: &BootPart) -> Target {
        let (placed, _) = &self.parts[part.at];
        Target {
            kind: Kind::Boot,
            object: object.name(),
            offset: placed.offset,
            stored: placed.stored,
            frame: Frame {
                number: placed.number,
                pages: part.extent.pages,
                codec: placed.codec,
                plain: plain_len(part.extent.pages),
            },
            hash: Hash::Half(placed.short_hash()),
        }
    }
}

fn part(
    extent: &Extent,
    row: &[u8; PART_BYTES],
    object: &ObjectRef,
) -> Result<(Placed, MapLevel), &'static str> {
    let u32_at = |at: usize| u32::from_le_bytes(*row[at..].first_chunk().expect("within the row"));
    let mut hash = [0; 32];
    hash[..16].copy_from_slice(&row[16..]);
    let placed = Placed {
        number: u32_at(0),
        offset: u32_at(4),
        stored: u32_at(8),
        codec: row[12],
        hash,
    };
    let said_by = match row[13] {
        0 => MapLevel::Tail,
        OF_RUNS => MapLevel::Runs,
        _ => return Err("a part has an unknown source"),
    };
    if extent.spot.is_none() {
        let is_empty = placed == NOWHERE;
        return is_empty
            .then_some((placed, said_by))
            .ok_or("a zero extent has data");
    }
    let stored_max = extent.pages.bytes() + TAG_BYTES as u64;
    let end = placed.offset.checked_add(placed.stored);
    if placed.stored == 0 || u64::from(placed.stored) > stored_max || placed.codec > CODEC_MAX {
        return Err("a part has an invalid length or codec");
    }
    if end.is_none_or(|end| end > object.offset) {
        return Err("a part lies outside of its object");
    }
    Ok((placed, said_by))
}

const _: () = assert!(BOOT_BYTES_MAX.is_multiple_of(PAGE_BYTES));
