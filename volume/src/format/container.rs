//! The container format of all immutable objects: consecutive frames, an index frame and a trailer.
//!
//! A frame is compressed if worthwhile, then encrypted if the volume has a key. A frame reference holds the offset,
//! lengths, codec and first half of the BLAKE3 hash of the stored bytes. An index reference holds the whole hash. All
//! data is thus hash-chained from the root. Encryption also binds a frame to its kind, volume, epoch, object, number
//! and pages.
//!
//! Each object id is sealed only once: [`Sealer::finish`] consumes the sealer. Reading an object deliberately requires
//! a reference and never uses the trailer. The trailer serves operators, repair tools and the sweep, which needs the
//! volume of an unreferenced object ([`volume_of`]).

use blockcache::{Id, PageRange};
use bytes::Bytes;

use super::compression::{self, Compression, Packer};
use super::extent::ObjectName;
use crate::crypto::keys::{SealingKey, Secret, TAG_BYTES};

pub(crate) const FORMAT: u16 = 1;
pub(crate) const MAGIC: [u8; 8] = *b"GLIDEOBJ";
pub(crate) const TRAILER_BYTES: usize = 128;
/// Length of the checksum that ends the trailer.
const TRAILER_CHECK_BYTES: usize = 24;
/// The frame number reserved for the index.
pub(crate) const INDEX_FRAME: u32 = u32::MAX;
/// Maximum size of a decoded index. Writers stay far below it.
pub(crate) const INDEX_BYTES_MAX: u32 = 32 << 20;
/// Offsets in an object are 32 bits with room to spare.
pub(crate) const OBJECT_BYTES_MAX: usize = 1 << 30;

const OBJECT_KEY: &[u8] = b"glidefs 1 object key";

/// The type of an object. Part of each frame's associated data.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum Kind {
    Segment = 1,
    MapPart = 2,
    MapIndex = 3,
    Ledger = 4,
    Boot = 5,
}

impl Kind {
    fn byte(self) -> u8 {
        match self {
            Self::Segment => 1,
            Self::MapPart => 2,
            Self::MapIndex => 3,
            Self::Ledger => 4,
            Self::Boot => 5,
        }
    }

    /// The directory for this kind of object under the volume's prefix.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            Self::Segment => "seg",
            Self::MapPart | Self::MapIndex | Self::Ledger => "map",
            Self::Boot => "boot",
        }
    }
}

/// A reference to a whole object by its index. Lives in roots and map indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ObjectRef {
    pub volume: [u8; 16],
    pub epoch: u64,
    pub id: [u8; 16],
    /// Bytes of the whole object.
    pub bytes: u64,
    /// The index frame.
    pub offset: u32,
    pub stored: u32,
    pub plain: u32,
    pub(crate) codec: u8,
    pub hash: [u8; 32],
}

impl ObjectRef {
    pub fn name(&self) -> ObjectName {
        ObjectName {
            volume: Id(self.volume),
            epoch: blockcache::Epoch(self.epoch),
            id: Id(self.id),
        }
    }

    /// Validates the reference. Must pass before it is used to read or allocate.
    pub fn check(&self) -> Result<(), &'static str> {
        let end = u64::from(self.offset) + u64::from(self.stored);
        let stored_max = u64::from(self.plain) + TAG_BYTES as u64;
        if self.plain > INDEX_BYTES_MAX || self.stored == 0 || u64::from(self.stored) > stored_max {
            return Err("a reference to an index has invalid lengths");
        }
        if end > self.bytes || self.bytes > OBJECT_BYTES_MAX as u64 {
            return Err("a reference to an index lies outside of its object");
        }
        Ok(())
    }

    /// The index frame.
    pub(crate) fn target(&self, kind: Kind) -> Target {
        Target {
            kind,
            object: self.name(),
            offset: self.offset,
            stored: self.stored,
            frame: Frame {
                number: INDEX_FRAME,
                pages: PageRange::new(0, 0),
                codec: self.codec,
                plain: self.plain,
            },
            hash: Hash::Whole(self.hash),
        }
    }
}

/// The information needed to fetch and verify a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) object: ObjectName,
    pub(crate) offset: u32,
    pub(crate) stored: u32,
    pub(crate) frame: Frame,
    pub(crate) hash: Hash,
}

impl Target {
    /// The frame's stored bytes, unless the object is too short.
    pub(crate) fn within(&self, object: &Bytes) -> Option<Bytes> {
        let stored = object.get(self.offset as usize..)?;
        Some(object.slice_ref(stored.get(..self.stored as usize)?))
    }
}

/// The full or truncated BLAKE3 hash of a frame's stored bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Half([u8; 16]),
    Whole([u8; 32]),
}

impl Hash {
    pub(crate) fn fits(&self, bytes: &[u8]) -> bool {
        let hash = blake3::hash(bytes);
        match self {
            Self::Half(half) => hash.as_bytes().starts_with(half),
            Self::Whole(whole) => hash.as_bytes() == whole,
        }
    }
}

/// The frame metadata that a reference holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) number: u32,
    pub(crate) pages: PageRange,
    pub(crate) codec: u8,
    pub(crate) plain: u32,
}

/// A frame's location in its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Placed {
    pub(crate) number: u32,
    pub(crate) offset: u32,
    pub(crate) stored: u32,
    pub(crate) codec: u8,
    pub(crate) hash: [u8; 32],
}

impl Placed {
    pub(crate) fn short_hash(&self) -> [u8; 16] {
        *self.hash.first_chunk().expect("16 of 32")
    }
}

/// Builds one object.
#[derive(Debug)]
pub(crate) struct Sealer {
    kind: Kind,
    name: ObjectName,
    key: Option<SealingKey>,
    /// Boxed to keep futures small: map writers hold a sealer across awaits.
    packer: Box<Packer>,
    bytes: Vec<u8>,
    frames: u32,
}

impl Sealer {
    /// `key` is the volume's current data key, if any. The id in `name` must never have been used.
    pub(crate) fn new(
        kind: Kind,
        name: ObjectName,
        key: Option<&Secret>,
        compression: Compression,
    ) -> Self {
        Self {
            kind,
            name,
            key: key.map(|key| object_key(key, name.id)),
            packer: Box::new(Packer::new(compression)),
            bytes: Vec::new(),
            frames: 0,
        }
    }

    /// Builds the object in the empty buffer `room`, reserving its maximum size `bytes`. A growing buffer would be
    /// copied repeatedly and hold up to twice the memory until upload.
    pub(crate) fn begin_in(&mut self, room: Vec<u8>, bytes: usize) {
        assert!(self.bytes.is_empty() && room.is_empty(), "an object begins");
        self.bytes = room;
        self.bytes.reserve_exact(bytes);
    }

    /// Bytes so far.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends the next frame.
    pub(crate) fn push(&mut self, pages: PageRange, plain: &[u8]) -> Placed {
        let number = self.frames;
        assert!(number < INDEX_FRAME, "an object holds fewer frames");
        self.frames += 1;
        self.put(number, pages, plain)
    }

    /// Appends the index and trailer. Returns the object's bytes and its reference.
    pub(crate) fn finish(mut self, index: &[u8]) -> (Bytes, ObjectRef) {
        let plain = length(index.len());
        assert!(plain <= INDEX_BYTES_MAX, "the writers bound their indexes");
        self.packer.begin_anew();
        let placed = self.put(INDEX_FRAME, PageRange::new(0, 0), index);
        self.trailer(placed, plain);
        let reference = ObjectRef {
            volume: self.name.volume.0,
            epoch: self.name.epoch.0,
            id: self.name.id.0,
            bytes: self.bytes.len() as u64,
            offset: placed.offset,
            stored: placed.stored,
            plain,
            codec: placed.codec,
            hash: placed.hash,
        };
        (Bytes::from(self.bytes), reference)
    }

    fn put(&mut self, number: u32, pages: PageRange, plain: &[u8]) -> Placed {
        // Encrypt and hash in place in the output buffer.
        let start = self.bytes.len();
        let codec = self.packer.append(plain, &mut self.bytes);
        if let Some(key) = &self.key {
            let frame = Frame {
                number,
                pages,
                codec,
                plain: length(plain.len()),
            };
            let about = about(self.kind, self.name, &frame);
            let tag = key.seal(number, &about, &mut self.bytes[start..]);
            self.bytes.extend_from_slice(&tag);
        }
        let stored = &self.bytes[start..];
        let placed = Placed {
            number,
            offset: length(start),
            stored: length(stored.len()),
            codec,
            hash: *blake3::hash(stored).as_bytes(),
        };
        assert!(
            self.bytes.len() <= OBJECT_BYTES_MAX,
            "the writers bound their objects"
        );
        placed
    }

    fn trailer(&mut self, index: Placed, plain: u32) {
        let start = self.bytes.len();
        let out = &mut self.bytes;
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&[self.kind.byte(), index.codec]);
        out.extend_from_slice(&self.frames.to_le_bytes());
        out.extend_from_slice(&self.name.volume.0);
        out.extend_from_slice(&self.name.id.0);
        out.extend_from_slice(&self.name.epoch.0.to_le_bytes());
        out.extend_from_slice(&index.offset.to_le_bytes());
        out.extend_from_slice(&index.stored.to_le_bytes());
        out.extend_from_slice(&plain.to_le_bytes());
        out.extend_from_slice(&[u8::from(self.key.is_some()), 0, 0, 0]);
        out.extend_from_slice(&index.hash);
        let hash = blake3::hash(&out[start..]);
        out.extend_from_slice(&hash.as_bytes()[..TRAILER_CHECK_BYTES]);
        assert_eq!(
            out.len() - start,
            TRAILER_BYTES,
            "the trailer has a fixed size"
        );
    }
}

/// The volume id in an object's trailer. Only for classifying unreferenced objects: reads never trust the trailer.
pub(crate) fn volume_of(end: &[u8]) -> Option<Id> {
    let trailer = end.last_chunk::<TRAILER_BYTES>()?;
    let (said, check) = trailer.split_at(TRAILER_BYTES - TRAILER_CHECK_BYTES);
    let is_whole = blake3::hash(said).as_bytes().starts_with(check);
    let volume = *said[16..].first_chunk().expect("within the trailer");
    (is_whole && said.starts_with(&MAGIC)).then_some(Id(volume))
}

/// Rebuilds the reference to an object of this kind and size from its trailer, for a repair.
pub(crate) fn reference_of(end: &[u8], kind: Kind, bytes: u64) -> Option<ObjectRef> {
    let trailer = end
        .last_chunk::<TRAILER_BYTES>()
        .filter(|it| it[10] == kind.byte())?;
    let word = |at: usize| trailer[at..].first_chunk().copied().map(u32::from_le_bytes);
    let reference = ObjectRef {
        volume: volume_of(end)?.0,
        id: *trailer[32..].first_chunk()?,
        epoch: u64::from_le_bytes(*trailer[48..].first_chunk()?),
        bytes,
        offset: word(56)?,
        stored: word(60)?,
        plain: word(64)?,
        codec: trailer[11],
        hash: *trailer[72..].first_chunk()?,
    };
    reference.check().ok().map(|()| reference)
}

/// Verifies, decrypts and decompresses a frame. Empty `keys` means unencrypted. The hash is checked first, so that
/// corruption is never mistaken for a wrong key.
pub(crate) fn open(
    target: &Target,
    keys: &[Secret],
    stored: &[u8],
) -> Result<Vec<u8>, &'static str> {
    if !target.hash.fits(stored) {
        return Err("its checksum does not match the reference (hash)");
    }
    let frame = &target.frame;
    let plain_len = usize::try_from(frame.plain).map_err(|_wide| "its length is invalid")?;
    if keys.is_empty() {
        return compression::decompress(frame.codec, stored, plain_len);
    }
    let about = about(target.kind, target.object, frame);
    for key in keys {
        // Copy for each key: a failed in-place decryption leaves the buffer unspecified.
        let mut opened = stored.to_vec();
        let key = object_key(key, target.object.id);
        if let Some(packed) = key.open(frame.number, &about, &mut opened) {
            if frame.codec == compression::RAW && packed.len() == plain_len {
                opened.truncate(plain_len);
                return Ok(opened);
            }
            return compression::decompress(frame.codec, packed, plain_len);
        }
    }
    Err("decryption failed (wrong key or position)")
}

fn object_key(data_key: &Secret, id: Id) -> SealingKey {
    data_key.derive(&id.0, OBJECT_KEY).sealing()
}

/// The associated data: everything that a frame is bound to.
fn about(kind: Kind, name: ObjectName, frame: &Frame) -> [u8; 68] {
    let mut out = [0; 68];
    out[..2].copy_from_slice(&FORMAT.to_le_bytes());
    out[2] = kind.byte();
    out[3] = frame.codec;
    out[4..8].copy_from_slice(&frame.number.to_le_bytes());
    out[8..16].copy_from_slice(&name.epoch.0.to_le_bytes());
    out[16..32].copy_from_slice(&name.volume.0);
    out[32..48].copy_from_slice(&name.id.0);
    out[48..56].copy_from_slice(&frame.pages.start.0.to_le_bytes());
    out[56..64].copy_from_slice(&frame.pages.end.0.to_le_bytes());
    out[64..].copy_from_slice(&frame.plain.to_le_bytes());
    out
}

fn length(len: usize) -> u32 {
    u32::try_from(len).expect("objects are below 1 GiB")
}
