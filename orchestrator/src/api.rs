//! The HTTP API of a node: JSON in, JSON out, over its unix socket, and for other nodes over TLS.

mod activity;
mod admission;
mod console;
mod copies;
mod documents;
mod members;

use std::num::NonZeroU16;
use std::time::Duration;

use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixListener};

use crate::client::{BYTES, Client, ClientError};
use crate::clock::now_ms;
use crate::disks::GlideFs;
use crate::door::Routes;
use crate::identity::Identity;
use crate::invitation::{self, Invitation};
use crate::model::{Generation, Name, NodeId, VmSpec};
use crate::raft::{AskError, Cluster};
use crate::schedule::{self, Plan};
use crate::state::{self, Command, Done, Event, Phase, Refused, Vm, Wanted};
use crate::vmm::Hypervisor as _;
use crate::vmm::qemu::Qemu;
pub use activity::Doing;
pub(crate) use console::Consoles;
pub use documents::{LastKnown, NodeDocument, Role, VmDocument};
#[cfg(test)]
pub(crate) use members::of_raft;

/// Who asks for the next change hears after so long that there was none.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(20);
/// Of a console's log, the end.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// What answers are made of.
#[derive(Clone, Debug)]
pub struct Node {
    pub cluster: Cluster,
    pub hypervisor: Qemu,
    pub disks: GlideFs,
    /// None: it is alone, and reached by nobody.
    pub identity: Option<Identity>,
    /// Where other nodes reach it.
    pub address: Option<String>,
    /// The address on which the node listens for the VMs' ports.
    pub(crate) ports_on: std::net::IpAddr,
    pub(crate) consoles: Consoles,
    /// False until the node has joined its cluster after a start.
    pub(crate) is_ready: tokio::sync::watch::Sender<bool>,
}

#[derive(Debug, Default, Deserialize)]
struct Asked {
    /// Repeated with the same text, a change is not made again.
    request_id: Option<String>,
    /// Answer once the machine has changed behind this revision.
    after: Option<u64>,
    /// Asked by another node, which thinks that it is here.
    #[serde(default)]
    passed_on: bool,
}

#[derive(Debug, Deserialize)]
struct Invite {
    minutes: u64,
}

#[derive(Debug, Deserialize)]
struct Wish {
    wanted: Wanted,
    /// Its power is cut, where it has to stop for that.
    #[serde(default)]
    at_once: bool,
    /// With `deleted`: leave all disks in the store.
    #[serde(default)]
    keep_disks: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Restart {
    at_once: bool,
    /// What it is to be by then, if it is to be another.
    next: Option<Box<VmSpec>>,
}

/// What came of a request.
type Answer<T> = Result<Json<T>, Problem>;

impl Node {
    /// A connection to a port of one of its machines. One that goes to rest just now lets nobody in any more: who comes then wakes it,
    /// and would be cut off by its end otherwise. Who was let in before is seen by whoever puts it to rest.
    pub(crate) async fn enter(
        &self,
        name: &Name,
        way: (Generation, NonZeroU16),
    ) -> Result<TcpStream, String> {
        let line = self.hypervisor.enter(name, way).await;
        let line = line.map_err(|error| error.to_string())?;
        let stays = self.cluster.known().look(|state| {
            let vm = state.vms.get(name)?;
            let placement = vm.placement.filter(|_| vm.phase == Phase::Running)?;
            let is_here = (placement.node, placement.generation) == (self.cluster.me, way.0);
            Some(is_here && vm.wanted == Wanted::Running)
        });
        let rests = || "the VM is stopping, suspending or no longer on this node".to_owned();
        (stays == Some(true)).then_some(line).ok_or_else(rests)
    }
}

/// An answer that is none.
#[derive(Debug)]
pub(crate) struct Problem(StatusCode, String);

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let document = serde_json::json!({"error": {"message": self.1}});
        (self.0, Json(document)).into_response()
    }
}

impl Problem {
    fn failed(why: impl std::fmt::Display) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, why.to_string())
    }
}

impl From<ClientError> for Problem {
    fn from(error: ClientError) -> Self {
        let status = match &error {
            ClientError::Refused { status, .. } => *status,
            ClientError::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl From<AskError> for Problem {
    fn from(error: AskError) -> Self {
        let status = match &error {
            AskError::Refused(Refused::NoVm(_)) => StatusCode::NOT_FOUND,
            AskError::Refused(_) | AskError::TooNew => StatusCode::CONFLICT,
            AskError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            AskError::Senseless(_) => StatusCode::BAD_REQUEST,
        };
        Self(status, error.to_string())
    }
}

/// Answers for as long as the process runs.
pub async fn serve(listener: UnixListener, node: Node) {
    if let Err(error) = axum::serve(listener, routes(&node)).await {
        tracing::error!(%error, "the API server exited; restart blixardd");
    }
}

/// What is answered to other nodes, and to who wants to be one.
pub(crate) fn of_the_door(node: &Node) -> Routes {
    members::routes(node)
}

fn routes(node: &Node) -> Router {
    Router::new()
        .route("/v1/vms", get(list).post(create))
        .route("/v1/vms/{name}", get(look).put(change))
        .route("/v1/vms/{name}/want", post(want))
        .route("/v1/vms/{name}/restart", post(restart))
        .route("/v1/vms/{name}/migrate", post(migrate))
        .route("/v1/vms/{name}/fork", post(copies::fork))
        .route(
            "/v1/vms/{name}/snapshots",
            get(copies::list).post(copies::take),
        )
        .route(
            "/v1/vms/{name}/snapshots/{snapshot}",
            delete(copies::delete),
        )
        .route("/v1/vms/{name}/plan", get(plan))
        .route("/v1/vms/{name}/log", get(log))
        .route("/v1/vms/{name}/console", get(console))
        .route("/v1/plan", post(plan_of_none))
        .route("/v1/nodes", get(nodes))
        .route("/v1/nodes/{name}", delete(remove))
        .route("/v1/nodes/{name}/drain", post(drain))
        .route("/v1/nodes/{name}/vms", get(left_on))
        .route("/v1/leave", post(leave))
        .route("/v1/invitations", post(invite))
        .route("/v1/events", get(events))
        .route("/v1/activity", get(activity::all))
        .route("/v1/validate", post(validate))
        .layer(axum::middleware::from_fn_with_state(
            node.clone(),
            once_ready,
        ))
        .route("/v1/last-known", get(last_known))
        .layer(axum::middleware::map_response(as_json_error))
        .with_state(node.clone())
}

async fn once_ready(
    State(node): State<Node>,
    request: Request,
    next: axum::middleware::Next,
) -> Response {
    let mut ready = node.is_ready.subscribe();
    if tokio::time::timeout(Duration::from_secs(3), ready.wait_for(|it| *it))
        .await
        .is_err()
    {
        let text = "this node is starting and has not reached a quorum of its cluster yet";
        return Problem(StatusCode::SERVICE_UNAVAILABLE, text.to_owned()).into_response();
    }
    next.run(request).await
}

/// axum rejects a malformed request in plain text. Clients look for the cause in the JSON error.
async fn as_json_error(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let status = response.status();
    if !status.is_client_error()
        || !content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/plain"))
    {
        return response;
    }
    let body = axum::body::to_bytes(response.into_body(), 64 << 10)
        .await
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let cause =
        text.trim_start_matches("Failed to deserialize the JSON body into the target type: ");
    Problem(
        status,
        cause
            .split(" at line 1 column ")
            .next()
            .unwrap_or(cause)
            .to_owned(),
    )
    .into_response()
}

async fn last_known(State(node): State<Node>) -> Json<LastKnown> {
    let unreachable = node.cluster.unreachable().await;
    let state = node.cluster.last_known().await;
    let (voters, _) = node.cluster.voters();
    let role = |id| {
        if voters.contains(&id) {
            Role::Votes
        } else {
            Role::Listens
        }
    };
    Json(LastKnown {
        nodes: NodeDocument::all(&state, node.cluster.me, role),
        vms: state
            .vms
            .values()
            .map(|vm| VmDocument::of(&state, vm))
            .collect(),
        events: state.events.into(),
        unreachable,
    })
}

/// For each spec, why it would be refused. Changes nothing.
async fn validate(
    State(node): State<Node>,
    Json(specs): Json<Vec<VmSpec>>,
) -> Answer<Vec<Option<String>>> {
    let state = node.cluster.current().await?.look(Clone::clone);
    let mut refusals = admission::dry_run(state, &specs);
    for (spec, refusal) in specs
        .iter()
        .zip(&mut refusals)
        .filter(|(_, it)| it.is_none())
    {
        *refusal = check(&node, spec).await.err().map(|it| it.1);
    }
    Ok(Json(refusals))
}

async fn list(State(node): State<Node>) -> Answer<Vec<VmDocument>> {
    let replica = node.cluster.current().await?;
    Ok(Json(replica.look(|state| {
        let all = state.vms.values();
        all.map(|vm| VmDocument::of(state, vm)).collect()
    })))
}

async fn look(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
) -> Answer<VmDocument> {
    let replica = node.cluster.current().await?;
    let mut changes = replica.changes();
    let began = tokio::time::Instant::now();
    loop {
        let found = replica.look(|state| {
            let vm = state.vms.get(&name)?;
            Some(VmDocument::of(state, vm))
        });
        let found = found.ok_or_else(|| AskError::Refused(Refused::NoVm(name.clone())))?;
        let left = CHANGE_WAIT_MAX.saturating_sub(began.elapsed());
        let is_new = asked.after.is_none_or(|after| found.changed > after);
        if is_new || left.is_zero() {
            return Ok(Json(found));
        }
        // However it ends, the next look tells.
        tokio::time::timeout(left, changes.changed()).await.ok();
    }
}

async fn create(
    State(node): State<Node>,
    Query(asked): Query<Asked>,
    Json(spec): Json<VmSpec>,
) -> Answer<Done> {
    check(&node, &spec).await?;
    let command = Command::Create { spec };
    Ok(Json(node.cluster.ask(asked.request_id, command).await?))
}

async fn change(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
    Json(spec): Json<VmSpec>,
) -> Answer<Done> {
    is_called(&spec, &name)?;
    check_change(&node, &spec, &asked).await?;
    check(&node, &spec).await?;
    // It would boot, and all that it had not written would be gone.
    let replica = node.cluster.current().await?;
    if replica.look(|state| state.outgrows_memory(&spec))
        && answered(&node, asked.request_id.as_deref())
            .await?
            .is_none()
    {
        let text = format!(
            "VM `{name}` is suspended, and this change needs a reboot; use `blixard apply --restart`"
        );
        return Err(Problem(StatusCode::CONFLICT, text));
    }
    let command = Command::Change { spec };
    Ok(Json(node.cluster.ask(asked.request_id, command).await?))
}

fn is_called(spec: &VmSpec, name: &Name) -> Result<(), Problem> {
    if spec.name == *name {
        return Ok(());
    }
    let text = format!(
        "the VM is named `{name}` in the path but `{}` in the body",
        spec.name
    );
    Err(Problem(StatusCode::BAD_REQUEST, text))
}

/// No node could run it.
async fn check(node: &Node, spec: &VmSpec) -> Result<(), Problem> {
    if let Some(why) = node.hypervisor.capabilities().refuse(spec) {
        return Err(Problem(StatusCode::BAD_REQUEST, why));
    }
    if let Some(path) = [&spec.kernel, &spec.initrd]
        .into_iter()
        .flatten()
        .find(|it| it.is_relative())
    {
        let text = format!(
            "{} is a relative path; give the kernel and initrd as absolute paths on the nodes",
            path.display()
        );
        return Err(Problem(StatusCode::BAD_REQUEST, text));
    }
    let ports = crate::ports::check_free(node.cluster.known(), node.ports_on, spec).await;
    ports.map_err(|why| Problem(StatusCode::CONFLICT, why))
}

async fn check_change(node: &Node, spec: &VmSpec, asked: &Asked) -> Result<(), Problem> {
    match node
        .cluster
        .current()
        .await?
        .look(|state| admission::check_change(state, spec))
    {
        Err(why) if answered(node, asked.request_id.as_deref()).await?.is_none() => {
            Err(Problem(StatusCode::CONFLICT, why))
        }
        _ => Ok(()),
    }
}

async fn want(
    State(node): State<Node>,
    Path(vm): Path<Name>,
    Query(asked): Query<Asked>,
    Json(Wish {
        wanted,
        at_once,
        keep_disks,
    }): Json<Wish>,
) -> Answer<Done> {
    if wanted == Wanted::Suspended
        && answered(&node, asked.request_id.as_deref())
            .await?
            .is_none()
    {
        // Before it is a command: one that is refused has ended a restart that was under way.
        let replica = node.cluster.current().await?;
        let runs = replica.look(|state| {
            let vm = state.vms.get(&vm)?;
            Some(vm.phase == Phase::Running || vm.wanted == wanted)
        });
        if runs == Some(false) {
            return Err(AskError::Refused(Refused::NotRunning(vm)).into());
        }
    }
    if matches!(wanted, Wanted::Stopped | Wanted::Asleep)
        && !at_once
        && answered(&node, asked.request_id.as_deref())
            .await?
            .is_none()
    {
        // It may rest by itself, and who stops it thinks that its guest is asked to shut down.
        let replica = node.cluster.current().await?;
        let is_suspended = replica.look(|state| {
            let vm = state.vms.get(&vm);
            let rests = |it: &Vm| matches!(it.wanted, Wanted::Suspended | Wanted::Running);
            vm.is_some_and(|it| it.memory.is_some() && rests(it))
        });
        if is_suspended {
            let text = format!(
                "VM `{vm}` is suspended, and its memory may hold unsaved data. Run `blixard vm start {vm}` first and wait until it is running, or discard the memory with `blixard vm stop {vm} --now`"
            );
            return Err(Problem(StatusCode::CONFLICT, text));
        }
    }
    let command = match wanted {
        Wanted::Deleted if keep_disks => Command::DeleteKeepingDisks { vm },
        _ => Command::Want {
            vm,
            wanted,
            at_once,
        },
    };
    Ok(Json(node.cluster.ask(asked.request_id, command).await?))
}

async fn restart(
    State(node): State<Node>,
    Path(vm): Path<Name>,
    Query(asked): Query<Asked>,
    Json(Restart { at_once, next }): Json<Restart>,
) -> Answer<Done> {
    if let Some(next) = &next {
        is_called(next, &vm)?;
        check(&node, next).await?;
        check_change(&node, next, &asked).await?;
    }
    let command = Command::Restart { vm, at_once, next };
    Ok(Json(node.cluster.ask(asked.request_id, command).await?))
}

/// What came of a request that is asked again. What it was about has changed since, by itself mostly.
async fn answered(node: &Node, id: Option<&str>) -> Result<Option<Done>, Problem> {
    let Some(id) = id else {
        return Ok(None);
    };
    let replica = node.cluster.current().await?;
    let outcome = replica.look(|state| state.answered(id));
    Ok(outcome.transpose().map_err(AskError::from)?)
}

#[derive(Debug, Deserialize)]
struct Destination {
    /// None: the best of the others.
    to: Option<Name>,
    /// It is to stand still for about so long at most.
    downtime_max_ms: Option<u32>,
}

async fn migrate(
    State(node): State<Node>,
    Path(vm): Path<Name>,
    Query(asked): Query<Asked>,
    Json(Destination {
        to,
        downtime_max_ms,
    }): Json<Destination>,
) -> Answer<Done> {
    if let Some(done) = answered(&node, asked.request_id.as_deref()).await? {
        return Ok(Json(done));
    }
    let found = find(&node, &vm).await?;
    if found.phase != Phase::Running || found.moving.is_some() {
        return Err(AskError::Refused(Refused::NotRunning(vm)).into());
    }
    let mut verdicts = node.cluster.plan(&schedule::leaving(&found)).await?.nodes;
    verdicts.retain(|it| !found.is_on(it.node));
    let mut wanted = verdicts
        .iter()
        .filter(|it| to.as_ref().is_none_or(|to| it.name == *to));
    let Some(best) = wanted.next() else {
        let text = match to {
            Some(to) => {
                format!(
                    "cannot migrate `{vm}` to `{to}`: the VM is already there, or there is no such node"
                )
            }
            None => "there is no other node".to_owned(),
        };
        return Err(Problem(StatusCode::CONFLICT, text));
    };
    if let Some(why) = &best.why_not {
        let text = format!("cannot migrate `{vm}` to `{}`: {why}", best.name);
        return Err(Problem(StatusCode::CONFLICT, text));
    }
    let node_id = best.node;
    let command = Command::Migrate {
        vm,
        node: node_id,
        downtime_max_ms: downtime_max_ms.unwrap_or_else(state::downtime_max_ms),
    };
    Ok(Json(node.cluster.ask(asked.request_id, command).await?))
}

async fn plan(State(node): State<Node>, Path(name): Path<Name>) -> Answer<Plan> {
    let vm = would_run(&find(&node, &name).await?);
    Ok(Json(node.cluster.plan(&vm).await?))
}

async fn find(node: &Node, name: &Name) -> Result<Vm, AskError> {
    let vm = node
        .cluster
        .current()
        .await?
        .look(|state| state.vms.get(name).cloned());
    Ok(vm.ok_or_else(|| Refused::NoVm(name.clone()))?)
}

/// Of a machine that there is not.
async fn plan_of_none(State(node): State<Node>, Json(spec): Json<VmSpec>) -> Answer<Plan> {
    let replica = node.cluster.current().await?;
    replica
        .look(|state| state.may_create(&spec))
        .map_err(AskError::from)?;
    check(&node, &spec).await?;
    Ok(Json(node.cluster.plan(&Vm::new(spec, 0)).await?))
}

/// As if it were to be placed now.
fn would_run(vm: &Vm) -> Vm {
    Vm {
        wanted: Wanted::Running,
        ..vm.clone()
    }
}

async fn nodes(State(node): State<Node>) -> Answer<Vec<NodeDocument>> {
    let replica = node.cluster.current().await?;
    let (voters, leader) = node.cluster.voters();
    let role = |id: NodeId| match voters.contains(&id) {
        true if leader == Some(id) => Role::Leads,
        true => Role::Votes,
        false => Role::Listens,
    };
    Ok(Json(replica.look(|state| {
        NodeDocument::all(state, node.cluster.me, role)
    })))
}

/// What keeps it from being empty, and why that does not go elsewhere.
async fn left_on(State(node): State<Node>, Path(name): Path<Name>) -> Answer<Vec<VmDocument>> {
    let id = node_called(&node, &name).await?;
    Ok(Json(node.cluster.known().look(|state| {
        let left = state.left_on(id).map(|vm| {
            let mut document = VmDocument::of(state, vm);
            if vm.moving.is_none() && vm.phase == Phase::Running {
                document.why = document.why.or_else(|| schedule::stuck(state, vm));
            }
            document
        });
        left.collect()
    })))
}

/// That nobody guesses.
fn chance() -> Result<String, Problem> {
    let mut bytes = [0; 32];
    let flags = rustix::rand::GetRandomFlags::empty();
    rustix::rand::getrandom(&mut bytes, flags).map_err(Problem::failed)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// A way in for one more node.
async fn invite(State(node): State<Node>, Json(asked): Json<Invite>) -> Answer<Invitation> {
    let (Some(identity), Some(address)) = (&node.identity, &node.address) else {
        let text = "other nodes cannot reach this node; set `listen` in its configuration, for example \"192.0.2.1:7443\", and restart it";
        return Err(Problem(StatusCode::CONFLICT, text.to_owned()));
    };
    let secret = chance()?;
    let until_ms = now_ms().saturating_add(asked.minutes.saturating_mul(60_000));
    let hash = invitation::hash(&secret);
    let command = Command::Invite { hash, until_ms };
    node.cluster.ask(None, command).await?;
    Ok(Json(Invitation {
        address: address.clone(),
        node: node.cluster.me,
        cluster: identity.cluster.clone(),
        secret,
    }))
}

async fn remove(State(node): State<Node>, Path(name): Path<Name>) -> Answer<()> {
    let id = node_called(&node, &name).await?;
    if id == node.cluster.me {
        return leave(State(node)).await;
    }
    let silent = node.cluster.silent_without(id);
    if !silent.is_empty() {
        let silent: Vec<String> = silent.iter().map(ToString::to_string).collect();
        let text = format!(
            "without this node, quorum would depend on {}; restore or remove the unreachable nodes first",
            silent.join(" and ")
        );
        return Err(Problem(StatusCode::CONFLICT, text));
    }
    // From here on nothing is placed on it, and nobody lets it in.
    node.cluster.ask(None, Command::Leave { node: id }).await?;
    if let Err(error) = node.cluster.dismiss(id).await {
        // As of the node itself, which is not heard any more.
        tracing::debug!(%error, "leaving the membership change to the leader");
    }
    node.cluster.see_off(id).await?;
    Ok(Json(()))
}

/// Lets this node go. It may stop once this is answered, and not before: its vote may be needed until then.
async fn leave(State(node): State<Node>) -> Answer<()> {
    let me = node.cluster.me;
    // It is not heard any more once it has left: another one sees it off.
    let (other, is_gone) = node.cluster.known().look(|state| {
        let mut others = state.nodes.iter().filter(|(it, _)| **it != me);
        let other = others.find(|(_, it)| !it.is_lost).map(|(it, _)| *it);
        (other, state.is_gone(me))
    });
    let alone = "this is the only node in the cluster";
    let other = other.ok_or_else(|| Problem(StatusCode::CONFLICT, alone.to_owned()))?;
    let path = format!("/v1/nodes/{me}");
    let other = node.cluster.client(other)?;
    match other.ask(hyper::Method::DELETE, &path, None).await {
        // They do not know it any more.
        Err(error) if is_gone && (error.is_absent() || error.is_forbidden()) => Ok(Json(())),
        left => Ok(Json(left?)),
    }
}

#[derive(Debug, Deserialize)]
struct Drain {
    is_draining: bool,
}

async fn drain(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Json(Drain { is_draining }): Json<Drain>,
) -> Answer<Done> {
    let id = node_called(&node, &name).await?;
    let command = Command::Drain {
        node: id,
        is_draining,
    };
    Ok(Json(node.cluster.ask(None, command).await?))
}

/// By its name, or its id where several have one name.
async fn node_called(node: &Node, name: &Name) -> Result<NodeId, Problem> {
    let replica = node.cluster.current().await?;
    let found: Vec<NodeId> = replica.look(|state| {
        let nodes = state.nodes.iter();
        let called =
            |id: NodeId, it: &state::Node| it.name == *name || id.to_string() == name.as_str();
        let found = nodes.filter(|(id, it)| called(**id, it));
        found.map(|(id, _)| *id).collect()
    });
    // Who saw it off may have ended in the middle.
    let leaving = node.cluster.left_behind().into_iter();
    let leaving = leaving.filter(|id| id.to_string() == name.as_str());
    let found: Vec<NodeId> = found.into_iter().chain(leaving).collect();
    match found[..] {
        [id] => Ok(id),
        [] => {
            let text = format!("node `{name}` not found; see `blixard nodes`");
            Err(Problem(StatusCode::NOT_FOUND, text))
        }
        _ => {
            let text = format!("several nodes are named `{name}`; use the ID from `blixard nodes`");
            Err(Problem(StatusCode::CONFLICT, text))
        }
    }
}

async fn events(State(node): State<Node>) -> Answer<Vec<Event>> {
    let replica = node.cluster.current().await?;
    Ok(Json(
        replica.look(|state| state.events.iter().cloned().collect()),
    ))
}

/// The end of what its console said, in all its lives on the node that it is on, or was last.
async fn log(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
) -> Result<Vec<u8>, Problem> {
    let on = place(&node, &name).await?;
    if let Some(there) = elsewhere(&node, on.map(|(id, _)| id), &asked)? {
        let path = format!("/v1/vms/{name}/log?passed_on=true");
        return Ok(there.bytes(&path).await?.to_vec());
    }
    let (hypervisor, machine) = (node.hypervisor.clone(), name.clone());
    let read = move || hypervisor.said(&machine, LOG_BYTES_MAX);
    let read = tokio::task::spawn_blocking(read).await;
    let missing = |error: std::io::Error| {
        let text = format!("VM `{name}` has no console log on this node ({error})");
        Problem(StatusCode::NOT_FOUND, text)
    };
    read.unwrap_or_else(|ended| Err(std::io::Error::other(ended)))
        .map_err(missing)
}

/// Becomes the machine's serial line, both ways.
async fn console(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
    mut request: Request,
) -> Result<Response, Problem> {
    let stopped = || {
        let text = format!("VM `{name}` is not running; run `blixard vm start {name}` first");
        Problem(StatusCode::CONFLICT, text)
    };
    let on = place(&node, &name).await?;
    let (on, generation) = on
        .and_then(|(on, generation)| Some((on, generation?)))
        .ok_or_else(stopped)?;
    if let Some(there) = elsewhere(&node, Some(on), &asked)? {
        let path = format!("/v1/vms/{name}/console?passed_on=true");
        return Ok(opened(&mut request, there.open(&path).await?));
    }
    let Some(session) = node.consoles.acquire(&name).await else {
        let text = format!(
            "the console of VM `{name}` is in use; close the other session, or read its output with `blixard vm log {name}`"
        );
        return Err(Problem(StatusCode::CONFLICT, text));
    };
    let line = node.hypervisor.console(&name, generation).await;
    Ok(opened(
        &mut request,
        session.attach(line.map_err(|_absent| stopped())?),
    ))
}

/// The connection becomes this line. Either end may leave at any time.
pub(crate) fn opened<L>(request: &mut Request, mut line: L) -> Response
where
    L: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        if let Ok(client) = upgrade.await {
            let mut client = TokioIo::new(client);
            tokio::io::copy_bidirectional(&mut client, &mut line)
                .await
                .ok();
        }
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, BYTES)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

/// Where a machine is, or was last, and its generation if it is there still.
async fn place(node: &Node, name: &Name) -> Result<Option<(NodeId, Option<Generation>)>, Problem> {
    // Consoles and logs stay available without a quorum.
    let replica = node.cluster.current().await.unwrap_or(node.cluster.known());
    let place = replica.look(|state| {
        let vm = state.vms.get(name)?;
        let now = vm.placement.map(|it| (it.node, Some(it.generation)));
        Some(now.or_else(|| Some((vm.last_node?, None))))
    });
    Ok(place.ok_or_else(|| AskError::Refused(Refused::NoVm(name.clone())))?)
}

/// The node that has it, if that is another one.
fn elsewhere(node: &Node, on: Option<NodeId>, asked: &Asked) -> Result<Option<Client>, Problem> {
    match on {
        Some(on) if on != node.cluster.me && !asked.passed_on => Ok(Some(node.cluster.client(on)?)),
        _ => Ok(None),
    }
}
