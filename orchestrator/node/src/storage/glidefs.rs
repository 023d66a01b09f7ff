//! Disks that are exports of this node's GlideFS.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::client::{Client, ClientError, RequestError};
use blixard_api::error::Reason;
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::resources::Snapshot;
use glidefs_client::types::{
    DeleteQuery, ExportDocument, LimitsDocument, MakeForkDocument, PrepareDocument,
    PromoteDocument, PutDocument, RestoreDocument, TakeSnapshotDocument, WarmState,
};
use glidefs_client::{Call, Export, Group, IfJournalLost, Scope, server};
use glidefs_doors::{ServeError, Source, stream};
use tokio::io::{AsyncRead, AsyncWrite};

use super::request::send_with_reason;
use super::{DiskError, ExistingDisk, Storage, WarmProgress, back_off, salvage};
use orchestrator_runtime::clock::ms_of;
use orchestrator_state::scheduler::warmth::CachedVolume;
use orchestrator_vmm::memory::Writes;
use orchestrator_vmm::qemu::GROUP;

const GIB: f64 = 1_073_741_824.0;
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Group read and write bits. Connecting to a Unix socket requires write permission.
const GROUP_MAY: u32 = 0o060;

/// Requests share this lock. Reloading the server takes it exclusively, because a reload drops the API's connections.
#[expect(clippy::disallowed_types, reason = "guards another process, not data")]
pub(crate) static RELOAD: tokio::sync::RwLock<()> = tokio::sync::RwLock::const_new(());

/// A client for a running GlideFS server.
#[derive(Clone, Debug)]
pub struct GlideFs {
    pub api: Client,
    pub socket: PathBuf,
}

impl GlideFs {
    pub(crate) fn source(&self, disk: &Name) -> Source {
        Source {
            export: disk.to_string(),
            server: self.socket.clone(),
        }
    }

    /// Calls the API, outside any reload.
    pub async fn call<T: serde::de::DeserializeOwned>(
        &self,
        call: Call<T>,
    ) -> Result<T, ClientError> {
        self.call_with_reason(call).await.map_err(|it| it.error)
    }

    async fn call_with_reason<T: serde::de::DeserializeOwned>(
        &self,
        call: Call<T>,
    ) -> Result<T, RequestError> {
        let _shared = RELOAD.read().await;
        send_with_reason(&self.api, call).await
    }

    pub async fn status(&self, export: &Name) -> Result<ExportDocument, ClientError> {
        self.call(api(export).get()).await
    }

    /// The status of the volume that has this name now, which may be a tombstone.
    pub(super) async fn current_status(
        &self,
        export: &Name,
    ) -> Result<Option<ExportDocument>, DiskError> {
        match self.status(export).await {
            // Only the cache knows the name, perhaps as that of an earlier volume. The store did not say what became of it.
            Ok(it) if it.role == "closed" && it.published_at.is_empty() => {
                Err(broken(export, &"its root cannot be read from the store"))
            }
            Ok(it) => Ok(Some(it)),
            Err(error) if error.is_absent() => Ok(None),
            Err(error) => Err(failed(export, &error)),
        }
    }

    /// The volume ID guards against reuse of the name. Unpublished writes are discarded too.
    async fn purge(&self, export: &Name, volume: String) -> Result<(), ClientError> {
        let how = DeleteQuery {
            accept_loss: true,
            volume: Some(volume),
            ..DeleteQuery::default()
        };
        self.call(api(export).purge(&how)).await.map(drop)
    }

    /// Keeps the NBD socket accessible to VMs, which run as other users, across GlideFS restarts. Never returns.
    pub async fn let_machines_in(&self) {
        if !rustix::process::geteuid().is_root() {
            // Without root, VMs run as the same user.
            std::future::pending::<()>().await;
        }
        let mut told = None;
        loop {
            let why = let_in(&self.socket).err().map(|it| it.to_string());
            if let Some(why) = why.as_ref().filter(|_| why != told) {
                tracing::warn!(socket = %self.socket.display(), %why, "VMs will be unable to reconnect to their disks after a GlideFS restart");
            }
            told = why;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// How much of each volume is in the cache, the most cached first.
    pub async fn cached(&self) -> Result<Vec<CachedVolume>, ClientError> {
        let all = self.call(server::cached()).await?.into_iter();
        Ok(all
            .map(|it| CachedVolume {
                name: it.name,
                data_bytes: it.data_bytes,
                cached_bytes: it.cached_bytes,
                weighted_bytes: it.weighted_bytes,
                hot_bytes: it.hot_bytes,
                hot_cached_bytes: it.hot_cached_bytes,
            })
            .collect())
    }

    /// Samples an export or `EXPORT@SNAPSHOT` afresh. Returns the size of its data, without holes.
    pub async fn measure_cached(&self, name: &str) -> Result<u64, ClientError> {
        Ok(self.call(Export::named(name).cached()).await?.data_bytes)
    }

    /// Takes a named snapshot of a disk.
    pub async fn snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        let taken = self.take_snapshot_with_reason(disk, name).await;
        taken.map_err(|it| it.error)
    }

    /// The snapshots of a disk, the oldest first.
    pub async fn snapshots(&self, disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        let all = self.call(api(disk).snapshots()).await?.into_iter();
        Ok(all
            .map(|it| Snapshot {
                name: it.name,
                taken_at: it.taken_at,
            })
            .collect())
    }

    pub async fn delete_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        self.call(api(disk).delete_snapshot(name, Scope::Member))
            .await
            .map(drop)
    }

    /// Creates an empty disk or a fork, according to the spec. A fork fails if its name is taken.
    pub async fn begin(&self, disk: &DiskSpec) -> Result<(), ClientError> {
        if disk.from.is_some() {
            return self.fork(disk, "").await;
        }
        self.call(api(&disk.name).set_size(disk.size_gb))
            .await
            .map(drop)
    }

    /// Creates a disk as a fork of its parent. A retry with the same `id` succeeds. With an empty `id`, a taken name is
    /// an error.
    pub async fn fork(&self, disk: &DiskSpec, id: &str) -> Result<(), ClientError> {
        let (export, snapshot) = disk.parent().unwrap_or_default();
        let wanted = MakeForkDocument {
            name: disk.name.to_string(),
            snapshot: snapshot.map(str::to_owned),
            request_id: (!id.is_empty()).then(|| format!("{id}-{}", disk.name)),
            wait: None,
        };
        self.call(Export::named(export).fork(&wanted))
            .await
            .map(drop)
    }
}

impl GlideFs {
    /// Takes the disk's whole group. With [`Scope::Member`], the other members keep their generations.
    pub(crate) async fn promote(
        &self,
        disk: &Name,
        generation: Generation,
        scope: Scope,
        journal: IfJournalLost,
    ) -> Result<Option<u64>, DiskError> {
        let promote = || self.call_with_reason(api(disk).promote(&at(generation), scope, journal));
        let promoted = match promote().await {
            // Another VM's node took the group meanwhile, for a disk of its own.
            Err(failure)
                if failure.reason == Reason::DiskFenced && !failure.error.is_conflict() =>
            {
                back_off(generation, 1).await;
                promote().await
            }
            promoted => promoted,
        };
        // Not `done`, which ignores a missing disk: a VM must not start without all its disks.
        cut(disk, promoted.map_err(|it| it.error))
    }

    /// The cut of an export, if the promote of `first` has taken it too. Makes no request to the store.
    pub(crate) async fn taken_with(
        &self,
        first: &Name,
        export: &Name,
        generation: Generation,
    ) -> Option<Option<u64>> {
        let group = self.status(first).await.ok()?.group?;
        let status = self.status(export).await.ok()?;
        let is_taken = status.role == "read-write"
            && status.generation == generation.0
            && status.group == Some(group);
        cut(export, Ok(status)).ok().filter(|_| is_taken)
    }

    /// With no other disks, this takes the disk out of its group. `None`: the server is too old.
    pub(crate) async fn regroup(
        &self,
        disk: &Name,
        others: &[Name],
    ) -> Result<Option<bool>, RequestError> {
        match self
            .call_with_reason(api(disk).regroup(others.iter().map(Name::to_string).collect(), None))
            .await
        {
            Err(error) if error.reason == Reason::UpgradeRequired => Ok(None),
            response => Ok(Some(response?.changed)),
        }
    }

    /// Keeps the current content as the snapshot `before`.
    pub async fn roll_back(
        &self,
        disk: &Name,
        snapshot: &str,
        before: Option<&str>,
    ) -> Result<(), ClientError> {
        self.regroup(disk, &[]).await.map_err(|it| it.error)?;
        let wanted = RestoreDocument {
            snapshot: snapshot.to_owned(),
            before: before.map(str::to_owned),
            request_id: None,
        };
        self.call(api(disk).restore(&wanted)).await.map(drop)
    }

    /// Whether a purged volume has this name.
    pub(crate) async fn is_purged(&self, export: &Name) -> bool {
        self.status(export).await.is_ok_and(|it| it.is_deleted())
    }

    /// Drops what the cache has of an export, if the store says that it is purged. Returns whether it did.
    pub(crate) async fn drop_if_purged(&self, export: &Name) -> bool {
        match self.status(export).await {
            Ok(it) if it.is_deleted() => done(export, self.purge(export, it.volume).await).is_ok(),
            _ => false,
        }
    }

    /// The generation that last opened the export.
    pub async fn generation(&self, export: &Name) -> Option<Generation> {
        let found = self.status(export).await.ok()?;
        (!found.is_deleted()).then_some(Generation(found.generation))
    }

    /// Purges an unused disk that this node created.
    pub async fn take_back(&self, disk: &Name) -> Result<(), ClientError> {
        self.purge(disk, self.status(disk).await?.volume).await
    }
}

impl Storage for GlideFs {
    async fn open(&self, disk: &Name, generation: Generation) -> Result<Option<u64>, DiskError> {
        self.promote(disk, generation, Scope::Member, IfJournalLost::Refuse)
            .await
    }

    async fn open_without_journal(
        &self,
        disk: &Name,
        generation: Generation,
    ) -> Result<Option<u64>, DiskError> {
        self.promote(disk, generation, Scope::Member, IfJournalLost::Continue)
            .await
    }

    async fn check_store(&self) -> Result<(), DiskError> {
        self.probe_store().await
    }

    async fn has_unpublished(&self, disk: &Name) -> bool {
        let Ok(all) = self.local_exports().await else {
            return true;
        };
        all.iter()
            .any(|it| it.name == disk.as_str() && it.has_unpublished())
    }

    async fn stranded_bytes(&self, export: &Name) -> Result<u64, DiskError> {
        // The drain also makes GlideFS notice that it was fenced.
        let failure = match self.has_unpublished(export).await {
            true => self.drain(export).await.err(),
            false => None,
        };
        // Look in any case, because a prepared export reports no unpublished writes even if it has salvage.
        let salvage = salvage::find(self, export).await;
        match (salvage.map_err(|error| broken(export, &error))?, failure) {
            (Some(salvage), _) => Ok(salvage.dirty_bytes.max(1)),
            (None, Some(error)) if !error.is_final => Err(error),
            (None, _) => Ok(0),
        }
    }

    async fn copy_stranded(&self, export: &Name, target: &Name) -> Result<(), DiskError> {
        let copied = salvage::apply(self, export, target).await;
        copied.map_err(|error| broken(export, &error))?;
        self.drain(target).await.map(drop)
    }

    async fn drop_stranded(&self, export: &Name) -> Result<(), DiskError> {
        done(export, self.call(salvage::discard(export)).await)
    }

    async fn cut(&self, disk: &Name) -> Result<Option<u64>, DiskError> {
        cut(disk, self.status(disk).await)
    }

    async fn make(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        if self.find(&disk.name).await?.is_some() {
            return Ok(());
        }
        self.begin(disk)
            .await
            .map_err(|error| failed(&disk.name, &error))
    }

    async fn take_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        self.snapshot(disk, name).await
    }

    async fn take_snapshot_with_reason(&self, disk: &Name, name: &str) -> Result<(), RequestError> {
        let wanted = TakeSnapshotDocument {
            name: Some(name.to_owned()),
            request_id: None,
        };
        let call = api(disk).take_snapshot(&wanted, Scope::Member);
        self.call_with_reason(call).await.map(drop)
    }

    async fn list_snapshots(&self, disk: &Name) -> Result<Vec<Snapshot>, ClientError> {
        self.snapshots(disk).await
    }

    async fn remove_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        self.delete_snapshot(disk, name).await
    }

    async fn restore_snapshot(&self, disk: &Name, name: &str) -> Result<(), ClientError> {
        self.roll_back(disk, name, None).await
    }

    async fn group(&self, disks: &[Name]) -> Result<Option<bool>, DiskError> {
        let [first, others @ ..] = disks else {
            return Ok(Some(false));
        };
        let changed = self
            .regroup(first, others)
            .await
            .map_err(|failure| DiskError {
                // The disks have to be opened again, as if the other node had taken them before this request.
                is_final: failure.error.is_conflict() || failure.reason == Reason::DiskFenced,
                ..failed(first, &failure.error)
            })?;
        // An older server could not take a disk out of a group that it shares with other volumes.
        for disk in disks.iter().filter(|_| changed.is_none()) {
            let export = self
                .status(disk)
                .await
                .map_err(|error| failed(disk, &error))?;
            if let Some(id) = export.group.map(|it| it.id) {
                let group = self
                    .call(Group::named(&id).get())
                    .await
                    .map_err(|error| failed(disk, &error))?;
                if group.members.len() == disks.len()
                    && disks
                        .iter()
                        .all(|disk| group.members.iter().any(|it| it.name == disk.as_str()))
                {
                    return Ok(Some(false));
                }
                return Err(DiskError {
                    is_final: true,
                    ..broken(
                        disk,
                        &"it is in a group, which needs a newer GlideFS on this node",
                    )
                });
            }
        }
        Ok(changed)
    }

    async fn fork_disk(&self, disk: &DiskSpec, request_id: &str) -> Result<(), ClientError> {
        self.fork(disk, request_id).await
    }

    async fn discard_fork(&self, disk: &Name) -> Result<(), ClientError> {
        self.take_back(disk).await
    }

    async fn find(&self, disk: &Name) -> Result<Option<ExistingDisk>, DiskError> {
        let export = self.current_status(disk).await?;
        Ok(export.filter(|it| !it.is_deleted()).map(|it| ExistingDisk {
            parent: it.parent,
            size_gb: it.size_bytes as f64 / GIB,
        }))
    }

    async fn set_salvage_aside(
        &self,
        disk: &Name,
        directory: &Path,
    ) -> Result<Option<PathBuf>, DiskError> {
        let saved = salvage::set_aside(&self.api, disk, directory).await;
        saved.map_err(|error| {
            broken(
                disk,
                &format!(
                    "cannot save its unpublished writes to {}: {error}",
                    directory.display()
                ),
            )
        })
    }

    async fn fit(&self, disk: &DiskSpec) -> Result<(), DiskError> {
        let export = api(&disk.name);
        let fitted = async {
            if disk.size_gb * GIB > self.status(&disk.name).await?.size_bytes as f64 {
                self.call(export.set_size(disk.size_gb)).await?;
            }
            if let Some(limits) = disk.limits {
                let limits = LimitsDocument {
                    iops_max: limits.iops_max.map(u64::from),
                    bytes_per_s_max: limits.bytes_per_s_max.map(u64::from),
                    burst_ms: None,
                };
                self.call(export.put(&PutDocument {
                    size_gb: None,
                    limits: Some(limits),
                }))
                .await?;
            }
            Ok(())
        };
        let fitted: Result<(), ClientError> = fitted.await;
        fitted.map_err(|error| failed(&disk.name, &error))
    }

    async fn published_ms(&self, disk: &Name) -> Result<Option<u64>, DiskError> {
        let is = self.status(disk).await;
        let is = is.map_err(|error| failed(disk, &error))?;
        Ok(ms_of(&is.published_at))
    }

    async fn prepare(&self, disk: &Name) -> Result<(), DiskError> {
        let cold = PrepareDocument {
            warm_bytes: Some(0),
        };
        done(disk, self.call(api(disk).prepare(&cold)).await)
    }

    async fn warm_up(&self, disk: &Name) -> Result<(), DiskError> {
        done(
            disk,
            self.call(api(disk).prepare(&PrepareDocument::default()))
                .await,
        )
    }

    async fn warm_progress(&self, disk: &Name) -> Result<WarmProgress, DiskError> {
        let warm = self
            .status(disk)
            .await
            .map_err(|error| failed(disk, &error))?
            .warm;
        Ok(warm.map_or_else(WarmProgress::default, |it| WarmProgress {
            bytes: it.bytes,
            is_running: it.state == WarmState::Running,
            is_refused: false,
        }))
    }

    async fn set_cached_whole(&self, disk: &Name, is_whole: bool) -> Result<(), DiskError> {
        let set = self.call(api(disk).set_cached_whole(is_whole)).await;
        set.map(drop).map_err(|error| match error {
            ClientError::Refused {
                status: hyper::StatusCode::METHOD_NOT_ALLOWED,
                ..
            } => DiskError {
                disk: disk.clone(),
                why: "this node's GlideFS is too old for `cache_whole`; upgrade it".to_owned(),
                is_final: true,
            },
            error => failed(disk, &error),
        })
    }

    async fn store_hints(&self, disk: &Name) -> Result<(), DiskError> {
        done(disk, self.call(api(disk).drain()).await)
    }

    async fn cancel_prepare(&self, disk: &Name) -> Result<(), DiskError> {
        match self.status(disk).await {
            Ok(export) if export.role == "prepared" => done(
                disk,
                self.call(api(disk).delete(&DeleteQuery::default())).await,
            ),
            other => done(disk, other),
        }
    }

    async fn drain(&self, disk: &Name) -> Result<u64, DiskError> {
        // Skip the boot object: the guest is paused, or this drain estimates the pause, or a release follows and writes
        // it.
        match self.call(api(disk).drain_without_boot_object()).await {
            Ok(export) => Ok(export.dirty_bytes),
            Err(error) => done::<()>(disk, Err(error)).map(|()| 0),
        }
    }

    async fn release(&self, disk: &Name) -> Result<(), DiskError> {
        match self.call(api(disk).detach()).await {
            // GlideFS 0.1.0 has no detach, and a disk that another node owns cannot be detached. Delete handles both.
            Err(error) if error.is_absent() || error.is_conflict() => done(
                disk,
                self.call(api(disk).delete(&DeleteQuery::default())).await,
            ),
            detached => done(disk, detached),
        }
    }

    async fn delete(&self, disk: &Name, generation: Generation) -> Result<(), DiskError> {
        // Promote first, so that a stale request deletes nothing and a disk whose owner is lost can still be deleted.
        let promote = api(disk).promote(&at(generation), Scope::Member, IfJournalLost::Continue);
        let ours = match self.call(promote).await {
            Ok(ours) => ours,
            Err(error) => return done::<()>(disk, Err(error)),
        };
        if ours.group.is_some() {
            self.group(std::slice::from_ref(disk)).await?;
        }
        done(disk, self.purge(disk, ours.volume).await)
    }

    async fn write(
        &self,
        disk: &Name,
        mut from: impl AsyncRead + Unpin + Send,
    ) -> Result<u64, DiskError> {
        let (mut ours, theirs) = pipe(disk)?;
        let to = self.source(disk);
        let written = tokio::task::spawn_blocking(move || stream::write(&to, theirs));
        // If the copy fails, the writer task reports the cause.
        tokio::io::copy(&mut from, &mut ours).await.ok();
        drop(ours);
        streamed(disk, written.await)
    }

    async fn read(
        &self,
        disk: &Name,
        bytes: u64,
        mut into: impl AsyncWrite + Unpin + Send,
    ) -> Result<(), DiskError> {
        let (mut ours, theirs) = pipe(disk)?;
        let from = self.source(disk);
        let read = tokio::task::spawn_blocking(move || stream::read(&from, bytes, theirs));
        tokio::io::copy(&mut ours, &mut into).await.ok();
        drop(ours);
        streamed(disk, read.await)
    }

    async fn patch(&self, disk: &Name, mut writes: Writes) -> Result<(), DiskError> {
        let (to, (caller, _waiting)) = (self.source(disk), tokio::sync::oneshot::channel::<()>());
        let written = tokio::task::spawn_blocking(move || {
            let mut failure = None;
            let wanted = writes.by_ref().take_while(|_| !caller.is_closed());
            stream::patch(
                &to,
                wanted.map_while(|it| it.map_err(|error| failure = Some(error)).ok()),
            )
            .map(|()| failure)
        });
        streamed(disk, written.await)?.map_or(Ok(()), |error| Err(broken(disk, &error)))
    }

    async fn is_new(&self, disk: &Name) -> bool {
        let export = self.status(disk).await;
        export.is_ok_and(|it| it.published_seq == 0 && it.dirty_bytes == 0 && it.parent.is_none())
            && matches!(self.measure_cached(disk.as_str()).await, Ok(0))
    }

    async fn admit_guest(
        &self,
        disk: &Name,
        generation: Generation,
        placement: Generation,
    ) -> Result<(), DiskError> {
        let admitted = self
            .call(api(disk).admit_guest(generation.0, placement.0))
            .await;
        admitted.map(drop).map_err(|error| failed(disk, &error))
    }

    fn socket(&self) -> &Path {
        &self.socket
    }
}

pub fn api(export: &Name) -> Export<'_> {
    Export::named(export.as_str())
}

fn at(generation: Generation) -> PromoteDocument {
    PromoteDocument {
        generation: Some(generation.0),
        ..PromoteDocument::default()
    }
}

fn let_in(socket: &Path) -> std::io::Result<()> {
    let now = match std::fs::metadata(socket) {
        Ok(now) => now,
        // GlideFS is still starting.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let mode = now.permissions().mode();
    if now.gid() != GROUP || mode & GROUP_MAY != GROUP_MAY {
        std::os::unix::fs::chown(socket, None, Some(GROUP))?;
        let mode = std::fs::Permissions::from_mode(mode | GROUP_MAY);
        std::fs::set_permissions(socket, mode)?;
    }
    for folder in socket.ancestors().skip(1) {
        if std::fs::metadata(folder)?.permissions().mode() & 0o001 == 0 {
            let folder = folder.display();
            let why = format!("other users cannot traverse {folder}; run chmod o+x {folder}");
            return Err(std::io::Error::other(why));
        }
    }
    Ok(())
}

/// A socket pair with one async end and one blocking end.
fn pipe(disk: &Name) -> Result<(tokio::net::UnixStream, UnixStream), DiskError> {
    let made = UnixStream::pair().and_then(|(ours, theirs)| {
        ours.set_nonblocking(true)?;
        Ok((tokio::net::UnixStream::from_std(ours)?, theirs))
    });
    made.map_err(|error| broken(disk, &error))
}

fn streamed<T>(
    disk: &Name,
    done: Result<Result<T, ServeError>, tokio::task::JoinError>,
) -> Result<T, DiskError> {
    let done = done.map_err(|ended| broken(disk, &ended))?;
    done.map_err(|error| broken(disk, &error))
}

pub(crate) fn broken(disk: &Name, why: &dyn std::fmt::Display) -> DiskError {
    DiskError {
        disk: disk.clone(),
        why: why.to_string(),
        is_final: false,
    }
}

fn cut(disk: &Name, status: Result<ExportDocument, ClientError>) -> Result<Option<u64>, DiskError> {
    let status = status.map_err(|error| failed(disk, &error))?;
    Ok((status.dirty_bytes == 0).then_some(status.published_seq))
}

/// Treats a missing disk as success.
fn done<T>(disk: &Name, said: Result<T, ClientError>) -> Result<(), DiskError> {
    match said {
        Ok(_) => Ok(()),
        Err(error) if error.is_absent() => Ok(()),
        Err(error) => Err(failed(disk, &error)),
    }
}

fn failed(disk: &Name, error: &ClientError) -> DiskError {
    DiskError {
        disk: disk.clone(),
        why: error.to_string(),
        is_final: error.is_conflict(),
    }
}
