//! Evaluates a `{ event, context }:` expression in a resident `nix repl`, which is far faster than a new process.
//!
//! The expressions are constants. The event reaches them as a JSON file, and the handler's path as an environment variable.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, PipeReader, PipeWriter, Write as _};
use std::process::{Child, Stdio};

use blixard_guest::protocol::{Invocation, Message, Outcome, Process};
use serde_json::json;

use super::{report_exit, respond, spawn};
use crate::process;
use crate::session::Session;

const LOAD: &str = r#"if builtins.isFunction handler then "" else throw "the file must be a function: { event, context }: ...""#;
/// Parses only as a complete REPL input, so it turns a preceding incomplete input into a syntax error.
const RESET: &str = r#"assert true; "an imported file ends unexpectedly""#;
const CALL: &str = "builtins.toJSON (handler (builtins.fromJSON (builtins.readFile /tmp/.event)))";
const HANDLER: &str = r#"import (/var/task + "/${builtins.getEnv "_HANDLER"}")"#;

pub(super) struct Evaluator {
    child: Child,
    input: PipeWriter,
    traces: BufReader<PipeReader>,
    env: BTreeMap<String, String>,
    /// Marks our own trace lines. It is random, so a handler that traces its event cannot be made to forge one.
    marker: String,
}

impl Evaluator {
    /// Returns `None` after it has reported that the handler does not load.
    pub(super) fn start(process: Process, session: &Session) -> io::Result<Option<Self>> {
        // Check the handler with `nix eval` first: given a truncated file, the REPL would wait for more input.
        let loaded = nix(&process, "eval")?
            .args([
                "--impure",
                "--expr",
                &format!("let handler = {HANDLER}; in {LOAD}"),
            ])
            .output()?;
        if !loaded.status.success() {
            return fail(session, &String::from_utf8_lossy(&loaded.stderr)).map(|()| None);
        }
        let (env, stdin, stderr) = (process.env.clone(), io::pipe()?, io::pipe()?);
        let mut command = nix(&process, "repl")?;
        command
            .stdin(stdin.0)
            .stdout(Stdio::null())
            .stderr(stderr.1);
        let marker = std::fs::read_to_string("/proc/sys/kernel/random/uuid")?
            .trim()
            .to_owned();
        let mut evaluator = Self {
            child: spawn(command)?,
            input: stdin.1,
            traces: BufReader::new(stderr.0),
            env,
            marker,
        };
        writeln!(evaluator.input, "mark = \"{}\"", evaluator.marker)?;
        evaluator.evaluate(LOAD, session)?;
        Ok(Some(evaluator))
    }

    pub(super) fn invoke(
        &mut self,
        invocation: &Invocation,
        event: &[u8],
        session: &Session,
    ) -> io::Result<()> {
        let context = json!({
            "requestId": invocation.id,
            "deadlineMs": invocation.deadline_ms,
            "functionName": self.env.get("AWS_LAMBDA_FUNCTION_NAME"),
            "functionVersion": self.env.get("AWS_LAMBDA_FUNCTION_VERSION"),
        });
        // The host has checked that the event is one JSON value.
        std::fs::write(
            "/tmp/.event",
            [
                format!(r#"{{"context":{context},"event":"#).as_bytes(),
                event,
                b"}",
            ]
            .concat(),
        )?;
        session.send(Message::Opened)?;
        self.evaluate(CALL, session)
    }

    /// The result comes as a trace, because Nix prints those unquoted. A second trace marks the end, even after an error.
    fn evaluate(&mut self, expression: &str, session: &Session) -> io::Result<()> {
        let marker = &self.marker;
        // If an imported file ends too early, the REPL waits for more. The next line then turns that into a syntax error.
        let script = format!(
            "let handler = {HANDLER}; in builtins.trace (mark + \"=\" + ({expression})) 0\n{RESET}\nbuiltins.trace mark 0\n"
        );
        // If Nix has exited, the read below reports that.
        self.input.write_all(script.as_bytes()).ok();
        let (prefix, mut result, mut errors) = (format!("trace: {marker}"), None, String::new());
        for line in (&mut self.traces).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            match (line.strip_prefix(&prefix), &result) {
                (Some(""), Some(result)) => {
                    return respond(session, Outcome::Success, String::as_bytes(result));
                }
                (Some(""), None) => return fail(session, &errors),
                (Some(value), _) => result = value.strip_prefix('=').map(str::to_owned),
                (None, _) if line.starts_with("error:") || !errors.is_empty() => {
                    errors += &format!("{line}\n");
                }
                (None, _) => session
                    .writer(Message::Stderr)
                    .write_all(format!("{line}\n").as_bytes())?,
            }
        }
        session
            .writer(Message::Stderr)
            .write_all(errors.as_bytes())?;
        report_exit(&mut self.child, session)
    }
}

fn nix(process: &Process, subcommand: &str) -> io::Result<std::process::Command> {
    let mut command = process::command(Process {
        command: vec!["nix".to_owned()],
        ..process.clone()
    })?;
    command
        .args([
            "--extra-experimental-features",
            "nix-command",
            subcommand,
            "--store",
            "dummy://",
        ])
        .env("HOME", "/tmp")
        .env("TERM", "dumb");
    Ok(command)
}

fn fail(session: &Session, message: &str) -> io::Result<()> {
    let error = json!({"errorType": "Nix.EvaluationError", "errorMessage": message.trim()});
    respond(session, Outcome::Error, error.to_string().as_bytes())
}
