//! The service `process.Process`: commands and terminals.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use blixard_guest::calls::{Call, Job, Selector};
use blixard_guest::protocol::{Process, TerminalSize};
use serde::Deserialize;
use serde_json::{Value, json};

use super::connect::{self, Input};
use super::{Guest, Result, unsupported};
use orchestrator_service::{ApiError, Output};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Start {
    process: Command,
    pty: Option<Terminal>,
    tag: Option<String>,
    stdin: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Command {
    cmd: String,
    args: Vec<String>,
    envs: BTreeMap<String, String>,
    cwd: String,
}

#[derive(Clone, Copy, Deserialize)]
struct Terminal {
    size: Size,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct Size {
    cols: u16,
    rows: u16,
}

/// The request of each method that acts on one process.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Action {
    process: Selector,
    pty: Option<Terminal>,
    input: Option<Data>,
    signal: Option<String>,
}

#[derive(Deserialize)]
struct Data {
    #[serde(alias = "pty")]
    stdin: String,
}

#[derive(Deserialize)]
struct InputEvent {
    start: Option<Action>,
    #[serde(default)]
    data: BTreeMap<String, Data>,
}

pub(super) async fn serve(guest: &Guest, method: &str, input: Input) -> Result<Response> {
    match method {
        "Start" => start(guest, input.only().await?).await,
        "Connect" => {
            follow(
                guest,
                Call::Find(input.only::<Action>().await?.process),
                Process::default(),
            )
            .await
        }
        "StreamInput" => stream_input(guest, input).await,
        "List" => {
            input.only::<Value>().await?;
            let jobs = guest.call(Call::Jobs).await?.all().await?;
            Ok(
                Json(json!({"processes": Value::from_iter(jobs.iter().map(describe))}))
                    .into_response(),
            )
        }
        _ => act(guest, method, input.only().await?)
            .await
            .map(|()| Json(json!({})).into_response()),
    }
}

async fn start(
    guest: &Guest,
    Start {
        process,
        pty,
        tag,
        stdin,
    }: Start,
) -> Result<Response> {
    let own = [
        ("E2B_SANDBOX", "true"),
        ("E2B_SANDBOX_ID", guest.vm.local()),
        ("E2B_TEMPLATE_ID", &guest.sandbox.template),
    ];
    let process = Process {
        command: [vec![process.cmd], process.args].concat(),
        env: own
            .into_iter()
            .map(|it| (it.0.to_owned(), it.1.to_owned()))
            .chain(guest.sandbox.env.clone())
            .chain(process.envs)
            .collect(),
        directory: Some(process.cwd),
        user: guest.user.clone(),
    };
    follow(
        guest,
        Call::Start {
            tag,
            has_stdin: stdin.unwrap_or(true),
            terminal: pty.map(Terminal::size),
        },
        process,
    )
    .await
}

async fn follow(guest: &Guest, call: Call, process: Process) -> Result<Response> {
    let mut output = guest.node.follow_job(&guest.vm, &call, process).await?;
    let stdout = if output.job.has_terminal {
        "pty"
    } else {
        "stdout"
    };
    Ok(connect::stream(
        guest,
        &json!({"event": {"keepalive": {}}}),
        |client| async move {
            client
                .send(json!({"event": {"start": {"pid": output.job.pid}}}))
                .await;
            let code = loop {
                let (stream, data) = match output.next().await? {
                    Output::Stdout(data) => (stdout, data),
                    Output::Stderr(data) => ("stderr", data),
                    Output::Exit(code) => break code,
                };
                client
                    .send(json!({"event": {"data": {stream: BASE64_STANDARD.encode(data)}}}))
                    .await;
            };
            let status = format!("exit status {code}");
            client.send(json!({"event": {"end": {"exitCode": code, "exited": true, "status": status, "error": (code != 0).then_some(&status)}}})).await;
            Ok(())
        },
    ))
}

async fn act(
    guest: &Guest,
    method: &str,
    Action {
        process,
        pty,
        input,
        signal,
    }: Action,
) -> Result<()> {
    let call = match (method, pty, signal.as_deref()) {
        ("SendInput", ..) => Call::Input(process),
        ("CloseStdin", ..) => Call::CloseStdin(process),
        ("Update", Some(terminal), _) => Call::Resize(process, terminal.size()),
        ("SendSignal", _, Some("SIGNAL_SIGKILL")) => Call::Signal(process, 9),
        ("SendSignal", _, Some("SIGNAL_SIGTERM")) => Call::Signal(process, 15),
        _ => {
            return Err(unsupported(format_args!(
                "this call of process.Process/{method}"
            )));
        }
    };
    let mut call = guest.call(call).await?;
    if let Some(data) = input {
        call.send(&data.bytes()?).await?;
    }
    call.finish().await
}

async fn stream_input(guest: &Guest, mut input: Input) -> Result<Response> {
    let start = input.next::<InputEvent>().await?.and_then(|it| it.start);
    let mut call = guest
        .call(Call::Input(
            start
                .ok_or_else(|| ApiError::invalid("the first message must name the process"))?
                .process,
        ))
        .await?;
    while let Some(event) = input.next::<InputEvent>().await? {
        for data in event.data.values() {
            call.send(&data.bytes()?).await?;
        }
    }
    call.finish().await.map(|()| connect::acknowledge())
}

fn describe(job: &Job) -> Value {
    let Process {
        command,
        env,
        directory,
        ..
    } = &job.process;
    let config = json!({"cmd": command.first(), "args": command.get(1..), "envs": env, "cwd": directory.as_ref().filter(|it| !it.is_empty())});
    json!({"pid": job.pid, "tag": job.tag, "config": config})
}

impl Terminal {
    fn size(self) -> TerminalSize {
        TerminalSize {
            rows: self.size.rows,
            columns: self.size.cols,
        }
    }
}

impl Data {
    fn bytes(&self) -> Result<Vec<u8>> {
        BASE64_STANDARD
            .decode(&self.stdin)
            .map_err(ApiError::invalid)
    }
}
