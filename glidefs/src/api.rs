//! The HTTP API. Requests, responses and errors are JSON. See `docs/reference/http-api.md`.
//!
//! It runs on the tokio runtime and holds no export state: each request becomes a message to the shard
//! ([`crate::control`]). Body sizes, connections and requests in flight are bounded. A body is parsed as JSON
//! regardless of its content type, because `curl -d` labels it as a form. To prevent cross-site request forgery,
//! requests with an `Origin` header (browsers send one, tools do not) may change nothing.

mod answered;
mod error;
mod groups;
mod guard;
mod leases;
mod openapi;
mod operations;
mod placement;
mod server;
#[cfg(test)]
mod tests;
mod upgrade;

use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodRouter, get, post};
use axum::{Json, Router, middleware};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;
use world::sync::watch;

pub use error::ApiError;
pub use glidefs_client::types::{ErrorBody, ErrorDocument, HealthDocument, UpgradeDocument};
pub(crate) use server::serve_with;
pub use server::{API_CONNECTIONS_MAX, BindError, bind, serve};
pub use upgrade::Upgrades;

use crate::config::Secret;
use crate::control::{
    AcceptLossDocument, Begin, Control, ControlError, ControlErrorKind, DataKeyDocument,
    DeleteQuery, ExportDocument, ForkDocument, ForkedDocument, GcDocument, IoDocument,
    MetersDocument, OperationDocument, PlacementRequest, PruneQuery, PutDocument, Request,
    SalvageDocument, SalvageRanges, ServerDocument, SnapshotDocument,
};
use crate::control::{MemberRequest, RequestError, ScrubDocument, ScrubSetting};
use crate::metrics;

/// A body larger than this is refused.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// `/healthz` fails if the shard does not respond within this time.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(5);
/// The content type that OpenMetrics specifies.
const METRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// State shared by the handlers.
#[derive(Clone, Debug)]
pub struct Api {
    control: Control,
    token: watch::Sender<Option<Secret>>,
    /// The listener is on a loopback address.
    is_local: bool,
    allowed_hosts: std::sync::Arc<[String]>,
    /// True once a shutdown signal has arrived.
    stopping: watch::Receiver<bool>,
    /// While set, the health check fails with this text.
    fault: watch::Sender<Option<String>>,
    scrub: watch::Sender<Option<ScrubDocument>>,
    scrub_setting: watch::Sender<ScrubSetting>,
    slots: guard::Slots,
    answered: answered::Answered,
    /// `None` if this process does not support live upgrades.
    upgrades: Option<Upgrades>,
    upgrades_done: u32,
}

/// The response of `/api/exports/{name}/metrics`.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq, ToSchema)]
pub struct MetricsDocument {
    pub name: String,
    pub clients: u32,
    pub dirty_bytes: u64,
    pub dirty_age_ms: u64,
    pub last_seq: u64,
    pub published_seq: u64,
    #[serde(flatten)]
    pub io: IoDocument,
}

impl Api {
    pub fn new(control: Control, token: Option<Secret>, stopping: watch::Receiver<bool>) -> Self {
        Self {
            control,
            token: watch::Sender::new(token),
            stopping,
            fault: watch::Sender::new(None),
            scrub: watch::Sender::new(None),
            scrub_setting: watch::Sender::default(),
            slots: guard::Slots::new(),
            answered: answered::Answered::default(),
            is_local: false,
            allowed_hosts: [].into(),
            upgrades: None,
            upgrades_done: 0,
        }
    }

    pub(crate) fn token(&self) -> watch::Sender<Option<Secret>> {
        self.token.clone()
    }

    /// Enables live upgrades. `done` is the number of upgrades so far.
    #[must_use]
    pub fn upgradable(mut self, upgrades: Upgrades, done: u32) -> Self {
        (self.upgrades, self.upgrades_done) = (Some(upgrades), done);
        self
    }

    pub(crate) fn listening_on(
        self,
        address: std::net::SocketAddr,
        allowed_hosts: &[String],
    ) -> Self {
        Self {
            allowed_hosts: allowed_hosts.into(),
            is_local: address.ip().is_loopback(),
            ..self
        }
    }

    /// A handle with which the daemon fails the health check.
    pub(crate) fn fault(&self) -> watch::Sender<Option<String>> {
        self.fault.clone()
    }

    /// A handle with which the daemon reports the scrub's status.
    pub(crate) fn scrub(&self) -> watch::Sender<Option<ScrubDocument>> {
        self.scrub.clone()
    }

    pub(crate) fn scrub_setting(&self) -> watch::Receiver<ScrubSetting> {
        self.scrub_setting.subscribe()
    }

    /// All routes, with their middleware.
    pub fn router(self) -> Router {
        // A retry with the same request ID gets the original response.
        let once = |routes: MethodRouter<Self>| {
            routes.layer(middleware::from_fn_with_state(self.clone(), answered::once))
        };
        let guarded = Router::new()
            .route("/api/exports", get(list))
            .route(
                "/api/exports/{name}",
                get(get_one).merge(once(routing::put(put).delete(delete_one))),
            )
            .route("/api/exports/{name}/drain", once(post(drain)))
            .route("/api/exports/{name}/prepare", once(post(prepare)))
            .route("/api/exports/{name}/warm", once(post(warm)))
            .route("/api/exports/{name}/promote", once(post(promote)))
            .route("/api/exports/{name}/accept-loss", once(post(accept_loss)))
            .route("/api/exports/{name}/metrics", get(export_metrics))
            .route("/api/exports/{name}/detach", once(post(placement::detach)))
            .route("/api/exports/{name}/confirm", post(placement::confirm))
            .route("/api/exports/{name}/guest", post(placement::admit_guest))
            .route("/api/exports/{name}/space", get(placement::space))
            .route("/api/exports/{name}/root", get(placement::root))
            .route("/api/exports/{name}/fence", post(placement::fence))
            .route("/api/exports/{name}/diff", get(placement::diff))
            .merge(cache_routes())
            .merge(damage_routes())
            .route("/api/confirm", post(leases::confirm_all))
            .route("/api/formats", routing::put(placement::allow_formats))
            .route("/api/journals", get(placement::list_journals))
            .route(
                "/api/exports/{name}/durability",
                get(placement::durability).put(placement::set_durability),
            )
            .route(
                "/api/exports/{name}/snapshots",
                get(list_snapshots)
                    .post(take_snapshot)
                    .merge(once(routing::delete(prune_snapshots))),
            )
            .route(
                "/api/exports/{name}/snapshots/{snapshot}",
                get(get_snapshot).merge(once(routing::delete(delete_snapshot))),
            )
            .route("/api/exports/{name}/fork", post(fork))
            .route("/api/exports/{name}/forks", get(list_forks))
            .route("/api/exports/{name}/restore", post(restore))
            .route("/api/exports/{name}/renew-data", post(renew_data))
            .merge(groups::routes())
            .route("/api/salvage", get(list_salvage))
            .route("/api/salvage/{id}", get(salvage_ranges))
            .route("/api/salvage/{id}/data", get(salvage_data))
            .route("/api/gc", post(gc))
            .route("/api/operations", get(operations::list))
            .route("/api/operations/{id}", get(operations::get))
            .route("/api/server", get(server_document))
            .route("/api/upgrade", post(upgrade::upgrade))
            .route("/api/metrics", get(meters))
            .route("/metrics", get(all_metrics))
            .layer(middleware::from_fn_with_state(self.clone(), guard::admit));
        // These bypass authentication and the request limit, so that probes work without a token and under load.
        Router::new()
            .route("/healthz", get(health))
            .route("/health", get(earlier_health))
            .route("/openapi.json", get(async || Json(openapi::document())))
            .merge(guarded)
            .fallback(error::no_such_route)
            .method_not_allowed_fallback(error::no_such_method)
            .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
            .with_state(self)
    }

    async fn begin(&self, wanted: Begin) -> Result<OperationDocument, RequestError> {
        self.control
            .call(|reply| Request::Begin(wanted, reply))
            .await
    }

    async fn server(&self) -> Result<ServerDocument, RequestError> {
        self.control.call(Request::Server).await
    }
}

type Answer<T> = Result<Json<T>, ApiError>;
type Name = Result<Path<String>, PathRejection>;
type Body = Result<Bytes, BytesRejection>;
/// An export, and a snapshot of it.
type Names = Result<Path<(String, String)>, PathRejection>;

/// Query parameters for listing exports.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    /// Include volumes that exist only in the store. The list is then paginated.
    #[serde(default)]
    stored: bool,
    /// Return the page that follows this name.
    after: Option<String>,
}

async fn list(
    State(api): State<Api>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Answer<Vec<ExportDocument>> {
    let Query(query) = query?;
    let listed = match (query.stored, query.after) {
        (false, None) => api.control.call(Request::List).await?,
        (false, Some(_)) => {
            let text = "`after` requires `stored=true`; the default list is not paginated";
            return Err(ApiError::invalid(text));
        }
        (true, after) => {
            let after = after.unwrap_or_default();
            let request = |reply| Request::ListStored(after, Vec::new(), reply);
            api.control.call(request).await?
        }
    };
    Ok(Json(listed))
}

async fn get_one(State(api): State<Api>, name: Name) -> Answer<ExportDocument> {
    let Path(name) = name?;
    let answer = api.control.call(|reply| Request::Get(name, reply)).await?;
    Ok(Json(answer))
}

async fn put(State(api): State<Api>, name: Name, body: Body) -> Answer<ExportDocument> {
    let Path(name) = name?;
    let wanted: PutDocument = parse(&body?, "{\"size_gb\": 100}")?;
    if wanted == PutDocument::default() {
        let text =
            "nothing to do: specify the size, as in {\"size_gb\": 100}, the `limits`, or both";
        return Err(ControlError::new(ControlErrorKind::Invalid, text).into());
    }
    let answer = api
        .control
        .call(|reply| Request::Put(name, wanted, reply))
        .await?;
    Ok(Json(answer))
}

async fn delete_one(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<DeleteQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let (Path(name), Query(how)) = (name?, query?);
    if how.purge {
        let request = |reply| Request::Purge(name, how, reply);
        let operation = api.control.call(request).await?;
        return Ok(Json(operation).into_response());
    }
    if how.volume.is_some() {
        let text = "`volume` requires `purge=true`; a DELETE without it does not change the volume";
        return Err(ControlError::new(ControlErrorKind::Invalid, text).into());
    }
    if how.wait == Some(false) {
        let operation = api.begin(Begin::Delete(name, how)).await?;
        return Ok(Json(operation).into_response());
    }
    let request = |reply| Request::Delete(name, how, reply);
    let answer = api.control.call(request).await?;
    Ok(Json(answer).into_response())
}

#[derive(Debug, Deserialize, ToSchema)]
struct JournalQuery {
    /// Continue if the export's journal cannot be read.
    #[serde(default)]
    without_journal: bool,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default)]
struct PromoteQuery {
    /// Continue if the export's journal cannot be read.
    without_journal: bool,
    /// Record the generation only in this export, not in the rest of its group.
    member: bool,
}

#[derive(Debug, Deserialize, ToSchema)]
struct MemberQuery {
    /// Leave out the rest of the export's group.
    #[serde(default)]
    member: bool,
}

type Journal = Result<Query<JournalQuery>, QueryRejection>;

async fn accept_loss(
    State(api): State<Api>,
    name: Name,
    query: Journal,
    body: Body,
) -> Answer<ExportDocument> {
    let (Path(name), Query(query)) = (name?, query?);
    let wanted: AcceptLossDocument = parse(&body?, "{\"kept_seq\": 1041}")?;
    let answer = api.control.call(|reply| match query.without_journal {
        true => Request::Placement(PlacementRequest::AcceptLossWithoutJournal(
            name, wanted, reply,
        )),
        false => Request::AcceptLoss(name, wanted, reply),
    });
    Ok(Json(answer.await?))
}

/// Query parameters for a change that can take as long as a drain.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct WaitQuery {
    /// If false, return an operation instead of waiting.
    wait: Option<bool>,
}

type Wait = Result<Query<WaitQuery>, QueryRejection>;

/// Query parameters for a drain.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DrainQuery {
    wait: Option<bool>,
    /// If false, skip building the boot object.
    boot: Option<bool>,
}

async fn drain(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<DrainQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let (Path(name), Query(DrainQuery { wait, boot })) = (name?, query?);
    let with_boot = boot != Some(false);
    if wait == Some(false) {
        let wanted = match with_boot {
            true => Begin::Drain(name),
            false => Begin::DrainOnly(name),
        };
        return Ok(Json(api.begin(wanted).await?).into_response());
    }
    let answer = api.control.call(|reply| match with_boot {
        true => Request::Drain(name, reply),
        false => Request::DrainOnly(name, reply),
    });
    Ok(Json(answer.await?).into_response())
}

async fn prepare(State(api): State<Api>, name: Name, body: Body) -> Answer<ExportDocument> {
    let Path(name) = name?;
    let wanted = parse_or_default(&body?, "{\"warm_bytes\": 268435456}")?;
    Ok(Json(api.control.call_prepare(name, wanted).await?))
}

async fn warm(State(api): State<Api>, name: Name, body: Body) -> Answer<ExportDocument> {
    let Path(name) = name?;
    let wanted = parse_or_default(&body?, "{\"from\": 0, \"to\": 1073741824}")?;
    let request = |reply| Request::Warm(name, wanted, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn promote(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<PromoteQuery>, QueryRejection>,
    body: Body,
) -> Answer<ExportDocument> {
    let (Path(name), Query(query)) = (name?, query?);
    let wanted = parse_or_default(&body?, "{\"force\": true, \"expected_epoch\": 7}")?;
    let answer = api
        .control
        .call(|reply| match (query.member, query.without_journal) {
            (true, true) => MemberRequest::PromoteWithoutJournal(wanted, reply).about(name),
            (true, false) => MemberRequest::Promote(wanted, reply).about(name),
            (false, true) => {
                Request::Placement(PlacementRequest::PromoteWithoutJournal(name, wanted, reply))
            }
            (false, false) => Request::Promote(name, wanted, reply),
        });
    Ok(Json(answer.await?))
}

async fn list_snapshots(State(api): State<Api>, name: Name) -> Answer<Vec<SnapshotDocument>> {
    let Path(name) = name?;
    let request = |reply| Request::Snapshots(name, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn get_snapshot(State(api): State<Api>, names: Names) -> Answer<SnapshotDocument> {
    let Path((name, snapshot)) = names?;
    let request = |reply| Request::Snapshot(name, snapshot, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn take_snapshot(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<MemberQuery>, QueryRejection>,
    body: Body,
) -> Answer<SnapshotDocument> {
    let (Path(name), Query(query)) = (name?, query?);
    let wanted = parse_or_default(&body?, "{\"name\": \"before-upgrade\"}")?;
    let request = |reply| match query.member {
        true => MemberRequest::TakeSnapshot(wanted, reply).about(name),
        false => Request::TakeSnapshot(name, wanted, reply),
    };
    Ok(Json(api.control.call(request).await?))
}

async fn delete_snapshot(
    State(api): State<Api>,
    names: Names,
    query: Result<Query<MemberQuery>, QueryRejection>,
) -> Answer<SnapshotDocument> {
    let (Path((name, snapshot)), Query(query)) = (names?, query?);
    let request = |reply| match query.member {
        true => MemberRequest::DeleteSnapshot(snapshot, reply).about(name),
        false => Request::DeleteSnapshot(name, snapshot, reply),
    };
    Ok(Json(api.control.call(request).await?))
}

async fn prune_snapshots(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<PruneQuery>, QueryRejection>,
) -> Answer<Vec<SnapshotDocument>> {
    let (Path(name), Query(how)) = (name?, query?);
    let request = |reply| Request::PruneSnapshots(name, how, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn restore(
    State(api): State<Api>,
    name: Name,
    wait: Wait,
    body: Body,
) -> Result<Response, ApiError> {
    let (Path(name), Query(WaitQuery { wait })) = (name?, wait?);
    let wanted = parse(&body?, "{\"snapshot\": \"before-upgrade\"}")?;
    if wait == Some(false) {
        let operation = api.begin(Begin::Restore(name, wanted)).await?;
        return Ok(Json(operation).into_response());
    }
    let request = |reply| Request::Restore(name, wanted, reply);
    Ok(Json(api.control.call(request).await?).into_response())
}

async fn renew_data(State(api): State<Api>, name: Name, body: Body) -> Answer<DataKeyDocument> {
    let Path(name) = name?;
    let wanted = parse_or_default(&body?, "{\"request_id\": \"7f3e\"}")?;
    let request = |reply| Request::RenewData(name, wanted, reply);
    Ok(Json(api.control.call(request).await?))
}

/// Query parameters for listing forks.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ForksQuery {
    /// Return the page that follows this id.
    #[serde(default)]
    after: String,
}

async fn list_forks(
    State(api): State<Api>,
    name: Name,
    query: Result<Query<ForksQuery>, QueryRejection>,
) -> Answer<Vec<ForkedDocument>> {
    let (Path(name), Query(query)) = (name?, query?);
    let request = |reply| Request::Forks(name, query.after, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn fork(State(api): State<Api>, name: Name, body: Body) -> Answer<ForkDocument> {
    let Path(name) = name?;
    let wanted = parse(&body?, "{\"name\": \"vm-bob\"}")?;
    let request = |reply| Request::Fork(name, wanted, reply);
    Ok(Json(api.control.call(request).await?))
}

async fn gc(State(api): State<Api>, body: Body) -> Answer<OperationDocument> {
    let body = body?;
    let wanted = if body.is_empty() {
        GcDocument::default()
    } else {
        parse(&body, "{\"export\": \"vm-alice\", \"dry_run\": true}")?
    };
    Ok(Json(
        api.control.call(|reply| Request::Gc(wanted, reply)).await?,
    ))
}

async fn list_salvage(State(api): State<Api>) -> Answer<Vec<SalvageDocument>> {
    Ok(Json(api.control.call(Request::Salvage).await?))
}

/// Query parameters for listing salvaged ranges.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RangesQuery {
    #[serde(default)]
    from: u64,
}

async fn salvage_ranges(
    State(api): State<Api>,
    id: Name,
    query: Result<Query<RangesQuery>, QueryRejection>,
) -> Answer<SalvageRanges> {
    let (Path(id), Query(query)) = (id?, query?);
    let request = |reply| Request::SalvageRanges(id, query.from, reply);
    Ok(Json(api.control.call(request).await?))
}

/// The byte range of salvaged data to read.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DataQuery {
    at: u64,
    len: u64,
}

async fn salvage_data(
    State(api): State<Api>,
    id: Name,
    query: Result<Query<DataQuery>, QueryRejection>,
) -> Result<Response, ApiError> {
    let (Path(id), Query(DataQuery { at, len })) = (id?, query?);
    let request = |reply| Request::SalvageData(id, at, len, reply);
    let bytes = api.control.call(request).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], bytes).into_response())
}

async fn export_metrics(State(api): State<Api>, name: Name) -> Answer<MetricsDocument> {
    let Json(export) = get_one(State(api), name).await?;
    Ok(Json(MetricsDocument {
        name: export.name,
        clients: export.clients,
        dirty_bytes: export.dirty_bytes,
        dirty_age_ms: export.dirty_age_ms,
        last_seq: export.last_seq,
        published_seq: export.published_seq,
        io: export.io,
    }))
}

async fn server_document(State(api): State<Api>) -> Answer<ServerDocument> {
    Ok(Json(api.server().await?))
}

async fn meters(State(api): State<Api>) -> Answer<MetersDocument> {
    Ok(Json(api.control.call(Request::Meters).await?))
}

fn cache_routes() -> Router<Api> {
    Router::new()
        .route("/api/cache", get(placement::list_cached))
        .route(
            "/api/exports/{name}/cache",
            get(placement::cached).put(placement::set_cache),
        )
        .route(
            "/api/exports/{name}/working-set",
            routing::delete(placement::discard_working_set),
        )
}

fn damage_routes() -> Router<Api> {
    Router::new()
        .route("/api/exports/{name}/flatten", post(placement::flatten))
        .route("/api/exports/{name}/heal", post(placement::heal))
        .route(
            "/api/scrub",
            get(placement::scrub).put(placement::schedule_scrub),
        )
}

async fn all_metrics(State(api): State<Api>) -> Result<Response, ApiError> {
    let scrub = api.scrub.borrow().clone();
    let meters = api.control.call(Request::Meters).await?;
    let list = |reply| Request::Placement(PlacementRequest::ListJournals(reply));
    let journals = api.control.call(list).await.unwrap_or_default();
    let text = metrics::render_all(meters, metrics::Process::now(), journals, scrub);
    Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text).into_response())
}

async fn health(State(api): State<Api>) -> Response {
    let (code, status) = match api.unhealthy().await {
        None => (axum::http::StatusCode::OK, "ok".to_owned()),
        Some(why) => (axum::http::StatusCode::SERVICE_UNAVAILABLE, why),
    };
    let document = HealthDocument {
        status,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        upgrades: api.upgrades_done,
    };
    (code, Json(document)).into_response()
}

/// The same check, with the path and body that probes for the earlier open GlideFS expect.
async fn earlier_health(State(api): State<Api>) -> impl IntoResponse {
    let (code, message) = match api.unhealthy().await {
        None => (axum::http::StatusCode::OK, "healthy".to_owned()),
        Some(why) => (axum::http::StatusCode::SERVICE_UNAVAILABLE, why),
    };
    (
        code,
        Json(serde_json::json!({"success": code.is_success(), "message": message})),
    )
}

impl Api {
    /// Why the server should get no new work, or `None` if it is healthy.
    async fn unhealthy(&self) -> Option<String> {
        if *self.stopping.borrow() {
            return Some("shutting down".into());
        }
        if let Some(fault) = self.fault.borrow().clone() {
            return Some(fault);
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "edge: the health of the shard is judged by real time"
        )]
        let answer = tokio::time::timeout(HEALTH_WAIT_MAX, self.server()).await;
        match answer {
            Err(_elapsed) => Some("the data path is not responding".into()),
            Ok(Err(error)) => Some(error.message),
            Ok(Ok(server)) => server.stopped,
        }
    }
}

/// Parses a JSON body. An empty body gives the defaults.
fn parse_or_default<T: DeserializeOwned + Default>(
    body: &[u8],
    example: &str,
) -> Result<T, ApiError> {
    if body.trim_ascii().is_empty() {
        Ok(T::default())
    } else {
        parse(body, example)
    }
}

fn parse<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, ApiError> {
    // serde would accept an array as positional fields.
    if body.trim_ascii_start().first() != Some(&b'{') {
        let text = format!("body: not an object; send for example {example}");
        return Err(ApiError::invalid(text));
    }
    serde_json::from_slice(body)
        .map_err(|error| ApiError::invalid(format!("body: {error}; send for example {example}")))
}
