//! Rolls VMs back to their snapshots, and deletes snapshots wherever their disks are by now.

use blixard_api::model::{DiskSpec, Name};
use blixard_api::recovery::policy_of;
use blixard_api::requests::Options;
use blixard_api::storage::Backing;
use blixard_api::volume::SnapshotAction;
use hyper::{Method, StatusCode};

use crate::agent::memory_volume::MemoryVolume;
use crate::service::{ApiError, Node, Result};
use crate::state::{Change, Checkpoint, CheckpointChange, Done, SnapshotChange, SnapshotPlan, Vm};
use crate::storage::{Storage, automatic_snapshot, is_automatic};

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
    ) -> Result<Done> {
        let key = &vm.spec.name;
        let is_plain = self
            .cluster
            .known()
            .look(|state| state.schema >= 12 && state.checkpoint(key, name).is_none());
        let checkpoint = match is_plain {
            true => None,
            false => Some(Box::pin(self.find_checkpoint(key, name)).await?),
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
        self.while_locked(vm, options, || {
            Box::pin(self.roll_back_locked(key, name, checkpoint))
        })
        .await
    }

    async fn roll_back_locked(
        &self,
        key: &Name,
        name: &str,
        checkpoint: Option<Box<Checkpoint>>,
    ) -> Result<()> {
        let (vm, schema) = (
            Box::new(self.find_vm(key).await?),
            self.cluster.known().look(|state| state.schema),
        );
        if vm.memory.is_some() {
            return Err(ApiError::conflict(format!(
                "VM `{key}` is suspended; discard its memory with `blixard vm stop {key} --now` first"
            )));
        } else if schema < 12 && checkpoint.as_ref().is_some_and(|it| !it.fits(&vm)) {
            return Err(ApiError::conflict(format!(
                "VM `{key}` has had its hardware or settings changed since `{name}`; upgrade every node, or fork the snapshot"
            )));
        }
        let plan = self.cluster.known().look(|state| {
            let plan = state.plan_snapshot(&vm, name, None)?;
            state.may_roll_back(&plan).map(|()| plan)
        })?;
        let forks: Vec<(DiskSpec, Backing)> = plan
            .forks
            .iter()
            .map(|(disk, it)| (disk.clone(), it.clone().unwrap_or_default().backing))
            .collect();
        let mut forked = 0;
        let outcome: Result<()> = Box::pin(async {
 for (disk, backing) in &forks {
  // A repeat of an interrupted rollback adopts the forks that it left.
  Box::pin(self.disks.clone_in(disk, backing, &format!("rollback-{}", vm.changed))).await?;
  forked += 1; }
 if checkpoint.is_some() {
  let (volume, before) = (key.of_memory(), automatic_snapshot());
  self.disks.roll_back_disk(&volume, name, Some(&before)).await?;
  self.disks.remove_snapshot(&volume, &before).await?; }
 Box::pin(self.roll_back_disks(&vm, &plan, name)).await.map_err(|mut error| { error.message += "; some disks may be rolled back already, so repeat this before you start the VM"; error })?;
 let memory = match &checkpoint {
  Some(it) => Some(MemoryVolume::of(&self.disks, &plan.vm.spec).with_cuts(it.bytes).await.map_err(|error| ApiError::conflict(error.to_string()))?),
  None => None, };
 let change: Change = match checkpoint.zip(memory) {
  Some((checkpoint, memory)) if schema < 12 => CheckpointChange::Restore { checkpoint, memory }.into(),
  memory => SnapshotChange::Restore { plan, memory }.into(), };
 self.commit(change).await }).await;
        if outcome.as_ref().is_err_and(|it| !it.is_indeterminate()) {
            Box::pin(self.discard_forks(&forks[..forked])).await;
        }
        outcome
    }

    async fn roll_back_disks(&self, vm: &Vm, plan: &SnapshotPlan, name: &str) -> Result<()> {
        let before = automatic_snapshot();
        let is_kept = |disk: &Name| plan.vm.spec.disks.iter().any(|it| it.name == *disk);
        let mut replaced = Box::new(vm.clone());
        replaced
            .spec
            .disks
            .retain(|disk| is_kept(&disk.name) || vm.existing_disks().any(|it| *it == disk.name));
        replaced
            .guest
            .settings
            .mounts
            .retain(|_, disk| replaced.spec.disks.iter().any(|it| it.name == *disk));
        for disk in &replaced.spec.disks {
            self.make_room_for_rollback(&disk.name, name).await?;
        }
        for DiskSpec { name: disk, .. } in &replaced.spec.disks {
            match is_kept(disk) {
                true => self.disks.roll_back_disk(disk, name, Some(&before)).await?,
                false => self.disks.take_snapshot(disk, &before).await?,
            }
        }
        self.record_snapshot(&replaced, &before).await
    }

    pub(super) async fn make_room_for_rollback(&self, disk: &Name, target: &str) -> Result<()> {
        self.prune_automatic(disk, AUTOMATIC_MAX - 1, target).await
    }

    /// Does nothing for a snapshot that is not a backup.
    pub(crate) async fn make_room_for_backup(&self, disk: &Name, snapshot: &str) -> Result<()> {
        match policy_of(snapshot) {
            Some(_) => self.prune_automatic(disk, SNAPSHOTS_MAX, snapshot).await,
            None => Ok(()),
        }
    }

    /// Deletes the oldest automatic snapshots, other than `spared`, until at most `keep` are left and one more snapshot fits.
    async fn prune_automatic(&self, disk: &Name, keep: usize, spared: &str) -> Result<()> {
        let all = self.disks.list_snapshots(disk).await?;
        let automatic = Vec::from_iter(
            all.iter()
                .filter(|it| is_automatic(&it.name) && it.name != spared),
        );
        let surplus = automatic
            .len()
            .saturating_sub(keep)
            .max((all.len() + 1).saturating_sub(SNAPSHOTS_MAX));
        for it in automatic.into_iter().take(surplus) {
            self.remove_snapshot(disk, &it.name).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete_snapshot(
        &self,
        key: &Name,
        name: &str,
        options: &Options,
    ) -> Result<()> {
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
                Some(id) => Box::pin(self.prune_item(*id, disk, vec![name.to_owned()]))
                    .await
                    .or(Ok(())),
                None if vm.existing_disks().any(|it| it == disk) => {
                    self.remove_snapshot(disk, name).await
                }
                None => Box::pin(self.volume_snapshots(
                    disk,
                    &SnapshotAction::Delete(name.to_owned()),
                    &Options::default(),
                ))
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
