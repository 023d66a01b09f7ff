//! The fuzz target for the log's formats. It computes valid checksums, so that input reaches the parsers.

use crate::format::checkpoint::CheckpointHeader;
use crate::format::chunk::{ChunkHeader, Superblock, TRAILER_BYTES, open_footer, sealed_page};
use crate::format::codec::crc32c;
use crate::format::record::{PAGE, open_batch, records};
use crate::{CacheError, Id};

const LIFE: Id = Id([1; 16]);

/// Parses `input` as each format. Panics on a bug.
pub fn run(input: &[u8]) {
    for record in records(input).unwrap_or_default() {
        let mut encoded = Vec::new();
        record.encode(&mut encoded);
        assert_eq!(encoded.len(), record.encoded_len());
        assert_eq!(records(&encoded), Some(vec![record]));
    }

    let page = |magic: &[u8]| sealed_page([magic, input].concat());
    drop(Superblock::decode(&page(b"GLIDELOG"), |what| {
        CacheError::Foreign {
            path: "log".into(),
            what,
        }
    }));
    CheckpointHeader::decode(&page(b"GLIDEIDX"));
    if let Some(header) = ChunkHeader::decode(&page(b"GCHK")) {
        assert_eq!(ChunkHeader::decode(&header.encode()), Some(header));
    }

    let mut batch = input.to_vec();
    batch.resize(PAGE - 8, 0);
    open_batch(
        &[b"GBAT".as_slice(), &checksum(&batch), &batch].concat(),
        LIFE,
    );

    if let Some((body_bytes, body)) = input.split_first_chunk::<4>() {
        let mut footer = body.to_vec();
        footer.resize(PAGE - TRAILER_BYTES, 0);
        footer.extend(b"GFOT".iter().chain(body_bytes));
        footer.resize(PAGE - 4, 0);
        footer.extend(checksum(&footer));
        open_footer(&footer, LIFE);
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    crc32c(&[&LIFE.0, bytes]).to_le_bytes()
}
