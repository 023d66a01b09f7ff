//! A disk that is an export of this node's GlideFS.

use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;
use orchestrator_state::ArchiveChange;

use super::Volumes;
use super::backend::{Backend, Failure, Result};
use crate::storage::{ExistingDisk, GlideFs, Storage as _};

pub(super) struct Export<'a> {
    pub(super) volumes: &'a Volumes,
    pub(super) glidefs: &'a GlideFs,
    pub(super) disk: &'a Name,
    pub(super) name: Name,
}

impl Export<'_> {
    fn spec(&self, disk: &DiskSpec) -> DiskSpec {
        self.volumes.cluster.known().look(|it| it.as_export(disk))
    }

    /// GlideFS refuses the name of a purged volume for as long as forks need its data. Returns whether the disk has
    /// another export now.
    async fn renumber(&self) -> bool {
        let (disk, export) = (self.disk.clone().into(), self.name.clone().into());
        let change = ArchiveChange::Renumber { disk, export };
        self.glidefs.is_purged(&self.name).await
            && self.volumes.cluster.submit(None, change).await.is_ok()
    }
}

#[async_trait::async_trait]
impl Backend for Export<'_> {
    async fn find(&self) -> Result<Option<ExistingDisk>> {
        Ok(self.glidefs.find(&self.name).await?)
    }

    async fn make(&self, disk: &DiskSpec) -> Result {
        let make = async || self.glidefs.make(&self.spec(disk)).await;
        Ok(match make().await {
            Err(error) if error.is_final && self.renumber().await => make().await,
            made => made,
        }?)
    }

    async fn fork(&self, disk: &DiskSpec, request_id: &str) -> Result {
        let source = disk.parent().and_then(|(it, _)| it.parse::<Name>().ok());
        if let Some(source) = source.filter(|it| self.volumes.cached(it).is_none()) {
            return Err(Failure::refused(format!(
                "a VM with an rbd volume cannot be forked; clone the volume with `blixard volume create NAME --from {source}`"
            )));
        }
        let fork = async || self.glidefs.fork(&self.spec(disk), request_id).await;
        Ok(match fork().await {
            Err(error) if error.is_conflict() && self.renumber().await => fork().await,
            forked => forked,
        }?)
    }

    async fn fit(&self, disk: &DiskSpec) -> Result {
        self.glidefs.fit(&self.spec(disk)).await?;
        Ok(self.volumes.set_durability(self.disk).await?)
    }

    async fn delete(&self, generation: Generation) -> Result {
        self.volumes.configure_journal(self.disk).await?;
        Ok(self.glidefs.delete(&self.name, generation).await?)
    }

    async fn is_new(&self) -> bool {
        self.glidefs.is_new(&self.name).await
    }

    async fn take_snapshot(&self, name: &str) -> Result {
        let taken = self.glidefs.take_snapshot_with_reason(&self.name, name);
        Ok(taken.await?)
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.glidefs.snapshots(&self.name).await?)
    }

    async fn remove_snapshot(&self, name: &str) -> Result {
        Ok(self.glidefs.delete_snapshot(&self.name, name).await?)
    }

    async fn roll_back(&self, snapshot: &str, before: Option<&str>) -> Result {
        Ok(self.glidefs.roll_back(&self.name, snapshot, before).await?)
    }
}
