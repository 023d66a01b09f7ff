//! HTTP routes for cluster members and for nodes that want to join.

use std::num::NonZeroU16;

use axum::extract::{self, DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use blixard_api::model::{Generation, Name, NodeId};
use bytes::Bytes;
use serde::Deserialize;

use super::gateway::{Gateway, Trust};
use super::{Reply, upgrade};
use orchestrator_cluster::identity::Identity;
use orchestrator_cluster::peer_listener::Routes;
use orchestrator_cluster::raft::{Cluster, Place};
use orchestrator_node::agent::migration::WarmStep;
use orchestrator_node::storage::WarmProgress;
use orchestrator_service::controllers::autoscaler::Meter as _;
use orchestrator_service::controllers::backups::VmBackup;
use orchestrator_service::{ApiError, Node};
use orchestrator_state::{Entry, Outcome};

/// Body limit for clients without a certificate.
const STRANGER_BYTES_MAX: usize = 4096;

/// A snapshot of a large cluster is one message.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The peer listener's routes for each kind of client. Members also get the whole user API.
pub fn routes(node: &Node) -> Routes {
    let members = Router::new()
        .route("/cluster/incoming/{name}/{generation}", get(incoming))
        .route("/cluster/ports/{name}/{generation}/{port}", get(enter))
        .route(
            "/cluster/udp-ports/{name}/{generation}/{port}",
            get(tunnel_udp),
        )
        .route("/cluster/take/{name}/{generation}", post(take))
        .route("/cluster/warm/{name}/{generation}", post(warm))
        .route(
            "/cluster/warmth",
            post(
                async |node: State<Node>, extract::Query(options), Json(vms)| {
                    node.warmth(vms, &options).await.map(Json)
                },
            ),
        )
        .route(
            "/cluster/doctor",
            post(async |node: State<Node>, Json(now_ms)| Json(node.diagnose_node(now_ms).await)),
        )
        .route(
            "/cluster/fork",
            post(
                async |node: State<Node>, extract::Query(options), Json(offshoot)| {
                    super::to_completion(async move { node.fork_into(offshoot, &options).await })
                        .await
                },
            ),
        )
        .route(
            "/cluster/spare",
            post(async |node: State<Node>, Json(claim)| {
                super::to_completion(async move { node.claim_local_spare(claim).await }).await
            }),
        )
        .route(
            "/cluster/starts",
            post(async |node: State<Node>| Json(node.local_start_traces())),
        )
        .route("/cluster/backup", post(back_up))
        .route(
            "/cluster/logs",
            post(async |node: State<Node>, Json(it)| Json(node.local_log(it).await)),
        )
        .route(
            "/cluster/load",
            post(async |node: State<Node>| Json(node.local_load().await)),
        )
        .route(
            "/cluster/function-usage",
            post(async |node: State<Node>| Json(node.functions.runner.usage())),
        );
    let strangers = Router::new()
        .route("/join", post(join))
        .layer(DefaultBodyLimit::max(STRANGER_BYTES_MAX));
    let members = members
        .with_state(node.clone())
        .merge(super::api(&Gateway::new(node.clone(), Trust::Peer)).0);
    Routes {
        members: members.merge(raft_routes(&node.cluster)).merge(
            orchestrator_node::functions::remote::routes(&node.functions.runner),
        ),
        strangers: strangers.with_state(node.clone()),
        gone: Router::new().fallback(removed),
    }
}

async fn removed() -> ApiError {
    let text = "this node was removed from the cluster; to rejoin, stop its blixardd, delete its data directory, and start it with a new invitation";
    ApiError::new(StatusCode::FORBIDDEN, text.to_owned())
}

/// Routes for Raft messages and cluster coordination.
pub fn raft_routes(cluster: &Cluster) -> Router {
    let raft = Router::new().route("/raft/{what}", post(raft));
    Router::new()
        .route("/cluster/propose", post(propose))
        .route("/cluster/index", get(index))
        .route("/cluster/cache", post(cache_report))
        .route("/cluster/plan", post(plan))
        .route("/cluster/members", post(admit))
        .route("/cluster/address", post(readdress))
        .route("/cluster/voters", post(seat))
        .route("/cluster/dismiss", post(dismiss))
        .route("/cluster/pause", post(pause_writes))
        .merge(raft.layer(DefaultBodyLimit::max(MESSAGE_BYTES_MAX)))
        .with_state(cluster.clone())
}

async fn raft(
    State(cluster): State<Cluster>,
    Path(what): Path<String>,
    body: Bytes,
) -> Result<Vec<u8>, ApiError> {
    let answer = cluster.hear(&what, &body).await;
    let senseless = || ApiError::new(StatusCode::BAD_REQUEST, format!("unknown message: {what}"));
    answer.ok_or_else(senseless)
}

async fn propose(State(cluster): State<Cluster>, Json(request): Json<Entry>) -> Reply<Outcome> {
    Ok(Json(cluster.propose_for_peer(request).await?))
}

async fn cache_report(
    State(cluster): State<Cluster>,
    Json(report): Json<orchestrator_cluster::raft::CacheReport>,
) -> Json<()> {
    cluster.cache_reports().insert(report);
    Json(())
}

async fn plan(
    State(cluster): State<Cluster>,
    Json(vm): Json<orchestrator_state::Vm>,
) -> Json<blixard_api::resources::PlanDetails> {
    Json(cluster.plan_locally(&vm))
}

async fn index(State(cluster): State<Cluster>) -> Reply<Option<u64>> {
    Ok(Json(cluster.index().await?))
}

async fn admit(State(cluster): State<Cluster>, Json(place): Json<Place>) -> Reply<()> {
    Ok(Json(cluster.admit(&place).await?))
}

async fn readdress(State(cluster): State<Cluster>, Json(place): Json<Place>) -> Reply<()> {
    match cluster.readdress(&place).await? {
        None => Ok(Json(())),
        Some(old) => Err(ApiError::conflict(format!(
            "a node with this identity is running at {old}, so this data directory is a copy; join with an empty one"
        ))),
    }
}

async fn back_up(node: State<Node>, Json(request): Json<VmBackup>) -> Reply<u64> {
    super::to_completion(async move { request.run(&node.cluster, &node.operations).await }).await
}

async fn seat(State(cluster): State<Cluster>, Json(who): Json<NodeId>) -> Reply<()> {
    Ok(Json(cluster.seat(who).await?))
}

async fn pause_writes(State(cluster): State<Cluster>) -> Reply<Option<u64>> {
    Ok(Json(cluster.pause_writes().await?))
}

async fn dismiss(State(cluster): State<Cluster>, Json(who): Json<NodeId>) -> Reply<()> {
    Ok(Json(cluster.dismiss(who).await?))
}

async fn incoming(
    node: State<Node>,
    Path((name, generation)): Path<(Name, u64)>,
    mut request: extract::Request,
) -> Result<Response, ApiError> {
    Ok(upgrade(
        &mut request,
        node.receive_memory(&name, Generation(generation)).await?,
    ))
}

async fn enter(
    node: State<Node>,
    Path((name, generation, port)): Path<(Name, u64, NonZeroU16)>,
    mut request: extract::Request,
) -> Result<Response, ApiError> {
    let stream = node.connect_port(&name, Generation(generation), port).await;
    Ok(upgrade(
        &mut request,
        stream.map_err(|why| ApiError::conflict(format!("`{name}`: {why}")))?,
    ))
}

async fn tunnel_udp(
    node: State<Node>,
    Path((name, generation, port)): Path<(Name, u64, NonZeroU16)>,
    mut request: extract::Request,
) -> Result<Response, ApiError> {
    let stream = node
        .open_udp_tunnel(&name, Generation(generation), port)
        .await;
    Ok(upgrade(
        &mut request,
        stream.map_err(|why| ApiError::conflict(format!("`{name}`: {why}")))?,
    ))
}

async fn take(node: State<Node>, Path((name, generation)): Path<(Name, u64)>) -> Reply<()> {
    node.take_disks(&name, Generation(generation))
        .await
        .map(Json)
}

async fn warm(
    node: State<Node>,
    Path((name, generation)): Path<(Name, u64)>,
    Json(step): Json<WarmStep>,
) -> Reply<WarmProgress> {
    node.warm_disks(&name, Generation(generation), step)
        .await
        .map(Json)
}

#[derive(Deserialize)]
struct JoinRequest {
    secret: String,
    node: NodeId,
}

async fn join(node: State<Node>, Json(body): Json<JoinRequest>) -> Reply<Identity> {
    node.redeem_invitation(&body.secret, body.node)
        .await
        .map(Json)
}
