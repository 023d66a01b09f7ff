//! Fences disks that have no epoch. The old hypervisor's Ceph client is blocklisted before a new one starts.

use blixard_api::model::Generation;

use super::{Agent, StepError};
use crate::storage::Storage;
use orchestrator_cluster::raft::AskError;
use orchestrator_state::{CephChange, Refused, State, Vm};
use orchestrator_vmm::Hypervisor;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Call only while the VM has no instance here. Ownership is checked after the clients are listed, so a node that has
    /// lost the VM never evicts its successor.
    pub(super) async fn evict_clients(&self, vm: &Vm) -> Result<(), StepError> {
        for disk in vm.spec.disks.iter().map(|it| &it.name) {
            let mut clients = self.disks.clients(disk).await?;
            if vm.must_fence || vm.lost_ms.is_some() {
                clients.extend(
                    self.cluster
                        .known()
                        .look(|state| Some(state.ceph.volumes.get(disk)?.clients.clone()))
                        .unwrap_or_default(),
                );
            }
            if !clients.is_empty() {
                self.check_still_placed(vm).await?;
                self.disks.evict(disk, &clients).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn record_clients(
        &self,
        vm: &Vm,
        generation: Generation,
    ) -> Result<(), StepError> {
        for disk in &vm.spec.disks {
            let addresses = self.disks.clients(&disk.name).await?;
            if !addresses.is_empty() {
                self.cluster
                    .commit(
                        None,
                        CephChange::Clients {
                            disk: disk.name.clone(),
                            generation,
                            addresses,
                        },
                    )
                    .await?;
            }
        }
        Ok(())
    }

    pub(super) async fn check_still_placed(&self, vm: &Vm) -> Result<(), AskError> {
        let is_placed = |state: &State| {
            state
                .vms
                .get(&vm.spec.name)
                .is_some_and(|now| now.placement == vm.placement)
        };
        match self.cluster.current().await?.look(is_placed) {
            true => Ok(()),
            false => Err(Refused::Stale(vm.spec.name.clone()).into()),
        }
    }
}
