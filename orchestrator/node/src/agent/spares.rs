//! Prepares and removes this node's [spare sandboxes](crate::spares).

use std::collections::BTreeMap;

use blixard_api::model::{Generation, Name};
use futures_util::future::join_all;
use orchestrator_state::{
    ForkedVolume, Kind, OperationKind, Refused, Role, State, TEMPLATE_SNAPSHOT, Vm,
};
use orchestrator_vmm::memory::pager::{self, Image};
use orchestrator_vmm::{Hypervisor, HypervisorError};
use tempfile::NamedTempFile;
use tokio::time::sleep;

use super::memory_volume::MemoryVolume;
use super::tasks::fork::Plan;
use super::{Agent, StepError};
use crate::operations::Fork;
use crate::spares::{REFILL_DELAY, Source, Spare, sandbox_id};
use crate::storage::Storage;

impl<H: Hypervisor, D: Storage> Agent<H, D> {
    /// Keeps `count` spares for each template in use. Never returns.
    pub async fn keep_spares(&self, count: usize) {
        let (pool, mut markers) = (&self.spares.0, BTreeMap::<Name, NamedTempFile>::new());
        let mut changes = pool.subscribe();
        loop {
            let mut due = Vec::new();
            pool.send_if_modified(|it| {
                due = self
                    .cluster
                    .known()
                    .look(|state| it.refresh(state, self.cluster.me, count));
                false
            });
            markers.retain(|template, _| pool.borrow().uses(template));
            let prepared = join_all(due.iter().map(|it| Box::pin(self.prepare_spare(it)))).await;
            for (source, spare) in due.iter().zip(prepared) {
                match spare {
                    Ok(spare) => {
                        if let Err(error) = self.keep_pager(&spare, &mut markers).await {
                            tracing::debug!(template = %source.template, %error, "the pager will end with the template's last sandbox");
                        }
                        pool.send_modify(|it| it.add(spare));
                    }
                    Err(error) => {
                        tracing::info!(template = %source.template, %error, "cannot prepare a spare sandbox");
                        pool.send_modify(|it| it.forget(source));
                    }
                }
            }
            let is_idle = pool.borrow().is_idle();
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(REFILL_DELAY / 4), if !is_idle => {}
            }
        }
    }

    async fn prepare_spare(&self, source: &Source) -> Result<Spare, StepError> {
        let (template, plan) = self.cluster.known().look(|state| plan(state, source))?;
        let (name, mut recorder) = (
            plan.vm.spec.name.clone(),
            self.operations.recorder(&self.cluster),
        );
        recorder
            .begin(OperationKind::Spare {
                name: name.clone(),
                volumes: plan.volumes.clone(),
            })
            .await?;
        let reserved = self
            .cluster
            .current()
            .await?
            .look(|state| state.operations.get(recorder.id())?.generation);
        let (generation, checkpoint) = reserved
            .zip(plan.checkpoint)
            .ok_or_else(|| Refused::Stale(template.spec.name.clone()))?;
        self.fork_volumes(recorder.id(), &plan.volumes).await?;

        let (volume, disk) = (
            MemoryVolume::of(&self.disks, &plan.vm.spec),
            &plan.vm.spec.disks[0],
        );
        let open_disk = async {
            self.disks.open(&disk.name, generation).await?;
            self.disks.fit(disk).await?;
            volume.with_cuts(checkpoint.bytes).await
        };
        let open_image = async {
            self.disks.open(&volume.name, generation).await?;
            volume.sealed_image().await
        };
        // Each runs to its end, so that no request is still in flight during the cleanup.
        let (memory, image) = tokio::join!(open_disk, open_image);
        let (memory, image) = (memory?, image?);
        let vm = self.cluster.known().look(|state| {
            Box::new(state.preview_spare(&plan.vm, (&checkpoint, &memory), generation))
        });
        if let Some(why) = self.memory_obstacle(&vm).await {
            return Err(HypervisorError(why).into());
        }
        self.start_incoming(
            &*self.with_images(&vm).await?,
            generation,
            image.as_ref().map(|it| it.0),
        )
        .await?;
        Ok(Spare {
            source: source.clone(),
            recorder,
            vm: plan.vm,
            generation,
            memory: (checkpoint, memory),
            image,
        })
    }

    /// Has the pager read from the template's own volume, which outlasts its sandboxes, for as long as the marker exists.
    async fn keep_pager(
        &self,
        spare: &Spare,
        markers: &mut BTreeMap<Name, NamedTempFile>,
    ) -> std::io::Result<()> {
        let template = &spare.source.template;
        let Some((header, _)) = spare
            .image
            .as_ref()
            .filter(|it| self.pagers_dir.join(it.0.snapshot()).exists())
        else {
            return Ok(());
        };
        let marker = markers
            .remove(template)
            .map_or_else(NamedTempFile::new, Ok)?;
        let export = self
            .cluster
            .known()
            .look(|state| state.export(&template.of_memory()));
        let image = Image {
            snapshot: TEMPLATE_SNAPSHOT.to_owned(),
            is_lasting: true,
            ..Image::of_vm(*header, export.into(), self.disks.socket().to_owned())
        };
        image
            .attach(
                &self.pagers_dir,
                &pager::while_this_process_runs(marker.path())?,
            )
            .await?;
        markers.insert(template.clone(), marker);
        Ok(())
    }

    /// The name is random, so nothing but the spare can have had it.
    pub(super) async fn remove_spare(
        &self,
        id: &str,
        name: &Name,
        volumes: &[ForkedVolume],
    ) -> Result<(), StepError> {
        let (is_claimed, newest) = self
            .cluster
            .known()
            .look(|state| (state.vms.contains_key(name), state.newest_generation()));
        if is_claimed {
            return Ok(());
        }
        for instance in self
            .hypervisor
            .list()
            .await?
            .iter()
            .filter(|it| it.name == *name)
        {
            self.hypervisor.end(instance).await?;
        }
        let purge = async |volume: &ForkedVolume| match self.disks.find(&volume.name).await? {
            // A node that is lost may still own it.
            Some(_) => Ok(self
                .disks
                .delete(&volume.name, Generation(newest.0 + 1))
                .await?),
            None => self.purge_fork(id, volume).await,
        };
        join_all(volumes.iter().map(purge))
            .await
            .into_iter()
            .collect()
    }
}

/// The template, and the fork that a create from it would make.
fn plan(state: &State, source: &Source) -> Result<(Box<Vm>, Plan), StepError> {
    let template = state
        .vms
        .get(&source.template)
        .ok_or_else(|| Refused::NoVm(source.template.clone()))?;
    let key = state.key_for(
        Some(&source.namespace),
        Kind::Vm,
        &sandbox_id(None),
        orchestrator_runtime::clock::now_ms(),
    );
    let vm = template
        .definition()
        .fork(&key, Some(TEMPLATE_SNAPSHOT))
        .map_err(|why| StepError::Invalid(why.to_string()))?;
    let fork = Fork {
        source: source.template.clone(),
        snapshot: Some(TEMPLATE_SNAPSHOT.to_owned()),
        with_memory: true,
        role: Some((Box::new(vm), Role::Sandbox(Box::default()))),
    };
    Ok((
        Box::new(template.clone()),
        Plan::new(state, template, &key, &fork)?,
    ))
}
