//! Both sides of a failover: the new node fences and forks the disks, and the old node adds its unpublished writes to those
//! forks. `state/failover.rs` defines the steps.

use blixard_api::model::{DiskSpec, Generation, Name};

use super::guard::FENCE_WAIT;
use super::{Agent, StepError};
use crate::storage::{DiskError, Storage};
use orchestrator_state::{
    ArchiveChange, FailoverChange, Salvage, SalvageStage, State, Vm, archived_disk,
};
use orchestrator_vmm::Hypervisor;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Takes the disks from an instance that may still run on a lost node, then waits until its lease has expired (rule 33).
    pub(super) async fn fence(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        let name = || vm.spec.name.clone();
        if vm.guest.takeover.is_some() {
            if self.cluster.known().look(|state| state.uses_glidefs(vm)) {
                self.disks.check_store().await?;
            }
            self.cluster
                .submit(
                    None,
                    FailoverChange::Begin {
                        vm: name(),
                        generation,
                    },
                )
                .await?;
        }
        self.evict_clients(vm).await?;
        if vm.must_fence {
            self.take_disks(vm, generation).await?;
        }
        let expired = tokio::time::sleep(if vm.must_fence {
            FENCE_WAIT
        } else {
            std::time::Duration::ZERO
        });
        if vm.guest.takeover.is_some() {
            let id = |state: &State| state.vms.get(&vm.spec.name)?.guest.takeover?.salvage;
            if let Some(id) = self.cluster.known().look(id) {
                self.fork_for_salvage(id).await?;
            }
            self.cluster
                .submit(
                    None,
                    FailoverChange::Fenced {
                        vm: name(),
                        generation,
                    },
                )
                .await?;
        }
        expired.await;
        Ok(())
    }

    /// The old instance needs all of its disks confirmed, so it is enough that one can be taken.
    async fn take_disks(&self, vm: &Vm, generation: Generation) -> Result<(), StepError> {
        let accepts_loss = vm.guest.takeover.is_some_and(|it| it.accepts_loss);
        let (mut is_fenced, mut failure) = (false, None);
        for disk in vm.spec.disks.iter().map(|it| &it.name) {
            let has_epoch = self
                .cluster
                .known()
                .look(|state| state.backing(disk).class.is_glidefs());
            if !has_epoch
                || !vm.made.contains(disk)
                || matches!(self.disks.find(disk).await, Ok(None))
            {
                continue;
            }
            let open =
                async || match accepts_loss || vm.guest.is_purged && vm.created.contains(disk) {
                    true => self.disks.open_without_journal(disk, generation).await,
                    false => self.disks.open(disk, generation).await,
                };
            match self.despite_salvage(vm, disk, open).await {
                Ok(_) => is_fenced = true,
                // Fence every disk first: the salvage fork must start from the last cut that the old node could
                // publish.
                Err(error) if vm.guest.takeover.is_some() && !error.is_unfit() => {
                    return Err(error);
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.filter(|_| !is_fenced).map_or(Ok(()), Err)
    }

    /// Only while no new instance has written to the disks. A disk that cannot be forked must not keep the VM down.
    async fn fork_for_salvage(&self, id: u64) -> Result<(), StepError> {
        let disks = self.cluster.known().look(|state| {
            let held = state
                .archive
                .held
                .get(&id)
                .filter(|_| state.archive.wants_salvage(id));
            held.map(|it| it.saved.disks.clone())
        });
        for (index, disk) in disks.into_iter().flatten().enumerate() {
            let fork = DiskSpec {
                name: archived_disk(id, index),
                size_gb: disk.size_gb,
                from: Some(disk.name.to_string()),
                limits: None,
            };
            match self.disks.make(&fork).await {
                Err(error)
                    if error.is_final || matches!(self.disks.find(&disk.name).await, Ok(None)) =>
                {
                    tracing::warn!(%error, "cannot fork a disk for its unpublished writes; they will be saved to a file");
                }
                made => made?,
            }
        }
        Ok(())
    }

    /// Deals with the writes to this disk that a failover left here. Returns whether there was such a failover.
    pub(super) async fn save_salvage_of(&self, disk: &Name) -> Result<bool, StepError> {
        let export = self.cluster.known().look(|state| state.export(disk));
        self.save_salvage(|it| it.exports.iter().any(|it| *it.0 == export))
            .await
    }

    /// Returns whether any salvage was `wanted`. One failure does not stop the others.
    pub(super) async fn save_salvage(
        &self,
        wanted: impl Fn(&Salvage) -> bool,
    ) -> Result<bool, StepError> {
        let pending = |state: &State| {
            let all = state.salvage_on(self.cluster.me).filter(|it| wanted(it.1));
            Vec::from_iter(all.map(|(id, it)| (id, it.clone())))
        };
        if self.cluster.known().look(pending).is_empty() {
            return Ok(false);
        }
        let _permit = self.salvaging.acquire().await;
        let mut outcome = Ok(true);
        for (id, salvage) in self.cluster.current().await?.look(pending) {
            if let Err(error) = self.save_one(id, &salvage).await {
                outcome = Err(error);
            }
        }
        outcome
    }

    /// The cache keeps the writes until the state says that the forks have them.
    async fn save_one(&self, id: u64, salvage: &Salvage) -> Result<(), StepError> {
        let bytes_of = |index: usize| self.disks.stranded_bytes(&salvage.exports[index].0);
        let sizes = stranded_sizes(salvage.exports.len(), bytes_of).await?;
        let mut stranded = Vec::new();
        for (index, ((export, is_at_risk), bytes)) in salvage.exports.iter().zip(sizes).enumerate()
        {
            // After a completed takeover, a replicated disk has all of its flushed writes.
            let is_needed = *is_at_risk || salvage.stage == SalvageStage::Begun;
            stranded.extend((bytes > 0).then_some((index, export, bytes, is_needed)));
        }
        let bytes = stranded.iter().filter(|it| it.3).map(|it| it.2).sum();
        let is_wanted = self
            .cluster
            .known()
            .look(|state| state.archive.wants_salvage(id));
        if is_wanted && bytes > 0 && salvage.stage != SalvageStage::Saved {
            if salvage.stage == SalvageStage::Begun {
                self.fork_for_salvage(id).await?;
            }
            for &(index, export, ..) in stranded.iter().filter(|it| it.3) {
                let fork = archived_disk(id, index);
                if self.disks.find(&fork).await?.is_none() {
                    // The writes stay in the cache, for `set_salvage_aside`.
                    self.commit(ArchiveChange::SalvageDropped(id)).await?;
                    return self
                        .commit(ArchiveChange::Expire {
                            id,
                            with_backups: false,
                        })
                        .await;
                }
                self.disks.copy_stranded(export, &fork).await?;
            }
        }
        self.cluster
            .submit(None, ArchiveChange::Salvaged { id, bytes })
            .await?;
        for (_, export, ..) in stranded {
            self.disks.drop_stranded(export).await?;
        }
        self.commit(ArchiveChange::SalvageDropped(id)).await
    }
}

/// The stranded bytes of each of a VM's disks. The old guest may still run, and can write to a disk that was found clean. Finding
/// any stranded writes fences the whole group, so a second pass is complete.
async fn stranded_sizes<F: Future<Output = Result<u64, DiskError>>>(
    count: usize,
    bytes_of: impl Fn(usize) -> F,
) -> Result<Vec<u64>, DiskError> {
    let mut sizes = vec![0; count];
    for _ in 0..2 {
        for (index, size) in sizes.iter_mut().enumerate() {
            *size = bytes_of(index).await?;
        }
        if sizes.iter().all(|it| *it == 0) {
            break;
        }
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_write_to_a_disk_that_was_found_clean_is_saved_with_the_others() {
        let has_written = Cell::new(false);
        // The guest writes to both disks just after the first has been checked.
        let bytes_of = |_| std::future::ready(Ok(4096 * u64::from(has_written.replace(true))));
        assert_eq!(stranded_sizes(2, bytes_of).await.unwrap(), [4096, 4096]);
    }
}
