//! Raft transport: RPCs over pooled connections, which are reopened when they break.
//!
//! Raft times out after one heartbeat interval and retries. The request continues in the background, because a response
//! delayed by a slow disk or busy CPU still proves that the peer is alive. It also shows which entries the peer has, so
//! that the retry can leave them out. Otherwise, an append that always takes longer than that interval would never succeed.

#![expect(
    clippy::disallowed_types,
    reason = "each replication task notes when it heard of its node"
)]

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use blixard_api::client::{Address, Client, Connection, Dial};
use blixard_api::model::NodeId;
use bytes::Bytes;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError,
    Unreachable,
};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, LogId, RaftMetrics, Snapshot, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::Types;
use super::log::encode;
use super::quorum_contact::QuorumContact;

/// A snapshot is larger than other messages.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(60);
/// Timeout for other responses, even if Raft has stopped waiting. Must be well below the margin between lease expiry
/// and failover, because a follower treats a delayed message from the leader as fresh.
const LATE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Timeout for connecting, which takes three round trips. After a partition heals, a new attempt is faster than one
/// started during it.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Per-peer limits on in-flight requests and pooled connections. The request limit must exceed the heartbeats sent in
/// `LATE_WAIT_MAX`, or a recovered peer would not be contacted.
const UNDER_WAY_MAX: usize = 64;
const LINES_MAX: usize = 16;

pub(super) const APPEND: &str = "append";
pub(super) const VOTE: &str = "vote";
pub(super) const SNAPSHOT: &str = "snapshot";

type Said<T> = Result<T, RPCError<NodeId, BasicNode, RaftError<NodeId>>>;

/// Connections to the other nodes, shared by all clones.
#[derive(Clone, Debug)]
pub struct Peers {
    /// None: this node is alone, and has no identity.
    dialer: Option<Arc<dyn Dial>>,
    heard: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    others: Arc<Mutex<Others>>,
    /// Set once Raft has started.
    led: Arc<OnceLock<QuorumContact>>,
}

pub(super) type Metrics = watch::Receiver<RaftMetrics<NodeId, BasicNode>>;

impl Peers {
    pub fn new(dialer: Option<Arc<dyn Dial>>) -> Self {
        Self {
            dialer,
            heard: Arc::default(),
            others: Arc::default(),
            led: Arc::default(),
        }
    }

    pub(super) fn know(&self, led: QuorumContact) {
        self.led.set(led).ok();
    }

    /// Milliseconds since this node's last quorum contact, if any.
    fn majority_ms(&self) -> Option<u64> {
        let at = self.led.get()?.last()?;
        u64::try_from(at.elapsed().as_millis()).ok()
    }

    pub fn client(&self, node: NodeId, address: &str) -> io::Result<Client> {
        let alone = || io::Error::other("this node has no identity: it needs `listen`");
        Ok(Client {
            address: Address::Node {
                address: address.to_owned(),
                node,
                dialer: Arc::clone(self.dialer.as_ref().ok_or_else(alone)?),
            },
            token: None,
        })
    }

    /// When `node` last responded to this node, or led it.
    pub fn heard(&self, node: NodeId) -> Option<Instant> {
        self.lock().get(&node).copied()
    }

    pub(super) fn note(&self, node: NodeId) {
        self.lock().insert(node, Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Member;

    /// openraft creates a client for each leadership check and leaves it no time to connect, so clients share a pool.
    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Member {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the pool for the node's old address.
        others.retain(|(node_id, address), _| *node_id != target || *address == node.addr);
        let other = others.entry((target, node.addr.clone())).or_default();
        Member {
            peers: self.clone(),
            node: target,
            address: node.addr.clone(),
            other: Arc::clone(other),
            delivered: watch::Sender::default(),
        }
    }
}

/// By node and address.
type Others = BTreeMap<(NodeId, String), Arc<Other>>;

/// The connection pool and request limit for one peer.
#[derive(Debug)]
struct Other {
    /// Idle connections, most recently used last.
    lines: Mutex<Vec<Connection>>,
    turns: Arc<Semaphore>,
}

impl Default for Other {
    fn default() -> Self {
        Self {
            lines: Mutex::default(),
            turns: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
        }
    }
}

impl Other {
    fn lines(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries pooled connections, then a new one: a peer restart may have closed them all.
    async fn ask(&self, client: &Client, path: &str, body: Bytes) -> io::Result<Bytes> {
        loop {
            let kept = self.lines().pop();
            let is_new = kept.is_none();
            let mut line = match kept {
                Some(line) => line,
                None => tokio::time::timeout(CONNECT_WAIT_MAX, client.connect()).await??,
            };
            match line.post(path, body.clone()).await {
                Ok(said) => {
                    let mut lines = self.lines();
                    if lines.len() < LINES_MAX {
                        lines.push(line);
                    }
                    return Ok(said);
                }
                Err(error) if is_new => return Err(error),
                Err(_) => {}
            }
        }
    }
}

/// The Raft RPC client for one peer.
#[derive(Clone, Debug)]
pub struct Member {
    peers: Peers,
    node: NodeId,
    address: String,
    other: Arc<Other>,
    /// The last entry of the latest append that the peer accepted, even if Raft had stopped waiting.
    delivered: watch::Sender<Option<LogId<NodeId>>>,
}

impl Member {
    /// Sends an RPC and decodes the response. `last` is the last entry of an append.
    async fn say<T: DeserializeOwned>(
        &self,
        what: &str,
        body: Vec<u8>,
        last: Option<LogId<NodeId>>,
        wait_max: Duration,
    ) -> Said<T> {
        let asked = self
            .clone()
            .exchange(format!("/raft/{what}"), body, last, wait_max);
        let said = match tokio::time::timeout(wait_max, asked).await {
            Ok(Ok(said)) => said,
            Ok(Err(error)) => return Err(Unreachable::new(&error).into()),
            Err(late) => return Err(NetworkError::new(&late).into()),
        };
        let outcome: Result<T, RaftError<NodeId>> =
            serde_json::from_slice(&said).map_err(|error| NetworkError::new(&error))?;
        outcome.map_err(|error| RemoteError::new(self.node, error).into())
    }

    /// The request continues even if this future is dropped.
    async fn exchange(
        self,
        path: String,
        body: Vec<u8>,
        last: Option<LogId<NodeId>>,
        wait_max: Duration,
    ) -> io::Result<Bytes> {
        let client = self.peers.client(self.node, &self.address)?;
        let turn = Arc::clone(&self.other.turns).acquire_owned().await;
        let turn = turn.map_err(io::Error::other)?;
        let asking = tokio::spawn(async move {
            let asked = self.other.ask(&client, &path, body.into());
            let said = tokio::time::timeout(wait_max.max(LATE_WAIT_MAX), asked).await;
            let said = said.map_err(io::Error::from).flatten();
            if let Ok(response) = &said {
                self.peers.note(self.node);
                if last.is_some() && is_accepted(response) {
                    self.delivered.send_replace(last);
                }
            }
            drop(turn);
            said
        });
        asking.await.map_err(io::Error::other)?
    }

    async fn append(
        &self,
        rpc: &AppendEntriesRequest<Types>,
        wait_max: Duration,
    ) -> Said<AppendEntriesResponse<NodeId>> {
        // A leader that has lost quorum keeps leading, so followers need the age of its last quorum contact.
        let body = pack(&self.peers.majority_ms(), &encode(rpc));
        let last = rpc.entries.last().map(|it| it.log_id);
        self.say(APPEND, body, last, wait_max).await
    }
}

fn is_accepted(response: &[u8]) -> bool {
    type Response = Result<AppendEntriesResponse<NodeId>, RaftError<NodeId>>;
    let response = serde_json::from_slice::<Response>(response);
    matches!(response, Ok(Ok(AppendEntriesResponse::Success)))
}

impl RaftNetwork<Types> for Member {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Said<AppendEntriesResponse<NodeId>> {
        let delivered = *self.delivered.borrow();
        if !rpc.entries.iter().any(|it| Some(it.log_id) == delivered) {
            return self.append(&rpc, option.hard_ttl()).await;
        }
        // Raft takes a response as quorum contact at the time of this call, so the peer must confirm the entries again.
        rpc.prev_log_id = delivered;
        rpc.entries.clear();
        match self.append(&rpc, option.hard_ttl()).await? {
            AppendEntriesResponse::Success => Ok(AppendEntriesResponse::PartialSuccess(delivered)),
            AppendEntriesResponse::Conflict => {
                self.delivered.send_replace(None);
                let lost = io::Error::other("the follower has lost entries that it had accepted");
                Err(NetworkError::new(&lost).into())
            }
            response => Ok(response),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Said<VoteResponse<NodeId>> {
        self.say(VOTE, encode(&rpc), None, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<Types>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let body = pack(&(vote, snapshot.meta), &snapshot.snapshot);
        let said = self.say(SNAPSHOT, body, None, SNAPSHOT_WAIT_MAX).await;
        said.map_err(|error| match error {
            RPCError::Unreachable(error) => error.into(),
            RPCError::Network(error) => error.into(),
            error => NetworkError::new(&error).into(),
        })
    }
}

/// Encodes one line of JSON followed by raw bytes.
pub(super) fn pack(head: &impl Serialize, bytes: &[u8]) -> Vec<u8> {
    let mut packed = encode(head);
    packed.push(b'\n');
    packed.extend_from_slice(bytes);
    packed
}

pub(super) fn unpack<T: DeserializeOwned>(packed: &[u8]) -> Result<(T, &[u8]), serde_json::Error> {
    let end = packed.iter().position(|it| *it == b'\n');
    let (head, bytes) = packed.split_at(end.unwrap_or(packed.len()));
    Ok((
        serde_json::from_slice(head)?,
        bytes.get(1..).unwrap_or_default(),
    ))
}
