//! Applies, rollouts, GitOps syncs and backup runs.

use axum::extract::{Query, State};
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Admin, Operator, Viewer};
use blixard_api::apply::{ApplyRequest, Outcome, REQUEST_BYTES_MAX};
use blixard_api::definition::VmDefinition;
use blixard_api::requests::{Precondition, Resource};
use blixard_api::resources::Done;
use serde_json::Value;

use crate::openapi::{list, of};
use crate::operation::Scope::{Namespace, Object};
use crate::operation::{Call, Operation, Scope, op};
use crate::{Reply, to_completion};
use orchestrator_service::{Caller, Node};
use orchestrator_state::{AutomationChange, DeploymentChange, Kind};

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

async fn restart(call: Call) -> Reply<Done> {
    call.node
        .propose(DeploymentChange::Restart(call.key), &call.options)
        .await
        .map(Json)
}

async fn scale(call: Call, body: Json<u32>) -> Reply<Done> {
    call.node
        .propose(DeploymentChange::Scale(call.key, body.0), &call.options)
        .await
        .map(Json)
}

async fn roll_back(call: Call) -> Reply<Done> {
    call.node
        .propose(DeploymentChange::Rollback(call.key), &call.options)
        .await
        .map(Json)
}

async fn sync(call: Call) -> Reply<Done> {
    call.node
        .propose(
            AutomationChange::Trigger(Kind::Gitops, call.key),
            &call.options,
        )
        .await
        .map(Json)
}

async fn approve(call: Call, commit: Json<String>) -> Reply<Done> {
    call.node
        .approve_commit(call.key, &commit, &call.options)
        .await
        .map(Json)
}

async fn keep_deleted(call: Call, days: Json<u16>) -> Reply<Done> {
    call.node
        .keep_deleted(call.key, days.0, &call.options)
        .await
        .map(Json)
}

async fn back_up(call: Call) -> Reply<Done> {
    call.node
        .propose(
            AutomationChange::Trigger(Kind::Backup, call.key),
            &call.options,
        )
        .await
        .map(Json)
}
