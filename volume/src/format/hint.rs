//! The hint object, which tells a node what to cache of a volume. Pure. See `docs/format/hint.md`.

use std::collections::BTreeMap;

use blockcache::Id;
use serde::{Deserialize, Serialize};

use super::compression::{Compression, Packer, decompress};
use super::envelope::Envelope;
use super::extent::VOLUME_PAGES_MAX;
use super::name::VOLUMES;
use crate::VolumeError;
use crate::crypto::keyring::PrefixKeys;
use crate::prefetch::hot_set::{BLOCK_PAGES, BLOCKS_MAX, Block, HotSet};

const FORMAT: u16 = 1;
/// Holds a block of the longest encoding for each that a set can have.
const PLAIN_BYTES_MAX: usize = 64 + 35 * BLOCKS_MAX;
const ENVELOPE: Envelope = Envelope {
    magic: *b"GLIDEHNT",
    known: FORMAT,
    body_bytes_max: PLAIN_BYTES_MAX + 64,
};
const FOLDER: &str = "hint";

/// What to cache of a volume.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Hint {
    pub hot: HotSet,
    /// The node that serves the volume keeps all of it cached.
    pub is_whole: bool,
}

/// Precedes the compressed and encrypted [`Content`]. In both, the field order is part of the format.
#[derive(Serialize, Deserialize)]
struct Header {
    salt: [u8; 16],
    codec: u8,
    plain_bytes: usize,
}

#[derive(Serialize, Deserialize)]
struct Content {
    volume: [u8; 16],
    is_whole: bool,
    /// Each with the difference between its number and the one before.
    blocks: Vec<(u64, Block)>,
}

/// The key includes the volume's ID, because names are reused.
pub(crate) fn key(name: &str, volume: Id) -> String {
    format!("{VOLUMES}{name}/{FOLDER}/{volume}")
}

pub(crate) fn is_key(key: &str) -> bool {
    let path = key.strip_prefix(VOLUMES);
    path.is_some_and(|it| it.split('/').nth(1) == Some(FOLDER))
}

impl Hint {
    /// `salt` must be random, because it selects the encryption key.
    pub(crate) fn encode(&self, volume: Id, salt: [u8; 16], keys: Option<&PrefixKeys>) -> Vec<u8> {
        let mut before = 0;
        let blocks = self.hot.stored();
        let content = Content {
            volume: volume.0,
            is_whole: self.is_whole,
            blocks: Vec::from_iter(
                blocks.map(|(number, it)| (number - std::mem::replace(&mut before, number), it)),
            ),
        };
        let plain = postcard::to_vec(&content).expect("plain data always encodes");
        let mut packed = Vec::new();
        let header = Header {
            salt,
            codec: Packer::new(Compression::Zstd(1)).append(&plain, &mut packed),
            plain_bytes: plain.len(),
        };
        let tag = keys.map(|keys| keys.hint(salt).sealing().seal(0, &[], &mut packed));
        let mut body = postcard::to_vec(&header).expect("plain data always encodes");
        body.extend(packed);
        body.extend(tag.into_iter().flatten());
        ENVELOPE.seal(FORMAT, &body, keys.map(|it| &it.root_mac))
    }

    /// Parses and checks the hint of `volume`, which was found under `key`.
    pub(crate) fn decode(
        key: &str,
        volume: Id,
        bytes: &[u8],
        keys: Option<&PrefixKeys>,
    ) -> Result<Self, VolumeError> {
        let body = ENVELOPE.open(key, bytes, keys.map(|it| &it.root_mac))?.body;
        let content = open(body, keys).filter(|it| it.volume == volume.0);
        let hint = content.and_then(|content| {
            let (mut blocks, mut number) = (BTreeMap::new(), 0_u64);
            for (step, block) in content.blocks {
                number = number.checked_add(step)?;
                blocks.insert(number, block);
            }
            let is_bounded = blocks.len() <= BLOCKS_MAX && number < VOLUME_PAGES_MAX / BLOCK_PAGES;
            is_bounded.then(|| Self {
                hot: HotSet::of(blocks),
                is_whole: content.is_whole,
            })
        });
        hint.ok_or_else(|| VolumeError::damaged(key, "it is not a valid hint for this volume"))
    }
}

fn open(body: &[u8], keys: Option<&PrefixKeys>) -> Option<Content> {
    let (header, sealed) = postcard::take_from_bytes::<Header>(body).ok()?;
    let mut sealed = sealed.to_vec();
    let packed = match keys {
        Some(keys) => keys.hint(header.salt).sealing().open(0, &[], &mut sealed)?,
        None => &sealed[..],
    };
    let plain_bytes = Some(header.plain_bytes).filter(|it| *it <= PLAIN_BYTES_MAX)?;
    postcard::from_bytes(&decompress(header.codec, packed, plain_bytes).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::keys::Secret;

    const VOLUME: Id = Id([7; 16]);

    fn hint(blocks: impl Iterator<Item = (u64, Block)>) -> Hint {
        Hint {
            hot: HotSet::of(blocks.collect()),
            is_whole: true,
        }
    }

    #[test]
    fn the_encoding_is_stable() {
        let (low, high, heat) = (1, 6, 300);
        let bytes = hint([5, 9].into_iter().map(|it| (it, Block { low, high, heat })))
            .encode(VOLUME, [1; 16], None);
        let content = [&[7; 16][..], &[1, 2, 5, 1, 6, 0xac, 2, 4, 1, 6, 0xac, 2]].concat();
        let body = ENVELOPE
            .open("hint", &bytes, None)
            .expect("as written")
            .body;
        let (header, packed) = postcard::take_from_bytes::<Header>(body).expect("a header");
        assert_eq!(&bytes[..10], b"GLIDEHNT\x01\x00");
        assert_eq!((&body[..16], body[17]), (&[1; 16][..], 28));
        assert_eq!(decompress(header.codec, packed, 28), Ok(content));
    }

    #[test]
    fn the_largest_hint_is_read_back_only_with_its_key_and_volume() {
        let mut noise = blake3::Hasher::new().finalize_xof();
        let written = hint((0..BLOCKS_MAX as u64).map(|number| {
            let mut bytes = [0; 8];
            noise.fill(&mut bytes);
            let high = u64::from_le_bytes(bytes) | 1 << 63;
            let (low, heat) = (high.swap_bytes() | 1 << 63, u32::MAX);
            (number << 10, Block { low, high, heat })
        }));
        let [ours, other] = [1, 2].map(|it| PrefixKeys::new(Secret::new([it; 32])));
        let bytes = written.encode(VOLUME, [1; 16], Some(&ours));
        assert!(!bytes.windows(16).any(|it| it == VOLUME.0));
        let read = Hint::decode("hint", VOLUME, &bytes, Some(&ours)).expect("as written");
        assert!(read.is_whole && read.hot.stored().eq(written.hot.stored()));
        for (volume, keys) in [
            (Id([8; 16]), Some(&ours)),
            (VOLUME, Some(&other)),
            (VOLUME, None),
        ] {
            Hint::decode("hint", volume, &bytes, keys).expect_err("another's");
        }
    }
}
