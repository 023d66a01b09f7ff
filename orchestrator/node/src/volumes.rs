//! The storage driver of a node: chooses each disk's [`Backend`] by its class.
//!
//! Callers name disks, and this driver maps each name to its export.

mod backend;
mod cephfs;
mod export;
mod journal;
mod rbd;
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

use crate::ceph::{Ceph, Image};
use crate::storage::{DiskError, ExistingDisk, GlideFs, Storage, WarmProgress, api, broken};
use backend::Backend;
use cephfs::Share;
use export::Export;
use orchestrator_cluster::raft::Cluster;
use orchestrator_state::ResourceError;
use orchestrator_vmm::memory::Writes;
use rbd::RbdDisk;

#[derive(Debug, Clone)]
pub struct Volumes {
    glidefs: GlideFs,
    cluster: Cluster,
    data: PathBuf,
    configuring: Arc<Semaphore>,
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

    /// The export, if GlideFS serves the disk.
    fn cached(&self, disk: &Name) -> Option<Name> {
        let is_glidefs = self.backing(disk).class.is_glidefs();
        is_glidefs.then(|| self.export(disk))
    }

    fn backend<'a>(&'a self, disk: &'a Name) -> Box<dyn Backend + 'a> {
        self.backend_in(disk, &self.backing(disk))
    }

    fn backend_in<'a>(&'a self, disk: &'a Name, backing: &Backing) -> Box<dyn Backend + 'a> {
        let (volumes, glidefs, name) = (self, &self.glidefs, self.export(disk));
        match backing.pool.clone() {
            _ if backing.class.is_glidefs() => Box::new(Export {
                volumes,
                glidefs,
                disk,
                name,
            }),
            Some(pool) => Box::new(RbdDisk {
                volumes,
                disk,
                image: Image { pool, name },
            }),
            None => Box::new(Share {
                volumes,
                disk,
                name,
            }),
        }
    }

    /// `None` unless the disk is an RBD image.
    async fn image(&self, disk: &Name) -> Result<Option<(Box<Ceph>, Image)>, DiskError> {
        let Some(pool) = self.backing(disk).rbd_pool() else {
            return Ok(None);
        };
        let (ceph, name) = (self.ceph().await.map_err(failed(disk))?, self.export(disk));
        Ok(Some((ceph, Image { pool, name })))
    }

    async fn promote_disk(
        &self,
        disk: &Name,
        placement: Generation,
        journal: IfJournalLost,
    ) -> Result<Option<u64>, DiskError> {
        let Some(export) = self.cached(disk) else {
            return Ok(Some(0));
        };
        let configured = self.configure_journal(disk).await;
        if matches!(journal, IfJournalLost::Refuse) {
            configured?;
        }
        let (generation, is_whole) = self.cluster.known().look(|state| {
            (
                state.disk_generation(disk, placement),
                state.places_whole_group(disk, placement),
            )
        });
        let scope = if is_whole {
            Scope::Group
        } else {
            Scope::Member
        };
        self.glidefs
            .promote(&export, generation, scope, journal)
            .await
    }

    pub async fn find_in(
        &self,
        disk: &Name,
        backing: &Backing,
    ) -> Result<Option<ExistingDisk>, DiskError> {
        let found = self.backend_in(disk, backing).find().await;
        found.map_err(|it| it.of(disk))
    }
}

/// Calls GlideFS with the disk's export. For a disk in Ceph, returns the last argument instead.
macro_rules! if_cached {
    ($self:ident, $method:ident($disk:ident $(, $argument:expr)*), $otherwise:expr) => {
        match $self.cached($disk) {
            Some(export) => $self.glidefs.$method(&export $(, $argument)*).await,
            None => $otherwise,
        }
    };
}

/// RBD has no cuts, drains or handovers: a completed write is already replicated.
impl Storage for Volumes {
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError> {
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
        if_cached!(self, cut(disk), Ok(Some(0)))
    }

    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let made = self.backend(&disk.name).make(disk).await;
        made.map_err(|it| it.of(&disk.name))
    }

    async fn fit(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let fitted = self.backend(&disk.name).fit(disk).await;
        fitted.map_err(|it| it.of(&disk.name))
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
        let Some(export) = self.cached(disk) else {
            return Ok(());
        };
        self.configure_journal(disk).await?;
        self.glidefs.prepare(&export).await
    }

    async fn warm_up(&self, disk: &Name) -> Result<(), DiskError> {
        if_cached!(self, warm_up(disk), Ok(()))
    }

    async fn warm_progress(&self, disk: &Name) -> Result<WarmProgress, DiskError> {
        if_cached!(self, warm_progress(disk), Ok(WarmProgress::default()))
    }

    async fn set_cached_whole(&self, disk: &Name, is_whole: bool) -> Result<(), DiskError> {
        if_cached!(self, set_cached_whole(disk, is_whole), Ok(()))
    }

    async fn store_hints(&self, disk: &Name) -> Result<(), DiskError> {
        if_cached!(self, store_hints(disk), Ok(()))
    }

    async fn cancel_prepare(&self, disk: &Name) -> Result<(), DiskError> {
        self.glidefs.cancel_prepare(&self.export(disk)).await
    }

    async fn drain(&self, disk: &Name) -> Result<u64, DiskError> {
        if_cached!(self, drain(disk), Ok(0))
    }

    async fn release(&self, disk: &Name) -> Result<(), DiskError> {
        if_cached!(self, release(disk), Ok(()))
    }

    async fn keep_boot_object(&self, disk: &Name) {
        let export = self.export(disk);
        let cached = self.call(api(&export).cached()).await;
        if cached.is_ok_and(|it| it.boot_bytes > 0) {
            // A failure only costs the space of another object.
            self.call(api(&export).discard_working_set()).await.ok();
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
        self.backend(disk).is_new().await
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
        Ok(self.backend(disk).take_snapshot(name).await?)
    }

    async fn take_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        Ok(self.backend(disk).take_snapshot(name).await?)
    }

    async fn list_snapshots(&self, disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        Ok(self.backend(disk).snapshots().await?)
    }

    async fn remove_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        Ok(self.backend(disk).remove_snapshot(name).await?)
    }

    async fn restore_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        Ok(self.backend(disk).roll_back(name, None).await?)
    }

    async fn fork_disk(&self, disk: &DiskSpec, request_id: &str) -> Result<(), ClientError> {
        self.fork_in(disk, &Backing::default(), request_id).await
    }

    async fn fork_in(
        &self,
        disk: &DiskSpec,
        backing: &Backing,
        request_id: &str,
    ) -> Result<(), ClientError> {
        let backend = self.backend_in(&disk.name, backing);
        Ok(backend.fork(disk, request_id).await?)
    }

    async fn delete_in(
        &self,
        disk: &Name,
        backing: &Backing,
        generation: Generation,
    ) -> Result<(), DiskError> {
        let deleted = self.backend_in(disk, backing).delete(generation).await;
        deleted.map_err(|it| it.of(disk))
    }

    async fn roll_back_as(&self, disk: &Name, name: &str, before: &str) -> Result<(), ClientError> {
        Ok(self.backend(disk).roll_back(name, Some(before)).await?)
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
        if_cached!(self, set_salvage_aside(disk, directory), Ok(None))
    }

    async fn open_without_journal(
        &self,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, DiskError> {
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
        if_cached!(self, has_unpublished(disk), false)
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
        let Some((ceph, image)) = self.image(disk).await? else {
            return Ok(None);
        };
        ceph.blockdev(&image).await.map(Some).map_err(failed(disk))
    }

    async fn share_conf(&self, volume: &Name) -> Result<Option<PathBuf>, DiskError> {
        if self.backing(volume).class != Class::Cephfs {
            return Ok(None);
        }
        let conf = async { self.ceph().await?.share_conf(&self.export(volume)).await };
        conf.await.map(Some).map_err(failed(volume))
    }

    async fn clients(&self, disk: &Name) -> Result<BTreeSet<String>, DiskError> {
        let Some((ceph, image)) = self.image(disk).await? else {
            return Ok(BTreeSet::new());
        };
        ceph.clients(&image).await.map_err(failed(disk))
    }

    async fn evict(&self, disk: &Name, clients: &BTreeSet<String>) -> Result<(), DiskError> {
        let Some((ceph, image)) = self.image(disk).await? else {
            return Ok(());
        };
        ceph.evict(&image, clients).await.map_err(failed(disk))
    }
}

fn failed(disk: &Name) -> impl Fn(io::Error) -> DiskError {
    |error| broken(disk, &error)
}
