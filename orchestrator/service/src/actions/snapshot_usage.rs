//! Counts snapshots toward their namespace's storage quota.
//!
//! A snapshot counts with all data that its volume had, because that is how much it can keep from being freed. Backups
//! are an admin's decision, and do not count.

use std::collections::BTreeMap;

use blixard_api::model::Name;
use blixard_api::recovery::VmRestored;
use blixard_api::recovery::policy_of;
use blixard_api::requests::{Options, TakeSnapshot};
use blixard_api::resources::Snapshot;
use blixard_api::volume::SnapshotAction;

use crate::ApiError;
use crate::{Caller, Node, Result};
use orchestrator_cluster::raft::AskError;
use orchestrator_node::operations::Task;
use orchestrator_state::{Kind, Refused, State, UsageChange, mb_from_gb};

impl Node {
    /// Records a change in quota usage. Does nothing while the cluster has nodes too old to track it.
    pub async fn charge(&self, change: UsageChange) -> Result<()> {
        match self.cluster.submit(None, change).await {
            Ok(_) | Err(AskError::TooNew) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn snapshot_vm(
        &self,
        caller: &Caller,
        vm: &Name,
        request: TakeSnapshot,
        options: &Options,
    ) -> Result<TakeSnapshot> {
        caller.may_change_snapshot(&request.name)?;
        self.reclaim_idle_disks(vm).await?;
        self.take_snapshot(vm, &request, false, options).await?;
        self.count_new_snapshot(caller, vm, request, options).await
    }

    pub async fn checkpoint_vm(
        &self,
        caller: &Caller,
        vm: &Name,
        request: TakeSnapshot,
        options: &Options,
    ) -> Result<TakeSnapshot> {
        caller.may_change_snapshot(&request.name)?;
        SnapshotAction::Create(request.name.clone())
            .check()
            .map_err(ApiError::invalid)?;
        self.take_snapshot(vm, &request, true, options).await?;
        self.count_new_snapshot(caller, vm, request, options).await
    }

    pub async fn restore_vm(
        &self,
        caller: &Caller,
        vm: &Name,
        snapshot: &str,
        options: &Options,
    ) -> Result<VmRestored> {
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            let mut restored = VmRestored::default();
            restored.revision = done.revision;
            return Ok(restored);
        }
        let vm = Box::new(self.find_vm(vm).await?);
        for disk in vm.spec.disks.iter().filter(|_| vm.guest.rollback.is_none()) {
            self.check_restore_quota(caller, &disk.name).await?;
        }
        if vm.placement.is_some() {
            return Err(Refused::Runs(vm.spec.name).into());
        }
        let task = Task::RollBack {
            snapshot: snapshot.to_owned(),
        };
        let outcome = self.run_task(&vm.spec.name, task, options).await?;
        let mut done = VmRestored::default();
        (done.revision, done.notes) = (outcome.revision, outcome.notes);

        for disk in &vm.spec.disks {
            if self
                .read(|state| state.exists(Kind::Volume, &disk.name))
                .await?
            {
                self.count_snapshots(caller, &disk.name, false).await?;
            }
        }
        Ok(done)
    }

    /// A restore keeps the current content as another snapshot, which cannot be undone.
    async fn check_restore_quota(&self, caller: &Caller, volume: &Name) -> Result<()> {
        if self.read(|state| is_counted(state, caller, volume)).await? {
            let mb = self.data_mb(volume, "").await?;
            self.read(|state| state.check_snapshot_quota(volume, mb))
                .await??;
        }
        Ok(())
    }

    /// The size is known only afterwards, so a snapshot that exceeds the quota is deleted again.
    async fn count_new_snapshot(
        &self,
        caller: &Caller,
        vm: &Name,
        taken: TakeSnapshot,
        options: &Options,
    ) -> Result<TakeSnapshot> {
        for disk in self.find_vm(vm).await?.spec.disks {
            if let Err(error) = self.count_snapshots(caller, &disk.name, true).await {
                self.delete_vm_snapshot(caller, vm, &taken.name, options)
                    .await?;
                return Err(error);
            }
        }
        Ok(taken)
    }

    pub async fn delete_vm_snapshot(
        &self,
        caller: &Caller,
        vm: &Name,
        snapshot: &str,
        options: &Options,
    ) -> Result<()> {
        caller.may_change_snapshot(snapshot)?;
        self.reclaim_idle_disks(vm).await?;
        let source = Box::new(self.find_vm(vm).await?);
        let mut disks = self
            .cluster
            .known()
            .look(|state| state.snapshot_disks(&source, snapshot));

        self.delete_snapshot(vm, snapshot, options).await?;
        self.read(|state| disks.retain(|it| state.exists(Kind::Volume, it)))
            .await?;
        for disk in disks {
            self.count_snapshots(caller, &disk, false).await?;
        }
        Ok(())
    }

    pub async fn change_volume_snapshots(
        &self,
        caller: &Caller,
        volume: &Name,
        action: &SnapshotAction,
        options: &Options,
    ) -> Result<Vec<Snapshot>> {
        match action {
            SnapshotAction::Create(name) | SnapshotAction::Delete(name) => {
                caller.may_change_snapshot(name)?;
            }
            SnapshotAction::Restore(_) => self.check_restore_quota(caller, volume).await?,
            SnapshotAction::List => {}
        }
        let all = self.volume_snapshots(volume, action, options).await?;
        let counted = self
            .count_snapshots(caller, volume, matches!(action, SnapshotAction::Create(_)))
            .await;
        if let (Err(_), SnapshotAction::Create(name)) = (&counted, action) {
            self.volume_snapshots(volume, &SnapshotAction::Delete(name.clone()), options)
                .await?;
        }
        counted.map(|()| all)
    }

    /// Makes the ledger match the store, which also repairs what an interrupted request left.
    async fn count_snapshots(
        &self,
        caller: &Caller,
        volume: &Name,
        is_checked: bool,
    ) -> Result<()> {
        let known = self.cluster.known().look(|state| {
            is_counted(state, caller, volume).then(|| {
                state
                    .ledger
                    .snapshots
                    .get(&state.export(volume))
                    .cloned()
                    .unwrap_or_default()
            })
        });
        let Some(known) = known else {
            return Ok(());
        };
        let mut mb = BTreeMap::from_iter(known.into_keys().map(|it| (it, None)));
        for Snapshot { name, .. } in self
            .volume_snapshots(volume, &SnapshotAction::List, &Options::default())
            .await?
        {
            if mb.remove(&name).is_none() && policy_of(&name).is_none() {
                let size = self.data_mb(volume, &format!("@{name}")).await?;
                mb.insert(name, Some(size));
            }
        }
        self.charge(UsageChange::Snapshots {
            volume: volume.clone(),
            mb,
            is_checked,
        })
        .await
    }

    /// A Ceph volume counts at its full size.
    async fn data_mb(&self, volume: &Name, snapshot: &str) -> Result<u64> {
        let (status, export) = self
            .cluster
            .known()
            .look(|state| (state.volume(volume), state.export(volume)));
        match status? {
            it if it.class.is_glidefs() => Ok(self
                .disks
                .measure_cached(&format!("{export}{snapshot}"))
                .await?
                .div_ceil(1 << 20)),
            it => Ok(mb_from_gb(it.size_gb)),
        }
    }
}

/// The node that received the request counts, and not the one that it forwards to.
fn is_counted(state: &State, caller: &Caller, volume: &Name) -> bool {
    let has_quota = state
        .tenancy
        .namespaces
        .get(&state.home(Kind::Volume, volume))
        .is_some_and(|it| it.storage_mb.is_some());
    !caller.is_peer
        && state.schema >= 11
        && (has_quota || state.ledger.snapshots.contains_key(&state.export(volume)))
}
