//! Raft transport: RPCs over pooled connections, which are reopened when they break.
//!
//! Raft waits one heartbeat interval for a heartbeat or a vote. The request then continues in the background, because a
//! response delayed by a slow disk or busy CPU still proves that the peer is alive.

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
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{BasicNode, RaftMetrics};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::log::encode;
use super::quorum_contact::QuorumContact;
use super::wire::{self, APPEND, AppendResponse, SNAPSHOT, VOTE, pack};
use super::{Snapshot, Types, Vote};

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

pub(super) type Metrics = WatchReceiverOf<Types, RaftMetrics<Types>>;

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

    /// openraft creates a client for each vote and leaves it no time to connect, so clients share a pool.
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
}

impl Member {
    /// Sends an RPC and decodes the response.
    async fn call<T: DeserializeOwned>(
        &self,
        what: &str,
        body: Vec<u8>,
        wait_max: Duration,
    ) -> Result<T, RPCError<Types>> {
        let asked = self
            .clone()
            .exchange(format!("/raft/{what}"), body, wait_max);
        let response = match tokio::time::timeout(wait_max, asked).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(Unreachable::new(&error).into()),
            Err(late) => return Err(NetworkError::new(&late).into()),
        };
        wire::response(&response).map_err(|error| Unreachable::new(&error).into())
    }

    /// The request continues even if this future is dropped.
    async fn exchange(self, path: String, body: Vec<u8>, wait_max: Duration) -> io::Result<Bytes> {
        let client = self.peers.client(self.node, &self.address)?;
        let turn = Arc::clone(&self.other.turns).acquire_owned().await;
        let turn = turn.map_err(io::Error::other)?;
        let asking = tokio::spawn(async move {
            let asked = self.other.ask(&client, &path, body.into());
            let said = tokio::time::timeout(wait_max.max(LATE_WAIT_MAX), asked).await;
            let said = said.map_err(io::Error::from).flatten();
            if said.is_ok() {
                self.peers.note(self.node);
            }
            drop(turn);
            said
        });
        asking.await.map_err(io::Error::other)?
    }
}

impl RaftNetworkV2<Types> for Member {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        // Entries may always take longer than a heartbeat interval. Heartbeats do not wait for them.
        let wait_max = match rpc.entries.is_empty() {
            true => option.hard_ttl(),
            false => option.hard_ttl().max(LATE_WAIT_MAX),
        };
        // A leader that has lost quorum keeps leading, so followers need the age of its last quorum contact.
        let body = pack(&self.peers.majority_ms(), &encode(&rpc));
        let response: AppendResponse = self.call(APPEND, body, wait_max).await?;
        response
            .to(&rpc)
            .map_err(|error| NetworkError::new(&error).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(VOTE, encode(&rpc), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let body = pack(&(vote, snapshot.meta), &snapshot.snapshot);
        Ok(self.call(SNAPSHOT, body, SNAPSHOT_WAIT_MAX).await?)
    }
}
