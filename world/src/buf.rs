//! Page-aligned buffers that an in-flight I/O operation can own.
//!
//! A cancelled `io_uring` operation may still write to its buffer, so buffers are moved into the operation and returned
//! with its result.

use std::fmt;
use std::ops::{Deref, DerefMut};

use bytes::{Buf as _, Bytes, BytesMut};

/// The page size of the disk, the log and the index.
pub const PAGE_BYTES: usize = 4096;

/// Whether all bytes are zero. Compares whole pages: a per-byte loop with an early exit is not vectorized, and is 30
/// times slower.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    bytes.chunks(PAGE_BYTES).all(|page| ZEROS.starts_with(page))
}

/// A page-aligned buffer with a fixed capacity and a variable length.
#[derive(Default)]
pub struct Buf {
    /// Whole pages.
    memory: BytesMut,
    len: usize,
}

impl Buf {
    /// A buffer of `len` zero bytes. Aligns by hand, because the allocator zeroes lazily only for default alignments.
    /// The pages of a large buffer therefore use no memory until they are written.
    pub fn zeroed(len: usize) -> Self {
        let capacity = len.next_multiple_of(PAGE_BYTES);
        let mut memory = BytesMut::zeroed(capacity + PAGE_BYTES);
        memory.advance(memory.as_ptr().addr().wrapping_neg() % PAGE_BYTES);
        memory.truncate(capacity);
        Self { memory, len }
    }

    /// Like [`Buf::zeroed`], but in huge pages if available, for long writes. Reuse it: it is expensive to create and
    /// takes memory in 2 MiB units.
    pub fn contiguous(len: usize) -> Self {
        let memory = crate::linux::contiguous(len.next_multiple_of(PAGE_BYTES));
        Self { memory, len }
    }

    /// Splits the whole capacity into buffers of `len` bytes, a multiple of the page size. The memory is freed with the
    /// last of them.
    pub fn split(mut self, len: usize) -> impl Iterator<Item = Self> {
        self.len = self.capacity();
        (0..self.capacity() / len).map(move |_| self.split_to(len))
    }

    /// Splits off the first `len` bytes, a multiple of the page size, without copying.
    pub fn split_to(&mut self, len: usize) -> Self {
        assert!(len.is_multiple_of(PAGE_BYTES), "{len} bytes are no pages");
        self.len -= len;
        let memory = self.memory.split_to(len);
        Self { memory, len }
    }

    /// Reverses [`Buf::split_to`]. `next` must directly follow this buffer in memory.
    pub fn unsplit(&mut self, next: Self) {
        let is_next = self.as_ptr_range().end == next.as_ptr();
        let is_any_empty = self.capacity() == 0 || next.capacity() == 0;
        assert!(is_next || is_any_empty, "they were not one");
        self.memory.unsplit(next.memory);
        self.len += next.len;
    }

    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut buf = Self::zeroed(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }

    pub fn capacity(&self) -> usize {
        self.memory.len()
    }

    /// Changes the length. Newly exposed bytes keep their previous contents.
    pub fn set_len(&mut self, len: usize) {
        assert!(
            len <= self.capacity(),
            "length {len} beyond capacity {}",
            self.capacity()
        );
        self.len = len;
    }

    /// Copies each [`Loan`] into its place in the buffer.
    pub fn settle(&mut self, loans: &[Loan]) {
        for loan in loans {
            self[loan.at..][..loan.bytes.len()].copy_from_slice(&loan.bytes);
        }
    }

    /// The non-empty slices of a vectored write of this buffer with `loans` substituted.
    pub(crate) fn pieces<'a>(&'a self, loans: &'a [Loan]) -> impl Iterator<Item = &'a [u8]> {
        let ends = loans.iter().map(|loan| loan.at + loan.bytes.len());
        let lent = loans.iter().map(|loan| (loan.at, &loan.bytes[..]));
        let starts = std::iter::once(0).chain(ends);
        let pairs = starts.zip(lent.chain([(self.len, &[][..])]));
        let pieces = pairs.flat_map(|(start, (end, lent))| [&self[start..end], lent]);
        pieces.filter(|piece| !piece.is_empty())
    }
}

/// Shared bytes that replace part of a [`Buf`] in a write, so that they reach the disk without a copy.
#[derive(Clone, Debug)]
pub struct Loan {
    /// Offset in the buffer.
    pub at: usize,
    pub bytes: Bytes,
    /// The total length of the write that these bytes belong to, which may span several calls.
    pub whole_bytes: usize,
}

/// Not derived, because a plain copy of the memory would not be page-aligned.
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

/// A pool of reusable buffers that is emptied when idle.
#[derive(Debug, Default)]
pub struct Pool {
    bufs: Vec<Buf>,
    is_used: bool,
}

impl Pool {
    /// The free list. Marks the pool as used.
    pub fn bufs(&mut self) -> &mut Vec<Buf> {
        self.is_used = true;
        &mut self.bufs
    }

    /// Frees all buffers, unless the pool was used since the last call.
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
