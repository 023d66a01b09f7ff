//! Cluster membership and status.

use blixard_api::failover::NodeStatus;
use blixard_api::model::{Name, NodeId};
use blixard_api::resource::Namespaced;
use blixard_api::resources::{Invitation, LastKnown, Role};
use hyper::Method;

use crate::{ApiError, Caller, Node, Result, random_token, views};
use orchestrator_cluster::identity::Identity;
use orchestrator_cluster::invitation;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::scheduler;
use orchestrator_state::{Done, Event, NodeChange, Phase, Refused};

const ROTATION_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(15);

impl<H, S> Node<H, S> {
    pub async fn list_nodes(&self) -> Result<Vec<NodeStatus>> {
        let replica = self.cluster.current().await?;
        let (voters, leader) = self.cluster.voters();
        let role = |id: NodeId| match voters.contains(&id) {
            true if leader == Some(id) => Role::Leads,
            true => Role::Votes,
            false => Role::Listens,
        };
        Ok(replica.look(|state| {
            let nodes = views::nodes(state, self.cluster.me, role)
                .into_iter()
                .map(|node| {
                    let mut status = NodeStatus::from(node);
                    status.conditions = state
                        .health
                        .conditions
                        .get(&status.id)
                        .cloned()
                        .unwrap_or_default();
                    status
                });
            nodes.collect()
        }))
    }

    pub async fn events(&self, caller: &Caller) -> Result<Vec<Namespaced<Event>>> {
        self.read(|state| views::events(state, caller)).await
    }

    /// Works without a quorum.
    pub async fn last_known(&self, caller: &Caller) -> LastKnown {
        let unreachable = self.cluster.unreachable().await;
        let state = self.cluster.last_known().await;
        let (voters, _) = self.cluster.voters();
        let role = |id| match voters.contains(&id) {
            true => Role::Votes,
            false => Role::Listens,
        };
        // These types have no field for a namespace, so without one the caller gets keys.
        let (mut vms, mut events) = (views::vms(&state), Vec::from(state.events.clone()));
        if caller.namespace.is_some() {
            vms = views::present_vms(&state, caller, vms)
                .into_iter()
                .map(|it| it.item.vm)
                .collect();
            events = views::events(&state, caller)
                .into_iter()
                .map(|it| it.item)
                .collect();
        }
        LastKnown {
            nodes: views::nodes(&state, self.cluster.me, role),
            vms,
            events,
            unreachable,
        }
    }

    pub async fn drain(&self, name: &Name, is_draining: bool) -> Result<Done> {
        let node = self.find_node(name).await?;
        Ok(self
            .cluster
            .commit(None, NodeChange::Drain { node, is_draining })
            .await?)
    }

    /// The VMs that a drain still has to move, each with the reason if it cannot be moved.
    pub async fn vms_on(
        &self,
        caller: &Caller,
        name: &Name,
    ) -> Result<Vec<Namespaced<blixard_api::failover::VmStatus>>> {
        let id = self.find_node(name).await?;
        Ok(self.cluster.known().look(|state| {
            let remaining = state.left_on(id).map(|vm| {
                let mut view = views::vm(state, vm);
                if vm.moving.is_none() && vm.phase == Phase::Running {
                    view.why = view.why.or_else(|| scheduler::stuck(state, vm));
                }
                // The leader is about to evict it, and the drain has to wait for that.
                view.why
                    .take_if(|_| scheduler::evacuation_cause(state, id, vm).is_some());
                view
            });
            let waiting = state
                .waiting_for(id)
                .filter(|vm| vm.needs_a_node())
                .map(|vm| views::vm(state, vm));
            views::present_vms(state, caller, remaining.chain(waiting).collect())
        }))
    }

    pub async fn invite(&self, minutes: u64) -> Result<Invitation> {
        self.wait_for_rotation().await;
        let (Some(identity), Some(address)) = (self.current_identity()?, &self.address) else {
            return Err(ApiError::conflict(
                "other nodes cannot reach this node; set `listen` in its configuration, for example \"192.0.2.1:7443\", and restart it",
            ));
        };
        let secret = random_token()?;
        let until_ms = now_ms().saturating_add(minutes.saturating_mul(60_000));
        let hash = invitation::hash(&secret);
        self.cluster
            .commit(None, NodeChange::Invite { hash, until_ms })
            .await?;
        Ok(Invitation {
            address: address.clone(),
            node: self.cluster.me,
            cluster: identity.cluster.clone(),
            secret,
        })
    }

    /// Issues a certificate to an invited node.
    pub async fn redeem_invitation(&self, secret: &str, node: NodeId) -> Result<Identity> {
        let hash = invitation::hash(secret);
        // The caller is unauthenticated, so a wrong guess must not grow the Raft log.
        if !self.read(|state| state.knows_invitation(&hash)).await? {
            return Err(Refused::NotInvited.into());
        }
        self.cluster
            .commit(None, NodeChange::Admit { hash, node })
            .await?;
        let issuer = self.current_identity()?;
        let issuer = issuer.ok_or_else(|| ApiError::internal("this node has no identity"))?;
        issuer.issue(node).map_err(ApiError::internal)
    }

    /// `self.identity` is the one from startup, which a rotation replaces.
    pub(crate) fn current_identity(&self) -> Result<Option<Identity>> {
        Identity::read(&self.config.data_dir).map_err(ApiError::internal)
    }

    /// Replaces the CA and the key that seals new secrets.
    pub async fn rotate_keys(&self) -> Result<Done> {
        let done = self
            .cluster
            .commit(None, orchestrator_state::KeyChange::RequestRotation)
            .await?;
        self.wait_for_rotation().await;
        self.read(pending_rotation)
            .await?
            .map_or(Ok(done), |why| Err(ApiError::conflict(why)))
    }

    async fn wait_for_rotation(&self) {
        let Ok(replica) = self.cluster.current().await else {
            return;
        };
        let rotated = replica.until(|state| !state.keys.is_rotating());
        tokio::time::timeout(ROTATION_WAIT_MAX, rotated).await.ok();
    }

    pub async fn remove_node(&self, name: &Name) -> Result<()> {
        let node = self.find_node(name).await?;
        if node == self.cluster.me {
            return self.leave().await;
        }
        let silent = self.cluster.silent_without(node);
        if !silent.is_empty() {
            let silent: Vec<String> = silent.iter().map(ToString::to_string).collect();
            return Err(ApiError::conflict(format!(
                "without this node, quorum would depend on {}; restore or remove the unreachable nodes first",
                silent.join(" and ")
            )));
        }
        // After this entry the node gets no VMs and its certificate is refused.
        self.cluster
            .commit(None, NodeChange::Leave { node })
            .await?;
        if let Err(error) = self.cluster.dismiss(node).await {
            tracing::debug!(%error, "leaving the membership change to the leader");
        }
        self.cluster.see_off(node).await?;
        self.wait_for_rotation().await;
        Ok(())
    }

    /// Removes this node. It must run until this returns, because the change may need its vote.
    pub async fn leave(&self) -> Result<()> {
        let me = self.cluster.me;
        // A removed node gets no more log entries, so another node has to observe the result.
        let (other, is_gone) = self.cluster.known().look(|state| {
            let other = state
                .nodes
                .iter()
                .find(|(id, it)| **id != me && !it.is_lost);
            (other.map(|(id, _)| *id), state.is_gone(me))
        });
        let other =
            other.ok_or_else(|| ApiError::conflict("this is the only node in the cluster"))?;
        let (other, path) = (self.cluster.client(other)?, format!("/v1/nodes/{me}"));
        match other.ask(Method::DELETE, &path, None).await {
            Err(error) if is_gone && (error.is_absent() || error.is_forbidden()) => {}
            removed => removed?,
        }
        if let Err(error) = std::fs::write(
            self.config
                .data_dir
                .join(orchestrator_node::storage::LEFT_MARKER),
            "",
        ) {
            tracing::warn!(%error, "cannot record that this node left; stop its GlideFS with SIGTERM");
        }
        Ok(())
    }

    /// Finds a node by its name or ID.
    async fn find_node(&self, name: &Name) -> Result<NodeId> {
        let has_id = |id: &NodeId| id.to_string() == name.as_str();
        let mut found: Vec<NodeId> = self
            .read(|state| {
                let found = state
                    .nodes
                    .iter()
                    .filter(|(id, it)| it.name == *name || has_id(id));
                found.map(|(id, _)| *id).collect()
            })
            .await?;
        // An interrupted removal leaves a Raft member that the state no longer lists.
        found.extend(self.cluster.left_behind().into_iter().filter(has_id));
        match found[..] {
            [id] => Ok(id),
            [] => Err(ApiError::not_found(format!(
                "node `{name}` not found; see `blixard nodes`"
            ))),
            _ => Err(ApiError::conflict(format!(
                "several nodes are named `{name}`; use the ID from `blixard nodes`"
            ))),
        }
    }
}

/// Why the old CA is still accepted, if it is.
pub(crate) fn pending_rotation(state: &orchestrator_state::State) -> Option<String> {
    let waiting = state
        .nodes
        .iter()
        .filter(|(id, _)| !state.keys.acknowledged.contains(id))
        .map(|(_, it)| it.name.as_str());
    state.keys.is_rotating().then(|| {
        format!(
            "the CA rotation is waiting for {}; it continues when they are running or removed",
            Vec::from_iter(waiting).join(", ")
        )
    })
}
