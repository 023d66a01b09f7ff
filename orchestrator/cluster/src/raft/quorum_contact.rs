//! Tracks this node's last contact with a quorum. Its VM leases expire a fixed time later (protocol rule 33).

use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::Instant as _;
use openraft::rt::WatchReceiver as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::network::Metrics;

/// A longer gap is an outage of the cluster, and not only an election.
const OUTAGE_MIN: Duration = Duration::from_secs(20);

/// Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct QuorumContact {
    /// The start time, which does not count as contact.
    began: Instant,
    at: watch::Sender<Instant>,
    /// The first contact after the start or the last outage.
    regained: watch::Sender<Instant>,
}

impl QuorumContact {
    pub(super) fn new() -> Self {
        let began = Instant::now();
        Self {
            began,
            at: watch::Sender::new(began),
            regained: watch::Sender::new(began),
        }
    }

    pub(super) fn note(&self, at: Instant) {
        self.at.send_if_modified(|known| {
            let is_later = at > *known;
            if is_later && (*known == self.began || at - *known > OUTAGE_MIN) {
                self.regained.send_replace(at);
            }
            *known = at.max(*known);
            is_later
        });
    }

    /// `None` if there was no contact since the process started.
    pub(super) fn last(&self) -> Option<Instant> {
        let at = *self.at.borrow();
        (at > self.began).then_some(at)
    }

    pub(super) fn regained(&self) -> Instant {
        *self.regained.borrow()
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.at.borrow().elapsed()
    }

    /// Records quorum acknowledgements while this node leads.
    pub(super) async fn follow(self, mut metrics: Metrics, me: NodeId) {
        while metrics.changed().await.is_ok() {
            let acknowledged = {
                let metrics = metrics.borrow_watched();
                let leads = metrics.current_leader == Some(me);
                metrics.last_quorum_acked.filter(|_| leads)
            };
            // The clock is read before the age, so a delay in between makes the contact seem older, never newer.
            if let Some(at) = acknowledged.and_then(|it| Instant::now().checked_sub(it.elapsed())) {
                self.note(at);
            }
        }
    }
}
