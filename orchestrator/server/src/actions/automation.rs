//! Applies, rollouts, GitOps syncs and backup runs.

use axum::extract::{Query, State};
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Admin, Operator, Viewer};
use blixard_api::apply::{ApplyRequest, Outcome, REQUEST_BYTES_MAX};
use blixard_api::definition::VmDefinition;
use blixard_api::requests::{Options, Precondition, Resource};
use blixard_api::resources::Done;
use serde_json::Value;

use crate::gateway::Key;
use crate::openapi::{list, of};
use crate::operation::Scope::{Namespace, Object};
use crate::operation::{Operation, Scope, op};
use crate::{Reply, to_completion};
use orchestrator_service::{Caller, Node};
use orchestrator_state::{AutomationChange, Change, DeploymentChange, Kind};

const DEPLOYMENT: Scope = Object(Kind::Deployment);
const GITOPS: Scope = Object(Kind::Gitops);

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("POST /v1/apply", Viewer, Namespace, "Apply resources; a viewer may only do a dry run", apply).takes(of::<ApplyRequest>).query::<Precondition>().returns(list::<Outcome>).body_limit(REQUEST_BYTES_MAX),
        op("POST /v1/dry-run", Viewer, Namespace, "Check resources", dry_run).takes(list::<Resource>).returns(list::<Value>),
        op("POST /v1/validate", Viewer, Namespace, "Check VM definitions", validate).takes(list::<VmDefinition>).returns(list::<Value>),
        op("POST /v1/deployments/{name}/restart", Operator, DEPLOYMENT, "Replace all replicas", restart),
        op("POST /v1/deployments/{name}/scale", Operator, DEPLOYMENT, "Set the number of replicas", scale).takes(of::<u32>),
        op("POST /v1/deployments/{name}/rollback", Operator, DEPLOYMENT, "Return to the previous revision", roll_back),
        op("POST /v1/gitops/{name}/sync", Operator, GITOPS, "Apply the branch now", sync),
        op("POST /v1/gitops/{name}/approve", Operator, GITOPS, "Let a commit prune everything", approve).takes(of::<String>),
        op("POST /v1/backups/{name}/run", Admin, Object(Kind::Backup), "Run a backup now", back_up),
        op("POST /v1/backups/{name}/keep-deleted", Admin, Object(Kind::Backup), "Set the days for which the copy keeps deleted data", keep_deleted).takes(of::<u16>),
    ]
}

async fn apply(
    node: State<Node>,
    caller: Extension<Caller>,
    precondition: Query<Precondition>,
    body: Json<ApplyRequest>,
) -> Reply<Vec<Outcome>> {
    let node = node.unless_changed_since(precondition.if_revision);
    to_completion(async move { node.apply(&caller, &body).await }).await
}

async fn dry_run(
    node: State<Node>,
    caller: Extension<Caller>,
    body: Json<Vec<Resource>>,
) -> Reply<Vec<Option<String>>> {
    node.dry_run(&caller, &body).await.map(Json)
}

async fn validate(
    node: State<Node>,
    caller: Extension<Caller>,
    body: Json<Vec<VmDefinition>>,
) -> Reply<Vec<Option<String>>> {
    let resources = Vec::from_iter(body.0.into_iter().map(|it| Resource::Vm(Box::new(it))));
    node.dry_run(&caller, &resources).await.map(Json)
}

async fn restart(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Reply<Done> {
    node.propose(Change::Deployment(DeploymentChange::Restart(key)), &options)
        .await
        .map(Json)
}

async fn scale(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    body: Json<u32>,
) -> Reply<Done> {
    node.propose(
        Change::Deployment(DeploymentChange::Scale(key, body.0)),
        &options,
    )
    .await
    .map(Json)
}

async fn roll_back(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Reply<Done> {
    node.propose(
        Change::Deployment(DeploymentChange::Rollback(key)),
        &options,
    )
    .await
    .map(Json)
}

async fn sync(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Reply<Done> {
    node.change_operations(AutomationChange::Trigger(Kind::Gitops, key), &options)
        .await
        .map(Json)
}

async fn approve(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    commit: Json<String>,
) -> Reply<Done> {
    node.approve_commit(key, &commit, &options).await.map(Json)
}

async fn keep_deleted(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
    days: Json<u16>,
) -> Reply<Done> {
    node.keep_deleted(key, days.0, &options).await.map(Json)
}

async fn back_up(
    node: State<Node>,
    Extension(Key(key)): Extension<Key>,
    options: Query<Options>,
) -> Reply<Done> {
    node.change_operations(AutomationChange::Trigger(Kind::Backup, key), &options)
        .await
        .map(Json)
}
