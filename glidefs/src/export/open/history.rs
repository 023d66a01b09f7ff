//! Updates the log from a root: which publishes succeeded and which epochs have ended. A start during a store outage
//! relies on the log alone (rule 14).

use blockcache::CacheVolume;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Members, RootView, VolumeState};
use world::World;

use super::decide::{Plan, Refusal, landed};
use super::{opened, owned_elsewhere};
use crate::export::context::ShardContext;

impl<W: World> ShardContext<W> {
    /// Reconciles the log with `root`. Call with the volume's open lock held, before opening it.
    pub(crate) async fn learn(&self, root: &RootView) -> Result<(), ConnectError> {
        let held = self.cache.volume(root.volume);
        let local = held.as_ref().and_then(CacheVolume::state);
        // An epoch is logged before its first write, so only a log that lost records can lack its own epoch. If the log
        // has the root's nonce but no epoch, an operator discarded the local copy.
        let is_known = local
            .as_ref()
            .is_some_and(|it| it.epoch >= root.epoch || it.nonce == root.nonce);
        let is_ours = root
            .owner
            .as_ref()
            .is_some_and(|it| it.cache == self.owner.cache);
        let is_open = root.state == VolumeState::Open;
        if is_ours && is_open && !is_known && self.cache.has_forgotten() {
            let presumed = self.cache.presume_lost(&opened(root)).await;
            presumed.map_err(|error| self.cache_failed(&root.name, &error))?;
        }
        // A node that crashed before its last publish was acknowledged still counts those writes as dirty. The next
        // owner's root shows that they were published.
        if let (Some(held), Some(local)) = (held, local)
            && let Some(change) = landed(root, &local)
        {
            held.published(change.cut.min(local.last), change.nonce);
        }
        Ok(())
    }

    /// Ends the local epoch of members whose writes can never be published. Otherwise those writes would count as
    /// pending and throttle other volumes.
    pub(crate) async fn strand(
        &self,
        members: &Members<W>,
        plans: &[Plan],
    ) -> Result<(), ConnectError> {
        for (volume, plan) in members.volumes().iter().zip(plans) {
            let root = volume.root();
            if matches!(plan, Plan::Refuse(Refusal::Salvage(_)))
                && let Some(local) = self.cache.volume(root.volume)
                && local.state().is_some_and(|state| state.attached)
            {
                let noted = local.detached().await;
                noted.map_err(|error| self.cache_failed(&root.name, &error))?;
            }
        }
        Ok(())
    }

    /// Ends the local epoch of a purged volume, and of any other volume with the same name. A start during an outage
    /// finds volumes by name and must not resume either.
    pub(crate) async fn retire_namesakes(&self, root: &RootView) -> Result<(), ConnectError> {
        let known = self.cache.volumes_named(&root.name).into_iter();
        let is_purged = root.state == VolumeState::Deleted;
        let held = known.filter(|local| local.attached);
        for old in held.filter(|local| local.id != root.volume || is_purged) {
            let Some(held) = self.cache.volume(old.id) else {
                continue;
            };
            let retired = held.detached().await;
            retired.map_err(|error| self.cache_failed(&root.name, &error))?;
            tracing::error!(export = %root.name, volume = %old.id, dirty_bytes = old.dirty_bytes, "the volume was purged elsewhere, or the store has a different volume with the same name; its unpublished writes are kept in the cache log (docs/runbooks/export-fenced.md)");
        }
        Ok(())
    }

    /// Ends the local epoch if another node owns the volume, so that a start during an outage cannot resume it.
    pub(crate) async fn note_taken(&self, root: &RootView) -> Result<(), ConnectError> {
        if owned_elsewhere(&root.owner, self.owner.cache)
            && let Some(local) = self.cache.volume(root.volume)
            && local.state().is_some_and(|state| state.attached)
        {
            let noted = local.detached().await;
            noted.map_err(|error| self.cache_failed(&root.name, &error))?;
            let dirty_bytes = local.state().map_or(0, |it| it.dirty_bytes);
            if dirty_bytes == 0 {
                tracing::info!(export = %root.name, "another node took over the volume; all of this node's writes were published");
                return Ok(());
            }
            tracing::error!(export = %root.name, dirty_bytes, "another node took over the volume; this node's unpublished writes are kept in its log (docs/runbooks/export-fenced.md)");
        }
        Ok(())
    }
}
