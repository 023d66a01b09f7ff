//! The Raft state machine, and the local replica that the rest of the node reads.

#![expect(
    clippy::disallowed_types,
    reason = "Raft's own task writes the state, and others look: held for no longer than that takes"
)]

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::StoredMembershipOf;
use openraft::{EntryPayload, RaftSnapshotBuilder, StoredMembership};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::batch::Batch;
use super::log::{Log, SNAPSHOT, blocking};
use super::{LogId, Snapshot, SnapshotMeta, Types};
use crate::encoding;
use orchestrator_state::{SCHEMA, State};

type Membership = StoredMembershipOf<Types>;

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
    applied: Option<LogId>,
    membership: Membership,
}

/// A snapshot, as stored and as sent to a lagging node.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stand {
    meta: SnapshotMeta,
    pub(super) state: State,
}

/// Fails if the cluster's schema is too new: applying further entries would make this replica diverge.
fn check(schema: u32) -> io::Result<()> {
    match schema {
        0..=SCHEMA => Ok(()),
        _ => Err(io::Error::other(format!(
            "the cluster uses schema {schema}, but this blixardd supports only up to {SCHEMA}; install the version that the other nodes run"
        ))),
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
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let _turn = self.replica.turn.acquire().await;
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            let outcomes = match entry.payload {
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
            };
            // A newer version may have raised the schema in this log.
            check(self.replica.look(|state| state.schema))?;
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        };
        let log = self.log.clone();
        SnapshotWriter { log, meta }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let stand = match read(&snapshot) {
            Ok(stand) => keep(&self.log, meta, snapshot).await.map(|()| stand),
            Err(error) => Err(error),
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

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = self.log.raw_fact(SNAPSHOT).map_err(io::Error::other)?;
        let Some(snapshot) = stored else {
            return Ok(None);
        };
        let meta = read_meta(&snapshot)?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Builds a snapshot from the previous one and the log. That takes a second copy of the state, but no write waits for it.
#[derive(Debug)]
pub(super) struct SnapshotWriter {
    log: Log,
    meta: SnapshotMeta,
}

impl RaftSnapshotBuilder<Types> for SnapshotWriter {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let last = self.meta.last_log_id.map_or(0, |it| it.index);
        let built = with_copy(&self.log, last, |mut stand| {
            // A newer snapshot may have arrived from the leader meanwhile.
            if stand.meta.last_log_id < self.meta.last_log_id {
                stand.meta = self.meta.clone();
            }
            let bytes = encoding::encode(&stand, &stand.state)?;
            Ok((stand.meta, bytes))
        });
        let (meta, snapshot) = built?;
        keep(&self.log, &meta, snapshot.clone()).await?;
        Ok(Snapshot { meta, snapshot })
    }
}

/// Passes the result of [`replay`] to `work`, and then returns its memory to the kernel.
pub(super) fn with_copy<T>(
    log: &Log,
    last: u64,
    work: impl FnOnce(Stand) -> io::Result<T>,
) -> io::Result<T> {
    blocking(|| {
        let outcome = replay(log, last).and_then(work);
        crate::heap::trim();
        outcome
    })
}

/// The stored snapshot, with the entries up to the index `last` added to its state.
pub(super) fn replay(log: &Log, last: u64) -> io::Result<Stand> {
    // Entries first: one is purged only after a snapshot that covers it is stored.
    let entries = log.entries(..=last).map_err(io::Error::other)?;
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

fn load(log: &Log) -> io::Result<Stand> {
    let stored = log.raw_fact(SNAPSHOT).map_err(io::Error::other)?;
    stored.map_or_else(|| Ok(Stand::default()), |it| read(&it))
}

/// Every version writes `meta` first, so the state need not be parsed.
fn read_meta(snapshot: &[u8]) -> io::Result<SnapshotMeta> {
    let mut json = encoding::json(snapshot)?;
    io::BufRead::skip_until(&mut json, b':')?;
    Ok(Deserialize::deserialize(
        &mut serde_json::Deserializer::from_reader(json),
    )?)
}

fn read(snapshot: &[u8]) -> io::Result<Stand> {
    let stand: Stand = blocking(|| encoding::decode(snapshot))?;
    check(stand.state.schema).map(|()| stand)
}

async fn keep(log: &Log, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
    let index = meta.last_log_id.map_or(0, |it| it.index);
    let kept = log.keep_snapshot(index, snapshot).await;
    kept.map_err(io::Error::other)
}
