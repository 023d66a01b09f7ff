//! Reuses segment buffers while uploads are in progress. Faulting in and zeroing new pages would take a sixth of a
//! sync's CPU time. An idle pool frees all its buffers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;

/// Maximum spare buffers, not counting those in use.
const SPARES_MAX: usize = 4;
/// Larger buffers are rare and are not pooled.
const SPARE_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    spares: RefCell<Vec<Vec<u8>>>,
    under_way: Cell<usize>,
}

/// Marks a segment as in progress until dropped.
#[derive(Debug)]
pub struct Loan {
    of: Rc<BufferPool>,
}

impl BufferPool {
    /// Call this before reading the segment's pages. A fast store responds before the next segment is sealed, so the
    /// pool would otherwise go idle in between.
    pub(crate) fn lend(self: &Rc<Self>) -> Loan {
        self.under_way.update(|count| count + 1);
        let of = Rc::clone(self);
        Loan { of }
    }
}

impl Loan {
    /// Returns an empty buffer, reusing a spare if there is one.
    pub(crate) fn room(&self) -> Vec<u8> {
        self.of.spares.borrow_mut().pop().unwrap_or_default()
    }

    /// Returns an uploaded segment's buffer to the pool, unless it is still shared.
    pub(crate) fn give_back(self, body: Bytes) {
        let Ok(body) = body.try_into_mut() else {
            return;
        };
        let mut room = Vec::from(body);
        room.clear();
        let mut spares = self.of.spares.borrow_mut();
        if room.capacity() <= SPARE_BYTES_MAX && spares.len() < SPARES_MAX {
            spares.push(room);
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.of.under_way.update(|count| count - 1);
        if self.of.under_way.get() == 0 {
            self.of.spares.take();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(loan: Loan) -> *const u8 {
        let mut room = loan.room();
        assert!(room.is_empty());
        room.extend_from_slice(&[7; 100]);
        let at = room.as_ptr();
        let body = Bytes::from(room);
        // The store holds a reference until it responds.
        drop(body.clone());
        loan.give_back(body);
        at
    }

    #[test]
    fn the_next_segment_is_made_where_another_was_while_one_is_under_way() {
        let bodies = Rc::new(BufferPool::default());
        let other = bodies.lend();
        let before = sent(bodies.lend());
        assert_eq!(bodies.spares.borrow()[0].as_ptr(), before);
        assert_eq!(sent(bodies.lend()), before);
        assert_eq!(bodies.spares.borrow().len(), 1);
        drop(other);
        assert!(bodies.spares.borrow().is_empty(), "kept for nobody");
    }

    #[test]
    fn a_body_that_somebody_still_reads_is_left_to_him() {
        let bodies = Rc::new(BufferPool::default());
        let _other = bodies.lend();
        let loan = bodies.lend();
        let body = Bytes::from(vec![7; 100]);
        let reader = body.clone();
        loan.give_back(body);
        assert!(bodies.spares.borrow().is_empty());
        assert!(reader.iter().all(|&byte| byte == 7));
    }

    #[test]
    fn what_is_kept_has_bounds() {
        let bodies = Rc::new(BufferPool::default());
        let _other = bodies.lend();
        let loans: Vec<_> = (0..2 * SPARES_MAX).map(|_| bodies.lend()).collect();
        for loan in loans {
            loan.give_back(Bytes::from(vec![7; 100]));
        }
        assert_eq!(bodies.spares.borrow().len(), SPARES_MAX);
        bodies.spares.take();
        let loan = bodies.lend();
        loan.give_back(Bytes::from(vec![7; SPARE_BYTES_MAX + 1]));
        assert!(bodies.spares.borrow().is_empty());
    }
}
