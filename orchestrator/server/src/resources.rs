//! The routes that every kind of resource has. On a collection, POST creates, and PUT creates or updates.

use axum::extract::{Query, State};
use axum::handler::Handler;
use axum::{Extension, Json};
use blixard_api::kinds;
use blixard_api::requests::{Options, Precondition};
use blixard_api::resources::Done;
use serde_json::Value;

use super::Reply;
use super::openapi::of;
use super::operation::{Call, Operation, Scope, op};
use orchestrator_service::resources::{Deletion, IfExists, Operations, Rules};
use orchestrator_service::{ApiError, Caller, ListOptions, Node, Page};
use orchestrator_state::Kind;

pub(super) fn operations() -> impl Iterator<Item = Operation> {
    macro_rules! of_each {
        ($($kind:ident)*) => { [$(of_kind::<kinds::$kind>()),*] };
    }
    blixard_api::with_kinds!(of_each).into_iter().flatten()
}

fn of_kind<K: Rules>() -> Vec<Operation> {
    let (kind, path, object) = (K::KIND, K::INFO.path(), Scope::Object(K::KIND));
    let mut all = vec![
        op(
            &format!("GET {path}"),
            K::READER,
            Scope::Namespace,
            &format!("List or watch {}", K::INFO.plural),
            list.layer(Extension(kind)),
        )
        .lists::<K::Status>(),
        op(
            &format!("GET {path}/{{name}}"),
            K::READER,
            object,
            &format!("Show one {kind}"),
            get.layer(Extension(kind)),
        )
        .returns(of::<K::Status>)
        .unaudited(),
        op(
            &format!("DELETE {path}/{{name}}"),
            K::WRITER,
            object,
            &format!("Delete one {kind}"),
            delete.layer(Extension(kind)),
        )
        .query::<Deletion>(),
    ];
    let scope = if K::INFO.is_namespaced {
        Scope::Namespace
    } else {
        Scope::Cluster
    };
    let writes = [
        ("POST", "Create", IfExists::Refuse),
        ("PUT", "Create or update", IfExists::Update),
    ];
    for (method, verb, if_exists) in writes.into_iter().filter(|_| K::IS_CREATED_FROM_SPEC) {
        all.push(
            op(
                &format!("{method} {path}"),
                K::WRITER,
                scope,
                &format!("{verb} one {kind}"),
                put.layer(Extension((kind, if_exists))),
            )
            .takes(of::<K::Spec>)
            .query::<Precondition>(),
        );
    }
    all
}

async fn list(
    node: State<Node>,
    kind: Extension<Kind>,
    caller: Extension<Caller>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    (Operations::of(*kind).list)(&node, &caller, &list).await
}

async fn get(call: Call, kind: Extension<Kind>) -> Result<Page, ApiError> {
    (Operations::of(*kind).get)(&call.node, &call.caller, call.key).await
}

async fn put(
    node: State<Node>,
    Extension((kind, if_exists)): Extension<(Kind, IfExists)>,
    caller: Extension<Caller>,
    options: Query<Options>,
    precondition: Query<Precondition>,
    spec: Json<Value>,
) -> Reply<Done> {
    let node = node.unless_changed_since(precondition.if_revision);
    (Operations::of(kind).put)(&node, &caller, spec.0, if_exists, &options)
        .await
        .map(Json)
}

async fn delete(call: Call, kind: Extension<Kind>, how: Query<Deletion>) -> Reply<Done> {
    (Operations::of(*kind).delete)(&call.node, call.key, how.0, &call.options)
        .await
        .map(Json)
}
