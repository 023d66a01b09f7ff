//! Moves the leadership away from a drained node. The leader pauses its writes while the successor catches up and starts an
//! election. Unlike `openraft`'s own transfer, that also works with nodes of earlier releases.

use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::rt::WatchReceiver as _;
use tokio::time::timeout;

use super::{AskError, Cluster, NO_QUORUM};

/// After these, the ordinary election timeout takes over.
const CAMPAIGN_ROUNDS_MAX: usize = 8;
/// How long the leader holds writes back for a successor that does not follow through.
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl Cluster {
    /// Whether this node should replace a leader that is drained, and so may be shut down at any moment.
    pub fn is_successor(&self) -> bool {
        let (voters, leader) = self.voters();
        self.replica.look(|state| {
            let is_drained = |id: &NodeId| {
                state.nodes.get(id).is_some_and(|it| it.is_draining)
                    && state.on(*id).next().is_none()
            };
            let is_fit = |id: &NodeId| {
                state
                    .nodes
                    .get(id)
                    .is_some_and(|it| !it.is_draining && !it.is_lost && it.maintenance_s.is_none())
            };
            leader.as_ref().is_some_and(is_drained)
                && voters.into_iter().find(is_fit) == Some(self.me)
        })
    }

    /// Starts elections until there is a leader again. The first only makes the leader step down, because voters refuse
    /// candidates while they hear from a leader.
    pub async fn campaign(&self) {
        // A candidate whose log lags cannot win, and would only leave the cluster without a leader for seconds.
        if let Err(error) = self.catch_up_with_paused_leader().await {
            tracing::info!(%error, "the handover of the leadership is postponed");
            return;
        }
        let pause = Duration::from_millis(2 * self.raft.config().heartbeat_interval);
        for _ in 0..CAMPAIGN_ROUNDS_MAX {
            self.raft.trigger().elect(false).await.ok();
            tokio::time::sleep(pause).await;
            if self.voters().1.is_some() {
                return;
            }
        }
    }

    async fn catch_up_with_paused_leader(&self) -> Result<(), AskError> {
        let leader = self
            .voters()
            .1
            .ok_or_else(|| AskError::unavailable(&NO_QUORUM))?;
        let leader = self.client(leader)?;
        let index = match leader
            .ask(hyper::Method::POST, "/cluster/pause", None)
            .await
        {
            // The leader runs an older version.
            Err(error) if error.is_absent() => return Ok(()),
            index => index?,
        };
        let wait = self.raft.wait(Some(PAUSE_MAX / 2));
        let caught_up = wait
            .metrics(|it| it.last_log_index >= index, "the leader's log")
            .await;
        caught_up
            .map(drop)
            .map_err(|_late| AskError::unavailable(&"this node lags behind the leader"))
    }

    /// Holds new entries back until this node stops leading, or for `PAUSE_MAX`. Returns the index of its last entry.
    pub async fn pause_writes(&self) -> Result<Option<u64>, AskError> {
        let paused = timeout(PAUSE_MAX, self.batches.pause()).await;
        let paused =
            paused.map_err(|_late| AskError::unavailable(&"the leader's writes are slow"))?;
        let (mut metrics, me) = (self.raft.server_metrics(), self.me);
        tokio::spawn(async move {
            let replaced = metrics.wait_until(|it| it.current_leader != Some(me));
            timeout(PAUSE_MAX, replaced).await.ok();
            drop(paused);
        });
        Ok(self.raft.metrics().borrow_watched().last_log_index)
    }
}
