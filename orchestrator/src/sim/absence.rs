//! Decides whether a node was away for long enough that a failover may discard its writes (protocol rule 42).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::NodeId;
use tokio::time::Instant;

/// The cluster's setting in the simulation.
pub(super) const COLD_START_WAIT_S: u32 = 60;
/// The node timeout, less the age of the node's last heartbeat.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A node that returns needs up to this long to be heard and to take its VMs back.
const REJOIN: Duration = Duration::from_secs(8);

#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<NodeId, Absence>);

#[derive(Debug)]
struct Absence {
    first: Instant,
    last: Instant,
    /// How long the cluster has to wait for the node.
    wait: Duration,
}

impl Absences {
    /// The node is unreachable now.
    pub(super) fn observe(&mut self, node: NodeId) {
        self.extend(node, TIMEOUT);
    }

    /// The node loses its power together with all others.
    pub(super) fn cold_start(&mut self, node: NodeId) {
        self.extend(node, Duration::from_secs(COLD_START_WAIT_S.into()));
    }

    /// The node has acted for the cluster, so a cold start no longer waits for it.
    pub(super) fn heard(&mut self, node: NodeId) {
        self.0.entry(node).and_modify(|it| it.wait = TIMEOUT);
    }

    /// The nodes whose disks may be fenced now.
    pub(super) fn overdue(&self) -> BTreeSet<NodeId> {
        let is_overdue = |it: &Absence| it.last - it.first >= it.wait && it.last.elapsed() < REJOIN;
        let overdue = self.0.iter().filter(|it| is_overdue(it.1));
        overdue.map(|it| *it.0).collect()
    }

    fn extend(&mut self, node: NodeId, wait: Duration) {
        let now = Instant::now();
        let known = self.0.remove(&node).filter(|it| it.last.elapsed() < REJOIN);
        let (first, wait) = known.map_or((now, wait), |it| (it.first, it.wait));
        self.0.insert(
            node,
            Absence {
                first,
                last: now,
                wait,
            },
        );
    }
}
