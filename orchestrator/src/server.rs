//! The transports: HTTP on the node's Unix socket, HTTP over TLS for other nodes, and the VMs' forwarded ports.
//!
//! They decode a request, call [`crate::service`] and encode the result.

mod catalog;
mod ceph;
mod dashboard;
mod functions;
mod gateway;
mod grpc;
mod http;
mod images;
mod ingress;
pub(crate) mod lambda;
mod openapi;
pub(crate) mod peers;
pub(crate) mod ports;
mod recovery;
pub(crate) mod remote;
mod resources;
pub(crate) mod tailscale;
mod team;
mod upload;

use axum::Json;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_api::client::BYTES;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;

use crate::service::{ApiError, Node};
use http::routes;

/// The header of a list's page that has the cursor of the next one.
const NEXT_CURSOR: &str = "blixard-next-cursor";

type Reply<T> = Result<Json<T>, ApiError>;

/// Serves the API until the process exits.
pub async fn serve(listener: UnixListener, node: Node) {
    if let Err(error) = axum::serve(listener, public_routes(&node, gateway::Trust::Socket)).await {
        tracing::error!(%error, "the API server exited; restart blixardd");
    }
}

/// The API behind its gateway. The OpenAPI document and the dashboard's files hold no data, and need no token.
fn public_routes(node: &Node, trust: gateway::Trust) -> axum::Router {
    static DOCUMENT: std::sync::LazyLock<serde_json::Value> =
        std::sync::LazyLock::new(openapi::document);
    let gateway = std::sync::Arc::new(gateway::Gateway::new(node.clone(), trust));
    let limit = axum::middleware::from_fn_with_state(
        std::sync::Arc::clone(&gateway),
        gateway::limit_anonymous,
    );
    let api = routes(node).route_layer(axum::middleware::from_fn_with_state(
        gateway,
        gateway::handle,
    ));
    let document = axum::routing::get(async || Json(&*DOCUMENT));
    let missing = async || ApiError::not_found("there is no such route; see /openapi.json");
    api.clone()
        .merge(grpc::routes(api, node.cluster.clone()).layer(limit))
        .merge(dashboard::routes())
        .route("/openapi.json", document)
        .fallback(missing)
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (
            self.0,
            Json(serde_json::json!({"error": {"message": self.1}})),
        )
            .into_response()
    }
}

/// Upgrades the request's connection and joins it to `stream`, until either side closes.
pub(crate) fn upgrade<S>(request: &mut Request, mut stream: S) -> Response
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        if let Ok(client) = upgrade.await {
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut stream)
                .await
                .ok();
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, BYTES)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
