//! Follows git branches on the leader. It reads and applies their files with the same library as `blixard apply`.

mod checkout;
mod sync;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::operations::{GitStatus, GitSync};
use blixard_api::requests::Options;
use tokio::time::{Instant, sleep};

use super::{ApiError, Node, Result};
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_state::{AutomationChange, Change, Done, Kind};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_S: u32 = 60;
/// An apply may import images and build functions.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3600);

impl Node {
    pub async fn change_operations(
        &self,
        change: AutomationChange,
        options: &Options,
    ) -> Result<Done> {
        self.propose(Change::Automation(change), options).await
    }

    /// A node that loses the leadership stops its syncs.
    pub async fn run_gitops(&self) {
        let mut running = BTreeMap::new();
        loop {
            let is_leader = self.cluster.is_leader();
            let wanted = self.cluster.known().look(|state| {
                state
                    .automation
                    .git
                    .keys()
                    .filter(|_| is_leader && !state.automation.is_fenced)
                    .cloned()
                    .collect()
            });
            tasks::reconcile(&mut running, wanted, |name| {
                Task::spawn(self.clone().follow(name.clone()))
            })
            .await;
            sleep(POLL_INTERVAL).await;
        }
    }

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

    /// Reading files and building images blocks. Dropping this future stops the sync before its next request.
    async fn sync_on_thread(&self, status: GitStatus) -> io::Result<GitSync> {
        if self.notice_fence().await.unwrap_or(false) {
            return Ok(status.sync);
        }
        let node = self.clone();
        let syncing = tasks::on_thread(
            "gitops",
            move || async move { sync::run(&node, &status).await },
        );
        tokio::time::timeout(APPLY_WAIT_MAX, Box::pin(syncing))
            .await
            .map_err(|_late| io::Error::other("the sync did not finish within an hour"))?
    }

    async fn follow(self, name: Name) {
        let mut due = Instant::now();
        while let Some(status) = self
            .cluster
            .known()
            .look(|state| state.automation.git.get(&name).cloned())
        {
            if Instant::now() >= due || status.requested > status.sync.handled {
                let mut sync = self
                    .sync_on_thread(status.clone())
                    .await
                    .unwrap_or_else(|error| GitSync {
                        error: Some(error.to_string()),
                        ..status.sync.clone()
                    });
                sync.handled = status.requested;
                if let Some(commit) = sync
                    .revision
                    .as_ref()
                    .filter(|_| sync.revision != status.sync.revision)
                {
                    let caller = super::Caller {
                        namespace: status.source.namespace.clone(),
                        ..super::Caller::local()
                    };
                    self.audit(
                        &caller,
                        format!("GITOPS {} {commit}", name.local()),
                        &[],
                        hyper::StatusCode::OK,
                    );
                }
                if sync != status.sync {
                    self.change_operations(
                        AutomationChange::GitSynced(name.clone(), Box::new(sync)),
                        &Options::default(),
                    )
                    .await
                    .ok();
                }
                due = Instant::now()
                    + Duration::from_secs(status.source.interval_s.unwrap_or(INTERVAL_S).into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
