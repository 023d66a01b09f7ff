//! The HTTP form of the service's results. Only the crate that defines a type can implement another crate's trait for it.

use axum::Json;
use axum::http::header;
use axum::response::{IntoResponse, Response};

use crate::{ApiError, Page};

/// The header of a list's page that has the cursor of the next one.
pub const NEXT_CURSOR: &str = "blixard-next-cursor";

/// The header of a list that has the cluster's revision, from which a client can watch.
pub const REVISION: &str = "blixard-revision";

/// The response keeps the error, so that the gateway can reword it for the caller's namespace.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = serde_json::json!({
            "error": {"code": self.code, "reason": self.reason, "message": self.message},
        });
        (self.status, axum::Extension(self), Json(body)).into_response()
    }
}

impl IntoResponse for Page {
    fn into_response(self) -> Response {
        let (cursor, revision) = (
            self.cursor.map(|it| [(NEXT_CURSOR, it)]),
            self.revision.map(|it| [(REVISION, it)]),
        );
        (
            cursor,
            revision,
            [(header::CONTENT_TYPE, "application/json")],
            self.json,
        )
            .into_response()
    }
}
