//! Invokes functions over HTTP: through the Invoke call of the AWS Lambda API, and for the ingress.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::serve::ListenerExt as _;
use axum::{Json, Router};
use blixard_api::function::{FunctionRef, PAYLOAD_BYTES_MAX, SecretValue};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use tokio::net::TcpListener;

use crate::functions::triggers::http;
use crate::functions::{Event, Head, InvokeError};
use crate::service::{ApiError, Caller, Node};

const BODY_WAIT_MAX: Duration = Duration::from_secs(120);

/// Serves only the Invoke call. The access key ID works as a bearer token, and signatures are not checked.
pub(crate) async fn serve(listener: TcpListener, node: Node, access_key: Option<SecretValue>) {
    let unsupported = async || {
        error_response(ApiError::not_found(
            "this endpoint supports only Invoke; manage functions with `blixard fn`",
        ))
    };
    let routes = Router::new()
        .route(
            "/2015-03-31/functions/{name}/invocations",
            axum::routing::post(invoke),
        )
        .layer(axum::Extension(Caller::local()))
        .fallback(unsupported)
        .layer(middleware::from_fn_with_state(access_key, authorize))
        .with_state(node);
    axum::serve(listener.tap_io(|it| drop(it.set_nodelay(true))), routes)
        .await
        .ok();
}

async fn authorize(
    access_key: State<Option<SecretValue>>,
    request: Request,
    next: Next,
) -> Response {
    let authorization = text(request.headers(), "authorization").unwrap_or_default();
    let sent = authorization
        .split_once("Credential=")
        .and_then(|it| it.1.split('/').next())
        .unwrap_or_default();
    // Hashes compare in constant time. An Origin means that a web page made a browser send the request.
    match access_key
        .as_ref()
        .is_none_or(|it| blake3::hash(it.0.as_bytes()) == blake3::hash(sent.as_bytes()))
        && !request.headers().contains_key("origin")
    {
        true => next.run(request).await,
        false => error_response(ApiError::new(
            StatusCode::FORBIDDEN,
            "use the node's `functions.lambda_access_key` as the access key ID".to_owned(),
        )),
    }
}

pub(super) async fn invoke(
    node: State<Node>,
    caller: axum::Extension<Caller>,
    name: Path<String>,
    query: Query<BTreeMap<String, String>>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    // The qualifier must not turn the name into the ARN of another function.
    if query
        .get("Qualifier")
        .is_some_and(|it| it.contains(':') || name.ends_with(":function"))
    {
        return error_response(ApiError::invalid("the qualifier is invalid"));
    }
    let name = query
        .get("Qualifier")
        .map_or(name.0.clone(), |it| format!("{}:{it}", name.0));
    Box::pin(try_invoke(&node, &caller, &name, &parts.headers, body))
        .await
        .unwrap_or_else(error_response)
}

async fn try_invoke(
    node: &Node,
    caller: &Caller,
    name: &str,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut function: FunctionRef = name.parse().map_err(ApiError::not_found)?;
    function.name = node
        .locate(caller, crate::state::Kind::Function, &function.name)
        .await?;
    let event = Event::new(function, read_body(body).await?)?;
    let (runner, id) = (
        &node.functions.runner,
        [("x-amzn-requestid", event.id.clone())],
    );
    let reply = match text(headers, "x-amz-invocation-type").unwrap_or("RequestResponse") {
        "RequestResponse" => runner.invoke(&event).await?,
        "Event" => {
            return node
                .invoke_later(event)
                .await
                .map(|()| (StatusCode::ACCEPTED, id).into_response());
        }
        "DryRun" => {
            return Ok(runner
                .resolve(&event)
                .await
                .map(|_| StatusCode::NO_CONTENT.into_response())?);
        }
        _ => {
            return Err(ApiError::invalid(
                "the invocation type must be RequestResponse, Event or DryRun",
            ));
        }
    };
    let error = reply
        .head
        .error
        .as_ref()
        .map(|_| [("x-amz-function-error", "Unhandled")]);
    let log = (text(headers, "x-amz-log-type") == Some("Tail"))
        .then(|| [("x-amz-log-result", reply.head.log_tail.clone())]);
    Ok((
        details(&event, &reply.head),
        error,
        log,
        [("content-type", "application/json")],
        reply.body,
    )
        .into_response())
}

/// The client may be anyone, so it learns only the type of an error. The rest is in the logs.
pub(super) async fn invoke_for_ingress(
    node: &Node,
    function: FunctionRef,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let event = http::event(function, &parts, &read_body(body).await?)?;
    let hide = |cause: &dyn std::fmt::Display, text: &str| {
        tracing::info!(function = %event.function, id = event.id, "{text}: {}", blixard_api::guest::printable(&cause.to_string()));
        format!("{text} (request {})", event.id)
    };
    let reply = match node.functions.runner.invoke(&event).await {
        Err(InvokeError::Unavailable(why)) => {
            return Err(ApiError::unavailable(hide(
                &why,
                "the function is unavailable",
            )));
        }
        reply => reply?,
    };
    let details = details(&event, &reply.head);
    let (status, why) = match reply.head.error.clone() {
        Some(kind) if kind == "Sandbox.Timedout" => (StatusCode::GATEWAY_TIMEOUT, kind),
        Some(kind) => (StatusCode::BAD_GATEWAY, kind),
        None => match http::response(reply).await {
            Ok(response) => return Ok((details, response).into_response()),
            Err(error) => (
                StatusCode::BAD_GATEWAY,
                hide(&error, "invalid HTTP response"),
            ),
        },
    };
    Ok((status, details, format!("the function failed: {why}\n")).into_response())
}

/// Reads an oversized body to its end, because many clients see the response only after they have sent everything.
async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let reading = body
        .into_data_stream()
        .try_fold(Vec::new(), |mut all, chunk| async move {
            if all.len() <= PAYLOAD_BYTES_MAX {
                all.extend_from_slice(&chunk);
            }
            Ok(all)
        });
    let read = tokio::time::timeout(BODY_WAIT_MAX, reading)
        .await
        .map_err(|_late| {
            ApiError::new(
                StatusCode::REQUEST_TIMEOUT,
                "the body did not arrive within 120 s".to_owned(),
            )
        })?;
    Ok(Some(read.map_err(ApiError::invalid)?)
        .filter(|it| it.len() <= PAYLOAD_BYTES_MAX)
        .ok_or(InvokeError::TooLarge)?
        .into())
}

fn details(event: &Event, head: &Head) -> [(&'static str, String); 3] {
    [
        ("x-amzn-requestid", event.id.clone()),
        ("x-amz-executed-version", head.version.to_string()),
        ("x-blixard-start", head.start.as_str().to_owned()),
    ]
}

/// An error in the form that AWS clients parse.
fn error_response(
    ApiError {
        status, message, ..
    }: ApiError,
) -> Response {
    let kind = match status.as_u16() {
        400 => "InvalidRequestContentException",
        403 => "AccessDeniedException",
        404 => "ResourceNotFoundException",
        413 => "RequestTooLargeException",
        429 => "TooManyRequestsException",
        _ => "ServiceException",
    };
    (
        status,
        [("x-amzn-errortype", kind)],
        Json(serde_json::json!({"message": message})),
    )
        .into_response()
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
