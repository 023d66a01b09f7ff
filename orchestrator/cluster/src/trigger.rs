//! Paces a controller's loop, and records how long its current pass has taken.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::raft::Cluster;

/// An idle controller still makes a pass this often, because time alone can give it work.
const IDLE_MAX: Duration = Duration::from_secs(60);
const PASS_MAX: Duration = Duration::from_secs(120);

/// When each controller's current pass began, and how long it may take.
pub(crate) type Passes = watch::Sender<BTreeMap<&'static str, (Instant, Duration)>>;

pub struct Trigger<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    pause: Duration,
    /// After this long, a pass counts as stuck.
    pub pass_max: Duration,
    /// The revision and the leader when the pass began.
    seen: (u64, Option<blixard_api::model::NodeId>),
    is_idle: bool,
}

impl<'a> Trigger<'a> {
    /// `pause` is the least time between two passes.
    pub fn new(cluster: &'a Cluster, name: &'static str, pause: Duration) -> Self {
        let (pass_max, seen, is_idle) = (PASS_MAX, (0, None), false);
        Self {
            cluster,
            name,
            pause,
            pass_max,
            seen,
            is_idle,
        }
    }

    /// For a controller that copies, builds or deletes data.
    pub fn slow(cluster: &'a Cluster, name: &'static str, pause: Duration) -> Self {
        let mut trigger = Self::new(cluster, name, pause);
        trigger.pass_max = Duration::from_hours(6);
        trigger
    }

    /// With true, the next pass also waits for a change of the state or of the leader. Returns its argument.
    pub fn idle_if(&mut self, is_idle: bool) -> bool {
        self.is_idle = is_idle;
        is_idle
    }

    /// Ends the current pass, and returns when the next one is due.
    pub async fn next(&mut self) {
        let (cluster, pause, (revision, leader)) = (self.cluster, self.pause, self.seen);
        let is_idle = std::mem::take(&mut self.is_idle);
        let mut revisions = cluster.known().changes();
        let changed = async {
            tokio::select! {
                biased;
                _ = revisions.wait_for(|it| *it != revision) => {}
                () = cluster.leader_changed(leader) => {}
            }
        };
        let due = async {
            sleep(pause).await;
            if is_idle {
                timeout(IDLE_MAX, changed).await.ok();
            }
        };
        self.wait(due).await;
    }

    /// Like [`Self::next`], for a controller with events of its own.
    pub async fn wait<T>(&mut self, event: impl Future<Output = T>) -> T {
        let (cluster, name) = (self.cluster, self.name);
        cluster.passes.send_modify(|it| _ = it.remove(name));
        let outcome = event.await;
        let pass = (Instant::now(), self.pass_max);
        cluster.passes.send_modify(|it| _ = it.insert(name, pass));
        self.seen = (*cluster.known().changes().borrow(), cluster.leader_id());
        outcome
    }
}

/// The controllers whose pass has taken too long, each with that time.
pub fn stuck(cluster: &Cluster) -> Vec<(&'static str, Duration)> {
    let passes = cluster.passes.borrow();
    let late = passes
        .iter()
        .filter(|(_, (began, max))| began.elapsed() > *max);
    late.map(|(name, (began, _))| (*name, began.elapsed()))
        .collect()
}
