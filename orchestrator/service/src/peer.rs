//! Forwards a request to the node that must handle it.
//!
//! A forwarded request is marked, so that its receiver handles it even if the two nodes disagree about the right one.

use blixard_api::client::{Client, ClientError, RequestError, Stream};
use blixard_api::model::NodeId;
use blixard_api::requests::Options;
use hyper::Method;
use orchestrator_cluster::raft::Cluster;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{ApiError, Node, Result};

const RESPONSE_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(3);

/// Another node of the cluster.
#[derive(Debug)]
pub(crate) struct Peer {
    node: NodeId,
    client: Client,
    cluster: Cluster,
}

impl<H, S> Node<H, S> {
    /// Returns `node` if the request has to be forwarded there.
    pub(crate) fn forward_to(
        &self,
        node: Option<NodeId>,
        options: &Options,
    ) -> Result<Option<Peer>> {
        let other = node.filter(|it| *it != self.cluster.me && !options.passed_on);
        other.map(|it| Peer::new(&self.cluster, it)).transpose()
    }

    pub(crate) async fn ask_peers<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Vec<T> {
        ask_all(&Peer::all(&self.cluster), path, body).await
    }
}

/// Leaves out the nodes that do not respond in time.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    peers: &[Peer],
    path: &str,
    body: &Value,
) -> Vec<T> {
    let requests = peers
        .iter()
        .map(|it| tokio::time::timeout(RESPONSE_WAIT_MAX, it.send(Method::POST, path, body)));
    let responses = futures_util::future::join_all(requests).await;
    responses.into_iter().flatten().flatten().collect()
}

impl Peer {
    /// The other nodes that are not lost.
    pub(crate) fn all(cluster: &Cluster) -> Vec<Self> {
        let others = cluster.known().look(|state| {
            let present = state.nodes.iter().filter(|(_, node)| !node.is_lost);
            Vec::from_iter(present.map(|(id, _)| *id).filter(|id| *id != cluster.me))
        });
        Vec::from_iter(others.into_iter().flat_map(|it| Self::new(cluster, it)))
    }

    pub(crate) fn new(cluster: &Cluster, node: NodeId) -> Result<Self> {
        Ok(Self {
            node,
            client: cluster.client(node)?,
            cluster: cluster.clone(),
        })
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        Ok(self
            .client
            .ask_with_reason(Method::GET, &marked(path), None)
            .await?)
    }

    /// A change can wait in the other node's queue for long, so this waits until that node is declared lost.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let (path, body) = (marked(path), serde_json::json!(body));
        let (known, mut changes) = (self.cluster.known(), self.cluster.known().changes());
        let is_present =
            || known.look(|state| state.nodes.get(&self.node).is_some_and(|it| !it.is_lost));
        let lost = async { while changes.changed().await.is_ok() && is_present() {} };
        let why = tokio::select! {
            response = self.client.ask_patiently_with_reason(method, &path, Some(&body).filter(|it| !it.is_null())) => match response {
                Err(RequestError { error: error @ ClientError::Unreachable { .. }, .. }) => error.to_string(),
                response => return Ok(response?),
            },
            () = lost => format!("{} is lost", self.client.address),
        };
        Err(ApiError::unavailable(format!(
            "{why}; the operation may still have succeeded, so check before you repeat it"
        )))
    }

    pub(crate) async fn bytes(&self, path: &str) -> Result<Vec<u8>> {
        Ok(self
            .client
            .exchange(Method::GET, &marked(path), None)
            .await?
            .to_vec())
    }

    pub(crate) async fn open(&self, path: &str) -> Result<Stream> {
        Ok(Box::new(self.client.open_with_reason(&marked(path)).await?))
    }
}

fn marked(path: &str) -> String {
    format!(
        "{path}{}passed_on=true",
        if path.contains('?') { '&' } else { '?' }
    )
}
