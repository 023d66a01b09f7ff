//! The lifecycle, snapshots and placement of VMs.

use std::collections::BTreeMap;

use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use blixard_api::access::AccessRole::{Operator, Viewer};
use blixard_api::definition::VmDefinition;
use blixard_api::egress::Egress;
use blixard_api::failover::{FailOver, VmStatus};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::operations::VmWarmth;
use blixard_api::recovery::Purge;
use blixard_api::recovery::VmRestored;
use blixard_api::requests::{
    Fork, Forks, Migrate, Options, Precondition, Restart, SetState, TakeSnapshot,
};
use blixard_api::resources::Done;
use blixard_api::resources::{PlanDetails, Snapshot, VmActivity, Wanted, WhyNot};
use serde_json::Value;

use crate::Reply;
use crate::gateway::REQUEST_ID_BYTES_MAX;
use crate::openapi::of;
use crate::operation::Scope::{Namespace, Object};
use crate::operation::{Call, Operation, Scope, op};
use orchestrator_service::{ApiError, Caller, ListOptions, Node, Page};
use orchestrator_state::Kind;

const VM: Scope = Object(Kind::Vm);
const WARMTH_ROWS: usize = 100;

#[derive(serde::Deserialize, utoipa::ToSchema)]
struct Watch {
    /// Respond once the VM has changed after this revision.
    after: Option<u64>,
}

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("GET /v1/vms/{name}", Viewer, VM, "Show a VM, or wait for its next change", show).returns(of::<VmStatus>).query::<Watch>(),
        op("PUT /v1/vms/{name}", Operator, VM, "Change a stopped VM", update).takes(of::<VmDefinition>).query::<Precondition>(),
        op("POST /v1/vms/{name}/want", Operator, VM, "Start, stop, sleep, suspend or delete a VM", set_state).takes(of::<SetState>).query::<Purge>(),
        op("POST /v1/vms/{name}/restart", Operator, VM, "Restart a VM", restart).takes(of::<Restart>).query::<Precondition>(),
        op("POST /v1/vms/{name}/migrate", Operator, VM, "Migrate a VM", migrate).takes(of::<Migrate>),
        op("DELETE /v1/vms/{name}/migrate", Operator, VM, "Cancel a migration", cancel_migration),
        op("POST /v1/vms/{name}/failover", Operator, VM, "Move a VM off a lost or broken node", fail_over).takes(of::<FailOver>),
        op("POST /v1/vms/{name}/fork", Operator, VM, "Fork a VM", fork).takes(of::<Fork>),
        op("POST /v1/vms/{name}/forks", Operator, VM, "Fork a VM several times, or with the memory of a running one", fork_now).takes(of::<Forks>),
        op("GET /v1/vms/{name}/snapshots", Viewer, VM, "List a VM's snapshots", list_snapshots).lists::<Snapshot>(),
        op("POST /v1/vms/{name}/snapshots", Operator, VM, "Snapshot a VM", take_snapshot).takes(of::<TakeSnapshot>).returns(of::<TakeSnapshot>),
        op("DELETE /v1/vms/{name}/snapshots/{snapshot}", Operator, VM, "Delete a snapshot", delete_snapshot).returns(of::<Value>),
        op("GET /v1/vms/{name}/checkpoints", Viewer, VM, "Name the snapshots that include memory", list_checkpoints).returns(of::<Vec<String>>),
        op("POST /v1/vms/{name}/checkpoints", Operator, VM, "Snapshot a VM with its memory", take_checkpoint).takes(of::<TakeSnapshot>).returns(of::<TakeSnapshot>),
        op("POST /v1/vms/{name}/restore", Operator, VM, "Roll a stopped VM back to a snapshot, and start it", restore).takes(of::<TakeSnapshot>).returns(of::<VmRestored>),
        op("GET /v1/vms/{name}/egress", Viewer, VM, "Show a VM's egress policy, once its node enforces it", egress).returns(of::<Egress>),
        op("POST /v1/sandbox-environment", Operator, Namespace, "Prepare the default template, and show the variables for the E2B SDKs", sandbox_environment).returns(of::<BTreeMap<String, String>>),
        op("GET /v1/vms/{name}/plan", Viewer, VM, "Rank the nodes for a VM", plan).returns(of::<PlanDetails>),
        op("POST /v1/plan", Viewer, Namespace, "Rank the nodes for a new VM", plan_new).takes(of::<VmDefinition>).returns(of::<PlanDetails>),
        op("GET /v1/vm-counts", Viewer, Namespace, "Count VMs by phase", count).returns(of::<BTreeMap<String, u64>>),
        op("GET /v1/warmth", Viewer, Namespace, "Show which nodes cache which VMs", warmth).lists::<VmWarmth>(),
        op("GET /v1/activity", Viewer, Namespace, "Show the usage of running VMs", activity).lists::<VmActivity>(),
    ]
}

async fn show(call: Call, watch: Query<Watch>) -> Result<Page, ApiError> {
    call.node.show::<kinds::Vm>(
        &call.caller,
        &call.key,
        call.node.get_vm(&call.key, watch.after).await?,
    )
}

async fn update(
    call: Call,
    precondition: Query<Precondition>,
    body: Json<VmDefinition>,
) -> Reply<Done> {
    let node = call.node.unless_changed_since(precondition.if_revision);
    let definition = node
        .admit_spec::<kinds::Vm>(&beside(&node, &call.caller, &call.key), body.0, None)
        .await?;
    node.update_vm(&call.key, definition, &call.options)
        .await
        .map(Json)
}

async fn set_state(call: Call, how: Query<Purge>, body: Json<SetState>) -> Reply<Done> {
    if how.purge && body.wanted == Wanted::Deleted && !body.keep_disks {
        return call.node.purge_vm(call.key, &call.options).await.map(Json);
    }
    call.node
        .set_state(call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn restart(
    call: Call,
    precondition: Query<Precondition>,
    Json(mut body): Json<Restart>,
) -> Reply<Done> {
    let node = call.node.unless_changed_since(precondition.if_revision);
    if let Some(next) = body.next.take() {
        body.next = Some(Box::new(
            node.admit_spec::<kinds::Vm>(&beside(&node, &call.caller, &call.key), *next, None)
                .await?,
        ));
    }
    node.restart(call.key, body, &call.options).await.map(Json)
}

async fn migrate(call: Call, body: Json<Migrate>) -> Reply<Done> {
    call.node
        .migrate(call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn cancel_migration(call: Call) -> Reply<Done> {
    call.node
        .cancel_migration(call.key, &call.options)
        .await
        .map(Json)
}

async fn fail_over(call: Call, body: Json<FailOver>) -> Reply<Done> {
    call.node
        .fail_over(call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn fork(call: Call, Json(mut body): Json<Fork>) -> Reply<Done> {
    if !call.caller.is_peer {
        if body
            .request_id
            .as_ref()
            .is_some_and(|it| it.len() > REQUEST_ID_BYTES_MAX)
        {
            return Err(ApiError::new(
                hyper::StatusCode::UNPROCESSABLE_ENTITY,
                "`request_id` has at most 256 bytes",
            ));
        }
        body.name = call
            .node
            .admit_fork(
                &beside(&call.node, &call.caller, &call.key),
                &call.key,
                &body.name,
            )
            .await?;
    }
    call.node
        .fork(&call.key, body, &call.options)
        .await
        .map(Json)
}

async fn fork_now(call: Call, Json(body): Json<Forks>) -> Reply<Done> {
    Box::pin(call.node.fork_now(
        &beside(&call.node, &call.caller, &call.key),
        &call.key,
        body,
    ))
    .await
    .map(Json)
}

async fn list_checkpoints(call: Call) -> Reply<Vec<String>> {
    call.node.get_vm(&call.key, None).await?;
    call.node
        .read(|state| {
            state
                .checkpoints
                .get(&call.key)
                .into_iter()
                .flat_map(BTreeMap::keys)
                .cloned()
                .collect()
        })
        .await
        .map(Json)
}

async fn take_checkpoint(call: Call, body: Json<TakeSnapshot>) -> Reply<TakeSnapshot> {
    call.node
        .checkpoint_vm(&call.caller, &call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn restore(call: Call, body: Json<TakeSnapshot>) -> Reply<VmRestored> {
    call.node
        .restore_vm(&call.caller, &call.key, &body.name, &call.options)
        .await
        .map(Json)
}

async fn list_snapshots(call: Call, list: Query<ListOptions>) -> Result<Page, ApiError> {
    list.page(
        call.node.list_snapshots(&call.key, &call.options).await?,
        |it| &it.name,
    )
}

async fn take_snapshot(call: Call, body: Json<TakeSnapshot>) -> Reply<TakeSnapshot> {
    call.node
        .snapshot_vm(&call.caller, &call.key, body.0, &call.options)
        .await
        .map(Json)
}

async fn delete_snapshot(call: Call, Path((_, snapshot)): Path<(Name, String)>) -> Reply<()> {
    blixard_api::volume::SnapshotAction::Delete(snapshot.clone())
        .check()
        .map_err(ApiError::invalid)?;
    call.node
        .delete_vm_snapshot(&call.caller, &call.key, &snapshot, &call.options)
        .await
        .map(Json)
}

async fn egress(call: Call) -> Reply<Egress> {
    call.node
        .enforced_egress(&call.key, &call.options)
        .await
        .map(Json)
}

async fn sandbox_environment(
    node: State<Node>,
    caller: Extension<Caller>,
) -> Reply<BTreeMap<&'static str, String>> {
    node.sandbox_environment(&caller).await.map(Json)
}

async fn plan(call: Call) -> Reply<PlanDetails> {
    call.node.plan(&call.key).await.map(with_names)
}

async fn plan_new(
    node: State<Node>,
    caller: Extension<Caller>,
    body: Json<VmDefinition>,
) -> Reply<PlanDetails> {
    node.plan_new(&caller, body.0).await.map(with_names)
}

async fn count(node: State<Node>, caller: Extension<Caller>) -> Result<Page, ApiError> {
    Page::of(&node.count_vms(&caller).await?)
}

async fn warmth(
    node: State<Node>,
    caller: Extension<Caller>,
    Query(mut list): Query<ListOptions>,
) -> Result<Page, ApiError> {
    list.limit.get_or_insert(WARMTH_ROWS);
    let (keys, cursor) = node.page_keys::<kinds::Vm>(&caller, &list).await?;
    let rows = node.warmth(keys, &Options::default()).await?;
    Ok(Page {
        cursor,
        ..Page::of(&visible(&node, &caller, rows, |it| &mut it.name))?
    })
}

async fn activity(
    node: State<Node>,
    caller: Extension<Caller>,
    options: Query<Options>,
    list: Query<ListOptions>,
) -> Result<Page, ApiError> {
    let rows = node.activity(&options).await;
    list.page(visible(&node, &caller, rows, |it| &mut it.name), |it| {
        it.name.as_str()
    })
}

/// The names in a body are in the namespace of the VM in the path.
fn beside(node: &Node, caller: &Caller, vm: &Name) -> Caller {
    node.cluster
        .known()
        .look(|state| caller.beside(state, Kind::Vm, vm))
}

/// The rows about VMs that the caller may see, with their names.
fn visible<T>(
    node: &Node,
    caller: &Caller,
    rows: Vec<T>,
    vm: fn(&mut T) -> &mut Name,
) -> Vec<blixard_api::resource::Namespaced<T>> {
    node.cluster.known().look(|state| {
        let present = |mut row| {
            let key = vm(&mut row).clone();
            caller.sees(state, Kind::Vm, &key).then(|| {
                caller.present(state, (Kind::Vm, &key), row, |it, names| names.name(vm(it)))
            })
        };
        rows.into_iter().filter_map(present).collect()
    })
}

fn with_names(mut plan: PlanDetails) -> Json<PlanDetails> {
    for verdict in &mut plan.plan.nodes {
        if let Some(WhyNot::Apart(vm)) = &mut verdict.why_not {
            *vm = vm.to_local();
        }
    }
    Json(plan)
}
