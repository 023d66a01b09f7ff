//! Carries the nodes' cache reports to the leader, outside the Raft log.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::NodeId;
use blixard_api::resources::Plan;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::{AskError, Cluster};
use blixard_api::resources::PlanDetails;
use orchestrator_state::Vm;
use orchestrator_state::scheduler;
use orchestrator_state::scheduler::warmth::{CachedVolume, Warmth};

/// The leader drops a report that has not been repeated for this long.
pub const REPORT_AGE_MAX: Duration = Duration::from_secs(60);
const SEND_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub struct CacheReport {
    pub node: NodeId,
    pub volumes: Vec<CachedVolume>,
}

/// The reports that this node received as leader. All clones share them.
#[derive(Clone, Debug, Default)]
pub struct CacheReports(watch::Sender<Received>);

#[derive(Debug, Default)]
struct Received {
    warmth: Warmth,
    at: BTreeMap<NodeId, Instant>,
}

impl CacheReports {
    pub fn insert(&self, report: CacheReport) {
        self.0.send_modify(|received| {
            for (node, _) in received
                .at
                .extract_if(.., |_, at| at.elapsed() > REPORT_AGE_MAX)
            {
                received.warmth.remove(node);
            }
            received.at.insert(report.node, Instant::now());
            received.warmth.replace(report.node, report.volumes);
        });
    }

    pub fn with<T>(&self, read: impl FnOnce(&Warmth) -> T) -> T {
        read(&self.0.borrow().warmth)
    }
}

impl Cluster {
    pub fn cache_reports(&self) -> &CacheReports {
        &self.cache_reports
    }

    pub async fn report_cache(
        &self,
        leader: NodeId,
        volumes: Vec<CachedVolume>,
    ) -> Result<(), AskError> {
        let report = CacheReport {
            node: self.me,
            volumes,
        };
        if leader == self.me {
            self.cache_reports.insert(report);
            return Ok(());
        }
        let (leader, body) = (self.client(leader)?, json!(report));
        let sent = timeout(
            SEND_WAIT_MAX,
            leader.ask(Method::POST, "/cluster/cache", Some(&body)),
        )
        .await;
        Ok(sent.map_err(|late| AskError::unavailable(&late))??)
    }

    /// Ranks the nodes for a VM as the leader does.
    pub async fn plan(&self, vm: &Vm) -> Result<Plan, AskError> {
        Ok(self.plan_details(vm).await?.plan)
    }

    pub async fn plan_details(&self, vm: &Vm) -> Result<PlanDetails, AskError> {
        if let (_, Some(leader)) = self.voters()
            && leader != self.me
        {
            match self
                .client(leader)?
                .ask(Method::POST, "/cluster/plan", Some(&json!(vm)))
                .await
            {
                // An older leader has no cache reports either.
                Err(error) if error.is_absent() => {}
                plan => return Ok(plan?),
            }
        }
        Ok(self.plan_locally(vm))
    }

    pub fn plan_locally(&self, vm: &Vm) -> PlanDetails {
        self.replica.look(|state| {
            self.cache_reports
                .with(|warmth| scheduler::plan_details(state, warmth, vm))
        })
    }
}
