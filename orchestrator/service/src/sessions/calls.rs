//! Sends a [`Call`] to the agent of a VM on any node. The reply is untrusted, so its size is limited.

use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::guest::{self, printable};
use blixard_api::model::Name;
use blixard_api::requests::Options;
use blixard_guest::calls::{self, Call, Job};
use blixard_guest::protocol::{DATA_BYTES_MAX, Message, Process};
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use tokio::io::BufReader;
use tokio::time::{Instant, sleep, timeout};

use crate::{ApiError, Node, Result};
use orchestrator_state::{Phase, Wanted};

const START_WAIT_MAX: Duration = Duration::from_secs(300);
/// For a VM that has failed, or that fits on no node.
const STUCK_WAIT_MAX: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const REPLY_WAIT_MAX: Duration = Duration::from_secs(600);
const REPLY_BYTES_MAX: usize = 16 << 20;
const LINE_BYTES_MAX: usize = 512 << 10;
/// Consecutive attachments that break at once.
const ATTACH_FAILURES_MAX: u32 = 5;

/// Dropping it ends the call.
pub struct GuestCall {
    stream: BufReader<Stream>,
    unparsed: Vec<u8>,
    received_bytes: usize,
}

/// The output of a job. It continues without a gap after a migration or a restart of the VM's node daemon.
pub struct JobOutput {
    node: Node,
    vm: Name,
    pub job: Job,
    call: Option<GuestCall>,
}

pub enum Output {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Exit(u8),
}

impl Node {
    pub async fn call_guest(&self, vm: &Name, call: &Call, process: Process) -> Result<GuestCall> {
        let mut stream = BufReader::with_capacity(DATA_BYTES_MAX, self.wait_for_agent(vm).await?);
        guest::write(&mut stream, Message::Open(call.request(process)))
            .await
            .map_err(ApiError::invalid)?;
        Ok(GuestCall {
            stream,
            unparsed: Vec::new(),
            received_bytes: 0,
        })
    }

    /// For a call that starts or finds a job.
    pub async fn follow_job(
        &self,
        vm: &Name,
        call: &Call,
        process: Process,
    ) -> Result<Box<JobOutput>> {
        let job = self.call_guest(vm, call, process).await?.one().await?;
        Ok(Box::new(JobOutput {
            node: self.clone(),
            vm: vm.clone(),
            job,
            call: None,
        }))
    }

    /// Waits while the VM starts or moves, and never wakes it.
    pub async fn wait_for_agent(&self, key: &Name) -> Result<Stream> {
        let (started, mut changes) = (Instant::now(), self.cluster.known().changes());
        loop {
            let status = self.cluster.known().look(|state| {
                let vm = state
                    .vms
                    .get(key)
                    .filter(|it| it.wanted == Wanted::Running || it.restarts)?;
                let is_stuck = started.elapsed() > STUCK_WAIT_MAX
                    && matches!(vm.phase, Phase::Waiting | Phase::Failed);
                let why = is_stuck
                    .then(|| crate::views::vm_status(state, vm).why.clone())
                    .flatten();
                Some((vm.runs_at().is_some() && !vm.guest.needs_identity, why))
            });
            let is_late = started.elapsed() > START_WAIT_MAX;
            match status {
                None => {
                    return Err(ApiError::new(
                        StatusCode::GONE,
                        format!("VM `{key}` is not running"),
                    ));
                }
                Some((_, Some(why))) => {
                    return Err(ApiError::unavailable(format!(
                        "VM `{key}` cannot start: {why}"
                    )));
                }
                Some((false, None)) if !is_late => {}
                Some(_) => match self.open_agent(key, &Options::default()).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) if is_late => return Err(ApiError::unavailable(error)),
                    Err(_) => {}
                },
            }
            timeout(RETRY_INTERVAL, changes.changed()).await.ok();
        }
    }
}

impl GuestCall {
    pub async fn send(&mut self, data: &[u8]) -> Result<()> {
        for chunk in data.chunks(DATA_BYTES_MAX) {
            let sent = timeout(
                REPLY_WAIT_MAX,
                guest::write(&mut self.stream, Message::Data(chunk.to_vec())),
            );
            sent.await.map_err(lost)?.map_err(lost)?;
        }
        Ok(())
    }

    /// Ends the input, and returns every line of the reply.
    pub async fn all<T: DeserializeOwned>(mut self) -> Result<Vec<T>> {
        let read = async move {
            guest::write(&mut self.stream, Message::Eof)
                .await
                .map_err(lost)?;
            let mut all = Vec::new();
            while let Some(item) = self.line().await? {
                if self.received_bytes > REPLY_BYTES_MAX {
                    return Err(ApiError::invalid("the reply exceeds 16 MiB; ask for less"));
                }
                all.push(item);
            }
            Ok(all)
        };
        timeout(REPLY_WAIT_MAX, read).await.map_err(lost)?
    }

    pub async fn one<T: DeserializeOwned>(self) -> Result<T> {
        self.all().await?.pop().ok_or_else(malformed)
    }

    pub async fn finish(self) -> Result<()> {
        self.all::<serde::de::IgnoredAny>().await.map(drop)
    }

    pub async fn line<T: DeserializeOwned>(&mut self) -> Result<Option<T>> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.unparsed[searched..].iter().position(|it| *it == b'\n') {
                return serde_json::from_slice(self.unparsed.drain(..=searched + end).as_slice())
                    .map(Some)
                    .map_err(|_invalid| malformed());
            }
            searched = self.unparsed.len();
            match self.data().await? {
                Some(_) if searched > LINE_BYTES_MAX => return Err(malformed()),
                Some(data) => self.unparsed.extend(data),
                None => return Ok(None),
            }
        }
    }

    /// Returns `None` once the call has succeeded.
    pub async fn data(&mut self) -> Result<Option<Vec<u8>>> {
        let mut why = String::new();
        let status = loop {
            match self.output().await? {
                Output::Stdout(data) => {
                    self.received_bytes += data.len();
                    return Ok(Some(data));
                }
                Output::Stderr(data) => why = printable(&String::from_utf8_lossy(&data)),
                Output::Exit(0) => return Ok(None),
                Output::Exit(calls::EXIT_UNKNOWN) => {
                    return Err(ApiError::new(
                        StatusCode::NOT_IMPLEMENTED,
                        "the image's guest agent is too old; import the image again",
                    ));
                }
                Output::Exit(calls::EXIT_NOT_FOUND) => break StatusCode::NOT_FOUND,
                Output::Exit(calls::EXIT_EXISTS) => break StatusCode::CONFLICT,
                Output::Exit(calls::EXIT_INVALID) => break StatusCode::BAD_REQUEST,
                Output::Exit(calls::EXIT_DISK_FULL) => break StatusCode::INSUFFICIENT_STORAGE,
                Output::Exit(calls::EXIT_LIMIT) => break StatusCode::TOO_MANY_REQUESTS,
                Output::Exit(_) => break StatusCode::INTERNAL_SERVER_ERROR,
            }
        };
        Err(ApiError::new(status, why))
    }

    async fn output(&mut self) -> Result<Output> {
        loop {
            match guest::read(&mut self.stream).await.map_err(lost)?.message {
                Message::Data(data) => return Ok(Output::Stdout(data)),
                Message::Stderr(data) => return Ok(Output::Stderr(data)),
                Message::Exit(code) => return Ok(Output::Exit(code)),
                Message::Failed(why) => return Err(ApiError::unavailable(why)),
                _ => {}
            }
        }
    }
}

impl JobOutput {
    pub async fn next(&mut self) -> Result<Output> {
        let mut failures = 0;
        loop {
            let mut call = match self.call.take() {
                Some(call) => call,
                None => {
                    self.node
                        .call_guest(
                            &self.vm,
                            &Call::Attach {
                                id: self.job.id,
                                offset: self.job.offset,
                            },
                            Process::default(),
                        )
                        .await?
                }
            };
            let since = Instant::now();
            match call.output().await {
                Ok(output) => {
                    if let Output::Stdout(data) | Output::Stderr(data) = &output {
                        self.job.offset = self.job.offset.saturating_add(data.len() as u64);
                    }
                    self.call = Some(call);
                    return Ok(output);
                }
                Err(_) if since.elapsed() > 8 * RETRY_INTERVAL => failures = 0,
                Err(error) if failures == ATTACH_FAILURES_MAX => {
                    return Err(ApiError::internal(error));
                }
                Err(_) => failures += 1,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn lost(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("lost the connection to the guest agent: {error}"))
}

fn malformed() -> ApiError {
    ApiError::internal("the guest agent sent an invalid reply")
}
