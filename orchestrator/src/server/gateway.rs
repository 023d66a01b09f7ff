//! Authenticates, rate-limits, authorizes and audits every request to the public API, by the rules in the catalog.

mod lists;
mod rate_limiter;

use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequestParts as _, MatchedPath, Query, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use blixard_api::function::FunctionRef;
use blixard_api::image::ImageRef;
use blixard_api::model::Name;
use serde::Deserialize;

use super::catalog::{Operation, Output, Scope};
use crate::metrics::METRICS;
use crate::service::{ApiError, Caller, Node};
use crate::state::{Kind, ResourceError};
use rate_limiter::RateLimiter;

const BODY_BYTES_MAX: usize = 2 << 20;
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
const BODY_WAIT_MAX: Duration = Duration::from_secs(30);
pub(super) const REQUEST_ID_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// The file permissions of the node's socket make every client an admin.
    Socket,
    Token,
}

#[derive(Clone)]
pub(super) struct Gateway {
    node: Node,
    trust: Trust,
    limiter: RateLimiter,
}

#[derive(Deserialize)]
struct Parameters {
    namespace: Option<Name>,
    request_id: Option<String>,
    passed_on: Option<String>,
}

pub(super) async fn handle(
    State(gateway): State<std::sync::Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = Box::pin(gateway.serve(request, next)).await.into_response();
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
    METRICS
        .api_requests
        .get_or_create(&[("code", response.status().as_u16())])
        .inc();
    response
}

/// gRPC reads a whole message before the gateway sees it. Without a token, allow only enough for health and reflection.
pub(super) async fn limit_anonymous(
    State(gateway): State<std::sync::Arc<Gateway>>,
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

fn bearer(headers: &axum::http::HeaderMap) -> Option<&str> {
    let (scheme, secret) = headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
}

impl Gateway {
    pub(super) fn new(node: Node, trust: Trust) -> Self {
        Self {
            node,
            trust,
            limiter: RateLimiter::default(),
        }
    }

    async fn serve(
        self: std::sync::Arc<Self>,
        request: Request,
        next: Next,
    ) -> Result<Response, ApiError> {
        let (mut parts, body) = request.into_parts();
        let operation = parts
            .extensions
            .get::<MatchedPath>()
            .and_then(|it| Operation::find(parts.method.as_str(), it.as_str()));
        let operation = operation.ok_or_else(|| {
            ApiError(
                StatusCode::METHOD_NOT_ALLOWED,
                "this path does not support the method; see /openapi.json".to_owned(),
            )
        })?;
        let caller = self.identify(&parts, operation).await?;
        parts.extensions.insert(caller.clone());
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
        if !operation.is_audited {
            Box::pin(self.authorize(&mut parts, operation, &caller, &[])).await?;
            let request = Request::from_parts(parts, body);
            return match operation.response {
                Output::Page(_) => {
                    lists::respond(&self.node, &caller, operation.scope, request, next).await
                }
                _ => Ok(next.run(request).await),
            };
        }
        let body = read_body(body).await?;
        // A client that disconnects must not escape the audit log.
        let audited = tokio::spawn(Box::pin(async move {
            let request = format!("{} {}", parts.method, parts.uri.path());
            let response =
                match Box::pin(self.authorize(&mut parts, operation, &caller, &body)).await {
                    Ok(()) => {
                        next.run(Request::from_parts(parts, body.clone().into()))
                            .await
                    }
                    Err(error) => error.into_response(),
                };
            self.node.audit(
                &caller,
                request,
                if operation.route.contains("/secrets/") {
                    &[]
                } else {
                    &body
                },
                response.status(),
            );
            response
        }));
        audited.await.map_err(ApiError::internal)
    }

    async fn identify(&self, parts: &Parts, operation: &Operation) -> Result<Caller, ApiError> {
        let mut caller = match self.trust {
            Trust::Socket => match bearer(&parts.headers)
                .and_then(|it| it.strip_prefix(blixard_api::access::OPERATOR_OF))
            {
                Some(namespace) => {
                    Caller::local_operator(namespace.parse().map_err(ApiError::invalid)?)
                }
                None => Caller::local(),
            },
            Trust::Token => self.authenticate(parts, operation).await?,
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
            (None, Some(namespace))
                if !matches!(operation.scope, Scope::Cluster | Scope::Diagnostics) =>
            {
                self.node
                    .read(|state| state.require(Kind::Namespace, &namespace))
                    .await??;
                caller.namespace = Some(namespace);
            }
            _ => {}
        }
        Ok(caller)
    }

    /// The read is linearizable, so a revocation takes effect on all nodes at once.
    async fn authenticate(&self, parts: &Parts, operation: &Operation) -> Result<Caller, ApiError> {
        let refused = || {
            ApiError(StatusCode::UNAUTHORIZED, "the token is missing, expired or revoked; get one from `blixard token create`, and run `blixard login`".to_owned())
        };
        let secret = bearer(&parts.headers).ok_or_else(refused)?;
        let known = self
            .node
            .cluster
            .known()
            .look(|state| Caller::with_secret(state, secret));
        self.limiter
            .admit(known.as_ref().map(|it| &it.token.name))?;
        match known {
            Some(caller) if operation.scope == Scope::Diagnostics => Ok(caller),
            _ => self
                .node
                .read(|state| Caller::with_secret(state, secret))
                .await?
                .ok_or_else(refused),
        }
    }

    async fn authorize(
        &self,
        parts: &mut Parts,
        operation: &Operation,
        caller: &Caller,
        body: &[u8],
    ) -> Result<(), ApiError> {
        let (token, known) = (&caller.token, self.node.cluster.known());
        if token.role < operation.role {
            return Err(ApiError::forbidden(format!(
                "this needs the role {}, but token `{}` has the role {}",
                operation.role, token.name, token.role
            )));
        }
        if matches!(operation.scope, Scope::Cluster | Scope::Diagnostics)
            && token.namespace.is_some()
        {
            return Err(ApiError::forbidden(
                "this concerns the whole cluster, and needs a token without a namespace",
            ));
        }
        if operation.is_audited
            && operation.scope != Scope::Cluster
            && known.look(|state| state.operations.is_fenced)
        {
            return Err(ResourceError::Fenced.into());
        }
        let name = path_name(parts, operation.scope).await?;
        if let (Scope::Object(kind), Some(_)) = (operation.scope, &caller.namespace) {
            let name = name
                .as_ref()
                .ok_or_else(|| ApiError::invalid("the name in the path is invalid"))?;
            known
                .look(|state| caller.sees(state, kind, name))
                .then_some(())
                .ok_or_else(|| ResourceError::NotFound(kind, name.clone()))?;
        }
        let Some(inspect) = operation.inspect else {
            return Ok(());
        };
        self.node.wait_until_ready().await?;
        let footprint = match self
            .node
            .read(|state| inspect(state, name.as_ref(), body))
            .await?
        {
            Ok(footprint) => footprint,
            // The handler reports it.
            Err(_) if self.trust == Trust::Socket && caller.is_admin() => return Ok(()),
            Err(error) => {
                return Err(ApiError(
                    StatusCode::UNPROCESSABLE_ENTITY,
                    error.to_string(),
                ));
            }
        };
        if !caller.is_admin() {
            known.look(|state| caller.check(state, &footprint))?;
            self.node
                .check_adoption(
                    &footprint,
                    operation
                        .route
                        .ends_with("/volumes")
                        .then(|| self.node.requested_backing(body))
                        .flatten(),
                )
                .await?;
        }
        self.node.claim(caller, footprint).await
    }
}

/// The first path parameter, parsed as the handler parses it.
async fn path_name(parts: &mut Parts, scope: Scope) -> Result<Option<Name>, ApiError> {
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
    Ok(parameters.iter().next().and_then(|(_, text)| match scope {
        Scope::Object(Kind::Image) => Some(text.parse::<ImageRef>().ok()?.name),
        Scope::Object(Kind::Function) => Some(text.parse::<FunctionRef>().ok()?.name),
        _ => text.parse().ok(),
    }))
}

async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    match tokio::time::timeout(BODY_WAIT_MAX, axum::body::to_bytes(body, BODY_BYTES_MAX)).await {
        Ok(read) => read.map_err(|error| {
            ApiError(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("cannot read a body of at most 2 MiB: {error}"),
            )
        }),
        Err(_) => Err(ApiError(
            StatusCode::REQUEST_TIMEOUT,
            "the body did not arrive within 30 s".to_owned(),
        )),
    }
}
