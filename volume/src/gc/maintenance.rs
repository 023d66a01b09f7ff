//! Background maintenance of a stored volume: compacts the map and reclaims space.
//!
//! Work starts only above thresholds that justify its store requests. An idle volume sends none.

use std::time::Duration;

use world::World;

use super::collect::{Collected, Deletes};
use super::ledger::Totals;
use super::repack::Repacked;
use crate::lineage::flatten::Flattened;
use crate::map::compact::{CompactionThresholds, Hidden};
use crate::map::runs::LEVEL_RUNS_MAX;
use crate::{Volume, VolumeError};

/// Compacting this many map entries takes about a megabyte.
const LIGHT_ENTRIES_MAX: u64 = 8 << 10;

/// Maintenance thresholds. A share is a divisor of the live bytes: 8 means one eighth.
///
/// While maintenance keeps up, space amplification is at most 1 + 1/`waste_share` + 1/`hidden_share` + 1/`dead_share`,
/// plus the tail. Less waste costs more copying (docs/reference/performance.md).
#[derive(Clone, Copy, Debug)]
pub struct MaintenanceConfig {
    /// Partly dead segments are repacked when waste exceeds both this share and `waste_bytes`.
    pub waste_share: u64,
    pub waste_bytes: u64,
    /// The tail length at which its segments are folded into a run of the map.
    pub tail_segments: usize,
    /// The map is merged into one run when newer runs may shadow more than the largest of this share, `hidden_bytes`,
    /// and `hidden_bytes_per_entry` per entry of the oldest run (a merge rewrites most entries). Shadowed data counts
    /// as live until then.
    pub hidden_share: u64,
    pub hidden_bytes: u64,
    pub hidden_bytes_per_entry: u64,
    /// Collection runs when the garbage since the last round exceeds both this share and `dead_bytes`, or exceeds
    /// `dead_objects`.
    pub dead_share: u64,
    pub dead_bytes: u64,
    pub dead_objects: u64,
    /// Delay after a round that was blocked by a pin.
    pub blocked_wait: Duration,
    /// A pin whose fork has not appeared after this long counts as abandoned. If its process is only slow, the sole
    /// effect is that the fork fails.
    pub childless_wait: Duration,
    /// A volume that references more volumes than this copies the data of the smallest contributors until half as many
    /// remain. Each referenced volume cannot be deleted and adds a request to every fork.
    pub chain_max: usize,
}

impl Default for MaintenanceConfig {
    fn default() -> Self {
        Self {
            waste_share: 8,
            waste_bytes: 16 << 20,
            tail_segments: 32,
            hidden_share: Hidden::USUAL.share,
            hidden_bytes: Hidden::USUAL.bytes,
            hidden_bytes_per_entry: Hidden::USUAL.bytes_per_entry,
            dead_share: 32,
            dead_bytes: 16 << 20,
            dead_objects: 512,
            blocked_wait: Duration::from_secs(600),
            childless_wait: Duration::from_secs(3600),
            chain_max: 8,
        }
    }
}

impl MaintenanceConfig {
    /// Thresholds that reclaim as much as possible, for an operator-requested run.
    pub fn thorough(self) -> Self {
        Self {
            waste_share: self.waste_share.max(20),
            waste_bytes: 0,
            tail_segments: 1,
            hidden_share: u64::MAX,
            hidden_bytes: 0,
            hidden_bytes_per_entry: 0,
            dead_share: u64::MAX,
            dead_bytes: 0,
            dead_objects: 0,
            blocked_wait: Duration::ZERO,
            ..self
        }
    }

    pub(crate) fn patience(&self) -> CompactionThresholds {
        CompactionThresholds {
            tail_segments: self.tail_segments,
            hidden: Hidden {
                bytes: self.hidden_bytes,
                share: self.hidden_share,
                bytes_per_entry: self.hidden_bytes_per_entry,
            },
            level_runs: LEVEL_RUNS_MAX,
            ..CompactionThresholds::USUAL
        }
    }

    pub(crate) fn is_wasteful(&self, totals: &Totals) -> bool {
        self.is_waste(totals.waste_bytes(), totals)
    }

    /// Whether `waste_bytes` justifies a repack.
    pub(crate) fn is_waste(&self, waste_bytes: u64, totals: &Totals) -> bool {
        waste_bytes > self.waste_bytes.max(totals.live_bytes / self.waste_share)
    }

    /// `before` is the garbage that the last round had to keep.
    pub(crate) fn is_worth_a_round(&self, totals: &Totals, before: &Totals) -> bool {
        let bytes = totals.dead_bytes.saturating_sub(before.dead_bytes);
        let objects = totals.dead_objects.saturating_sub(before.dead_objects);
        let bytes_min = self.dead_bytes.max(totals.live_bytes / self.dead_share);
        objects > 0 && (bytes > bytes_min || objects > self.dead_objects)
    }
}

/// The result of one maintenance pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceReport {
    pub repacked: Repacked,
    pub flattened: Flattened,
    pub collected: Collected,
    /// The next publish exposes shadowed data as garbage, which may justify another pass.
    pub uncovers: bool,
}

impl<W: World> Volume<W> {
    /// Runs one maintenance pass, unless one is already running. Call it in its own task after each publish. A later
    /// publish commits its map edits.
    pub async fn tidy(&self, tidy: &MaintenanceConfig) -> Result<MaintenanceReport, VolumeError> {
        match self.inner.tidying.try_acquire() {
            Ok(_turn) => Box::pin(self.pass(tidy)).await,
            Err(_busy) => Ok(MaintenanceReport::default()),
        }
    }

    /// Whether the next pass may need tens of megabytes, because it copies data or rewrites a large part of the map.
    pub fn has_heavy_maintenance(&self, tidy: &MaintenanceConfig) -> bool {
        let state = self.inner.state.borrow();
        self.is_wasteful(tidy)
            || state.stored.root.volumes.len() > tidy.chain_max
            || self.entries_to_compact(tidy.patience()) > LIGHT_ENTRIES_MAX
    }

    /// Like [`Self::tidy`], but waits for a running pass to finish first.
    pub async fn tidy_in_turn(
        &self,
        tidy: &MaintenanceConfig,
    ) -> Result<MaintenanceReport, VolumeError> {
        let turn = self.inner.tidying.acquire().await;
        let _turn = turn.expect("nobody closes the semaphore");
        Box::pin(self.pass(tidy)).await
    }

    /// Collection still runs if repacking fails, for example on a damaged object.
    async fn pass(&self, tidy: &MaintenanceConfig) -> Result<MaintenanceReport, VolumeError> {
        let (repacked, uncovers) = match self.compact_beyond(tidy.patience()).await {
            Ok(uncovers) => (Box::pin(self.repack(tidy)).await, uncovers),
            Err(error) => (Err(error), false),
        };
        let collected = if self.is_worth_a_round(tidy) {
            Box::pin(self.collect(tidy, Deletes::Really)).await?
        } else {
            Collected::default()
        };
        let flattened = Box::pin(self.shorten(tidy)).await;
        Box::pin(self.sweep_leavings()).await?;
        Ok(MaintenanceReport {
            repacked: repacked?,
            flattened: flattened?,
            collected,
            uncovers,
        })
    }

    /// Makes the next round reread all pins, because forks may have been deleted or flattened.
    pub fn forget_pins(&self) {
        self.inner.pins.forget();
        self.inner.state.borrow_mut().round.retained = None;
    }

    /// Whether the waste that repacking could free justifies a pass.
    pub(crate) fn is_wasteful(&self, tidy: &MaintenanceConfig) -> bool {
        let (state, now) = (self.inner.state.borrow(), self.inner.bucket.world().now());
        let retained = state.round.retained.as_ref();
        let retained = retained.and_then(|it| it.still(&state.stored.root, now));
        let totals = state.map.ledger.totals();
        let waste_bytes = totals.waste_bytes().saturating_sub(retained.unwrap_or(0));
        tidy.is_waste(waste_bytes, &totals)
    }

    fn is_worth_a_round(&self, tidy: &MaintenanceConfig) -> bool {
        let state = self.inner.state.borrow();
        let round = &state.round;
        let now = self.inner.bucket.world().now();
        let waits = round
            .blocked_at
            .is_some_and(|at| now.since(at) < tidy.blocked_wait);
        !waits && tidy.is_worth_a_round(&state.dead(), &round.left(&state.stored.root, now))
    }
}
