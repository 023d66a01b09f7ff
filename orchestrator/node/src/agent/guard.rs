//! Pauses a VM when this node can no longer prove that the VM is its own (protocol rule 33).
//!
//! The guard is a separate process, so it also works while `blixardd` is stopped or hangs. Either of two witnesses keeps a
//! VM running:
//!
//! - **The quorum.** `blixardd` passes on a lease while it is part of a majority ([`lease`]).
//! - **The store.** The roots of all the VM's disks still name this node and the VM's generation. That grants one lease,
//!   timed from before the request. A failover changes the roots first and then waits [`FENCE_WAIT`], so the lease has
//!   expired before a second instance starts.

pub mod lease;
pub mod process;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::Generation;
use blixard_api::volume::ExportName;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
pub use glidefs_client::types::Ownership;
use tokio::time::{sleep, timeout};

use super::plan::LEASE;
use lease::{Lease, Roster};
pub use orchestrator_vmm::Instance;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// The guard turns to the store once the quorum lease has less than this left.
const CONFIRM_AHEAD: Duration = Duration::from_millis(2500);
/// One unresponsive hypervisor must not delay the next check of the other VMs for longer than this.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The guard exits after this long with no lease and no VM.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long after a VM's disks were taken its old instance may still run.
pub(crate) const FENCE_WAIT: Duration = with_drift(LEASE)
    .saturating_add(CHECK_INTERVAL)
    .saturating_add(PAUSE_WAIT_MAX);

/// How long to wait until `duration` has also passed on a clock that runs up to 10 % slower.
pub const fn with_drift(duration: Duration) -> Duration {
    duration.saturating_add(duration.checked_div(8).expect("8 is not 0"))
}

/// The node, as the guard sees it.
pub trait Host {
    /// The node's own monotonic clock.
    fn now(&self) -> Duration;
    /// The latest lease, by that clock, and a roster that is at least as new.
    fn lease(&self) -> (Lease<Duration>, Arc<Roster>);
    fn instances(&self) -> Vec<Instance>;
    /// Reads the disks' roots from the store, and returns the outcomes in order. This also makes the disks publish their
    /// writes without delay.
    async fn confirm(&self, disks: &[(ExportName, Generation)]) -> Vec<Ownership>;
    async fn pause(&self, instance: &Instance);
    /// Resumes an instance only if [`Host::pause`] is the sole reason why it is paused.
    async fn resume(&self, instance: &Instance);
}

/// The store's lease for one instance.
#[derive(Clone, Copy, Debug, Default)]
struct StoreLease {
    until: Duration,
    next_request: Duration,
}

/// Returns once there has been nothing to guard for a while.
pub async fn guard(host: &impl Host) {
    let mut leases: BTreeMap<Instance, StoreLease> = BTreeMap::new();
    let mut requests = FuturesUnordered::new();
    let mut idle_since = host.now();
    while host.now() - idle_since < IDLE_MAX {
        let ((lease, roster), instances, now) = (host.lease(), host.instances(), host.now());
        if lease.holds_at(now) || !instances.is_empty() {
            idle_since = now;
        }
        if !leases.is_empty() {
            let present = std::collections::BTreeSet::from_iter(&instances);
            leases.retain(|it, store| {
                present.contains(it) && now < store.until.max(store.next_request)
            });
        }
        let has_daemon =
            lease.holds_at(now + CONFIRM_AHEAD) && !matches!(lease, Lease::Maintenance(_));
        let (mut expired, mut confirmed, mut due) = (Vec::new(), Vec::new(), Vec::new());
        for instance in &instances {
            let is_placed = roster.is_placed(instance.generation);
            if has_daemon && is_placed && !leases.contains_key(instance) {
                continue;
            }
            let store = leases.entry(instance.clone()).or_default();
            let disks = roster.disks(instance.generation);
            if !(disks.is_empty() || has_daemon && is_placed) && now >= store.next_request {
                // Requests overlap, so that one slow response does not cost the lease.
                store.next_request = now + CONFIRM_INTERVAL;
                due.push((instance.clone(), disks.clone()));
            }
            if roster.trusts_store && !disks.is_empty() && now < store.until {
                confirmed.push(host.resume(instance));
            } else if !(is_placed && lease.holds_at(now)) {
                expired.push(host.pause(instance));
            }
        }
        if !due.is_empty() {
            requests.push(confirm(host, due));
        }
        let mut pass = Box::pin(async {
            let actions = async { tokio::join!(join_all(expired), join_all(confirmed)) };
            // The next pass repeats whatever timed out.
            drop(tokio::join!(
                timeout(PAUSE_WAIT_MAX, actions),
                sleep(CHECK_INTERVAL)
            ));
        });
        loop {
            tokio::select! {
                biased;
                () = &mut pass => break,
                Some((sent_at, outcomes)) = requests.next() => for (instance, ownership) in outcomes {
                    leases.entry(instance).or_default().record(sent_at, ownership);
                }
            }
        }
    }
}

impl StoreLease {
    fn record(&mut self, sent_at: Duration, ownership: Ownership) {
        match ownership {
            Ownership::Confirmed => self.until = self.until.max(sent_at + LEASE),
            Ownership::Fenced => self.until = Duration::ZERO,
            _ => {}
        }
    }
}

/// Confirms all disks in one batch. Returns the time before it was sent, and each instance's worst outcome.
async fn confirm(
    host: &impl Host,
    due: Vec<(Instance, Vec<(ExportName, Generation)>)>,
) -> (Duration, Vec<(Instance, Ownership)>) {
    let sent_at = host.now();
    let disks = Vec::from_iter(due.iter().flat_map(|(_, disks)| disks).cloned());
    let outcomes = timeout(LEASE, host.confirm(&disks))
        .await
        .unwrap_or_default();
    let mut outcomes = outcomes
        .into_iter()
        .chain(std::iter::repeat(Ownership::Unknown));
    let worst = due.into_iter().filter_map(|(instance, disks)| {
        Some((instance, outcomes.by_ref().take(disks.len()).max()?))
    });
    (sent_at, worst.collect())
}
