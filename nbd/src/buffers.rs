//! Reusable request buffers. A new buffer must be zeroed, and a large one also faults in its pages. That takes a fifth
//! of a large read's time, and more of a write's.
//!
//! A reused buffer holds stale data, possibly another client's. The caller must overwrite all of it or drop it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use world::Buf;
use world::buf::{PAGE_BYTES, Pool};

/// Single-page buffers pooled per thread.
const PAGES_MAX: usize = 128;
/// Pooled sizes, besides single pages. Smaller requests vary too much in size to pool, and larger ones are rare.
const KEPT_BYTES: RangeInclusive<usize> = (64 << 10)..=(1 << 20);
/// Idle large buffers per thread: the number of large requests that a client keeps in flight.
const KEPT_MAX: usize = 8;
/// Sizes that get a huge-page slot if one is free. A direct read into a slot is one contiguous transfer.
const SLOT_BYTES: RangeInclusive<usize> = (256 << 10)..=(1 << 20);
const SLOTS_MAX: usize = 10;

thread_local! {
    /// Free buffers, most recently returned last.
    static KEPT: RefCell<Pool> = RefCell::default();
    static SLOTS: RefCell<Slots> = RefCell::default();
    /// Newest last. Includes pages in use, because a drop notification would cost an allocation.
    static PAGES: RefCell<VecDeque<Bytes>> = const { RefCell::new(VecDeque::new()) };
}

/// Frees this thread's large buffers if none was used since the last call.
pub fn trim() {
    KEPT.with_borrow_mut(Pool::trim);
    SLOTS.with_borrow_mut(Slots::trim);
}

/// Memory for the bytes of one request.
#[derive(Debug)]
pub enum Payload {
    Page(BytesMut),
    Long(Long),
    Other(Vec<u8>),
}

impl Payload {
    /// Returns `len` bytes with unspecified contents.
    pub fn take(len: usize) -> Self {
        if len >= *KEPT_BYTES.start() {
            return Self::Long(Long::take(len));
        }
        if len != PAGE_BYTES {
            return Self::Other(vec![0; len]);
        }
        // The newest page is in the CPU cache; the oldest is the most likely to be free.
        let free = PAGES.with_borrow_mut(|pages| {
            let is_free = |page: &mut Bytes| page.is_unique();
            pages
                .pop_back_if(is_free)
                .or_else(|| pages.pop_front_if(is_free))
        });
        Self::Page(free.map_or_else(|| BytesMut::zeroed(len), BytesMut::from))
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Page(page) => page,
            Self::Long(memory) => &mut memory.buf,
            Self::Other(memory) => memory,
        }
    }

    /// Freezes the filled buffer. It becomes reusable when the last reference is dropped.
    pub fn share(self) -> Bytes {
        let mut page = match self {
            Self::Page(page) => page,
            Self::Long(memory) => return Bytes::from_owner(memory),
            Self::Other(memory) => return memory.into(),
        };
        // Only a split buffer keeps its reference count allocation across uses.
        let page = page.split().freeze();
        PAGES.with_borrow_mut(|pages| {
            if pages.len() == PAGES_MAX {
                pages.pop_front();
            }
            pages.push_back(page.clone());
        });
        page
    }
}

/// Copies `bytes`, into a pooled buffer if they are exactly one page.
pub(crate) fn copy_of(bytes: &[u8]) -> Bytes {
    if bytes.len() != PAGE_BYTES {
        return Bytes::copy_from_slice(bytes);
    }
    let mut payload = Payload::take(bytes.len());
    payload.bytes_mut().copy_from_slice(bytes);
    payload.share()
}

/// Receive buffer for a large payload. Page-aligned, so it can be written to disk without a copy.
#[derive(Debug, Default)]
pub(crate) struct Arrival {
    memory: Long,
    arrived: usize,
}

impl Arrival {
    pub(crate) fn new(len: usize) -> Self {
        let memory = Long::take(len);
        Self { memory, arrived: 0 }
    }

    pub(crate) fn arrived(&self) -> &[u8] {
        &self.memory.buf[..self.arrived]
    }

    /// The unfilled part. Call [`Arrival::advance`] after writing to it.
    pub(crate) fn missing(&mut self) -> &mut [u8] {
        &mut self.memory.buf[self.arrived..]
    }

    pub(crate) fn advance(&mut self, count: usize) {
        assert!(count <= self.missing().len(), "more than was announced");
        self.arrived += count;
    }

    /// Appends as many bytes as fit and returns the count.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> usize {
        let count = bytes.len().min(self.missing().len());
        self.missing()[..count].copy_from_slice(&bytes[..count]);
        self.advance(count);
        count
    }

    /// As [`Payload::share`].
    pub(crate) fn share(mut self) -> Bytes {
        assert!(self.missing().is_empty(), "the rest is another request's");
        Bytes::from_owner(self.memory)
    }
}

/// A large request's buffer. Returns to its pool on drop.
#[derive(Debug, Default)]
pub struct Long {
    buf: Buf,
    is_slot: bool,
}

impl Long {
    /// Returns `len` bytes with unspecified contents.
    fn take(len: usize) -> Self {
        let slot = SLOT_BYTES
            .contains(&len)
            .then(|| SLOTS.with_borrow_mut(Slots::take));
        let slot = slot.flatten();
        let is_slot = slot.is_some();
        let kept = || {
            KEPT.with_borrow_mut(|kept| {
                let (kept, capacity) = (kept.bufs(), len.next_multiple_of(PAGE_BYTES));
                let at = kept.iter().rposition(|it| it.capacity() == capacity)?;
                Some(kept.remove(at))
            })
        };
        let mut buf = slot.or_else(kept).unwrap_or_else(|| Buf::zeroed(len));
        buf.set_len(len);
        Self { buf, is_slot }
    }

    /// Whether the disk can fill the buffer in one transfer. Scattered pages cost more than a copy.
    pub fn is_contiguous(&self) -> bool {
        self.is_slot
    }

    /// Lends the buffer to an operation that needs ownership. Cancelling the operation loses the buffer.
    pub async fn lend<T, F>(&mut self, fill: impl FnOnce(Buf) -> F) -> T
    where
        F: Future<Output = (Buf, T)>,
    {
        let outcome;
        (self.buf, outcome) = fill(std::mem::take(&mut self.buf)).await;
        outcome
    }
}

impl AsRef<[u8]> for Long {
    fn as_ref(&self) -> &[u8] {
        &self.buf
    }
}

impl Drop for Long {
    fn drop(&mut self) {
        let buf = std::mem::take(&mut self.buf);
        // `try_with` fails only at thread exit, when the pool is freed anyway.
        if self.is_slot {
            let _kept = SLOTS.try_with(|slots| slots.borrow_mut().give_back(buf));
        } else if KEPT_BYTES.contains(&buf.len()) {
            let _kept = KEPT.try_with(|kept| {
                let mut pool = kept.borrow_mut();
                let kept = pool.bufs();
                if kept.len() == KEPT_MAX {
                    // Evict the least recently used buffer.
                    kept.remove(0);
                }
                kept.push(buf);
            });
        }
    }
}

/// The slots of one thread.
#[derive(Debug, Default)]
struct Slots {
    /// Free slots, most recently returned last.
    free: Pool,
    taken: usize,
}

impl Slots {
    fn take(&mut self) -> Option<Buf> {
        let free = self.free.bufs();
        // Allocate on first use, after a trim, or after a cancelled read lost a slot. Not while a slot is in use,
        // because it would keep the whole old allocation alive.
        if self.taken == 0 && free.len() < SLOTS_MAX {
            let len = *SLOT_BYTES.end();
            free.clear();
            free.extend(Buf::contiguous(SLOTS_MAX * len).split(len));
            // Hand out low addresses first, to touch as few huge pages as possible.
            free.reverse();
        }
        free.pop().inspect(|_| self.taken += 1)
    }

    fn give_back(&mut self, slot: Buf) {
        self.taken -= 1;
        let slot = Some(slot).filter(|it| it.capacity() > 0);
        self.free.bufs().extend(slot);
    }

    /// Does nothing while a slot is in use, or one stalled client would leave all others without slots.
    fn trim(&mut self) {
        if self.taken == 0 {
            self.free.trim();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_used_again_but_not_under_who_holds_a_part_of_it() {
        let first = copy_of(&[1; PAGE_BYTES]);
        let (place, part) = (first.as_ptr(), first.slice(5..9));
        drop(first);
        let _second = copy_of(&[2; PAGE_BYTES]);
        assert_eq!(part[..], [1; 4]);
        drop(part);
        assert_eq!(copy_of(&[3; PAGE_BYTES]).as_ptr(), place);
        let _many: Vec<Bytes> = (0..2 * PAGES_MAX)
            .map(|_| copy_of(&[4; PAGE_BYTES]))
            .collect();
        assert_eq!(PAGES.with_borrow(VecDeque::len), PAGES_MAX);
    }

    fn shared(len: usize) -> Bytes {
        Payload::take(len).share()
    }

    #[test]
    fn memory_comes_back_once_nobody_holds_a_part_of_it() {
        for len in [*KEPT_BYTES.start(), *SLOT_BYTES.end()] {
            let mut long = Payload::take(len);
            long.bytes_mut().fill(7);
            let bytes = long.share();
            assert_eq!(bytes[len - 2..], [7, 7]);
            let (place, part) = (bytes.as_ptr(), bytes.slice(5..9));
            drop(bytes);
            let meanwhile = shared(len);
            assert_ne!(meanwhile.as_ptr(), place, "it is in use");
            drop(part);
            let other = shared(128 << 10);
            assert_ne!(other.as_ptr(), place, "another size");
            let again = shared(len);
            assert_eq!((again.as_ptr(), again.len()), (place, len));
        }
    }

    #[test]
    fn slots_that_went_with_reads_that_were_given_up_are_made_anew() {
        let len = *SLOT_BYTES.end();
        for _ in 0..SLOTS_MAX {
            let mut long = Long::take(len);
            let lent = long.lend(|_buf| std::future::pending::<(Buf, ())>());
            assert!(futures_util::FutureExt::now_or_never(lent).is_none());
        }
        let all: Vec<Long> = (0..SLOTS_MAX).map(|_| Long::take(len)).collect();
        assert!(all.iter().all(|long| long.is_slot));
    }

    #[test]
    fn a_payload_arrives_at_a_page_and_takes_no_more_than_was_announced() {
        let (short, long) = SLOT_BYTES.into_inner();
        for len in [(64 << 10) + 512, long, short + 512, 2 * long] {
            let mut arrival = Arrival::new(len);
            assert!(arrival.arrived().is_empty());
            assert_eq!(arrival.append(&[5; 3]), 3);
            assert_eq!(arrival.append(&vec![5; len]), len - 3);
            let bytes = arrival.share();
            assert!(bytes == vec![5; len]);
            assert!(bytes.as_ptr().addr().is_multiple_of(PAGE_BYTES));
        }
    }

    #[test]
    fn no_more_is_kept_than_said_and_the_newest() {
        let (short, long) = KEPT_BYTES.into_inner();
        for len in [long, short] {
            let many: Vec<Bytes> = (0..SLOTS_MAX + 2 * KEPT_MAX).map(|_| shared(len)).collect();
            drop(many);
        }
        drop((shared(long + 1), shared(short - 1)));
        assert_eq!(waiting(), [SLOTS_MAX, KEPT_MAX]);
        KEPT.with_borrow_mut(|kept| {
            assert!(kept.bufs().iter().all(|memory| memory.len() == short));
        });
    }

    /// Counts of free slots and of other pooled buffers.
    fn waiting() -> [usize; 2] {
        let slots = SLOTS.with_borrow_mut(|it| it.free.bufs().len());
        [slots, KEPT.with_borrow_mut(|it| it.bufs().len())]
    }

    #[test]
    fn what_is_not_used_goes_but_no_slot_beside_one_that_is() {
        let (short, long) = KEPT_BYTES.into_inner();
        let (other, stalled) = (shared(short), shared(long));
        drop(other);
        assert_eq!(waiting(), [SLOTS_MAX - 1, 1]);
        (0..2).for_each(|_| trim());
        assert_eq!(waiting(), [SLOTS_MAX - 1, 0]);
        drop(stalled);
        (0..2).for_each(|_| trim());
        assert_eq!(waiting(), [0, 0]);
        assert!(Long::take(long).is_slot);
    }
}
