//! Tells the cluster what this node can run, and publishes Nix closures.

use std::time::Duration;

use super::{ApiError, Node, Result};
use crate::state::{Command, Done};

const ADVERTISE_INTERVAL: Duration = Duration::from_secs(2);

impl Node {
    pub(crate) async fn advertise(&self) {
        let (node, platform) = (self.cluster.me, self.hypervisor.platform.clone());
        if self.cluster.known().look(|state| {
            state.schema >= 8
                && state.nodes.contains_key(&node)
                && state.platforms.get(&node) != Some(&platform)
        }) {
            self.cluster
                .ask(None, Command::Advertise { node, platform })
                .await
                .ok();
        }
    }

    /// The cluster accepts the advertisement only after its last node is upgraded.
    pub(crate) async fn keep_advertising(&self) {
        loop {
            tokio::time::sleep(ADVERTISE_INTERVAL).await;
            self.advertise().await;
        }
    }

    pub(crate) async fn publish_closure(&self, path: &str) -> Result<Done> {
        if !blixard_api::platform::is_store_path(path) {
            return Err(ApiError::invalid("the body must be a Nix store path"));
        }
        let key = self.nix.publish(path).await.map_err(|error| {
            ApiError::conflict(format!(
                "cannot copy the runner to the binary cache: {error}"
            ))
        })?;
        Ok(self.cluster.ask(None, Command::TrustNixKey(key)).await?)
    }
}
