//! Validates a fork, and routes it to the node that has the source's latest writes and snapshots.

use blixard_api::model::{Name, NodeId};
use blixard_api::requests::{Fork, Options};
use hyper::Method;
use orchestrator_cluster::raft::AskError;
use orchestrator_node::operations::{self, Task};
use orchestrator_state::{Done, Footprint, Kind, State};

use crate::resources::names::Link;
use crate::{ApiError, Node, Result, random_token};

impl Node {
    pub async fn fork(&self, source: &Name, mut request: Fork, options: &Options) -> Result<Done> {
        let id = request
            .request_id
            .take()
            .or_else(|| options.request_id.clone())
            .map_or_else(random_token, Ok)?;
        if let Some(done) = self.earlier_result(Some(&id)).await? {
            return Ok(done);
        }
        // A recorded snapshot never changes, so it can be forked even if its VM's node is lost.
        let is_recorded = request.snapshot.as_ref().is_some_and(|name| {
            request.with_memory
                || self.cluster.known().look(|state| {
                    state
                        .vms
                        .get(source)
                        .is_some_and(|vm| state.snapshot_of(vm, name).is_some())
                })
        });
        let other = match is_recorded {
            true => self.forward_to(
                self.cluster.known().look(|state| running_on(state, source)),
                options,
            )?,
            false => {
                let (vm, other) = self.locate_disks(source, options).await?;
                // An older node would ignore the field and fork only the disks.
                if request.with_memory && self.cluster.known().look(|state| state.schema < 7) {
                    return Err(AskError::TooNew.into());
                }
                let disks = vm.spec.disks.len();
                if disks > 1 && request.snapshot.is_none() && !request.with_memory {
                    return Err(ApiError::conflict(format!(
                        "VM `{source}` has {disks} disks, which cannot be forked atomically; fork a snapshot instead (see `blixard vm snapshot --help`)"
                    )));
                }
                other
            }
        };
        request.request_id = Some(id);
        if let Some(other) = other {
            return other
                .send(Method::POST, &format!("/v1/vms/{source}/fork"), &request)
                .await;
        }
        let Fork {
            name,
            snapshot,
            with_memory,
            request_id,
        } = request;
        let task = Task::Fork(Box::new(operations::Fork {
            source: source.clone(),
            snapshot,
            with_memory,
            role: None,
        }));
        let outcome = self
            .run_task(
                &name,
                task,
                &Options {
                    request_id,
                    ..Options::default()
                },
            )
            .await?;
        Ok(Done {
            revision: outcome.revision,
        })
    }

    /// Reserves the names of a fork and its disks, and returns the fork's key.
    pub async fn admit_fork(
        &self,
        caller: &crate::Caller,
        source: &Name,
        name: &Name,
    ) -> Result<Name> {
        let source = self.find_vm(source).await?.spec;
        let key = self
            .cluster
            .known()
            .look(|state| caller.key(state, Link::Defines, Kind::Vm, name))?;
        let mut footprint = Footprint::defining(Kind::Vm, &key);
        footprint.defines.extend(
            source
                .fork(&key, None)
                .into_iter()
                .flat_map(|it| it.disks)
                .map(|it| (Kind::Volume, it.name)),
        );
        self.claim(caller, footprint, &blixard_api::storage::Backing::default())
            .await
            .map(|()| key)
    }
}

/// A former owner may have a stale list of snapshots, so the node of a running source forks it.
fn running_on(state: &State, vm: &Name) -> Option<NodeId> {
    let node = state.vms.get(vm)?.runs_at()?.0;
    state
        .nodes
        .get(&node)
        .filter(|it| !it.is_lost && it.maintenance_s.is_none())
        .map(|_| node)
}
