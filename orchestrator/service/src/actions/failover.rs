//! Failover on request, and the cluster's settings.

use blixard_api::failover::{ClusterSettings, FailOver};
use blixard_api::model::Name;
use blixard_api::requests::Options;

use crate::{ApiError, Node, Result};
use orchestrator_state::{Done, FailoverChange, HealthChange, Vm};

impl<H, S> Node<H, S> {
    pub async fn fail_over(&self, vm: Name, request: FailOver, options: &Options) -> Result<Done> {
        let change = FailoverChange::Request {
            vm,
            accept_loss: request.accept_loss,
        };
        Ok(self
            .cluster
            .submit(options.request_id.clone(), change)
            .await?)
    }

    /// The newest writes of such a VM are on a node that cannot provide them.
    pub(crate) fn check_not_failing_over(&self, vm: &Vm) -> Result<()> {
        let obstacle = self
            .cluster
            .known()
            .look(|state| state.failover_obstacle(vm));
        let state = obstacle.unwrap_or("failing over; try again when it has finished".to_owned());
        vm.guest.takeover.map_or(Ok(()), |_| {
            Err(ApiError::conflict(format!(
                "VM `{}` is {state}",
                vm.spec.name
            )))
        })
    }

    pub async fn settings(&self) -> Result<ClusterSettings> {
        self.read(|state| state.health.settings.clone()).await
    }

    pub async fn put_settings(&self, settings: ClusterSettings, options: &Options) -> Result<Done> {
        settings.check().map_err(ApiError::invalid)?;
        if let Some(model) = &settings.cpu_model {
            let unable = self.read(|state| {
                let mut nodes = state.health.abilities.iter();
                nodes.find_map(|(id, it)| {
                    Some((state.nodes.get(id)?.name.clone(), it.lacks_model(model)?))
                })
            });
            if let Some((node, why)) = unable.await? {
                return Err(ApiError::conflict(format!(
                    "node {node}: {why}; see `blixard doctor`"
                )));
            }
        }
        let change = HealthChange::Configure(settings);
        Ok(self
            .cluster
            .submit(options.request_id.clone(), change)
            .await?)
    }
}
