//! Errors as JSON: `{"error": {"kind", "reason", "message", "export"}}` with the status that fits.

use axum::Json;
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use glidefs_client::types::ErrorBody;
use serde_json::json;

use crate::control::{ControlError, ControlErrorKind, Reason, RequestError};

/// An error response.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiError {
    status: StatusCode,
    reason: Reason,
    body: ErrorBody,
}

impl ApiError {
    /// `kind` is one of the general reasons, each of which has one status.
    pub(super) fn new(status: StatusCode, kind: Reason, message: impl Into<String>) -> Self {
        Self {
            status,
            reason: kind,
            body: ErrorBody {
                kind: json!(kind).as_str().expect("a reason is a name").to_owned(),
                message: message.into(),
                export: None,
                members: Vec::new(),
            },
        }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, Reason::Invalid, message)
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let (status, kind) = match error.kind {
            ControlErrorKind::NotFound => (StatusCode::NOT_FOUND, Reason::NotFound),
            ControlErrorKind::Invalid => (StatusCode::BAD_REQUEST, Reason::Invalid),
            ControlErrorKind::Conflict => (StatusCode::CONFLICT, Reason::Conflict),
            ControlErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, Reason::Unavailable),
            ControlErrorKind::Failed => (StatusCode::INTERNAL_SERVER_ERROR, Reason::Failed),
        };
        let reason = error.reason();
        let mut answer = Self::new(status, kind, error.message);
        answer.reason = reason;
        answer.body.export = error.export;
        answer.body.members = error.members;
        answer
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        RequestError::from(error).into()
    }
}

impl From<BytesRejection> for ApiError {
    fn from(rejection: BytesRejection) -> Self {
        if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let message = format!("the body is larger than {} bytes", super::BODY_BYTES_MAX);
            return Self::new(StatusCode::PAYLOAD_TOO_LARGE, Reason::TooLarge, message);
        }
        Self::invalid(format!("the body cannot be read: {rejection}"))
    }
}

impl From<PathRejection> for ApiError {
    fn from(rejection: PathRejection) -> Self {
        Self::invalid(format!("the path cannot be read: {rejection}"))
    }
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Self::invalid(format!(
            "the query cannot be read: {rejection}; docs/reference/http-api.md has the parameters of each path"
        ))
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut error = json!(self.body);
        error["reason"] = json!(self.reason);
        (self.status, Json(json!({"error": error}))).into_response()
    }
}

pub(super) async fn no_such_route(uri: Uri) -> ApiError {
    let message = format!(
        "no route {}; available routes are /api/exports, /api/exports/{{name}}[/drain|/prepare|/promote|/metrics], /api/groups, /api/server, /healthz and /metrics",
        uri.path()
    );
    RequestError::new(ControlErrorKind::NotFound, message)
        .because(Reason::NoRoute)
        .into()
}

pub(super) async fn no_such_method(method: Method, uri: Uri) -> ApiError {
    ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        Reason::MethodNotAllowed,
        format!("{method} is not allowed on {}", uri.path()),
    )
}
