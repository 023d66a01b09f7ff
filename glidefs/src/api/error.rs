//! Errors as JSON: `{"error": {"kind", "message", "export"}}` with the status that fits.

use axum::Json;
use axum::extract::rejection::{BytesRejection, PathRejection, QueryRejection};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use glidefs_client::types::{ErrorBody, ErrorDocument};

use crate::control::{ControlError, ControlErrorKind};

/// An error response.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiError {
    status: StatusCode,
    body: ErrorBody,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, kind: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            body: ErrorBody {
                kind: kind.to_owned(),
                message: message.into(),
                export: None,
                members: Vec::new(),
            },
        }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", message)
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        let (status, kind) = match error.kind {
            ControlErrorKind::NotFound => (StatusCode::NOT_FOUND, "not_found"),
            ControlErrorKind::Invalid => (StatusCode::BAD_REQUEST, "invalid"),
            ControlErrorKind::Conflict => (StatusCode::CONFLICT, "conflict"),
            ControlErrorKind::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            ControlErrorKind::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "failed"),
        };
        let mut answer = Self::new(status, kind, error.message);
        answer.body.export = error.export;
        answer.body.members = error.members;
        answer
    }
}

impl From<BytesRejection> for ApiError {
    fn from(rejection: BytesRejection) -> Self {
        if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
            let message = format!("the body is larger than {} bytes", super::BODY_BYTES_MAX);
            return Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message);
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
        (self.status, Json(ErrorDocument { error: self.body })).into_response()
    }
}

pub(super) async fn no_such_route(uri: Uri) -> ApiError {
    let message = format!(
        "no route {}; available routes are /api/exports, /api/exports/{{name}}[/drain|/prepare|/promote|/metrics], /api/groups, /api/server, /healthz and /metrics",
        uri.path()
    );
    ApiError::new(StatusCode::NOT_FOUND, "not_found", message)
}

pub(super) async fn no_such_method(method: Method, uri: Uri) -> ApiError {
    ApiError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        format!("{method} is not allowed on {}", uri.path()),
    )
}
