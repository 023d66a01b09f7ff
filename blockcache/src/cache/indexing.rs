//! Indexes the recovery [`Backlog`]: briefly before serving, then in the background.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join_all;
use world::{Instant, World};

use super::read::scan::Reader;
use super::{CacheVolume, Shared};
use crate::recover::Backlog;

/// Footers read concurrently. Each may list 2,000 records, and the shard parses them without yielding.
const FOOTERS_MAX: usize = 8;

impl<W: World> Shared<W> {
    /// Returns when all is indexed, or after `index_wait`.
    pub(super) async fn begin_indexing(self: &Rc<Self>, mut backlog: Backlog) {
        let began = self.world.now();
        self.index(&mut backlog, Some(began + self.config.index_wait))
            .await;
        if self.is_indexed.get() {
            return;
        }
        tracing::info!(
            chunks = backlog.left().len(),
            "serving while the rest of the cache is indexed"
        );
        let shared = Rc::clone(self);
        self.world.spawn(async move {
            shared.index(&mut backlog, None).await;
            tracing::info!(took = ?shared.world.now().since(began), "the cache is indexed");
        });
    }

    async fn index(&self, backlog: &mut Backlog, until: Option<Instant>) {
        let reader = self.reader();
        while backlog.left().len() > 0 {
            if until.is_some_and(|until| self.world.now() >= until) {
                return;
            }
            let next = backlog.left().take(FOOTERS_MAX);
            let footers =
                join_all(next.map(|(no, life, kind)| reader.batches(no, life, kind))).await;
            for footer in footers {
                self.world.yield_now().await;
                // An unreadable footer loses nothing, because the store has the data.
                backlog.index_next(&mut self.log.borrow_mut(), footer.as_deref());
            }
        }
        for volume in self.log.borrow_mut().volumes.values_mut() {
            volume.index.has_all();
        }
        self.is_indexed.set(true);
        self.indexed.notify_waiters();
    }

    /// A reader for the running log, with a fresh retry deadline.
    pub(super) fn reader(&self) -> Reader<'_, W> {
        Reader {
            world: &self.world,
            file: &self.file,
            chunk_bytes: self.log.borrow().chunk_bytes(),
            from_device: false,
            patient_until: Cell::default(),
        }
    }
}

impl<W: World> CacheVolume<W> {
    /// False for a few seconds after a large cache recovers from a crash. Until then, a miss may still be in the cache.
    pub fn is_indexed(&self) -> bool {
        self.shared().is_indexed.get()
    }

    /// Returns once [`CacheVolume::is_indexed`].
    pub async fn indexed(&self) {
        while !self.is_indexed() {
            self.shared().indexed.notified().await;
        }
    }
}
