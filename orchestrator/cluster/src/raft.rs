//! The only interface to consensus: replicates commands so that every node has the same state.
//!
//! Built on `openraft`. Persistent data is in `raft.redb`, with the newest entries in `raft.journal` ([`log`]). The
//! in-memory state is rebuilt at startup. Followers forward requests to the leader.

mod batch;
mod cache_reports;
#[cfg(any(test, feature = "simulation"))]
mod disk;
mod handover;
mod journal;
mod log;
mod members;
mod network;
mod quorum_contact;
mod state_machine;
mod wire;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::{Client, ClientError};
use blixard_api::config::RaftConfig;
use blixard_api::model::NodeId;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::rt::WatchReceiver as _;
use openraft::type_config::alias;
use openraft::{BasicNode, Config, ReadPolicy};
use tokio::sync::watch;
use tokio::time::Instant;

use batch::{Batch, Batches};
use cache_reports::CacheReports;
pub use cache_reports::{CacheReport, REPORT_AGE_MAX};
#[cfg(any(test, feature = "simulation"))]
pub use disk::Disk;
use log::Log;
pub use members::Place;
pub use network::Peers;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Change, Command, Done, Entry, Outcome, Refused, State, VmChange};
use quorum_contact::QuorumContact;
pub use state_machine::Replica;
use state_machine::StateMachine;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = NodeId,
        Node = BasicNode,
);

type Raft = openraft::Raft<Types, StateMachine>;
type LogId = alias::LogIdOf<Types>;
type LogEntry = alias::EntryOf<Types>;
type Vote = alias::VoteOf<Types>;
type SnapshotMeta = alias::SnapshotMetaOf<Types>;
type Snapshot = alias::SnapshotOf<Types, Vec<u8>>;

const FILE: &str = "raft.redb";
const NO_QUORUM: &str = "no quorum: this node cannot reach a majority of the voters; `blixard nodes` names the missing nodes";
const LEADER_CHANGED: &str = "the leader changed during the request";
/// How long to wait for a leader before reporting that there is none.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(15);
/// How long a request waits for an election to finish.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a command that cannot be repeated waits for the former leader, which forwards it after a handover.
const FORMER_LEADER_WAIT_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long to wait for this node to catch up with the leader.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(10);
/// A smaller state is encoded in place, which delays writes only briefly.
const SCANNED_VMS_MAX: usize = 10_000;

/// This node's handle to the Raft cluster.
#[derive(Clone)]
pub struct Cluster {
    raft: Raft,
    batches: Batches,
    replica: Arc<Replica>,
    peers: Peers,
    led: QuorumContact,
    log: Log,
    cache_reports: CacheReports,
    pub(crate) passes: crate::trigger::Passes,
    /// Empty until this node has received it.
    pub keyring: watch::Sender<super::keyring::Keyring>,
    /// See [`Self::unless_changed_since`].
    read_at: Option<u64>,
    pub me: NodeId,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Cluster(node {})", self.me)
    }
}

/// The Raft data and node ID stored in a data directory.
#[derive(Clone, Debug)]
pub struct Stored(Log);

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{file}: {why}; is another blixardd using this data directory?")]
    File { file: String, why: String },
    #[error("cannot start Raft: {0}")]
    Raft(String),
    #[error("the cluster has no leader; check that a majority of its nodes is running")]
    NoLeader,
}

/// Why a command failed or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The command may still be applied: retry with the same ID.
    #[error("the cluster is unavailable ({0}); try again")]
    Unavailable(String),
    #[error("invalid request: {0}")]
    Senseless(String),
    #[error("some nodes do not support this request; upgrade blixardd on all nodes first")]
    TooNew,
}

impl AskError {
    fn unavailable(error: &dyn std::fmt::Display) -> Self {
        // Another node's error already has this wording around its cause.
        let text = error.to_string();
        let cause = text
            .strip_prefix("the cluster is unavailable (")
            .and_then(|it| it.strip_suffix("); try again"));
        Self::Unavailable(cause.unwrap_or(&text).to_owned())
    }
}

impl From<ClientError> for AskError {
    fn from(error: ClientError) -> Self {
        Self::unavailable(&error)
    }
}

impl Stored {
    /// Opens the stored data, or creates it with a new node ID.
    pub fn open(folder: &Path) -> Result<Self, OpenError> {
        let path = folder.join(FILE);
        let log = Log::open(&path).map_err(|error| OpenError::File {
            file: path.display().to_string(),
            why: error.to_string(),
        })?;
        Ok(Self(log))
    }

    /// Opens a simulated disk.
    #[cfg(any(test, feature = "simulation"))]
    pub fn in_memory(disk: &Disk, node: NodeId) -> Self {
        Self(Log::in_memory(disk, node))
    }

    pub fn node(&self) -> NodeId {
        self.0.node()
    }

    /// Whether the stored vote is for this node. Distinguishes a node that founded a cluster from one waiting to join.
    pub fn has_led(&self) -> bool {
        self.0.has_voted_for(self.0.node())
    }
}

impl Cluster {
    /// Starts Raft. There may be no leader yet: see [`Cluster::wait_for_a_leader`].
    pub async fn open(
        stored: Stored,
        peers: Peers,
        timeouts: RaftConfig,
    ) -> Result<Self, OpenError> {
        let Stored(log) = stored;
        let me = log.node();
        let raft_error = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let machine = StateMachine::open(log.clone()).map_err(|error| raft_error(&error))?;
        let replica = machine.replica();
        let config = Config {
            cluster_name: "blixard".to_owned(),
            heartbeat_interval: timeouts.heartbeat_ms,
            election_timeout_min: timeouts.election_min_ms,
            election_timeout_max: timeouts.election_max_ms,
            snapshot_policy: openraft::SnapshotPolicy::Never,
            // If a follower has lost entries, the leader sends them again.
            allow_log_reversion: Some(true),
            backoff: Some("200ms ...500ms".to_owned()),
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(|error| raft_error(&error))?);
        let raft = Raft::new(me, config, peers.clone(), log.clone(), machine).await;
        let raft = raft.map_err(|error| raft_error(&error))?;
        let led = QuorumContact::new();
        tokio::spawn(led.clone().follow(raft.metrics(), me));
        tokio::spawn(keep_compacting(raft.clone(), Arc::clone(&replica)));
        peers.know(led.clone());
        Ok(Self {
            batches: Batches::new(raft.clone()),
            raft,
            replica,
            peers,
            led,
            log,
            cache_reports: CacheReports::default(),
            passes: crate::trigger::Passes::default(),
            keyring: watch::Sender::default(),
            read_at: None,
            me,
        })
    }

    /// Waits until there is a leader and this node has applied all committed entries.
    pub async fn wait_for_a_leader(&self) -> Result<(), OpenError> {
        let wait = self.raft.wait(Some(LEADER_WAIT_MAX));
        let led = wait.metrics(|it| it.current_leader.is_some(), "a leader");
        led.await.map_err(|_late| OpenError::NoLeader)?;
        if let Err(error) = self.current().await {
            tracing::info!(%error, "a leader is known, but cannot serve this node yet");
            return Err(OpenError::NoLeader);
        }
        Ok(())
    }

    /// Replicates a command in its released form.
    pub async fn ask(&self, id: Option<String>, command: Command) -> Result<Done, AskError> {
        self.commit(id, command).await
    }

    /// Like [`Self::commit`]. When it returns, the local state includes the change.
    pub async fn submit(
        &self,
        id: Option<String>,
        change: impl Into<Change>,
    ) -> Result<Done, AskError> {
        let done = self.commit(id, change).await?;
        self.current().await.map(|_| done)
    }

    /// Replicates a change and returns its outcome.
    pub async fn commit(
        &self,
        id: Option<String>,
        change: impl Into<Change>,
    ) -> Result<Done, AskError> {
        self.replicate(id, change.into()).await
    }

    /// Like [`Self::commit`], and waits for a quorum without a limit. For releasing a lock that no other node would release.
    pub async fn commit_eventually(&self, id: String, change: Change) -> Result<Done, AskError> {
        loop {
            match self.replicate(Some(id.clone()), change.clone()).await {
                Err(AskError::Unavailable(_)) => tokio::time::sleep(ELECTION_WAIT_MAX).await,
                outcome => return outcome,
            }
        }
    }

    /// A handle whose changes replace a definition only if it is as it was at this revision. Until every node is upgraded, they
    /// replace it in any case.
    #[must_use]
    pub fn unless_changed_since(&self, revision: Option<u64>) -> Self {
        Self {
            read_at: revision.or(self.read_at),
            ..self.clone()
        }
    }

    /// The revision given to [`Self::unless_changed_since`].
    pub fn read_at(&self) -> Option<u64> {
        self.read_at
    }

    async fn replicate(&self, id: Option<String>, mut command: Change) -> Result<Done, AskError> {
        let schema = self.replica.look(|state| state.schema);
        if let Some(revision) = self.read_at.filter(|_| schema >= 13) {
            command = command.unless_changed_since(revision);
        }
        if !command.is_supported(schema) {
            return Err(AskError::TooNew);
        }
        let request = Entry {
            id,
            at_ms: now_ms(),
            command,
        };
        // An entry that cannot be deserialized would stop every node that has it, again at every restart.
        let written = serde_json::to_vec(&request).expect("a document");
        serde_json::from_slice::<Batch>(&written)
            .map_err(|error| AskError::Senseless(error.to_string()))?;
        // Boxed to keep the callers' futures small.
        Ok(self.propose(request).await??)
    }

    /// Commits a leader decision without forwarding. A partitioned leader considers all other nodes lost, and its
    /// decisions must not reach the new leader.
    pub async fn decide(&self, command: Change) -> Result<Done, AskError> {
        let request = Entry {
            id: None,
            at_ms: now_ms(),
            command,
        };
        match self.batches.write(request).await {
            Some(Ok(outcome)) => Ok(outcome?),
            Some(Err(error)) => Err(AskError::unavailable(&error)),
            None => Err(AskError::unavailable(&"the Raft log has stopped")),
        }
    }

    /// Proposes an entry that another node forwarded.
    pub async fn propose_for_peer(&self, mut request: Entry) -> Result<Outcome, AskError> {
        request.restamp(now_ms());
        self.propose(request).await
    }

    pub async fn propose(&self, request: Entry) -> Result<Outcome, AskError> {
        let began = Instant::now();
        loop {
            let to = match self.batches.write(request.clone()).await {
                Some(Ok(outcome)) => return Ok(outcome),
                Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => to,
                // Another leader may still commit the entry, so only a request with an ID can be repeated.
                Some(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(to)))) => {
                    match request.id {
                        Some(_) => to,
                        None => return Err(AskError::unavailable(&LEADER_CHANGED)),
                    }
                }
                Some(Err(error)) => return Err(AskError::unavailable(&error)),
                None => return Err(AskError::unavailable(&"the Raft log has stopped")),
            };
            if is_between_leaders(&to, began).await {
                continue;
            }
            let body = serde_json::to_value(&request).expect("a document");
            let leader = self.leader(&to)?;
            let asked = leader.ask(hyper::Method::POST, "/cluster/propose", Some(&body));
            let grace = match request.id {
                Some(_) => Duration::ZERO,
                None => FORMER_LEADER_WAIT_MAX,
            };
            match self.unless_replaced(&to, grace, Box::pin(asked)).await {
                Some(outcome) => return outcome.map_err(|it| self.forwarding_error(it)),
                // The old leader may have committed it, so only a request with an ID can be repeated.
                None if request.id.is_some() && began.elapsed() < LEADER_WAIT_MAX => {}
                None => return Err(AskError::unavailable(&LEADER_CHANGED)),
            }
        }
    }

    /// Linearizable read: the state includes every command that any node acknowledged before this call.
    pub async fn current(&self) -> Result<&Replica, AskError> {
        let began = Instant::now();
        loop {
            let to = match self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(_) => return Ok(&self.replica),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => to,
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    if self.may_confirm_again(began).await {
                        continue;
                    }
                    return Err(AskError::unavailable(&NO_QUORUM));
                }
                Err(error) => return Err(AskError::unavailable(&error)),
            };
            if is_between_leaders(&to, began).await {
                continue;
            }
            let leader = self.leader(&to)?;
            let index = leader.ask(hyper::Method::GET, "/cluster/index", None);
            let index = self.unless_replaced(&to, Duration::ZERO, Box::pin(index));
            let index: Option<u64> = match index.await {
                // A leader that has just handed over refuses, although the cluster has a quorum.
                Some(Err(_)) if self.may_confirm_again(began).await => continue,
                Some(index) => index.map_err(|it| self.forwarding_error(it))?,
                None if began.elapsed() < LEADER_WAIT_MAX => continue,
                None => return Err(AskError::unavailable(&LEADER_CHANGED)),
            };
            let wait = self.raft.wait(Some(CATCH_UP_WAIT_MAX));
            let applied = wait.applied_index_at_least(index, "the leader's log index");
            let behind = "this node lags behind the leader, or has left the cluster";
            applied
                .await
                .map_err(|_late| AskError::unavailable(&behind))?;
            return Ok(&self.replica);
        }
    }

    /// Followers get one heartbeat interval to confirm the leader, which a busy one can miss. They count as lost only
    /// after the election timeout.
    async fn may_confirm_again(&self, began: Instant) -> bool {
        tokio::time::sleep(LOOK_EVERY).await;
        began.elapsed() < Duration::from_millis(self.raft.config().election_timeout_max)
    }

    /// If no leader has followed the one that did not respond, the cause is the missing quorum.
    fn forwarding_error(&self, error: ClientError) -> AskError {
        let has_leader = self
            .raft
            .metrics()
            .borrow_watched()
            .current_leader
            .is_some();
        match error {
            ClientError::Unreachable { .. } if !has_leader => AskError::unavailable(&NO_QUORUM),
            other => other.into(),
        }
    }

    /// Gives a forwarded request up `grace` after another node becomes the leader. A host that is off would never respond.
    async fn unless_replaced<T>(
        &self,
        leader: &ForwardToLeader<Types>,
        grace: Duration,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Option<Result<T, ClientError>> {
        let request = async {
            let (deadline, response) = (Instant::now() + ELECTION_WAIT_MAX, request.await);
            if let Err(ClientError::Unreachable { .. }) = response {
                tokio::time::sleep_until(deadline).await;
            }
            response
        };
        let mut metrics = self.raft.server_metrics();
        // The metrics can lag behind the response that named the leader.
        let known = metrics.borrow_watched().current_leader;
        let replaced = async {
            let is_replaced = metrics
                .wait_until(|it| ![None, known, leader.leader_id].contains(&it.current_leader))
                .await
                .is_ok();
            tokio::time::sleep(grace).await;
            is_replaced
        };
        tokio::select! {
            biased;
            response = request => Some(response),
            true = replaced => None,
        }
    }

    /// The log index that a follower must apply for a linearizable read. Leader only.
    pub async fn index(&self) -> Result<Option<u64>, AskError> {
        let began = Instant::now();
        loop {
            match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
                Ok((read, _)) => return Ok(Some(read.log_id().index)),
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))
                    if self.may_confirm_again(began).await => {}
                Err(RaftError::APIError(_)) => return Err(AskError::unavailable(&NO_QUORUM)),
                Err(error) => return Err(AskError::unavailable(&error)),
            }
        }
    }

    /// Logs a warning about a VM, and adds it to the cluster's events if that is possible now.
    pub async fn warn(&self, vm: &blixard_api::model::Name, what: String) {
        tracing::warn!(%vm, "{what}");
        drop(
            self.commit(
                None,
                VmChange::Warn {
                    vm: vm.clone(),
                    what,
                },
            )
            .await,
        );
    }

    pub fn node_name(&self) -> String {
        let name = self
            .replica
            .look(|state| Some(state.nodes.get(&self.me)?.name.to_string()));
        name.unwrap_or_else(|| self.me.to_string())
    }

    /// The best available state without a quorum, for display only.
    ///
    /// The commit index is not stored, so after a restart Raft applies nothing until it has a leader. In that case the
    /// state comes from the whole local log, whose last entries may never be committed.
    pub async fn last_known(&self) -> State {
        let replay = || log::blocking(|| state_machine::replay(&self.log, u64::MAX));
        match self.led_at().is_none().then(replay) {
            Some(Ok(replayed)) => replayed.state,
            _ => self.replica.scan(State::clone).await,
        }
    }

    /// Encodes a state that is at least as new as [`Self::current`]. A large one is rebuilt from the log, so that no write waits.
    pub async fn encode_state<T>(&self, encode: impl FnOnce(&State) -> T) -> Result<T, AskError> {
        let replica = self.current().await?;
        if replica.look(|state| state.vms.len()) < SCANNED_VMS_MAX {
            return Ok(replica.scan(encode).await);
        }
        let [.., applied] = self.position();
        let encoded = state_machine::with_copy(&self.log, applied, |it| Ok(encode(&it.state)));
        encoded.map_err(|error| AskError::unavailable(&error))
    }

    pub(crate) fn leader_id(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// Returns when the leader is not `known`, or Raft stops.
    pub(crate) async fn leader_changed(&self, known: Option<NodeId>) {
        let mut metrics = self.raft.server_metrics();
        let changed = metrics.wait_until(|it| it.current_leader != known);
        changed.await.ok();
    }

    /// The local state, which may be stale.
    pub fn known(&self) -> &Replica {
        &self.replica
    }

    /// The term, and the indexes of the last stored and the last applied entry.
    pub fn position(&self) -> [u64; 3] {
        let metrics = self.raft.metrics();
        let it = metrics.borrow_watched();
        [
            it.current_term,
            it.last_log_index.unwrap_or(0),
            it.last_applied.map_or(0, |it| it.index),
        ]
    }

    /// Replaces the log with a snapshot, so that joining nodes need not replay a very large entry.
    pub async fn compact(&self) {
        let [_, index, _] = self.position();
        self.raft.trigger().snapshot().await.ok();
        self.raft
            .wait(Some(LEADER_WAIT_MAX + self.known().look(batch::allowance)))
            .metrics(
                |it| it.snapshot.is_some_and(|it| it.index >= index),
                "a snapshot",
            )
            .await
            .ok();
        self.raft.trigger().purge_log(index).await.ok();
    }

    pub fn is_leader(&self) -> bool {
        self.leader_id() == Some(self.me)
    }

    /// See [`State::steward`]. As with leaders, two nodes may briefly both believe it.
    pub fn is_steward(&self) -> bool {
        let leader = self.leader_id();
        leader.is_some_and(|it| self.known().look(|state| state.steward(it)) == self.me)
    }

    /// Time since this node last knew itself to be part of a quorum, as leader or follower.
    pub fn cut_off_for(&self) -> Duration {
        if self.ended().is_some() {
            return Duration::MAX;
        }
        match self.is_alone() && self.is_leader() {
            true => Duration::ZERO,
            false => self.led.elapsed(),
        }
    }

    /// Time of the last quorum contact, or `None` if there was none since the process started.
    pub fn led_at(&self) -> Option<Instant> {
        self.led.last()
    }

    /// Whether there is no other node.
    pub fn is_alone(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().count() == 1
    }

    /// The error that stopped Raft, if any. Usually a disk failure.
    pub fn ended(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let state = metrics.borrow_watched().running_state.clone();
        state.err().map(|error| error.to_string())
    }

    /// Time since a node last responded. Meaningful only on the leader.
    pub fn silent_for(&self, node: NodeId) -> Option<Duration> {
        self.peers.heard(node).map(|at| at.elapsed())
    }

    /// The time since this node's cold start or long loss of quorum ended, unless it has heard from `node` since.
    pub fn unheard_since_outage(&self, node: NodeId) -> Option<Duration> {
        let regained = self.led.regained();
        let is_heard = self.peers.heard(node).is_some_and(|at| at >= regained);
        (!is_heard).then(|| regained.elapsed())
    }

    fn leader(&self, to: &ForwardToLeader<Types>) -> Result<Client, AskError> {
        let none = || AskError::unavailable(&NO_QUORUM);
        let (id, node) = to.leader_id.zip(to.leader_node.as_ref()).ok_or_else(none)?;
        let client = self.peers.client(id, &node.addr);
        client.map_err(|error| AskError::unavailable(&error))
    }

    /// Shuts Raft down; no writes follow.
    pub async fn close(self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }
}

/// During an election, sleeps briefly and returns true, up to `ELECTION_WAIT_MAX`. The request has had no effect, so
/// the caller can retry.
async fn is_between_leaders(to: &ForwardToLeader<Types>, began: Instant) -> bool {
    let is_between = to.leader_id.is_none() && began.elapsed() < ELECTION_WAIT_MAX;
    if is_between {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    is_between
}

/// A snapshot's cost grows with the VMs, so the entries between two do as well. Returns when Raft stops.
async fn keep_compacting(raft: Raft, replica: Arc<Replica>) {
    const ENTRIES_MIN: u64 = 5000;
    let (mut metrics, mut requested) = (raft.data_metrics(), 0);
    while metrics.changed().await.is_ok() {
        let [applied, saved] = {
            let now = metrics.borrow_watched();
            [now.last_applied, now.snapshot].map(|it| it.map_or(0, |it| it.index))
        };
        let entries = applied.saturating_sub(saved.max(requested));
        if entries >= ENTRIES_MIN && entries >= replica.look(|state| state.vms.len() as u64 / 20) {
            requested = applied;
            raft.trigger().snapshot().await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_api::model::Resources;

    async fn open(folder: &Path) -> Cluster {
        let stored = Stored::open(folder).expect("a folder of ours");
        let cluster = Cluster::open(stored, Peers::new(None), RaftConfig::default()).await;
        let cluster = cluster.expect("opened");
        cluster.found("").await.expect("a cluster of one");
        cluster.wait_for_a_leader().await.expect("itself");
        cluster
    }

    fn join(node: NodeId, memory_mb: u64) -> Command {
        Command::Join {
            node,
            name: "a".parse().expect("a name"),
            resources: Resources { cpus: 1, memory_mb },
            labels: blixard_api::model::Labels::new(),
            taints: std::collections::BTreeSet::new(),
            schema: 1,
        }
    }

    #[tokio::test]
    async fn what_was_answered_is_there_after_a_start() {
        let folder = tempfile::tempdir().expect("a folder");
        let cluster = open(folder.path()).await;
        let me = cluster.me;
        let id = Some("once".to_owned());
        let done = cluster.ask(id.clone(), join(me, 100)).await.expect("done");
        cluster.close().await;
        let stored = Stored::open(folder.path()).expect("whole");
        assert!(stored.has_led());
        drop(stored);

        let cluster = open(folder.path()).await;
        assert_eq!(cluster.me, me);
        let memory = |replica: &Replica| replica.look(|state| state.nodes[&me].resources.memory_mb);
        assert_eq!(memory(cluster.current().await.expect("current")), 100);
        let again = cluster.ask(id, join(me, 200)).await.expect("known");
        assert_eq!(again, done);
        assert_eq!(memory(cluster.known()), 100);
        cluster.close().await;
    }

    #[tokio::test]
    async fn what_nobody_could_read_is_not_written() {
        let folder = tempfile::tempdir().expect("a folder");
        let cluster = open(folder.path()).await;
        let spec = r#"{"name": "web", "disks": [{"name": "web"}]}"#;
        let mut spec: blixard_api::model::VmSpec = serde_json::from_str(spec).expect("a machine");
        spec.disks.push(spec.disks[0].clone());
        let refused = cluster.ask(None, Command::Create { spec }).await;
        let refused = refused.expect_err("two disks of one name").to_string();
        assert!(refused.contains("duplicate disk `web`"), "{refused}");
        let joined = cluster.ask(None, join(cluster.me, 1)).await;
        joined.expect("the cluster goes on");
        cluster.close().await;
        open(folder.path()).await.close().await;
    }

    #[tokio::test]
    async fn a_snapshot_is_built_without_the_replica() {
        let folder = tempfile::tempdir().expect("a folder");
        let cluster = open(folder.path()).await;
        cluster.ask(None, join(cluster.me, 1)).await.expect("done");
        let logged = cluster.current().await.expect("applied").look(State::clone);
        // A snapshot that read the replica would have this too.
        cluster.known().change(|state| state.nodes.clear());
        cluster.compact().await;
        let stored = state_machine::replay(&cluster.log, 0).expect("a snapshot");
        assert_eq!(stored.state, logged);
        cluster.close().await;
    }

    #[tokio::test]
    async fn a_snapshot_is_as_good_as_the_log() {
        let folder = tempfile::tempdir().expect("a folder");
        let cluster = open(folder.path()).await;
        // The second snapshot builds on the first.
        for sizes in [1..=20, 21..=30] {
            for memory_mb in sizes {
                let joined = cluster.ask(None, join(cluster.me, memory_mb)).await;
                joined.expect("done");
            }
            cluster.current().await.expect("applied");
            cluster.compact().await;
        }
        let before = cluster.known().look(Clone::clone);
        cluster.close().await;
        let cluster = open(folder.path()).await;
        assert_eq!(cluster.known().look(Clone::clone), before);
        cluster.close().await;
    }
}
