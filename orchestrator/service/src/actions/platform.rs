//! Tells the cluster what this node can run, and publishes Nix closures.

use std::time::Duration;

use crate::{ApiError, Node, Result};
use orchestrator_cluster::raft::AskError;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{Change, Done, HealthChange, NodeChange, State};

const ADVERTISE_INTERVAL: Duration = Duration::from_secs(2);
const PRUNE_INTERVAL: Duration = Duration::from_secs(20);

impl Node {
    pub async fn advertise(&self) {
        let (node, platform) = (self.cluster.me, self.hypervisor.platform.clone());
        if self.cluster.known().look(|state| {
            state.schema >= 8
                && state.nodes.contains_key(&node)
                && state.platforms.get(&node) != Some(&platform)
        }) {
            self.cluster
                .commit(None, NodeChange::Advertise { node, platform })
                .await
                .ok();
        }
        let mut abilities = self.hypervisor.abilities.as_deref().cloned().map(Box::new);
        if let Some(abilities) = abilities
            .as_mut()
            .filter(|_| self.cluster.known().look(|state| state.schema >= 12))
        {
            abilities.devices = self.pci.counts();
        }
        let abilities = abilities.filter(|it| {
            self.cluster
                .known()
                .look(|state| state.schema >= 10 && state.health.abilities.get(&node) != Some(it))
        });
        if let Some(abilities) = abilities {
            self.cluster
                .submit(None, HealthChange::Describe { node, abilities })
                .await
                .ok();
        }
    }

    /// Tells GlideFS which root format every node reads, and the cluster which one this GlideFS reads. GlideFS forgets the
    /// former when it restarts.
    async fn agree_on_root_format(&self) {
        let node = self.cluster.me;
        let (schema, common, recorded) = self.cluster.known().look(|state| {
            (
                state.schema,
                state.common_root_format(),
                state.health.root_formats.get(&node).copied(),
            )
        });
        if let Ok(format) = self.disks.allow_root_format(common).await
            && schema >= 12
            && recorded != Some(format)
        {
            self.cluster
                .submit(None, HealthChange::RootFormat { node, format })
                .await
                .ok();
        }
    }

    /// The cluster accepts the advertisement only after its last node is upgraded.
    pub async fn keep_advertising(&self) {
        let mut trigger = Trigger::new(&self.cluster, "node abilities", ADVERTISE_INTERVAL);
        loop {
            trigger.next().await;
            self.advertise().await;
            tokio::time::timeout(ADVERTISE_INTERVAL, self.agree_on_root_format())
                .await
                .ok();
        }
    }

    pub async fn publish_closure(&self, path: &str) -> Result<Done> {
        if !blixard_api::platform::is_store_path(path) {
            return Err(ApiError::invalid("the body must be a Nix store path"));
        }
        // First, so that the pruning of the cache leaves the closure alone.
        match self
            .cluster
            .submit(None, Change::NixPublished(path.to_owned()))
            .await
        {
            Ok(_) | Err(AskError::TooNew) => {}
            Err(error) => return Err(error.into()),
        }
        self.sign_and_publish(path).await
    }

    async fn sign_and_publish(&self, path: &str) -> Result<Done> {
        let latest = || self.read(|state| state.keys.step.0);
        loop {
            let rotation = latest().await?;
            let key = self.nix.publish(path, rotation).await.map_err(|error| {
                ApiError::conflict(format!(
                    "cannot copy the runner to the binary cache: {error}"
                ))
            })?;
            // A rotation meanwhile may have revoked the key without seeing this closure.
            if latest().await? == rotation {
                return Ok(self.cluster.commit(None, Change::TrustNixKey(key)).await?);
            }
        }
    }

    /// Completes each rotation of the CA by replacing the Nix signing keys. Never returns.
    pub async fn keep_revoking_nix_keys(&self) {
        let mut trigger = Trigger::slow(&self.cluster, "Nix keys", ADVERTISE_INTERVAL);
        loop {
            trigger.next().await;
            let signer = self.cluster.known().look(State::nix_signer);
            if !trigger.idle_if(signer != Some(self.cluster.me))
                && let Err(error) = self.revoke_nix_keys().await
            {
                tracing::warn!(%error, "cannot sign the runners again, so the old Nix keys stay trusted; retrying");
                tokio::time::sleep(PRUNE_INTERVAL).await;
            }
        }
    }

    async fn revoke_nix_keys(&self) -> Result<Done> {
        let (rotation, keys, roots) = self
            .read(|state| (state.keys.step.0, state.nix_keys.clone(), state.nix_roots()))
            .await?;
        for path in &roots {
            // Fetching checks the old signatures, so nothing that was planted in the cache gets a new one.
            let signed = match self.nix.fetch(path, &keys).await {
                Ok(()) => self.sign_and_publish(path).await.map(drop),
                Err(error) => Err(ApiError::conflict(format!("cannot fetch {path}: {error}"))),
            };
            // The other roots include failed publications.
            if self.read(|state| state.runners().contains(path)).await? {
                signed?;
            }
        }
        let revoke = Change::RevokeNixKeys { rotation };
        Ok(self.cluster.commit(None, revoke).await?)
    }

    /// Removes the paths that no runner needs from the binary cache. Never returns.
    pub async fn keep_pruning_closures(&self) {
        let mut pruned = None;
        let mut trigger = Trigger::slow(&self.cluster, "Nix cache", PRUNE_INTERVAL);
        loop {
            trigger.next().await;
            let roots = || async {
                let roots = self.read(|state| {
                    let is_owner =
                        state.schema >= 10 && !state.is_drill() && !state.automation.is_fenced;
                    (is_owner && !state.nix_keys.is_empty()).then(|| state.nix_roots())
                });
                roots.await.ok().flatten()
            };
            if !self.cluster.is_steward() {
                continue;
            }
            let Some(wanted) = roots().await.filter(|it| Some(it) != pruned.as_ref()) else {
                continue;
            };
            let keys = self.cluster.known().look(|state| state.nix_keys.clone());
            let is_current = || async { roots().await.is_some_and(|now| now.is_subset(&wanted)) };
            match self.nix.prune(&wanted, &keys, is_current).await {
                Ok(()) => pruned = Some(wanted),
                Err(error) => tracing::warn!(%error, "cannot prune the Nix cache; retrying"),
            }
        }
    }
}
