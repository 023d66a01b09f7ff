//! `blixard vm exec`, and the connection to a guest that it shares with `cp` and `ssh`.

mod copy;
pub(crate) mod jobs;
mod ssh;

use std::io::{self, IsTerminal as _, Read, Write};
use std::task::{self, Poll};
use std::time::Duration;

use blixard_api::client::{ClientError, Stream};
use blixard_api::guest;
use blixard_api::model::Name;
use blixard_guest::protocol::{Message, Process, Request, TerminalSize};
use clap::Args;
use hyper::StatusCode;
use tokio::io::{AsyncWrite, BufReader};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::console::{self, Raw};
use crate::wait::Progress;
use crate::{Context, Ended, Failure, LOOK_EVERY, input, output};
pub(crate) use copy::Copy;
pub(crate) use ssh::{Connect, Ssh};

/// For each of stdout and stderr.
const JSON_OUTPUT_BYTES_MAX: usize = 64 << 20;
/// The exit code of a process that SIGPIPE has ended.
const EXIT_BROKEN_PIPE: u8 = 141;
/// SIGHUP, SIGINT, SIGQUIT and SIGTERM.
const FORWARDED_SIGNALS: [u8; 4] = [1, 2, 3, 15];
const SIGNALS_MAX: u32 = 3;
/// The error of standard input when the user leaves a detached command.
const DETACHED: io::ErrorKind = io::ErrorKind::ConnectionAborted;

#[derive(Clone, Copy, Debug, Args)]
struct BootWait {
    /// How long to wait for the VM to wake or boot
    #[arg(long, value_name = "DURATION", default_value_t = 120, value_parser = input::seconds)]
    timeout: u64,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The exit code is that of the command. Signals such as Ctrl-C reach it, and a third one kills it.\n\nExample:\n  blixard vm exec web -- ping -c1 db"
)]
pub(crate) struct Exec {
    name: Name,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, default_value = "sh")]
    command: Vec<String>,
    /// Print the PID and return. The command outlives a suspend and a migration; see `vm attach`. It reads input only with -i or -t
    #[arg(short, long)]
    detach: bool,
    /// Allocate a terminal [default: if standard input and output are terminals]
    #[arg(short, long)]
    tty: bool,
    /// Do not allocate a terminal
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Do not read standard input
    #[arg(short, long)]
    no_stdin: bool,
    /// Read standard input, which is the default
    #[arg(short = 'i', long, alias = "interactive", overrides_with = "no_stdin")]
    stdin: bool,
    /// Set an environment variable. Repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = input::label)]
    env: Vec<(String, String)>,
    /// Read such variables from lines of NAME=VALUE. Repeatable
    #[arg(long, value_name = "FILE", value_parser = input::env_file)]
    env_file: Vec<input::EnvFile>,
    /// Names or numbers [default: the user of the OCI image, or root]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// The working directory
    #[arg(short, long, alias = "cwd", value_name = "DIR")]
    workdir: Option<String>,
    #[command(flatten)]
    wait: BootWait,
}

impl Exec {
    pub(crate) fn in_directory(name: Name, command: Vec<String>, directory: &str) -> Self {
        Self {
            name,
            command,
            detach: false,
            tty: false,
            no_tty: false,
            no_stdin: false,
            stdin: true,
            env: Vec::new(),
            env_file: Vec::new(),
            user: None,
            workdir: Some(directory.to_owned()),
            wait: BootWait { timeout: 300 },
        }
    }

    /// Runs the command, and fails with its exit code.
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let stream = self.wait.open(context, &self.name, "agent").await?;
        let is_typed = io::stdin().is_terminal() && !self.no_stdin && !context.json && !self.detach;
        let terminal = (self.tty || is_typed && io::stdout().is_terminal() && !self.no_tty)
            .then(terminal_size);
        let term = std::env::var_os("TERM")
            .and_then(|it| it.into_string().ok())
            .filter(|_| terminal.is_some());
        let env = term
            .map(|it| ("TERM".to_owned(), it))
            .into_iter()
            .chain(input::variables(&self.env_file, &self.env))
            .collect();
        let process = Process {
            command: self.command,
            env,
            directory: self.workdir,
            user: self.user,
        };
        if self.detach {
            let start = blixard_guest::calls::Call::Start {
                tag: None,
                has_stdin: self.stdin,
                terminal,
            };
            let pid = jobs::call(stream, start, process)
                .await?
                .pop()
                .unwrap_or_default()
                .pid;
            return context.print(&serde_json::json!({"pid": pid}), &pid.to_string());
        }
        let stdin = io::stdin().take(if self.no_stdin { 0 } else { u64::MAX });
        let _raw = (is_typed && terminal.is_some()).then(Raw::set);
        interact(
            context,
            &self.name,
            stream,
            Request::Exec { process, terminal },
            stdin,
        )
        .await
    }
}

/// Connects a command to the standard streams, and fails with its exit code.
async fn interact(
    context: &Context,
    name: &Name,
    stream: Stream,
    request: Request,
    stdin: impl Read + Send + 'static,
) -> Ended {
    let code = match context.json {
        true => collect(stream, request, stdin)
            .await
            .map(|(code, [stdout, stderr])| {
                output::json(
                    &serde_json::json!({"exit_code": code, "stdout": stdout, "stderr": stderr}),
                );
                code
            }),
        false => session(stream, request, stdin, io::stdout(), io::stderr()).await,
    };
    match code {
        Ok(code) => Failure::unless_zero(code),
        Err(error) if error.kind() == DETACHED && error.raw_os_error().is_none() => Ok(()),
        Err(_) if !output::has_reader() => Failure::unless_zero(EXIT_BROKEN_PIPE),
        Err(error) => Err(Failure::refused(format!("VM `{name}`: {error}"))),
    }
}

impl BootWait {
    /// Retries while the node reports that the guest is not up yet.
    async fn open(self, context: &Context, name: &Name, route: &str) -> Result<Stream, Failure> {
        let (started, mut progress) = (Instant::now(), None);
        loop {
            match context.node.open(&format!("/v1/vms/{name}/{route}")).await {
                Err(ClientError::Refused {
                    status: StatusCode::TOO_EARLY,
                    message,
                }) => {
                    if started.elapsed() >= Duration::from_secs(self.timeout) {
                        return Err(Failure::refused(format!(
                            "timed out after {} s waiting for VM `{name}`: {message}. See `blixard vm logs {name}`, or use `blixard vm console {name}`",
                            self.timeout
                        )));
                    }
                    progress
                        .get_or_insert_with(Progress::new)
                        .update(name, format!("waiting: {message}"));
                    tokio::time::sleep(LOOK_EVERY).await;
                }
                opened => return Ok(Box::new(opened?)),
            }
        }
    }
}

/// Returns the exit code, stdout and stderr.
async fn collect(
    stream: Stream,
    request: Request,
    stdin: impl Read + Send + 'static,
) -> io::Result<(u8, [String; 2])> {
    let [mut stdout, mut stderr] =
        [(); 2].map(|()| io::Cursor::new(vec![0; JSON_OUTPUT_BYTES_MAX].into_boxed_slice()));
    let code = session(stream, request, stdin, &mut stdout, &mut stderr)
        .await
        .map_err(|error| match error.kind() {
            io::ErrorKind::WriteZero => io::Error::other("the output exceeds 64 MiB; omit --json"),
            _ => error,
        })?;
    let [stdout, stderr] = [&stdout, &stderr]
        .map(|it| String::from_utf8_lossy(&it.get_ref()[..it.position().try_into().unwrap_or(0)]));
    Ok((code, [stdout.into(), stderr.into()]))
}

/// Runs one request of the agent, and returns its exit code.
async fn session(
    stream: Stream,
    request: Request,
    input: impl Read + Send + 'static,
    mut stdout: impl Write,
    mut stderr: impl Write,
) -> io::Result<u8> {
    let (reader, mut writer) = tokio::io::split(stream);
    let signals = match request {
        Request::Exec { .. } => FORWARDED_SIGNALS
            .iter()
            .map(|it| Ok((*it, signal(SignalKind::from_raw((*it).into()))?)))
            .collect::<io::Result<_>>()?,
        _ => Vec::new(),
    };
    guest::write(&mut writer, Message::Open(request)).await?;
    let receive = async {
        let mut reader = BufReader::new(reader);
        while let Ok(frame) = guest::read(&mut reader).await {
            match frame.message {
                Message::Data(data) => stdout.write_all(&data).and(stdout.flush())?,
                Message::Stderr(data) => stderr.write_all(&data)?,
                Message::Exit(code) => return Ok(code),
                Message::Failed(why) => return Err(io::Error::other(why)),
                _ => {}
            }
        }
        Err(io::Error::other("lost the connection to its node"))
    };
    tokio::select! {
        biased;
        code = receive => code,
        code = send_input(input, signals, writer) => code,
    }
}

/// Returns an exit code only if the user gives up on the command. Disconnecting then kills it.
async fn send_input(
    input: impl Read + Send + 'static,
    mut signals: Vec<(u8, Signal)>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<u8> {
    let (mut chunks, mut resizes) = (console::chunks(input), signal(SignalKind::window_change())?);
    let (mut has_input, mut count) = (true, 0);
    let mut next_signal = async || {
        let mut find = |context: &mut task::Context<'_>| {
            signals
                .iter_mut()
                .find_map(|it| it.1.poll_recv(context).is_ready().then_some(it.0))
        };
        std::future::poll_fn(|context| find(context).map_or(Poll::Pending, Poll::Ready)).await
    };
    loop {
        let message = tokio::select! {
            chunk = chunks.recv(), if has_input => chunk.transpose()?.map_or(Message::Eof, Message::Data),
            _ = resizes.recv() => Message::Resize(terminal_size()),
            number = next_signal() => {
                count += 1;
                if count == SIGNALS_MAX {
                    return Ok(128 + number);
                }
                Message::Exit(number)
            }
        };
        has_input &= message != Message::Eof;
        tokio::select! {
            biased;
            written = guest::write(&mut writer, message) => written?,
            // A signal cannot overtake input that the command does not read.
            number = next_signal() => return Ok(128 + number),
        }
    }
}

fn terminal_size() -> TerminalSize {
    let (rows, columns) =
        rustix::termios::tcgetwinsize(io::stdout()).map_or((24, 80), |it| (it.ws_row, it.ws_col));
    TerminalSize { rows, columns }
}
