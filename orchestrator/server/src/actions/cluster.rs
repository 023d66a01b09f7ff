//! Nodes, settings, access and diagnostics.

use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::IntoResponse as _;
use axum::response::Response;
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Admin, Viewer};
use blixard_api::access::{AuditRecord, Token};
use blixard_api::failover::{ClusterSettings, NodeStatus, VmStatus};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::operations::{Diagnosis, StartTrace};
use blixard_api::recovery::{ClusterRestored, RestoreCluster};
use blixard_api::requests::{Drain, Invite, Options, Precondition};
use blixard_api::resource::KindInfo;
use blixard_api::resources::Done;
use blixard_api::resources::{Event, Invitation, LastKnown};
use serde_json::Value;

use crate::Reply;
use crate::openapi::of;
use crate::operation::Scope::{Cluster, Diagnostics, Namespace};
use crate::operation::{Operation, Output, op};
use orchestrator_service::{ApiError, Caller, ListOptions, Node, Page};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("GET /v1/kinds", Viewer, Namespace, "List the kinds of resources", list_kinds).lists::<KindInfo>(),
        op("GET /v1/events", Viewer, Namespace, "List events", events).lists::<Event>(),
        op("GET /v1/nodes", Viewer, Namespace, "List nodes", list_nodes).lists::<NodeStatus>(),
        op("GET /v1/nodes/{name}/vms", Viewer, Namespace, "List a node's VMs", vms_on).lists::<VmStatus>(),
        op("POST /v1/nodes/{name}/drain", Admin, Cluster, "Start or end a drain", drain).takes(of::<Drain>),
        op("DELETE /v1/nodes/{name}", Admin, Cluster, "Remove a node", remove_node).returns(of::<Value>),
        op("POST /v1/leave", Admin, Cluster, "Remove this node", leave).returns(of::<Value>),
        op("POST /v1/invitations", Admin, Cluster, "Invite a node", invite).takes(of::<Invite>).returns(of::<Invitation>),
        op("POST /v1/rotate-ca", Admin, Cluster, "Replace the cluster's CA", rotate_ca),
        op("POST /v1/restore", Admin, Cluster, "Restore the state from the store", restore).takes(of::<RestoreCluster>).returns(of::<ClusterRestored>),
        op("GET /v1/settings", Viewer, Namespace, "Show the cluster's settings", settings).returns(of::<ClusterSettings>),
        op("PUT /v1/settings", Admin, Cluster, "Replace the cluster's settings", put_settings).takes(of::<ClusterSettings>).query::<Precondition>(),
        op("GET /v1/revision", Viewer, Namespace, "Show the revision of the cluster state", revision),
        op("GET /v1/last-known", Viewer, Diagnostics, "Read this node's last known state", last_known).returns(of::<LastKnown>),
        op("GET /v1/doctor", Viewer, Diagnostics, "Check the cluster and its nodes", doctor).lists::<Diagnosis>(),
        op("GET /v1/starts", Viewer, Cluster, "List where the time of recent starts went, newest first", starts).lists::<StartTrace>(),
        op("GET /metrics", Viewer, Diagnostics, "Get OpenMetrics text", metrics).sends(Output::Bytes),
        op("GET /v1/whoami", Viewer, Namespace, "Show the caller", whoami).returns(of::<Token>),
        op("POST /v1/tokens", Admin, Cluster, "Create a token and return its secret", create_token).takes(of::<Token>).returns(of::<String>),
        op("GET /v1/audit", Admin, Cluster, "Read the audit log, newest first", audit).lists::<AuditRecord>(),
    ]
}

async fn list_kinds(list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(kinds::ALL.to_vec(), |it| it.name)
}

async fn events(
    node: State<Node>,
    caller: Extension<Caller>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    list.page(node.events(&caller).await?, |it| it.about.as_str())
}

async fn list_nodes(node: State<Node>, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(node.list_nodes().await?, |it| it.name.as_str())
}

async fn vms_on(
    node: State<Node>,
    caller: Extension<Caller>,
    name: Path<Name>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    list.page(node.vms_on(&caller, &name).await?, |it| it.name.as_str())
}

async fn drain(node: State<Node>, name: Path<Name>, body: Json<Drain>) -> Reply<Done> {
    node.drain(&name, body.is_draining).await.map(Json)
}

async fn remove_node(node: State<Node>, name: Path<Name>) -> Reply<()> {
    node.remove_node(&name).await.map(Json)
}

async fn leave(node: State<Node>) -> Reply<()> {
    node.leave().await.map(Json)
}

async fn invite(node: State<Node>, body: Json<Invite>) -> Reply<Invitation> {
    node.invite(body.minutes).await.map(Json)
}

async fn rotate_ca(node: State<Node>) -> Reply<Done> {
    node.rotate_keys().await.map(Json)
}

async fn restore(
    node: State<Node>,
    caller: Extension<Caller>,
    body: Json<RestoreCluster>,
) -> Reply<ClusterRestored> {
    refuse_namespace(&caller)?;
    node.restore_cluster(body.0).await.map(Json)
}

async fn settings(node: State<Node>) -> Reply<ClusterSettings> {
    node.settings().await.map(Json)
}

async fn put_settings(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    precondition: Query<Precondition>,
    body: Json<ClusterSettings>,
) -> Reply<Done> {
    let node = node.unless_changed_since(precondition.if_revision);
    refuse_namespace(&caller)?;
    node.put_settings(body.0, &options).await.map(Json)
}

async fn revision(node: State<Node>) -> Reply<Done> {
    node.read(|state| Done {
        revision: state.revision,
    })
    .await
    .map(Json)
}

async fn last_known(node: State<Node>, caller: Extension<Caller>) -> Reply<LastKnown> {
    Ok(Json(node.last_known(&caller).await))
}

async fn doctor(node: State<Node>, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(node.diagnose().await, |it| &it.check)
}

async fn starts(node: State<Node>, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(node.start_traces().await, |it| &it.name)
}

async fn metrics(node: State<Node>) -> Response {
    ([(header::CONTENT_TYPE, OPENMETRICS)], node.metrics().await).into_response()
}

async fn whoami(caller: Extension<Caller>) -> Reply<Token> {
    Ok(Json(caller.0.token))
}

async fn create_token(
    node: State<Node>,
    caller: Extension<Caller>,
    body: Json<Token>,
) -> Reply<String> {
    node.create_token(&caller, body.0).await.map(Json)
}

async fn audit(
    node: State<Node>,
    caller: Extension<Caller>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    list.page(node.audit_log(&caller).await?, |it| &it.request)
}

/// For a change that a client could believe to be confined to its namespace.
fn refuse_namespace(caller: &Caller) -> Result<(), ApiError> {
    match caller.namespace {
        Some(_) => Err(ApiError::invalid(
            "this changes all namespaces; repeat it without --namespace",
        )),
        None => Ok(()),
    }
}
