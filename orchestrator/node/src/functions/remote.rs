//! Both ends of an invocation that one node sends to another. The payloads are the bodies, and a header has the rest.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse as _, Response};
use blixard_api::client::Connection;
use blixard_api::function::{PAYLOAD_BYTES_MAX, Version};
use blixard_api::model::NodeId;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::pool::Lease;
use super::{Event, Functions, Head, InvokeError, Reply, lock};

const PATH: &str = "/cluster/invoke";
const HEADER: &str = "x-blixard-invocation";
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Beyond the function's timeout, for the other node's queue and its download of the snapshot.
const EXTRA_WAIT_MAX: Duration = Duration::from_secs(300);

/// Idle connections to other nodes.
#[derive(Debug, Default)]
pub(super) struct Peers(Mutex<Vec<(NodeId, Connection, Instant)>>);

pub fn routes(functions: &Arc<Functions>) -> Router {
    Router::new()
        .route(PATH, axum::routing::post(receive))
        .layer(DefaultBodyLimit::max(PAYLOAD_BYTES_MAX))
        .with_state(Arc::clone(functions))
}

async fn receive(functions: State<Arc<Functions>>, headers: HeaderMap, payload: Bytes) -> Response {
    let outcome = match decode::<(Event, Version, u64)>(&headers) {
        Ok((event, version, revision)) => {
            functions
                .invoke_here(&Event { payload, ..event }, &version, revision)
                .await
        }
        Err(error) => Err(InvokeError::NotStarted(error.to_string())),
    };
    let (head, body) = outcome.map_or_else(
        |error| (Err(error), Body::empty()),
        |it| (Ok(it.head), it.body),
    );
    ([(HEADER, json!(head).to_string())], body).into_response()
}

impl Functions {
    pub(super) async fn forward(
        &self,
        node: NodeId,
        lease: Lease,
        version: &Version,
        event: &Event,
    ) -> Result<Reply, InvokeError> {
        let mut connection = self.connect(node).await.map_err(|error| {
            InvokeError::NotStarted(format!("cannot reach node {node}: {error}"))
        })?;
        let known = self.cluster.known();
        let exchange = async {
            let header = json!((event, version, known.look(|state| state.revision))).to_string();
            let request = hyper::Request::post(PATH)
                .header("host", "node")
                .header(HEADER, header)
                .body(event.payload.clone());
            let (parts, body) = connection
                .send(request.map_err(io::Error::other)?)
                .await?
                .into_parts();
            let head: Result<Head, InvokeError> = decode(&parts.headers)?;
            let body = match head.as_ref().is_ok_and(|it| it.stream.is_some()) {
                true => Body::new(body.map_frame(move |frame| {
                    let _held_until_the_end = &lease;
                    frame
                })),
                false => body
                    .collect()
                    .await
                    .map_err(io::Error::other)?
                    .to_bytes()
                    .into(),
            };
            lock(&self.peers.0).push((node, connection, Instant::now()));
            io::Result::Ok(head.map(|head| Reply { head, body }))
        };
        let lost = known.until(|it| it.nodes.get(&node).is_none_or(|it| it.is_lost));
        let outcome = tokio::select! {
            biased;
            outcome = exchange => outcome,
            () = lost => Err(io::ErrorKind::HostUnreachable.into()),
            () = sleep(Duration::from_secs(version.timeout_s.into()) + EXTRA_WAIT_MAX) => Err(io::ErrorKind::TimedOut.into()),
        };
        outcome.map_err(|error| {
            InvokeError::Unavailable(format!(
                "lost node {node} during the invocation ({error}); the function may have run"
            ))
        })?
    }

    async fn connect(&self, node: NodeId) -> io::Result<Connection> {
        {
            let mut idle = lock(&self.peers.0);
            idle.retain(|it| it.2.elapsed() < IDLE_MAX);
            if let Some(index) = idle.iter().rposition(|it| it.0 == node && it.1.is_ready()) {
                return Ok(idle.remove(index).1);
            }
        }
        timeout(
            CONNECT_WAIT_MAX,
            self.cluster
                .client(node)
                .map_err(io::Error::other)?
                .connect(),
        )
        .await?
    }
}

fn decode<T: DeserializeOwned>(headers: &HeaderMap) -> io::Result<T> {
    Ok(serde_json::from_slice(
        headers
            .get(HEADER)
            .ok_or(io::ErrorKind::InvalidData)?
            .as_bytes(),
    )?)
}
