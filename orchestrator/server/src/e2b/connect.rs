//! The Connect protocol with JSON. A message of a stream follows a flag byte and its big-endian length.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{Guest, Result, parse, text, unsupported};
use orchestrator_runtime::tasks::Task;
use orchestrator_service::ApiError;

const STREAM_TYPE: &str = "application/connect+json";
const END_OF_STREAM: u8 = 2;
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Below the idle timeout of common load balancers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The messages of a request.
pub(super) struct Input {
    body: futures_util::stream::Fuse<BodyDataStream>,
    is_stream: bool,
    buffer: Vec<u8>,
}

pub(super) struct Sender(mpsc::Sender<Vec<u8>>);

impl Input {
    pub(super) fn new(request: Request) -> Result<Self> {
        let is_stream = match text(request.headers(), "content-type")
            .and_then(|it| it.split(';').next())
            .unwrap_or_default()
        {
            STREAM_TYPE => true,
            "application/json" => false,
            other => {
                return Err(unsupported(format_args!(
                    "the content type `{other}`; send JSON"
                )));
            }
        };
        Ok(Self {
            body: request.into_body().into_data_stream().fuse(),
            is_stream,
            buffer: Vec::new(),
        })
    }

    /// Reads to the end, which lets the client reuse its connection.
    pub(super) async fn only<T: DeserializeOwned>(mut self) -> Result<T> {
        while self.fill().await? {}
        match self.is_stream {
            true => self
                .next()
                .await?
                .ok_or_else(|| ApiError::invalid("the request has no message")),
            false => parse(&self.buffer),
        }
    }

    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        loop {
            if let Some(([flag, length @ ..], rest)) = self.buffer.split_first_chunk::<5>()
                && let Some((message, rest)) =
                    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
            {
                let message = if *flag == 0 {
                    parse(message)
                } else {
                    Err(unsupported("compressed messages"))
                };
                self.buffer = rest.to_vec();
                return message.map(Some);
            } else if !self.fill().await? {
                return self
                    .buffer
                    .is_empty()
                    .then_some(None)
                    .ok_or_else(|| ApiError::invalid("the last message is incomplete"));
            }
        }
    }

    async fn fill(&mut self) -> Result<bool> {
        let chunk = self
            .body
            .next()
            .await
            .transpose()
            .map_err(ApiError::invalid)?;
        self.buffer
            .extend_from_slice(chunk.as_deref().unwrap_or_default());
        (self.buffer.len() <= MESSAGE_BYTES_MAX)
            .then_some(chunk.is_some())
            .ok_or_else(|| ApiError::invalid("a message has at most 16 MiB; send it in parts"))
    }
}

impl Sender {
    pub(super) async fn send(&self, message: Value) {
        self.0.send(frame(0, &message)).await.ok();
    }
}

/// Streams the messages of `work`, which stops when the client disconnects.
pub(super) fn stream<F: Future<Output = Result<()>> + Send + 'static>(
    guest: &Guest,
    keepalive: &Value,
    work: impl FnOnce(Sender) -> F,
) -> Response {
    let ((sender, frames), guest) = (mpsc::channel(1), guest.clone());
    let work = Box::pin(work(Sender(sender.clone())));
    let task = Task::spawn(async move {
        let end = match timeout(
            guest
                .timeout_ms
                .map_or(Duration::MAX, Duration::from_millis),
            work,
        )
        .await
        {
            Ok(Ok(())) => json!({}),
            Ok(Err(it)) => json!({"error": error(&guest.explain(it))}),
            Err(_late) => {
                json!({"error": {"code": "deadline_exceeded", "message": "the stream reached its timeout"}})
            }
        };
        sender.send(frame(END_OF_STREAM, &end)).await.ok();
    });
    let body = futures_util::stream::unfold((frames, frame(0, keepalive), task), |mut it| async {
        let frame = timeout(KEEPALIVE_INTERVAL, it.0.recv())
            .await
            .unwrap_or_else(|_idle| Some(it.1.clone()))?;
        Some((Ok::<_, Infallible>(frame), it))
    });
    (
        [(CONTENT_TYPE, STREAM_TYPE)],
        [("x-accel-buffering", "no")],
        Body::from_stream(body),
    )
        .into_response()
}

/// The response to a stream from the client.
pub(super) fn acknowledge() -> Response {
    (
        [(CONTENT_TYPE, STREAM_TYPE)],
        [0, END_OF_STREAM].map(|it| frame(it, &json!({}))).concat(),
    )
        .into_response()
}

pub(super) fn error(error: &ApiError) -> Value {
    let code = match error.status.as_u16() {
        400 => "invalid_argument",
        401 => "unauthenticated",
        404 => "not_found",
        409 => "already_exists",
        429 => "resource_exhausted",
        501 => "unimplemented",
        410 | 502 | 503 => "unavailable",
        _ => "internal",
    };
    json!({"code": code, "message": error.message})
}

/// A client of a stream reads an error only from its last message.
pub(super) fn failed_stream(why: &ApiError) -> Response {
    (
        [(CONTENT_TYPE, STREAM_TYPE)],
        frame(END_OF_STREAM, &json!({"error": error(why)})),
    )
        .into_response()
}

pub(super) fn is_stream(request: &Request) -> bool {
    text(request.headers(), "content-type") == Some(STREAM_TYPE)
}

fn frame(flag: u8, message: &Value) -> Vec<u8> {
    let json = message.to_string();
    let length = u32::try_from(json.len()).expect("a message is limited");
    [&[flag], &length.to_be_bytes()[..], json.as_bytes()].concat()
}
