//! Keeps a second cluster from using the disks of the first, whose exports have the names that users gave them.
//!
//! Before its first disk, a cluster creates the volume `cluster.ID.owner`. A restore fences that cluster, which frees the store.

use blixard_api::model::{Generation, Name};
use blixard_api::operations::state_volume;
use orchestrator_node::storage::Storage as _;
use orchestrator_state::{Kind, State};

use super::cluster_state::FENCED;
use crate::{ApiError, Node, Result};

const OWNER: &str = ".owner";

impl Node {
    /// Refuses the first disk of a cluster whose store belongs to another one.
    pub(crate) async fn check_owns_store(&self) -> Result<()> {
        if !self.has_shared_store()
            || self
                .cluster
                .known()
                .look(|state| state.schema < 13 || state.is_drill() || has_disks(state))
        {
            return Ok(());
        }
        let id = self.cluster_id().await?;
        let (mark, mut owners) = (state_volume(&id, OWNER), self.store_owners().await?);
        if owners.is_empty() {
            self.create_mark(&mark).await?;
            // Of two clusters that do this at once, at least one sees the other.
            owners = self.store_owners().await?;
        }
        let Some(other) = owners.iter().find(|it| *it != id.as_str()) else {
            return Ok(());
        };
        if owners.contains(&id.to_string()) {
            self.disks.delete(&mark, Generation(0)).await?;
        }
        Err(ApiError::conflict(format!(
            "this store has the disks of cluster {other}; give this cluster a prefix of its own in `glidefs.store`, or take that cluster's place with `blixard cluster restore` on an empty node"
        )))
    }

    /// The IDs of the clusters that have a mark and are not fenced.
    async fn store_owners(&self) -> Result<Vec<String>> {
        let stored = self
            .disks
            .call(glidefs_client::server::stored_exports(Some("cluster.b")))
            .await?;
        let live = stored.iter().filter(|it| !it.is_deleted());
        let names = Vec::from_iter(live.filter_map(|it| it.name.strip_prefix("cluster.")));
        let owners = names.iter().filter_map(|it| it.strip_suffix(OWNER));
        Ok(owners
            .filter(|it| !names.contains(&format!("{it}{FENCED}").as_str()))
            .map(str::to_owned)
            .collect())
    }

    /// For a cluster that had disks before it was upgraded or restored. Returns whether the store has the mark.
    pub(super) async fn mark_store(&self) -> Result<bool> {
        if !self.cluster.known().look(has_disks) {
            return Ok(false);
        }
        let name = state_volume(&self.cluster_id().await?, OWNER);
        if self.disks.find(&name).await?.is_none() {
            self.create_mark(&name).await?;
        }
        Ok(true)
    }

    /// Succeeds also if another node of this cluster creates it at the same time.
    async fn create_mark(&self, name: &Name) -> Result<()> {
        let created = self.create_state_volume(name).await;
        if created.is_err() && self.disks.find(name).await?.is_some() {
            return Ok(());
        }
        created
    }

    pub(super) fn has_shared_store(&self) -> bool {
        self.config.glidefs.store.is_some() || self.config.glidefs.api.is_some()
    }
}

fn has_disks(state: &State) -> bool {
    let has_any = |kind| {
        state
            .keys(kind, std::ops::Bound::Unbounded)
            .next()
            .is_some()
    };
    !state.archive.held.is_empty()
        || [Kind::Volume, Kind::Image, Kind::Function]
            .into_iter()
            .any(has_any)
}
