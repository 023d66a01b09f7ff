//! Finds an instance for an invocation: here, on another node, under a new grant, or after waiting in the queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::function::Version;
use blixard_api::model::{Name, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::pool::{Lease, Place, Pool};
use super::{Event, Functions, InvokeError, Reply, lock, placement};
use orchestrator_cluster::raft::AskError;
use orchestrator_runtime::start_trace::{Phase, Trace};
use orchestrator_state::{Change, State};

/// An invocation that has waited this long for an instance is throttled.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long an event that no handler has seen is retried. It outlasts the detection of a lost node.
const RETRY_TIME_MAX: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(2);

/// The nodes that may run an invocation.
#[derive(Debug)]
enum Scope {
    ThisNode,
    AllExcept(BTreeSet<NodeId>),
}

enum Step {
    Run(Lease),
    Grow(Box<Change>),
    Wait,
}

impl Functions {
    pub async fn invoke(self: &Arc<Self>, event: &Event) -> Result<Reply, InvokeError> {
        let (name, version) = (&event.function.name, self.resolve(event).await?);
        let (mut failed, mut first_failure) = (BTreeSet::new(), None);
        loop {
            let (node, outcome) = match self
                .acquire(name, &version, &Scope::AllExcept(failed.clone()))
                .await
            {
                Ok(
                    lease @ Lease {
                        place: Place::Remote(node),
                        ..
                    },
                ) => (Some(node), self.forward(node, lease, &version, event).await),
                Ok(lease) => (
                    Some(self.cluster.me),
                    self.execute(lease, &version, event).await,
                ),
                Err(error) => (None, Err(error)),
            };
            let Err(InvokeError::NotStarted(why)) = outcome else {
                return outcome;
            };
            let (since, why) = first_failure.get_or_insert((Instant::now(), why));
            if since.elapsed() > RETRY_TIME_MAX {
                return Err(InvokeError::Unavailable(why.clone()));
            }
            failed.extend(node);
            if node.is_none() {
                failed.clear();
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Runs an invocation that another node has sent, once this node knows as much as the sender.
    pub(super) async fn invoke_here(
        self: &Arc<Self>,
        event: &Event,
        version: &Version,
        revision: u64,
    ) -> Result<Reply, InvokeError> {
        self.catch_up(revision).await;
        match self
            .acquire(&event.function.name, version, &Scope::ThisNode)
            .await
        {
            // This node may still be behind. The sender decides whether the function exists.
            Err(InvokeError::NotFound(error)) => Err(InvokeError::NotStarted(error.to_string())),
            lease => self.execute(lease?, version, event).await,
        }
    }

    /// Asks the cluster only about a function or version that this node does not know, which may be new.
    pub async fn resolve(&self, event: &Event) -> Result<Version, InvokeError> {
        let (target, dice) = (&event.function, u32::from_le_bytes(crate::guest::random()));
        let find = || {
            self.cluster.known().look(|state| {
                let function = state.function(&target.name)?;
                let version = function.resolve(target.qualifier.as_ref(), dice)?;
                state
                    .has_quota_for(function, version)
                    .then(|| version.clone())
                    .ok_or_else(|| {
                        orchestrator_state::ResourceError::UncountedVersion(
                            target.name.clone(),
                            version.number,
                        )
                    })
            })
        };
        if let Ok(version) = find() {
            return Ok(version);
        }
        self.cluster
            .current()
            .await
            .map_err(|error| InvokeError::Unavailable(error.to_string()))?;
        Ok(find()?)
    }

    async fn acquire(
        &self,
        name: &Name,
        version: &Version,
        scope: &Scope,
    ) -> Result<Lease, InvokeError> {
        if self.is_stopping.load(std::sync::atomic::Ordering::Relaxed) {
            let error = if matches!(scope, Scope::ThisNode) {
                InvokeError::NotStarted
            } else {
                InvokeError::Unavailable
            };
            return Err(error("the node is stopping".to_owned()));
        }
        let limit = self.cluster.known().look(|state| {
            state
                .function(name)
                .map(|it| it.spec.max_instances + it.spec.queue_max)
        })?;
        let pool = self.pool(name);
        if let Some(_queued) = pool.enqueue(limit)
            && let Ok(acquired) = timeout(
                QUEUE_WAIT_MAX,
                self.wait_in_queue(&pool, name, version, scope),
            )
            .await
        {
            return acquired;
        }
        lock(&self.history).count_throttle(name);
        Err(InvokeError::Throttled(name.clone()))
    }

    async fn wait_in_queue(
        &self,
        pool: &Arc<Pool>,
        name: &Name,
        version: &Version,
        scope: &Scope,
    ) -> Result<Lease, InvokeError> {
        let (_head, mut changes) = (pool.head.acquire().await, self.cluster.known().changes());
        loop {
            match self
                .cluster
                .known()
                .look(|state| self.next_step(state, pool, name, version, scope))?
            {
                Step::Run(lease) => return Ok(lease),
                Step::Grow(command) => {
                    match (Trace::begin(), self.cluster.commit(None, *command).await) {
                        (mut trace, Ok(done)) => {
                            self.catch_up(done.revision).await;
                            trace.mark(Phase::Raft);
                            // The grant may be for another node, which then begins its own trace.
                            if self.cluster.known().look(|state| {
                                state
                                    .function(name)
                                    .is_ok_and(|it| it.grants.contains_key(&self.cluster.me))
                            }) {
                                trace.hand_over(version.id.as_str());
                            }
                        }
                        (_, Err(AskError::Refused(_))) => drop(self.cluster.current().await),
                        (_, Err(error)) => return Err(InvokeError::NotStarted(error.to_string())),
                    }
                }
                Step::Wait => tokio::select! {
                    biased;
                    () = pool.freed.notified() => {}
                    _ = changes.changed() => {}
                    () = sleep(RETRY_INTERVAL) => {}
                },
            }
        }
    }

    fn next_step(
        &self,
        state: &State,
        pool: &Arc<Pool>,
        name: &Name,
        version: &Version,
        scope: &Scope,
    ) -> Result<Step, InvokeError> {
        let (function, me) = (state.function(name)?, self.cluster.me);
        if !function.versions.contains(version) {
            return Err(InvokeError::NotStarted(format!(
                "version {} was deleted",
                version.number
            )));
        }
        let is_allowed = |node| match scope {
            Scope::ThisNode => node == me,
            Scope::AllExcept(failed) => !failed.contains(&node),
        };
        let usable = |node| {
            if is_allowed(node) && state.may_host(function, version, node).is_ok() {
                function.grant(node)
            } else {
                0
            }
        };
        // Without a quorum, a proposal would only hold up the queue.
        let grow = |allowed: &dyn Fn(NodeId) -> bool| {
            placement::grow(state, function, version, me, allowed)
                .filter(|_| self.cluster.cut_off_for() < CATCH_UP_WAIT_MAX)
                .map(Box::new)
        };
        // Two versions that both get traffic must not take turns in one slot.
        let is_aliased = |it: &Version| {
            function
                .aliases
                .values()
                .any(|weights| weights.contains_key(&it.number))
        };
        if pool.would_evict(version, usable(me), is_aliased)
            && let Some(command) = grow(&|node| node == me && is_allowed(me))
        {
            return Ok(Step::Grow(command));
        }
        let remote = || {
            let mut nodes = Vec::from_iter(function.grants.keys().filter(|it| **it != me));
            nodes.sort_by_key(|it| state.zone(**it) != state.zone(me));
            nodes
                .into_iter()
                .find_map(|it| pool.take_remote(*it, usable(*it)))
        };
        if let Some(lease) = pool.take_local(version, usable(me)).or_else(remote) {
            return Ok(Step::Run(lease));
        }
        match grow(&is_allowed) {
            Some(command) => Ok(Step::Grow(command)),
            None if function.grants.keys().any(|it| usable(*it) > 0) => Ok(Step::Wait),
            // Nodes that cannot run this version hold all grants, and will return them.
            None if function.granted() >= function.spec.max_instances
                && matches!(scope, Scope::AllExcept(failed) if failed.is_empty()) =>
            {
                Ok(Step::Wait)
            }
            None => Err(InvokeError::NotStarted(
                placement::obstacles(state, function, version).unwrap_or_else(|| {
                    format!(
                        "no reachable node has capacity for function `{name}`; see `blixard nodes`"
                    )
                }),
            )),
        }
    }

    pub(super) async fn catch_up(&self, revision: u64) {
        let applied = self.cluster.known().until(|it| it.revision >= revision);
        timeout(CATCH_UP_WAIT_MAX, applied).await.ok();
    }
}
