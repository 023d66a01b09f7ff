//! Function versions, aliases, logs and invocations, and the values of secrets.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, Request, State};
use axum::response::Response;
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Operator, Viewer};
use blixard_api::function::{FunctionDetails, FunctionSpec, LogRecord, SecretValue, Weights};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::{Options, Precondition};
use blixard_api::resources::Done;
use serde_json::{Value, json};

use crate::Reply;
use crate::openapi::{list, of};
use crate::operation::Scope::{Namespace, Object};
use crate::operation::{Call, Operation, Output, Scope, op};
use crate::{lambda, upload};
use orchestrator_service::resources::IfExists;
use orchestrator_service::{Caller, Node};
use orchestrator_state::{FunctionChange, Kind};

const FUNCTION: Scope = Object(Kind::Function);

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct Flags {
    /// Return the logs of the invocations in progress.
    running: bool,
    /// The deploy reuses the existing code instead of uploading any.
    keep_code: bool,
}

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("GET /v1/function-deploy", Operator, Namespace, "Upload a function", deploy).sends(Output::Upgrade).unaudited(),
        op("PUT /v1/functions", Operator, Namespace, "Change scaling and triggers", configure).takes(of::<FunctionSpec>).query::<Precondition>(),
        op("PUT /v1/functions/{name}/aliases/{alias}", Operator, FUNCTION, "Set an alias", set_alias).takes(of::<BTreeMap<String, u32>>),
        op("POST /v1/functions/{name}/rollback", Operator, FUNCTION, "Return to the previous version", roll_back),
        op("GET /v1/functions/{name}/details", Viewer, FUNCTION, "Get its URL and snapshot modes", details).returns(of::<FunctionDetails>),
        op("POST /v1/functions/{name}/logs", Viewer, FUNCTION, "Read logs after a cursor per node", logs).takes(of::<BTreeMap<String, u64>>).returns(list::<LogRecord>),
        op("POST /2015-03-31/functions/{name}/invocations", Operator, FUNCTION, "Invoke a function", lambda::invoke).takes(of::<Value>).sends(Output::Bytes).unaudited(),
        op("PUT /v1/secrets/{name}", Operator, Namespace, "Set a secret", set_secret).takes(of::<SecretValue>),
    ]
}

async fn configure(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    precondition: Query<Precondition>,
    body: Json<FunctionSpec>,
) -> Reply<Done> {
    let node = node.unless_changed_since(precondition.if_revision);
    // This never creates a function, so the name is looked up like one in a path.
    let found = node.locate(&caller, Kind::Function, &body.name).await?;
    let owner = node
        .cluster
        .known()
        .look(|state| caller.beside(state, Kind::Function, &found));
    node.put::<kinds::Function>(&owner, json!(body.0), IfExists::Update, &options)
        .await
        .map(Json)
}

async fn set_alias(
    call: Call,
    Path((_, alias)): Path<(Name, Name)>,
    body: Json<Weights>,
) -> Reply<Done> {
    call.node
        .set_alias(call.key, alias, body.0, &call.options)
        .await
        .map(Json)
}

async fn roll_back(call: Call) -> Reply<Done> {
    call.node
        .change_function(FunctionChange::Rollback { name: call.key }, &call.options)
        .await
        .map(Json)
}

async fn details(call: Call) -> Reply<FunctionDetails> {
    call.node.function_details(&call.key).await.map(Json)
}

async fn logs(
    call: Call,
    flags: Query<Flags>,
    body: Json<BTreeMap<String, u64>>,
) -> Reply<Vec<LogRecord>> {
    if flags.running {
        return Ok(Json(
            call.node
                .running_invocations(&call.key, &call.options)
                .await,
        ));
    }
    call.node
        .function_logs(&call.key, &body, &call.options)
        .await
        .map(Json)
}

async fn set_secret(
    node: State<Node>,
    caller: Extension<Caller>,
    name: Path<Name>,
    options: Query<Options>,
    body: Json<SecretValue>,
) -> Reply<Done> {
    node.put::<kinds::Secret>(
        &caller,
        json!({"name": name.0, "value": body.0}),
        IfExists::Update,
        &options,
    )
    .await
    .map(Json)
}

/// The upload authorizes and audits the name in its stream.
async fn deploy(node: State<Node>, flags: Query<Flags>, request: Request) -> Response {
    if flags.keep_code {
        return upload::start(node.0, request, |node, caller, header, _, progress| {
            Box::pin(async move {
                node.deploy(caller, header, None::<&mut tokio::io::Empty>, progress)
                    .await
            })
        });
    }
    upload::start(node.0, request, |node, caller, header, input, progress| {
        Box::pin(node.deploy(caller, header, Some(input), progress))
    })
}
