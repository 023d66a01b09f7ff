//! Access to a VM's console, agent and ports.

use axum::Json;
use axum::extract::{Path, Query, Request};
use axum::response::Response;
use blixard_api::access::AccessRole::{Operator, Viewer};
use blixard_api::logs::{Log, LogQuery};
use blixard_api::model::Name;
use blixard_api::requests::LogCursor;
use blixard_api::workload::VmUsage;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use crate::openapi::of;
use crate::operation::Scope::Object;
use crate::operation::{Call, Operation, Output, Scope, op};
use crate::{Reply, upgrade};
use orchestrator_service::ApiError;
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

async fn log(call: Call) -> Result<Vec<u8>, ApiError> {
    call.node.console_log(&call.key, &call.options).await
}

async fn vm_log(call: Call, query: Query<LogQuery>) -> Reply<Log> {
    call.node.vm_log(&call.key, query.0).await.map(Json)
}

async fn deployment_log(call: Call, query: Query<LogQuery>) -> Reply<Log> {
    call.node.deployment_log(&call.key, query.0).await.map(Json)
}

async fn usage(call: Call) -> Reply<VmUsage> {
    call.node.vm_usage(&call.key, &call.options).await.map(Json)
}

async fn follow_log(call: Call, cursor: Query<LogCursor>) -> Result<Vec<u8>, ApiError> {
    call.node
        .follow_log(&call.key, cursor.0, &call.options)
        .await
}

async fn console(call: Call, mut request: Request) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        call.node.open_console(&call.key, &call.options).await?,
    ))
}

async fn agent(call: Call, mut request: Request) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        call.node.open_agent(&call.key, &call.options).await?,
    ))
}

async fn port(
    call: Call,
    Path((_, port)): Path<(Name, std::num::NonZeroU16)>,
    mut request: Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        call.node.open_port(&call.key, port).await?,
    ))
}

/// For browsers, which cannot upgrade a connection. They read the output from the log.
async fn console_input(call: Call, text: Json<String>) -> Reply<()> {
    if text.len() > CONSOLE_INPUT_BYTES_MAX {
        return Err(ApiError::invalid("send at most 4096 bytes at a time"));
    }
    let mut console = call.node.open_console(&call.key, &call.options).await?;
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
