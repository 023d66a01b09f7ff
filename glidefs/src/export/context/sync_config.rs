//! Settings of the sync tasks.

use std::time::Duration;

use glidefs_volume::MaintenanceConfig;

/// When to sync, and how much at a time.
#[derive(Clone, Debug)]
pub struct SyncConfig {
    /// From the first unpublished write to its sync (`sync_delay_ms`).
    pub delay: Duration,
    /// Blocks of 128 KiB in one segment.
    pub blocks_per_batch: u32,
    /// Minimum time between writes of one root: some stores rate-limit updates to an object (rule 29).
    pub publish_interval_min: Duration,
    /// Maximum extents per cut; adjacent extents within a frame count as one. Bounds memory until the cut is in the
    /// map: about 300 bytes per extent, plus its cache index entries. The next cut takes the remainder.
    /// While a shard's cuts hold four times this number, exports with a backlog get an eighth of it.
    pub cut_extents_max: usize,
    /// Maximum concurrent segment uploads per export.
    pub uploads_max: usize,
    /// Bounds on the upload budget of all exports, in full segments. Smaller segments take a part of one, and the budget
    /// adapts to the uplink. 16 segments of 3.2 MB allow 500 MB/s at 100 ms latency. Compression and maintenance
    /// concurrency grow with these bounds.
    pub uploads_total_min: usize,
    pub uploads_total_max: usize,
    /// When to reclaim space in the store.
    pub tidy: MaintenanceConfig,
}

impl Default for SyncConfig {
    fn default() -> Self {
        Self {
            delay: Duration::from_secs(8),
            blocks_per_batch: 25,
            publish_interval_min: Duration::from_secs(1),
            cut_extents_max: 64 << 10,
            uploads_max: 16,
            uploads_total_min: 4,
            uploads_total_max: 16,
            tidy: MaintenanceConfig::default(),
        }
    }
}

/// Ways to save PUTs. The server turns both on unless it is configured otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyncOptions {
    /// Small cuts are published inline, in root format 4. A volume with `store` durability does that in any case.
    pub inlines: bool,
    /// A cut of up to three times `blocks_per_batch` becomes one segment, unless a client waits for it.
    pub joins_segments: bool,
}
