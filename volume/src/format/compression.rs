//! Frame compression. Decompressed output never exceeds the expected length, even for corrupt input.

use std::fmt;

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

/// How frames are compressed before they are sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Lz4,
    Zstd(i32),
}

pub(crate) const RAW: u8 = 0;
pub(crate) const LZ4: u8 = 1;
pub(crate) const ZSTD: u8 = 2;
pub(crate) const CODEC_MAX: u8 = ZSTD;

/// A frame is stored raw unless compression saves more than 1/`GAIN_MIN`. Smaller gains are not worth decompressing.
const GAIN_MIN: usize = 16;
/// After this many consecutive incompressible frames, only one in [`TRIED_ONE_OF`] is tried until one compresses.
/// Similar data tends to be adjacent, and already compressed or encrypted data would waste a third of a sync's CPU
/// time.
const FUTILE_MAX: u32 = 4;
const TRIED_ONE_OF: u32 = 8;
/// Smaller frames can use an LZ4 table with 16-bit positions.
const LZ4_SMALL_BYTES_MAX: usize = 0xffff;

/// Compresses frames, reusing its tables and buffer: for small frames, allocating them costs more than compressing.
pub(crate) struct Packer {
    how: How,
    /// Scratch buffer for compressed output.
    room: Vec<u8>,
    /// Consecutive frames stored raw.
    futile: u32,
}

enum How {
    None,
    /// Small frames use a table of half the size.
    Lz4 {
        small: CompressTable,
        large: CompressTable,
    },
    Zstd(zstd::bulk::Compressor<'static>),
}

impl Packer {
    pub(crate) fn new(compression: Compression) -> Self {
        let how = match compression {
            Compression::None => How::None,
            Compression::Lz4 => How::Lz4 {
                small: CompressTable::small(),
                large: CompressTable::large(),
            },
            // If the C library is out of memory, store frames uncompressed.
            Compression::Zstd(level) => {
                zstd::bulk::Compressor::new(level).map_or(How::None, How::Zstd)
            }
        };
        Self {
            how,
            room: Vec::new(),
            futile: 0,
        }
    }

    /// Resets the incompressibility heuristic before a different kind of data.
    pub(crate) fn begin_anew(&mut self) {
        self.futile = 0;
    }

    /// Appends the frame, compressed if worthwhile, and returns its codec.
    pub(crate) fn append(&mut self, plain: &[u8], out: &mut Vec<u8>) -> u8 {
        let is_tried = self.futile < FUTILE_MAX || self.futile.is_multiple_of(TRIED_ONE_OF);
        let (codec, packed) = match is_tried {
            true => self.pack(plain),
            false => (RAW, None),
        };
        match packed {
            Some(len) if len + plain.len() / GAIN_MIN < plain.len() => {
                self.futile = 0;
                out.extend_from_slice(&self.room[..len]);
                codec
            }
            _ => {
                self.futile = self.futile.saturating_add(1);
                out.extend_from_slice(plain);
                RAW
            }
        }
    }

    /// Returns the codec and the output length in `room` (`None` if not compressed).
    fn pack(&mut self, plain: &[u8]) -> (u8, Option<usize>) {
        match &mut self.how {
            How::None => (RAW, None),
            How::Lz4 { small, large } => {
                make_room(&mut self.room, get_maximum_output_size(plain.len()));
                let table = if plain.len() < LZ4_SMALL_BYTES_MAX {
                    small
                } else {
                    large
                };
                let packed = compress_into_with_table(plain, &mut self.room, table);
                (LZ4, packed.ok())
            }
            How::Zstd(compressor) => {
                make_room(&mut self.room, zstd::zstd_safe::compress_bound(plain.len()));
                let packed = compressor.compress_to_buffer(plain, &mut self.room[..]);
                (ZSTD, packed.ok())
            }
        }
    }
}

impl fmt::Debug for Packer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = match self.how {
            How::None => "none",
            How::Lz4 { .. } => "lz4",
            How::Zstd(_) => "zstd",
        };
        f.debug_tuple("Packer").field(&how).finish()
    }
}

fn make_room(room: &mut Vec<u8>, bytes: usize) {
    if room.len() < bytes {
        room.resize(bytes, 0);
    }
}

/// Decompresses to exactly `plain_len` bytes or fails. Never allocates more than that.
pub(crate) fn decompress(
    codec: u8,
    stored: &[u8],
    plain_len: usize,
) -> Result<Vec<u8>, &'static str> {
    let plain = match codec {
        RAW => stored.to_vec(),
        LZ4 => {
            let mut plain = vec![0; plain_len];
            let len = lz4_flex::block::decompress_into(stored, &mut plain)
                .map_err(|_bad| "its lz4 data does not decode")?;
            plain.truncate(len);
            plain
        }
        ZSTD => zstd::bulk::decompress(stored, plain_len)
            .map_err(|_bad| "its zstd data does not decode")?,
        _ => return Err("its codec is unknown"),
    };
    if plain.len() == plain_len {
        Ok(plain)
    } else {
        Err("its length does not match the index")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_compression() -> impl Strategy<Value = Compression> {
        prop_oneof![
            Just(Compression::None),
            Just(Compression::Lz4),
            (1..4).prop_map(Compression::Zstd)
        ]
    }

    proptest! {
        #[test]
        fn what_goes_in_comes_out(how in any_compression(), seed: Vec<u8>, repeat in 1_usize..200) {
            let plain = seed.repeat(repeat);
            let mut packer = Packer::new(how);
            // Reuse the packer to check that no state leaks between frames.
            for plain in [&plain[..], &[7; 5000], &plain[..plain.len() / 2], &plain] {
                let mut stored = b"before".to_vec();
                let codec = packer.append(plain, &mut stored);
                let stored = stored.strip_prefix(b"before").expect("it appends");
                prop_assert!(stored.len() <= plain.len());
                let back = decompress(codec, stored, plain.len());
                prop_assert_eq!(back.as_deref(), Ok(plain));
            }
        }

        #[test]
        fn any_bytes_are_refused_or_give_the_promised_length(
            codec: u8, stored: Vec<u8>, plain_len in 0_usize..10_000,
        ) {
            if let Ok(plain) = decompress(codec, &stored, plain_len) {
                prop_assert_eq!(plain.len(), plain_len);
            }
        }
    }

    #[test]
    fn a_bomb_is_refused_without_its_memory() {
        let huge = vec![0; 64 << 20];
        let bomb = zstd::bulk::compress(&huge, 1).expect("compresses");
        assert!(bomb.len() < 16 << 10);
        assert!(decompress(ZSTD, &bomb, 4096).is_err());
        let bomb = lz4_flex::block::compress(&huge);
        assert!(decompress(LZ4, &bomb, 4096).is_err());
    }

    fn noise(bytes: usize) -> Vec<u8> {
        let mut noise = vec![0; bytes];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        noise
    }

    #[test]
    fn what_never_pays_is_tried_less_and_what_pays_again_is_soon_found() {
        let (noise, rows) = (noise(4096), [7; 4096]);
        for how in [Compression::Lz4, Compression::Zstd(1)] {
            let mut packer = Packer::new(how);
            let mut codecs = |plain: &[u8], count: u32| -> Vec<u8> {
                let each = (0..count).map(|_| packer.append(plain, &mut Vec::new()));
                each.collect()
            };
            assert!(!codecs(&rows, 10).contains(&RAW));
            assert!(codecs(&noise, FUTILE_MAX).iter().all(|&codec| codec == RAW));
            let after = codecs(&rows, 3 * TRIED_ONE_OF);
            let found = after.iter().position(|&codec| codec != RAW);
            let found = found.expect("it is tried now and then");
            assert!((1..8).contains(&found), "{after:?}");
            assert!(!after[found..].contains(&RAW), "{after:?}");
            codecs(&noise, 1000);
            packer.begin_anew();
            assert_ne!(packer.append(&rows, &mut Vec::new()), RAW);
        }
    }

    #[test]
    fn noise_is_stored_raw() {
        let noise = noise(128 << 10);
        for how in [Compression::Lz4, Compression::Zstd(1)] {
            let mut stored = Vec::new();
            assert_eq!(Packer::new(how).append(&noise, &mut stored), RAW);
            assert!(stored == noise);
        }
    }
}
