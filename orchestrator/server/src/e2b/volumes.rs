//! Creates, lists and deletes volumes. A volume's ID is its name.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Extension, Json, Router};
use blixard_api::model::Name;
use orchestrator_service::{ApiError, Caller, Node};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Options, Result, unsupported};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    name: String,
}

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/volumes", get(list).post(create))
        .route("/volumes/{name}", get(show).delete(delete))
}

async fn list(node: State<Node>, caller: Extension<Caller>) -> Json<Value> {
    Json(
        node.sandbox_volumes(&caller)
            .iter()
            .map(|it| describe(&node, it))
            .collect(),
    )
}

async fn create(
    node: State<Node>,
    caller: Extension<Caller>,
    Options(it): Options<Create>,
) -> Result<(StatusCode, Extension<Name>, Json<Value>)> {
    let key = node.create_sandbox_volume(&caller, &it.name).await?;
    Ok((
        StatusCode::CREATED,
        Extension(key.to_local()),
        Json(describe(&node, &key)),
    ))
}

async fn show(
    node: State<Node>,
    caller: Extension<Caller>,
    name: Path<String>,
) -> Result<Json<Value>> {
    Ok(Json(describe(
        &node,
        &node.find_sandbox_volume(&caller, &name)?,
    )))
}

async fn delete(
    node: State<Node>,
    caller: Extension<Caller>,
    name: Path<String>,
) -> Result<StatusCode> {
    node.delete_sandbox_volume(node.find_sandbox_volume(&caller, &name)?)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// A volume is a block device, whose filesystem only a guest may parse.
pub(super) async fn content() -> ApiError {
    unsupported(
        "reading or writing a volume's files outside a sandbox; mount the volume, and use that sandbox's `files`",
    )
}

/// The SDKs require a token, but send it only to [`content`].
fn describe(node: &Node, key: &Name) -> Value {
    let domain = node.config.api.sandboxes.as_ref().map(|it| it.domain());
    json!({"volumeID": key.local(), "name": key.local(), "token": "unused", "domain": domain})
}
