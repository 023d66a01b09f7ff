//! Supervises the VM's entrypoint: starts it, restarts it by its policy, stops it, and reports its state.
//!
//! The supervisor is a process of its own, so the workload outlives the agent. A client of its socket reads a line of JSON
//! for each change, and may send [`STOP`] or any other byte, which confirms the last line.

mod output;
mod policy;
mod stop_signal;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use blixard_guest::protocol::{DATA_BYTES_MAX, Message, Process};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process_group, pidfd_open};
use serde::Deserialize;

use crate::exec::{exit_code, launch_code};
use crate::kernel::{self, Namespace};
use crate::process::{self, CONTAINER_PID, IMAGE_CONFIG, VM_CONFIG};
use crate::session::{Input, Session, small_thread};
use crate::{about, disks};
use policy::{Restart, STABLE_AFTER, Status};

const SOCKET: &str = "/run/blixard/supervisor.sock";
/// Marks a guest that has a supervisor. The init script creates this file before it starts the agent.
const EXPECTED: &str = "/run/blixard/supervised";
const SECRETS: &str = "/run/secrets";
/// The init script creates this file once it has mounted [`SECRETS`].
const HAS_SECRETS: &str = "/run/blixard/has-secrets";
const STOP: u8 = b's';
const CLIENTS_MAX: usize = 8;
/// How long a finished job keeps its VM running, so that the host can record its exit code.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(10);
/// The part of `stop_wait_s` that is left for unmounting.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(3);
const SIGNAL_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// Docker's exit code for a container that it could not set up.
const EXIT_SETUP_FAILED: u8 = 125;

/// The keys of the image's and the VM's configuration that are not a part of [`Process`].
#[derive(Default, Deserialize)]
#[serde(default)]
struct Options {
    entrypoint: Vec<String>,
    stop_signal: Option<String>,
    args: Vec<String>,
    restart: Restart,
    stop_wait_s: Option<u32>,
}

struct Supervisor {
    listener: UnixListener,
    clients: Vec<UnixStream>,
    status: Status,
    image: Options,
    vm: Options,
    output: output::Output,
    /// Set once the guest shuts down.
    kill_at: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Event {
    Exited,
    TimedOut,
    Stop,
    Confirmed,
}

/// Returns when the workload has finished or was stopped.
pub(crate) fn supervise() -> io::Result<()> {
    kernel::allow_many_files();
    let mut supervisor = Supervisor {
        listener: UnixListener::bind(SOCKET).map_err(about(SOCKET))?,
        clients: Vec::new(),
        status: Status::default(),
        image: process::read_config(IMAGE_CONFIG),
        vm: process::read_config(VM_CONFIG),
        output: output::Output::start(Path::new(IMAGE_CONFIG).exists())?,
        kill_at: None,
    };
    loop {
        let code = supervisor.run_once()?;
        supervisor.output.flush();
        if supervisor.kill_at.is_some() {
            return Ok(());
        }
        let delay = supervisor.status.record_exit(code, supervisor.vm.restart);
        match delay {
            Some(delay) => eprintln!(
                "blixard: the workload exited with status {code}; restarting it in {} s",
                delay.as_secs()
            ),
            None => eprintln!("blixard: the workload exited with status {code}; powering off"),
        }
        // The host takes the last output from its console log.
        rustix::termios::tcdrain(io::stderr()).ok();
        supervisor.publish();
        let deadline = Instant::now() + delay.unwrap_or(CONFIRM_WAIT_MAX);
        let mut event = supervisor.wait(None, Some(deadline))?;
        while event == Event::Confirmed && delay.is_some() {
            event = supervisor.wait(None, Some(deadline))?;
        }
        if event == Event::Stop || delay.is_none() {
            return Ok(());
        }
        supervisor.status.record_restart();
    }
}

/// Makes the workload's user the owner of the secret files. Root may start workers as any user, so all can read its files.
fn give_secrets() -> io::Result<()> {
    if !Path::new(HAS_SECRETS).exists() {
        return Ok(());
    }
    let user = process::default_user()?;
    let mode = if user.uid == 0 { 0o444 } else { 0o400 };
    for entry in fs::read_dir(SECRETS)? {
        let entry = entry?;
        std::os::unix::fs::lchown(entry.path(), Some(user.uid), Some(user.gid))?;
        if entry.file_type()?.is_file() {
            fs::set_permissions(entry.path(), fs::Permissions::from_mode(mode))?;
        }
    }
    Ok(())
}

/// Returns when the workload has ended.
pub(crate) fn stop() -> io::Result<()> {
    // The supervisor may have exited.
    if let Ok(mut stream) = UnixStream::connect(SOCKET) {
        stream
            .write_all(&[STOP])
            .and_then(|()| io::copy(&mut stream, &mut io::sink()))
            .ok();
    }
    Ok(())
}

/// Connects a session to the supervisor.
pub(crate) fn watch(input: Input, session: &Session) -> io::Result<()> {
    session.send(Message::Opened)?;
    if !Path::new(EXPECTED).exists() {
        return session.writer(Message::Data).write_all(b"null\n");
    }
    // The host must not send `STOP`.
    relay(SOCKET, input, session, |input, socket| {
        while matches!(input.read(&mut [0]), Ok(1)) && socket.write_all(b".").is_ok() {}
    })
}

/// Makes a session the receiver of the workload's output.
pub(crate) fn relay_output(input: Input, session: &Session) -> io::Result<()> {
    session.send(Message::Opened)?;
    if !Path::new(EXPECTED).exists() {
        return Ok(());
    }
    relay(output::SOCKET, input, session, |input, socket| {
        drop(io::copy(input, socket));
    })
}

/// Copies from a socket of the supervisor to the session, while `reply` handles the other direction.
fn relay(
    path: &str,
    mut input: Input,
    session: &Session,
    reply: fn(&mut Input, &mut UnixStream),
) -> io::Result<()> {
    while !Path::new(path).exists() && !input.ends_within(CONNECT_INTERVAL) {}
    let stream = UnixStream::connect(path)?;
    let (mut writer, closer) = (stream.try_clone()?, stream.try_clone()?);
    session.on_close(move || drop(closer.shutdown(Shutdown::Both)));
    small_thread().spawn(move || reply(&mut input, &mut writer))?;
    let mut reader = io::BufReader::with_capacity(DATA_BYTES_MAX, stream);
    io::copy(&mut reader, &mut session.writer(Message::Data)).map(drop)
}

impl Supervisor {
    /// Returns the workload's exit code.
    fn run_once(&mut self) -> io::Result<u8> {
        let (mut child, is_container) = match self.start() {
            Ok(started) => started,
            Err((code, error)) => {
                eprintln!("blixard-guest: {error}");
                return Ok(code);
            }
        };
        let (pid, mut is_signalled, mut children) =
            (Pid::from_child(&child), false, BTreeSet::new());
        let (exit, mut stable_at) = (
            pidfd_open(pid, PidfdFlags::empty())?,
            Some(Instant::now() + STABLE_AFTER),
        );
        loop {
            // During a crash loop, `exec` runs outside the container. Otherwise each exit would kill the user's
            // debugging command.
            if is_container && !self.status.is_crash_looping() {
                fs::write(CONTAINER_PID, child.id().to_string())?;
            }
            self.publish();
            let deadline = self
                .kill_at
                .map(|it| it.min(Instant::now() + SIGNAL_INTERVAL))
                .or(stable_at);
            match (self.wait(Some(&exit), deadline)?, self.kill_at) {
                (Event::Exited, _) => break,
                (_, Some(at)) if Instant::now() >= at => {
                    eprintln!("blixard: the workload did not stop in time; killing it");
                    kill_process_group(pid, Signal::KILL).ok();
                    break;
                }
                (_, Some(_)) if is_signalled => {}
                (_, Some(_)) if is_container => {
                    is_signalled =
                        stop_signal::send(pid, self.image.stop_signal.as_deref(), &mut children);
                }
                (_, Some(_)) => is_signalled = kill_process_group(pid, Signal::TERM).is_ok(),
                (Event::TimedOut, None) => {
                    self.status.record_stable();
                    stable_at = None;
                }
                (Event::Stop | Event::Confirmed, None) => {}
            }
        }
        fs::remove_file(CONTAINER_PID).ok();
        child.wait().map(exit_code)
    }

    /// Also returns whether it is a container. An error comes with an exit code.
    fn start(&self) -> Result<(Child, bool), (u8, io::Error)> {
        let command = match (
            &self.vm.args[..],
            process::read_config::<Process>(VM_CONFIG).command,
        ) {
            ([], _) => Vec::new(),
            (args, command) if command.is_empty() => [&self.image.entrypoint, args].concat(),
            (args, command) => [&command, args].concat(),
        };
        // Without its volumes, the workload would write to the root disk.
        let prepared = disks::mount_pending()
            .and_then(|()| give_secrets())
            .and_then(|()| {
                process::workload(Process {
                    command,
                    ..Process::default()
                })
            });
        let (mut command, namespace) = prepared.map_err(|error| (EXIT_SETUP_FAILED, error))?;
        kernel::start_in_new_session(&mut command);
        self.output
            .capture(&mut command)
            .map_err(|error| (EXIT_SETUP_FAILED, error))?;
        let child = kernel::spawn(&mut command, &namespace).map_err(|error| {
            (
                launch_code(&error),
                about(&command.get_program().to_string_lossy())(error),
            )
        })?;
        Ok((child, matches!(namespace, Namespace::New)))
    }

    /// Serves clients meanwhile.
    fn wait(&mut self, exit: Option<&OwnedFd>, deadline: Option<Instant>) -> io::Result<Event> {
        loop {
            let sockets = self
                .clients
                .iter()
                .map(|it| it.as_fd())
                .chain([self.listener.as_fd()]);
            let mut polled = Vec::from_iter(
                sockets
                    .chain(exit.map(|it| it.as_fd()))
                    .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)),
            );
            let timeout = deadline
                .and_then(|it| it.saturating_duration_since(Instant::now()).try_into().ok());
            rustix::io::retry_on_intr(|| poll(&mut polled, timeout.as_ref()))?;
            let Some(index) = polled.iter().position(|it| !it.revents().is_empty()) else {
                return Ok(Event::TimedOut);
            };
            let mut byte = [0];
            match self.clients.get(index).map(|mut it| it.read(&mut byte)) {
                Some(Ok(1)) if byte == [STOP] => {
                    let grace = Duration::from_secs(self.vm.stop_wait_s.unwrap_or(30).into());
                    self.kill_at
                        .get_or_insert(Instant::now() + grace - SHUTDOWN_MARGIN.min(grace / 2));
                    return Ok(Event::Stop);
                }
                Some(Ok(1)) => return Ok(Event::Confirmed),
                Some(_) => drop(self.clients.remove(index)),
                None if index == self.clients.len() => {
                    let (client, _) = self.listener.accept()?;
                    client.set_nonblocking(true)?;
                    self.clients
                        .drain(..self.clients.len().saturating_sub(CLIENTS_MAX - 1));
                    self.clients.push(client);
                    self.publish();
                }
                None => return Ok(Event::Exited),
            }
        }
    }

    /// A client that has stopped reading is disconnected. The host then connects again.
    fn publish(&mut self) {
        let line = format!("{}\n", serde_json::json!(self.status));
        self.clients
            .retain(|mut it| it.write_all(line.as_bytes()).is_ok());
    }
}
