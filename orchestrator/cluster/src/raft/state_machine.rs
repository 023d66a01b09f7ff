//! The Raft state machine, and the local replica that the rest of the node reads.

#![expect(
    clippy::disallowed_types,
    reason = "Raft's own task writes the state, and others look: held for no longer than that takes"
)]

use std::sync::{Arc, PoisonError, RwLock};

use blixard_api::model::NodeId;
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, BasicNode, Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    StorageError, StorageIOError, StoredMembership,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Types;
use super::batch::Batch;
use super::log::{Log, SNAPSHOT, blocking};
use crate::encoding;
use orchestrator_state::{Outcome, SCHEMA, State};

type Stored<T> = Result<T, StorageError<NodeId>>;
type Membership = StoredMembership<NodeId, BasicNode>;

/// The state of the cluster as this node has it.
#[derive(Debug)]
pub struct Replica {
    state: RwLock<State>,
    revision: watch::Sender<u64>,
    /// Held by a scan or an update. An update that waited for the lock itself would block every reader.
    turn: tokio::sync::Semaphore,
}

impl Replica {
    pub fn of(state: State) -> Self {
        Self {
            revision: watch::Sender::new(state.revision),
            state: RwLock::new(state),
            turn: tokio::sync::Semaphore::new(1),
        }
    }

    /// Reads the state under a lock that blocks updates, so the closure must be short.
    pub fn look<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Like [`Self::look`], for work that grows with the cluster. Updates wait meanwhile, but readers and heartbeats do not.
    pub async fn scan<T>(&self, scan: impl FnOnce(&State) -> T) -> T {
        let _turn = self.turn.acquire().await;
        blocking(|| self.look(scan))
    }

    /// Subscribes to revision changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Returns once the condition holds. It is checked at each change, so it must be short.
    pub async fn until(&self, condition: impl Fn(&State) -> bool) {
        let mut changes = self.changes();
        while !self.look(&condition) && changes.changed().await.is_ok() {}
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let outcome = change(&mut state);
        let revision = state.revision;
        drop(state);
        self.revision.send_if_modified(|known| {
            let is_new = *known != revision;
            *known = revision;
            is_new
        });
        outcome
    }
}

/// Applies committed entries to the replica.
#[derive(Debug)]
pub(super) struct StateMachine {
    log: Log,
    replica: Arc<Replica>,
    applied: Option<LogId<NodeId>>,
    membership: Membership,
}

/// A snapshot, as stored and as sent to a lagging node.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stand {
    meta: SnapshotMeta<NodeId, BasicNode>,
    pub(super) state: State,
}

/// The cluster's schema is too new: applying further entries would make this replica diverge.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster uses schema {theirs}, but this blixardd supports only up to {SCHEMA}; install the version that the other nodes run"
)]
struct TooOld {
    theirs: u32,
}

fn check(schema: u32) -> Result<(), TooOld> {
    match schema {
        0..=SCHEMA => Ok(()),
        theirs => Err(TooOld { theirs }),
    }
}

impl Stand {
    fn known(self) -> Result<Self, TooOld> {
        check(self.state.schema).map(|()| self)
    }
}

impl StateMachine {
    /// Loads the latest snapshot; Raft replays the later entries.
    pub(super) fn open(log: Log) -> Result<Self, String> {
        let Stand { meta, state } = load(&log).map_err(|error| error.to_string())?;
        Ok(Self {
            log,
            replica: Arc::new(Replica::of(state)),
            applied: meta.last_log_id,
            membership: meta.last_membership,
        })
    }

    pub(super) fn replica(&self) -> Arc<Replica> {
        Arc::clone(&self.replica)
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Stored<(Option<LogId<NodeId>>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Vec<Outcome>>>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
        I::IntoIter: Send,
    {
        let (mut outcomes, _turn) = (Vec::new(), self.replica.turn.acquire().await);
        for entry in entries {
            self.applied = Some(entry.log_id);
            outcomes.push(match entry.payload {
                EntryPayload::Normal(Batch(requests)) => {
                    let all = |state: &mut State| {
                        requests.iter().map(|it| state.apply_entry(it)).collect()
                    };
                    self.replica.change(all)
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Vec::new()
                }
                EntryPayload::Blank => Vec::new(),
            });
            // A newer version may have raised the schema in this log.
            check(self.replica.look(|state| state.schema))
                .map_err(|error| StorageIOError::apply(entry.log_id, AnyError::new(&error)))?;
        }
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: self.applied.map_or(0, |it| it.index).to_string(),
        };
        let log = self.log.clone();
        SnapshotWriter { log, meta }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Vec<u8>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<NodeId, BasicNode>,
        snapshot: Box<Vec<u8>>,
    ) -> Stored<()> {
        let stand = match read(&snapshot) {
            Ok(stand) => keep(&self.log, meta, *snapshot).await.map(|()| stand),
            Err(error) => Err(StorageIOError::read_snapshot(None, error).into()),
        };
        let stand = stand.inspect_err(|_| self.log.give_up_snapshot())?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        let _turn = self.replica.turn.acquire().await;
        blocking(|| {
            drop(
                self.replica
                    .change(|state| std::mem::replace(state, stand.state)),
            );
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let failed = |error| StorageIOError::read_snapshot(None, error);
        let Some(bytes) = self
            .log
            .raw_fact(SNAPSHOT)
            .map_err(|it| failed(AnyError::new(&it)))?
        else {
            return Ok(None);
        };
        let meta = read_meta(&bytes).map_err(|it| failed(AnyError::new(&it)))?;
        Ok(Some(Snapshot {
            meta,
            snapshot: Box::new(bytes),
        }))
    }
}

/// Builds a snapshot from the previous one and the log. That takes a second copy of the state, but no write waits for it.
#[derive(Debug)]
pub(super) struct SnapshotWriter {
    log: Log,
    meta: SnapshotMeta<NodeId, BasicNode>,
}

impl RaftSnapshotBuilder<Types> for SnapshotWriter {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let last = self.meta.last_log_id.map_or(0, |it| it.index);
        let built = with_copy(&self.log, last, |mut stand| {
            // A newer snapshot may have arrived from the leader meanwhile.
            if stand.meta.last_log_id < self.meta.last_log_id {
                stand.meta = self.meta.clone();
            }
            let bytes = encoding::encode(&stand, &stand.state).map_err(|it| AnyError::new(&it))?;
            Ok((stand.meta, bytes))
        });
        let (meta, bytes) = built.map_err(|it| StorageIOError::write_snapshot(None, it))?;
        keep(&self.log, &meta, bytes.clone()).await?;
        let snapshot = Box::new(bytes);
        Ok(Snapshot { meta, snapshot })
    }
}

/// Passes the result of [`replay`] to `work`, and then returns its memory to the kernel.
pub(super) fn with_copy<T>(
    log: &Log,
    last: u64,
    work: impl FnOnce(Stand) -> Result<T, AnyError>,
) -> Result<T, AnyError> {
    blocking(|| {
        let outcome = replay(log, last).and_then(work);
        crate::heap::trim();
        outcome
    })
}

/// The stored snapshot, with the entries up to the index `last` added to its state.
pub(super) fn replay(log: &Log, last: u64) -> Result<Stand, AnyError> {
    // Entries first: one is purged only after a snapshot that covers it is stored.
    let entries = log.entries(..=last).map_err(|it| AnyError::new(&it))?;
    let mut stand = load(log)?;
    let covered = stand.meta.last_log_id.map(|it| it.index);
    for entry in entries
        .into_iter()
        .filter(|it| Some(it.log_id.index) > covered)
    {
        if let EntryPayload::Normal(Batch(requests)) = entry.payload {
            for request in &requests {
                drop(stand.state.apply_entry(request));
            }
        }
    }
    Ok(stand)
}

fn load(log: &Log) -> Result<Stand, AnyError> {
    let stored = log.raw_fact(SNAPSHOT).map_err(|it| AnyError::new(&it))?;
    stored.map_or_else(|| Ok(Stand::default()), |it| read(&it))
}

/// Every version writes `meta` first, so the state need not be parsed.
fn read_meta(snapshot: &[u8]) -> std::io::Result<SnapshotMeta<NodeId, BasicNode>> {
    let mut json = encoding::json(snapshot)?;
    std::io::BufRead::skip_until(&mut json, b':')?;
    Ok(Deserialize::deserialize(
        &mut serde_json::Deserializer::from_reader(json),
    )?)
}

fn read(snapshot: &[u8]) -> Result<Stand, AnyError> {
    let stand: Stand =
        blocking(|| encoding::decode(snapshot)).map_err(|error| AnyError::new(&error))?;
    stand.known().map_err(|error| AnyError::new(&error))
}

async fn keep(log: &Log, meta: &SnapshotMeta<NodeId, BasicNode>, snapshot: Vec<u8>) -> Stored<()> {
    let index = meta.last_log_id.map_or(0, |it| it.index);
    let kept = log.keep_snapshot(index, snapshot).await;
    kept.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
}
