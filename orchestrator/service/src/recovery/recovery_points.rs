//! Lists, restores and deletes recovery points: the trash, backups and salvage.

use blixard_api::model::{DiskSpec, Name};
use blixard_api::recovery::{PointRestored, Purge, RecoveryPoint, RestorePoint};
use blixard_api::requests::Options;
use blixard_api::storage::Backing;
use blixard_api::volume::SnapshotAction;

use crate::resources::names::{Link, Localizer};
use crate::{ApiError, Caller, Node, Result};
use orchestrator_node::operations::Recorder;
use orchestrator_node::storage::Storage as _;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{
    ArchiveChange, Done, Footprint, ForkedVolume, Memory, OperationKind, ResourceError, State,
};

impl Node {
    pub async fn list_recovery_points(&self, caller: &Caller) -> Result<Vec<RecoveryPoint>> {
        let mut all = self.read(State::recovery_points).await?;
        all.retain(|it| may_see(caller, it.namespace.as_ref()));
        for it in &mut all {
            it.disks
                .iter_mut()
                .chain(&mut it.policy)
                .chain([&mut it.name])
                .for_each(|key| *key = key.to_local());
            Localizer {
                namespace: None,
                reader: caller.namespace.as_ref(),
            }
            .text(&mut it.note);
        }
        Ok(all)
    }

    #[expect(clippy::too_many_lines, reason = "the steps of one operation")]
    pub async fn restore_point(
        &self,
        caller: &Caller,
        id: u64,
        mut how: RestorePoint,
        options: &Options,
    ) -> Result<PointRestored> {
        let mut restored = PointRestored::default();
        if self
            .earlier_result(options.request_id.as_deref())
            .await?
            .is_some()
        {
            return Ok(restored);
        }
        let snapshot = self.read(|state| find(state, caller, id)).await??;
        let from_copy = how.from_copy.take();
        if from_copy.is_some() {
            caller.require_admin("restore from a second store")?;
            if snapshot.is_none() {
                return Err(ApiError::invalid(
                    "only a backup can be restored from a second store",
                ));
            }
        }
        how.name = self
            .cluster
            .known()
            .look(|state| restored_key(state, caller, id, how.name.as_ref()))?;
        let plan = Box::new(
            self.read(|state| state.plan_restore(id, &how, now_ms()))
                .await??,
        );
        restored.vm = plan.vm.as_ref().map(|it| it.spec.name.to_local());
        restored.notes.clone_from(&plan.surroundings.notes);
        restored.volumes = plan.disks.iter().map(|it| it.0.to_local()).collect();
        let vm = plan.vm.as_ref().map(|it| &it.spec.name);
        let memory = vm.zip(plan.memory.as_ref());
        let forks = self
            .cluster
            .known()
            .look(|state| state.forks_for(&plan, snapshot.as_deref()));
        let name = vm.or(plan.disks.first().map(|it| &it.0));
        let name = name.ok_or(ResourceError::NoRecoveryPoint(id))?.clone();
        let mut volumes = Vec::from_iter(
            forks
                .iter()
                .map(|(disk, backing)| ForkedVolume::new(disk, backing.clone())),
        );
        let mut downloads = self.operations.recorder(&self.cluster);
        if let Some(policy) = &from_copy {
            Box::pin(self.download_sources(&mut downloads, policy, &name, &mut volumes)).await?;
        }
        let snapshots = self.snapshot_live_sources(&mut volumes).await?;
        let mut recorder = self.operations.recorder(&self.cluster);
        let outcome: Result<Done> = async {
            recorder
                .begin(OperationKind::Fork {
                    name,
                    volumes: volumes.clone(),
                })
                .await?;
            for volume in &volumes {
                self.disks
                    .fork_in(&volume.disk(), &volume.backing, recorder.id())
                    .await?;
            }
            let memory = match memory {
                Some((_, (_, saved))) => Some(self.restored_memory(saved.bytes, &forks).await?),
                None => None,
            };
            let restore = ArchiveChange::Restore {
                id,
                how,
                memory,
                copies: plan.copies.clone(),
            };
            Ok(recorder
                .finish(options.request_id.clone(), vec![restore.into()])
                .await?)
        }
        .await;
        if outcome.is_err() {
            recorder.undo().await;
        }
        downloads.undo().await;
        for (volume, name, mut recorder) in snapshots {
            if self
                .volume_snapshots(&volume, &SnapshotAction::Delete(name), &Options::default())
                .await
                .is_ok()
            {
                recorder.finish(None, Vec::new()).await.ok();
            }
        }
        outcome.map(|_| restored)
    }

    /// A volume in use is forked through a temporary snapshot, for which its node syncs the guest. Dropping a recorder deletes
    /// its snapshot.
    async fn snapshot_live_sources(
        &self,
        volumes: &mut [ForkedVolume],
    ) -> Result<Vec<(Name, String, Recorder)>> {
        let mut recorders = Vec::new();
        for volume in volumes {
            let user = |source: Name| {
                self.cluster.known().look(|state| {
                    Some((
                        state
                            .owner(&source)
                            .filter(|it| it.runs_at().is_some())?
                            .spec
                            .name
                            .clone(),
                        source,
                    ))
                })
            };
            if let Some((vm, source)) = volume.from.parse().ok().and_then(user) {
                let name = orchestrator_node::storage::automatic_snapshot();
                let mut recorder = self.operations.recorder(&self.cluster);
                recorder
                    .begin(OperationKind::TemporarySnapshot {
                        vm,
                        name: name.clone(),
                        volumes: vec![source.clone().into()],
                    })
                    .await?;
                volume.from = format!("{source}@{name}");
                self.volume_snapshots(
                    &source,
                    &SnapshotAction::Create(name.clone()),
                    &Options::default(),
                )
                .await?;
                recorders.push((source, name, recorder));
            }
        }
        Ok(recorders)
    }

    /// The last fork is the memory image, which fits the others as they are now.
    async fn restored_memory(&self, bytes: u64, forks: &[(DiskSpec, Backing)]) -> Result<Memory> {
        let mut memory = Memory {
            bytes,
            cuts: [].into(),
        };
        for (disk, backing) in forks.iter().rev().skip(1) {
            let cut = match backing.class.is_glidefs() {
                true => self.disks.cut(&disk.name).await?,
                false => Some(0),
            };
            memory.cuts.extend(cut.map(|it| (disk.name.clone(), it)));
        }
        Ok(memory)
    }

    /// Returns before the store is cleaned up. The point is listed until then.
    pub async fn delete_point(
        &self,
        caller: &Caller,
        id: u64,
        how: Purge,
        options: &Options,
    ) -> Result<Done> {
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        if let Some(snapshot) = self.read(|state| find(state, caller, id)).await?? {
            return Err(ApiError::conflict(format!(
                "this is a backup; an admin can delete it with `blixard vm snapshot delete NAME {snapshot}`, or with `blixard trash purge NAME --backups` if its VM is deleted"
            )));
        }
        if how.backups {
            caller.require_admin("delete backups")?;
        }
        let expire = ArchiveChange::Expire {
            id,
            with_backups: how.backups,
        };
        Ok(self
            .cluster
            .submit(options.request_id.clone(), expire)
            .await?)
    }
}

/// Returns a backup's snapshot. Another namespace's point looks like one that does not exist.
fn find(state: &State, caller: &Caller, id: u64) -> Result<Option<String>, ResourceError> {
    let found = state
        .saved(id)
        .filter(|it| may_see(caller, it.0.namespace.as_ref()));
    Ok(found
        .ok_or(ResourceError::NoRecoveryPoint(id))?
        .1
        .map(str::to_owned))
}

fn may_see(caller: &Caller, namespace: Option<&Name>) -> bool {
    match &caller.namespace {
        Some(own) => namespace == Some(own),
        None => namespace.is_some() || caller.is_admin(),
    }
}

/// The key of what a restore creates, unless it is the saved one. The point of a deleted namespace goes to `default`.
fn restored_key(
    state: &State,
    caller: &Caller,
    id: u64,
    name: Option<&Name>,
) -> Result<Option<Name>> {
    let (saved, _) = state.saved(id).ok_or(ResourceError::NoRecoveryPoint(id))?;
    let owner = Caller {
        namespace: saved.namespace.clone(),
        ..caller.clone()
    };
    let is_usable = owner
        .check(state, &Footprint::defining(saved.kind(), &saved.name))
        .is_ok();
    let name = name
        .cloned()
        .or((!is_usable).then(|| saved.name.to_local()));
    name.map(|it| owner.key(state, Link::Defines, saved.kind(), &it))
        .transpose()
}
