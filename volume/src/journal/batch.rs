//! Journal batches. Pure: entries to bytes and back.

use blockcache::Seq;
use bytes::{Buf, BufMut, Bytes};

use crate::crypto::keys::{SealingKey, Secret, TAG_BYTES};

const HEADER_BYTES: usize = 24;
const ENTRY_HEADER_BYTES: usize = 34;
const TRUNCATED: &str = "a batch is truncated";

/// One client write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The volume's position in its group, sorted by volume ID.
    pub member: u8,
    /// The volume's sequence number before this write. Replay uses it to detect gaps.
    pub previous: Seq,
    pub seq: Seq,
    pub offset: u64,
    pub content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    Data(Bytes),
    Zeros(u64),
}

impl Entry {
    pub fn encoded_len(&self) -> usize {
        match &self.content {
            Content::Data(data) => ENTRY_HEADER_BYTES + data.len(),
            Content::Zeros(_) => ENTRY_HEADER_BYTES,
        }
    }
}

impl Content {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Zeros(len) => *len,
        }
    }
}

/// Encodes and decodes the batches of one session.
#[derive(Debug)]
pub struct Codec {
    session: [u8; 16],
    key: Option<SealingKey>,
}

impl Codec {
    pub(crate) fn new(session: [u8; 16], prefix_key: Option<&Secret>) -> Self {
        Self {
            session,
            key: prefix_key.map(|key| key.derive(&session, b"glidefs 1 journal").sealing()),
        }
    }

    /// `number` is the encryption nonce, so a session must never repeat it.
    pub fn encode(&self, number: u32, entries: &[Entry]) -> Bytes {
        let len: usize = entries.iter().map(Entry::encoded_len).sum();
        let mut out = Vec::with_capacity(HEADER_BYTES + len + TAG_BYTES);
        out.put_slice(&self.session);
        out.put_u32_le(number);
        out.put_u32_le(u32::try_from(len).expect("the writer bounds a batch"));
        for entry in entries {
            out.put_u8(entry.member);
            out.put_u8(u8::from(matches!(entry.content, Content::Zeros(_))));
            for field in [
                entry.previous.0,
                entry.seq.0,
                entry.offset,
                entry.content.bytes(),
            ] {
                out.put_u64_le(field);
            }
            if let Content::Data(data) = &entry.content {
                out.put_slice(data);
            }
        }
        let tag = match &self.key {
            Some(key) => {
                let (header, body) = out.split_at_mut(HEADER_BYTES);
                key.seal(number, header, body)
            }
            None => checksum(&out),
        };
        out.put_slice(&tag);
        out.into()
    }

    /// The entries in one journal object. An object left by another session has none.
    pub fn decode(&self, mut object: &[u8]) -> Result<Vec<Entry>, &'static str> {
        let mut entries = Vec::new();
        if !object.starts_with(&self.session) {
            return Ok(entries);
        }
        while !object.is_empty() {
            let header = object.get(..HEADER_BYTES).ok_or(TRUNCATED)?;
            let mut fields = &header[self.session.len()..];
            let (number, len) = (fields.get_u32_le(), fields.get_u32_le() as usize);
            let (batch, rest) = object
                .split_at_checked(HEADER_BYTES + len + TAG_BYTES)
                .ok_or(TRUNCATED)?;
            let mut body = batch[HEADER_BYTES..].to_vec();
            let is_intact = match &self.key {
                Some(key) => key.open(number, header, &mut body).is_some(),
                None => checksum(&batch[..HEADER_BYTES + len]) == body[len..],
            };
            if !is_intact {
                return Err("a batch fails its integrity check");
            }
            let mut body = Bytes::from(body).slice(..len);
            while !body.is_empty() {
                entries.push(take_entry(&mut body).ok_or("an entry is malformed")?);
            }
            object = rest;
        }
        Ok(entries)
    }
}

pub(crate) fn take_entry(body: &mut Bytes) -> Option<Entry> {
    body.get(..ENTRY_HEADER_BYTES)?;
    let (member, kind) = (body.get_u8(), body.get_u8());
    let [previous, seq, offset, len] = std::array::from_fn(|_| body.get_u64_le());
    let content = match kind {
        0 => Content::Data(
            body.split_to(usize::try_from(len).ok().filter(|len| *len <= body.len())?),
        ),
        1 => Content::Zeros(len),
        _ => return None,
    };
    Some(Entry {
        member,
        previous: Seq(previous),
        seq: Seq(seq),
        offset,
        content,
    })
}

fn checksum(bytes: &[u8]) -> [u8; TAG_BYTES] {
    *blake3::hash(bytes)
        .as_bytes()
        .first_chunk()
        .expect("16 of 32")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries() -> Vec<Entry> {
        let first = Entry {
            member: 1,
            previous: Seq(2),
            seq: Seq(3),
            offset: 512,
            content: Content::Data(Bytes::from("secret")),
        };
        vec![
            first.clone(),
            Entry {
                content: Content::Zeros(4096),
                ..first
            },
        ]
    }

    #[test]
    fn batches_round_trip_and_any_damage_is_detected() {
        for key in [None, Some(Secret::new([7; 32]))] {
            let codec = Codec::new([1; 16], key.as_ref());
            let batch = codec.encode(5, &entries());
            assert_eq!(codec.decode(&batch), Ok(entries()));
            assert_eq!(batch.windows(6).any(|it| it == b"secret"), key.is_none());
            assert_eq!(
                Codec::new([2; 16], key.as_ref()).decode(&batch),
                Ok(Vec::new())
            );
            for at in 16..batch.len() {
                let mut damaged = batch.to_vec();
                damaged[at] ^= 1;
                assert!(codec.decode(&damaged).is_err());
                assert!(codec.decode(&batch[..at]).is_err());
            }
        }
    }

    #[test]
    fn the_layout_is_the_documented_one() {
        let batch = Codec::new([9; 16], None).encode(5, &entries()[..1]);
        let fields = [2, 3, 512, 6].map(u64::to_le_bytes).concat();
        assert_eq!(
            batch[..64],
            [
                &[9; 16][..],
                &[5, 0, 0, 0, 40, 0, 0, 0, 1, 0],
                &fields,
                b"secret"
            ]
            .concat()
        );
    }
}
