//! The API of the E2B SDKs, as an adapter over sandboxes and the guest agent.
//!
//! A request that names a sandbox and a port, by its host or its headers, goes to that sandbox. Port [`AGENT_PORT`] stands
//! for the agent, so nothing in the guest sees or checks a token. All other requests go to the control plane.

mod connect;
mod files;
mod lifecycle;
mod listing;
mod logs;
mod processes;
mod templates;
mod transfer;
mod volumes;

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use blixard_api::access::AccessRole;
use blixard_api::model::Name;
use blixard_guest::calls::Call;
use blixard_guest::protocol::Process;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::gateway::{self, Gateway, Trust};
use super::lambda::{is_same, text};
use super::operation::Scope;
use orchestrator_service::sandboxes::templates::INTERPRETER_PORT;
use orchestrator_service::sandboxes::token;
use orchestrator_service::{ApiError, Caller, GuestCall, Node};
use orchestrator_state::{Sandbox, VmChange, Wanted};

const AGENT_PORT: u16 = 49_983;
/// The SDKs turn features on by this version of E2B's own agent. All features up to it work.
const AGENT_VERSION: &str = "0.6.4";
const ACCESS: &str = "blixard sandbox access token";
const TRAFFIC: &str = "blixard sandbox traffic token";
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(600);
/// A sandbox may have paused while its server was starting.
const WOKEN_PORT_WAIT_MAX: Duration = Duration::from_secs(10);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

type Result<T> = std::result::Result<T, ApiError>;

pub(super) struct E2b {
    node: Node,
    /// The domain with a leading dot, and without its port.
    suffix: String,
    control: Router,
}

/// A running sandbox, and the user that a request acts as.
#[derive(Clone)]
struct Guest {
    node: Arc<Node>,
    vm: Name,
    sandbox: Box<Sandbox>,
    user: Option<String>,
    /// How long the client wants a stream to last.
    timeout_ms: Option<u64>,
}

/// A JSON body. An option that `T` lacks is refused by name, unless it is empty.
struct Options<T>(T);

impl E2b {
    pub(super) fn new(node: &Node, domain: &str) -> Self {
        let builds = templates::Builds::default();
        let unknown = async |request: Request| {
            unsupported(format_args!(
                "{} {}",
                request.method(),
                request.uri().path()
            ))
        };
        let control = lifecycle::routes()
            .merge(listing::routes())
            .merge(logs::routes())
            .merge(templates::routes())
            .merge(volumes::routes())
            .fallback(unknown)
            .method_not_allowed_fallback(unknown)
            .layer(middleware::from_fn_with_state(
                Gateway::new(node.clone(), Trust::Token),
                authenticate,
            ))
            .route(
                "/volumecontent/{*rest}",
                axum::routing::any(volumes::content),
            )
            .route("/uploads/{token}", axum::routing::put(templates::upload))
            .route(
                "/health",
                axum::routing::get(async || StatusCode::NO_CONTENT),
            )
            .layer(axum::Extension(builds))
            .with_state(node.clone());
        Self {
            node: node.clone(),
            suffix: format!(".{}", domain.split(':').next().unwrap_or(domain)),
            control,
        }
    }

    pub(super) async fn respond(&self, host: &str, request: Request) -> Response {
        let is_rpc = ["/process.", "/filesystem."]
            .iter()
            .any(|it| request.uri().path().starts_with(it));
        let is_stream = connect::is_stream(&request);
        let response = match self.target(host, &request) {
            Ok(Some((id, port))) => self.enter(&id, port, request).await.into_response(),
            Ok(None) => {
                gateway::as_json_error(self.control.clone().oneshot(request).await.into_response())
                    .await
            }
            Err(error) => error.into_response(),
        };
        match response.extensions().get::<ApiError>() {
            Some(error) if is_stream => connect::failed_stream(error),
            Some(error) if is_rpc => (error.status, Json(connect::error(error))).into_response(),
            Some(error) => (error.status, Json(error_json(error))).into_response(),
            None => response,
        }
    }

    fn target(&self, host: &str, request: &Request) -> Result<Option<(String, NonZeroU16)>> {
        let (host, headers, agent) = (
            host.to_ascii_lowercase(),
            request.headers(),
            AGENT_PORT.to_string(),
        );
        let by_host = host
            .strip_suffix(&self.suffix)
            .and_then(|it| it.split_once('-'));
        let (port, id) = match (by_host, text(headers, "e2b-sandbox-id")) {
            (Some((port, id)), _) => (port, id.to_owned()),
            (None, Some(id)) => (
                text(headers, "e2b-sandbox-port").unwrap_or(&agent),
                id.to_owned(),
            ),
            (None, None) if request.uri().path() == transfer::PATH => {
                (&*agent, transfer::find_signer(&self.node, request)?)
            }
            (None, None) => return Ok(None),
        };
        Ok(Some((
            id,
            port.parse().map_err(|_invalid| {
                ApiError::invalid("the sandbox's port must be from 1 to 65535")
            })?,
        )))
    }

    async fn enter(&self, id: &str, port: NonZeroU16, request: Request) -> Result<Response> {
        let node = &self.node;
        let find = || {
            node.find_sandbox(&Caller::local(), id)
                .map_err(|_missing| not_running(id))
        };
        let is_health = port.get() == AGENT_PORT && request.uri().path() == "/health";
        if is_health || !find().is_ok_and(|it| it.0.wanted == Wanted::Running) {
            // Another node may have just changed it.
            node.read(|_| ()).await?;
        }
        let (vm, sandbox) = find()?;
        authorize(&sandbox, port, &request)?;
        let wakes = vm.wakes_on_traffic() && !is_health;
        if wakes {
            node.commit(VmChange::Wake {
                vm: vm.spec.name.clone(),
            })
            .await?;
        } else if vm.wanted != Wanted::Running && !vm.restarts {
            return Err(not_running(id));
        }
        let guest = Guest {
            node: Arc::new(node.clone()),
            vm: vm.spec.name,
            sandbox,
            user: basic_user(request.headers()),
            timeout_ms: text(request.headers(), "connect-timeout-ms")
                .and_then(|it| it.parse().ok())
                .filter(|it| *it > 0),
        };
        let path = request.uri().path().to_owned();
        let served = match path.rsplit_once('/').unwrap_or_default() {
            _ if port.get() != AGENT_PORT => guest.proxy(port, request, wakes).await,
            ("", "health") => Ok(StatusCode::NO_CONTENT.into_response()),
            ("", "files") => transfer::serve(guest.clone(), request).await,
            ("/process.Process", method) => {
                processes::serve(&guest, method, connect::Input::new(request)?).await
            }
            ("/filesystem.Filesystem", method) => {
                files::serve(&guest, method, connect::Input::new(request)?).await
            }
            _ => Err(unsupported(path)),
        };
        served.map_err(|it| guest.explain(it))
    }
}

impl Guest {
    async fn call(&self, call: Call) -> Result<GuestCall> {
        self.node
            .call_guest(
                &self.vm,
                &call,
                Process {
                    user: self.user.clone(),
                    ..Process::default()
                },
            )
            .await
    }

    /// Replaces an error that the sandbox's end or pause has caused.
    fn explain(&self, error: ApiError) -> ApiError {
        let runs = self.node.cluster.known().look(|state| {
            state
                .vms
                .get(&self.vm)
                .is_some_and(|it| it.wanted == Wanted::Running)
        });
        if runs {
            error
        } else {
            not_running(self.vm.local())
        }
    }

    async fn proxy(
        &self,
        port: NonZeroU16,
        mut request: Request,
        has_woken: bool,
    ) -> Result<Response> {
        let failed = |why: &dyn std::fmt::Display| {
            ApiError::new(
                StatusCode::BAD_GATEWAY,
                format!(
                    "the sandbox is running, but the port is not open or does not speak HTTP: {why}"
                ),
            )
        };
        let headers = request.headers_mut();
        headers.remove("e2b-traffic-access-token");
        if let Some(host) = &self.sandbox.host {
            headers.insert(
                header::HOST,
                host.replace("${PORT}", &port.to_string())
                    .parse()
                    .map_err(ApiError::invalid)?,
            );
        }
        if port.get() == INTERPRETER_PORT {
            headers.remove("x-access-token");
            headers.insert(
                "blixard-env",
                BASE64_STANDARD
                    .encode(json!(self.sandbox.env).to_string())
                    .parse()
                    .map_err(ApiError::internal)?,
            );
        }
        let connect = || Box::pin(self.node.open_port(&self.vm, port));
        let stream = match connect().await {
            Ok(stream) => stream,
            Err(_) => {
                self.node.wait_for_agent(&self.vm).await?;
                let began = tokio::time::Instant::now();
                loop {
                    match connect().await {
                        Err(_) if has_woken && began.elapsed() < WOKEN_PORT_WAIT_MAX => {
                            tokio::time::sleep(PORT_RETRY_INTERVAL).await;
                        }
                        connected => break connected.map_err(|it| failed(&it))?,
                    }
                }
            }
        };
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream))
                .await
                .map_err(|it| failed(&it))?;
        tokio::spawn(connection.with_upgrades());
        let response = tokio::time::timeout(RESPONSE_WAIT_MAX, sender.send_request(request)).await;
        Ok(response
            .map_err(|it| failed(&it))?
            .map_err(|it| failed(&it))?
            .map(Body::new))
    }
}

/// The interpreter runs code like the agent, so both need the access token.
fn authorize(sandbox: &Sandbox, port: NonZeroU16, request: &Request) -> Result<()> {
    let require = |name: &str, purpose, status| {
        let is_valid =
            text(request.headers(), name).is_some_and(|it| is_same(&token(sandbox, purpose), it));
        is_valid.then_some(()).ok_or_else(|| {
            ApiError::new(
                status,
                format!("send the sandbox's token in the header {name}"),
            )
        })
    };
    match port.get() {
        AGENT_PORT
            if request.uri().path() == transfer::PATH
                && !request.headers().contains_key("x-access-token") =>
        {
            transfer::check_signature(sandbox, request)
        }
        // The Python SDK manages contexts with this token alone. That runs no code.
        INTERPRETER_PORT
            if request.uri().path().starts_with("/contexts")
                && !request.headers().contains_key("x-access-token") =>
        {
            require(
                "e2b-traffic-access-token",
                TRAFFIC,
                StatusCode::UNAUTHORIZED,
            )
        }
        AGENT_PORT | INTERPRETER_PORT => {
            require("x-access-token", ACCESS, StatusCode::UNAUTHORIZED)
        }
        _ if sandbox.is_private => {
            require("e2b-traffic-access-token", TRAFFIC, StatusCode::FORBIDDEN)
        }
        _ => Ok(()),
    }
}

/// The API key is a token. Checking it also makes the local replica current.
async fn authenticate(
    gateway: State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Result<Response> {
    let (mut parts, body) = request.into_parts();
    gateway.node.wait_until_ready().await?;
    let key = text(&parts.headers, "x-api-key").or_else(|| gateway::bearer(&parts.headers));
    let mut caller = gateway.authenticate(key, Scope::Namespace).await.map_err(
        |error| match error.status {
            StatusCode::UNAUTHORIZED => ApiError::new(
                error.status,
                "the API key is missing, expired or revoked; get one from `blixard sandbox env`",
            ),
            _ => error,
        },
    )?;
    caller.namespace = Some(caller.home());
    parts.extensions.insert(caller.clone());
    if parts.method == Method::GET {
        return Ok(next.run(Request::from_parts(parts, body)).await);
    }
    caller.require_role(AccessRole::Operator)?;
    let (body, mut route) = (
        gateway::read_body(body).await?,
        format!("{} {}", parts.method, parts.uri.path()),
    );
    // A client that disconnects must neither interrupt a change nor escape the audit log.
    let audited = tokio::spawn(Box::pin(async move {
        let response = next
            .run(Request::from_parts(parts, body.clone().into()))
            .await;
        route.extend(
            response
                .extensions()
                .get::<Name>()
                .map(|id| format!("/{id}")),
        );
        gateway.node.audit(&caller, route, &body, response.status());
        gateway::reword(response, &caller).await
    }));
    audited.await.map_err(ApiError::internal)
}

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Options<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self> {
        let body = Bytes::from_request(request, state)
            .await
            .map_err(ApiError::invalid)?;
        parse(&body).map(Self)
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let mut json: Value = serde_json::from_slice(if body.is_empty() { b"{}" } else { body })
        .map_err(ApiError::invalid)?;
    for pointer in ["/network", ""] {
        if let Some(Value::Object(fields)) = json.pointer_mut(pointer) {
            fields.retain(|_, it| ![Value::Null, json!([]), json!({})].contains(it));
        }
    }
    T::deserialize(json).map_err(|error| {
        match error
            .to_string()
            .strip_prefix("unknown field ")
            .and_then(|it| it.split(',').next())
        {
            Some(name) => unsupported(format_args!("the option {name}")),
            None => ApiError::invalid(error),
        }
    })
}

fn basic_user(headers: &HeaderMap) -> Option<String> {
    let decoded = BASE64_STANDARD
        .decode(text(headers, "authorization")?.strip_prefix("Basic ")?)
        .ok()?;
    Some(
        String::from_utf8_lossy(&decoded)
            .split(':')
            .next()?
            .to_owned(),
    )
    .filter(|it| !it.is_empty())
}

fn error_json(error: &ApiError) -> Value {
    json!({"code": error.status.as_u16(), "message": error.message})
}

/// Not 404, which the SDKs take for a missing sandbox, and no 5xx, which they may retry.
fn unsupported(what: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("Blixard does not support {what}"))
}

/// The SDKs look for "was not found" with this status.
fn not_running(id: &str) -> ApiError {
    ApiError::new(
        StatusCode::BAD_GATEWAY,
        format!(
            "a running sandbox `{id}` was not found: the sandbox was killed or reached its end of life, or it is paused"
        ),
    )
}

fn time(unix_ms: impl TryInto<i64>) -> String {
    jiff::Timestamp::from_millisecond(unix_ms.try_into().unwrap_or(0).max(0))
        .unwrap_or_default()
        .to_string()
}
