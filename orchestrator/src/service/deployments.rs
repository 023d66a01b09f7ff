//! Manages deployments. The rollout itself is in `state/deployments.rs`.

use blixard_api::deployment::{DeploymentSpec, DeploymentStatus};
use blixard_api::requests::Options;

use super::{Node, Result};
use crate::hypervisor::Hypervisor;
use crate::state::{Command, DeploymentChange, Done};

impl<H: Hypervisor, S> Node<H, S> {
    pub(crate) async fn list_deployments(&self) -> Result<Vec<DeploymentStatus>> {
        self.read(|state| {
            state
                .deployments
                .values()
                .map(|it| state.deployment_status(it))
                .collect()
        })
        .await
    }

    pub(crate) async fn put_deployment(
        &self,
        spec: DeploymentSpec,
        options: &Options,
    ) -> Result<Done> {
        self.propose(self.deployment_command(spec).await?, options)
            .await
    }

    pub(super) async fn deployment_command(&self, spec: DeploymentSpec) -> Result<Command> {
        self.check_spec(&spec.template).await?;
        Ok(Command::Deployment(DeploymentChange::Put(spec)))
    }

    pub(crate) async fn change_deployment(
        &self,
        change: DeploymentChange,
        options: &Options,
    ) -> Result<Done> {
        self.propose(Command::Deployment(change), options).await
    }
}
