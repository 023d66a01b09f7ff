//! Serves the AWS Lambda Runtime API (2018-06-01) to one runtime process, and the Extensions API to those beside it.
//!
//! It runs only during a session. In between, the runtime's requests and output wait in their sockets and pipe.

use std::io::{self, BufReader, PipeReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Child, Stdio};

use blixard_guest::protocol::{DATA_BYTES_MAX, Invocation, Message, Outcome, Process};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::extensions::{self, Extensions};
use super::http::{Connection, Headers};
use super::{report_exit, spawn};
use crate::process;
use crate::session::Session;

const ADDRESS: &str = "127.0.0.1:9001";
/// The oldest is closed to make room.
const CONNECTIONS_MAX: usize = 32;
/// The capacity of a pipe, so that one read empties it.
const PIPE_BYTES: usize = 64 << 10;

pub(super) struct Runtime {
    /// The extensions and the runtime, each with a descriptor that becomes readable when it exits.
    children: Vec<(Child, OwnedFd)>,
    output: PipeReader,
    /// The write end of `output`. Keeping it open also prevents EOF.
    output_writer: io::PipeWriter,
    listener: TcpListener,
    connections: Vec<Connection>,
    /// The connection that has requested the next event.
    waiting: Option<Connection>,
    /// The connection that waits for the snapshot to be restored.
    restoring: Option<Connection>,
    extensions: Extensions,
}

enum Step {
    Reached,
    Responded,
    /// With the index of the child.
    Exited(usize),
}

impl Runtime {
    /// Returns `None` after it has reported a failure.
    pub(super) fn start(process: &Process, session: &Session) -> io::Result<Option<Self>> {
        let (output, output_writer) = io::pipe()?;
        let mut runtime = Self {
            children: Vec::new(),
            output,
            output_writer,
            listener: TcpListener::bind(ADDRESS)?,
            connections: Vec::new(),
            waiting: None,
            restoring: None,
            extensions: Extensions::new(&process::configured(process.clone()).env),
        };
        for program in extensions::programs() {
            runtime.launch(Process {
                command: vec![program],
                ..process.clone()
            })?;
        }
        if !runtime.reach("init", session, |it| {
            it.extensions.count() >= it.children.len()
        })? {
            return Ok(None);
        }
        runtime.launch(process.clone())?;
        let is_ready = |it: &Self| {
            (it.waiting.is_some() || it.restoring.is_some()) && it.extensions.are_idle()
        };
        Ok(runtime.reach("init", session, is_ready)?.then_some(runtime))
    }

    pub(super) fn invoke(
        &mut self,
        invocation: &Invocation,
        event: &[u8],
        session: &Session,
    ) -> io::Result<()> {
        if let Some(connection) = self.restoring.take() {
            connection.respond("200 OK", "", b"").ok();
            self.connections.push(connection);
            if !self.reach("restore", session, |it| it.waiting.is_some())? {
                return Ok(());
            }
        }
        self.serve(None, session, |it| it.waiting.is_some())?;
        let connection = self.waiting.take().filter(|_| {
            self.children
                .iter_mut()
                .all(|it| matches!(it.0.try_wait(), Ok(None)))
        });
        let connection =
            connection.ok_or_else(|| io::Error::other("the runtime exited while it was idle"))?;
        session.send(Message::Opened)?;
        let Invocation {
            id,
            arn,
            deadline_ms,
            ..
        } = invocation;
        let headers = format!(
            "Lambda-Runtime-Aws-Request-Id: {id}\r\nLambda-Runtime-Deadline-Ms: {deadline_ms}\r\nLambda-Runtime-Invoked-Function-Arn: {arn}\r\n"
        );
        // A failure shows as an exit or a timeout.
        connection.respond("200 OK", &headers, event).ok();
        self.connections.push(connection);
        self.connections
            .extend(self.extensions.announce(invocation));
        // Some runtimes request the next event while they finish this one.
        match self.serve(Some(&format!("invocation/{id}")), session, |_| false)? {
            Step::Exited(index) => report_exit(&mut self.children[index].0, session),
            _ => self
                .serve(None, session, |it| it.extensions.are_idle())
                .map(drop),
        }
    }

    fn launch(&mut self, process: Process) -> io::Result<()> {
        let mut command = process::command(process)?;
        command
            .env("AWS_LAMBDA_RUNTIME_API", ADDRESS)
            .stdin(Stdio::null())
            .stdout(self.output_writer.try_clone()?)
            .stderr(self.output_writer.try_clone()?);
        let child = spawn(command)?;
        let exit = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        self.children.push((child, exit));
        Ok(())
    }

    /// Returns `false` after it has reported that this phase failed.
    fn reach(
        &mut self,
        phase: &str,
        session: &Session,
        goal: fn(&Self) -> bool,
    ) -> io::Result<bool> {
        match self.serve(Some(phase), session, goal)? {
            Step::Reached => Ok(true),
            Step::Responded => Ok(false),
            Step::Exited(index) => {
                report_exit(&mut self.children[index].0, session).map(|()| false)
            }
        }
    }

    /// Serves requests until the goal is reached, the runtime posts the result of `subject`, or a child exits.
    fn serve(
        &mut self,
        subject: Option<&str>,
        session: &Session,
        goal: fn(&Self) -> bool,
    ) -> io::Result<Step> {
        while !goal(self) {
            let mut connection = match self.next_readable(session)? {
                Ok(connection) => connection,
                Err(index) => return Ok(Step::Exited(index)),
            };
            let Ok((path, headers)) = connection.read_head() else {
                continue;
            };
            let Some(path) = path.strip_prefix("/2018-06-01/runtime/") else {
                self.connections.extend(
                    self.extensions
                        .serve(&path, &headers, connection)
                        .ok()
                        .flatten(),
                );
                continue;
            };
            let outcome = match path.rsplit_once('/') {
                Some(("invocation", "next")) => {
                    self.waiting = Some(connection);
                    continue;
                }
                Some(("restore", "next")) => {
                    self.restoring = Some(connection);
                    continue;
                }
                Some((about, "response")) if Some(about) == subject => outcome(&headers),
                Some((about, "error")) if Some(about) == subject => Outcome::Error,
                _ => {
                    let error = br#"{"errorType":"InvalidRequestID"}"#;
                    connection
                        .respond("400 Bad Request", "Connection: close\r\n", error)
                        .ok();
                    continue;
                }
            };
            session.send(Message::Response(outcome))?;
            let trailers =
                connection.copy_body(&headers, &mut session.writer(Message::Data), |it| {
                    self.wait(&[it.as_fd()], session).map(drop)
                })?;
            if let Some(kind) = trailers.get("lambda-runtime-function-error-type") {
                let error = serde_json::json!({"errorType": kind, "errorMessage": "the response stream is incomplete"});
                super::respond(session, Outcome::Error, error.to_string().as_bytes())?;
            }
            connection
                .respond("202 Accepted", "", br#"{"status":"OK"}"#)
                .ok();
            self.connections.push(connection);
            return Ok(Step::Responded);
        }
        Ok(Step::Reached)
    }

    /// Returns a connection, or the index of a child that has exited.
    fn next_readable(&mut self, session: &Session) -> io::Result<Result<Connection, usize>> {
        loop {
            let sockets = self.connections.iter().map(|it| it.0.get_ref().as_fd());
            let watched: Vec<BorrowedFd<'_>> = sockets
                .chain([self.listener.as_fd()])
                .chain(self.children.iter().map(|it| it.1.as_fd()))
                .collect();
            let index = self.wait(&watched, session)?;
            match index.checked_sub(self.connections.len()) {
                None => return Ok(Ok(self.connections.remove(index))),
                Some(0) => {
                    let (stream, _) = self.listener.accept()?;
                    stream.set_nodelay(true)?;
                    self.connections
                        .drain(..self.connections.len().saturating_sub(CONNECTIONS_MAX));
                    self.connections
                        .push(Connection(BufReader::with_capacity(DATA_BYTES_MAX, stream)));
                }
                Some(after) => return Ok(Err(after - 1)),
            }
        }
    }

    /// Forwards the runtime's output until one of the descriptors is readable, and returns its index.
    fn wait(&self, watched: &[BorrowedFd<'_>], session: &Session) -> io::Result<usize> {
        loop {
            // The output comes last, so that it includes everything from before a request.
            let mut polled: Vec<PollFd<'_>> = watched
                .iter()
                .copied()
                .chain([self.output.as_fd()])
                .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN))
                .collect();
            rustix::io::retry_on_intr(|| poll(&mut polled, None))?;
            if polled.pop().is_some_and(|it| !it.revents().is_empty()) {
                let mut buffer = vec![0; PIPE_BYTES];
                let len = (&self.output).read(&mut buffer)?;
                session.writer(Message::Stderr).write_all(&buffer[..len])?;
            }
            if let Some(index) = polled.iter().position(|it| !it.revents().is_empty()) {
                return Ok(index);
            }
        }
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        for (child, _) in &mut self.children {
            child.kill().and_then(|()| child.wait()).ok();
        }
    }
}

fn outcome(headers: &Headers) -> Outcome {
    match headers
        .get("lambda-runtime-function-response-mode")
        .is_some_and(|it| it == "streaming")
    {
        true => Outcome::Stream {
            content_type: headers
                .get("content-type")
                .map_or("application/octet-stream", String::as_str)
                .to_owned(),
        },
        false => Outcome::Success,
    }
}
