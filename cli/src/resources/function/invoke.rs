//! `blixard fn invoke`, on a cluster or on a temporary node.

use std::io::{self, Read as _};

use base64::Engine as _;
use blixard_manifest::Root;
use blixard_manifest::function::Package;

use blixard_api::function::{FunctionRef, FunctionSpec, PAYLOAD_BYTES_MAX};
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use super::options::Build;
use crate::host::TemporaryNode;
use crate::{Context, Ended, Failure, output};

#[derive(Debug, Args)]
pub(crate) struct Invoke {
    /// NAME, NAME:ALIAS or NAME:VERSION; with --local, the source as for `deploy`
    function: String,
    /// The event: JSON, @FILE, or `-` for standard input
    #[arg(
        short,
        long,
        alias = "payload",
        value_name = "JSON",
        default_value = "{}"
    )]
    data: String,
    /// Queue the event and return
    #[arg(long = "async", conflicts_with = "local")]
    is_async: bool,
    /// Also print the end of the function's output
    #[arg(long)]
    logs: bool,
    /// Run the source once in a microVM on this host, without a cluster
    #[arg(long)]
    local: bool,
    #[command(flatten, next_help_heading = "Options for --local")]
    build: Build,
}

impl Invoke {
    pub(super) async fn run(mut self, context: &Context) -> Ended {
        let event = self
            .event()
            .map_err(|error| Failure::unusable(format!("--data: {error}")))?;
        if !self.local {
            if self.build != Build::default() {
                return Err(Failure::unusable(
                    "these options belong to a version; pass them to `blixard fn deploy`, or add --local",
                ));
            }
            let function = self.function.parse::<FunctionRef>().map_err(|error| {
                Failure::unusable(format!("{error}; to run a file, add --local"))
            })?;
            return self.send(context, &function, event).await;
        }
        let mut spec = Box::<FunctionSpec>::default();
        (spec.name, spec.source) = (
            "local".parse().expect("a valid name"),
            Some(self.function.clone()),
        );
        std::mem::take(&mut self.build).apply(&mut spec)?;
        let package = Package::new(spec, &FunctionSpec::default(), &Root::working_directory())
            .map_err(Failure::unusable)?;
        let work = async {
            let node = TemporaryNode::start().await.map_err(|error| {
                Failure::refused(format!("cannot start a temporary node: {error}"))
            })?;
            let context = Context {
                node: node.client().into(),
                json: context.json,
            };
            Box::pin(package.deploy(&context, 100)).await?;
            self.send(&context, &package.spec.name.clone().into(), event)
                .await
        };
        tokio::select! {
            ended = work => ended,
            _ = tokio::signal::ctrl_c() => Err(Failure::refused("interrupted")),
        }
    }

    fn event(&self) -> io::Result<Vec<u8>> {
        let (mut event, limit) = (Vec::new(), PAYLOAD_BYTES_MAX as u64 + 1);
        match (self.data.as_str(), self.data.strip_prefix('@')) {
            ("-" | "@-", _) => io::stdin().take(limit).read_to_end(&mut event)?,
            (_, Some(file)) => std::fs::File::open(file)?
                .take(limit)
                .read_to_end(&mut event)?,
            (text, None) => text.as_bytes().read_to_end(&mut event)?,
        };
        if event.len() > PAYLOAD_BYTES_MAX {
            return Err(io::Error::other(
                "the event exceeds the limit of 6 MiB; store the data elsewhere and pass a reference",
            ));
        }
        let event = event.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&event);
        serde_json::from_slice::<serde::de::IgnoredAny>(event)
            .map_err(|error| io::Error::other(format!("the event is not valid JSON: {error}")))?;
        Ok(event.to_vec())
    }

    async fn send(&self, context: &Context, function: &FunctionRef, event: Vec<u8>) -> Ended {
        let request = hyper::Request::post(format!("/2015-03-31/functions/{function}/invocations"))
            .header("x-amz-log-type", "Tail")
            .header(
                "x-amz-invocation-type",
                if self.is_async {
                    "Event"
                } else {
                    "RequestResponse"
                },
            );
        let response = context
            .node
            .send(request.body(event.into()).map_err(interrupted)?)
            .await?
            .map_err(interrupted)?;
        self.print(context, function, response).await
    }

    async fn print(
        &self,
        context: &Context,
        function: &FunctionRef,
        response: Response<Incoming>,
    ) -> Ended {
        let (head, mut body) = response.into_parts();
        let header = |name| head.headers.get(name).and_then(|it| it.to_str().ok());
        let (has_failed, id) = (
            header("x-amz-function-error").is_some(),
            header("x-amzn-requestid").unwrap_or_default(),
        );
        let log = base64::prelude::BASE64_STANDARD
            .decode(header("x-amz-log-result").unwrap_or_default())
            .unwrap_or_default();
        let log = plain(&String::from_utf8_lossy(&log));
        if !context.json && !log.is_empty() && (self.logs || self.local || has_failed) {
            output::notice(log.trim_end());
        }
        if head.status == StatusCode::OK && !has_failed && !context.json {
            while let Some(frame) = body.frame().await {
                output::bytes(&frame.map_err(interrupted)?.into_data().unwrap_or_default());
            }
            output::line("");
            return Ok(());
        }
        let body = body.collect().await.map_err(interrupted)?.to_bytes();
        let payload: Value =
            serde_json::from_slice(&body).unwrap_or_else(|_| String::from_utf8_lossy(&body).into());
        let field = |path| payload.pointer(path).and_then(Value::as_str).map(plain);
        if !head.status.is_success() {
            return Err(Failure::refused(
                field("/message")
                    .or(field("/error/message"))
                    .unwrap_or_else(|| head.status.to_string()),
            ));
        }
        if context.json {
            let version = header("x-amz-executed-version").and_then(|it| it.parse::<u32>().ok());
            output::json(
                &json!({"id": id, "version": version, "start": header("x-blixard-start"), "failed": has_failed, "response": payload, "log": log}),
            );
        } else if self.is_async {
            output::line(&format!("{function}: queued as {id}"));
        }
        match has_failed {
            true => Err(Failure::refused(format!(
                "function `{function}` failed with {}: {}",
                field("/errorType").unwrap_or("an error".to_owned()),
                field("/errorMessage").unwrap_or_else(|| payload.to_string())
            ))),
            false => Ok(()),
        }
    }
}

/// Removes escape codes from a function's text.
fn plain(text: &str) -> String {
    text.replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace(|it: char| it.is_control() && !"\n\t".contains(it), "")
}

fn interrupted(error: impl std::fmt::Display) -> Failure {
    Failure::refused(format!(
        "the invocation was interrupted ({error}); see `blixard fn logs`"
    ))
}
