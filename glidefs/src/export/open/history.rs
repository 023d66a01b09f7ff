//! What the log notes when it sees a root: which of its publishes landed, and which of its epochs are over. A start during
//! an outage has only the log to go by (rule 14).

use blockcache::CacheVolume;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Members, RootView, VolumeState};
use world::World;

use super::decide::{Plan, Refusal, landed};
use super::{opened, owned_elsewhere};
use crate::export::context::ShardContext;

impl<W: World> ShardContext<W> {
    /// What a root tells of this node's own past. To be called behind the door of the volume, before it is opened.
    pub(crate) async fn learn(&self, root: &RootView) -> Result<(), ConnectError> {
        let held = self.cache.volume(root.volume);
        let local = held.as_ref().and_then(CacheVolume::state);
        // An epoch is noted before its first write. Only a log that has lost a part of itself does not know its own.
        // Where it knows the root's last change, and no epoch, a person has given the volume up here.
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
        // A node that died before it heard that its last publish had landed takes what that brought for unpublished. The next
        // owner's root says it.
        if let (Some(held), Some(local)) = (held, local)
            && let Some(change) = landed(root, &local)
        {
            held.published(change.cut.min(local.last), change.nonce);
        }
        Ok(())
    }

    /// The epoch of those is over of which this node has what can never be published. Else that would count as if it were
    /// to be, against the writers of others.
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

    /// Another volume that had this name is over, and so is one that was purged. A start during an outage knows names
    /// alone, and must not resume either.
    pub(crate) async fn retire_namesakes(&self, root: &RootView) -> Result<(), ConnectError> {
        let known = self.cache.volumes().into_iter();
        let is_purged = root.state == VolumeState::Deleted;
        let held = known.filter(|local| local.name == root.name && local.attached);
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

    /// Where another node owns it, the epoch is over: no start during an outage may go on with it.
    pub(crate) async fn note_taken(&self, root: &RootView) -> Result<(), ConnectError> {
        if owned_elsewhere(&root.owner, self.owner.cache)
            && let Some(local) = self.cache.volume(root.volume)
            && local.state().is_some_and(|state| state.attached)
        {
            let noted = local.detached().await;
            noted.map_err(|error| self.cache_failed(&root.name, &error))?;
            tracing::error!(export = %root.name, dirty_bytes = local.state().map_or(0, |s| s.dirty_bytes), "another node took over the volume; this node's unpublished writes are kept in its log (docs/runbooks/export-fenced.md)");
        }
        Ok(())
    }
}
