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
use super::log::{Log, SNAPSHOT, encode};
use crate::state::{Outcome, SCHEMA, State};

type Stored<T> = Result<T, StorageError<NodeId>>;
type Membership = StoredMembership<NodeId, BasicNode>;

/// The state of the cluster as this node has it.
#[derive(Debug)]
pub struct Replica {
    state: RwLock<State>,
    revision: watch::Sender<u64>,
}

impl Replica {
    pub(crate) fn of(state: State) -> Self {
        Self {
            revision: watch::Sender::new(state.revision),
            state: RwLock::new(state),
        }
    }

    /// Reads the state under a lock that blocks updates, so the closure must be short.
    pub fn look<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Subscribes to revision changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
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
#[derive(Serialize, Deserialize)]
struct Stand {
    meta: SnapshotMeta<NodeId, BasicNode>,
    state: State,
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
        let stand: Option<Stand> = log.fact(SNAPSHOT).map_err(|error| error.to_string())?;
        let stand = stand.map(Stand::known).transpose();
        let stand = stand.map_err(|error| error.to_string())?;
        let (meta, state) = stand.map_or_else(Default::default, |it| (it.meta, it.state));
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
        let mut outcomes = Vec::new();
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
        let last = self.applied.map_or(0, |it| it.index);
        SnapshotWriter {
            log: self.log.clone(),
            stand: Stand {
                meta: SnapshotMeta {
                    last_log_id: self.applied,
                    last_membership: self.membership.clone(),
                    snapshot_id: last.to_string(),
                },
                state: self.replica.look(Clone::clone),
            },
        }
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
        self.replica.change(|state| *state = stand.state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let stand: Option<Stand> = self
            .log
            .fact(SNAPSHOT)
            .map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        Ok(stand.map(|stand| Snapshot {
            snapshot: Box::new(encode(&stand)),
            meta: stand.meta,
        }))
    }
}

/// Saves the state captured when the snapshot was requested.
#[derive(Debug)]
pub(super) struct SnapshotWriter {
    log: Log,
    stand: Stand,
}

impl std::fmt::Debug for Stand {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Stand({})", self.meta)
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotWriter {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let bytes = encode(&self.stand);
        keep(&self.log, &self.stand.meta, bytes.clone()).await?;
        Ok(Snapshot {
            meta: self.stand.meta.clone(),
            snapshot: Box::new(bytes),
        })
    }
}

fn read(snapshot: &[u8]) -> Result<Stand, AnyError> {
    let stand: Stand = serde_json::from_slice(snapshot).map_err(|error| AnyError::new(&error))?;
    stand.known().map_err(|error| AnyError::new(&error))
}

async fn keep(log: &Log, meta: &SnapshotMeta<NodeId, BasicNode>, snapshot: Vec<u8>) -> Stored<()> {
    let index = meta.last_log_id.map_or(0, |it| it.index);
    let kept = log.keep_snapshot(index, snapshot).await;
    kept.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)).into())
}
