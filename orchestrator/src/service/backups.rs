//! Runs backup policies on the leader: snapshots with retention, then a copy to the second store.

use std::time::Duration;

use blixard_api::function::CronTrigger;
use blixard_api::model::Name;
use blixard_api::operations::{BackupPolicy, BackupRun, BackupStatus};
use blixard_api::requests::Options;
use blixard_api::volume::SnapshotAction;
use tokio::process::Command;

use super::{ApiError, Node, Result};
use crate::clock::now_ms;
use crate::functions::triggers::cron;
use crate::program;
use crate::state::{Done, OperationsChange, State, Wanted, includes};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COPY_WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl Node {
    pub(crate) async fn put_backup_policy(
        &self,
        policy: BackupPolicy,
        options: &Options,
    ) -> Result<Done> {
        next_ms(&policy, now_ms()).map_err(ApiError::invalid)?;
        if policy.keep > 100
            || policy.name.as_str().len() > 32
            || policy.keep == 0 && policy.copy_to.is_none()
        {
            return Err(ApiError::invalid(
                "use a name of at most 32 characters, and keep 1 to 100 snapshots, or 0 with a second store",
            ));
        }
        if policy.copy_to.as_ref().is_some_and(|it| {
            !it.starts_with('/') && !it.contains("://") || it.contains('@') || it.len() > 1000
        }) {
            return Err(ApiError::invalid(
                "the second store must be a URL without credentials, or the absolute path of a GlideFS configuration on the nodes",
            ));
        }
        if policy.copy_to.is_some() && self.config.glidefs.api.is_some() {
            return Err(ApiError::conflict(
                "this node uses an external GlideFS; schedule `glidefs backup` with that server's configuration",
            ));
        }
        self.change_operations(OperationsChange::PutBackup(policy), options)
            .await
    }

    /// Runs that were missed are made up once.
    pub(crate) async fn run_backups(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let due = self.cluster.known().look(|state| {
                state
                    .operations
                    .backups
                    .values()
                    .filter(|it| !state.operations.is_fenced && is_due(it))
                    .min_by_key(|it| it.last.as_ref().map(|it| it.started_ms))
                    .cloned()
            });
            if let Some(status) = due.filter(|_| self.cluster.is_leader()) {
                let run = Box::pin(self.run_backup(&status)).await;
                self.change_operations(
                    OperationsChange::BackupRan(status.name, run),
                    &Options::default(),
                )
                .await
                .ok();
            }
        }
    }

    /// One volume's failure does not stop the others.
    async fn run_backup(
        &self,
        BackupStatus {
            policy, requested, ..
        }: &BackupStatus,
    ) -> BackupRun {
        let mut run = BackupRun {
            started_ms: now_ms(),
            handled: *requested,
            ..BackupRun::default()
        };
        if Box::pin(self.notice_fence()).await.unwrap_or(false) {
            return run;
        }
        for volume in self.cluster.known().look(|state| selected(state, policy)) {
            match Box::pin(self.snapshot_and_prune(&volume, policy, run.started_ms)).await {
                Ok(()) => run.snapshots += 1,
                Err(error) => {
                    run.error = run
                        .error
                        .or(Some(format!("volume `{volume}`: {}", error.1)));
                }
            }
        }
        if let Some(target) = &policy.copy_to {
            match Box::pin(self.copy_store(target)).await {
                Ok(bytes) => run.copied_bytes = bytes,
                Err(error) => run.error = Some(error.1),
            }
        }
        run
    }

    async fn snapshot_and_prune(
        &self,
        volume: &Name,
        policy: &BackupPolicy,
        at_ms: u64,
    ) -> Result<()> {
        let time =
            jiff::Timestamp::from_millisecond(at_ms.cast_signed()).map_err(ApiError::internal)?;
        let (prefix, options) = (format!("backup.{}.", policy.name), Options::default());
        let create = SnapshotAction::Create(format!("{prefix}{}", time.strftime("%Y%m%d-%H%M%S")));
        let all = Box::pin(self.volume_snapshots(volume, &create, &options)).await?;
        let mut ours: Vec<String> = all
            .into_iter()
            .map(|it| it.name)
            .filter(|it| it.starts_with(&prefix))
            .collect();
        ours.sort();
        for name in ours.into_iter().rev().skip(policy.keep.into()) {
            Box::pin(self.volume_snapshots(volume, &SnapshotAction::Delete(name), &options))
                .await?;
        }
        Ok(())
    }

    async fn copy_store(&self, target: &str) -> Result<u64> {
        Box::pin(self.back_up_state()).await?;
        let mut copy = Command::new(&self.config.glidefs.program);
        copy.args(["backup", "--json", "--config"])
            .arg(self.config.data_dir.join("glidefs.toml"))
            .args(["--", target]);
        let report = Box::pin(program::run(&mut copy, "", COPY_WAIT_MAX))
            .await
            .map_err(ApiError::internal)?;
        Ok(serde_json::from_str::<serde_json::Value>(&report).map_err(ApiError::internal)?["copied_bytes"].as_u64().unwrap_or(0))
    }
}

fn selected(state: &State, policy: &BackupPolicy) -> Vec<Name> {
    let is_selected = |name: &Name| match state.owner(name) {
        Some(vm) => {
            vm.wanted != Wanted::Deleted
                && (vm.made.contains(name) || state.volumes.contains_key(name))
                && includes(&vm.spec.labels, &policy.selector)
        }
        None => policy.selector.is_empty(),
    };
    state
        .all_volumes()
        .into_iter()
        .map(|it| it.name)
        .filter(|it| policy.keep > 0 && is_selected(it))
        .collect()
}

fn is_due(status: &BackupStatus) -> bool {
    let (since_ms, handled) = status
        .last
        .as_ref()
        .map_or((status.created_ms, 0), |it| (it.started_ms, it.handled));
    status.requested > handled || next_ms(&status.policy, since_ms).is_ok_and(|it| it <= now_ms())
}

fn next_ms(policy: &BackupPolicy, after_ms: u64) -> Result<u64, String> {
    cron::next_ms(
        &CronTrigger {
            schedule: policy.schedule.clone(),
            time_zone: None,
        },
        after_ms,
    )
}
