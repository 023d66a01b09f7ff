//! How this node's Raft talks to the others': requests over connections that are kept, and made anew when they break.
//!
//! Raft waits for an answer as long as a heartbeat takes, and asks again. A request goes on behind that: what a slow disk or a busy
//! processor answers late says all the same that its node lives.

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
use openraft::{BasicNode, RaftMetrics, Snapshot, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::Types;
use super::log::encode;
use super::quorum_contact::QuorumContact;

/// A snapshot is larger than other messages.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(60);
/// For any other answer, whether somebody waits for it or not. Well below what is between the end of a lease and its machines being
/// started elsewhere: a node that hears its leader so late takes it for new.
const LATE_WAIT_MAX: Duration = Duration::from_secs(1);
/// For a connection, which takes three round trips. One that was begun while the network was cut is no faster behind that: then a new
/// one is.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Requests to one node under way, and connections that are kept for the next: more than there are heartbeats in the time that a late
/// one has, or a node that comes back would not be asked.
const UNDER_WAY_MAX: usize = 64;
const LINES_MAX: usize = 16;

pub(super) const APPEND: &str = "append";
pub(super) const VOTE: &str = "vote";
pub(super) const SNAPSHOT: &str = "snapshot";

type Said<T> = Result<T, RPCError<NodeId, BasicNode, RaftError<NodeId>>>;

/// The other nodes. All clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    /// None: this node is alone, and has no identity.
    dialer: Option<Arc<dyn Dial>>,
    heard: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
    others: Arc<Mutex<Others>>,
    /// Once this node's Raft runs.
    led: Arc<OnceLock<QuorumContact>>,
}

pub(super) type Metrics = watch::Receiver<RaftMetrics<NodeId, BasicNode>>;

impl Peers {
    pub(crate) fn new(dialer: Option<Arc<dyn Dial>>) -> Self {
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

    /// Since when a majority has answered this node as its leader, in ms. None: none has yet.
    fn majority_ms(&self) -> Option<u64> {
        let at = self.led.get()?.last()?;
        u64::try_from(at.elapsed().as_millis()).ok()
    }

    /// Asks one of them.
    pub(crate) fn client(&self, node: NodeId, address: &str) -> io::Result<Client> {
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

    /// When it last answered, while this node leads.
    pub(crate) fn heard(&self, node: NodeId) -> Option<Instant> {
        self.lock().get(&node).copied()
    }

    fn note(&self, node: NodeId) {
        self.lock().insert(node, Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Member;

    /// For each question whether this node leads still there is a new one, and it has no time to connect.
    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Member {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        // It has moved.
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

/// What there is to one other node.
#[derive(Debug)]
struct Other {
    /// That nobody uses now; the last was used last.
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

    /// Over a connection that is there, or a new one: those that were kept may all have ended with the process at the other end.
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

/// One other node.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    peers: Peers,
    node: NodeId,
    address: String,
    other: Arc<Other>,
}

impl Member {
    /// Says something, and hears what came of it there.
    async fn say<T: DeserializeOwned>(
        &self,
        what: &str,
        body: Vec<u8>,
        wait_max: Duration,
    ) -> Said<T> {
        let asked = self
            .clone()
            .exchange(format!("/raft/{what}"), body, wait_max);
        let said = match tokio::time::timeout(wait_max, asked).await {
            Ok(Ok(said)) => said,
            Ok(Err(error)) => return Err(Unreachable::new(&error).into()),
            Err(late) => return Err(NetworkError::new(&late).into()),
        };
        let outcome: Result<T, RaftError<NodeId>> =
            serde_json::from_slice(&said).map_err(|error| NetworkError::new(&error))?;
        outcome.map_err(|error| RemoteError::new(self.node, error).into())
    }

    /// Goes on if it is dropped.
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

impl RaftNetwork<Types> for Member {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Said<AppendEntriesResponse<NodeId>> {
        // A leader that has lost its majority does not know it, and whoever follows it must.
        let body = pack(&self.peers.majority_ms(), &encode(&rpc));
        self.say(APPEND, body, option.hard_ttl()).await
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Said<VoteResponse<NodeId>> {
        self.say(VOTE, encode(&rpc), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<Types>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let body = pack(&(vote, snapshot.meta), &snapshot.snapshot);
        let said = self.say(SNAPSHOT, body, SNAPSHOT_WAIT_MAX).await;
        said.map_err(|error| match error {
            RPCError::Unreachable(error) => error.into(),
            RPCError::Network(error) => error.into(),
            error => NetworkError::new(&error).into(),
        })
    }
}

/// A document on the first line, and bytes behind it.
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
