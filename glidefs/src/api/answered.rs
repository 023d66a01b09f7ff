//! Makes requests idempotent by id (`?request_id=7f3e`). A retry gets the original response and has no further effect,
//! so a client that lost a response can retry safely, whatever has happened since.
//!
//! The last [`ANSWERS_MAX`] responses are kept in memory. Requests that create something in the store (a snapshot,
//! fork, group or key) carry their id in the body instead, which any node can recognize at any time.

use std::collections::VecDeque;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use world::sync::Semaphore;

use super::Api;
use super::error::ApiError;
use crate::control::Reason;

/// Responses kept. One more evicts the oldest.
const ANSWERS_MAX: usize = 4096;
/// A larger response is sent but not kept.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const PARAMETER: &str = "request_id=";

type Key = blake3::Hash;

#[expect(
    clippy::disallowed_types,
    reason = "edge: requests run on several threads, and nothing is awaited under it"
)]
type Table = std::sync::Mutex<VecDeque<Known>>;

/// Recent requests that had an id, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct Answered(Arc<Table>);

#[derive(Debug)]
struct Known {
    key: Key,
    /// Makes a duplicate of a request in progress wait for its response.
    turn: Arc<Semaphore>,
    answer: Option<Bytes>,
}

impl Answered {
    fn turn(&self, key: Key) -> Arc<Semaphore> {
        let mut known = self.0.lock().expect("nobody panics under it");
        if let Some(found) = known.iter().find(|it| it.key == key) {
            return Arc::clone(&found.turn);
        }
        if known.len() == ANSWERS_MAX {
            known.pop_front();
        }
        let turn = Arc::new(Semaphore::new(1));
        known.push_back(Known {
            key,
            turn: Arc::clone(&turn),
            answer: None,
        });
        turn
    }

    fn answer(&self, key: Key) -> Option<Bytes> {
        let known = self.0.lock().expect("nobody panics under it");
        let found = known.iter().find(|it| it.key == key)?;
        found.answer.clone()
    }

    fn keep(&self, key: Key, answer: Bytes) {
        let mut known = self.0.lock().expect("nobody panics under it");
        if let Some(found) = known.iter_mut().find(|it| it.key == key) {
            found.answer = Some(answer);
        }
    }
}

/// Middleware that replays the response of a request that has already succeeded, and runs all other requests.
pub(super) async fn once(State(api): State<Api>, request: Request, next: Next) -> Response {
    let query = request.uri().query().unwrap_or_default();
    let id = query.split('&').find_map(|it| it.strip_prefix(PARAMETER));
    // Purges track their own request ids, together with the final outcome.
    let is_purge = query.split('&').any(|it| it == "purge=true");
    let Some(id) = id.filter(|_| !is_purge).map(str::to_owned) else {
        return next.run(request).await;
    };
    if id.is_empty() {
        let text = "`request_id` is empty; omit it, or use a unique value for each request";
        return ApiError::invalid(text).into_response();
    }
    let (mut parts, body) = request.into_parts();
    // A retry of these runs again, because it must also cover the writes made since the first attempt.
    let is_of_now = ["/drain", "/prepare"];
    if is_of_now.iter().any(|it| parts.uri.path().ends_with(it)) {
        parts.uri = without_id(&parts.uri);
        return next.run(Request::from_parts(parts, body)).await;
    }
    let whole = Request::from_parts(parts.clone(), body);
    let body = match Bytes::from_request(whole, &()).await {
        Ok(body) => body,
        Err(error) => return ApiError::from(error).into_response(),
    };
    let asked = format!("{} {}\n", parts.method, parts.uri);
    let key = blake3::hash(&[asked.as_bytes(), &body].concat());
    let turn = api.answered.turn(key);
    let _turn = turn.acquire().await.expect("never closed");
    if let Some(answer) = api.answered.answer(key) {
        return json(answer);
    }
    parts.uri = without_id(&parts.uri);
    let response = next.run(Request::from_parts(parts, Body::from(body))).await;
    // A rejected or failed request had no effect, so its retry must run again.
    if response.status() != StatusCode::OK {
        return response;
    }
    match to_bytes(response.into_body(), usize::MAX).await {
        Ok(answer) => {
            if answer.len() <= ANSWER_BYTES_MAX {
                api.answered.keep(key, answer.clone());
            }
            json(answer)
        }
        Err(error) => ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            Reason::Failed,
            error.to_string(),
        )
        .into_response(),
    }
}

fn json(answer: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], answer).into_response()
}

/// Removes `request_id`, which the handlers do not need.
fn without_id(uri: &Uri) -> Uri {
    let query = uri.query().unwrap_or_default().split('&');
    let rest: Vec<&str> = query.filter(|it| !it.starts_with(PARAMETER)).collect();
    let path = match rest.is_empty() {
        true => uri.path().to_owned(),
        false => format!("{}?{}", uri.path(), rest.join("&")),
    };
    path.parse().expect("a part of a legal address is one")
}
