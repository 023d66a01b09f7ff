//! Works off the [`Backlog`] of a start: for a moment before anything is served, and the rest beside the clients.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join_all;
use world::{Instant, World};

use super::read::scan::Reader;
use super::{CacheVolume, Shared};
use crate::recover::Backlog;

/// Footers that are read at a time. They are parsed in one turn of the shard, and each may name 2,000 records.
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
                // What cannot be read is in the store.
                backlog.index_next(&mut self.log.borrow_mut(), footer.as_deref());
            }
        }
        for volume in self.log.borrow_mut().volumes.values_mut() {
            volume.index.has_all();
        }
        self.is_indexed.set(true);
        self.indexed.notify_waiters();
    }

    /// Of the running log, with new patience.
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
    /// False for the first seconds of a large cache after a crash: published pages that a read misses may turn up yet.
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
