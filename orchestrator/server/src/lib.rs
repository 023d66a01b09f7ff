//! The transports: HTTP on the node's Unix socket, HTTP over TLS for other nodes, and the VMs' forwarded ports.
//!
//! They decode a request, call [`orchestrator_service`] and encode the result.
//!
//! This crate is internal to `blixardd`, and is not an API. The `orchestrator` crate has the released paths.

#![recursion_limit = "256"]

mod actions;
mod dashboard;
mod e2b;
pub mod gateway;
mod grpc;
pub mod ingress;
pub mod lambda;
mod openapi;
mod operation;
pub mod peers;
pub mod ports;
pub mod remote;
mod resources;
pub mod tailscale;
pub mod udp;
mod upload;

use std::sync::Arc;

use axum::Json;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_api::client::BYTES;
use blixard_api::error::Reason;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;

use orchestrator_service::response::NEXT_CURSOR;
use orchestrator_service::{ApiError, Node};

type Reply<T> = Result<Json<T>, ApiError>;

/// Serves the API until the process exits.
pub async fn serve(listener: UnixListener, node: Node) {
    if let Err(error) = axum::serve(listener, public_routes(&node, gateway::Trust::Socket)).await {
        tracing::error!(%error, "the API server exited; restart blixardd");
    }
}

/// Every operation behind the gateway, and their description.
fn api(gateway: &Arc<gateway::Gateway>) -> (axum::Router, utoipa::openapi::OpenApi) {
    let mut operations = actions::operations();
    for generic in resources::operations() {
        // A kind's own route replaces the generic one.
        if operations
            .iter()
            .all(|it| (&it.method, &it.path) != (&generic.method, &generic.path))
        {
            operations.push(generic);
        }
    }
    let router = operations.into_iter().fold(
        utoipa_axum::router::OpenApiRouter::with_openapi(openapi::base()),
        |router, it| {
            let (schemas, paths) = openapi::describe(&it);
            let guard = axum::middleware::from_fn_with_state(
                (Arc::clone(gateway), it.access),
                gateway::handle,
            );
            router.routes((schemas, paths, it.handler.route_layer(guard)))
        },
    );
    let (router, document) = router.split_for_parts();
    let unsupported = async || {
        ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "this path does not support the method; see /openapi.json",
        )
    };
    (
        router
            .method_not_allowed_fallback(unsupported)
            .with_state(gateway.node.clone()),
        document,
    )
}

/// The OpenAPI document and the dashboard's files hold no data, and need no token.
pub fn public_routes(node: &Node, trust: gateway::Trust) -> axum::Router {
    let gateway = gateway::Gateway::new(node.clone(), trust);
    let (api, document) = api(&gateway);
    let document = Arc::new(std::sync::LazyLock::new(move || openapi::render(&document)));
    let limit = axum::middleware::from_fn_with_state(gateway, gateway::limit_anonymous);
    let missing = async || {
        ApiError::not_found("there is no such route; see /openapi.json").because(Reason::NoRoute)
    };
    api.clone()
        .merge(grpc::routes(api, node.cluster.clone()).layer(limit))
        .merge(dashboard::routes())
        .route(
            "/openapi.json",
            axum::routing::get(move || std::future::ready(Json(&**document).into_response())),
        )
        .fallback(missing)
}

/// Finishes the work even if the client disconnects. The gateway does this for audited operations.
fn to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> impl Future<Output = Reply<T>> {
    let task = tokio::spawn(Box::pin(work));
    async { task.await.map_err(ApiError::internal)?.map(Json) }
}

/// Upgrades the request's connection and joins it to `stream`, until either side closes or the token ends.
pub fn upgrade<S>(request: &mut Request, mut stream: S) -> Response
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let credential = request.extensions_mut().remove::<gateway::Credential>();
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        if let Ok(mut client) = upgrade.await.map(TokioIo::new) {
            let ended = futures_util::future::OptionFuture::from(
                credential.map(gateway::Credential::ended),
            );
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut client, &mut stream) => {}
                Some(()) = ended => {}
            }
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, BYTES)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
