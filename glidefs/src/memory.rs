//! Memory of requests, used again and again. New memory costs its zeros, and for a long one the kernel the search
//! for its pages: a fifth of the time of such a read, and more of a write.
//!
//! What is in it is whatever the last request left, perhaps of another client. Who takes it fills all of it, or drops it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use world::buf::{PAGE_BYTES, to_next_page};

/// Single pages that are kept, for each thread.
const PAGES_MAX: usize = 128;
/// Requests between a page and this have memory from the heap: they are of too many sizes.
const BYTES_MIN: usize = 64 << 10;
/// Longer ones are rare.
const BYTES_MAX: usize = 1 << 20;
/// Pieces that wait for their next use, for each thread. A client has that many long requests in flight.
const KEPT_MAX: usize = 8;

thread_local! {
    /// The newest last.
    static KEPT: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    /// The newest last. They are here while they are in use, too: to hear of the end of that would cost an allocation.
    static PAGES: RefCell<VecDeque<Bytes>> = const { RefCell::new(VecDeque::new()) };
}

/// Memory for the bytes of one request.
#[derive(Debug)]
pub(crate) enum Payload {
    Page(BytesMut),
    Other(Vec<u8>),
}

impl Payload {
    /// So many bytes, of whatever value.
    pub(crate) fn take(len: usize) -> Self {
        if len != PAGE_BYTES {
            return Self::Other(take(len));
        }
        // The newest is in the processor's cache; the oldest is the likeliest to be free.
        let free = PAGES.with_borrow_mut(|pages| {
            let is_free = |page: &mut Bytes| page.is_unique();
            pages
                .pop_back_if(is_free)
                .or_else(|| pages.pop_front_if(is_free))
        });
        Self::Page(free.map_or_else(|| BytesMut::zeroed(len), BytesMut::from))
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Page(page) => page,
            Self::Other(memory) => memory,
        }
    }

    /// As [`share`].
    pub(crate) fn share(self) -> Bytes {
        let mut page = match self {
            Self::Page(page) => page,
            Self::Other(memory) => return share(memory),
        };
        // Only a part that was split off keeps its count of users from one use to the next.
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

/// A copy, in such memory if it is of one page.
pub(crate) fn copy_of(bytes: &[u8]) -> Bytes {
    if bytes.len() != PAGE_BYTES {
        return Bytes::copy_from_slice(bytes);
    }
    let mut payload = Payload::take(bytes.len());
    payload.bytes_mut().copy_from_slice(bytes);
    payload.share()
}

/// Memory that a long payload is appended to. It begins at a page, from where a disk takes it without a copy.
#[derive(Debug)]
pub(crate) struct Arrival {
    /// With room for all of it, and perhaps for some more.
    pub(crate) memory: Vec<u8>,
    /// Where the payload begins and ends in it.
    pub(crate) place: Range<usize>,
}

impl Arrival {
    pub(crate) fn new(len: usize) -> Self {
        let mut memory = with_page_more(len);
        let start = to_next_page(&memory);
        memory.truncate(start);
        let place = start..start + len;
        Self { memory, place }
    }

    pub(crate) fn arrived(&self) -> &[u8] {
        &self.memory[self.place.start..]
    }

    /// Once all has arrived; as [`share`].
    pub(crate) fn share(self) -> Bytes {
        share(self.memory).slice(self.place)
    }
}

/// So many bytes, of whatever value.
fn take(len: usize) -> Vec<u8> {
    if len < BYTES_MIN {
        return vec![0; len];
    }
    let mut memory = with_page_more(len);
    memory.truncate(len);
    memory
}

/// The same and a page more, so that reads and writes of one length have the same memory.
fn with_page_more(len: usize) -> Vec<u8> {
    let capacity = len + PAGE_BYTES;
    let kept = KEPT.with_borrow_mut(|kept| {
        let at = kept.iter().rposition(|it| it.capacity() == capacity)?;
        Some(kept.remove(at))
    });
    let mut memory = kept.unwrap_or_else(|| vec![0; capacity]);
    memory.resize(capacity, 0);
    memory
}

/// Shares what was taken and filled. It comes back when nobody holds a part of it any more.
fn share(memory: Vec<u8>) -> Bytes {
    if is_kept(memory.capacity().saturating_sub(PAGE_BYTES)) {
        Bytes::from_owner(Shared(memory))
    } else {
        memory.into()
    }
}

struct Shared(Vec<u8>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let memory = std::mem::take(&mut self.0);
        // An error: the thread ends, and its memory with it.
        let _kept = KEPT.try_with(|kept| {
            let mut kept = kept.borrow_mut();
            if kept.len() == KEPT_MAX {
                // The one that was not used for the longest time.
                kept.remove(0);
            }
            kept.push(memory);
        });
    }
}

fn is_kept(len: usize) -> bool {
    (BYTES_MIN..=BYTES_MAX).contains(&len)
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

    #[test]
    fn memory_comes_back_once_nobody_holds_a_part_of_it() {
        let mut long = take(BYTES_MAX);
        long.fill(7);
        let (place, bytes) = (long.as_ptr(), share(long));
        assert_eq!(bytes[BYTES_MAX - 2..], [7, 7]);
        let part = bytes.slice(5..9);
        drop(bytes);
        let meanwhile = take(BYTES_MAX);
        assert_ne!(meanwhile.as_ptr(), place, "it is in use");
        drop(part);
        let shorter = take(BYTES_MIN);
        assert_ne!(shorter.as_ptr(), place, "another size");
        let again = take(BYTES_MAX);
        assert_eq!((again.as_ptr(), again.len()), (place, BYTES_MAX));
    }

    #[test]
    fn a_payload_arrives_at_a_page_and_without_growing() {
        for len in [BYTES_MIN + 512, BYTES_MAX, BYTES_MAX, 2 * BYTES_MAX] {
            let mut arrival = Arrival::new(len);
            assert!(arrival.arrived().is_empty());
            let place = arrival.arrived().as_ptr();
            arrival.memory.extend_from_slice(&vec![5; len]);
            let bytes = arrival.share();
            assert!(bytes == vec![5; len] && bytes.as_ptr() == place);
            assert!(place.addr().is_multiple_of(PAGE_BYTES));
        }
    }

    #[test]
    fn no_more_is_kept_than_said_and_the_newest() {
        for len in [BYTES_MAX, BYTES_MIN] {
            let many: Vec<Bytes> = (0..2 * KEPT_MAX).map(|_| share(take(len))).collect();
            drop(many);
        }
        drop(share(take(BYTES_MAX + 1)));
        drop(share(take(BYTES_MIN - 1)));
        KEPT.with_borrow(|kept| {
            assert_eq!(kept.len(), KEPT_MAX);
            assert!(kept.iter().all(|memory| memory.len() == BYTES_MIN));
        });
    }
}
