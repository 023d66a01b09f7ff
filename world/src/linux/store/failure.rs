//! Classifies the client library's errors by what the caller must do. Performs no I/O.
//!
//! The library exposes the HTTP status only in its error text. That text is parsed only here, and tests check the
//! parsing against the real client on a real socket. A response with `Retry-After` has its own error type
//! (`retry_after.rs`).
//!
//! When in doubt, a write is [`StoreErrorKind::Unknown`], since it may still take effect, and a read is
//! [`StoreErrorKind::Retry`].

use std::error::Error;
use std::time::Duration;

use object_store::client::{HttpError, HttpErrorKind};

use super::retry_after::Told;
use crate::store::StoreErrorKind;

/// Error messages are truncated to this length, because some stores respond with whole web pages.
const MESSAGE_CHARS_MAX: usize = 1000;

/// A store error without its operation and key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) kind: StoreErrorKind,
    pub(super) message: String,
    pub(super) retry_after: Option<Duration>,
}

impl Failure {
    /// The object is too large to read whole.
    pub(super) fn too_long(bytes: u64) -> Self {
        let why = format!("it has {bytes} bytes, far too large for this key: restore it");
        Self::new(StoreErrorKind::Refused, why)
    }

    pub(super) fn new(kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            retry_after: None,
        }
    }

    pub(super) fn of(access: Access, error: &object_store::Error) -> Self {
        let mut message = words_of(error);
        if is_throttling(http_status(error), &message) {
            message = format!("{}: {message}", crate::store::THROTTLED);
        }
        Self {
            kind: kind_of(access, error, &message),
            message: shown(&message).chars().take(MESSAGE_CHARS_MAX).collect(),
            retry_after: find::<Told>(error).map(|told| told.wait),
        }
    }
}

/// The elements of an S3 error response that are kept, in this order.
const SHOWN: [&str; 3] = ["Code", "Message", "RequestId"];

/// Reduces an S3 error body to the [`SHOWN`] elements, to keep secrets out of logs. S3 echoes an expired token, and
/// after a signature mismatch the whole signed request, including the token.
fn shown(words: &str) -> String {
    let Some((before, answer)) = words.split_once("<Error>") else {
        return words.to_owned();
    };
    let (answer, after) = answer.split_once("</Error>").unwrap_or((answer, ""));
    let before = before.split("<?xml").next().unwrap_or_default();
    let part = |name: &str| {
        let (_, rest) = answer.split_once(&format!("<{name}>"))?;
        Some(rest.split('<').next().unwrap_or_default().trim())
    };
    let parts: Vec<&str> = SHOWN.iter().filter_map(|name| part(name)).collect();
    format!("{before}{}{}", parts.join(": "), shown(after))
}

/// Whether a failed request could have modified the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

impl Access {
    /// The error kind for a request that may or may not have reached the store.
    pub(super) fn unclear(self) -> StoreErrorKind {
        match self {
            Self::Read => StoreErrorKind::Retry,
            Self::Write => StoreErrorKind::Unknown,
        }
    }
}

fn kind_of(access: Access, error: &object_store::Error, message: &str) -> StoreErrorKind {
    if let Some(credentials) = find::<super::aws_credentials::LoadError>(error) {
        // No request was sent.
        return if credentials.is_temporary {
            StoreErrorKind::Retry
        } else {
            StoreErrorKind::Refused
        };
    }
    if find::<super::retry_after::WrongRegion>(error).is_some() {
        return StoreErrorKind::Refused;
    }
    if let Some(status) = http_status(error) {
        return kind_of_status(access, status, message);
    }
    if let Some(http) = find::<HttpError>(error) {
        return match http.kind() {
            // The connect failed, so the request was never sent.
            HttpErrorKind::Connect => StoreErrorKind::Retry,
            _ => access.unclear(),
        };
    }
    match error {
        object_store::Error::NotFound { .. } => StoreErrorKind::NotFound,
        object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. } => {
            StoreErrorKind::Conflict
        }
        object_store::Error::NotSupported { .. } | object_store::Error::NotImplemented { .. } => {
            StoreErrorKind::Unsupported
        }
        object_store::Error::InvalidPath { .. }
        | object_store::Error::PermissionDenied { .. }
        | object_store::Error::Unauthenticated { .. }
        | object_store::Error::UnknownConfigurationKey { .. } => StoreErrorKind::Refused,
        // The in-memory store's only other error is an invalid range.
        object_store::Error::Generic {
            store: "InMemory", ..
        } => StoreErrorKind::Refused,
        _ if message.contains("redirect without LOCATION") => StoreErrorKind::Refused,
        // The store ignored the range and returned the whole object.
        _ if message.contains("non-partial response") => StoreErrorKind::Unsupported,
        _ => access.unclear(),
    }
}

/// GCS and R2 throttle with 429, S3 with 503 `SlowDown` and Azure with 503 `ServerBusy`. Any other 503 is an outage.
fn is_throttling(status: Option<u16>, message: &str) -> bool {
    status == Some(429)
        || status == Some(503)
            && ["<Code>SlowDown<", "<Code>ServerBusy<"]
                .iter()
                .any(|code| message.contains(code))
}

fn kind_of_status(access: Access, status: u16, message: &str) -> StoreErrorKind {
    let says = |codes: &[&str]| codes.iter().any(|code| message.contains(code));
    match status {
        // A success status with an error in the body.
        200..=299 => access.unclear(),
        304 | 412 => StoreErrorKind::Conflict,
        400 if says(&["RequestTimeout"]) => access.unclear(),
        // The body was damaged in transit.
        400 if says(&["BadDigest", "XAmzContentSHA256Mismatch"]) => StoreErrorKind::Retry,
        // A proxy, a missing bucket or a wrong path also gives 404, which says nothing about the object (protocol
        // rule 16).
        404 if says(&["NoSuchKey", "BlobNotFound"]) => StoreErrorKind::NotFound,
        408 | 425 | 429 => access.unclear(),
        // Rejected because another conditional request was in progress.
        409 if says(&["ConditionalRequestConflict", "OperationAborted"]) => StoreErrorKind::Retry,
        409 => StoreErrorKind::Conflict,
        501 => StoreErrorKind::Unsupported,
        // The store is full.
        507 => StoreErrorKind::Refused,
        500..=599 => access.unclear(),
        _ => StoreErrorKind::Refused,
    }
}

/// The HTTP status of the response, if there was one.
pub(super) fn http_status(error: &object_store::Error) -> Option<u16> {
    if let Some(told) = find::<Told>(error) {
        return Some(told.status);
    }
    chain(error).find_map(|error| {
        let text = error.to_string();
        if text.starts_with("Server returned error response") {
            return Some(200);
        }
        // Azure deletes in batches, and reports each part's status in the body. The library handles a 404 there.
        if text.starts_with("Bulk delete request failed") {
            return text
                .rsplit_once("(code: ")?
                .1
                .get(..3)?
                .parse()
                .ok()
                .filter(|it| *it != 404);
        }
        let status = text.strip_prefix("Server returned non-2xx status code: ")?;
        status.get(..3)?.parse().ok()
    })
}

/// The error's message followed by its causes. The library says only "error sending request", and a DNS or certificate
/// failure appears further down the chain.
pub(super) fn words_of(error: &(dyn Error + 'static)) -> String {
    let mut words = error.to_string();
    for cause in chain(error).skip(1) {
        let cause = cause.to_string();
        if !words.contains(&cause) {
            words.push_str(": ");
            words.push_str(&cause);
        }
    }
    if words.contains("invalid peer certificate") {
        words.push_str("; for a private CA, set `aws.ca_bundle` or SSL_CERT_FILE");
    }
    words
}

pub(super) fn find<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    chain(error).find_map(|error| error.downcast_ref())
}

fn chain<'a>(first: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(first), |&error| error.source())
}
