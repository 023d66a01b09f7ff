//! Placement plans and live migration.

use blixard_api::client::Stream;
use blixard_api::definition::VmDefinition;
use blixard_api::kinds;
use blixard_api::model::{Generation, Name};
use blixard_api::operations::VmWarmth;
use blixard_api::requests::{Migrate, Options};

use crate::resources::{authorize, resolve};
use crate::{ApiError, Node, Result};
use blixard_api::resources::PlanDetails;
use orchestrator_node::agent::migration;
use orchestrator_node::storage::Storage;
use orchestrator_node::storage::WarmProgress;
use orchestrator_state as state;
use orchestrator_state::scheduler;
use orchestrator_state::{Done, Phase, Refused, Vm, VmChange, Wanted};
use orchestrator_vmm::Hypervisor;

impl<H: Hypervisor, S: Storage> Node<H, S> {
    /// Ranks the nodes as if the VM were started now.
    pub async fn plan(&self, name: &Name) -> Result<PlanDetails> {
        let mut vm = self.find_vm(name).await?;
        vm.wanted = Wanted::Running;
        Ok(self.cluster.plan_details(&vm).await?)
    }

    /// Ranks the nodes for a VM that does not exist yet.
    pub async fn plan_new(
        &self,
        caller: &crate::Caller,
        definition: VmDefinition,
    ) -> Result<PlanDetails> {
        let check = |state: &state::State| -> Result<_> {
            let definition = resolve::<kinds::Vm>(state, caller, definition, None)?;
            authorize::<kinds::Vm>(state, caller, &definition)?;
            state.may_create(&definition)?;
            Ok(definition)
        };
        let definition = self.read(check).await??;
        self.check_spec(&definition).await?;
        let mut vm = Vm::new(definition.spec, 0);
        vm.guest.settings = *definition.settings;
        vm.images = self
            .cluster
            .known()
            .look(|state| state.resolve_images(&vm.spec));
        Ok(self.cluster.plan_details(&vm).await?)
    }

    pub async fn migrate(&self, name: Name, request: Migrate, options: &Options) -> Result<Done> {
        if let Some(done) = self.earlier_result(options.request_id.as_deref()).await? {
            return Ok(done);
        }
        let vm = self.find_vm(&name).await?;
        if vm.phase != Phase::Running || vm.moving.is_some() {
            return Err(Refused::NotRunning(name).into());
        }
        if let Some(why) = vm.guest.settings.migration_obstacle() {
            return Err(ApiError::conflict(format!("`{name}`: {why}")));
        }
        let mut targets = self.cluster.plan(&scheduler::leaving(&vm)).await?.nodes;
        targets
            .retain(|it| !vm.is_on(it.node) && request.to.as_ref().is_none_or(|to| it.name == *to));
        let Some(best) = targets.first() else {
            return Err(ApiError::conflict(match request.to {
                Some(to) => format!(
                    "cannot migrate `{name}` to `{to}`: the VM is already there, or there is no such node"
                ),
                None => "there is no other node".to_owned(),
            }));
        };
        if let Some(why) = &best.why_not {
            return Err(ApiError::conflict(format!(
                "cannot migrate `{name}` to `{}`: {why}",
                best.name
            )));
        }
        let downtime_max_ms = request
            .downtime_max_ms
            .unwrap_or_else(state::downtime_max_ms);
        let command = VmChange::Migrate {
            vm: name,
            node: best.node,
            downtime_max_ms,
        };
        self.propose(command, options).await
    }

    /// Possible until the disks are handed over.
    pub async fn cancel_migration(&self, vm: Name, options: &Options) -> Result<Done> {
        let migration = self.find_vm(&vm).await?.moving.ok_or_else(|| {
            ApiError::conflict(format!(
                "VM `{vm}` is not migrating, or has already switched nodes"
            ))
        })?;
        self.propose(
            VmChange::Moving {
                vm,
                generation: migration.to.generation,
                step: state::Moving::Failed {
                    why: "cancelled by request".to_owned(),
                },
            },
            options,
        )
        .await
    }

    /// Only the leader has the nodes' cache reports.
    pub async fn warmth(&self, vms: Vec<Name>, options: &Options) -> Result<Vec<VmWarmth>> {
        if let Some(leader) = self.forward_to(self.cluster.voters().1, options)? {
            return leader
                .send(hyper::Method::POST, "/cluster/warmth", &vms)
                .await;
        }
        Ok(self.cluster.known().look(|state| {
            self.cluster.cache_reports().with(|warmth| {
                let row = |vm: &Vm| VmWarmth {
                    name: vm.spec.name.clone(),
                    node: vm
                        .placement
                        .and_then(|it| Some(state.nodes.get(&it.node)?.name.clone())),
                    cached_percent: scheduler::plan_with(state, warmth, vm)
                        .nodes
                        .into_iter()
                        .map(|it| (it.name.into(), it.cached_percent))
                        .collect(),
                };
                vms.iter()
                    .filter_map(|it| state.vms.get(it))
                    .map(row)
                    .collect()
            })
        }))
    }

    /// On the target of a migration: opens the stream for the VM's memory.
    pub async fn receive_memory(&self, name: &Name, generation: Generation) -> Result<Stream> {
        let stream = self.hypervisor.connect_migration(name, generation).await;
        stream.map_err(|error| {
            ApiError::conflict(format!(
                "this node is not expecting a migration of `{name}`: {error}"
            ))
        })
    }

    /// On the target of a migration: loads the hot data of the VM's disks.
    pub async fn warm_disks(
        &self,
        name: &Name,
        generation: Generation,
        step: migration::WarmStep,
    ) -> Result<WarmProgress> {
        Ok(migration::warm(&self.cluster, &self.disks, name, generation, step).await?)
    }

    /// On the target of a migration: promotes the VM's disks.
    pub async fn take_disks(&self, name: &Name, generation: Generation) -> Result<()> {
        Ok(migration::take(&self.cluster, &self.disks, name, generation).await?)
    }
}
