//! The routes for networks, services, ingresses and volumes. On a collection, POST creates, and PUT creates or updates.

use axum::extract::{Path, Query, State};
use axum::http::Method;
use axum::routing::{delete, get};
use axum::{Extension, Json, Router};
use blixard_api::model::Name;
use blixard_api::network::{IngressSpec, NetworkSpec, NetworkStatus, ServiceSpec, ServiceStatus};
use blixard_api::requests::Options;
use blixard_api::resources::{Done, Snapshot};
use blixard_api::volume::{SnapshotAction, VolumeStatus, VolumeUpdate};

use super::Reply;
use crate::service::{ApiError, Caller, IfExists, Node};

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/networks",
            get(list_networks).post(put_network).put(put_network),
        )
        .route("/v1/networks/{name}", delete(delete_network))
        .route(
            "/v1/services",
            get(list_services).post(put_service).put(put_service),
        )
        .route("/v1/services/{name}", delete(delete_service))
        .route(
            "/v1/ingresses",
            get(list_ingresses).post(put_ingress).put(put_ingress),
        )
        .route("/v1/ingresses/{name}", delete(delete_ingress))
        .route(
            "/v1/volumes",
            get(list_volumes).post(put_volume).put(put_volume),
        )
        .route(
            "/v1/volumes/{name}",
            delete(delete_volume).patch(update_volume),
        )
        .route(
            "/v1/volumes/{name}/snapshots",
            get(list_snapshots).post(snapshots),
        )
}

pub(super) fn if_exists(method: &Method) -> IfExists {
    if method == Method::PUT {
        IfExists::Update
    } else {
        IfExists::Refuse
    }
}

/// Finishes the work even if the client disconnects.
pub(super) async fn to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Reply<T> {
    tokio::spawn(work)
        .await
        .map_err(ApiError::internal)?
        .map(Json)
}

async fn list_networks(node: State<Node>) -> Reply<Vec<NetworkStatus>> {
    node.list_networks().await.map(Json)
}

async fn put_network(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<NetworkSpec>,
) -> Reply<Done> {
    node.put_network(spec.0, if_exists(&method), &options)
        .await
        .map(Json)
}

async fn delete_network(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.delete_network(name.0, &options).await.map(Json)
}

async fn list_services(node: State<Node>) -> Reply<Vec<ServiceStatus>> {
    node.list_services().await.map(Json)
}

async fn put_service(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<ServiceSpec>,
) -> Reply<Done> {
    node.put_service(spec.0, if_exists(&method), &options)
        .await
        .map(Json)
}

async fn delete_service(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.delete_service(name.0, &options).await.map(Json)
}

async fn list_ingresses(node: State<Node>) -> Reply<Vec<IngressSpec>> {
    node.list_ingresses().await.map(Json)
}

async fn put_ingress(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<IngressSpec>,
) -> Reply<Done> {
    node.put_ingress(spec.0, if_exists(&method), &options)
        .await
        .map(Json)
}

async fn delete_ingress(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.delete_ingress(name.0, &options).await.map(Json)
}

async fn list_volumes(
    node: State<Node>,
    caller: Extension<Caller>,
    list: Query<crate::service::ListOptions>,
) -> Reply<Vec<VolumeStatus>> {
    node.list_volumes(&caller, &list).await.map(Json)
}

async fn put_volume(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<blixard_api::storage::VolumeSpec>,
) -> Reply<Done> {
    to_completion(
        async move { Box::pin(node.put_volume(spec.0, if_exists(&method), &options)).await },
    )
    .await
}

async fn update_volume(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    update: Json<VolumeUpdate>,
) -> Reply<Done> {
    to_completion(async move { Box::pin(node.update_volume(&name, update.0, &options)).await })
        .await
}

async fn delete_volume(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    how: Query<blixard_api::recovery::Purge>,
) -> Reply<Done> {
    to_completion(async move { Box::pin(node.delete_volume(name.0, how.purge, &options)).await })
        .await
}

async fn list_snapshots(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    caller: Extension<Caller>,
) -> Reply<Vec<Snapshot>> {
    snapshots(node, name, options, caller, Json(SnapshotAction::List)).await
}

async fn snapshots(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    caller: Extension<Caller>,
    action: Json<SnapshotAction>,
) -> Reply<Vec<Snapshot>> {
    if let SnapshotAction::Create(snapshot) | SnapshotAction::Delete(snapshot) = &*action {
        caller.may_change_snapshot(snapshot)?;
    }
    to_completion(async move { Box::pin(node.volume_snapshots(&name, &action, &options)).await })
        .await
}
