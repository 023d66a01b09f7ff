//! What nodes ask each other, and what who wants to be one may ask.

use std::num::NonZeroU16;

use axum::extract::{self, DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use serde::Deserialize;

use super::{Answer, Node, Problem};
use crate::agent::{StepError, moving};
use crate::door::Routes;
use crate::identity::Identity;
use crate::invitation;
use crate::model::{Generation, Name, NodeId};
use crate::raft::{AskError, Cluster, Place};
use crate::state::{Command, Outcome, Refused, Request};

/// All that somebody without a certificate may say.
const STRANGER_BYTES_MAX: usize = 4096;

/// A snapshot of a large cluster is one message.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// What the door answers to whom. Members may ask all that a person may.
pub(crate) fn routes(node: &Node) -> Routes {
    let members = Router::new()
        .route("/cluster/incoming/{name}/{generation}", get(incoming))
        .route("/cluster/ports/{name}/{generation}/{port}", get(enter))
        .route("/cluster/take/{name}/{generation}", post(take));
    let strangers = Router::new()
        .route("/join", post(join))
        .layer(DefaultBodyLimit::max(STRANGER_BYTES_MAX));
    let members = members.with_state(node.clone()).merge(super::routes(node));
    Routes {
        members: members.merge(of_raft(&node.cluster)),
        strangers: strangers.with_state(node.clone()),
        gone: Router::new().fallback(let_go),
    }
}

async fn let_go() -> Problem {
    let text = "this node was removed from the cluster; to rejoin, stop its blixardd, delete its data directory, and start it with a new invitation";
    Problem(StatusCode::FORBIDDEN, text.to_owned())
}

/// What a node hears as a part of its cluster.
pub(crate) fn of_raft(cluster: &Cluster) -> Router {
    let raft = Router::new().route("/raft/{what}", post(raft));
    Router::new()
        .route("/cluster/propose", post(propose))
        .route("/cluster/index", get(index))
        .route("/cluster/cache", post(cache_report))
        .route("/cluster/plan", post(plan))
        .route("/cluster/members", post(admit))
        .route("/cluster/voters", post(seat))
        .route("/cluster/dismiss", post(dismiss))
        .merge(raft.layer(DefaultBodyLimit::max(MESSAGE_BYTES_MAX)))
        .with_state(cluster.clone())
}

async fn raft(
    State(cluster): State<Cluster>,
    Path(what): Path<String>,
    body: Bytes,
) -> Result<Vec<u8>, Problem> {
    let answer = cluster.hear(&what, &body).await;
    let senseless = || Problem(StatusCode::BAD_REQUEST, format!("unknown message: {what}"));
    answer.ok_or_else(senseless)
}

async fn propose(State(cluster): State<Cluster>, Json(request): Json<Request>) -> Answer<Outcome> {
    Ok(Json(cluster.propose(request).await?))
}

async fn cache_report(
    State(cluster): State<Cluster>,
    Json(report): Json<crate::raft::CacheReport>,
) -> Json<()> {
    cluster.cache_reports().insert(report);
    Json(())
}

async fn plan(
    State(cluster): State<Cluster>,
    Json(vm): Json<crate::state::Vm>,
) -> Json<crate::schedule::Plan> {
    Json(cluster.plan_locally(&vm))
}

async fn index(State(cluster): State<Cluster>) -> Answer<Option<u64>> {
    Ok(Json(cluster.index().await?))
}

async fn admit(State(cluster): State<Cluster>, Json(place): Json<Place>) -> Answer<()> {
    Ok(Json(cluster.admit(&place).await?))
}

async fn seat(State(cluster): State<Cluster>, Json(who): Json<NodeId>) -> Answer<()> {
    Ok(Json(cluster.seat(who).await?))
}

async fn dismiss(State(cluster): State<Cluster>, Json(who): Json<NodeId>) -> Answer<()> {
    Ok(Json(cluster.dismiss(who).await?))
}

/// Becomes the line by which a machine's memory comes.
async fn incoming(
    State(node): State<Node>,
    Path((name, generation)): Path<(Name, u64)>,
    mut request: extract::Request,
) -> Result<Response, Problem> {
    let line = node
        .hypervisor
        .incoming(&name, Generation(generation))
        .await;
    let nobody = |error| {
        let text = format!("this node is not expecting a migration of `{name}`: {error}");
        Problem(StatusCode::CONFLICT, text)
    };
    Ok(super::opened(&mut request, line.map_err(nobody)?))
}

/// Becomes a connection to a port of a machine.
async fn enter(
    State(node): State<Node>,
    Path((name, generation, port)): Path<(Name, u64, NonZeroU16)>,
    mut request: extract::Request,
) -> Result<Response, Problem> {
    let way = (Generation(generation), port);
    let line = node.enter(&name, way).await;
    let nobody = |why| Problem(StatusCode::CONFLICT, format!("`{name}`: {why}"));
    Ok(super::opened(&mut request, line.map_err(nobody)?))
}

async fn take(State(node): State<Node>, Path((name, generation)): Path<(Name, u64)>) -> Answer<()> {
    let taken = moving::take(&node.cluster, &node.disks, (&name, Generation(generation)));
    Ok(Json(taken.await?))
}

impl From<StepError> for Problem {
    fn from(error: StepError) -> Self {
        match error {
            StepError::Cluster(error) => error.into(),
            error => Self::failed(error),
        }
    }
}

#[derive(Deserialize)]
struct Stranger {
    secret: String,
    node: NodeId,
}

/// An identity, for who was invited.
async fn join(State(node): State<Node>, Json(stranger): Json<Stranger>) -> Answer<Identity> {
    let hash = invitation::hash(&stranger.secret);
    // A guess must not cost all nodes an entry of their journal.
    let replica = node.cluster.current().await?;
    if !replica.look(|state| state.knows_invitation(&hash)) {
        return Err(AskError::Refused(Refused::NotInvited).into());
    }
    let admit = Command::Admit {
        hash,
        node: stranger.node,
    };
    node.cluster.ask(None, admit).await?;
    let ours = node.identity.as_ref();
    let ours = ours.ok_or_else(|| Problem::failed("this node has no identity"))?;
    let issued = ours.issue(stranger.node);
    Ok(Json(issued.map_err(Problem::failed)?))
}
