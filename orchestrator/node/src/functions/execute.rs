//! Runs one invocation on an instance of this node, and enforces its limits.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use blixard_api::function::{LogRecord, PAYLOAD_BYTES_MAX, Start, Version};
use blixard_api::guest::printable;
use blixard_api::model::Name;
use blixard_guest::protocol::Outcome;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::pool::Lease;
use super::triggers::http;
use super::{
    Event, Functions, Head, Instance, InvokeError, Origin, Reply, deadline, history, lock,
};
use orchestrator_runtime::clock::now_ms;

/// Only the end of an invocation's output is kept.
const LOG_BYTES_MAX: usize = 64 << 10;
const LOG_TAIL_BYTES: usize = 4096;
pub(super) const INIT_WAIT_MAX: Duration = Duration::from_secs(120);

/// Why an instance cannot finish an invocation.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The handler has not seen the event.
    #[error("cannot start an instance: {0}")]
    NotStarted(String),
    #[error("the runtime ended without a complete response ({0})")]
    Exited(String),
    #[error("the function ran out of memory; deploy it with more --memory")]
    OutOfMemory,
    #[error("the function timed out after {0} s; deploy it with a longer --timeout")]
    TimedOut(u32),
    #[error("the response exceeds the limit of 6 MiB; stream it, or return a reference")]
    TooLarge,
    #[error("it did not request an event from the Lambda Runtime API within 120 s")]
    InitTimedOut,
    #[error("the result is not a valid HTTP response: {0}")]
    InvalidResponse(String),
}

/// Collects what a function produces. A streamed response goes to the caller at once.
#[derive(Debug)]
pub struct Output {
    head: Head,
    outcome: Option<Outcome>,
    pub(super) body: Vec<u8>,
    log: Log,
    caller: Option<oneshot::Sender<Result<Reply, InvokeError>>>,
    stream: Option<mpsc::Sender<io::Result<Vec<u8>>>>,
}

/// The end of a function's output. The history reads it while the function runs.
#[derive(Clone, Debug, Default)]
pub(super) struct Log(Arc<Mutex<Vec<u8>>>);

#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ErrorObject {
    error_type: Option<String>,
    error_message: Option<String>,
}

impl Functions {
    /// The invocation finishes even if the caller goes away, so that the instance stays usable.
    pub(super) async fn execute(
        self: &Arc<Self>,
        lease: Lease,
        version: &Version,
        event: &Event,
    ) -> Result<Reply, InvokeError> {
        let start = lease.instance.as_ref().map_or(Start::Cold, |it| {
            if it.is_paused {
                Start::Resumed
            } else {
                Start::Warm
            }
        });
        let (caller, reply) = oneshot::channel();
        let output = Output {
            caller: Some(caller),
            ..Output::new(version.number, start)
        };
        tokio::spawn(Arc::clone(self).complete(lease, version.clone(), event.clone(), output));
        reply
            .await
            .map_err(|_cancelled| InvokeError::Unavailable("the node is stopping".to_owned()))?
    }

    /// Frees the instance before it replies, so that the caller's next invocation finds it.
    async fn complete(
        self: Arc<Self>,
        lease: Lease,
        version: Version,
        event: Event,
        mut output: Output,
    ) {
        let (started, mut record) = (Instant::now(), self.new_record(event.id.clone(), &output));
        lock(&self.history).begin(&event.function.name, record.clone(), output.log.clone());
        let mut outcome = self.run_instance(lease, version, &event, &mut output).await;
        lock(&self.history).end(&output.log);
        if let Err(fault @ Fault::NotStarted(_)) = outcome {
            tracing::warn!(function = %event.function, "{fault}");
            return output.reply(Err(InvokeError::NotStarted(format!(
                "{}: {fault}",
                self.cluster.node_name()
            ))));
        }
        if event.origin == Origin::Http && output.outcome == Some(Outcome::Success) {
            outcome =
                outcome.and_then(|()| http::check(&output.body).map_err(Fault::InvalidResponse));
        }
        let error = output
            .conclude(outcome)
            .map(|it| printable(&it.replace('\n', " ")));
        record.duration_ms = started.elapsed().as_secs_f64() * 1000.0;
        (record.error, record.output) = (error.clone(), output.log_text());
        lock(&self.history).record(&event.function.name, record);
        if let Some((stream, error)) = output.stream.take().zip(error) {
            stream.send(Err(io::Error::other(error))).await.ok();
        }
        output.head.log_tail = output.log.tail();
        let reply = Reply {
            head: output.head.clone(),
            body: std::mem::take(&mut output.body).into(),
        };
        output.reply(Ok(reply));
    }

    async fn run_instance(
        &self,
        mut lease: Lease,
        version: Version,
        event: &Event,
        output: &mut Output,
    ) -> Result<(), Fault> {
        let is_new = lease.instance.is_none();
        let mut instance = match lease.instance.take() {
            Some(idle) => idle.instance,
            None => match self
                .start_instance(&event.function.name, &version, output)
                .await?
            {
                Some(instance) => instance,
                None => return Ok(()),
            },
        };
        let invoked = deadline::within(
            Duration::from_secs(version.timeout_s.into()),
            instance.paging_clock().filter(|_| is_new),
            instance.invoke(event, output),
        )
        .await;
        invoked.unwrap_or(Err(Fault::TimedOut(version.timeout_s)))?;
        lease.finish(instance, version);
        Ok(())
    }

    /// Returns `None` if the function failed to initialize. The output then has its error.
    pub(super) async fn start_instance(
        &self,
        name: &Name,
        version: &Version,
        output: &mut Output,
    ) -> Result<Option<Box<dyn Instance>>, Fault> {
        let started = self.driver.start(version, self.setup(name, version)).await;
        let mut instance = started.map_err(|error| Fault::NotStarted(error.to_string()))?;
        timeout(INIT_WAIT_MAX, instance.initialize(output))
            .await
            .unwrap_or(Err(Fault::InitTimedOut))?;
        Ok((output.outcome != Some(Outcome::Error)).then_some(instance))
    }

    /// Logs an initialization that was not a part of an invocation, if it has anything to say.
    pub fn record_init(&self, name: &Name, output: &Output, took: Duration, error: Option<String>) {
        let mut record = self.new_record(history::INIT_ID.to_owned(), output);
        (record.duration_ms, record.error, record.output) =
            (took.as_secs_f64() * 1000.0, error, output.log_text());
        if record.error.is_some() || !record.output.is_empty() {
            lock(&self.history).record(name, record);
        }
    }

    fn new_record(&self, id: String, output: &Output) -> LogRecord {
        LogRecord {
            id,
            node: self.cluster.node_name(),
            sequence: 0,
            at_ms: now_ms(),
            version: output.head.version,
            start: output.head.start,
            duration_ms: 0.0,
            error: None,
            output: String::new(),
        }
    }
}

impl Log {
    /// Without escape codes. Lambda runtimes separate the lines of one message by carriage returns.
    pub(super) fn text(&self) -> String {
        plain(
            &String::from_utf8_lossy(&lock(&self.0))
                .replace("\r\n", "\n")
                .replace('\r', "\n"),
        )
    }

    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn tail(&self) -> String {
        let log = lock(&self.0);
        BASE64_STANDARD.encode(&log[log.len().saturating_sub(LOG_TAIL_BYTES)..])
    }
}

impl Output {
    pub(super) fn new(version: u32, start: Start) -> Self {
        Self {
            head: Head {
                version,
                start,
                error: None,
                stream: None,
                log_tail: String::new(),
            },
            outcome: None,
            body: Vec::new(),
            log: Log::default(),
            caller: None,
            stream: None,
        }
    }

    pub fn begin(&mut self, outcome: Outcome) -> Result<(), Fault> {
        match &outcome {
            Outcome::Exited { status } => return Err(Fault::Exited(printable(status))),
            Outcome::OutOfMemory => return Err(Fault::OutOfMemory),
            Outcome::Stream { content_type } if self.caller.is_some() => {
                let (stream, mut chunks) = mpsc::channel(4);
                let head = Head {
                    stream: Some(printable(content_type)),
                    ..self.head.clone()
                };
                self.stream = Some(stream);
                self.reply(Ok(Reply {
                    head,
                    body: Body::from_stream(futures_util::stream::poll_fn(move |it| {
                        chunks.poll_recv(it)
                    })),
                }));
            }
            _ => {}
        }
        self.outcome = Some(outcome);
        Ok(())
    }

    pub async fn write(&mut self, data: Vec<u8>) -> Result<(), Fault> {
        // The error that ends a stream is not a part of it.
        match self
            .stream
            .as_ref()
            .filter(|_| self.outcome != Some(Outcome::Error))
        {
            Some(stream) => drop(stream.send(Ok(data)).await),
            None if self.body.len() + data.len() > PAYLOAD_BYTES_MAX => {
                return Err(Fault::TooLarge);
            }
            None => self.body.extend(data),
        }
        Ok(())
    }

    pub(super) fn log(&mut self, data: &[u8]) {
        let mut log = lock(&self.log.0);
        log.extend(data);
        let excess = log.len().saturating_sub(LOG_BYTES_MAX);
        log.drain(..excess);
    }

    pub(super) fn log_text(&self) -> String {
        self.log.text()
    }

    /// Turns a fault into an error response, with the error types of AWS Lambda. Returns the error, if there is one.
    pub(super) fn conclude(&mut self, outcome: Result<(), Fault>) -> Option<String> {
        if let Err(fault) = outcome {
            let kind = match fault {
                Fault::NotStarted(_) | Fault::Exited(_) => "Runtime.ExitError",
                Fault::OutOfMemory => "Runtime.OutOfMemory",
                Fault::TimedOut(_) | Fault::InitTimedOut => "Sandbox.Timedout",
                Fault::InvalidResponse(_) => "Function.InvalidResponse",
                Fault::TooLarge => "Function.ResponseSizeTooLarge",
            };
            self.body = json!({"errorType": kind, "errorMessage": fault.to_string()})
                .to_string()
                .into();
        } else if self.outcome != Some(Outcome::Error) {
            return None;
        }
        let error: ErrorObject = serde_json::from_slice(&self.body).unwrap_or_default();
        let kind = self.head.error.insert(printable(
            error.error_type.as_deref().unwrap_or("Unhandled"),
        ));
        Some(format!(
            "{kind}: {}",
            plain(&error.error_message.unwrap_or_default())
        ))
    }

    fn reply(&mut self, reply: Result<Reply, InvokeError>) {
        if let Some(caller) = self.caller.take() {
            caller.send(reply).ok();
        }
    }
}

fn plain(text: &str) -> String {
    text.chars()
        .filter(|it| !it.is_control() || "\n\t".contains(*it))
        .take(LOG_BYTES_MAX)
        .collect()
}
