//! The transports: HTTP on the node's Unix socket, HTTP over TLS for other nodes, and the VMs' forwarded ports.
//!
//! They decode a request, call [`crate::service`] and encode the result.

mod ceph;
mod functions;
mod http;
mod images;
mod ingress;
pub(crate) mod lambda;
pub(crate) mod peers;
pub(crate) mod ports;
mod resources;
pub(crate) mod tailscale;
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

type Reply<T> = Result<Json<T>, ApiError>;

/// Serves the API until the process exits.
pub async fn serve(listener: UnixListener, node: Node) {
    if let Err(error) = axum::serve(listener, routes(&node)).await {
        tracing::error!(%error, "the API server exited; restart blixardd");
    }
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
