//! Runs backup policies on the steward: snapshots with retention, then a copy to the second store.

mod snapshots;

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_api::function::CronTrigger;
use blixard_api::model::Name;
use blixard_api::operations::{BackupPolicy, BackupRun, BackupStatus};
use blixard_api::recovery::backup_snapshot;
use blixard_api::requests::Options;
use tokio::process::Command;

use crate::{ApiError, Node, Result};
use orchestrator_node::functions::triggers::cron;
use orchestrator_runtime::clock::now_ms;
use orchestrator_runtime::program;
use orchestrator_state::{ArchiveChange, AutomationChange, State, Wanted, includes};
pub use snapshots::VmBackup;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COPY_WAIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// A run names at most this many things that it left out.
const LEFT_OUT_MAX: usize = 1000;
/// A run may take this long before its policy counts as overdue.
const OVERDUE_MS: u64 = 10 * 60 * 1000;

/// The unit of a backup: a whole VM or a single volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Vm(Name),
    Volume(Name),
}

impl Node {
    /// Runs that were missed are made up once.
    pub async fn run_backups(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let due = self.cluster.known().look(|state| {
                state
                    .automation
                    .backups
                    .values()
                    .filter(|it| !state.automation.is_fenced && is_due(it))
                    .min_by_key(|it| it.last.as_ref().map(|it| it.started_ms))
                    .cloned()
            });
            if let Some(status) = due.filter(|_| self.cluster.is_steward()) {
                let run = self.run_backup(&status).await;
                self.change_operations(
                    AutomationChange::BackupRan(status.name, run),
                    &Options::default(),
                )
                .await
                .ok();
                // A follower would otherwise find the run still due.
                self.cluster.current().await.ok();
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
        if self.notice_fence().await.unwrap_or(false) {
            return run;
        }
        let (subjects, snapshot) = self.cluster.known().look(|state| {
            (
                selected(state, policy),
                snapshot_name(state, policy, run.started_ms),
            )
        });
        let mut errors = Vec::new();
        for subject in &subjects {
            let (kind, name, taken) = match subject {
                Subject::Vm(name) => ("VM", name, self.back_up_vm(name, policy, &snapshot).await),
                Subject::Volume(name) => (
                    "volume",
                    name,
                    self.back_up_volume(name, policy, &snapshot).await,
                ),
            };
            match taken {
                Ok(count) => run.snapshots += count,
                Err(error) => errors.push(format!("{kind} `{name}`: {}", error.message)),
            }
        }
        run.error = summarize(&errors);
        if let Some(target) = &policy.copy_to {
            match self.copy_store(target).await {
                Ok(bytes) => run.copied_bytes = bytes,
                Err(error) => _ = run.error.get_or_insert(error.message),
            }
        }
        let copies_all =
            policy.copy_to.is_some() && (policy.selector.is_empty() || policy.keep == 0);
        if subjects.is_empty() && !copies_all {
            run.error.get_or_insert(
                "the policy covers no volume; compare its selector with the VMs' labels".to_owned(),
            );
        }
        let ended = ArchiveChange::RunEnded {
            policy: policy.name.clone(),
            is_complete: run.error.is_none() && policy.keep > 0,
            left_out: self.left_out(policy),
        };
        if self.cluster.submit(None, ended).await.is_ok()
            && let Err(error) = self.prune_deleted(policy).await
        {
            run.error.get_or_insert(format!(
                "cannot prune the backups of deleted data: {}",
                error.message
            ));
        }
        run
    }

    /// The data that is not in the first store, and so not in its copy.
    fn left_out(&self, policy: &BackupPolicy) -> Vec<String> {
        self.cluster.known().look(|state| {
            let volumes = state
                .ceph
                .volumes
                .iter()
                .filter(|it| !it.1.backing.class.is_glidefs());
            let volumes = volumes.map(|(name, it)| format!("{} volume {name}", it.backing.class));
            let buckets = state.ceph.buckets.keys().map(|it| format!("bucket {it}"));
            let cache = self
                .config
                .nix
                .cache
                .iter()
                .map(|_| "the Nix cache at `nix.cache`".to_owned());
            let all = cache.chain(volumes).chain(buckets);
            all.filter(|_| policy.copy_to.is_some())
                .take(LEFT_OUT_MAX)
                .collect()
        })
    }

    async fn copy_store(&self, target: &str) -> Result<u64> {
        self.back_up_state().await?;
        let mut copy = Command::new(&self.config.glidefs.program);
        copy.args([
            "backup",
            "--json",
            "--include",
            orchestrator_node::storage::nix::DIRECTORY,
            "--config",
        ])
        .arg(self.config.data_dir.join("glidefs.toml"))
        .args(["--", target]);
        let report = program::run(&mut copy, "", COPY_WAIT_MAX)
            .await
            .map_err(ApiError::internal)?;
        Ok(serde_json::from_str::<serde_json::Value>(&report).map_err(ApiError::internal)?["copied_bytes"].as_u64().unwrap_or(0))
    }
}

fn summarize(errors: &[String]) -> Option<String> {
    let (first, others) = errors.split_first()?;
    Some(match others.len() {
        0 => first.clone(),
        count => format!("{first} (and {count} more failed)"),
    })
}

fn selected(state: &State, policy: &BackupPolicy) -> BTreeSet<Subject> {
    let subject = |name: Name| match state.owner(&name) {
        Some(vm)
            if vm.wanted == Wanted::Deleted || !includes(&vm.spec.labels, &policy.selector) =>
        {
            None
        }
        // An older node can snapshot only one volume at a time.
        Some(vm) if vm.made.contains(&name) && state.schema >= 10 => {
            Some(Subject::Vm(vm.spec.name.clone()))
        }
        Some(vm) if !vm.made.contains(&name) && !state.volumes.contains_key(&name) => None,
        Some(_) => Some(Subject::Volume(name)),
        None => policy.selector.is_empty().then_some(Subject::Volume(name)),
    };
    let is_covered = |key: &Name| {
        policy
            .name
            .qualifier()
            .is_none_or(|it| it == state.namespace_of(orchestrator_state::Kind::Volume, key))
    };
    let volumes = state
        .all_volumes()
        .into_iter()
        .filter(|it| policy.keep > 0 && is_covered(&it.name));
    volumes.filter_map(|it| subject(it.name)).collect()
}

/// Two runs can have the same time, for example after the clock was set back.
fn snapshot_name(state: &State, policy: &BackupPolicy, at_ms: u64) -> String {
    let times = ((at_ms / 1000).cast_signed()..)
        .map(|it| jiff::Timestamp::from_second(it).unwrap_or_default());
    let mut names =
        times.map(|it| backup_snapshot(&policy.name, &it.strftime("%Y%m%d-%H%M%S").to_string()));
    names
        .find(|it| !state.archive.has_backup(it))
        .expect("the times do not end")
}

/// What is wrong with a policy: its last run failed, or two of its times have passed without a success.
pub(crate) fn problem(status: &BackupStatus, now_ms: u64) -> Option<String> {
    let name = &status.name;
    if let Some(error) = status.last.as_ref().and_then(|it| it.error.as_ref()) {
        return Some(format!("`{name}` failed: {error}"));
    }
    let first_ms = next_ms(
        &status.policy,
        status.last_success_ms.unwrap_or(0).max(status.created_ms),
    )
    .ok()?;
    (next_ms(&status.policy, first_ms).ok()? + OVERDUE_MS < now_ms)
        .then(|| format!("`{name}` has no recent success"))
}

fn is_due(status: &BackupStatus) -> bool {
    let (since_ms, handled) = status
        .last
        .as_ref()
        .map_or((status.created_ms, 0), |it| (it.started_ms, it.handled));
    status.requested > handled || next_ms(&status.policy, since_ms).is_ok_and(|it| it <= now_ms())
}

pub(crate) fn next_ms(policy: &BackupPolicy, after_ms: u64) -> Result<u64, String> {
    cron::next_ms(
        &CronTrigger {
            schedule: policy.schedule.clone(),
            time_zone: None,
        },
        after_ms,
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_policy_is_overdue_after_two_times_without_a_success() {
        const HOUR_MS: u64 = 3_600_000;
        let policy = json!({"name": "hourly", "schedule": "0 * * * *", "keep": 1});
        let status = json!({"name": "hourly", "policy": policy, "created_ms": 0, "requested": 0, "last_success_ms": 5 * HOUR_MS});
        let status: BackupStatus = serde_json::from_value(status).unwrap();
        assert_eq!(problem(&status, 7 * HOUR_MS), None);
        assert_eq!(
            problem(&status, 8 * HOUR_MS).unwrap(),
            "`hourly` has no recent success"
        );
    }
}
