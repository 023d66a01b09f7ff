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
    /// Between two writes of one root: some stores limit how often one object may change (rule 29).
    pub publish_interval_min: Duration,
    /// Extents in one cut, of which neighbours within a frame are one. Bounds its memory until it is in the map: some 300
    /// bytes for each, and what the index of the cache takes for its pages. What more is dirty goes with the next cut, at once.
    pub cut_extents_max: usize,
    /// Segments of one export on their way at a time.
    pub uploads_max: usize,
    /// Segments of all on their way at a time: how many follows the store's answers, within these. As
    /// many for one as for all: exports take turns, and one alone has them all. 16 of 3.2 MB are at most
    /// 500 MB/s where a store takes 100 ms.
    pub uploads_total_min: usize,
    pub uploads_total_max: usize,
    /// When space in the store is given back.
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
