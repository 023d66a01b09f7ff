//! Announces written pages that are about to be evicted, so that the caller can keep them as fills.
//!
//! A volume writes to one shard's log, but may use the fill space of all. The cache cannot convert the pages itself,
//! because only the volume's map knows their frames.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

use world::World;
use world::sync::Notify;

use crate::cache::{Cache, Shared};
use crate::{Id, PageRange};

/// Announcements that wait for the caller. Older ones are dropped, because their chunks are evicted first.
const QUEUED_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Spills {
    queue: RefCell<VecDeque<(Id, Vec<PageRange>)>>,
    queued: Notify,
}

impl<W: World> Cache<W> {
    /// Waits for sorted, published pages of one volume that will soon be evicted. They are announced if the fills are
    /// [shared](Self::share).
    pub async fn next_spill(&self) -> (Id, Vec<PageRange>) {
        let spills = &self.shared.spills;
        loop {
            if let Some(next) = spills.queue.borrow_mut().pop_front() {
                return next;
            }
            spills.queued.notified().await;
        }
    }
}

impl<W: World> Shared<W> {
    /// Whether the copier must also examine write chunks that nobody has read.
    pub(super) fn spills_any(&self) -> bool {
        self.siblings.get().is_some()
    }

    pub(super) fn announce_spills(&self, pages: impl Iterator<Item = (Id, PageRange)>) {
        let mut by_volume: BTreeMap<Id, Vec<PageRange>> = BTreeMap::new();
        for (volume, pages) in pages {
            by_volume.entry(volume).or_default().push(pages);
        }
        let mut queue = self.spills.queue.borrow_mut();
        for (volume, mut ranges) in by_volume {
            ranges.sort_unstable();
            if queue.len() == QUEUED_MAX {
                queue.pop_front();
            }
            queue.push_back((volume, ranges));
            self.spills.queued.notify_one();
        }
    }
}
