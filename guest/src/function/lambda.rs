//! Serves the AWS Lambda Runtime API (2018-06-01) to one runtime process.
//!
//! It runs only during a session. In between, the runtime's requests and output wait in their sockets and pipe.

use std::io::{self, BufReader, PipeReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Child, Stdio};

use blixard_guest::protocol::{DATA_BYTES_MAX, Invocation, Message, Outcome, Process};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::http::{Connection, Headers};
use super::{report_exit, spawn};
use crate::process;
use crate::session::Session;

const ADDRESS: &str = "127.0.0.1:9001";
/// The oldest is closed to make room.
const CONNECTIONS_MAX: usize = 16;
/// The capacity of a pipe, so that one read empties it.
const PIPE_BYTES: usize = 64 << 10;

pub(super) struct Runtime {
    child: Child,
    /// Becomes readable when the child exits.
    exit: OwnedFd,
    output: PipeReader,
    /// Keeps `output` from ending.
    _output_writer: io::PipeWriter,
    listener: TcpListener,
    connections: Vec<Connection>,
    /// The connection that has requested the next event.
    waiting: Option<Connection>,
}

enum Step {
    Waiting,
    Responded,
    Exited,
}

impl Runtime {
    pub(super) fn start(process: Process, session: &Session) -> io::Result<Self> {
        let (listener, (output, writer)) = (TcpListener::bind(ADDRESS)?, io::pipe()?);
        let mut command = process::command(process)?;
        command
            .env("AWS_LAMBDA_RUNTIME_API", ADDRESS)
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer.try_clone()?);
        let child = spawn(command)?;
        let exit = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        let mut runtime = Self {
            child,
            exit,
            output,
            _output_writer: writer,
            listener,
            connections: Vec::new(),
            waiting: None,
        };
        match runtime.serve(Some("init"), session)? {
            Step::Waiting => session.send(Message::Response(Outcome::Success))?,
            Step::Responded => {}
            Step::Exited => report_exit(&mut runtime.child, session)?,
        }
        Ok(runtime)
    }

    pub(super) fn invoke(
        &mut self,
        invocation: &Invocation,
        event: &[u8],
        session: &Session,
    ) -> io::Result<()> {
        if self.waiting.is_none() {
            self.serve(None, session)?;
        }
        let connection = self
            .waiting
            .take()
            .filter(|_| matches!(self.child.try_wait(), Ok(None)));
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
        loop {
            match self.serve(Some(&format!("invocation/{id}")), session)? {
                // Some runtimes request the next event while they finish this one.
                Step::Waiting => {}
                Step::Responded => return Ok(()),
                Step::Exited => return report_exit(&mut self.child, session),
            }
        }
    }

    /// Serves requests until the runtime requests an event, posts the result of `subject`, or exits.
    fn serve(&mut self, subject: Option<&str>, session: &Session) -> io::Result<Step> {
        while let Some(mut connection) = self.next_readable(session)? {
            let Ok((path, headers)) = connection.read_head() else {
                continue;
            };
            let outcome = match path
                .strip_prefix("/2018-06-01/runtime/")
                .and_then(|it| it.rsplit_once('/'))
            {
                Some(("invocation", "next")) => {
                    self.waiting = Some(connection);
                    return Ok(Step::Waiting);
                }
                Some((about, "response")) if Some(about) == subject => outcome(&headers),
                Some((about, "error")) if Some(about) == subject => Outcome::Error,
                _ => {
                    connection
                        .respond(
                            "400 Bad Request",
                            "Connection: close\r\n",
                            br#"{"errorType":"InvalidRequestID"}"#,
                        )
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
                return Err(io::Error::other(format!(
                    "the response stream ended with {kind}"
                )));
            }
            connection
                .respond("202 Accepted", "", br#"{"status":"OK"}"#)
                .ok();
            self.connections.push(connection);
            return Ok(Step::Responded);
        }
        Ok(Step::Exited)
    }

    /// Returns `None` once the runtime has exited.
    fn next_readable(&mut self, session: &Session) -> io::Result<Option<Connection>> {
        loop {
            let sockets = self.connections.iter().map(|it| it.0.get_ref().as_fd());
            let watched: Vec<BorrowedFd<'_>> = sockets
                .chain([self.listener.as_fd(), self.exit.as_fd()])
                .collect();
            let index = self.wait(&watched, session)?;
            match index.checked_sub(self.connections.len()) {
                None => return Ok(Some(self.connections.remove(index))),
                Some(0) => {
                    let (stream, _) = self.listener.accept()?;
                    stream.set_nodelay(true)?;
                    self.connections
                        .drain(..self.connections.len().saturating_sub(CONNECTIONS_MAX));
                    self.connections
                        .push(Connection(BufReader::with_capacity(DATA_BYTES_MAX, stream)));
                }
                Some(_) => return Ok(None),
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
