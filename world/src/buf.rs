//! Owned memory, aligned to the 4 KiB pages of the disk, that an operation in flight can own.
//!
//! An io_uring operation that its caller has given up still writes into its buffer; so buffers are
//! moved into the operation and come back with its result.

use std::fmt;
use std::ops::{Deref, DerefMut};

use bytes::{Buf as _, Bytes, BytesMut};

/// The unit of the disk, of the log and of the index.
pub const PAGE_BYTES: usize = 4096;

/// Whether there is no other byte than zero. Compared by pages: a loop that may end at each byte is not vectorized, and takes
/// thirty times as long.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    bytes.chunks(PAGE_BYTES).all(|page| ZEROS.starts_with(page))
}

/// A page-aligned buffer of a fixed capacity and a length within it.
#[derive(Default)]
pub struct Buf {
    /// Whole pages.
    memory: BytesMut,
    len: usize,
}

impl Buf {
    /// A buffer of `len` zero bytes. Of a long one only those pages take memory that are written to: the heap has zeros
    /// without touching them, but not of a type that is aligned by itself.
    pub fn zeroed(len: usize) -> Self {
        let capacity = len.next_multiple_of(PAGE_BYTES);
        let mut memory = BytesMut::zeroed(capacity + PAGE_BYTES);
        memory.advance(memory.as_ptr().addr().wrapping_neg() % PAGE_BYTES);
        memory.truncate(capacity);
        Self { memory, len }
    }

    /// The same for long writes: in huge pages, if the kernel has any to give. Dear to make, and takes memory 2 MiB at a time:
    /// to be kept.
    pub fn contiguous(len: usize) -> Self {
        let memory = crate::linux::contiguous(len.next_multiple_of(PAGE_BYTES));
        Self { memory, len }
    }

    /// All its memory as buffers of `len` bytes, which are whole pages. It goes with the last of them.
    pub fn split(mut self, len: usize) -> impl Iterator<Item = Self> {
        self.len = self.capacity();
        (0..self.capacity() / len).map(move |_| self.split_to(len))
    }

    /// Takes off its first `len` bytes, which are whole pages, without a copy: an operation can own them.
    pub fn split_to(&mut self, len: usize) -> Self {
        assert!(len.is_multiple_of(PAGE_BYTES), "{len} bytes are no pages");
        self.len -= len;
        let memory = self.memory.split_to(len);
        Self { memory, len }
    }

    /// Undoes that: `next` was behind it.
    pub fn unsplit(&mut self, next: Self) {
        let is_next = self.as_ptr_range().end == next.as_ptr();
        let is_any_empty = self.capacity() == 0 || next.capacity() == 0;
        assert!(is_next || is_any_empty, "they were not one");
        self.memory.unsplit(next.memory);
        self.len += next.len;
    }

    /// A buffer holding a copy of `bytes`.
    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut buf = Self::zeroed(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }

    /// How long the buffer may become.
    pub fn capacity(&self) -> usize {
        self.memory.len()
    }

    /// Changes the length; bytes that come into view are whatever was there before.
    pub fn set_len(&mut self, len: usize) {
        assert!(
            len <= self.capacity(),
            "length {len} beyond capacity {}",
            self.capacity()
        );
        self.len = len;
    }

    /// Copies into it what stands in for parts of it.
    pub fn settle(&mut self, loans: &[Loan]) {
        for loan in loans {
            self[loan.at..][..loan.bytes.len()].copy_from_slice(&loan.bytes);
        }
    }

    /// What it would hold after [`Buf::settle`], in pieces that are not empty.
    pub(crate) fn pieces<'a>(&'a self, loans: &'a [Loan]) -> impl Iterator<Item = &'a [u8]> {
        let ends = loans.iter().map(|loan| loan.at + loan.bytes.len());
        let lent = loans.iter().map(|loan| (loan.at, &loan.bytes[..]));
        let starts = std::iter::once(0).chain(ends);
        let pairs = starts.zip(lent.chain([(self.len, &[][..])]));
        let pieces = pairs.flat_map(|(start, (end, lent))| [&self[start..end], lent]);
        pieces.filter(|piece| !piece.is_empty())
    }
}

/// Bytes that stand in for a part of a [`Buf`], so that they reach the disk from where they are.
#[derive(Clone, Debug)]
pub struct Loan {
    /// The first byte of the buffer that they stand in for.
    pub at: usize,
    pub bytes: Bytes,
    /// The length of the write that they are a part of, of which the rest may go by other calls.
    pub whole_bytes: usize,
}

/// Not byte for byte: other memory has its first page elsewhere.
impl Clone for Buf {
    fn clone(&self) -> Self {
        Self::copy_of(self)
    }
}

impl Deref for Buf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

/// Buffers that wait for their next use, as long as there is one now and then.
#[derive(Debug, Default)]
pub struct Pool {
    bufs: Vec<Buf>,
    is_used: bool,
}

impl Pool {
    /// To take from, and to give back to.
    pub fn bufs(&mut self) -> &mut Vec<Buf> {
        self.is_used = true;
        &mut self.bufs
    }

    /// Lets go of them all, unless it was used since the last call.
    pub fn trim(&mut self) {
        if !std::mem::take(&mut self.is_used) {
            self.bufs.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_keeps_its_buffers_for_one_whole_period_without_use() {
        let mut pool = Pool::default();
        pool.bufs().push(Buf::zeroed(1));
        for _ in 0..3 {
            pool.trim();
            assert_eq!(pool.bufs().len(), 1);
        }
        pool.trim();
        pool.trim();
        assert!(pool.bufs().is_empty());
    }

    #[test]
    fn one_byte_anywhere_is_not_zero() {
        let mut bytes = vec![0; 2 * PAGE_BYTES + 5];
        assert!(is_zero(&[]) && is_zero(&bytes));
        for at in 0..bytes.len() {
            bytes[at] = 1;
            assert!(!is_zero(&bytes), "at {at}");
            bytes[at] = 0;
        }
    }
}
