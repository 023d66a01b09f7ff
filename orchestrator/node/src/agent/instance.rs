//! Resumes and kills an instance without harm to its data.

use super::{Agent, StepError, grouping};
use crate::storage::Storage;
use orchestrator_state::{Grouping, Vm, Wanted};
use orchestrator_vmm::{Hypervisor, Status, VmInstance};

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// An interrupted attach or detach leaves the guest paused, and perhaps its disks ungrouped.
    pub(super) async fn unpause(&self, vm: &Vm, instance: &VmInstance) -> Result<(), StepError> {
        if vm.spec.disks.len() > 1 && vm.guest.grouping == Some(Grouping::Together) {
            grouping::ensure(
                &self.cluster,
                &self.disks,
                vm,
                instance.generation,
                grouping::IfRefused::RunApart,
            )
            .await?;
            if !self.is_current(vm).await? {
                return Ok(());
            }
        }
        Ok(self.hypervisor.resume(instance).await?)
    }

    /// Syncs the guest's filesystems first if its disks outlive it, unless the user asked for a power cut.
    pub(super) async fn kill(&self, vm: &Vm, instance: &VmInstance) -> Result<(), StepError> {
        let has_trash = !vm.guest.is_purged && self.cluster.known().look(|state| state.has_trash());
        let keeps_disks =
            vm.wanted != Wanted::Deleted || has_trash || vm.kept_disks().next().is_some();
        let is_latest = vm.memory.is_none()
            && vm
                .placement
                .is_some_and(|it| it.generation == instance.generation);
        if keeps_disks
            && is_latest
            && !vm.at_once
            && matches!(
                instance.status,
                Status::Runs | Status::Paused | Status::Silent
            )
        {
            if instance.status == Status::Paused {
                self.unpause(vm, instance).await.ok();
            }
            self.guests.sync(&self.cluster, vm).await;
        }
        Ok(self.hypervisor.end(instance).await?)
    }
}
