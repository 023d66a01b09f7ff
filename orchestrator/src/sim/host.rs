//! A simulated node as its guard sees it, with a clock that drifts.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::Generation;
use blixard_api::volume::ExportName;
use tokio::time::Instant;

use super::stage::Here;
use orchestrator_node::agent::guard::lease::{Grant, Lease, Roster};
use orchestrator_node::agent::guard::{Host, Instance, Ownership};
use orchestrator_node::agent::plan::LEASE;

pub(super) struct SimHost {
    here: Here,
    booted: Instant,
    /// Speed of the guard's clock, in percent of the clocks that time a failover.
    clock_percent: u32,
    granted: RefCell<(Lease<Duration>, Arc<Roster>)>,
}

impl SimHost {
    pub(super) fn new(here: Here, clock_percent: u32) -> Self {
        let granted = RefCell::new((Lease::Until(LEASE), Arc::default()));
        Self {
            here,
            booted: Instant::now(),
            clock_percent,
            granted,
        }
    }

    pub(super) fn grant(&self, grant: Grant) {
        self.granted
            .replace((grant.lease.by_clock(self.now()), grant.roster));
    }
}

impl Host for SimHost {
    fn now(&self) -> Duration {
        self.booted.elapsed() * self.clock_percent / 100
    }

    fn lease(&self) -> (Lease<Duration>, Arc<Roster>) {
        self.granted.borrow().clone()
    }

    fn instances(&self) -> Vec<Instance> {
        self.here.instances()
    }

    async fn confirm(&self, disks: &[(ExportName, Generation)]) -> Vec<Ownership> {
        futures_util::future::join_all(
            disks
                .iter()
                .map(|(disk, generation)| self.here.read_root(disk, *generation)),
        )
        .await
    }

    async fn pause(&self, instance: &Instance) {
        self.here.guard_pauses(instance);
    }

    async fn resume(&self, instance: &Instance) {
        self.here.guard_resumes(instance);
    }
}
