//! Runs backup policies on the steward: snapshots with retention, then a copy to the second store.
//!
//! A run is recorded before its first effect, and each of its steps can be repeated. So the next steward continues it.

mod plan;
mod retention;
mod subjects;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::Name;
use blixard_api::operations::{BackupPolicy, BackupRun, BackupStatus};
use blixard_api::resources::Snapshot;
use blixard_api::volume::SnapshotAction;
use futures_util::{StreamExt as _, stream};
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_cluster::trigger::Trigger;
use orchestrator_node::operations::Operations;
use orchestrator_node::snapshots::backup_names;
use orchestrator_node::storage::Storage;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{ArchiveChange, AutomationChange, Change, RecordedRun, RunChange};
use tokio::time::{Instant, sleep};

use crate::{ApiError, Result};
use plan::Subject;
pub(crate) use plan::{next_ms, problem};
pub(crate) use retention::prune_item;
pub use subjects::VmBackup;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// VMs and volumes that a run takes at once.
const CONCURRENT_MAX: usize = 16;
/// A VM or volume that nothing else is changing gets this many tries.
const ATTEMPTS_MAX: u32 = 8;
/// One that is starting, migrating or otherwise in use is tried for this long.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The effects of a run that need more than the cluster and the agents.
pub trait Backend {
    /// Whether another cluster has restored this one's state.
    fn is_fenced(&self) -> impl Future<Output = bool>;

    /// Acts on whichever node has the volume. Returns its snapshots afterwards, oldest first.
    fn snapshots(
        &self,
        volume: &Name,
        action: &SnapshotAction,
    ) -> impl Future<Output = Result<Vec<Snapshot>>>;

    /// Copies the store with the cluster's state, and returns the bytes that it copied.
    fn copy(
        &self,
        target: &str,
        keep_deleted_days: Option<u16>,
    ) -> impl Future<Output = Result<u64>>;

    /// Whether the Nix cache is outside the store.
    fn has_nix_cache(&self) -> bool;
}

/// The controller of all backup policies.
pub struct Backups<B, D> {
    pub cluster: Cluster,
    pub operations: Operations,
    pub disks: D,
    pub backend: B,
}

impl<B: Backend, D: Storage> Backups<B, D> {
    /// Never returns.
    pub async fn run(self) {
        let mut trigger = Trigger::slow(&self.cluster, "backups", POLL_INTERVAL);
        loop {
            trigger.next().await;
            let is_empty = self
                .cluster
                .known()
                .look(|it| it.automation.backups.is_empty());
            if !trigger.idle_if(is_empty || !self.cluster.is_steward())
                && let Err(error) = Box::pin(self.reconcile()).await
            {
                tracing::warn!(
                    error = error.message,
                    "a backup run was interrupted; the steward continues it"
                );
            }
        }
    }

    /// Performs or continues the run that is due, if any. Runs that were missed are made up once.
    async fn reconcile(&self) -> Result<()> {
        let due = |state: &_| plan::due(state, now_ms()).cloned();
        if self.cluster.known().look(due).is_none() || self.backend.is_fenced().await {
            return Ok(());
        }
        let Some(status) = self.cluster.current().await?.look(due) else {
            return Ok(());
        };
        let (policy, (run, is_recorded)) = (&status.policy, self.begin(&status).await?);
        let (snapshots, mut errors) = self.take_all(policy, &run.snapshot).await?;
        let mut copied = None;
        if let Some(target) = &policy.copy_to {
            match self.copy(policy, target).await? {
                Ok(bytes) => copied = Some(bytes),
                Err(error) => errors.push(error.message),
            }
        }
        // If nothing was backed up, the run takes the place of no older backup.
        let is_counted = snapshots > 0 || errors.is_empty() && policy.keep > 0;
        errors.extend(self.prune_deleted(policy, is_counted).await?);
        let result = BackupRun {
            started_ms: run.started_ms,
            handled: run.handled,
            snapshots,
            copied_bytes: copied.unwrap_or(0),
            error: summarize(&errors),
        };
        self.finish(
            policy,
            is_recorded.then_some(run.id),
            result,
            (is_counted, copied.is_some()),
        )
        .await
    }

    /// Also returns whether the run is recorded. During an upgrade it is not, because older nodes could not read the record.
    async fn begin(&self, status: &BackupStatus) -> Result<(RecordedRun, bool)> {
        let (policy, known, started_ms) = (&status.name, self.cluster.known(), now_ms());
        let recorded = || known.look(|state| state.archive.runs.get(policy).cloned());
        if let Some(run) = recorded() {
            return Ok((run, true));
        }
        // Two runs can have the same time, for example after the clock was set back.
        let snapshot = known.look(|state| {
            backup_names(policy, started_ms).find(|it| !state.archive.has_backup(it))
        });
        let snapshot = snapshot.expect("the names do not end");
        let begin = RunChange::Begin {
            policy: policy.clone(),
            snapshot: snapshot.clone(),
            after: status.last.clone(),
        };
        match self.cluster.submit(None, ArchiveChange::Run(begin)).await {
            Err(AskError::TooNew) => Ok((
                RecordedRun {
                    id: 0,
                    snapshot,
                    started_ms,
                    handled: status.requested,
                },
                false,
            )),
            Err(error) => Err(error.into()),
            Ok(_) => Ok((
                recorded().ok_or_else(|| ApiError::conflict("its policy was deleted"))?,
                true,
            )),
        }
    }

    /// Returns the number of snapshots and the failures. Each round finds the VM of each volume again, because that can change.
    async fn take_all(&self, policy: &BackupPolicy, snapshot: &str) -> Result<(u64, Vec<String>)> {
        let volumes = self
            .cluster
            .known()
            .look(|state| plan::covered_volumes(state, policy));
        let copies_all =
            policy.copy_to.is_some() && (policy.selector.is_empty() || policy.keep == 0);
        if volumes.is_empty() && !copies_all {
            let error = "the policy covers no volume; compare its selector with the VMs' labels";
            return Ok((0, vec![error.to_owned()]));
        }
        let (mut taken, mut failed) = (
            BTreeMap::<Subject, u64>::new(),
            BTreeMap::<Subject, (u32, String)>::new(),
        );
        let mut deadline = None;
        loop {
            let replica = self.cluster.current().await?;
            let (revision, mut pending) = replica.look(|state| {
                let subjects = volumes
                    .iter()
                    .filter_map(|it| Subject::of(state, policy, it));
                (state.revision, BTreeSet::from_iter(subjects))
            });
            pending.retain(|it| !taken.contains_key(it));
            failed.retain(|it, _| pending.contains(it));
            pending.retain(|it| {
                failed
                    .get(it)
                    .is_none_or(|(attempts, _)| *attempts < ATTEMPTS_MAX)
            });
            if pending.is_empty() {
                let errors = failed
                    .iter()
                    .map(|(subject, (_, error))| format!("{subject}: {error}"));
                return Ok((taken.values().sum(), errors.collect()));
            }
            let attempts = stream::iter(pending)
                .map(|it| Box::pin(self.attempt(it, policy, snapshot, revision)));
            let outcomes: Vec<_> = attempts.buffer_unordered(CONCURRENT_MAX).collect().await;
            self.check_is_steward()?;
            let is_patient =
                Instant::now() < *deadline.get_or_insert(Instant::now() + CHANGE_WAIT_MAX);
            let has_failed = outcomes.iter().any(|(_, outcome, _)| outcome.is_err());
            for (subject, outcome, is_changing) in outcomes {
                match outcome {
                    Ok(count) => _ = taken.insert(subject, count),
                    Err(error) => {
                        let (attempts, last) = failed.entry(subject).or_default();
                        *attempts += u32::from(!(is_changing && is_patient));
                        *last = error.message;
                    }
                }
            }
            if has_failed {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Also returns whether something else has been changing the subject since the revision.
    async fn attempt(
        &self,
        subject: Subject,
        policy: &BackupPolicy,
        snapshot: &str,
        revision: u64,
    ) -> (Subject, Result<u64>, bool) {
        let outcome = match (self.check_is_steward(), &subject) {
            (Err(error), _) => Err(error),
            (Ok(()), Subject::Vm(name)) => self.back_up_vm(name, policy, snapshot).await,
            (Ok(()), Subject::Volume(name)) => self.back_up_volume(name, policy, snapshot).await,
        };
        let is_changing = outcome.is_err()
            && self
                .cluster
                .known()
                .look(|state| subject.is_changing(state, revision));
        (subject, outcome, is_changing)
    }

    /// The outer error means that this node is no longer the steward. It stops its copy, because the next steward starts one.
    async fn copy(&self, policy: &BackupPolicy, target: &str) -> Result<Result<u64>> {
        let days = self
            .cluster
            .known()
            .look(|state| state.archive.keep_deleted_days.get(&policy.name).copied());
        let mut copy = Box::pin(self.backend.copy(target, days));
        loop {
            self.check_is_steward()?;
            if let Ok(outcome) = tokio::time::timeout(POLL_INTERVAL, &mut copy).await {
                return Ok(outcome);
            }
        }
    }

    async fn finish(
        &self,
        policy: &BackupPolicy,
        id: Option<u64>,
        result: BackupRun,
        (is_counted, is_copied): (bool, bool),
    ) -> Result<()> {
        let left_out = match policy.copy_to {
            Some(_) => self
                .cluster
                .known()
                .look(|state| plan::left_out(state, self.backend.has_nix_cache())),
            None => Vec::new(),
        };
        let policy = policy.name.clone();
        let last = if let Some(id) = id {
            ArchiveChange::Run(RunChange::Finish {
                policy,
                id,
                result,
                is_counted,
                is_copied,
                left_out,
            })
            .into()
        } else {
            let ended = ArchiveChange::RunEnded {
                policy: policy.clone(),
                is_complete: is_counted,
                left_out,
            };
            self.cluster.submit(None, ended).await.ok();
            Change::Automation(AutomationChange::BackupRan(policy, result))
        };
        Ok(self.cluster.submit(None, last).await.map(drop)?)
    }

    fn check_is_steward(&self) -> Result<()> {
        let deposed = || ApiError::unavailable("this node is no longer the steward");
        self.cluster.is_steward().then_some(()).ok_or_else(deposed)
    }
}

fn summarize(errors: &[String]) -> Option<String> {
    let (first, others) = errors.split_first()?;
    Some(match others.len() {
        0 => first.clone(),
        count => format!("{first} (and {count} more failed)"),
    })
}
