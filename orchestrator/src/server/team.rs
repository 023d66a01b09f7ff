//! The routes for tokens, namespaces, deployments, GitOps, backups and diagnostics.

use axum::extract::{Path, Query, State};
use axum::http::{Method, header};
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Extension, Json, Router};
use blixard_api::access::NamespaceSpec;
use blixard_api::model::Name;
use blixard_api::operations::VmWarmth;
use blixard_api::recovery::{ClusterRestored, RestoreCluster};
use blixard_api::requests::Options;
use blixard_api::resources::Done;

use super::Reply;
use super::resources::{if_exists, to_completion};
use crate::service::{Caller, ListOptions, Node};
use crate::state::{DeploymentChange, Kind, OperationsChange};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const WARMTH_ROWS: usize = 100;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/vm-counts",
            get(async |node: State<Node>, Extension(caller)| {
                node.count_vms(&caller).await.map(Json)
            }),
        )
        .route("/v1/warmth", get(warmth))
        .route(
            "/v1/deployments",
            get(async |node: State<Node>| node.list_deployments().await.map(Json)).put(
                async |node: State<Node>, Query(options), Json(spec)| {
                    node.put_deployment(spec, &options).await.map(Json)
                },
            ),
        )
        .route(
            "/v1/deployments/{name}",
            delete(async |node, Path(name), options| {
                change_deployment(
                    node,
                    DeploymentChange::Delete {
                        name,
                        keep_disks: false,
                    },
                    options,
                )
                .await
            }),
        )
        .route(
            "/v1/deployments/{name}/restart",
            post(async |node, Path(name), options| {
                change_deployment(node, DeploymentChange::Restart(name), options).await
            }),
        )
        .route(
            "/v1/deployments/{name}/rollback",
            post(async |node, Path(name), options| {
                change_deployment(node, DeploymentChange::Rollback(name), options).await
            }),
        )
        .route(
            "/v1/deployments/{name}/scale",
            post(async |node, Path(name), options, Json(replicas)| {
                change_deployment(node, DeploymentChange::Scale(name, replicas), options).await
            }),
        )
        .merge(access_routes())
        .merge(automation_routes())
}

fn access_routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/whoami",
            get(async |caller: Extension<Caller>| Json(caller.0.token)),
        )
        .route(
            "/v1/tokens",
            get(async |node: State<Node>| node.list_tokens().await.map(Json)).post(
                async |node: State<Node>, Json(token)| node.create_token(token).await.map(Json),
            ),
        )
        .route(
            "/v1/tokens/{name}",
            delete(async |node: State<Node>, Path(name), Query(options)| {
                node.revoke_token(name, &options).await.map(Json)
            }),
        )
        .route(
            "/v1/namespaces",
            get(async |node: State<Node>, Extension(caller)| {
                node.list_namespaces(&caller).await.map(Json)
            })
            .post(put_namespace)
            .put(put_namespace),
        )
        .route(
            "/v1/namespaces/{name}",
            delete(async |node: State<Node>, Path(name), Query(options)| {
                node.delete_namespace(name, &options).await.map(Json)
            }),
        )
        .route(
            "/v1/audit",
            get(async |node: State<Node>| node.audit_log().await.map(Json)),
        )
}

fn automation_routes() -> Router<Node> {
    Router::new()
        .route(
            "/v1/gitops",
            get(async |node: State<Node>| {
                node.read(|state| Json(Vec::from_iter(state.operations.git.values().cloned())))
                    .await
            })
            .put(async |node: State<Node>, Query(options), Json(source)| {
                node.put_git_source(source, &options).await.map(Json)
            }),
        )
        .route("/v1/gitops/{name}", remove(Kind::Gitops))
        .route("/v1/gitops/{name}/sync", trigger(Kind::Gitops))
        .route(
            "/v1/backups",
            get(async |node: State<Node>| node.list_backup_policies().await.map(Json)).put(
                async |node: State<Node>, Query(options), Json(policy)| {
                    node.put_backup_policy(policy, &options).await.map(Json)
                },
            ),
        )
        .route("/v1/backups/{name}", remove(Kind::Backup))
        .route("/v1/backups/{name}/run", trigger(Kind::Backup))
        .route("/v1/restore", post(restore))
}

/// These work without a quorum.
pub(super) fn diagnostic_routes() -> Router<Node> {
    Router::new()
        .route(
            "/metrics",
            get(async |node: State<Node>| {
                ([(header::CONTENT_TYPE, OPENMETRICS)], node.metrics().await)
            }),
        )
        .route(
            "/v1/doctor",
            get(async |node: State<Node>| Json(node.diagnose().await)),
        )
}

fn remove(kind: Kind) -> MethodRouter<Node> {
    delete(
        move |node: State<Node>, Path(name), Query(options)| async move {
            node.change_operations(OperationsChange::Delete(kind, name), &options)
                .await
                .map(Json)
        },
    )
}

fn trigger(kind: Kind) -> MethodRouter<Node> {
    post(
        move |node: State<Node>, Path(name), Query(options)| async move {
            node.change_operations(OperationsChange::Trigger(kind, name), &options)
                .await
                .map(Json)
        },
    )
}

async fn change_deployment(
    node: State<Node>,
    change: DeploymentChange,
    options: Query<Options>,
) -> Reply<Done> {
    Box::pin(node.change_deployment(change, &options))
        .await
        .map(Json)
}

async fn put_namespace(
    node: State<Node>,
    method: Method,
    options: Query<Options>,
    spec: Json<Box<NamespaceSpec>>,
) -> Reply<Done> {
    node.put_namespace(spec.0, if_exists(&method), &options)
        .await
        .map(Json)
}

async fn warmth(
    node: State<Node>,
    caller: Extension<Caller>,
    Query(list): Query<ListOptions>,
) -> Reply<Vec<VmWarmth>> {
    let vms = node
        .list_vms(
            &caller,
            &ListOptions {
                limit: list.limit.or(Some(WARMTH_ROWS)),
                ..list
            },
        )
        .await?;
    node.warmth(
        vms.into_iter().map(|it| it.vm.name).collect::<Vec<Name>>(),
        &Options::default(),
    )
    .await
    .map(Json)
}

async fn restore(node: State<Node>, request: Json<RestoreCluster>) -> Reply<ClusterRestored> {
    to_completion(Box::pin(async move {
        Box::pin(node.restore_cluster(request.0)).await
    }))
    .await
}
