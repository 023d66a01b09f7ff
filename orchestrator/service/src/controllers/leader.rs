//! The leader's loops: reconciliation, failure detection and Raft membership.

use std::time::Duration;

use blixard_api::model::{Name, NodeId};
use tokio::time::{Instant, timeout};

use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_node::agent::guard::with_drift;
use orchestrator_node::agent::plan::LEASE;
use orchestrator_state::scheduler::reconcile;
use orchestrator_state::{Change, HealthChange, NodeChange, Refused, State, VmChange};

/// A learner that has not finished joining is removed after this much silence. It may join again.
const COMING_MAX: Duration = Duration::from_secs(10 * 60);
/// Each attempt interrupts the cluster for a moment, and a node that lags behind cannot win.
const CAMPAIGN_INTERVAL: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Runs the control loops whenever this node is the leader. Returns when Raft stops; the daemon reports the cause.
pub async fn lead(cluster: &Cluster) {
    // Separate loops, so that a membership change waiting for a node does not delay VMs.
    tokio::join!(decide(cluster), preside(cluster), succeed(cluster));
}

/// Takes the leadership from a drained node, so that its shutdown needs no election.
async fn succeed(cluster: &Cluster) {
    let mut next_campaign = Instant::now();
    while cluster.ended().is_none() {
        tokio::time::sleep(LOOK_EVERY).await;
        if Instant::now() >= next_campaign
            && cluster.is_successor()
            && cluster.cut_off_for() < LOOK_EVERY
        {
            tracing::info!("taking over the leadership from a drained node");
            cluster.campaign().await;
            next_campaign = Instant::now() + CAMPAIGN_INTERVAL;
        }
    }
}

/// Commits node liveness changes and the reconciler's commands.
async fn decide(cluster: &Cluster) {
    let mut changes = cluster.known().changes();
    let mut leads_since = None;
    let mut last = None;
    let mut trigger = Trigger::new(cluster, "scheduler", LOOK_EVERY);
    while cluster.ended().is_none() {
        // Like a new leader, one that regains its quorum gives the other nodes a full lease to report.
        if cluster.cut_off_for() > LEASE {
            leads_since = None;
        }
        if cluster.is_leader() {
            let since = *leads_since.get_or_insert_with(Instant::now);
            for command in heard(cluster, since)
                .into_iter()
                .chain(missing(cluster, &mut last))
            {
                // Recheck: earlier commands may have waited long for a quorum, and the node may be back.
                if let Change::Vm(VmChange::Evict { node, .. }) = command
                    && !cluster
                        .known()
                        .look(|state| is_silent(cluster, state, node, since))
                {
                    continue;
                }
                match cluster.decide(command.clone()).await {
                    Ok(_) => log_failover(&command),
                    // A stale decision is recomputed in the next iteration.
                    Err(AskError::Refused(Refused::Stale(_))) => {}
                    Err(error) => {
                        tracing::warn!(%error, "cannot commit a leader decision; retrying");
                    }
                }
            }
        } else {
            leads_since = None;
        }
        trigger
            .wait(timeout(LOOK_EVERY, changes.changed()))
            .await
            .ok();
    }
}

fn missing(cluster: &Cluster, last: &mut Option<Name>) -> Vec<Change> {
    let now_ms = orchestrator_runtime::clock::now_ms();
    cluster.known().look(|state| {
        let mut commands = cluster.cache_reports().with(|warmth| {
            let commands = reconcile::next_commands(state, warmth, last).into_iter();
            Vec::from_iter(commands.map(|it| reconcile::with_reason(state, warmth, it)))
        });
        commands.extend(state.rollout_commands(now_ms));
        let rewind = state.is_ahead_of(now_ms).then_some(Change::Rewind);
        let evacuations = reconcile::evacuations(state).map(Change::from);

        rewind
            .into_iter()
            .chain(evacuations)
            .chain(commands)
            .chain(state.expiries(now_ms).map(Change::from))
            .collect()
    })
}

/// Completes node removals and fills voter vacancies, because the node handling the request may have crashed.
async fn preside(cluster: &Cluster) {
    let mut trigger = Trigger::new(cluster, "membership", LOOK_EVERY);
    let mut leads_since = None;
    while cluster.ended().is_none() {
        if cluster.is_leader() {
            let since = *leads_since.get_or_insert_with(Instant::now);
            let mut done = cluster.end_change().await;
            // Add voters first: the last voter cannot be removed.
            if let Some(node) = cluster.standing() {
                done = done.and(cluster.seat(node).await);
            }
            let silent_for = |node| cluster.silent_for(node).unwrap_or(since.elapsed());
            let mut gone = cluster.unfinished();
            gone.retain(|it| silent_for(*it).min(since.elapsed()) > COMING_MAX);
            for node in gone.into_iter().chain(cluster.left_behind()) {
                done = done.and(cluster.dismiss(node).await);
            }
            if let Err(error) = done {
                tracing::warn!(%error, "cannot update the Raft membership; retrying");
            }
        } else {
            leads_since = None;
        }
        trigger.next().await;
    }
}

/// Commands that mark nodes lost or recovered. A new leader first waits a full lease (protocol rule 33). A leader
/// without a quorum cannot judge other nodes.
fn heard(cluster: &Cluster, leads_since: Instant) -> Vec<Change> {
    if cluster.cut_off_for() > LEASE {
        return Vec::new();
    }
    cluster.known().look(|state| {
        let wait = Duration::from_secs(state.health.settings.cold_start_wait_s.into());
        let mut changes = Vec::new();
        for (&node, known) in &state.nodes {
            let is_lost = match known.is_lost {
                _ if node == cluster.me => false,
                // A lost node is back only once it responds, not because the leader is new.
                true => cluster
                    .silent_for(node)
                    .is_none_or(|it| it > lost_after(state)),
                false => is_silent(cluster, state, node, leads_since),
            };
            // The wait begins before the node counts as lost, and never for one that was lost before the outage.
            let was_awaited = state.health.awaited.contains(&node);
            let is_awaited = is_lost
                && state.schema >= 10
                && (was_awaited || !known.is_lost)
                && cluster
                    .unheard_since_outage(node)
                    .is_some_and(|it| it < wait);
            let hear = (is_lost != known.is_lost).then_some(NodeChange::Hear { node, is_lost });
            // One at a time, so that neither a failed `Await` nor a returned node's end of the wait starts a failover.
            changes.extend(match hear {
                Some(hear) if !is_lost || is_awaited == was_awaited => Some(hear.into()),
                _ => (is_awaited != was_awaited)
                    .then(|| HealthChange::Await { node, is_awaited }.into()),
            });
        }
        changes
    })
}

/// A node that is silent for this long is lost. By then it has paused its VMs.
fn lost_after(state: &State) -> Duration {
    Duration::from_secs(state.health.settings.node_timeout_s.into())
}

fn is_silent(cluster: &Cluster, state: &State, node: NodeId, leads_since: Instant) -> bool {
    let leads_for = leads_since.elapsed();
    let silent_for = cluster.silent_for(node);
    let window_s = state.nodes.get(&node).and_then(|it| it.maintenance_s);
    let window = with_drift(Duration::from_secs(window_s.unwrap_or(0).into()));
    silent_for.map_or(leads_for, |it| it.min(leads_for)) > lost_after(state) + window
}

fn log_failover(change: &Change) {
    match change {
        Change::Node(NodeChange::Hear {
            node,
            is_lost: true,
        }) => tracing::warn!(%node, "node lost: no heartbeat"),
        Change::Node(NodeChange::Hear { node, .. }) => {
            tracing::info!(%node, "node is reachable again");
        }
        Change::Vm(VmChange::Evict { vm, node }) => {
            tracing::warn!(%vm, %node, "failing over from a lost node");
        }
        _ => {}
    }
}
