//! A disk that is an RBD image.

use std::io;

use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;
use orchestrator_runtime::program::{self, tolerate};
use serde_json::{Value, json};

use super::Volumes;
use super::backend::{Backend, Failure, Result};
use crate::ceph::{ABSENT, COMMAND_WAIT_MAX, GIB, Image, bytes_of, items, text};
use crate::storage::{ExistingDisk, automatic_snapshot};

/// A key of the image's metadata.
const FORKED_BY: &str = "blixard.forked_by";

pub(super) struct RbdDisk<'a> {
    pub(super) volumes: &'a Volumes,
    pub(super) disk: &'a Name,
    pub(super) image: Image,
}

#[async_trait::async_trait]
impl Backend for RbdDisk<'_> {
    async fn find(&self) -> Result<Option<ExistingDisk>> {
        let (ceph, image) = (self.volumes.ceph().await?, &self.image);
        let info = tolerate(&[ABSENT], ceph.json(&format!("rbd info {image}")).await)?;
        Ok(info.map(|it| ExistingDisk {
            parent: it["parent"]["image"].as_str().map(str::to_owned),
            size_gb: it["size"].as_f64().unwrap_or_default() / GIB,
        }))
    }

    async fn make(&self, spec: &DiskSpec) -> Result {
        if self.find().await?.is_none() {
            let ceph = self.volumes.ceph().await?;
            self.volumes.make_image(&ceph, &self.image, spec).await?;
        }
        Ok(())
    }

    async fn fork(&self, spec: &DiskSpec, request_id: &str) -> Result {
        let ceph = self.volumes.ceph().await.map_err(Failure::Unavailable)?;
        let key = format!("{} {FORKED_BY}", self.image);
        let forked_by = ceph.run(&format!("rbd image-meta get {key}")).await;
        let forked_by = tolerate(&[ABSENT], forked_by).map_err(Failure::Unavailable)?;
        if forked_by.is_some_and(|it| it.trim() == request_id) {
            return Ok(());
        }
        self.volumes.make_image(&ceph, &self.image, spec).await?;
        let set = format!("rbd image-meta set {key} {request_id}");
        ceph.run(&set).await.map(drop).map_err(Failure::Unavailable)
    }

    async fn fit(&self, spec: &DiskSpec) -> Result {
        let (ceph, image) = (self.volumes.ceph().await?, &self.image);
        let bytes = bytes_of(spec.size_gb);
        if ceph.json(&format!("rbd info {image}")).await?["size"].as_u64() < Some(bytes) {
            let resize = format!("rbd resize --no-progress {image} --size {bytes}B");
            ceph.run(&resize).await?;
        }
        Ok(())
    }

    async fn delete(&self, _generation: Generation) -> Result {
        Ok(self.volumes.ceph().await?.delete_image(&self.image).await?)
    }

    async fn is_new(&self) -> bool {
        let diff = format!("rbd diff --whole-object {}", self.image);
        let extents = async { self.volumes.ceph().await?.json(&diff).await };
        matches!(
            self.find().await,
            Ok(Some(ExistingDisk { parent: None, .. }))
        ) && extents.await.is_ok_and(|it| it == json!([]))
    }

    async fn take_snapshot(&self, name: &str) -> Result {
        let ceph = self.volumes.ceph().await?;
        Ok(ceph.image_snapshot("create", &self.image, name).await?)
    }

    async fn snapshots(&self) -> Result<Vec<Snapshot>> {
        let ceph = self.volumes.ceph().await?;
        let mut command = ceph.command(&format!("rbd snap ls {} --format json", self.image));
        let listed = program::run(command.env("TZ", "UTC"), "", COMMAND_WAIT_MAX).await?;
        let listed = serde_json::from_str(&listed).map_err(io::Error::from)?;
        let time = |it: &str| {
            jiff::civil::DateTime::strptime("%a %b %e %H:%M:%S %Y", it)
                .map_or_else(|_| it.to_owned(), |it| format!("{it}Z"))
        };
        let snapshot = |it: &Value| Snapshot {
            name: text(&it["name"]).to_owned(),
            taken_at: time(text(&it["timestamp"])),
        };
        Ok(items(&listed).iter().map(snapshot).collect())
    }

    async fn remove_snapshot(&self, name: &str) -> Result {
        let ceph = self.volumes.ceph().await?;
        Ok(ceph.image_snapshot("rm", &self.image, name).await?)
    }

    async fn roll_back(&self, name: &str, before: Option<&str>) -> Result {
        let disk = self.disk;
        if self.snapshots().await?.iter().all(|it| it.name != name) {
            return Err(Failure::refused(format!(
                "`{disk}` has no snapshot `{name}`; see `blixard volume snapshot list {disk}`"
            )));
        }
        let before = before.map_or_else(automatic_snapshot, str::to_owned);
        self.take_snapshot(&before).await?;
        let ceph = self.volumes.ceph().await?;
        Ok(ceph.image_snapshot("rollback", &self.image, name).await?)
    }
}
