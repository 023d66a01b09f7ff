//! The storage driver of a node: sends each request to GlideFS, RBD or CephFS, by the volume's class.
//!
//! Callers name disks, and this driver maps each name to its export.

mod journal;
mod transfer;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::client::{ClientError, RequestError};
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;
use blixard_api::storage::{Backing, Class};
use futures_util::future::BoxFuture;
use glidefs_client::{IfJournalLost, Scope};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;

use super::{Ceph, Image};
use crate::storage::{DiskError, ExistingDisk, GlideFs, Storage, WarmProgress};
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::{ArchiveChange, ResourceError};
use orchestrator_vmm::memory::Writes;

#[derive(Debug, Clone)]
pub struct Volumes {
    glidefs: GlideFs,
    cluster: Cluster,
    data: PathBuf,
    configuring: Arc<Semaphore>,
}

enum Location {
    GlideFs,
    Rbd(Box<Ceph>, Image),
    CephFs(Box<Ceph>),
}

impl std::ops::Deref for Volumes {
    type Target = GlideFs;

    fn deref(&self) -> &GlideFs {
        &self.glidefs
    }
}

impl Volumes {
    pub fn new(glidefs: GlideFs, cluster: Cluster, data: &Path) -> Self {
        Self {
            glidefs,
            cluster,
            data: data.to_owned(),
            configuring: Arc::new(Semaphore::new(1)),
        }
    }

    pub fn ceph(&self) -> BoxFuture<'_, io::Result<Box<Ceph>>> {
        Box::pin(async {
            let access = self.cluster.known().look(|state| state.ceph.access.clone());
            let mut connection = access
                .ok_or_else(|| io::Error::other(ResourceError::NoCeph))?
                .connection;
            connection.key.0 = self
                .cluster
                .unseal(&connection.key.0)
                .await
                .map_err(io::Error::other)?;
            Ceph::new(connection, &self.data).map(Box::new)
        })
    }

    fn backing(&self, disk: &Name) -> Backing {
        self.cluster.known().look(|state| state.backing(disk))
    }

    fn export(&self, disk: &Name) -> Name {
        self.cluster.known().look(|state| state.export(disk))
    }

    fn as_export(&self, disk: &DiskSpec) -> DiskSpec {
        self.cluster.known().look(|state| state.as_export(disk))
    }

    /// GlideFS refuses the name of a purged volume for as long as forks need its data. Returns whether the disk has
    /// another export now.
    async fn renumber(&self, disk: &Name) -> bool {
        let export = self.export(disk);
        let is_purged = self.glidefs.is_purged(&export).await;
        let change = ArchiveChange::Renumber {
            disk: disk.clone().into(),
            export: export.into(),
        };
        is_purged && self.cluster.submit(None, change).await.is_ok()
    }

    async fn make_export(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        match self.glidefs.make(&self.as_export(disk)).await {
            Err(error) if error.is_final && self.renumber(&disk.name).await => {
                self.glidefs.make(&self.as_export(disk)).await
            }
            made => made,
        }
    }

    async fn promote_disk(
        &self,
        disk: &Name,
        placement: Generation,
        journal: IfJournalLost,
    ) -> Result<Option<u64>, DiskError> {
        let (generation, is_apart) = self.cluster.known().look(|state| {
            (
                state.disk_generation(disk, placement),
                !state.places_whole_group(disk, placement),
            )
        });
        self.glidefs
            .promote(
                &self.export(disk),
                generation,
                if is_apart {
                    Scope::Member
                } else {
                    Scope::Group
                },
                journal,
            )
            .await
    }

    /// Keeps the current content as the snapshot `before`, or under a generated name.
    async fn roll_back_disk(
        &self,
        disk: &Name,
        name: &str,
        before: Option<&str>,
    ) -> Result<(), ClientError> {
        match self.locate(disk).await.map_err(refused)? {
            Location::GlideFs => {
                self.glidefs
                    .roll_back(&self.export(disk), name, before)
                    .await
            }
            Location::Rbd(ceph, image) => {
                if ceph
                    .image_snapshots(&image)
                    .await
                    .map_err(refused)?
                    .iter()
                    .all(|it| it.name != name)
                {
                    return Err(refused(format!(
                        "`{disk}` has no snapshot `{name}`; see `blixard volume snapshot list {disk}`"
                    )));
                }
                ceph.image_snapshot(
                    "create",
                    &image,
                    &before.map_or_else(crate::storage::automatic_snapshot, str::to_owned),
                )
                .await
                .map_err(refused)?;
                ceph.image_snapshot("rollback", &image, name)
                    .await
                    .map_err(refused)
            }
            Location::CephFs(_) => Err(refused(
                "a cephfs volume cannot be rolled back; copy files from its .snap directory in a VM",
            )),
        }
    }

    fn is_glidefs(&self, disk: &Name) -> bool {
        self.backing(disk).class.is_glidefs()
    }

    async fn locate(&self, disk: &Name) -> Result<Location, DiskError> {
        self.locate_in(disk, &self.backing(disk)).await
    }

    async fn locate_in(&self, disk: &Name, backing: &Backing) -> Result<Location, DiskError> {
        if backing.class.is_glidefs() {
            return Ok(Location::GlideFs);
        }
        let ceph = self.ceph().await.map_err(failed(disk))?;
        Ok(match backing.pool.clone() {
            Some(pool) => Location::Rbd(
                ceph,
                Image {
                    pool,
                    name: self.export(disk),
                },
            ),
            None => Location::CephFs(ceph),
        })
    }

    pub async fn find_in(
        &self,
        disk: &Name,
        backing: &Backing,
    ) -> Result<Option<ExistingDisk>, DiskError> {
        match self.locate_in(disk, backing).await? {
            Location::GlideFs => self.glidefs.find(&self.export(disk)).await,
            Location::Rbd(ceph, image) => ceph.find_image(&image).await.map_err(failed(disk)),
            Location::CephFs(ceph) => ceph
                .find_share(&self.export(disk))
                .await
                .map_err(failed(disk)),
        }
    }
}

/// RBD has no cuts, drains or handovers: a completed write is already replicated.
impl Storage for Volumes {
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError> {
        if !self.is_glidefs(disk) {
            return Ok(Some(0));
        }
        self.configure_journal(disk).await?;
        self.promote_disk(disk, generation, IfJournalLost::Refuse)
            .await
    }

    async fn open_after(
        &self,
        first: &Name,
        disk: &Name,
        placement: Generation,
    ) -> Result<Option<u64>, DiskError> {
        let generation = self
            .cluster
            .known()
            .look(|state| state.disk_generation(disk, placement));
        match self
            .glidefs
            .taken_with(&self.export(first), &self.export(disk), generation)
            .await
        {
            Some(cut) => Ok(cut),
            None => self.open(disk, placement).await,
        }
    }

    async fn cut(&self, disk: &Name) -> Result<Option<u64>, DiskError> {
        if self.is_glidefs(disk) {
            self.glidefs.cut(&self.export(disk)).await
        } else {
            Ok(Some(0))
        }
    }

    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let made = match self.locate(&disk.name).await? {
            Location::GlideFs => return self.make_export(disk).await,
            _ if self.find(&disk.name).await?.is_some() => Ok(()),
            Location::Rbd(ceph, image) => self.make_image(&ceph, &image, disk).await,
            Location::CephFs(ceph) => {
                ceph.create_share(&self.export(&disk.name), disk.size_gb)
                    .await
            }
        };
        made.map_err(failed(&disk.name))
    }

    async fn fit(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let fitted = match self.locate(&disk.name).await? {
            Location::GlideFs => {
                self.glidefs.fit(&self.as_export(disk)).await?;
                self.set_durability(&disk.name)
                    .await
                    .map_err(io::Error::other)
            }
            Location::Rbd(ceph, image) => ceph.grow_image(&image, disk.size_gb).await,
            Location::CephFs(ceph) => {
                ceph.grow_share(&self.export(&disk.name), disk.size_gb)
                    .await
            }
        };
        fitted.map_err(failed(&disk.name))
    }

    /// Only the `glidefs` class loses flushed writes with its node.
    async fn published_ms(&self, disk: &Name) -> Result<Option<u64>, DiskError> {
        if self.backing(disk).class == Class::Glidefs {
            self.glidefs.published_ms(&self.export(disk)).await
        } else {
            Ok(None)
        }
    }

    async fn prepare(&self, disk: &Name) -> Result<(), DiskError> {
        if !self.is_glidefs(disk) {
            return Ok(());
        }
        self.configure_journal(disk).await?;
        self.glidefs.prepare(&self.export(disk)).await
    }

    async fn warm_up(&self, disk: &Name) -> Result<(), DiskError> {
        match self.is_glidefs(disk) {
            true => self.glidefs.warm_up(&self.export(disk)).await,
            false => Ok(()),
        }
    }

    async fn warm_progress(&self, disk: &Name) -> Result<WarmProgress, DiskError> {
        match self.is_glidefs(disk) {
            true => self.glidefs.warm_progress(&self.export(disk)).await,
            false => Ok(WarmProgress::default()),
        }
    }

    async fn set_cached_whole(&self, disk: &Name, is_whole: bool) -> Result<(), DiskError> {
        match self.is_glidefs(disk) {
            true => {
                self.glidefs
                    .set_cached_whole(&self.export(disk), is_whole)
                    .await
            }
            false => Ok(()),
        }
    }

    async fn store_hints(&self, disk: &Name) -> Result<(), DiskError> {
        match self.is_glidefs(disk) {
            true => self.glidefs.store_hints(&self.export(disk)).await,
            false => Ok(()),
        }
    }

    async fn cancel_prepare(&self, disk: &Name) -> Result<(), DiskError> {
        self.glidefs.cancel_prepare(&self.export(disk)).await
    }

    async fn drain(&self, disk: &Name) -> Result<u64, DiskError> {
        if self.is_glidefs(disk) {
            self.glidefs.drain(&self.export(disk)).await
        } else {
            Ok(0)
        }
    }

    async fn release(&self, disk: &Name) -> Result<(), DiskError> {
        if self.is_glidefs(disk) {
            self.glidefs.release(&self.export(disk)).await
        } else {
            Ok(())
        }
    }

    async fn delete(&self, disk: &Name, generation: Generation) -> Result<(), DiskError> {
        let leftover = self
            .cluster
            .known()
            .look(|state| state.assignment(disk)?.leftover.clone());
        for backing in leftover.into_iter().chain([self.backing(disk)]) {
            self.delete_in(disk, &backing, generation).await?;
        }
        Ok(())
    }

    async fn write(
        &self,
        disk: &Name,
        from: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, DiskError> {
        self.glidefs.write(&self.export(disk), from).await
    }

    async fn read(
        &self,
        disk: &Name,
        bytes: u64,
        into: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), DiskError> {
        self.glidefs.read(&self.export(disk), bytes, into).await
    }

    async fn patch(&self, disk: &Name, writes: Writes) -> Result<(), DiskError> {
        self.glidefs.patch(&self.export(disk), writes).await
    }

    async fn is_new(&self, disk: &Name) -> bool {
        match self.locate(disk).await {
            Ok(Location::GlideFs) => self.glidefs.is_new(&self.export(disk)).await,
            Ok(Location::Rbd(ceph, image)) => ceph.is_image_empty(&image).await,
            Ok(Location::CephFs(_)) | Err(_) => false,
        }
    }

    async fn admit_guest(
        &self,
        disk: &Name,
        generation: Generation,
        placement: Generation,
    ) -> Result<(), DiskError> {
        self.glidefs
            .admit_guest(&self.export(disk), generation, placement)
            .await
    }

    fn socket(&self) -> &Path {
        self.glidefs.socket()
    }

    async fn take_snapshot_with_reason(&self, disk: &Name, name: &str) -> Result<(), RequestError> {
        match self.locate(disk).await.map_err(refused)? {
            Location::GlideFs => {
                self.glidefs
                    .take_snapshot_with_reason(&self.export(disk), name)
                    .await
            }
            _ => Ok(self.take_snapshot(disk, name).await?),
        }
    }

    async fn take_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        match self.locate(disk).await.map_err(refused)? {
            Location::GlideFs => self.glidefs.take_snapshot(&self.export(disk), name).await,
            Location::Rbd(ceph, image) => ceph
                .image_snapshot("create", &image, name)
                .await
                .map_err(refused),
            Location::CephFs(ceph)
                if ceph
                    .share_snapshot("info", &self.export(disk), name)
                    .await
                    .is_ok() =>
            {
                Err(refused(format!("`{disk}` already has a snapshot `{name}`")))
            }
            Location::CephFs(ceph) => ceph
                .share_snapshot("create", &self.export(disk), name)
                .await
                .map(drop)
                .map_err(refused),
        }
    }

    async fn list_snapshots(&self, disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        match self.locate(disk).await.map_err(refused)? {
            Location::GlideFs => self.glidefs.list_snapshots(&self.export(disk)).await,
            Location::Rbd(ceph, image) => ceph.image_snapshots(&image).await.map_err(refused),
            Location::CephFs(ceph) => ceph
                .share_snapshots(&self.export(disk))
                .await
                .map_err(refused),
        }
    }

    async fn remove_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        match self.locate(disk).await.map_err(refused)? {
            Location::GlideFs => self.glidefs.remove_snapshot(&self.export(disk), name).await,
            Location::Rbd(ceph, image) => ceph
                .image_snapshot("rm", &image, name)
                .await
                .map_err(refused),
            Location::CephFs(ceph) => ceph
                .share_snapshot("rm", &self.export(disk), name)
                .await
                .map(drop)
                .map_err(refused),
        }
    }

    async fn restore_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        self.roll_back_disk(disk, name, None).await
    }

    async fn fork_disk(&self, disk: &DiskSpec, request_id: &str) -> Result<(), ClientError> {
        match disk
            .parent()
            .and_then(|it| it.0.parse::<Name>().ok())
            .filter(|it| !self.is_glidefs(it))
        {
            Some(source) => Err(refused(format!(
                "a VM with an rbd volume cannot be forked; clone the volume with `blixard volume create NAME --from {source}`"
            ))),
            None => match self
                .glidefs
                .fork_disk(&self.as_export(disk), request_id)
                .await
            {
                Err(error) if error.is_conflict() && self.renumber(&disk.name).await => {
                    self.glidefs
                        .fork_disk(&self.as_export(disk), request_id)
                        .await
                }
                forked => forked,
            },
        }
    }

    async fn fork_in(
        &self,
        disk: &DiskSpec,
        backing: &Backing,
        request_id: &str,
    ) -> Result<(), ClientError> {
        match self
            .locate_in(&disk.name, backing)
            .await
            .map_err(unavailable)?
        {
            Location::GlideFs => self.fork_disk(disk, request_id).await,
            Location::Rbd(ceph, image) => {
                if ceph
                    .forked_by(&image)
                    .await
                    .map_err(unavailable)?
                    .as_deref()
                    == Some(request_id)
                {
                    return Ok(());
                }
                self.make_image(&ceph, &image, disk)
                    .await
                    .map_err(refused)?;
                ceph.set_forked_by(&image, request_id)
                    .await
                    .map_err(unavailable)
            }
            Location::CephFs(_) => Err(refused(
                "a cephfs volume cannot be cloned; copy files from its .snap directory in a VM",
            )),
        }
    }

    async fn delete_in(
        &self,
        disk: &Name,
        backing: &Backing,
        generation: Generation,
    ) -> Result<(), DiskError> {
        match self.locate_in(disk, backing).await? {
            Location::GlideFs => {
                self.configure_journal(disk).await?;
                self.glidefs.delete(&self.export(disk), generation).await
            }
            Location::Rbd(ceph, image) => ceph.delete_image(&image).await.map_err(failed(disk)),
            Location::CephFs(ceph) => ceph
                .delete_share(&self.export(disk))
                .await
                .map_err(failed(disk)),
        }
    }

    async fn roll_back_as(&self, disk: &Name, name: &str, before: &str) -> Result<(), ClientError> {
        self.roll_back_disk(disk, name, Some(before)).await
    }

    async fn discard_fork(&self, disk: &Name) -> Result<(), ClientError> {
        self.glidefs.discard_fork(&self.export(disk)).await
    }

    async fn find(&self, disk: &Name) -> Result<Option<ExistingDisk>, DiskError> {
        self.find_in(disk, &self.backing(disk)).await
    }

    async fn set_salvage_aside(
        &self,
        disk: &Name,
        directory: &Path,
    ) -> Result<Option<PathBuf>, DiskError> {
        if self.is_glidefs(disk) {
            self.glidefs
                .set_salvage_aside(&self.export(disk), directory)
                .await
        } else {
            Ok(None)
        }
    }

    async fn open_without_journal(
        &self,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, DiskError> {
        if !self.is_glidefs(disk) {
            return Ok(Some(0));
        }
        drop(self.configure_journal(disk).await);
        self.promote_disk(disk, generation, IfJournalLost::Continue)
            .await
    }

    async fn group(&self, disks: &[Name]) -> Result<Option<bool>, DiskError> {
        self.glidefs
            .group(&Vec::from_iter(disks.iter().map(|it| self.export(it))))
            .await
    }

    async fn check_store(&self) -> Result<(), DiskError> {
        self.glidefs.check_store().await
    }

    async fn has_unpublished(&self, disk: &Name) -> bool {
        self.is_glidefs(disk) && self.glidefs.has_unpublished(&self.export(disk)).await
    }

    async fn stranded_bytes(&self, export: &Name) -> Result<u64, DiskError> {
        self.glidefs.stranded_bytes(export).await
    }

    async fn copy_stranded(&self, export: &Name, target: &Name) -> Result<(), DiskError> {
        self.glidefs
            .copy_stranded(export, &self.export(target))
            .await
    }

    async fn drop_stranded(&self, export: &Name) -> Result<(), DiskError> {
        self.glidefs.drop_stranded(export).await
    }

    async fn blockdev(&self, disk: &Name) -> Result<Option<serde_json::Value>, DiskError> {
        let Location::Rbd(ceph, image) = self.locate(disk).await? else {
            return Ok(None);
        };
        ceph.blockdev(&image).await.map(Some).map_err(failed(disk))
    }

    async fn share_conf(&self, volume: &Name) -> Result<Option<PathBuf>, DiskError> {
        let Location::CephFs(ceph) = self.locate(volume).await? else {
            return Ok(None);
        };
        ceph.share_conf(&self.export(volume))
            .await
            .map(Some)
            .map_err(failed(volume))
    }

    async fn clients(&self, disk: &Name) -> Result<BTreeSet<String>, DiskError> {
        let Location::Rbd(ceph, image) = self.locate(disk).await? else {
            return Ok(BTreeSet::new());
        };
        ceph.clients(&image).await.map_err(failed(disk))
    }

    async fn evict(&self, disk: &Name, clients: &BTreeSet<String>) -> Result<(), DiskError> {
        let Location::Rbd(ceph, image) = self.locate(disk).await? else {
            return Ok(());
        };
        ceph.evict(&image, clients).await.map_err(failed(disk))
    }
}

fn failed(disk: &Name) -> impl Fn(io::Error) -> DiskError {
    |error| DiskError {
        disk: disk.clone(),
        why: error.to_string(),
        is_final: false,
    }
}

fn unavailable(why: impl std::fmt::Display) -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::SERVICE_UNAVAILABLE,
        message: why.to_string(),
    }
}

fn refused(why: impl std::fmt::Display) -> ClientError {
    ClientError::Refused {
        status: hyper::StatusCode::CONFLICT,
        message: why.to_string(),
    }
}
