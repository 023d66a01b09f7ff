//! The daemon's side of the guard: it passes on the quorum lease, and the list of VMs that the lease covers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::{Generation, NodeId};
use blixard_api::volume::ExportName;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::agent::plan::LEASE;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_state::{NodeChange, State};

const RENEW_INTERVAL: Duration = Duration::from_millis(250);
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(2);
/// A stopping daemon waits this long for a quorum, which may have to elect a leader first.
const ANNOUNCE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The time until which the cluster will not start this node's VMs elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease<Time> {
    /// The cluster has no other node.
    Forever,
    Until(Time),
    /// The daemon has stopped, and the cluster granted a maintenance window.
    Maintenance(Time),
}

impl Lease<Duration> {
    pub(crate) fn holds_at(self, time: Duration) -> bool {
        match self {
            Self::Forever => true,
            Self::Until(end) | Self::Maintenance(end) => time < end,
        }
    }
}

impl Lease<Instant> {
    /// Converts the lease to the guard's clock, which shows `now`.
    pub fn by_clock(self, now: Duration) -> Lease<Duration> {
        let convert = |end: Instant| now + end.saturating_duration_since(Instant::now());
        match self {
            Self::Forever => Lease::Forever,
            Self::Until(end) => Lease::Until(convert(end)),
            Self::Maintenance(end) => Lease::Maintenance(convert(end)),
        }
    }
}

/// The instances that may run on this node, by generation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// A VM may keep running while the store confirms that this node owns its disks. That is safe from schema 6, in
    /// which a new owner waits for this lease to expire after fencing.
    pub(super) trusts_store: bool,
    /// A higher generation was placed after this roster was made.
    newest: Generation,
    /// The quorum lease covers these.
    placed: BTreeSet<Generation>,
    /// The exports that a failover would fence.
    disks: BTreeMap<Generation, Vec<ExportName>>,
    /// The exports that were attached to a running VM, each with its generation and the newer one of the export.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    attached: Vec<(ExportName, Generation, Generation)>,
}

impl Roster {
    fn of(state: &State, me: NodeId) -> Self {
        let mut roster = Self {
            trusts_store: state.schema >= 6,
            newest: state.newest_generation(),
            ..Self::default()
        };
        let is_lost = state.nodes.get(&me).is_some_and(|it| it.is_lost);
        for vm in state
            .on(me)
            .chain(state.waiting(None))
            .chain(state.failing_over())
        {
            let attached = vm.guest.attached.iter();
            roster
                .attached
                .extend(attached.map(|(disk, it)| (state.export(disk).into(), it.0, it.1)));
            let placements = [vm.placement, vm.moving.map(|it| it.to), vm.reclaimable()];
            for placement in placements.into_iter().flatten().filter(|it| it.node == me) {
                let disks = vm.spec.disks.iter().map(|it| it.name.clone());
                roster.disks.insert(
                    placement.generation,
                    disks
                        .filter(|it| vm.made.contains(it) && state.backing(it).class.is_glidefs())
                        .map(|it| state.export(&it).into())
                        .collect(),
                );
                if vm.is_on(me) && !is_lost {
                    roster.placed.insert(placement.generation);
                }
            }
        }
        // A spare may run as soon as it is claimed, before the guard has the next roster.
        roster
            .placed
            .extend(state.spares_on(me).filter(|_| !is_lost).map(|it| it.1));
        roster
    }

    pub(super) fn is_placed(&self, generation: Generation) -> bool {
        generation > self.newest || self.placed.contains(&generation)
    }

    /// The disks of a placement, each with the generation that its root must have.
    pub(super) fn disks(&self, generation: Generation) -> Vec<(ExportName, Generation)> {
        let expected = |disk: &ExportName| {
            let attached = self
                .attached
                .iter()
                .find(|it| (&it.0, it.1) == (disk, generation));
            (disk.clone(), attached.map_or(generation, |it| it.2))
        };
        self.disks
            .get(&generation)
            .into_iter()
            .flatten()
            .map(expected)
            .collect()
    }
}

#[derive(Clone, Debug)]
pub struct Grant {
    pub lease: Lease<Instant>,
    pub roster: Arc<Roster>,
}

/// Calls `send` several times a second, forever: with a grant while the node has a quorum, and otherwise with `None`.
pub async fn renew(cluster: &Cluster, mut send: impl FnMut(Option<Grant>)) {
    let mut granted_until: Option<Instant> = None;
    let (mut roster, mut revision) = (Arc::default(), None);
    loop {
        let now = Instant::now();
        let is_alone = cluster.is_alone();
        let led_at = if is_alone {
            Some(now)
        } else {
            cluster.led_at()
        };
        let mut until = led_at.map(|at| at + LEASE).filter(|end| *end > now);
        // After a gap, VMs may have been moved away. The local state must show that before the lease covers them again.
        if until.is_some() && granted_until.is_none_or(|end| end <= now) {
            let current = timeout(CATCH_UP_WAIT_MAX, Box::pin(cluster.current())).await;
            until = until.filter(|_| matches!(current, Ok(Ok(_))));
        }
        granted_until = until;
        cluster.known().look(|state| {
            if revision.replace(state.revision) != Some(state.revision) {
                roster = Arc::new(Roster::of(state, cluster.me));
            }
        });
        let lease = until.map(|end| {
            if is_alone {
                Lease::Forever
            } else {
                Lease::Until(end)
            }
        });
        let roster = Arc::clone(&roster);
        send(lease.map(|lease| Grant { lease, roster }));
        sleep(RENEW_INTERVAL).await;
    }
}

/// Asks the cluster for a maintenance window, and returns the guard's grant for it.
pub async fn begin_maintenance(cluster: &Cluster, window_s: u32) -> Result<Grant, AskError> {
    let end = Instant::now() + Duration::from_secs(window_s.into()).max(LEASE);
    let command = NodeChange::Maintain {
        node: cluster.me,
        window_s: Some(window_s),
    };
    let announce = Box::pin(async {
        loop {
            let announced = async {
                cluster.commit(None, command.clone()).await?;
                cluster.current().await
            };
            match announced.await {
                Err(AskError::Unavailable(_)) => sleep(RENEW_INTERVAL).await,
                announced => {
                    let roster = Arc::new(announced?.look(|state| Roster::of(state, cluster.me)));
                    let lease = Lease::Maintenance(end);
                    return Ok(Grant { lease, roster });
                }
            }
        }
    });
    let granted = timeout(ANNOUNCE_WAIT_MAX, announce).await;
    granted.unwrap_or_else(|_late| Err(AskError::Unavailable("no quorum".to_owned())))
}

/// Joining ends a maintenance window. This task ends one whose announcement was committed only after the restart.
pub async fn end_late_maintenance(cluster: &Cluster) {
    let node = cluster.me;
    let mut trigger = Trigger::new(cluster, "maintenance window", LEASE);
    loop {
        trigger.next().await;
        let window_s = cluster
            .known()
            .look(|it| it.nodes.get(&node)?.maintenance_s);
        if !trigger.idle_if(window_s.is_none()) {
            let end = NodeChange::Maintain {
                node,
                window_s: None,
            };
            // The next pass retries after a failure.
            drop(cluster.commit(None, end).await);
        }
    }
}
