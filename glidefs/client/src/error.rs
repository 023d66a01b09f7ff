//! Reads an error response.

use std::fmt;

use hyper::StatusCode;
use serde::Deserialize;

use crate::legacy;
use crate::types::{ErrorBody, ExportDocument, Reason};

/// An error response. Decide by `reason` or `status`, and only display `message`.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ResponseError {
    pub status: StatusCode,
    pub reason: Reason,
    pub message: String,
    /// The export that caused the refusal.
    pub export: Option<Box<ExportDocument>>,
    /// All members, if that export is in a group.
    pub members: Vec<ExportDocument>,
}

#[derive(Deserialize)]
struct Document {
    error: Body,
}

#[derive(Deserialize)]
struct Body {
    #[serde(flatten)]
    released: ErrorBody,
    reason: Option<String>,
}

impl ResponseError {
    /// Returns `None` if the body is not an error of GlideFS, such as the page of a proxy.
    pub fn parse(status: StatusCode, body: &[u8]) -> Option<Self> {
        let Body { released, reason } = serde_json::from_slice::<Document>(body).ok()?.error;
        let reason = match reason {
            Some(name) => Reason::named(&name),
            None => legacy::reason(status, &released.message),
        };
        Some(Self {
            status,
            reason: reason
                .or_else(|| Reason::named(&released.kind))
                .unwrap_or(Reason::Failed),
            message: released.message,
            export: released.export,
            members: released.members,
        })
    }

    /// Whether the export, snapshot or other resource does not exist. A missing route says nothing about that.
    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.reason != Reason::NoRoute
    }
}

impl fmt::Display for ResponseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ResponseError {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(status: u16, kind: &str, reason: Option<&str>, message: &str) -> ResponseError {
        let mut error = json!({"kind": kind, "message": message});
        if let Some(reason) = reason {
            error["reason"] = reason.into();
        }
        let body = json!({"error": error}).to_string();
        ResponseError::parse(status.try_into().unwrap(), body.as_bytes()).unwrap()
    }

    #[test]
    fn a_message_never_overrides_a_reason() {
        let error = parse(404, "not_found", Some("export_not_found"), "no route /x");
        assert_eq!(error.reason, Reason::ExportNotFound);
        assert!(error.is_not_found());
    }

    #[test]
    fn a_reason_of_a_later_release_counts_as_its_kind() {
        let reason = |kind| parse(409, kind, Some("later"), "`a` is fenced: x").reason;
        assert_eq!(reason("conflict"), Reason::Conflict);
        assert_eq!(reason("later"), Reason::Failed);
    }

    #[test]
    fn the_messages_of_released_servers_have_reasons() {
        #[rustfmt::skip]
        let released = [
            (404, "not_found", "no route /api/formats; available routes are /api/exports", Reason::NoRoute),
            (404, "not_found", "no export `no route`; list exports with `glidefs export list --all`", Reason::NotFound),
            (503, "unavailable", "not drained, retrying: `a` is fenced: the store has a different epoch", Reason::Fenced),
            (409, "conflict", "`a` has reached the limit of 128 snapshots; delete one first", Reason::SnapshotLimit),
            (409, "conflict", "the root of group `g` has no room for another group snapshot; delete one first", Reason::SnapshotLimit),
            (400, "invalid", "`a is fenced: ` is not a name", Reason::Invalid),
            (503, "busy", "too many requests are in progress; try again shortly", Reason::Busy),
        ];
        for (status, kind, message, reason) in released {
            let error = parse(status, kind, None, message);
            assert_eq!(error.reason, reason, "{message}");
            assert_eq!(error.is_not_found(), reason == Reason::NotFound);
        }
    }

    #[test]
    fn the_page_of_a_proxy_is_not_an_error_of_the_server() {
        for body in ["", "<html>404</html>", r#"{"error": "not found"}"#] {
            assert_eq!(
                ResponseError::parse(StatusCode::NOT_FOUND, body.as_bytes()),
                None
            );
        }
    }
}
