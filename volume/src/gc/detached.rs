//! Reclaims the space of detached volumes without keeping any node from opening them (rule 46).
//!
//! ```text
//! claim: raise the epoch, stay detached -> (maintenance pass -> publish, still detached)* -> delete unused uploads
//! ```
//!
//! The claim makes this handle the only writer of its epoch, like an owner. But the root names no owner, so any open
//! takes the volume at once, which fences the maintenance.

use blockcache::Id;
use world::World;

use crate::format::root::{Root, State};
use crate::map::compact::hides_too_much;
use crate::{Hold, MaintenanceConfig, Members, Publish, Totals, Volume, VolumeError};

/// Maintenance uploads between its publishes, so a change of the root rarely loses to it twice.
const RACES_MAX: u32 = 32;

impl<W: World> Volume<W> {
    /// Whether the totals in memory leave open that [`Self::reclaimable_bytes`] finds anything.
    pub fn may_have_garbage(&self, config: &MaintenanceConfig) -> bool {
        let state = self.inner.state.borrow();
        config.is_wasteful(&self.totals())
            || hides_too_much(&state, &state.map.runs, &config.patience())
            || config.is_worth_a_round(&self.totals(), &Totals::default())
    }

    /// Estimates the bytes that maintenance would free, ignoring amounts below the thresholds. Reads only.
    pub async fn reclaimable_bytes(&self, config: &MaintenanceConfig) -> Result<u64, VolumeError> {
        if !self.may_have_garbage(config) {
            return Ok(0);
        }
        let bytes = Box::pin(self.space()).await?.unheld_bytes;
        Ok(if config.is_waste(bytes, &self.totals()) {
            bytes
        } else {
            0
        })
    }
}

impl<W: World> Members<W> {
    /// Publishes the results of maintenance after [`Self::claim_detached`].
    pub async fn publish_maintenance(&self) -> Result<(), VolumeError> {
        if !self
            .volumes()
            .iter()
            .any(|it| it.has_edits() || !it.inner.state.borrow().gone.is_empty())
        {
            return Ok(());
        }
        let nonce = Id(self.asked().inner.bucket.world().random_id());
        let changes = Vec::from_iter(
            self.volumes()
                .iter()
                .map(|it| Publish::of_cut(nonce, it.root().cut)),
        );
        self.install(Box::pin(self.publish(&changes)).await?);
        for volume in self.volumes() {
            // Installing a detached root ends an owner's right to publish, but not a claim.
            volume.inner.state.borrow_mut().hold = Hold::Held;
        }
        Ok(())
    }
}

/// Whether a swap of the root `base` lost only to maintenance, so that it should be repeated.
pub(crate) fn is_maintained(base: &Root, now: &Root) -> bool {
    let version = |it: &Root| {
        (
            it.volume,
            it.state,
            it.content.cut_epoch,
            it.content.cut_seq,
            it.generation,
        )
    };
    now.state == State::Detached
        && version(base) == version(now)
        && base.snapshots == now.snapshots
        && base.group == now.group
}

/// Repeats a change of the root while it returns `None`, which means that it lost only to maintenance.
pub(crate) async fn despite_maintenance<T>(
    name: &str,
    attempt: impl AsyncFn() -> Result<Option<T>, VolumeError>,
) -> Result<T, VolumeError> {
    for _ in 0..RACES_MAX {
        if let Some(done) = Box::pin(attempt()).await? {
            return Ok(done);
        }
    }
    Err(VolumeError::Invalid(format!(
        "garbage collection keeps changing `{name}`: try again"
    )))
}
