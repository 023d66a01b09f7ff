//! Changes the disks of running VMs, on their nodes.

use std::time::Duration;

use blixard_api::definition::VmDefinition;
use blixard_api::model::{Generation, Name};
use blixard_api::requests::Options;
use blixard_api::volume::VolumePatch;
use serde_json::json;

use crate::{ApiError, Node, Result, admission};
use orchestrator_node::agent::StepError;
use orchestrator_node::agent::hotplug;
use orchestrator_node::agent::hotplug::Hotplug;
use orchestrator_node::ceph::Volumes;
use orchestrator_state::{Done, Refused, Vm};
use orchestrator_vmm::drivers::Drivers;
use orchestrator_vmm::{Status, VmInstance};

const ADMIT_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Changes a disk of a running VM. Not cancellation-safe.
    pub(super) async fn change_live_disk(
        &self,
        vm: &Vm,
        next: VmDefinition,
        (disk, patch): (&Name, &VolumePatch),
        options: &Options,
    ) -> Result<Done> {
        let name = &vm.spec.name;
        if let Some(why) = self
            .cluster
            .known()
            .look(|state| hotplug::obstacle(state, vm, &next, disk))
        {
            return Err(ApiError::conflict(format!(
                "VM `{name}` has to reboot for this change, because {why}; stop it first, or add --restart"
            )));
        }
        self.cluster
            .known()
            .look(|state| admission::check_init(state, &next.spec, &next.settings))
            .map_err(ApiError::conflict)?;
        if let Some(other) = self.forward_to(vm.disks_are_on(), options)? {
            let path = format!("/v1/volumes/{disk}?passed_on=true");
            return Ok(other
                .ask_patiently(hyper::Method::PATCH, &path, Some(&json!(patch)))
                .await?);
        }
        let _hold = self.holds.acquire(name).await;
        let generation = self.check_undisturbed(vm).await?;
        if self.find_vm(name).await?.definition() != vm.definition() {
            return Err(Refused::Stale(name.clone()).into());
        }
        match self
            .hotplug(name, generation)
            .change(next, disk, options.request_id.clone())
            .await
        {
            Ok(()) => {
                self.read(|state| Done {
                    revision: state.revision,
                })
                .await
            }
            Err(StepError::Cluster(error)) => Err(error.into()),
            Err(error) => Err(ApiError::conflict(format!("VM `{name}`: {error}"))),
        }
    }

    /// Finishes the changes that a restart of the daemon has interrupted, and keeps attached disks reachable. Never returns.
    pub async fn keep_disks_attached(&self) {
        let local = |is_wanted: fn(&Vm) -> bool| {
            self.cluster.known().look(|state| {
                Vec::from_iter(
                    state
                        .on(self.cluster.me)
                        .filter(|it| is_wanted(it))
                        .cloned(),
                )
            })
        };
        let finish = async {
            for vm in local(|it| it.guest.slots.is_some()) {
                let _hold = self.holds.acquire(&vm.spec.name).await;
                if let Ok(generation) = self.check_undisturbed(&vm).await
                    && let Err(error) = self.hotplug(&vm.spec.name, generation).restore(None).await
                {
                    tracing::info!(vm = %vm.spec.name, %error, "cannot check the disks of the running VM");
                }
            }
        };
        let admit = async {
            loop {
                for vm in local(|it| !it.guest.attached.is_empty()) {
                    // GlideFS may be restarting.
                    hotplug::admit(&self.disks, &vm).await.ok();
                }
                tokio::time::sleep(ADMIT_INTERVAL).await;
            }
        };
        tokio::join!(finish, admit);
    }

    fn hotplug(&self, name: &Name, generation: Generation) -> Hotplug<'_, Drivers, Volumes> {
        Hotplug {
            cluster: &self.cluster,
            hypervisor: &self.hypervisor,
            disks: &self.disks,
            guests: &self.guests,
            instance: VmInstance {
                name: name.clone(),
                generation,
                status: Status::Runs,
            },
        }
    }
}
