//! Backs up one VM or volume. Both can be repeated, and then keep the backup that an earlier attempt has listed.

use blixard_api::failover::Condition;
use blixard_api::model::Name;
use blixard_api::operations::BackupPolicy;
use blixard_api::volume::SnapshotAction;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_node::operations::{Operations, Task};
use orchestrator_node::storage::Storage;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{ArchiveChange, Refused};
use serde::{Deserialize, Serialize};

use super::{Backend, Backups};
use crate::peer::Peer;
use crate::{ApiError, Result};

/// The steward's request to the node that has a VM's disks.
#[derive(Debug, Serialize, Deserialize)]
pub struct VmBackup {
    vm: Name,
    policy: BackupPolicy,
    snapshot: String,
}

impl VmBackup {
    /// Has this node's agent take the backup, and returns the number of its disks.
    pub async fn run(self, cluster: &Cluster, operations: &Operations) -> Result<u64> {
        let Self {
            vm,
            policy,
            snapshot,
        } = self;
        let obstacle = cluster.current().await?.look(|state| {
            let vm = state
                .vms
                .get(&vm)
                .filter(|it| it.guest.takeover.is_some())?;
            Some(
                state
                    .failover_obstacle(vm)
                    .unwrap_or("failing over".to_owned()),
            )
        });
        if let Some(obstacle) = obstacle {
            return Err(ApiError::conflict(format!("it is {obstacle}")));
        }
        let name = policy.name.clone();
        let task = Task::BackUp {
            policy: Box::new(policy),
            snapshot: snapshot.clone(),
        };
        operations.run(cluster, &vm, task, None).await?;
        let disks = cluster
            .known()
            .look(|state| state.backed_up_disks(&vm, &name, &snapshot));
        Ok(disks.unwrap_or(0) as u64)
    }
}

impl<B: Backend, D: Storage> Backups<B, D> {
    pub(super) async fn back_up_vm(
        &self,
        name: &Name,
        policy: &BackupPolicy,
        snapshot: &str,
    ) -> Result<u64> {
        let located = self.cluster.known().look(|state| {
            let vm = state.vms.get(name)?;
            let node = vm.disks_are_on().filter(|id| {
                state.nodes.get(id).is_some_and(|it| {
                    let is_healthy =
                        it.maintenance_s.is_none() && state.conditions(*id).next().is_none();
                    // A VM without a placement has published its writes, so any node can back it up.
                    !it.is_lost && (is_healthy || vm.placement.is_some())
                })
            });
            let lacks_store = state.uses_glidefs(vm)
                && node.is_some_and(|it| state.has_condition(it, Condition::StoreUnreachable));
            Some((node, lacks_store))
        });
        let (node, lacks_store) = located.ok_or_else(|| Refused::NoVm(name.clone()))?;
        // An attempt would take minutes, and the next round would wait for it.
        if lacks_store {
            return Err(ApiError::unavailable("its node cannot reach the store"));
        }
        let request = VmBackup {
            vm: name.clone(),
            policy: policy.clone(),
            snapshot: snapshot.to_owned(),
        };
        match node.filter(|it| *it != self.cluster.me) {
            Some(other) => {
                Peer::new(&self.cluster, other)?
                    .send(hyper::Method::POST, "/cluster/backup", &request)
                    .await
            }
            None => request.run(&self.cluster, &self.operations).await,
        }
    }

    /// A single snapshot is never incomplete, so this adopts one that an earlier attempt has left.
    pub(super) async fn back_up_volume(
        &self,
        name: &Name,
        policy: &BackupPolicy,
        snapshot: &str,
    ) -> Result<u64> {
        let saved = self
            .cluster
            .known()
            .look(|state| state.save_volume(name, 0));
        let mut saved = Box::new(saved?);
        let mut all = self.backend.snapshots(name, &SnapshotAction::List).await?;
        if all.iter().all(|it| it.name != snapshot) {
            all = self
                .backend
                .snapshots(name, &SnapshotAction::Create(snapshot.to_owned()))
                .await?;
        }
        if !self
            .cluster
            .current()
            .await?
            .look(|state| state.is_listed(name, snapshot))
        {
            saved.set_time(now_ms());
            let listed = ArchiveChange::BackedUp {
                snapshot: snapshot.to_owned(),
                saved,
            };
            match self.cluster.submit(None, listed).await {
                Err(AskError::TooNew) => {}
                recorded => drop(recorded?),
            }
        }
        for old in self
            .snapshots()
            .expired(name, all, &policy.name, policy.keep)
            .await?
        {
            self.backend
                .snapshots(name, &SnapshotAction::Delete(old))
                .await?;
        }
        Ok(1)
    }
}
