//! Tells whether any sync of a shard is urgent. They share their permits, so one that waits for an idle CPU delays all.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

type Check = dyn Fn() -> bool;

#[derive(Debug, Default)]
pub(crate) struct Urgency(RefCell<Vec<Weak<Check>>>);

impl Urgency {
    /// The check counts until the result is dropped.
    pub(crate) fn watch(&self, check: impl Fn() -> bool + 'static) -> Rc<Check> {
        let (check, mut all): (Rc<Check>, _) = (Rc::new(check), self.0.borrow_mut());
        all.retain(|it| it.strong_count() > 0);
        all.push(Rc::downgrade(&check));
        check
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.0
            .borrow()
            .iter()
            .filter_map(Weak::upgrade)
            .any(|check| check())
    }
}
