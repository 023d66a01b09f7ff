//! Starts and stops `blixardd` on a host where no service manager runs it.

#![expect(
    clippy::disallowed_methods,
    reason = "`blixardd` is a process of its own"
)]

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use blixard_api::client::{Address, Client};
use blixard_api::config::Config;
use blixard_api::paths;
use blixard_api::paths::SOCKET;
use blixard_api::resources::NodeDocument;
use clap::Args;
use hyper::Method;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use tokio::time::Instant;

use crate::{Context, Failure, LOOK_EVERY, output};

/// Allows for GlideFS to recover its cache and for a leader election.
const START_WAIT_MAX: Duration = Duration::from_secs(120);
const STOP_WAIT_MAX: Duration = Duration::from_secs(30);
/// A start that takes longer than this prints a notice.
const PATIENCE: Duration = Duration::from_secs(2);
/// How much of the log's tail to show if the daemon exits during startup.
const SAID_BYTES_MAX: u64 = 2000;

#[derive(Debug, Args)]
pub(crate) struct Beginning {
    /// Configuration file; a multi-node cluster needs `listen` and `glidefs.store` in it
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory; overrides `data_dir`
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// A node that runs.
#[derive(Debug)]
pub(crate) struct Ready {
    socket: PathBuf,
    log: PathBuf,
}

impl Ready {
    pub(crate) async fn say(&self, context: &Context) {
        let Self { socket, log } = self;
        // Without it, the user has to name the socket, as the message then says.
        crate::login::remember_socket(socket).await.ok();
        if context.json {
            output::json(&serde_json::json!({"socket": socket, "log": log}));
            return;
        }
        let is_found = context.node.context.is_none()
            && crate::login::default_socket().canonicalize().ok() == socket.canonicalize().ok();
        let more = match is_found {
            true => String::new(),
            false => format!(" --socket {}", socket.display()),
        };
        output::line(&format!(
            "This node is ready: see `blixard{more} nodes`. Its log is {}.",
            log.display()
        ));
    }
}

impl Beginning {
    /// Gets an invitation from a node on the tailnet.
    pub(crate) async fn find_invitation(&self) -> Result<tempfile::NamedTempFile, Failure> {
        let config = self
            .config
            .as_deref()
            .map(Config::read)
            .transpose()
            .map_err(|error| Failure::unusable(error.to_string()))?;
        let tailscale = config.and_then(|it| it.tailscale).ok_or_else(|| Failure::unusable("give a file from `blixard cluster invite`, or a configuration with a [tailscale] table"))?;
        let invitation = tailscale
            .find_invitation()
            .await
            .map_err(Failure::refused)?;
        let saved = tempfile::NamedTempFile::new()
            .and_then(|file| Ok(serde_json::to_writer(&file, &invitation).map(|()| file)?));
        saved.map_err(|error| Failure::unusable(format!("cannot save the invitation: {error}")))
    }

    /// Starts `blixardd` and waits until it responds.
    pub(crate) async fn start(&self, invitation: Option<&Path>) -> Result<Ready, Failure> {
        let config = match &self.config {
            Some(path) => Config::read(path).map_err(|it| Failure::unusable(it.to_string()))?,
            None => Config::default(),
        };
        let data = paths::data_dir(self.data.as_ref().unwrap_or(&config.data_dir))
            .map_err(Failure::unusable)?;
        let ready = Ready {
            socket: data.join(SOCKET),
            log: data.join("blixardd.log"),
        };
        let node = Client {
            address: Address::Unix(ready.socket.clone()),
            token: None,
        };
        if paths::connect(&ready.socket).await.is_ok() {
            let text = format!("a node is already running in {}", data.display());
            return Err(Failure::refused(text));
        }
        let mut child = self.launch(&data, invitation, &ready.log)?;
        let began = Instant::now();
        let mut is_told = false;
        loop {
            let asked = node.ask::<Vec<NodeDocument>>(Method::GET, "/v1/nodes", None);
            if asked.await.is_ok() {
                return Ok(ready);
            }
            if child.try_wait().is_ok_and(|it| it.is_some()) {
                let said = end_of(&ready.log).unwrap_or_default();
                return Err(Failure::unusable(format!(
                    "blixardd exited:\n{}",
                    said.trim()
                )));
            }
            if began.elapsed() > START_WAIT_MAX {
                let text = "blixardd is running but has not joined a cluster yet; check that a majority of the nodes is up.";
                return Err(Failure::refused(format!(
                    "{text} See {}",
                    ready.log.display()
                )));
            }
            if began.elapsed() > PATIENCE && !is_told {
                is_told = true;
                output::notice(&format!(
                    "blixardd is starting; see {} for progress",
                    ready.log.display()
                ));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn launch(&self, data: &Path, invitation: Option<&Path>, log: &Path) -> Result<Child, Failure> {
        let wrong = |path: &Path| {
            let path = path.display().to_string();
            move |error: std::io::Error| Failure::unusable(format!("{path}: {error}"))
        };
        // The data directory's contents give access to every VM and disk.
        let mut maker = std::fs::DirBuilder::new();
        let made = maker.recursive(true).mode(0o700).create(data);
        made.map_err(wrong(data))?;
        let log_file = File::options().create(true).append(true).open(log);
        let log_file = log_file.map_err(wrong(log))?;
        let program = program();
        let mut command = Command::new(&program);
        command.arg("--data").arg(data);
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        if let Some(invitation) = invitation {
            command.arg("--join").arg(invitation);
        }
        let out = log_file.try_clone().map_err(wrong(log))?;
        // A separate process group, so that Ctrl-C in this terminal does not stop the daemon.
        command.process_group(0).stdin(Stdio::null());
        let started = command.stdout(out).stderr(log_file).spawn();
        started.map_err(wrong(&program))
    }
}

/// The `blixardd` next to this executable, or else the one on `PATH`.
fn program() -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    let beside = own.with_file_name("blixardd");
    match beside.exists() {
        true => beside,
        false => "blixardd".into(),
    }
}

fn end_of(log: &Path) -> std::io::Result<String> {
    let mut log = File::open(log)?;
    let length = log.metadata()?.len();
    log.seek(SeekFrom::Start(length.saturating_sub(SAID_BYTES_MAX)))?;
    let mut said = Vec::new();
    log.read_to_end(&mut said)?;
    Ok(String::from_utf8_lossy(&said).into_owned())
}

/// Stops the daemon that listens on the client's socket, waits for it to exit, and returns the socket's path.
pub(crate) async fn stop(node: &Client) -> Result<PathBuf, Failure> {
    let Address::Unix(socket) = &node.address else {
        return Err(Failure::unusable("only a node on this host can be stopped"));
    };
    let wrong = |error: &dyn std::fmt::Display| {
        Failure::unusable(format!(
            "cannot reach a node at {}: {error}",
            socket.display()
        ))
    };
    let line = paths::connect(socket).await.map_err(|it| wrong(&it))?;
    let behind = line.peer_cred().map_err(|it| wrong(&it))?.pid();
    let pid = behind.and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| wrong(&"blixardd runs in another container"))?;
    // Wait for the process to exit: it closes its socket before the files that the next daemon needs.
    let process = pidfd_open(pid, PidfdFlags::empty()).map_err(|it| wrong(&it))?;
    kill_process(pid, Signal::TERM).map_err(|it| wrong(&it))?;
    let mut ended = [PollFd::new(&process, PollFlags::IN)];
    let patience = Timespec::try_from(STOP_WAIT_MAX).map_err(|it| wrong(&it))?;
    if poll(&mut ended, Some(&patience)).map_err(|it| wrong(&it))? == 0 {
        let text = format!("process {} did not exit in time", pid.as_raw_nonzero());
        return Err(Failure::refused(text));
    }
    Ok(socket.clone())
}

/// A single node in a temporary directory. Dropping it stops the node and deletes the directory.
#[derive(Debug)]
pub(crate) struct TemporaryNode {
    daemon: Child,
    directory: tempfile::TempDir,
}

impl TemporaryNode {
    pub(crate) async fn start() -> std::io::Result<Self> {
        let directory = blixard_manifest::image::base::work_directory()?;
        let log = directory.path().join("blixardd.log");
        let daemon = Command::new(program())
            .args(["--temporary", "--data"])
            .arg(directory.path())
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        let (mut node, started) = (Self { daemon, directory }, Instant::now());
        while node.client().bytes("/v1/nodes").await.is_err() {
            if node.daemon.try_wait()?.is_some() || started.elapsed() > START_WAIT_MAX {
                return Err(std::io::Error::other(end_of(&log)?));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(node)
    }

    pub(crate) fn client(&self) -> Client {
        Client {
            address: Address::Unix(self.directory.path().join(SOCKET)),
            token: None,
        }
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        if matches!(self.daemon.try_wait(), Ok(None))
            && kill_process(Pid::from_child(&self.daemon), Signal::TERM).is_ok()
        {
            self.daemon.wait().ok();
        }
    }
}
