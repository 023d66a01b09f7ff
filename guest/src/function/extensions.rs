//! The state of the AWS Lambda Extensions API (2020-01-01).

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::{fs, io};

use blixard_guest::protocol::Invocation;
use serde_json::{Value, json};

use super::http::{Connection, Headers};

const DIRECTORY: &str = "/opt/extensions";
/// As in Lambda.
const EXTENSIONS_MAX: usize = 10;
const BODY_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Extensions {
    /// An extension's identifier is its position.
    registered: Vec<Extension>,
    /// The response to a registration.
    function: Value,
}

struct Extension {
    wants_invocations: bool,
    /// The connection that has requested the next event.
    waiting: Option<Connection>,
}

/// The programs to start before the runtime.
pub(super) fn programs() -> Vec<String> {
    let paths = fs::read_dir(DIRECTORY)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path());
    let is_program = |it: fs::Metadata| it.is_file() && it.permissions().mode() & 0o111 != 0;
    paths
        .filter(|it| it.metadata().is_ok_and(is_program))
        .map(|it| it.display().to_string())
        .collect()
}

impl Extensions {
    pub(super) fn new(env: &BTreeMap<String, String>) -> Self {
        Self {
            registered: Vec::new(),
            function: json!({
                "functionName": env.get("AWS_LAMBDA_FUNCTION_NAME"),
                "functionVersion": env.get("AWS_LAMBDA_FUNCTION_VERSION"),
                "handler": env.get("_HANDLER"),
            }),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.registered.len()
    }

    pub(super) fn are_idle(&self) -> bool {
        self.registered.iter().all(|it| it.waiting.is_some())
    }

    /// Serves a request that is not for the Runtime API. Returns the connection if it is free again.
    pub(super) fn serve(
        &mut self,
        path: &str,
        headers: &Headers,
        mut connection: Connection,
    ) -> io::Result<Option<Connection>> {
        let mut buffer = vec![0; BODY_BYTES_MAX];
        let mut body = io::Cursor::new(&mut buffer[..]);
        connection.copy_body(headers, &mut body, |_| Ok(()))?;
        let sender = headers
            .get("lambda-extension-identifier")
            .and_then(|it| it.rsplit('-').next()?.parse::<usize>().ok());
        match (path.trim_start_matches("/2020-01-01/extension/"), sender) {
            ("register", _) if self.count() < EXTENSIONS_MAX => {
                let request: Value = serde_json::Deserializer::from_slice(&buffer).into_iter().next().unwrap_or(Ok(Value::Null))?;
                let header = format!("Lambda-Extension-Identifier: 00000000-0000-4000-8000-{:012}\r\n", self.count());
                self.registered.push(Extension {
                    wants_invocations: request["events"].as_array().is_some_and(|it| it.contains(&"INVOKE".into())),
                    waiting: None,
                });
                connection.respond("200 OK", &header, self.function.to_string().as_bytes())?;
            }
            ("event/next", Some(index)) if index < self.count() => {
                self.registered[index].waiting = Some(connection);
                return Ok(None);
            }
            // The extension exits next.
            ("init/error" | "exit/error", _) => connection.respond("202 Accepted", "", br#"{"status":"OK"}"#)?,
            // Extensions know this response from Lambda's emulator, and carry on.
            ("/2020-08-15/logs" | "/2022-07-01/telemetry", _) => connection.respond(
                "202 Accepted",
                "",
                br#"{"errorType":"Telemetry.NotSupported","errorMessage":"read the logs with `blixard fn logs`"}"#,
            )?,
            _ => connection.respond("403 Forbidden", "", br#"{"errorType":"Extension.InvalidRequest"}"#)?,
        }
        Ok(Some(connection))
    }

    /// Returns the connections that got the event.
    pub(super) fn announce(&mut self, invocation: &Invocation) -> Vec<Connection> {
        let event = json!({
            "eventType": "INVOKE",
            "deadlineMs": invocation.deadline_ms,
            "requestId": invocation.id,
            "invokedFunctionArn": invocation.arn.lines().next(),
        });
        let header = format!("Lambda-Extension-Event-Identifier: {}\r\n", invocation.id);
        let subscribed = self.registered.iter_mut().filter(|it| it.wants_invocations);
        subscribed
            .filter_map(|it| it.waiting.take())
            .filter(|it| {
                it.respond("200 OK", &header, event.to_string().as_bytes())
                    .is_ok()
            })
            .collect()
    }
}
