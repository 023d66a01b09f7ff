//! Access to a VM's console, agent and ports.

use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Operator, Viewer};
use blixard_api::logs::{Log, LogQuery};
use blixard_api::model::Name;
use blixard_api::requests::{LogCursor, Options};
use blixard_api::workload::VmUsage;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use crate::gateway::Key;
use crate::openapi::of;
use crate::operation::Scope::Object;
use crate::operation::{Operation, Output, Scope, op};
use crate::{Reply, upgrade};
use orchestrator_service::{ApiError, Node};
use orchestrator_state::Kind;

const VM: Scope = Object(Kind::Vm);
const CONSOLE_INPUT_BYTES_MAX: usize = 4096;

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("GET /v1/vms/{name}/log", Viewer, VM, "Read the console log", log).sends(Output::Bytes),
        op("GET /v1/vms/{name}/logs", Viewer, VM, "Read the log from all nodes", vm_log).returns(of::<Log>).query::<LogQuery>(),
        op("GET /v1/deployments/{name}/logs", Viewer, Object(Kind::Deployment), "Read the logs of all replicas", deployment_log).returns(of::<Log>).query::<LogQuery>(),
        op("GET /v1/vms/{name}/usage", Viewer, VM, "Read what the running VM has used", usage).returns(of::<VmUsage>),
        op("GET /v1/vms/{name}/log-tail", Viewer, VM, "Read the console log from a cursor", follow_log).sends(Output::Bytes).query::<LogCursor>(),
        op("GET /v1/vms/{name}/console", Operator, VM, "Attach to the console", console).sends(Output::Upgrade),
        op("POST /v1/vms/{name}/console", Operator, VM, "Type on the console", console_input).takes(of::<String>).returns(of::<Value>),
        op("GET /v1/vms/{name}/agent", Operator, VM, "Open a guest agent session", agent).sends(Output::Upgrade),
        op("GET /v1/vms/{name}/ports/{port}", Operator, VM, "Connect to a guest port", port).sends(Output::Upgrade),
    ]
}

async fn log(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Result<Vec<u8>, ApiError> {
    node.console_log(&key, &options).await
}

async fn vm_log(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    query: Query<LogQuery>,
) -> Reply<Log> {
    node.vm_log(&key, query.0).await.map(Json)
}

async fn deployment_log(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    query: Query<LogQuery>,
) -> Reply<Log> {
    node.deployment_log(&key, query.0).await.map(Json)
}

async fn usage(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Reply<VmUsage> {
    node.vm_usage(&key, &options).await.map(Json)
}

async fn follow_log(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    cursor: Query<LogCursor>,
) -> Result<Vec<u8>, ApiError> {
    node.follow_log(&key, cursor.0, &options).await
}

async fn console(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        node.open_console(&key, &options).await?,
    ))
}

async fn agent(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        node.open_agent(&key, &options).await?,
    ))
}

async fn port(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    Path((_, port)): Path<(Name, std::num::NonZeroU16)>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(&mut request, node.open_port(&key, port).await?))
}

/// For browsers, which cannot upgrade a connection. They read the output from the log.
async fn console_input(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    text: Json<String>,
) -> Reply<()> {
    if text.len() > CONSOLE_INPUT_BYTES_MAX {
        return Err(ApiError::invalid("send at most 4096 bytes at a time"));
    }
    let mut console = node.open_console(&key, &options).await?;
    console
        .write_all(text.as_bytes())
        .await
        .and(console.shutdown().await)
        .map_err(ApiError::conflict)?;
    // The session ends once the guest has read the input.
    tokio::io::copy(&mut console, &mut tokio::io::sink())
        .await
        .ok();
    Ok(Json(()))
}
