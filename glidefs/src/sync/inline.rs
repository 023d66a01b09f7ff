//! Decides which cuts are published inline (rule 51), and how soon a flush with `store` durability gets its publish (rule 52).

use std::time::Duration;

use glidefs_volume::FORMAT_INLINE;
use world::World;

use super::Syncer;
use super::member::Member;
use crate::export::journal::Journal;

/// A larger cut would fill the inline segment at once, so it would save no PUT.
const CUT_BYTES_MAX: u64 = 64 << 10;
/// A flush still gains, because it does not wait for the second PUT.
const FLUSHED_CUT_BYTES_MAX: u64 = 256 << 10;
/// An interval of this length is a limit of the store. A shorter one only saves requests.
const STORE_LIMIT_MIN: Duration = Duration::from_secs(1);

impl<W: World> Syncer<W> {
    pub(super) fn may_inline(&self) -> bool {
        let exports = self.members.iter().map(|it| &*it.export);
        let is_readable = self.context.may_use_format(FORMAT_INLINE, exports);
        let saves_requests = self.context.sync_options.get().inlines && self.affords_inline.get();
        let is_wanted = self.flushes_wait_for_store() || saves_requests && is_readable;
        is_wanted && !self.members.iter().any(|it| it.export.orders.is_draining())
    }

    /// Decides once for each sync, so that its steps agree.
    pub(super) fn ask_inline_budget(&self) {
        let (export, now) = (self.lead().local.id(), self.context.world.now());
        let uptime = Duration::from_nanos(now.as_nanos());
        let is_admitted = self.context.inlining.borrow_mut().admits(export, uptime);
        self.affords_inline.set(is_admitted);
    }

    pub(super) fn report_to_inline_budget(&self, took: Duration) {
        if self
            .export()
            .frames()
            .volume()
            .is_some_and(|it| it.has_inline())
        {
            self.context.inlining.borrow_mut().synced(took);
        }
    }

    pub(super) fn inline_bytes_max(&self) -> u64 {
        if self.flushes_wait_for_store() {
            FLUSHED_CUT_BYTES_MAX
        } else {
            CUT_BYTES_MAX
        }
    }

    /// The minimum time between two writes of the root (rule 29).
    pub(super) fn publish_interval(&self) -> Duration {
        let interval = self.context.config.sync.publish_interval_min;
        if self.flushes_wait_for_store() && interval < STORE_LIMIT_MIN {
            Duration::ZERO
        } else {
            interval
        }
    }

    fn flushes_wait_for_store(&self) -> bool {
        self.journal().is_some_and(Journal::waits_for_store)
    }
}

impl<W: World> Member<W> {
    /// After a failure, the next publish starts this again, or spills the segments itself.
    pub(super) fn spill_in_background(&self) {
        let volume = self.volume();
        if volume.has_full_inline() {
            self.context.world.spawn(async move {
                if let Err(error) = Box::pin(volume.spill_full()).await {
                    tracing::debug!(export = volume.root().name, %error, "cannot move inline data to a segment yet");
                }
            });
        }
    }
}
