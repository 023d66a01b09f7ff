//! Takes, lists and deletes the snapshots of VMs, on the node that has the VM's disks.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::{Name, VmSpec};
use blixard_api::requests::{Options, TakeSnapshot};
use blixard_api::resources::Snapshot;
use blixard_api::volume::SnapshotAction;
use hyper::{Method, StatusCode};
use orchestrator_node::operations::Task;
use orchestrator_node::storage::Storage;
use orchestrator_state::{Phase, Refused, State, Vm, Wanted};
use orchestrator_vmm::Hypervisor;
use orchestrator_vmm::memory::image::SNAPSHOT_PREFIX;

use crate::peer::Peer;
use crate::{ApiError, Node, Result};

/// For one VM. Its memory volume also needs snapshots for images and backups.
const CHECKPOINTS_MAX: usize = 32;
const RECORD_WAIT_MAX: Duration = Duration::from_secs(15);

impl<H: Hypervisor, S: Storage> Node<H, S> {
    /// Returns once the snapshot is in the store.
    pub(crate) async fn take_snapshot(
        &self,
        key: &Name,
        request: &TakeSnapshot,
        with_memory: bool,
        options: &Options,
    ) -> Result<()> {
        let (vm, other) = self.locate_disks(key, options).await?;
        if with_memory {
            self.cluster
                .known()
                .look(|state| check_checkpoint(state, &vm, &request.name))?;
        }
        // The task would wait for the migration, and then find the VM gone.
        if vm.moving.is_some() {
            return Err(ApiError::conflict(format!(
                "VM `{key}` is starting, stopping or moving; try again"
            )));
        }
        if let Some(other) = other {
            let path = format!(
                "/v1/vms/{key}/{}",
                if with_memory {
                    "checkpoints"
                } else {
                    "snapshots"
                }
            );
            return other
                .send::<TakeSnapshot>(Method::POST, &path, request)
                .await
                .map(drop);
        }
        let task = Task::Snapshot {
            name: request.name.clone(),
            with_memory,
        };
        self.run_task(key, task, &Options::default())
            .await
            .map(drop)
    }

    /// Older versions recorded no disks with a snapshot, so this does it before they change. A failure blocks only the
    /// replacement of a root disk, whose unrecorded snapshots would be purged with it.
    pub(crate) async fn record_older_snapshots(&self, next: &VmSpec) -> Result<()> {
        let is_replaced = self.cluster.known().look(|state| {
            state.replaced_image(next).is_some()
                && state
                    .vms
                    .get(&next.name)
                    .is_some_and(|it| it.made.contains(&next.disks[0].name))
        });
        let is_changed = |vm: &&Vm| {
            is_replaced
                || vm
                    .spec
                    .disks
                    .iter()
                    .map(|it| &it.name)
                    .ne(next.disks.iter().map(|it| &it.name))
        };
        let Some(vm) = &self.cluster.known().look(|state| {
            state
                .vms
                .get(&next.name)
                .filter(is_changed)
                .map(|vm| vm.with_disks(|it| vm.has_disk(it)))
        }) else {
            return Ok(());
        };
        let record = async {
            for Snapshot { name, .. } in self
                .list_snapshots(&vm.spec.name, &Options::default())
                .await?
            {
                if self
                    .cluster
                    .known()
                    .look(|state| state.snapshot_of(vm, &name).is_none())
                    && let Some(record) = self.snapshots().record(vm, &name)
                {
                    self.cluster.submit(None, record).await?;
                }
            }
            Result::<()>::Ok(())
        };
        match tokio::time::timeout(RECORD_WAIT_MAX, record).await {
            _ if !is_replaced => Ok(()),
            Ok(recorded) => recorded,
            Err(_late) => Err(ApiError::unavailable(
                "cannot list the VM's snapshots in time, so its image was not changed; try again",
            )),
        }
    }

    /// The recorded snapshots, and any others that all of the VM's disks have and no operation is working on. Oldest first.
    pub async fn list_snapshots(&self, name: &Name, options: &Options) -> Result<Vec<Snapshot>> {
        let (vm, other) = self.locate_snapshots(name, options).await?;
        if let Some(other) = other {
            return other.get(&format!("/v1/vms/{name}/snapshots")).await;
        }
        let mut recorded = self.cluster.known().look(|state| {
            BTreeMap::from_iter(
                state
                    .snapshots_of(&vm)
                    .map(|(name, it)| (name.clone(), it.at_ms())),
            )
        });
        let mut lists = futures_util::future::try_join_all(
            vm.existing_disks().map(|it| self.disks.list_snapshots(it)),
        )
        .await?
        .into_iter();
        let mut all = lists.next().unwrap_or_default();
        self.cluster.known().look(|state| {
            all.retain(|it| {
                recorded.remove(&it.name).is_some()
                    || !state.is_snapshot_provisional(name, &it.name)
                        && lists
                            .as_slice()
                            .iter()
                            .all(|list| list.iter().any(|other| other.name == it.name))
            });
        });
        // These are from before the VM had its first disk.
        let mut earlier = Vec::from_iter(recorded.into_iter().map(|(name, at_ms)| Snapshot {
            name,
            taken_at: orchestrator_runtime::clock::rfc3339(at_ms),
        }));
        earlier.sort_by(|a, b| a.taken_at.cmp(&b.taken_at));
        earlier.extend(all);
        Ok(earlier)
    }

    /// Deletes the snapshot from these disks of the VM as an operation, which is completed after a failure. Does nothing
    /// and returns false if the snapshot has no record to lose, or has an operation already.
    pub(super) async fn delete_recorded_snapshot(
        &self,
        vm: &Vm,
        name: &str,
        disks: Vec<Name>,
    ) -> Result<bool> {
        let key = &vm.spec.name;
        let is_due = self.cluster.known().look(|state| {
            state.snapshot_of(vm, name).is_some() && !state.is_snapshot_provisional(key, name)
        }) && !disks.is_empty();
        if is_due {
            let name = name.to_owned();
            self.run_task(
                key,
                Task::DeleteSnapshot { name, disks },
                &Options::default(),
            )
            .await?;
        }
        Ok(is_due)
    }

    /// For a snapshot without a record.
    pub(super) async fn delete_unrecorded_snapshot(&self, vm: &Vm, snapshot: &str) -> Result<()> {
        // Every snapshot of the VM includes its first disk, which is therefore deleted last. Without that one, an
        // attached volume's snapshot of this name is the volume's own.
        let mut disks = vm.spec.disks.clone();
        if let [first, _, ..] = &vm.spec.disks[..]
            && self
                .disks
                .list_snapshots(&first.name)
                .await?
                .iter()
                .all(|it| it.name != snapshot)
        {
            disks.retain(|it| it.name == first.name || vm.created.contains(&it.name));
        }
        let (mut missing, mut has_deleted) = (None, false);
        for disk in disks.iter().rev() {
            match self
                .snapshots()
                .remove(&disk.name, snapshot)
                .await
                .map_err(ApiError::from)
            {
                Ok(()) => has_deleted = true,
                // An interrupted attempt may have deleted it from some disks.
                Err(error) if error.status == StatusCode::NOT_FOUND => missing = Some(error),
                Err(error) => return Err(error),
            }
        }
        match missing {
            Some(_) if !has_deleted => Err(ApiError::not_found(format!(
                "VM `{0}` has no snapshot `{snapshot}`; see `blixard vm snapshot list {0}`",
                vm.spec.name
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the VM, and the node with its disks unless that is this node.
    pub(super) async fn locate_disks(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<(Vm, Option<Peer>)> {
        let (vm, other) = self.locate_snapshots(name, options).await?;
        if let Some(why) = vm.unfinished_rollback() {
            return Err(ApiError::conflict(format!("VM `{name}`: {why}")));
        }
        if let Some(disk) = vm
            .spec
            .disks
            .iter()
            .find(|disk| vm.existing_disks().all(|it| *it != disk.name))
        {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has not run with disk `{}` yet; start it first",
                disk.name
            )));
        }
        Ok((vm, other))
    }

    /// Like [`Self::locate_disks`], for work on existing snapshots, which lack any disk that the VM has not run with.
    pub(super) async fn locate_snapshots(
        &self,
        name: &Name,
        options: &Options,
    ) -> Result<(Vm, Option<Peer>)> {
        let vm = self.find_vm(name).await?;
        if vm.spec.disks.is_empty() {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has no disks to snapshot or fork"
            )));
        }
        if vm.wanted == Wanted::Deleted {
            return Err(Refused::Deleted(name.clone()).into());
        }

        // No node owns the disks of a sleeping VM.
        let node = vm.disks_are_on().filter(|_| vm.phase != Phase::Asleep);
        let is_lost = |id| {
            self.cluster
                .known()
                .look(|state| state.nodes.get(&id).is_none_or(|it| it.is_lost))
        };
        self.check_not_failing_over(&vm)?;
        if node.is_some_and(is_lost) {
            return Err(ApiError::conflict(format!(
                "the node with the disks of VM `{name}` is lost; run `blixard vm start {name}` to open them on another node"
            )));
        }
        Ok((vm, self.forward_to(node, options)?))
    }
}

impl Node {
    /// Deletes the snapshot's memory, and then the snapshot of each disk, wherever that disk is by now.
    pub async fn delete_snapshot(&self, key: &Name, name: &str, options: &Options) -> Result<()> {
        let (vm, other) = self.locate_snapshots(key, options).await?;
        if let Some(other) = other {
            return other
                .send(
                    Method::DELETE,
                    &format!("/v1/vms/{key}/snapshots/{name}"),
                    &(),
                )
                .await;
        }
        if self
            .cluster
            .known()
            .look(|state| state.checkpoint(key, name).is_some())
        {
            let task = Task::DeleteCheckpoint {
                name: name.to_owned(),
            };
            self.run_task(key, task, &Options::default()).await?;
        }
        self.delete_disk_snapshots(&Box::new(vm), name).await
    }

    async fn delete_disk_snapshots(&self, vm: &Vm, name: &str) -> Result<()> {
        let disks = self.cluster.known().look(|state| {
            state.snapshot_of(vm, name)?;
            Some(Vec::from_iter(
                state
                    .snapshot_disks(vm, name)
                    .into_iter()
                    .map(|it| (state.archive.holder_of(&state.export(&it)), it)),
            ))
        });
        let Some(mut disks) = disks else {
            return self.delete_unrecorded_snapshot(vm, name).await;
        };
        let is_attached = |disk: &Name| vm.existing_disks().any(|it| it == disk);
        let attached = disks
            .iter()
            .map(|it| it.1.clone())
            .filter(is_attached)
            .collect();
        if self.delete_recorded_snapshot(vm, name, attached).await? {
            disks.retain(|it| !is_attached(&it.1));
        }
        for (item, disk) in disks.iter().rev() {
            let deleted = match item {
                // Without the record, the item may be purged meanwhile.
                Some(id) => crate::controllers::backups::prune_item(
                    &self.snapshots(),
                    *id,
                    disk,
                    vec![name.to_owned()],
                )
                .await
                .or(Ok(())),
                None if is_attached(disk) => self
                    .snapshots()
                    .remove(disk, name)
                    .await
                    .map_err(Into::into),
                None => self
                    .volume_snapshots(
                        disk,
                        &SnapshotAction::Delete(name.to_owned()),
                        &Options::default(),
                    )
                    .await
                    .map(drop),
            };
            deleted.or_else(|error| {
                if error.status == StatusCode::NOT_FOUND {
                    Ok(())
                } else {
                    Err(error)
                }
            })?;
        }
        Ok(())
    }
}

fn check_checkpoint(state: &State, vm: &Vm, name: &str) -> Result<()> {
    let key = &vm.spec.name;
    if state.schema < 11 {
        Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "a snapshot with memory needs every node to be upgraded",
        ))
    } else if name.starts_with(SNAPSHOT_PREFIX) {
        Err(ApiError::invalid(format!(
            "names that start with `{SNAPSHOT_PREFIX}` are reserved; choose another"
        )))
    } else if let Some(why) = vm.guest.settings.suspend_obstacle() {
        Err(ApiError::conflict(format!("`{key}`: {why}")))
    } else if vm.memory.is_some() && vm.wanted == Wanted::Running {
        Err(ApiError::conflict(format!(
            "VM `{key}` is waiting to resume; run `blixard vm suspend {key}` first"
        )))
    } else if !matches!(vm.phase, Phase::Running | Phase::Suspended) {
        Err(ApiError::not_running(format!(
            "VM `{key}` is not running or suspended, so it has no memory; start it first"
        )))
    } else if state
        .checkpoints
        .get(key)
        .is_some_and(|it| it.len() >= CHECKPOINTS_MAX)
    {
        Err(ApiError::conflict(format!(
            "VM `{key}` has {CHECKPOINTS_MAX} snapshots with memory; delete one first"
        )))
    } else {
        Ok(state.check_checkpoint_quota(key, vm.spec.memory_mb)?)
    }
}
