//! Authenticates, rate-limits, authorizes and audits every request to the API, by its operation's rules.

mod rate_limiter;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts as _, Query, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use blixard_api::function::FunctionRef;
use blixard_api::image::ImageRef;
use blixard_api::model::Name;
use blixard_api::namespace::DEFAULT;
use blixard_api::namespace::localize_text;
use serde::Deserialize;

use super::operation::{Access, Scope};
use orchestrator_runtime::metrics::METRICS;
use orchestrator_service::resources::Deletion;
use orchestrator_service::{ApiError, Caller, Node};
use orchestrator_state::{Kind, ResourceError};
use rate_limiter::RateLimiter;

const BODY_BYTES_MAX: usize = 2 << 20;
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
const ERROR_BYTES_MAX: usize = 64 << 10;
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const BODY_WAIT_MAX: Duration = Duration::from_secs(30);
/// On the socket, a bearer token of this prefix and a secret gives up all rights but those of that token.
pub(super) const AS_TOKEN: &str = "as-token:";
pub(super) const REQUEST_ID_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// The file permissions of the node's socket make every client an admin.
    Socket,
    Token,
    /// Another node, which has run these checks on the request that it forwards.
    Peer,
}

#[derive(Clone)]
pub(super) struct Gateway {
    pub(super) node: Node,
    trust: Trust,
    limiter: RateLimiter,
}

/// The key of the resource in a request's path.
#[derive(Clone, Debug)]
pub(super) struct Key(pub(super) Name);

/// The token of a request, for a session that outlasts its checks.
#[derive(Clone)]
pub(super) struct Credential {
    gateway: Arc<Gateway>,
    secret: String,
}

impl Credential {
    /// Returns once the token is revoked or has expired.
    pub(super) async fn ended(self) {
        while self
            .gateway
            .node
            .cluster
            .known()
            .look(|state| Caller::with_secret(state, &self.secret))
            .is_some()
        {
            tokio::time::sleep(REVOCATION_CHECK_INTERVAL).await;
        }
    }
}

#[derive(Deserialize)]
struct Parameters {
    namespace: Option<Name>,
    request_id: Option<String>,
    passed_on: Option<String>,
}

pub(super) async fn handle(
    State((gateway, access)): State<(Arc<Gateway>, Access)>,
    request: Request,
    next: Next,
) -> Response {
    let is_public = gateway.trust != Trust::Peer;
    let mut response = gateway.serve(access, request, next).await.into_response();
    match response.status() {
        StatusCode::UNAUTHORIZED => drop(
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")),
        ),
        StatusCode::TOO_MANY_REQUESTS => {
            drop(response.headers_mut().insert(header::RETRY_AFTER, 1.into()));
        }
        _ => {}
    }
    if is_public {
        METRICS
            .api_requests
            .get_or_create(&[("code", response.status().as_u16())])
            .inc();
    }
    response
}

/// gRPC reads a whole message before the gateway sees it. Without a token, allow only enough for health and reflection.
pub(super) async fn limit_anonymous(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_known = |secret| {
        gateway
            .node
            .cluster
            .known()
            .look(|state| Caller::with_secret(state, secret).is_some())
    };
    if gateway.trust == Trust::Token && !bearer(request.headers()).is_some_and(is_known) {
        request =
            request.map(|it| Body::new(http_body_util::Limited::new(it, ANONYMOUS_BYTES_MAX)));
    }
    next.run(request).await
}

pub(super) fn bearer(headers: &axum::http::HeaderMap) -> Option<&str> {
    let (scheme, secret) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
}

impl Gateway {
    pub(super) fn new(node: Node, trust: Trust) -> Arc<Self> {
        Arc::new(Self {
            node,
            trust,
            limiter: RateLimiter::default(),
        })
    }

    async fn serve(
        self: Arc<Self>,
        access: Access,
        request: Request,
        next: Next,
    ) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let caller = self.identify(&parts, access.scope).await?;
        parts.extensions.insert(caller.clone());
        if let Some(secret) = bearer(&parts.headers).filter(|_| self.trust == Trust::Token) {
            let credential = Credential {
                gateway: Arc::clone(&self),
                secret: secret.to_owned(),
            };
            parts.extensions.insert(credential);
        }
        // The request IDs of different namespaces must not collide.
        if let (Some(namespace), Some(query)) = (&caller.token.namespace, parts.uri.query()) {
            let pairs = Vec::from_iter(query.split('&').map(|it| {
                if it.starts_with("request_id=") {
                    format!("{it}.{namespace}")
                } else {
                    it.to_owned()
                }
            }));
            parts.uri = format!("{}?{}", parts.uri.path(), pairs.join("&"))
                .parse()
                .map_err(ApiError::invalid)?;
        }
        if !access.is_audited {
            self.authorize(&mut parts, access, &caller).await?;
            return Ok(reword(next.run(Request::from_parts(parts, body)).await, &caller).await);
        }
        let body = read_body(body).await?;
        // A client that disconnects must neither interrupt a change nor escape the audit log.
        let audited = tokio::spawn(Box::pin(async move {
            let request = format!("{} {}", parts.method, parts.uri.path());
            let (actor, response) = match self.authorize(&mut parts, access, &caller).await {
                Ok(actor) => {
                    let key = parts.extensions.get::<Key>().cloned();
                    let response = match self.announce_deletion(&parts, access.scope, &body).await {
                        Ok(()) => {
                            next.run(Request::from_parts(parts, body.clone().into()))
                                .await
                        }
                        Err(error) => error.into_response(),
                    };
                    if let (Scope::Object(kind), Some(Key(key))) = (access.scope, key) {
                        self.node.release_if_deleted(kind, key).await;
                    }
                    (actor, response)
                }
                Err(error) => (caller.clone(), error.into_response()),
            };
            if !caller.is_peer {
                let body: &[u8] = if request.contains("/secrets/") {
                    &[]
                } else {
                    &body
                };
                self.node.audit(&actor, request, body, response.status());
            }
            reword(response, &caller).await
        }));
        audited.await.map_err(ApiError::internal)
    }

    /// Keeps a repeat of this request from reaching a resource of the same name in another namespace.
    async fn announce_deletion(
        &self,
        parts: &Parts,
        scope: Scope,
        body: &[u8],
    ) -> Result<(), ApiError> {
        let (Scope::Object(kind), Some(Key(key))) = (scope, parts.extensions.get()) else {
            return Ok(());
        };
        let is_deletion = match parts.uri.path().split('/').nth(4) {
            None => parts.method == axum::http::Method::DELETE,
            Some(verb) => {
                verb == "want"
                    && serde_json::from_slice::<serde_json::Value>(body)
                        .is_ok_and(|it| it["wanted"] == "deleted")
            }
        };
        let is_needed = |state: &orchestrator_state::State| {
            state.schema >= 12 && !state.tenancy.namespaces.is_empty() && state.exists(kind, key)
        };
        if is_deletion && kind.info().is_namespaced && self.node.cluster.known().look(is_needed) {
            self.node
                .commit(orchestrator_state::Change::Deleting(kind, key.clone()))
                .await?;
        }
        Ok(())
    }

    async fn identify(&self, parts: &Parts, scope: Scope) -> Result<Caller, ApiError> {
        let prefixed = |prefix| bearer(&parts.headers).and_then(|it| it.strip_prefix(prefix));
        let mut caller = match self.trust {
            Trust::Socket if prefixed(AS_TOKEN).is_some() => {
                self.authenticate(prefixed(AS_TOKEN), scope).await?
            }
            Trust::Socket => match prefixed(blixard_api::access::OPERATOR_OF) {
                Some(namespace) => {
                    Caller::local_operator(namespace.parse().map_err(ApiError::invalid)?)
                }
                None => Caller::local(),
            },
            Trust::Peer => Caller {
                is_peer: true,
                ..Caller::local()
            },
            Trust::Token => self.authenticate(bearer(&parts.headers), scope).await?,
        };
        let Query(query) =
            Query::<Parameters>::try_from_uri(&parts.uri).map_err(ApiError::invalid)?;
        if self.trust == Trust::Token
            && (query.passed_on.is_some()
                || query
                    .request_id
                    .is_some_and(|it| it.len() > REQUEST_ID_BYTES_MAX))
        {
            return Err(ApiError::invalid(
                "`passed_on` is only for nodes, and `request_id` has at most 256 bytes",
            ));
        }
        match (&caller.namespace, query.namespace) {
            (Some(own), Some(other)) if *own != other => {
                return Err(ApiError::forbidden(format!(
                    "this token is only for namespace `{own}`"
                )));
            }
            (None, Some(namespace)) => {
                let exists =
                    |state: &orchestrator_state::State| state.require(Kind::Namespace, &namespace);
                if !matches!(scope, Scope::Cluster | Scope::Diagnostics)
                    && self.node.cluster.known().look(exists).is_err()
                {
                    self.node.read(exists).await??;
                }
                caller.namespace = Some(namespace);
            }
            _ => {}
        }
        Ok(caller)
    }

    /// The read is linearizable, so a revocation takes effect on all nodes at once.
    pub(super) async fn authenticate(
        &self,
        secret: Option<&str>,
        scope: Scope,
    ) -> Result<Caller, ApiError> {
        let refused = || {
            ApiError::new(StatusCode::UNAUTHORIZED, "the token is missing, expired or revoked; get one from `blixard token create`, and run `blixard login`".to_owned())
        };
        let secret = secret.ok_or_else(refused)?;
        let known = self
            .node
            .cluster
            .known()
            .look(|state| Caller::with_secret(state, secret));
        self.limiter
            .admit(known.as_ref().map(|it| &it.token.name))?;
        match known {
            Some(caller) if scope == Scope::Diagnostics => Ok(caller),
            _ => self
                .node
                .read(|state| Caller::with_secret(state, secret))
                .await?
                .ok_or_else(refused),
        }
    }

    /// Returns the caller in the namespace of the resource that the path names.
    async fn authorize(
        &self,
        parts: &mut Parts,
        access: Access,
        caller: &Caller,
    ) -> Result<Caller, ApiError> {
        let known = self.node.cluster.known();
        caller.require_role(access.role)?;
        let is_for_cluster = matches!(access.scope, Scope::Cluster | Scope::Diagnostics);
        if is_for_cluster && caller.token.namespace.is_some() {
            return Err(ApiError::forbidden(
                "this concerns the whole cluster, and needs a token without a namespace",
            ));
        }
        let is_for_workload = !is_for_cluster
            && !matches!(access.scope, Scope::Object(it) if !it.info().is_namespaced);
        if access.is_audited && is_for_workload && known.look(|state| state.automation.is_fenced) {
            return Err(ResourceError::Fenced.into());
        }
        if access.scope != Scope::Diagnostics {
            self.node.wait_until_ready().await?;
        }
        let Scope::Object(kind) = access.scope else {
            return Ok(caller.clone());
        };
        let name = path_name(parts, kind).await?;
        let key = self.node.locate(caller, kind, &name).await?;
        if is_for_change(parts) {
            known.look(|state| caller.check_namesakes(state, kind, &name, &key))?;
        }
        // The retry of a delete has to get the result of its first attempt.
        let may_be_retry = parts
            .uri
            .query()
            .is_some_and(|it| it.contains("request_id="));
        if caller.namespace.is_some()
            && !may_be_retry
            && !known.look(|state| state.exists(kind, &key))
        {
            return Err(ResourceError::NotFound(kind, name).into());
        }
        // Otherwise a repeated purge would go on to the next namespace that has the name.
        let is_purge = Query::<Deletion>::try_from_uri(&parts.uri).is_ok_and(|it| it.purge);
        let home = known.look(|state| state.home(kind, &key));
        let skips_trash = parts.method == axum::http::Method::DELETE
            && matches!(kind, Kind::Vm | Kind::Volume)
            && !known.look(|state| state.has_trash());
        if (is_purge || skips_trash)
            && !caller.is_peer
            && caller.namespace.is_none()
            && name.qualifier().is_none()
            && home.as_str() != DEFAULT
        {
            return Err(ApiError::conflict(format!(
                "{kind} `{name}` is in namespace `{home}`; to delete it permanently, add --namespace {home}"
            )));
        }
        parts.extensions.insert(Key(key.clone()));
        Ok(known.look(|state| caller.beside(state, kind, &key)))
    }
}

fn is_for_change(parts: &Parts) -> bool {
    match parts.method.is_safe() {
        // The CLI looks a resource up, and then changes it in the namespace that it found.
        true => parts
            .uri
            .query()
            .is_some_and(|it| it.contains("for_change=true")),
        false => !matches!(
            parts.uri.path().split('/').nth(4),
            Some("invocations" | "logs" | "console")
        ),
    }
}

/// The first path parameter, parsed as the handler parses it.
async fn path_name(parts: &mut Parts, kind: Kind) -> Result<Name, ApiError> {
    let parameters = RawPathParams::from_request_parts(parts, &())
        .await
        .map_err(ApiError::invalid)?;
    // Handlers pass later parameters on in other URLs.
    if parameters
        .iter()
        .skip(1)
        .any(|(_, it)| it.contains(['/', '?', '#', '%']))
    {
        return Err(ApiError::invalid(
            "a name in the path has a reserved character",
        ));
    }
    let text = parameters.iter().next().map_or("", |it| it.1);
    if kind == Kind::Image {
        text.parse::<ImageRef>()
            .map(|it| it.name)
            .map_err(ApiError::invalid)
    } else if parts.uri.path().ends_with("/invocations") {
        text.parse::<FunctionRef>()
            .map(|it| it.name)
            .map_err(ApiError::not_found)
    } else {
        text.parse().map_err(ApiError::invalid)
    }
}

pub(super) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    match tokio::time::timeout(BODY_WAIT_MAX, axum::body::to_bytes(body, BODY_BYTES_MAX)).await {
        Ok(read) => read.map_err(|error| {
            ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("cannot read a body of at most 2 MiB: {error}"),
            )
        }),
        Err(_) => Err(ApiError::new(
            StatusCode::REQUEST_TIMEOUT,
            "the body did not arrive within 30 s".to_owned(),
        )),
    }
}

/// Removes the caller's own namespace from the keys in an error.
pub(super) async fn reword(response: Response, caller: &Caller) -> Response {
    match (response.extensions().get::<ApiError>(), &caller.namespace) {
        (Some(error), Some(namespace)) => ApiError {
            message: localize_text(&error.message, namespace),
            ..*error
        }
        .into_response(),
        _ => as_json_error(response).await,
    }
}

/// axum rejects a malformed request in plain text. Clients look for the cause in the JSON error.
pub(super) async fn as_json_error(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_text = content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/plain"));
    let status = response.status();
    if !status.is_client_error() || !is_text {
        return response;
    }
    let body = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX)
        .await
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let cause =
        text.trim_start_matches("Failed to deserialize the JSON body into the target type: ");
    let cause = cause.split(" at line 1 column ").next().unwrap_or(cause);
    ApiError::new(status, cause.to_owned()).into_response()
}
