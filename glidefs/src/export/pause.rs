//! Holds back the requests of connected clients while their export is detached and reopened (rule 47).

use std::cell::Cell;

use world::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct Pause {
    is_set: Cell<bool>,
    writes_in_flight: Cell<u32>,
    idle: Notify,
}

/// A write that must complete before the export detaches.
#[derive(Debug)]
pub(super) struct WriteInFlight<'a>(&'a Pause);

impl Pause {
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.get()
    }

    pub(crate) fn set(&self) {
        self.is_set.set(true);
    }

    pub(super) fn clear(&self) {
        self.is_set.set(false);
    }

    pub(super) fn begin_write(&self) -> WriteInFlight<'_> {
        self.writes_in_flight.update(|count| count + 1);
        WriteInFlight(self)
    }

    /// Whether no client can change the export any more, so that it may detach as if it had none.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_set() && self.writes_in_flight.get() == 0
    }

    pub(crate) async fn complete(&self) {
        while self.writes_in_flight.get() > 0 {
            self.idle.notified().await;
        }
    }
}

impl Drop for WriteInFlight<'_> {
    fn drop(&mut self) {
        self.0.writes_in_flight.update(|count| count - 1);
        if self.0.is_complete() {
            self.0.idle.notify_waiters();
        }
    }
}
