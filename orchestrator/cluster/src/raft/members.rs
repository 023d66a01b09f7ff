//! Raft membership changes. Nodes join one at a time, first as learners and then as voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::rt::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers, Membership};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::batch::Refusal;
use super::log::encode;
use super::wire::{APPEND, AppendResponse, SNAPSHOT, VOTE, unpack};
use super::{AskError, Cluster, OpenError, Snapshot, Types};
use orchestrator_state::State;

/// Further nodes stay learners: a larger quorum is slower and no safer in practice.
const VOTERS_MAX: usize = 5;
const PROBE_WAIT_MAX: Duration = Duration::from_secs(1);
const ANNOUNCE_WAIT_MAX: Duration = Duration::from_secs(5);

/// Timeout for a removal to commit, including an election if the removed node was the leader.
const FAREWELL_WAIT_MAX: Duration = Duration::from_secs(20);

/// A node and its peer address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Place {
    pub node: NodeId,
    pub address: String,
}

impl Cluster {
    /// Initializes a single-node cluster unless this node is already a member.
    pub async fn found(&self, address: &str) -> Result<(), OpenError> {
        let raft_error = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let is_old = self.raft.is_initialized().await;
        if is_old.map_err(|error| raft_error(&error))? {
            return Ok(());
        }
        let alone = BTreeMap::from([(self.me, BasicNode::new(address))]);
        let begun = self.raft.initialize(alone).await;
        begun.map_err(|error| raft_error(&error))
    }

    /// False while this node is waiting to join a cluster.
    pub async fn is_member(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Adds a learner or updates a member's address. Idempotent.
    pub async fn admit(&self, place: &Place) -> Result<(), AskError> {
        let Place { node, address } = place;
        let known = self.members(|it| it.get_node(node).cloned());
        let place_of = BasicNode::new(address);
        let done = match known {
            Some(known) if known == place_of => return Ok(()),
            Some(_) => {
                let moved = ChangeMembers::SetNodes(BTreeMap::from([(*node, place_of)]));
                self.raft.change_membership(moved, true).await
            }
            None => self.raft.add_learner(*node, place_of, true).await,
        };
        self.passed_on(done.map(drop), "/cluster/members", place)
            .await
    }

    /// Makes a learner a voter, up to `VOTERS_MAX`. Idempotent. The node must have joined, so that its identity is on
    /// disk: a voter that crashed while joining would deadlock with a single-node cluster.
    pub async fn seat(&self, node: NodeId) -> Result<(), AskError> {
        let (votes, voters) = self.members(|it| {
            let votes = it.voter_ids().any(|voter| voter == node);
            (votes, it.voter_ids().count())
        });
        if votes || voters >= VOTERS_MAX {
            return Ok(());
        }
        let voter = ChangeMembers::AddVoterIds(BTreeSet::from([node]));
        let done = self.raft.change_membership(voter, true).await;
        self.passed_on(done.map(drop), "/cluster/voters", &node)
            .await
    }

    /// A learner that can fill a vacancy left by a removed voter or an interrupted join.
    pub fn standing(&self) -> Option<NodeId> {
        let listeners: Vec<NodeId> = self.members(|it| {
            let has_seat = it.voter_ids().count() < VOTERS_MAX;
            it.non_write_voter_ids().filter(|_| has_seat).collect()
        });
        self.replica.look(|state| {
            let is_heard = |it: &NodeId| state.nodes.get(it).is_some_and(|it| !it.is_lost);
            listeners.into_iter().find(is_heard)
        })
    }

    /// Completes a joint-consensus change left by a previous leader. Until then, commits need both the old and the new
    /// quorum.
    pub async fn end_change(&self) -> Result<(), AskError> {
        if self.members(|it| it.get_joint_config().len()) < 2 {
            return Ok(());
        }
        let nobody_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        let done = self.raft.change_membership(nobody_more, true).await;
        done.map(drop)
            .map_err(|error| AskError::unavailable(&error))
    }

    /// The voters and the current leader.
    pub fn voters(&self) -> (BTreeSet<NodeId>, Option<NodeId>) {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        (self.members(|it| it.voter_ids().collect()), leader)
    }

    /// The unavailable voters, if removing `node` would leave no quorum. Otherwise empty.
    pub fn silent_without(&self, node: NodeId) -> Vec<NodeId> {
        let mut others = self.members(|it| it.voter_ids().collect::<BTreeSet<_>>());
        others.remove(&node);
        let is_silent = |it: &NodeId| {
            let lost = |state: &State| {
                state
                    .nodes
                    .get(it)
                    .is_none_or(|it| it.is_lost || it.maintenance_s.is_some())
            };
            self.replica.look(lost)
        };
        let count = others.len();
        let silent: Vec<NodeId> = others.into_iter().filter(is_silent).collect();
        match silent.len() * 2 < count {
            true => Vec::new(),
            false => silent,
        }
    }

    /// Learners that have not finished joining and are absent from the cluster state.
    pub fn unfinished(&self) -> Vec<NodeId> {
        let mut listeners: Vec<NodeId> = self.members(|it| it.non_write_voter_ids().collect());
        self.replica
            .look(|state| listeners.retain(|it| !state.nodes.contains_key(it)));
        listeners
    }

    fn members<T>(&self, look: impl FnOnce(&Membership<NodeId, BasicNode>) -> T) -> T {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        look(metrics.membership_config.membership())
    }

    /// Removed nodes that are still Raft members, for example after an interrupted removal.
    pub fn left_behind(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.members(|it| it.nodes().map(|(node, _)| *node).collect());
        self.replica
            .look(|state| nodes.retain(|it| state.is_gone(*it)));
        nodes
    }

    /// Removes a node from the Raft membership. Idempotent.
    pub async fn dismiss(&self, node: NodeId) -> Result<(), AskError> {
        let is_voter = self.members(|it| {
            it.get_node(&node)?;
            Some(it.voter_ids().any(|voter| voter == node))
        });
        let Some(is_voter) = is_voter else {
            return Ok(());
        };
        let nodes = BTreeSet::from([node]);
        let done = match is_voter {
            true => {
                let leaves = ChangeMembers::RemoveVoters(nodes);
                self.raft.change_membership(leaves, false).await
            }
            false => {
                let leaves = ChangeMembers::RemoveNodes(nodes);
                self.raft.change_membership(leaves, false).await
            }
        };
        self.passed_on(done.map(drop), "/cluster/dismiss", &node)
            .await
    }

    /// Waits until a removed node has left the membership. If it stopped earlier, a two-node cluster would lose quorum
    /// permanently.
    pub async fn see_off(&self, node: NodeId) -> Result<(), AskError> {
        let wait = self.raft.wait(Some(FAREWELL_WAIT_MAX));
        let is_gone = wait.metrics(
            |it| it.membership_config.membership().get_node(&node).is_none(),
            "the node's removal from the membership",
        );
        let counts =
            "the node still counts toward quorum; keep its blixardd running and remove it again";
        let seen = is_gone.await;
        seen.map_err(|_late| AskError::unavailable(&counts))?;
        Ok(())
    }

    /// Forwards a membership change if this node is not the leader.
    async fn passed_on(
        &self,
        done: Result<(), Refusal>,
        path: &str,
        body: &impl Serialize,
    ) -> Result<(), AskError> {
        let to = match done {
            Ok(()) => return Ok(()),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
            )) => to,
            Err(error) => return Err(AskError::unavailable(&error)),
        };
        let body = serde_json::to_value(body).expect("a document");
        let asked = self.leader(&to)?;
        Ok(asked.ask(hyper::Method::POST, path, Some(&body)).await?)
    }

    /// Handles a Raft RPC and returns the response. `None` if the request is malformed.
    pub async fn hear(&self, what: &str, body: &[u8]) -> Option<Vec<u8>> {
        match what {
            APPEND => {
                let (majority_ms, rpc) = unpack::<Option<u64>>(body).ok()?;
                // Take the time before appending, so that a slow local disk cannot make the quorum contact seem newer.
                let heard = Instant::now();
                let rpc: AppendEntriesRequest<Types> = serde_json::from_slice(rpc).ok()?;
                let (leader, last) = (rpc.vote.leader_id.node_id, rpc.last_log_id());
                let said = self.raft.append_entries(rpc).await;
                // A rejected append does not count as contact with a leader.
                let is_led = matches!(said, Ok(Ok(_)));
                let age = majority_ms.map(Duration::from_millis);
                if let Some(at) = age.and_then(|age| heard.checked_sub(age))
                    && is_led
                {
                    self.led.note(at);
                    self.peers.note(leader);
                }
                Some(encode(&said.map(|it| AppendResponse::new(it, last))))
            }
            VOTE => Some(encode(
                &self.raft.vote(serde_json::from_slice(body).ok()?).await,
            )),
            SNAPSHOT => {
                let ((vote, meta), bytes) = unpack(body).ok()?;
                let snapshot = bytes.to_vec();
                let installed = self
                    .raft
                    .install_full_snapshot(vote, Snapshot { meta, snapshot });
                Some(encode(&installed.await))
            }
            _ => None,
        }
    }

    /// A client for a node that is not in the local membership yet.
    pub fn at(&self, node: NodeId, address: &str) -> Result<blixard_api::client::Client, AskError> {
        let client = self.peers.client(node, address);
        client.map_err(|error| AskError::unavailable(&error))
    }

    /// Members that do not accept a connection now, with their addresses. Needs no quorum.
    pub async fn unreachable(&self) -> BTreeMap<NodeId, String> {
        let mut others = self.addresses();
        others.remove(&self.me);
        let probes = others.into_iter().map(|(id, address)| async move {
            (!self.responds(id, &address).await).then_some((id, address))
        });
        futures_util::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn responds(&self, node: NodeId, address: &str) -> bool {
        let connect = async { self.at(node, address).ok()?.connect().await.ok() };
        matches!(
            tokio::time::timeout(PROBE_WAIT_MAX, connect).await,
            Ok(Some(_))
        )
    }

    /// Tells the other members this node's address, which they cannot learn through Raft if it has changed. Returns why
    /// each of them did not take it, and fails if one refuses this node.
    pub async fn announce(&self, place: &Place) -> Result<Vec<String>, OpenError> {
        let (body, mut failures) = (serde_json::json!(place), Vec::new());
        for (node, address) in self.addresses().into_iter().filter(|it| it.0 != self.me) {
            let Ok(peer) = self.at(node, &address) else {
                continue;
            };
            let sent = peer.ask::<()>(hyper::Method::POST, "/cluster/address", Some(&body));
            match tokio::time::timeout(ANNOUNCE_WAIT_MAX, sent).await {
                Ok(Ok(())) => return Ok(Vec::new()),
                Ok(Err(error)) if error.is_forbidden() || error.is_conflict() => {
                    return Err(OpenError::Raft(error.to_string()));
                }
                Ok(Err(error)) => failures.push(error.to_string()),
                Err(_late) => failures.push(format!("{address}: timed out")),
            }
        }
        Ok(failures)
    }

    /// Records a member's new address. Returns the old one instead if the member still responds there.
    pub async fn readdress(&self, place: &Place) -> Result<Option<String>, AskError> {
        let known = self.addresses().remove(&place.node);
        match known.filter(|it| *it != place.address) {
            Some(old) if self.responds(place.node, &old).await => Ok(Some(old)),
            Some(_) => self.admit(place).await.map(|()| None),
            None => Ok(None),
        }
    }

    /// A client for a member.
    pub fn client(&self, node: NodeId) -> Result<blixard_api::client::Client, AskError> {
        let known = self.members(|it| it.get_node(&node).cloned());
        let known = known.ok_or_else(|| AskError::Unavailable(format!("node {node} has left")))?;
        self.at(node, &known.addr)
    }

    /// The `HOST:PORT` of each member. It is empty for a single node that does not listen.
    pub fn addresses(&self) -> BTreeMap<NodeId, String> {
        self.members(|it| {
            it.nodes()
                .map(|(id, node)| (*id, node.addr.clone()))
                .collect()
        })
    }
}
