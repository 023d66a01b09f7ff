//! The routes for Ceph storage.

use axum::extract::{Path, Query, State};
use axum::http::Method;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::resources::Done;
use blixard_api::storage::{
    Backing, BucketSpec, CephConnection, MirrorAction, MirrorStatus, Peering, PoolSpec,
};

use super::Reply;
use super::resources::{if_exists, to_completion};
use crate::service::Node;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/storage",
            get(async |node: State<Node>| node.storage_status().await.map(Json)).put(connect),
        )
        .route(
            "/v1/pools",
            get(async |node: State<Node>| node.list_pools().await.map(Json)).put(put_pool),
        )
        .route("/v1/pools/{name}/peer", post(peer))
        .route(
            "/v1/buckets",
            get(async |node: State<Node>| node.list_buckets().await.map(Json))
                .post(put_bucket)
                .put(put_bucket),
        )
        .route("/v1/buckets/{name}", delete(delete_bucket))
        .route("/v1/volumes/{name}/move", post(move_volume))
        .route(
            "/v1/volumes/{name}/mirror",
            get(async |node, name| mirror(node, name, Json(MirrorAction::Status)).await)
                .post(mirror),
        )
}

async fn connect(node: State<Node>, connection: Json<CephConnection>) -> Reply<Done> {
    Box::pin(node.connect_ceph(connection.0)).await.map(Json)
}

async fn put_pool(node: State<Node>, spec: Json<PoolSpec>) -> Reply<Done> {
    node.put_pool(spec.0).await.map(Json)
}

async fn peer(node: State<Node>, name: Path<Name>, peering: Json<Peering>) -> Reply<String> {
    node.peer_pool(name.0, &peering).await.map(Json)
}

async fn put_bucket(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<BucketSpec>,
) -> Reply<Done> {
    Box::pin(node.put_bucket(spec.0, if_exists(&method), &options))
        .await
        .map(Json)
}

async fn delete_bucket(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.delete_bucket(name.0, &options).await.map(Json)
}

async fn move_volume(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    target: Json<Backing>,
) -> Reply<Done> {
    to_completion(Box::pin(async move {
        Box::pin(node.move_volume(&name, target.0, &options)).await
    }))
    .await
}

async fn mirror(
    node: State<Node>,
    name: Path<Name>,
    action: Json<MirrorAction>,
) -> Reply<MirrorStatus> {
    to_completion(Box::pin(async move {
        Box::pin(node.mirror_volume(&name, action.0)).await
    }))
    .await
}
