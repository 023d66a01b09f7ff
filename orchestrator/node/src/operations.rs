//! How the service hands work to the agent, and how an operation with several steps records itself (protocol rule 50).
//!
//! The service sends a [`Task`] and waits. The agent runs it when the VM has no other step or task, so a VM has one owner.
//! Whoever performs an operation holds a [`Recorder`]. Dropping that without a finish has the same effect as a crash: the
//! agent finds a record that nothing is working on, and recovers it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use blixard_api::definition::VmDefinition;
use blixard_api::model::Name;
use blixard_api::operations::BackupPolicy;
use orchestrator_cluster::raft::{AskError, Cluster};
use orchestrator_state::{Change, Done, OperationChange, OperationKind, Role};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::agent::StepError;

/// Further requests wait until the queue has room.
const QUEUE_MAX: usize = 4096;
/// A failed request waits this long for its cleanup, so that the client can repeat it at once.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(15);

/// Work on one VM that a client waits for.
#[derive(Clone, Debug)]
pub enum Task {
    /// Creates the VM.
    Fork(Box<Fork>),
    Snapshot {
        name: String,
        with_memory: bool,
    },
    /// Lists a backup of the VM, unless the run with this snapshot name has, and deletes the policy's expired snapshots.
    BackUp {
        policy: Box<BackupPolicy>,
        snapshot: String,
    },
    /// Snapshots these disks at one instant, without a record.
    SnapshotDisks {
        name: String,
        disks: Vec<Name>,
    },
    /// Creates a volume from the current content of one of the VM's disks.
    ForkDisk(Box<blixard_api::model::DiskSpec>),
    DeleteCheckpoint {
        name: String,
    },
    /// Deletes a recorded snapshot from these disks of the VM.
    DeleteSnapshot {
        name: String,
        disks: Vec<Name>,
    },
    RollBack {
        snapshot: String,
    },
    /// `next` differs from the VM's definition, `old`, only in this disk.
    ChangeDisk {
        disk: Name,
        old: Box<VmDefinition>,
        next: Box<VmDefinition>,
    },
}

#[derive(Clone, Debug)]
pub struct Fork {
    pub source: Name,
    /// `None` forks the current content.
    pub snapshot: Option<String>,
    pub with_memory: bool,
    /// A sandbox or template brings its own definition. Any other fork gets that of its source.
    pub role: Option<(Box<VmDefinition>, Role)>,
}

#[derive(Debug, Default)]
pub struct Outcome {
    pub revision: u64,
    pub notes: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) id: String,
    pub(crate) vm: Name,
    pub(crate) task: Task,
    pub(crate) request_id: Option<String>,
    pub(crate) queued_at: Instant,
    pub(crate) reply: oneshot::Sender<Result<Outcome, StepError>>,
}

#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub(crate) queue: VecDeque<Request>,
    /// The operations that have a recorder in this process.
    pub(crate) running: BTreeSet<String>,
    /// Those that certainly failed here. The cluster may have no record of them: during an upgrade, or if another node
    /// recovered one while this node was still working on it.
    pub(crate) failed: BTreeMap<String, OperationKind>,
}

/// A handle to this node's agent. All clones share one inbox.
#[derive(Clone, Debug, Default)]
pub struct Operations(pub(crate) watch::Sender<Inbox>);

/// Records one operation. Create it before the first effect.
#[derive(Debug)]
pub struct Recorder {
    id: String,
    cluster: Cluster,
    operations: Operations,
    /// False during an upgrade, because older nodes could not read the record.
    is_recorded: bool,
    /// Set while the operation may have effects, and has certainly not finished.
    unfinished: Option<OperationKind>,
}

impl Operations {
    /// Has the agent run a task. The task continues if the caller is cancelled after it has started.
    pub async fn run(
        &self,
        cluster: &Cluster,
        vm: &Name,
        task: Task,
        request_id: Option<String>,
    ) -> Result<Outcome, StepError> {
        self.0.subscribe().wait_for(|it| !it.is_full()).await.ok();
        let (id, (reply, outcome)) = (new_id(), oneshot::channel());
        let request = Request {
            id: id.clone(),
            vm: vm.clone(),
            task,
            request_id,
            queued_at: Instant::now(),
            reply,
        };
        self.0.send_modify(|it| it.queue.push_back(request));
        let stopped = || StepError::Unavailable("the node is stopping; try again".to_owned());
        let outcome = outcome.await.unwrap_or_else(|_dropped| Err(stopped()));
        if outcome
            .as_ref()
            .is_err_and(|it| !matches!(it, StepError::Cluster(AskError::Unavailable(_))))
        {
            self.wait_for_cleanup(cluster, &id).await;
        }
        outcome
    }

    /// For an operation that drives no VM, and that the service therefore performs itself.
    pub fn recorder(&self, cluster: &Cluster) -> Recorder {
        self.recorder_for(cluster, new_id())
    }

    pub(crate) fn recorder_for(&self, cluster: &Cluster, id: String) -> Recorder {
        self.0.send_modify(|it| _ = it.running.insert(id.clone()));
        Recorder {
            id,
            cluster: cluster.clone(),
            operations: self.clone(),
            is_recorded: false,
            unfinished: None,
        }
    }

    async fn wait_for_cleanup(&self, cluster: &Cluster, id: &str) {
        let (mut inbox, known) = (self.0.subscribe(), cluster.known());
        let cleaned = async {
            inbox.wait_for(|it| !it.failed.contains_key(id)).await.ok();
            known.until(|it| !it.operations.contains_key(id)).await;
        };
        timeout(CLEANUP_WAIT_MAX, cleaned).await.ok();
    }
}

impl Inbox {
    pub(crate) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUE_MAX
    }
}

impl From<Done> for Outcome {
    fn from(done: Done) -> Self {
        Self {
            revision: done.revision,
            ..Self::default()
        }
    }
}

impl Recorder {
    pub fn id(&self) -> &str {
        &self.id
    }

    pub async fn begin(&mut self, kind: OperationKind) -> Result<(), AskError> {
        // Its cleanup would take this operation's effects for its own.
        let unclean = self
            .operations
            .0
            .borrow()
            .failed
            .iter()
            .find(|(id, it)| **id != self.id && it.conflicts_with(&kind))
            .map(|it| it.1.busy());
        if let Some(busy) = unclean {
            return Err(busy.into());
        }
        let begin = OperationChange::Begin {
            id: self.id.clone(),
            node: self.cluster.me,
            kind: kind.clone(),
        };
        // The request ID lets the command follow a new leader.
        self.is_recorded = match self.cluster.commit(Some(new_id()), begin).await {
            Ok(_) => true,
            Err(AskError::TooNew) => false,
            Err(error) => return Err(error),
        };
        self.unfinished = Some(kind);
        Ok(())
    }

    /// Commits the results, unless the operation was aborted. When it returns, the local state includes them.
    pub async fn finish(
        &mut self,
        request_id: Option<String>,
        results: Vec<Change>,
    ) -> Result<Done, AskError> {
        // With an unknown outcome, only the cluster's record can say whether there is anything to undo.
        let kind = self.unfinished.take();
        let done = self
            .commit(request_id.unwrap_or_else(new_id), results)
            .await;
        if done
            .as_ref()
            .is_err_and(|it| !matches!(it, AskError::Unavailable(_)))
        {
            self.unfinished = kind;
        }
        done
    }

    /// Has the agent undo the operation, and waits a limited time for that.
    pub async fn undo(self) {
        let (operations, cluster, id) = (
            self.operations.clone(),
            self.cluster.clone(),
            self.id.clone(),
        );
        drop(self);
        operations.wait_for_cleanup(&cluster, &id).await;
    }

    async fn commit(&self, request_id: String, mut results: Vec<Change>) -> Result<Done, AskError> {
        if self.is_recorded {
            let finish = OperationChange::Finish {
                id: self.id.clone(),
                node: self.cluster.me,
                results,
            };
            return self.cluster.submit(Some(request_id), finish).await;
        }
        let last = results.pop();
        for result in results {
            self.cluster.commit(None, result).await?;
        }
        match last {
            Some(result) => self.cluster.submit(Some(request_id), result).await,
            None => Ok(Done {
                revision: self.cluster.current().await?.look(|state| state.revision),
            }),
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.operations.0.send_modify(|inbox| {
            inbox.running.remove(&self.id);
            inbox
                .failed
                .extend(self.unfinished.take().map(|kind| (self.id.clone(), kind)));
        });
    }
}

fn new_id() -> String {
    format!("{:032x}", u128::from_le_bytes(crate::guest::random()))
}
