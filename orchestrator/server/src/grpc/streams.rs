//! The streaming calls. Watches and logs send a request for each update, so they end when their token is revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_api::function::LogRecord;
use blixard_api::guest;
use blixard_api::model::Name;
use blixard_api::requests::LogCursor;
use blixard_guest::protocol::{DATA_BYTES_MAX, Message, Process, Request};
use hyper::Method;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tonic::{Code, Response, Status};

use super::proto::exec_output::Output;
use super::proto::{
    ExecOutput, ExecRequest, LogChunk, LogsRequest, Reference, Resource, WatchEvent,
};
use super::{Result, Session, internal, parse};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an exec waits for a VM that is still starting.
const START_POLLS_MAX: u32 = 60;
const QUEUE_MAX: usize = 16;

pub(super) type Stream<T> = futures_util::stream::BoxStream<'static, Result<T>>;
type Sender<T> = mpsc::Sender<Result<T>>;

/// Runs `produce` until it ends or the client leaves.
pub(super) fn spawn<T: Send + 'static, F: Future<Output = Result<()>> + Send + 'static>(
    produce: impl FnOnce(Sender<T>) -> F,
) -> Response<Stream<T>> {
    let (sender, mut receiver) = mpsc::channel(QUEUE_MAX);
    let work = Box::pin(produce(sender.clone()));
    tokio::spawn(async move {
        let failure = tokio::select! {
            outcome = work => outcome.err(),
            () = sender.closed() => None,
        };
        sender.send(Err(failure?)).await.ok()
    });
    Response::new(Box::pin(futures_util::stream::poll_fn(move |cx| {
        receiver.poll_recv(cx)
    })))
}

/// Changes within one interval are merged.
pub(super) async fn watch(
    session: Session,
    target: Reference,
    mut changes: watch::Receiver<u64>,
    output: Sender<WatchEvent>,
) -> Result<()> {
    let query = if target.name.is_empty() {
        String::new()
    } else {
        format!("search={}", parse::<Name>(&target.name)?)
    };
    let (mut names, mut sent) = (BTreeSet::new(), BTreeSet::new());
    let hash = |it: &Resource| *blake3::hash(it.json.as_bytes()).as_bytes();
    loop {
        let mut all = session.list(&target.kind, &query).await?.resources;

        all.retain(|it| target.name.is_empty() || it.name == target.name);
        let old_names = std::mem::replace(
            &mut names,
            all.iter()
                .map(|it| (it.name.clone(), it.namespace.clone()))
                .collect(),
        );
        let old = std::mem::replace(&mut sent, all.iter().map(hash).collect());
        let mut events: Vec<_> = all
            .into_iter()
            .filter(|it| !old.contains(&hash(it)))
            .map(|it| (it, false))
            .collect();
        events.extend((&old_names - &names).into_iter().map(|(name, namespace)| {
            (
                Resource {
                    name,
                    namespace,
                    json: String::new(),
                },
                true,
            )
        }));
        for (resource, deleted) in events {
            output
                .send(Ok(WatchEvent {
                    resource: Some(resource),
                    deleted,
                }))
                .await
                .map_err(internal)?;
        }
        sleep(POLL_INTERVAL).await;
        changes.changed().await.map_err(internal)?;
    }
}

pub(super) async fn logs(
    session: Session,
    request: LogsRequest,
    output: Sender<LogChunk>,
) -> Result<()> {
    let (name, mut cursor, mut sequences) = (
        parse::<Name>(&request.name)?,
        LogCursor::default(),
        BTreeMap::new(),
    );
    loop {
        let data: Vec<u8> = match request.kind.as_str() {
            "vm" if !request.follow => session
                .send(Method::GET, &format!("/v1/vms/{name}/log"), String::new())
                .await?
                .1
                .into(),
            "vm" => {
                let (_, body) = session
                    .send(Method::GET, &cursor.path(&name), String::new())
                    .await?;
                let (header, data) = body.split_at(
                    body.iter()
                        .position(|it| *it == b'\n')
                        .map_or(0, |it| it + 1),
                );
                cursor = serde_json::from_slice(header).map_err(internal)?;
                data.to_vec()
            }
            "function" => {
                let records: Vec<LogRecord> = serde_json::from_value(
                    session
                        .json(
                            Method::POST,
                            &format!("/v1/functions/{name}/logs"),
                            &json!(sequences),
                        )
                        .await?,
                )
                .map_err(internal)?;
                sequences.extend(records.iter().map(|it| (it.node.clone(), it.sequence)));
                records
                    .iter()
                    .flat_map(|it| format!("{}\n", json!(it)).into_bytes())
                    .collect()
            }
            _ => return Err(Status::invalid_argument("`kind` must be vm or function")),
        };
        for chunk in data.chunks(DATA_BYTES_MAX) {
            output
                .send(Ok(LogChunk {
                    data: chunk.to_vec(),
                }))
                .await
                .map_err(internal)?;
        }
        if !request.follow {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn exec(
    session: Session,
    request: ExecRequest,
    output: Sender<ExecOutput>,
) -> Result<()> {
    let (path, mut polls) = (
        format!("/v1/vms/{}/agent", parse::<Name>(&request.vm)?),
        0..START_POLLS_MAX,
    );
    let (from_guest, mut to_guest) = loop {
        match session.upgrade(&path).await {
            Err(error) if error.code() == Code::Unavailable && polls.next().is_some() => {
                sleep(POLL_INTERVAL).await;
            }
            opened => break tokio::io::split(opened?),
        }
    };
    let _input = orchestrator_runtime::tasks::Task::spawn(async move {
        let mut messages = vec![Message::Open(Request::Exec {
            process: Process {
                command: request.command,
                ..Process::default()
            },
            terminal: None,
        })];
        messages.extend(
            request
                .stdin
                .chunks(DATA_BYTES_MAX)
                .map(|it| Message::Data(it.to_vec()))
                .chain([Message::Eof]),
        );
        for message in messages {
            guest::write(&mut to_guest, message).await.ok();
        }
    });
    let mut from_guest = tokio::io::BufReader::new(from_guest);
    loop {
        let (part, is_last) = match guest::read(&mut from_guest).await?.message {
            Message::Data(data) => (Output::Stdout(data), false),
            Message::Stderr(data) => (Output::Stderr(data), false),
            Message::Exit(code) => (Output::ExitCode(code.into()), true),
            Message::Failed(why) => return Err(Status::failed_precondition(why)),
            _ => continue,
        };
        output
            .send(Ok(ExecOutput { output: Some(part) }))
            .await
            .map_err(internal)?;
        if is_last {
            return Ok(());
        }
    }
}
