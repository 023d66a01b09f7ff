//! Little-endian encoding and decoding. Bytes from disk are untrusted, so decoding never panics.

use crate::{Id, PageNo, Seq};

/// CRC32C over several parts, as over their concatenation.
pub(crate) fn crc32c(parts: &[&[u8]]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    parts.iter().for_each(|part| digest.update(part));
    u32::try_from(digest.finalize()).expect("a 32-bit checksum")
}

/// CRC32C of one page.
pub(crate) fn page_crc(page: &[u8]) -> u32 {
    // Without these CPU features, `crc-fast` reads at four offsets at once, which defeats the hardware prefetcher.
    #[cfg(target_arch = "x86_64")]
    if !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq")) {
        return crc32c::crc32c(page);
    }
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, page);
    u32::try_from(crc).expect("a 32-bit checksum")
}

/// Values encoded per `put` call.
const TOGETHER: usize = 512;

/// Appends numbers and ids.
pub(crate) trait Put {
    fn put(&mut self, bytes: &[u8]);

    fn put_u8(&mut self, value: u8) {
        self.put(&[value]);
    }

    fn put_u16(&mut self, value: u16) {
        self.put(&value.to_le_bytes());
    }

    fn put_u32(&mut self, value: u32) {
        self.put(&value.to_le_bytes());
    }

    fn put_u64(&mut self, value: u64) {
        self.put(&value.to_le_bytes());
    }

    /// Encodes in bulk: an index has millions of values, and a four-byte copy call for each is slow.
    fn put_u32s(&mut self, values: &[u32]) {
        let mut bytes = [0; 4 * TOGETHER];
        for part in values.chunks(TOGETHER) {
            let (places, _) = bytes.as_chunks_mut();
            for (place, value) in places.iter_mut().zip(part) {
                *place = value.to_le_bytes();
            }
            self.put(&bytes[..4 * part.len()]);
        }
    }

    /// Appends a 16-bit length and the bytes. Panics if the length does not fit.
    fn put_text(&mut self, text: &str) {
        self.put_u16(u16::try_from(text.len()).expect("names and tags are short"));
        self.put(text.as_bytes());
    }
}

/// Writes to the front of the slice and advances it.
impl Put for &mut [u8] {
    fn put(&mut self, bytes: &[u8]) {
        let front = self.split_off_mut(..bytes.len());
        front
            .expect("the caller has made room")
            .copy_from_slice(bytes);
    }
}

impl Put for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Takes numbers and ids from the front; `None` where the bytes end too early.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Take<'a>(pub(crate) &'a [u8]);

impl<'a> Take<'a> {
    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(crate) fn id(&mut self) -> Option<Id> {
        self.array().map(Id)
    }

    pub(crate) fn seq(&mut self) -> Option<Seq> {
        self.u64().map(Seq)
    }

    pub(crate) fn page(&mut self) -> Option<PageNo> {
        self.u64().map(PageNo)
    }

    pub(crate) fn text(&mut self) -> Option<String> {
        let len = self.u16()?;
        String::from_utf8(self.bytes(len.into())?.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log may be reopened on a different CPU.
    #[test]
    fn the_checksum_of_a_page_is_the_same_by_either_library() {
        let page: Vec<u8> = (0..=250).cycle().take(4099).collect();
        for page in [&page[..4096], &page[3..]] {
            assert_eq!(page_crc(page), crc32c(&[page]));
            assert_eq!(page_crc(page), crc32c::crc32c(page));
        }
    }
}
