//! Who takes part: nodes come in one at a time, first to listen, then to vote; and they leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::model::NodeId;
use openraft::error::{ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::raft::AppendEntriesResponse;
use openraft::{BasicNode, ChangeMembers, Membership, Snapshot, SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::batch::Refusal;
use super::log::encode;
use super::network::{APPEND, SNAPSHOT, VOTE, unpack};
use super::{AskError, Cluster, OpenError};
use crate::state::State;

/// Further ones listen: a larger majority is slower, and no safer in practice.
const VOTERS_MAX: usize = 5;
const PROBE_WAIT_MAX: Duration = Duration::from_secs(1);

/// For a new leader to be there, if it was the one, and to have all agree.
const FAREWELL_WAIT_MAX: Duration = Duration::from_secs(20);

/// A node, and where the others reach it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) node: NodeId,
    pub(crate) address: String,
}

impl Cluster {
    /// Begins a cluster of this node alone, unless it is in one.
    pub(crate) async fn found(&self, address: &str) -> Result<(), OpenError> {
        let raft_error = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let is_old = self.raft.is_initialized().await;
        if is_old.map_err(|error| raft_error(&error))? {
            return Ok(());
        }
        let alone = BTreeMap::from([(self.me, BasicNode::new(address))]);
        let begun = self.raft.initialize(alone).await;
        begun.map_err(|error| raft_error(&error))
    }

    /// Whether it is in a cluster, or waits to be let into one.
    pub(crate) async fn is_member(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Lets a node listen, or notes that it has moved. May be repeated.
    pub(crate) async fn admit(&self, place: &Place) -> Result<(), AskError> {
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

    /// Lets a node vote that listens, if there is a seat. Only one that has joined: its identity is on its disk by then. If it could vote
    /// before and ended in the middle of coming in, a cluster of one would wait for it, and it for the cluster. May be repeated.
    pub(crate) async fn seat(&self, node: NodeId) -> Result<(), AskError> {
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

    /// Who could vote, and listens: a voter has left, or somebody ended while this node was let in.
    pub(crate) fn standing(&self) -> Option<NodeId> {
        let listeners: Vec<NodeId> = self.members(|it| {
            let has_seat = it.voter_ids().count() < VOTERS_MAX;
            it.learner_ids().filter(|_| has_seat).collect()
        });
        self.replica.look(|state| {
            let is_heard = |it: &NodeId| state.nodes.get(it).is_some_and(|it| !it.is_lost);
            listeners.into_iter().find(is_heard)
        })
    }

    /// Ends a change of who votes that whoever led before did not end. Until then both the old and the new ones have to agree.
    pub(crate) async fn end_change(&self) -> Result<(), AskError> {
        if self.members(|it| it.get_joint_config().len()) < 2 {
            return Ok(());
        }
        let nobody_more = ChangeMembers::AddVoterIds(BTreeSet::new());
        let done = self.raft.change_membership(nobody_more, true).await;
        done.map(drop)
            .map_err(|error| AskError::unavailable(&error))
    }

    /// Who votes, and who leads them.
    pub(crate) fn voters(&self) -> (BTreeSet<NodeId>, Option<NodeId>) {
        let leader = self.raft.metrics().borrow().current_leader;
        (self.members(|it| it.voter_ids().collect()), leader)
    }

    /// Nodes whose votes are missing once this one has left, if the others that vote are no majority then.
    pub(crate) fn silent_without(&self, node: NodeId) -> Vec<NodeId> {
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

    /// Who listens and never became a node of the cluster: it ended while it came in.
    pub(crate) fn unfinished(&self) -> Vec<NodeId> {
        let mut listeners: Vec<NodeId> = self.members(|it| it.learner_ids().collect());
        self.replica
            .look(|state| listeners.retain(|it| !state.nodes.contains_key(it)));
        listeners
    }

    fn members<T>(&self, look: impl FnOnce(&Membership<NodeId, BasicNode>) -> T) -> T {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        look(metrics.membership_config.membership())
    }

    /// Nodes that take part and were let go: whoever asked for that may have ended in the middle.
    pub(crate) fn left_behind(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.members(|it| it.nodes().map(|(node, _)| *node).collect());
        self.replica
            .look(|state| nodes.retain(|it| state.is_gone(*it)));
        nodes
    }

    /// Lets a node go. May be repeated.
    pub(crate) async fn dismiss(&self, node: NodeId) -> Result<(), AskError> {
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

    /// Waits until a node that was let go does not count any more. If it ended before, one of two would wait for it for ever.
    pub(crate) async fn see_off(&self, node: NodeId) -> Result<(), AskError> {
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

    /// Only a leader changes who takes part.
    async fn passed_on(
        &self,
        done: Result<(), Refusal>,
        path: &str,
        body: &impl Serialize,
    ) -> Result<(), AskError> {
        let to: ForwardToLeader<NodeId, BasicNode> = match done {
            Ok(()) => return Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => to,
            Err(error) => return Err(AskError::unavailable(&error)),
        };
        let body = serde_json::to_value(body).expect("a document");
        let asked = self.leader(&to)?;
        Ok(asked.ask(hyper::Method::POST, path, Some(&body)).await?)
    }

    /// What another node's Raft says, and the answer to it. None: it makes no sense.
    pub(crate) async fn hear(&self, what: &str, body: &[u8]) -> Option<Vec<u8>> {
        match what {
            APPEND => {
                let (majority_ms, rpc) = unpack::<Option<u64>>(body).ok()?;
                // The leader heard its majority before it said this, however long this node's disk takes.
                let heard = Instant::now();
                let said = self
                    .raft
                    .append_entries(serde_json::from_slice(rpc).ok()?)
                    .await;
                // One that is turned down leads nobody.
                let is_led = matches!(
                    said,
                    Ok(AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_))
                );
                let age = majority_ms.map(Duration::from_millis);
                if let Some(at) = age.and_then(|age| heard.checked_sub(age))
                    && is_led
                {
                    self.led.note(at);
                }
                Some(encode(&said))
            }
            VOTE => Some(encode(
                &self.raft.vote(serde_json::from_slice(body).ok()?).await,
            )),
            SNAPSHOT => {
                let (head, bytes) =
                    unpack::<(Vote<NodeId>, SnapshotMeta<NodeId, BasicNode>)>(body).ok()?;
                let (vote, meta) = head;
                let snapshot = Snapshot {
                    meta,
                    snapshot: Box::new(bytes.to_vec()),
                };
                let installed = self.raft.install_full_snapshot(vote, snapshot).await;
                let installed = installed.map_err(|error: Fatal<NodeId>| {
                    RaftError::<NodeId, openraft::error::Infallible>::Fatal(error)
                });
                Some(encode(&installed))
            }
            _ => None,
        }
    }

    /// A node that is not known here yet.
    pub(crate) fn at(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<blixard_api::client::Client, AskError> {
        let client = self.peers.client(node, address);
        client.map_err(|error| AskError::unavailable(&error))
    }

    /// Members that do not accept a connection now, with their addresses. Needs no quorum.
    pub(crate) async fn unreachable(&self) -> BTreeMap<NodeId, String> {
        let mut others: Vec<(NodeId, String)> = self.members(|it| {
            it.nodes()
                .map(|(id, node)| (*id, node.addr.clone()))
                .collect()
        });
        others.retain(|(id, _)| *id != self.me);
        let probes = others.into_iter().map(|(id, address)| async move {
            let connect = async { self.at(id, &address).ok()?.connect().await.ok() };
            let connected = tokio::time::timeout(PROBE_WAIT_MAX, connect).await;
            (!matches!(connected, Ok(Some(_)))).then_some((id, address))
        });
        futures_util::future::join_all(probes)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Where a node is reached.
    pub(crate) fn client(&self, node: NodeId) -> Result<blixard_api::client::Client, AskError> {
        let known = self.members(|it| it.get_node(&node).cloned());
        let known = known.ok_or_else(|| AskError::Unavailable(format!("node {node} has left")))?;
        self.at(node, &known.addr)
    }
}
