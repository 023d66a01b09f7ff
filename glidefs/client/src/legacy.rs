//! The adapter for servers up to 0.4.0, which send no reason. No other code matches the text of an API error.
//!
//! It recognizes only the reasons that a client in this repository acts on. Those servers' messages no longer change.

use hyper::StatusCode;

use crate::types::Reason;

pub(crate) fn reason(status: StatusCode, message: &str) -> Option<Reason> {
    match status {
        StatusCode::NOT_FOUND if message.starts_with("no route ") => Some(Reason::NoRoute),
        StatusCode::CONFLICT if message.ends_with(" delete one first") => {
            Some(Reason::SnapshotLimit)
        }
        StatusCode::CONFLICT
        | StatusCode::INTERNAL_SERVER_ERROR
        | StatusCode::SERVICE_UNAVAILABLE
            if message.contains("` is fenced") =>
        {
            Some(Reason::Fenced)
        }
        _ => None,
    }
}
