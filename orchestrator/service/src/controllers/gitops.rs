//! Follows git branches on the leader. It reads and applies their files with the same library as `blixard apply`.

mod checkout;
mod sync;

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::operations::{GitStatus, GitSync};
use blixard_api::requests::Options;
use tokio::time::{Instant, sleep};

use crate::{ApiError, Caller, Node, Result};
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{AutomationChange, Done, Kind};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_S: u32 = 60;
/// An apply may import images and build functions.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3600);

pub trait Backend: Clone + Send + Sync + 'static {
    /// Fetches and applies the source. Dropping the future stops the sync before its next request.
    fn sync(&self, status: GitStatus) -> impl Future<Output = GitSync> + Send;
}

#[derive(Clone)]
pub struct GitOps<B> {
    pub cluster: Cluster,
    pub backend: B,
}

impl<B: Backend> GitOps<B> {
    /// Never returns. A node that loses the leadership stops its syncs.
    pub async fn run(self) {
        let mut trigger = Trigger::new(&self.cluster, "gitops", POLL_INTERVAL);
        let mut running = BTreeMap::new();
        loop {
            let is_leader = self.cluster.is_leader();
            let wanted = self.cluster.known().look(|state| {
                let is_active = is_leader && !state.automation.is_fenced;
                let sources = state.automation.git.keys();
                sources.filter(|_| is_active).cloned().collect()
            });
            let follow = |name: &Name| Task::spawn(self.clone().follow(name.clone()));
            tasks::reconcile(&mut running, wanted, follow).await;
            trigger.idle_if(running.is_empty());
            trigger.next().await;
        }
    }

    async fn follow(self, name: Name) {
        let (known, mut due) = (self.cluster.known(), Instant::now());
        while let Some(status) = known.look(|state| state.automation.git.get(&name).cloned()) {
            if Instant::now() >= due || status.requested > status.sync.handled {
                let mut sync = self.backend.sync(status.clone()).await;
                sync.handled = status.requested;
                if sync != status.sync {
                    let synced = AutomationChange::GitSynced(name.clone(), Box::new(sync));
                    self.cluster.commit(None, synced).await.ok();
                }
                let interval_s = status.source.interval_s.unwrap_or(INTERVAL_S);
                due = Instant::now() + Duration::from_secs(interval_s.into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Backend for Node {
    async fn sync(&self, status: GitStatus) -> GitSync {
        if self.notice_fence().await.unwrap_or(false) {
            return status.sync;
        }
        let (node, before) = (self.clone(), status.clone());
        // Reading files and building images blocks.
        let syncing = tasks::on_thread(
            "gitops",
            move || async move { sync::run(&node, &before).await },
        );
        let failed = |error: String| GitSync {
            error: Some(error),
            ..status.sync.clone()
        };
        let sync = match tokio::time::timeout(APPLY_WAIT_MAX, Box::pin(syncing)).await {
            Ok(outcome) => outcome.unwrap_or_else(|error| failed(error.to_string())),
            Err(_late) => failed("the sync did not finish within an hour".to_owned()),
        };
        if let Some(commit) = &sync.revision
            && sync.revision != status.sync.revision
        {
            let caller = Caller {
                namespace: status.source.namespace,
                ..Caller::local()
            };
            let request = format!("GITOPS {} {commit}", status.source.name.local());
            self.audit(&caller, request, &[], hyper::StatusCode::OK);
        }
        sync
    }
}

impl Node {
    /// Lets one commit prune without the usual safeguards.
    pub async fn approve_commit(
        &self,
        source: Name,
        prefix: &str,
        options: &Options,
    ) -> Result<Done> {
        let head = self
            .read(|state| {
                state
                    .require(Kind::Gitops, &source)
                    .map(|()| state.automation.git[&source].sync.head.clone())
            })
            .await??;
        let commit = head.filter(|it| prefix.len() >= 7 && it.starts_with(prefix)).ok_or_else(|| ApiError::conflict(format!("that is not the newest commit; give at least 7 digits of the head that `blixard gitops status {source}` shows")))?;
        Ok(self
            .cluster
            .submit(
                options.request_id.clone(),
                orchestrator_state::OwnerChange::Approve { source, commit },
            )
            .await?)
    }
}
