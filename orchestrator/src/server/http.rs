//! The routes under `/v1`. Each handler is one call to the service.

use axum::extract::{Path, Query, Request, State};
use axum::http::header;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use blixard_api::definition::VmDefinition;
use blixard_api::failover::{NodeStatus, VmStatus};
use blixard_api::model::Name;
use blixard_api::recovery::Purge;
use blixard_api::requests::{
    Drain, Fork, Invite, LogCursor, Migrate, Options, Resource, Restart, SetState, TakeSnapshot,
};
use blixard_api::resources::{
    Done, Event, Invitation, LastKnown, Plan, Snapshot, VmActivity, VmDocument, Wanted,
};
use tokio::io::AsyncWriteExt as _;

use super::{Reply, upgrade};
use crate::service::{ApiError, Caller, ListOptions, Node};

const ERROR_BYTES_MAX: usize = 64 << 10;
const CONSOLE_INPUT_BYTES_MAX: usize = 4096;

pub(super) fn routes(node: &Node) -> Router {
    Router::new()
        .route("/v1/vms", get(list_vms).post(create_vm))
        .route("/v1/vms/{name}", get(get_vm).put(update_vm))
        .route("/v1/vms/{name}/want", post(set_state))
        .route("/v1/vms/{name}/restart", post(restart))
        .route(
            "/v1/vms/{name}/migrate",
            post(migrate).delete(async |node: State<Node>, Path(name), Query(options)| {
                node.cancel_migration(name, &options).await.map(Json)
            }),
        )
        .route("/v1/vms/{name}/fork", post(fork))
        .route(
            "/v1/vms/{name}/snapshots",
            get(list_snapshots).post(take_snapshot),
        )
        .route(
            "/v1/vms/{name}/snapshots/{snapshot}",
            delete(delete_snapshot),
        )
        .route("/v1/vms/{name}/plan", get(plan))
        .route("/v1/vms/{name}/log", get(console_log))
        .route("/v1/vms/{name}/console", get(console).post(console_input))
        .route("/v1/vms/{name}/log-tail", get(follow_log))
        .route("/v1/vms/{name}/agent", get(agent))
        .route("/v1/vms/{name}/ports/{port}", get(port))
        .route("/v1/plan", post(plan_new))
        .route("/v1/nodes", get(list_nodes))
        .route("/v1/nodes/{name}", delete(remove_node))
        .route("/v1/nodes/{name}/drain", post(drain))
        .route("/v1/nodes/{name}/vms", get(vms_on))
        .route("/v1/leave", post(leave))
        .route("/v1/invitations", post(invite))
        .route("/v1/events", get(events))
        .route("/v1/activity", get(activity))
        .route("/v1/validate", post(validate))
        .route("/v1/dry-run", post(dry_run))
        .route(
            "/v1/rotate-ca",
            post(async |node: State<Node>| node.rotate_keys().await.map(Json)),
        )
        .merge(super::ceph::routes())
        .merge(super::images::routes())
        .merge(super::recovery::routes())
        .merge(super::team::routes())
        .merge(super::resources::routes())
        .merge(super::functions::routes())
        .merge(super::lambda::routes())
        .layer(middleware::from_fn_with_state(node.clone(), once_ready))
        .route("/v1/last-known", get(last_known))
        .merge(super::team::diagnostic_routes())
        .layer(middleware::map_response(as_json_error))
        .with_state(node.clone())
}

async fn once_ready(node: State<Node>, request: Request, next: Next) -> Result<Response, ApiError> {
    node.wait_until_ready().await?;
    Ok(next.run(request).await)
}

/// axum rejects a malformed request in plain text. Clients look for the cause in the JSON error.
async fn as_json_error(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_text = content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/plain"));
    let status = response.status();
    if !status.is_client_error() || !is_text {
        return response;
    }
    let body = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX)
        .await
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let cause =
        text.trim_start_matches("Failed to deserialize the JSON body into the target type: ");
    let cause = cause.split(" at line 1 column ").next().unwrap_or(cause);
    ApiError(status, cause.to_owned()).into_response()
}

async fn list_vms(
    node: State<Node>,
    caller: Extension<Caller>,
    list: Query<ListOptions>,
) -> Reply<Vec<VmStatus>> {
    node.list_vms(&caller, &list).await.map(Json)
}

/// For browsers, which cannot upgrade a connection. They read the output from the log.
async fn console_input(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    text: Json<String>,
) -> Reply<()> {
    if text.len() > CONSOLE_INPUT_BYTES_MAX {
        return Err(ApiError::invalid("send at most 4096 bytes at a time"));
    }
    let mut console = node.open_console(&name, &options).await?;
    console
        .write_all(text.as_bytes())
        .await
        .and(console.flush().await)
        .map_err(ApiError::conflict)?;
    // A serial port reads slowly, and drops the rest of its input when the connection closes.
    tokio::time::timeout(
        std::time::Duration::from_millis(50 + text.len() as u64),
        tokio::io::copy(&mut console, &mut tokio::io::sink()),
    )
    .await
    .ok();
    Ok(Json(()))
}

async fn get_vm(node: State<Node>, name: Path<Name>, options: Query<Options>) -> Reply<VmStatus> {
    node.get_vm(&name, options.after).await.map(Json)
}

async fn create_vm(
    node: State<Node>,
    options: Query<Options>,
    spec: Json<VmDefinition>,
) -> Reply<Done> {
    node.create_vm(spec.0, &options).await.map(Json)
}

async fn update_vm(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    spec: Json<VmDefinition>,
) -> Reply<Done> {
    node.update_vm(&name, spec.0, &options).await.map(Json)
}

async fn set_state(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    how: Query<Purge>,
    body: Json<SetState>,
) -> Reply<Done> {
    if how.purge && body.wanted == Wanted::Deleted && !body.keep_disks {
        return node.purge_vm(name.0, &options).await.map(Json);
    }
    node.set_state(name.0, body.0, &options).await.map(Json)
}

async fn restart(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    body: Json<Restart>,
) -> Reply<Done> {
    node.restart(name.0, body.0, &options).await.map(Json)
}

async fn migrate(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    body: Json<Migrate>,
) -> Reply<Done> {
    node.migrate(name.0, body.0, &options).await.map(Json)
}

async fn fork(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    body: Json<Fork>,
) -> Reply<Done> {
    node.fork(&name, body.0, &options).await.map(Json)
}

async fn list_snapshots(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Vec<Snapshot>> {
    node.list_snapshots(&name, &options).await.map(Json)
}

async fn take_snapshot(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    caller: Extension<Caller>,
    body: Json<TakeSnapshot>,
) -> Reply<TakeSnapshot> {
    caller.may_change_snapshot(&body.name)?;
    node.take_snapshot(&name, body.0, &options).await.map(Json)
}

async fn delete_snapshot(
    node: State<Node>,
    Path((name, snapshot)): Path<(Name, String)>,
    options: Query<Options>,
    caller: Extension<Caller>,
) -> Reply<()> {
    caller.may_change_snapshot(&snapshot)?;
    node.delete_snapshot(&name, &snapshot, &options)
        .await
        .map(Json)
}

async fn plan(node: State<Node>, name: Path<Name>) -> Reply<Plan> {
    node.plan(&name).await.map(Json)
}

async fn plan_new(
    node: State<Node>,
    caller: Extension<Caller>,
    spec: Json<VmDefinition>,
) -> Reply<Plan> {
    node.read(|state| caller.check(state, &crate::state::Footprint::of_vm(state, &spec, None)))
        .await??;
    node.plan_new(spec.0).await.map(Json)
}

async fn validate(
    node: State<Node>,
    caller: Extension<Caller>,
    specs: Json<Vec<VmDefinition>>,
) -> Reply<Vec<Option<String>>> {
    dry_run(
        node,
        caller,
        Json(
            specs
                .0
                .into_iter()
                .map(|it| Resource::Vm(Box::new(it)))
                .collect(),
        ),
    )
    .await
}

async fn dry_run(
    node: State<Node>,
    caller: Extension<Caller>,
    resources: Json<Vec<Resource>>,
) -> Reply<Vec<Option<String>>> {
    node.dry_run(&caller, resources.0).await.map(Json)
}

async fn follow_log(
    node: State<Node>,
    name: Path<Name>,
    cursor: Query<LogCursor>,
    options: Query<Options>,
) -> Result<Vec<u8>, ApiError> {
    node.follow_log(&name, cursor.0, &options).await
}

async fn agent(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        node.open_agent(&name, &options).await?,
    ))
}

async fn port(
    node: State<Node>,
    Path((name, port)): Path<(Name, std::num::NonZeroU16)>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(&mut request, node.open_port(&name, port).await?))
}

async fn console_log(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Result<Vec<u8>, ApiError> {
    node.console_log(&name, &options).await
}

async fn console(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        node.open_console(&name, &options).await?,
    ))
}

async fn list_nodes(node: State<Node>) -> Reply<Vec<NodeStatus>> {
    node.list_nodes().await.map(Json)
}

async fn remove_node(node: State<Node>, name: Path<Name>) -> Reply<()> {
    node.remove_node(&name).await.map(Json)
}

async fn drain(node: State<Node>, name: Path<Name>, body: Json<Drain>) -> Reply<Done> {
    node.drain(&name, body.is_draining).await.map(Json)
}

async fn vms_on(node: State<Node>, name: Path<Name>) -> Reply<Vec<VmDocument>> {
    node.vms_on(&name).await.map(Json)
}

async fn leave(node: State<Node>) -> Reply<()> {
    node.leave().await.map(Json)
}

async fn invite(node: State<Node>, body: Json<Invite>) -> Reply<Invitation> {
    node.invite(body.minutes).await.map(Json)
}

async fn events(node: State<Node>) -> Reply<Vec<Event>> {
    node.events().await.map(Json)
}

async fn activity(node: State<Node>, options: Query<Options>) -> Json<Vec<VmActivity>> {
    Json(node.activity(&options).await)
}

async fn last_known(node: State<Node>) -> Json<LastKnown> {
    Json(node.last_known().await)
}
