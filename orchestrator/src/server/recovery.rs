//! The routes for failover, recovery points and the cluster's settings.

use axum::extract::{Path, Query, State};
use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use blixard_api::recovery::{PointRestored, RestorePoint};
use blixard_api::requests::Options;

use super::Reply;
use super::resources::to_completion;
use crate::service::{Caller, Node};

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/vms/{name}/failover",
            post(
                async |node: State<Node>, Path(name), Query(options), Json(request)| {
                    node.fail_over(name, request, &options).await.map(Json)
                },
            ),
        )
        .route(
            "/v1/settings",
            get(async |node: State<Node>| node.settings().await.map(Json)).put(
                async |node: State<Node>, Query(options), Json(settings)| {
                    node.put_settings(settings, &options).await.map(Json)
                },
            ),
        )
        .route(
            "/v1/recovery-points",
            get(async |node: State<Node>, Extension(caller)| {
                node.list_recovery_points(&caller).await.map(Json)
            }),
        )
        .route(
            "/v1/recovery-points/{id}",
            delete(
                async |node: State<Node>,
                       Extension(caller),
                       Path(id),
                       Query(how),
                       Query(options)| {
                    node.delete_point(&caller, id, how, &options)
                        .await
                        .map(Json)
                },
            ),
        )
        .route("/v1/recovery-points/{id}/restore", post(restore))
}

async fn restore(
    node: State<Node>,
    caller: Extension<Caller>,
    id: Path<u64>,
    options: Query<Options>,
    how: Json<RestorePoint>,
) -> Reply<PointRestored> {
    to_completion(async move { Box::pin(node.restore_point(&caller, id.0, how.0, &options)).await })
        .await
}
