//! Creates, attaches, grows, snapshots, restores and deletes volumes.
//!
//! Most operations hold a lock in the cluster state, so the caller must not cancel them.

use std::time::Duration;

use blixard_api::definition::VmDefinition;
use blixard_api::error::ErrorCode;
use blixard_api::image::Part;
use blixard_api::model::{DiskSpec, Generation, Name};
use blixard_api::requests::{Options, Restart};
use blixard_api::resources::Snapshot;
use blixard_api::storage::{Backing, VolumeSpec};
use blixard_api::volume::{SnapshotAction, VolumePatch, VolumeStatus};

use hyper::StatusCode;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::controllers::trash::is_in_recovery_point;
use crate::peer::Peer;
use crate::{ApiError, Node, Result};
use orchestrator_node::agent::hotplug;
use orchestrator_node::operations::Task;
use orchestrator_node::snapshots::{AUTOMATIC_MAX, SNAPSHOTS_MAX};
use orchestrator_node::storage::Storage;
use orchestrator_node::volume_locks::{self, of_volume, with_lock};
use orchestrator_state::{
    Access, ArchiveChange, Done, Kind, Refused, ResourceError, State, UsageChange, Vm,
    VolumeChange, VolumeOutcome,
};

const CONCURRENT_WAIT_MAX: Duration = Duration::from_secs(20);
const CONCURRENT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    /// Adopts an export of this name, which may be left from an interrupted attempt.
    pub(crate) async fn put_volume(
        &self,
        mut request: VolumeSpec,
        options: &Options,
    ) -> Result<Done> {
        let mut read_at = self.cluster.read_at();
        self.check_volume_unchanged(&request.disk.name, read_at)
            .await?;
        if let Some(from) = self
            .read(|state| deleted_source(state, &request.disk))
            .await?
        {
            request.disk.from = Some(from);
        }
        let (spec, backing) = (
            &request.disk,
            self.read(|state| crate::actions::ceph::choose_backing(state, &request))
                .await??,
        );
        if let Ok(volume) = self.read(|state| state.volume(&spec.name)).await? {
            if volume.is_deleted_with_vm {
                let kept = self
                    .cluster
                    .commit(
                        None,
                        VolumeChange::Keep {
                            name: spec.name.clone(),
                        },
                    )
                    .await?;
                if volume.size_gb >= spec.size_gb {
                    return Ok(kept);
                }
                read_at = read_at.and(Some(kept.revision));
            }
            let mut growth = VolumePatch::default();
            growth.size_gb = Some(spec.size_gb);
            return self
                .unless_changed_since(read_at)
                .update_volume(&spec.name, growth, options)
                .await;
        }
        self.create_new_volume(request, backing, options).await
    }

    /// A fork of a volume that is in use runs on that volume's node, which alone has its latest writes.
    async fn create_new_volume(
        &self,
        request: VolumeSpec,
        backing: Option<Backing>,
        options: &Options,
    ) -> Result<Done> {
        let spec = request.disk.clone();
        self.read(|state| state.check_volume_quota(&spec)).await??;
        let parent = spec
            .from
            .as_ref()
            .and_then(|it| it.parse().ok())
            .filter(|it| self.cluster.known().look(|state| state.owner(it).is_some()));
        let (source, other) = match parent {
            Some(parent) => self.locate_volume(&parent, options).await?,
            None => (None, None),
        };
        if let Some(vm) = &source {
            self.check_not_failing_over(vm)?;
        }
        if let Some(other) = other {
            return other
                .send(hyper::Method::PUT, "/v1/volumes", &request)
                .await;
        }
        let spec = &self
            .cluster
            .known()
            .look(|state| resolve_source(state, spec))?;
        let create = |generation| async move {
            self.charge(UsageChange::Reserve(request.disk)).await?;
            if let Some(backing) = &backing {
                self.assign(&spec.name, generation, backing, None).await?;
            }
            let parent = spec
                .parent()
                .map(|it| self.cluster.known().look(|state| state.source_export(it.0)));
            match (self.disks.find(&spec.name).await?, &parent) {
                (Some(found), Some(_)) if found.parent != parent => {
                    Err(ApiError::conflict(format!(
                        "an export `{}` already exists and has another source; choose another name",
                        spec.name
                    )))
                }
                (Some(found), _) => Ok(VolumeOutcome::Exists {
                    size_gb: found.size_gb.max(spec.size_gb),
                }),
                (None, _) => {
                    self.mark_as_creating(&spec.name, generation).await?;
                    match source.as_ref().filter(|it| it.placement.is_some()) {
                        Some(vm) => {
                            let task = Task::ForkDisk(Box::new(spec.clone()));
                            self.run_task(&vm.spec.name, task, &Options::default())
                                .await?;
                        }
                        None => self.disks.make(spec).await?,
                    }
                    self.resize(spec, generation).await
                }
            }
        };
        self.locked(&spec.name, Access::Detached, options, create)
            .await
    }

    /// Lets the trash controller clean up if this node stops before the volume is in the catalog.
    async fn mark_as_creating(&self, name: &Name, generation: Generation) -> Result<()> {
        if self.cluster.known().look(|state| state.schema >= 13) {
            self.cluster
                .submit(
                    None,
                    UsageChange::Creating {
                        volume: name.clone(),
                        generation,
                    },
                )
                .await?;
        }
        Ok(())
    }

    /// Starts again if the volume's VM is changed meanwhile.
    pub async fn update_volume(
        &self,
        name: &Name,
        update: VolumePatch,
        options: &Options,
    ) -> Result<Done> {
        let deadline = Instant::now() + CONCURRENT_WAIT_MAX;
        let read_at = self.cluster.read_at();
        loop {
            if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
                return Ok(done);
            }
            let node = self.unless_changed_since(Some(self.read(|state| state.revision).await?));
            self.check_volume_unchanged(name, read_at).await?;
            match Box::pin(node.try_update_volume(name, &update, read_at, options)).await {
                Err(error)
                    if error.code == ErrorCode::ConcurrentChange && Instant::now() < deadline =>
                {
                    sleep(CONCURRENT_RETRY_INTERVAL).await;
                }
                Err(error) if error.status == StatusCode::PRECONDITION_FAILED => {
                    return Err(ResourceError::Outdated.into());
                }
                outcome => return outcome,
            }
        }
    }

    async fn check_volume_unchanged(&self, name: &Name, read_at: Option<u64>) -> Result<()> {
        let checked = self.read(|state| state.check_volume_unchanged(name, read_at));
        Ok(checked.await??)
    }

    async fn try_update_volume(
        &self,
        name: &Name,
        update: &VolumePatch,
        read_at: Option<u64>,
        options: &Options,
    ) -> Result<Done> {
        let volume = self.read(|state| state.volume(name)).await??;
        let disk: DiskSpec = serde_json::from_value(
            json!({"name": name, "size_gb": update.size_gb.unwrap_or(volume.size_gb)}),
        )
        .map_err(ApiError::invalid)?;
        check_growth(&volume, disk.size_gb)?;
        if update.mount.is_some() && update.attach_to.is_none() {
            return Err(ApiError::invalid("`mount` needs `attach_to`"));
        }
        self.read(|state| state.check_volume_quota(&disk)).await??;
        let vm = match (volume.vm.clone(), update.attach_to.clone()) {
            (Some(vm), Some(other)) if vm != other => {
                return Err(ResourceError::Attached(name.clone(), vm).into());
            }
            (Some(vm), _) | (None, Some(vm)) => Box::new(self.find_vm(&vm).await?),
            (None, None) if update.detach => {
                return Err(ApiError::conflict(format!(
                    "volume `{name}` is not attached"
                )));
            }
            (None, None) => {
                let grow = |generation| async move {
                    self.check_volume_unchanged(name, read_at).await?;
                    self.charge(UsageChange::Reserve(disk.clone())).await?;
                    self.resize(&disk, generation).await
                };
                return self.locked(name, Access::Detached, options, grow).await;
            }
        };
        let next = Box::new(with_volume(&vm, &volume, disk, update)?);
        self.record_older_snapshots(&next.spec).await?;
        match (
            vm.definition() != *next && (vm.placement.is_some() || vm.memory.is_some()),
            update.restart,
        ) {
            (true, _) if vm.restarts => Err(Refused::Stale(vm.spec.name).into()),
            (true, true) => {
                let options = &replacing_settings(options);
                self.restart(
                    vm.spec.name,
                    Restart {
                        at_once: false,
                        next: Some(next),
                    },
                    options,
                )
                .await
            }
            (true, false) => {
                self.change_live_disk(&vm, *next, name, update, options)
                    .await
            }
            // An earlier attempt may have changed only the cluster state.
            (false, false)
                if self
                    .cluster
                    .known()
                    .look(|state| hotplug::obstacle(state, &vm, &next, name).is_none()) =>
            {
                self.change_live_disk(&vm, *next, name, update, options)
                    .await
            }
            (false, _) => {
                let options = &replacing_settings(options);
                self.update_vm(&vm.spec.name, *next, options).await
            }
        }
    }

    pub async fn resize(&self, spec: &DiskSpec, generation: Generation) -> Result<VolumeOutcome> {
        self.disks.open(&spec.name, generation).await?;
        self.disks.fit(spec).await?;
        // A fork is at least as large as its parent. Less than a MiB more is only rounding.
        let larger = self
            .disks
            .find(&spec.name)
            .await?
            .map(|it| it.size_gb)
            .filter(|it| (it - spec.size_gb) * 1024.0 >= 1.0);
        self.disks.release(&spec.name).await?;
        Ok(VolumeOutcome::Exists {
            size_gb: larger.unwrap_or(spec.size_gb),
        })
    }

    pub(crate) async fn delete_volume(
        &self,
        name: Name,
        purge: bool,
        options: &Options,
    ) -> Result<Done> {
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        let name = &self.read(|state| state.volume(&name)).await??.name;
        let delete = |generation| async move {
            if let Some(vm) = self.read(|state| state.mounted_by(name).cloned()).await? {
                return Err(ResourceError::InUse(Kind::Volume, name.clone(), Kind::Vm, vm).into());
            }
            let (can_retire, has_trash) = self
                .read(|state| (state.schema >= 10, state.has_trash()))
                .await?;
            if has_trash && !purge
                || can_retire && is_in_recovery_point(&self.cluster, &self.disks, name).await?
            {
                let retire = ArchiveChange::RetireVolume {
                    name: name.clone(),
                    generation,
                    purge,
                };
                self.cluster.submit(None, retire).await?;
            } else {
                self.disks.delete(name, generation).await?;
            }
            Ok(VolumeOutcome::Deleted)
        };
        self.locked(name, Access::Detached, options, delete).await
    }

    /// Returns the volume's snapshots after the action.
    pub async fn volume_snapshots(
        &self,
        name: &Name,
        action: &SnapshotAction,
        options: &Options,
    ) -> Result<Vec<Snapshot>> {
        action.check().map_err(ApiError::invalid)?;
        let (vm, other) = self.locate_volume(name, options).await?;
        if let Some(other) = other {
            return other
                .send(
                    hyper::Method::POST,
                    &format!("/v1/volumes/{name}/snapshots"),
                    action,
                )
                .await;
        }
        if let Some(vm) = vm.as_ref().filter(|it| it.memory.is_some())
            && matches!(
                action,
                SnapshotAction::Create(_) | SnapshotAction::Delete(_)
            )
        {
            self.reclaim_idle_disks(&vm.spec.name).await?;
        }
        if let (SnapshotAction::Delete(snapshot), Some(vm)) = (action, &vm) {
            let mut disks = self
                .read(|state| state.snapshot_disks(vm, snapshot))
                .await?;
            disks.retain(|disk| disk == name && vm.existing_disks().any(|it| it == disk));
            if self.delete_recorded_snapshot(vm, snapshot, disks).await? {
                return Ok(self.disks.list_snapshots(name).await?);
            }
        }
        let running = vm
            .as_ref()
            .filter(|it| it.placement.is_some())
            .map(|it| it.spec.name.clone());
        let running = running.as_ref();
        let act = || async move {
            match action {
                SnapshotAction::List => Ok(()),
                SnapshotAction::Create(snapshot) => {
                    self.create_volume_snapshot(name, snapshot, running).await
                }
                SnapshotAction::Delete(snapshot) => {
                    Ok(self.snapshots().remove(name, snapshot).await?)
                }
                SnapshotAction::Restore(snapshot) => {
                    self.snapshots()
                        .prune_automatic(name, AUTOMATIC_MAX - 1, 1, snapshot)
                        .await?;
                    Ok(self.disks.restore_snapshot(name, snapshot).await?)
                }
            }
        };
        match (
            action,
            vm.filter(|it| it.placement.is_some() || it.memory.is_some()),
        ) {
            (SnapshotAction::List, _)
            | (SnapshotAction::Create(_) | SnapshotAction::Delete(_), Some(_)) => act().await?,
            _ => {
                let offline = |generation| async move {
                    self.disks.open(name, generation).await?;
                    let outcome = act().await;
                    self.disks.release(name).await?;
                    outcome.map(|()| VolumeOutcome::Unchanged)
                };
                self.locked(name, Access::Offline, &Options::default(), offline)
                    .await?;
            }
        }
        Ok(self.disks.list_snapshots(name).await?)
    }

    /// `running` is the VM that has the volume open.
    async fn create_volume_snapshot(
        &self,
        name: &Name,
        snapshot: &str,
        running: Option<&Name>,
    ) -> Result<()> {
        self.cluster
            .known()
            .look(|state| state.check_snapshot_unreserved(name, snapshot))?;
        self.make_room_for_backup(name, snapshot).await?;
        match running {
            Some(vm) => {
                let task = Task::SnapshotDisks {
                    name: snapshot.to_owned(),
                    disks: vec![name.clone()],
                };
                self.run_task(vm, task, &Options::default()).await?;
            }
            None => self.disks.take_snapshot_with_reason(name, snapshot).await?,
        }
        // A VM snapshot with this name may have begun meanwhile, and its cleanup would delete this one.
        Ok(self
            .read(|state| state.check_snapshot_unreserved(name, snapshot))
            .await??)
    }

    /// Takes the disks of a VM that last ran here from their owner, which may be a cache that no longer exists.
    pub(crate) async fn reclaim_idle_disks(&self, name: &Name) -> Result<()> {
        let (vm, node) = (Box::new(self.find_vm(name).await?), self.cluster.me);
        let is_idle = vm.placement.is_none() && !vm.needs_a_node() && vm.last_node == Some(node);
        if !is_idle || self.cluster.known().look(|state| state.schema < 10) {
            return Ok(());
        }
        for spec in &vm.spec.disks {
            let disk = &spec.name;
            let lock = volume_locks::of_vm(&self.cluster, disk);
            let reclaim = |generation| async move {
                self.disks.open(disk, generation).await?;
                self.disks.release(disk).await?;
                Ok(VolumeOutcome::Unchanged)
            };
            if vm.made.contains(disk) {
                with_lock::<ApiError, _>(&self.cluster, disk, lock, None, reclaim).await?;
            }
        }
        Ok(())
    }

    /// The volume's VM, and the node that has that VM's disks unless it is this node.
    pub(crate) async fn locate_volume(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<(Option<Box<Vm>>, Option<Peer>)> {
        self.read(|state| {
            state.volume(name)?;
            let vm = state.owner(name);
            let node = vm
                .and_then(Vm::disks_are_on)
                .filter(|id| state.nodes.get(id).is_some_and(|it| !it.is_lost));
            Ok((vm.cloned().map(Box::new), self.forward_to(node, options)?))
        })
        .await?
    }

    pub(crate) async fn locked<F: Future<Output = Result<VolumeOutcome>>>(
        &self,
        name: &Name,
        access: Access,
        options: &Options,
        work: impl FnOnce(Generation) -> F,
    ) -> Result<Done> {
        let lock = of_volume(&self.cluster, name, access);
        with_lock(&self.cluster, name, lock, options.request_id.clone(), work).await
    }

    /// Does nothing for a snapshot that is not a backup.
    pub(crate) async fn make_room_for_backup(&self, disk: &Name, snapshot: &str) -> Result<()> {
        if blixard_api::recovery::policy_of(snapshot).is_some() {
            self.snapshots()
                .prune_automatic(disk, SNAPSHOTS_MAX, 1, snapshot)
                .await?;
        }
        Ok(())
    }

    /// Changes a disk of a running VM, on that VM's node.
    async fn change_live_disk(
        &self,
        vm: &Vm,
        next: VmDefinition,
        disk: &Name,
        patch: &VolumePatch,
        options: &Options,
    ) -> Result<Done> {
        let name = &vm.spec.name;
        if let Some(why) = self
            .cluster
            .known()
            .look(|state| hotplug::obstacle(state, vm, &next, disk))
        {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has to reboot for this change, because {why}; stop it first, or add --restart"
            )));
        }
        self.cluster
            .known()
            .look(|state| crate::admission::check_init(state, &next.spec, &next.settings))
            .map_err(ApiError::conflict)?;
        if let Some(other) = self.forward_to(vm.disks_are_on(), options)? {
            return other
                .send(hyper::Method::PATCH, &format!("/v1/volumes/{disk}"), patch)
                .await;
        }
        let task = Task::ChangeDisk {
            disk: disk.clone(),
            old: Box::new(vm.definition()),
            next: Box::new(next),
        };
        Ok(Done {
            revision: self.run_task(name, task, options).await?.revision,
        })
    }
}

/// The last mount may be the VM's only setting.
fn replacing_settings(options: &Options) -> Options {
    Options {
        request_id: options.request_id.clone(),
        replace_settings: true,
        ..*options
    }
}

/// The VM's definition after the update.
fn with_volume(
    vm: &Vm,
    volume: &VolumeStatus,
    disk: DiskSpec,
    update: &VolumePatch,
) -> Result<VmDefinition> {
    let (mut next, name) = (vm.definition(), &volume.name);
    match next.spec.disks.iter().position(|it| it.name == *name) {
        Some(0) if update.detach && next.spec.kernel.is_none() => {
            return Err(ApiError::conflict(format!(
                "VM `{0}` boots from volume `{name}`; to keep only the volume, run `blixard vm delete {0} --keep-disks`",
                vm.spec.name
            )));
        }
        Some(index) if update.detach => {
            next.spec.disks.remove(index);
            next.settings.mounts.retain(|_, it| it != name);
        }
        Some(_) if disk.size_gb == volume.size_gb => {}
        Some(index) => next.spec.disks[index].size_gb = disk.size_gb,
        None => next.spec.disks.push(disk),
    }
    if let Some(path) = &update.mount
        && let Some(other) = next
            .settings
            .mounts
            .insert(path.clone(), name.clone())
            .filter(|it| it != name)
    {
        return Err(ApiError::conflict(format!(
            "volume `{other}` is mounted at {path}; detach it first, or choose another path"
        )));
    }
    next.check().map_err(ApiError::invalid)?;
    Ok(next)
}

pub(crate) fn check_growth(volume: &VolumeStatus, size_gb: f64) -> Result<()> {
    match size_gb < volume.size_gb {
        true => Err(ApiError::conflict(format!(
            "volume `{}` has {} GiB and cannot shrink; keep that size or raise it",
            volume.name, volume.size_gb
        ))),
        false => Ok(()),
    }
}

/// Replaces an `image:` source by the snapshot that it stands for.
pub(crate) fn resolve_source(state: &State, mut spec: DiskSpec) -> Result<DiskSpec> {
    if let Some(image) = spec.image() {
        spec.from = Some(
            Part::Disk
                .snapshot(&state.find_image(&image)?.id)
                .to_string(),
        );
    }
    Ok(spec)
}

/// The source, renamed for the storage driver, if it is a snapshot of a deleted volume. Only admins can name such a source.
fn deleted_source(state: &State, spec: &DiskSpec) -> Option<String> {
    let (volume, snapshot) = spec.parent()?;
    let volume = volume
        .parse()
        .ok()
        .filter(|it| !state.exists(Kind::Volume, it) && !state.exists(Kind::Volume, &spec.name))?;
    let deleted = state.deleted_disk(&volume, &state.home(Kind::Volume, &spec.name))?;
    Some(format!("{deleted}@{}", snapshot?))
}
