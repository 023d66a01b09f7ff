//! The routes that manage functions and secrets.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use blixard_api::function::{FunctionSpec, FunctionStatus, LogRecord, SecretValue, Weights};
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_api::resources::Done;

use super::{Reply, upload};
use crate::service::Node;
use crate::state::FunctionChange;

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/v1/function-deploy", get(deploy))
        .route("/v1/functions", get(list).put(configure))
        .route("/v1/functions/{name}", get(show).delete(delete))
        .route("/v1/functions/{name}/aliases/{alias}", put(set_alias))
        .route("/v1/functions/{name}/rollback", post(roll_back))
        .route("/v1/functions/{name}/logs", post(logs))
        .route("/v1/secrets", get(list_secrets))
        .route("/v1/secrets/{name}", put(set_secret).delete(delete_secret))
}

async fn deploy(node: State<Node>, request: Request) -> Response {
    upload::start(node.0, request, |node, caller, header, input, progress| {
        Box::pin(node.deploy(caller, header, input, progress))
    })
}

async fn list(node: State<Node>) -> Reply<Vec<FunctionStatus>> {
    node.list_functions(None).await.map(Json)
}

async fn show(node: State<Node>, name: Path<Name>) -> Reply<Option<FunctionStatus>> {
    Ok(Json(node.list_functions(Some(&name)).await?.pop()))
}

async fn configure(
    node: State<Node>,
    options: Query<Options>,
    spec: Json<Box<FunctionSpec>>,
) -> Reply<Done> {
    node.configure_function(spec.0, &options).await.map(Json)
}

async fn delete(node: State<Node>, Path(name): Path<Name>, options: Query<Options>) -> Reply<Done> {
    node.change_function(FunctionChange::Delete { name }, &options)
        .await
        .map(Json)
}

async fn roll_back(
    node: State<Node>,
    Path(name): Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.change_function(FunctionChange::Rollback { name }, &options)
        .await
        .map(Json)
}

async fn set_alias(
    node: State<Node>,
    Path((name, alias)): Path<(Name, Name)>,
    options: Query<Options>,
    weights: Json<Weights>,
) -> Reply<Done> {
    node.set_alias(name, alias, weights.0, &options)
        .await
        .map(Json)
}

async fn logs(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    cursors: Json<BTreeMap<String, u64>>,
) -> Reply<Vec<LogRecord>> {
    node.function_logs(&name, &cursors, &options)
        .await
        .map(Json)
}

async fn list_secrets(node: State<Node>) -> Reply<Vec<serde_json::Value>> {
    node.list_secrets().await.map(Json)
}

async fn set_secret(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
    value: Json<SecretValue>,
) -> Reply<Done> {
    node.set_secret(name.0, Some(value.0), &options)
        .await
        .map(Json)
}

async fn delete_secret(
    node: State<Node>,
    name: Path<Name>,
    options: Query<Options>,
) -> Reply<Done> {
    node.set_secret(name.0, None, &options).await.map(Json)
}
