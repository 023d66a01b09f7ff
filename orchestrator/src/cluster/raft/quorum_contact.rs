//! When this node was last part of a majority: its machines are its own for a while behind that, and no longer (protocol rule 33).

use std::time::Duration;

use blixard_api::model::NodeId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::network::Metrics;

/// All clones are the same.
#[derive(Clone, Debug)]
pub(super) struct QuorumContact {
    /// When the process began, which says nothing.
    began: Instant,
    at: watch::Sender<Instant>,
}

impl QuorumContact {
    pub(super) fn new() -> Self {
        let began = Instant::now();
        Self {
            began,
            at: watch::Sender::new(began),
        }
    }

    pub(super) fn note(&self, at: Instant) {
        self.at.send_if_modified(|known| {
            let is_later = at > *known;
            *known = at.max(*known);
            is_later
        });
    }

    /// None: not since this process began.
    pub(super) fn last(&self) -> Option<Instant> {
        let at = *self.at.borrow();
        (at > self.began).then_some(at)
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.at.borrow().elapsed()
    }

    /// As a leader, by what Raft says when it says it: while it waits for its disk it says nothing, and what it said last grows old.
    pub(super) async fn follow(self, mut metrics: Metrics, me: NodeId) {
        while metrics.changed().await.is_ok() {
            let acknowledged = {
                let metrics = metrics.borrow();
                let leads = metrics.current_leader == Some(me);
                metrics.millis_since_quorum_ack.filter(|_| leads)
            };
            let age = acknowledged.map(Duration::from_millis);
            if let Some(at) = age.and_then(|age| Instant::now().checked_sub(age)) {
                self.note(at);
            }
        }
    }
}
