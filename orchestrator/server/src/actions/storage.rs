//! Volumes, Ceph and recovery points.

use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Admin, Operator, Viewer};
use blixard_api::model::Name;
use blixard_api::recovery::{PointRestored, Purge, RecoveryPoint, RestorePoint, RestoreVolume};
use blixard_api::requests::Options;
use blixard_api::resources::Done;
use blixard_api::resources::Snapshot;
use blixard_api::storage::{
    Backing, CephConnection, MirrorAction, MirrorStatus, Peering, PoolSpec, StorageStatus,
};
use blixard_api::volume::{SnapshotAction, VolumePatch};

use crate::Reply;
use crate::openapi::{list, of};
use crate::operation::Scope::{Cluster, Namespace, Object};
use crate::operation::{Call, Operation, Scope, op};
use orchestrator_service::{ApiError, Caller, ListOptions, Node, Page};
use orchestrator_state::Kind;

const VOLUME: Scope = Object(Kind::Volume);

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("PATCH /v1/volumes/{name}", Operator, VOLUME, "Attach, detach or grow a volume", update).takes(of::<VolumePatch>),
        op("GET /v1/volumes/{name}/snapshots", Viewer, VOLUME, "List a volume's snapshots", list_snapshots).lists::<Snapshot>(),
        op("POST /v1/volumes/{name}/snapshots", Operator, VOLUME, "Create, delete or restore a snapshot", change_snapshots).takes(of::<SnapshotAction>).returns(list::<Snapshot>),
        op("POST /v1/volumes/{name}/move", Operator, VOLUME, "Change the class or pool", move_volume).takes(of::<Backing>),
        op("GET /v1/volumes/{name}/mirror", Viewer, VOLUME, "Show mirroring", show_mirror).returns(of::<MirrorStatus>),
        op("POST /v1/volumes/{name}/mirror", Admin, VOLUME, "Change mirroring", mirror).takes(of::<MirrorAction>).returns(of::<MirrorStatus>),
        op("GET /v1/storage", Viewer, Cluster, "Show Ceph's health", status).returns(of::<StorageStatus>),
        op("PUT /v1/storage", Admin, Cluster, "Connect Ceph", connect).takes(of::<CephConnection>),
        op("GET /v1/pools", Viewer, Namespace, "List pools", list_pools).lists::<PoolSpec>(),
        op("PUT /v1/pools", Admin, Cluster, "Create or change a pool", put_pool).takes(of::<PoolSpec>),
        op("POST /v1/pools/{name}/peer", Admin, Cluster, "Pair a pool with another site", peer).takes(of::<Peering>).returns(of::<String>),
        op("GET /v1/recovery-points", Viewer, Namespace, "List the trash, backups and salvage", list_points).lists::<RecoveryPoint>(),
        op("POST /v1/recovery-points/{id}/restore", Operator, Namespace, "Restore a VM or volume", restore).takes(of::<RestorePoint>).returns(of::<PointRestored>),
        op("POST /v1/volume-restores", Admin, Namespace, "Restore a volume from a second store", restore_volume).takes(of::<RestoreVolume>).returns(of::<PointRestored>),
        op("DELETE /v1/recovery-points/{id}", Operator, Namespace, "Purge an item of the trash, or dismiss salvage", delete_point).query::<Purge>(),
    ]
}

async fn update(call: Call, Json(mut body): Json<VolumePatch>) -> Reply<Done> {
    if let Some(vm) = &mut body.attach_to {
        let owner = call
            .node
            .read(|state| call.caller.beside(state, Kind::Volume, &call.key))
            .await?;
        *vm = call.node.locate(&owner, Kind::Vm, vm).await?;
    }
    call.node
        .update_volume(&call.key, body, &call.options)
        .await
        .map(Json)
}

async fn list_snapshots(call: Call, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(
        call.node
            .volume_snapshots(&call.key, &SnapshotAction::List, &call.options)
            .await?,
        |it| &it.name,
    )
}

async fn change_snapshots(call: Call, body: Json<SnapshotAction>) -> Reply<Vec<Snapshot>> {
    call.node
        .change_volume_snapshots(&call.caller, &call.key, &body, &call.options)
        .await
        .map(Json)
}

async fn move_volume(call: Call, body: Json<Backing>) -> Reply<Done> {
    call.node
        .move_volume(&call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn show_mirror(call: Call) -> Reply<MirrorStatus> {
    call.node
        .mirror_volume(&call.key, MirrorAction::Status)
        .await
        .map(Json)
}

async fn mirror(call: Call, body: Json<MirrorAction>) -> Reply<MirrorStatus> {
    call.node.mirror_volume(&call.key, body.0).await.map(Json)
}

async fn status(node: State<Node>) -> Reply<StorageStatus> {
    node.storage_status().await.map(Json)
}

async fn connect(node: State<Node>, body: Json<CephConnection>) -> Reply<Done> {
    node.connect_ceph(body.0).await.map(Json)
}

async fn list_pools(node: State<Node>, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(node.list_pools().await?, |it| it.name.as_str())
}

async fn put_pool(node: State<Node>, body: Json<PoolSpec>) -> Reply<Done> {
    node.put_pool(body.0).await.map(Json)
}

async fn peer(node: State<Node>, name: Path<Name>, body: Json<Peering>) -> Reply<String> {
    node.peer_pool(name.0, &body).await.map(Json)
}

async fn list_points(
    node: State<Node>,
    caller: Extension<Caller>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    list.page(node.list_recovery_points(&caller).await?, |it| {
        it.name.as_str()
    })
}

async fn restore(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    id: Path<u64>,
    body: Json<RestorePoint>,
) -> Reply<PointRestored> {
    node.restore_point(&caller, id.0, body.0, &options)
        .await
        .map(Json)
}

async fn restore_volume(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    Json(body): Json<RestoreVolume>,
) -> Reply<PointRestored> {
    crate::to_completion(async move { node.restore_volume(&caller, body, &options).await }).await
}

async fn delete_point(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    id: Path<u64>,
    how: Query<Purge>,
) -> Reply<Done> {
    node.delete_point(&caller, id.0, how.0, &options)
        .await
        .map(Json)
}
