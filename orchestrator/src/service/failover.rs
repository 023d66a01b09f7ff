//! Failover on request, and the cluster's settings.

use blixard_api::failover::{ClusterSettings, FailOver};
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{ApiError, Node, Result};
use crate::state::{Done, FailoverChange, HealthChange};

impl<H, S> Node<H, S> {
    pub(crate) async fn fail_over(
        &self,
        vm: Name,
        request: FailOver,
        options: &Options,
    ) -> Result<Done> {
        let change = FailoverChange::Request {
            vm,
            accept_loss: request.accept_loss,
        };
        Ok(self
            .cluster
            .submit(options.request_id.clone(), change)
            .await?)
    }

    pub(crate) async fn settings(&self) -> Result<ClusterSettings> {
        self.read(|state| state.health.settings).await
    }

    pub(crate) async fn put_settings(
        &self,
        settings: ClusterSettings,
        options: &Options,
    ) -> Result<Done> {
        settings.check().map_err(ApiError::invalid)?;
        let change = HealthChange::Configure(settings);
        Ok(self
            .cluster
            .submit(options.request_id.clone(), change)
            .await?)
    }
}
