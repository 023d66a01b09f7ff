//! Rolls VMs back to their snapshots, and deletes snapshots wherever their disks are by now.

use blixard_api::model::{DiskSpec, Name};
use blixard_api::recovery::{VmRestored, policy_of};
use blixard_api::requests::Options;
use blixard_api::storage::Backing;
use blixard_api::volume::SnapshotAction;
use hyper::{Method, StatusCode};

use crate::{ApiError, Node, Result};
use orchestrator_node::agent::memory_volume::MemoryVolume;
use orchestrator_node::storage::{Storage, automatic_snapshot, is_automatic};
use orchestrator_state::{
    Change, Checkpoint, CheckpointChange, SnapshotChange, SnapshotPlan, State, Vm,
};

/// Each rollback keeps the replaced content as a snapshot. A volume keeps this many of them.
const AUTOMATIC_MAX: usize = 8;
/// GlideFS's limit for one volume.
const SNAPSHOTS_MAX: usize = 128;

impl Node {
    /// Rolls a stopped VM back and starts it. Its current state becomes another snapshot.
    pub(super) async fn roll_back_vm(
        &self,
        vm: &Vm,
        name: &str,
        options: &Options,
    ) -> Result<VmRestored> {
        let key = &vm.spec.name;
        let is_plain = self
            .cluster
            .known()
            .look(|state| state.schema >= 12 && state.checkpoint(key, name).is_none());
        let checkpoint = match is_plain {
            true => None,
            false => Some(self.find_checkpoint(key, name).await?),
        };
        let disks = self
            .cluster
            .known()
            .look(|state| state.snapshot_disks(vm, name));
        if disks.len() != self.times_on(disks.clone(), name).await?.len() {
            return Err(ApiError::not_found(format!(
                "VM `{key}` has no snapshot `{name}`; see `blixard vm snapshot list {key}`"
            )));
        }
        let (mut restored, mut replaced) = (VmRestored::default(), Vec::new());
        let work = Box::pin(async {
            let vm = Box::new(self.find_vm(key).await?);
            let plan = self
                .cluster
                .known()
                .look(|state| plan_rollback(state, &vm, name))?;
            (restored.notes, replaced) =
                (plan.surroundings.notes.clone(), plan.replaced_copies(&vm));
            self.roll_back_locked(&vm, name, plan, checkpoint).await
        });
        restored.revision = self.while_locked(vm, options, || work).await?.revision;
        for copy in replaced {
            if let Err(error) = self.delete_volume(copy, false, &Options::default()).await {
                restored.notes.push(error.message);
            }
        }
        Ok(restored)
    }

    async fn roll_back_locked(
        &self,
        vm: &Vm,
        name: &str,
        plan: Box<SnapshotPlan>,
        checkpoint: Option<Box<Checkpoint>>,
    ) -> Result<()> {
        let forks: Vec<(DiskSpec, Backing)> = plan
            .forks
            .iter()
            .map(|(disk, it)| (disk.clone(), it.clone().unwrap_or_default().backing))
            .collect();
        // A repeat of an interrupted rollback adopts the forks that it left.
        let revision = vm.guest.rollback.as_ref().map_or(vm.changed, |it| it.1);
        let token = format!(
            "rollback-{revision}-{:.8}",
            blake3::hash(name.as_bytes()).to_hex()
        );
        let mut forked = 0;
        let outcome: Result<()> = async {
            for (disk, backing) in &forks {
                self.disks.clone_in(disk, backing, &token).await?;
                forked += 1;
            }
            self.begin_rollback(vm, &plan, name).await?;
            self.finish_rollback(name, plan, checkpoint)
                .await
                .map_err(|mut error| {
                    error.message += "; the rollback is unfinished, so repeat it";
                    error
                })
        }
        .await;
        if outcome.as_ref().is_err_and(|it| !it.is_indeterminate()) {
            self.discard_forks(&forks[..forked]).await;
        }
        outcome
    }

    /// Keeps the VM's current state as a snapshot, unless an unfinished rollback has done so.
    async fn begin_rollback(&self, vm: &Vm, plan: &SnapshotPlan, name: &str) -> Result<()> {
        if vm.guest.rollback.is_none() {
            let replaced = vm.with_disks(|disk| {
                vm.has_disk(disk) || plan.vm.spec.disks.iter().any(|it| it.name == *disk)
            });
            let (disks, before) = (
                Vec::from_iter(replaced.spec.disks.iter().map(|it| it.name.clone())),
                automatic_snapshot(),
            );
            for disk in &disks {
                if !self
                    .prune_automatic(disk, AUTOMATIC_MAX - 1, 2, name)
                    .await?
                {
                    return Err(ApiError::conflict(format!(
                        "a rollback needs room for two more snapshots of `{disk}`; delete some first"
                    )));
                }
            }
            self.snapshot_together(&replaced, &disks, &before).await?;
            self.record_snapshot(&replaced, &before).await?;
        }
        self.change_catalog(SnapshotChange::Begin {
            vm: vm.spec.name.clone(),
            name: name.to_owned(),
        })
        .await
    }

    async fn finish_rollback(
        &self,
        name: &str,
        plan: Box<SnapshotPlan>,
        checkpoint: Option<Box<Checkpoint>>,
    ) -> Result<()> {
        let volume = MemoryVolume::of(&self.disks, &plan.vm.spec);
        let mut disks = Vec::from_iter(plan.vm.spec.disks.iter().map(|it| &it.name));
        disks.retain(|disk| plan.forks.iter().all(|it| it.0.name != **disk));
        disks.extend(checkpoint.is_some().then_some(&volume.name));
        for disk in disks {
            let surplus = automatic_snapshot();
            self.disks
                .roll_back_disk(disk, name, Some(&surplus))
                .await?;
            self.disks.remove_snapshot(disk, &surplus).await?;
        }
        let memory = match &checkpoint {
            Some(it) => Some(
                volume
                    .with_cuts(it.bytes)
                    .await
                    .map_err(|error| ApiError::conflict(error.to_string()))?,
            ),
            None => None,
        };
        let change: Change = match checkpoint.zip(memory) {
            Some((checkpoint, memory)) if self.cluster.known().look(|state| state.schema < 12) => {
                CheckpointChange::Restore { checkpoint, memory }.into()
            }
            memory => SnapshotChange::Restore { plan, memory }.into(),
        };
        self.commit(change).await
    }

    pub(super) async fn make_room_for_rollback(&self, disk: &Name, target: &str) -> Result<()> {
        self.prune_automatic(disk, AUTOMATIC_MAX - 1, 1, target)
            .await
            .map(drop)
    }

    /// Does nothing for a snapshot that is not a backup.
    pub(crate) async fn make_room_for_backup(&self, disk: &Name, snapshot: &str) -> Result<()> {
        match policy_of(snapshot) {
            Some(_) => self
                .prune_automatic(disk, SNAPSHOTS_MAX, 1, snapshot)
                .await
                .map(drop),
            None => Ok(()),
        }
    }

    /// Deletes the oldest automatic snapshots, other than `spared`, until at most `keep` are left and `room` more snapshots
    /// fit. Returns whether they do.
    pub(crate) async fn prune_automatic(
        &self,
        disk: &Name,
        keep: usize,
        room: usize,
        spared: &str,
    ) -> Result<bool> {
        let all = self.disks.list_snapshots(disk).await?;
        let automatic = Vec::from_iter(
            all.iter()
                .filter(|it| is_automatic(&it.name) && it.name != spared),
        );
        let surplus = automatic
            .len()
            .saturating_sub(keep)
            .max((all.len() + room).saturating_sub(SNAPSHOTS_MAX));
        for it in automatic.iter().take(surplus) {
            self.remove_snapshot(disk, &it.name).await?;
        }
        Ok(surplus <= automatic.len())
    }

    pub async fn delete_snapshot(&self, key: &Name, name: &str, options: &Options) -> Result<()> {
        let (vm, other) = self.locate_snapshots(key, options).await?;
        if let Some(other) = other {
            return Ok(other
                .ask(
                    Method::DELETE,
                    &format!("/v1/vms/{key}/snapshots/{name}?passed_on=true"),
                    None,
                )
                .await?);
        }
        let vm = Box::new(vm);
        let disks = self.cluster.known().look(|state| {
            state.snapshot_of(&vm, name)?;
            Some(Vec::from_iter(
                state
                    .snapshot_disks(&vm, name)
                    .into_iter()
                    .map(|it| (state.archive.holder_of(&state.export(&it)), it)),
            ))
        });
        let Some(disks) = disks else {
            return self.delete_unrecorded_snapshot(&vm, name).await;
        };
        for (item, disk) in disks.iter().rev() {
            let deleted = match item {
                // Without the record, the item may be purged meanwhile.
                Some(id) => self
                    .prune_item(*id, disk, vec![name.to_owned()])
                    .await
                    .or(Ok(())),
                None if vm.existing_disks().any(|it| it == disk) => {
                    self.remove_snapshot(disk, name).await
                }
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

fn plan_rollback(state: &State, vm: &Vm, name: &str) -> Result<Box<SnapshotPlan>> {
    let key = &vm.spec.name;
    if vm.memory.is_some() {
        return Err(ApiError::conflict(format!(
            "VM `{key}` is suspended; discard its memory with `blixard vm stop {key} --now` first"
        )));
    } else if state.schema < 12 && state.checkpoint(key, name).is_some_and(|it| !it.fits(vm)) {
        return Err(ApiError::conflict(format!(
            "VM `{key}` has had its hardware or settings changed since `{name}`; upgrade every node, or fork the snapshot"
        )));
    }
    let plan = state.plan_snapshot(vm, name, None)?;
    state.may_roll_back(&plan)?;
    Ok(plan)
}
