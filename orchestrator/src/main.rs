//! `blixardd`: a node of a cluster.

#![expect(clippy::print_stderr, reason = "what a person needs to go on with")]

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use orchestrator::config::Config;
use orchestrator::daemon;
use rustix::process::{Resource, getrlimit, setrlimit};
use tracing_subscriber::EnvFilter;

/// For what was begun on other threads.
const END_WAIT_MAX: Duration = Duration::from_secs(2);

/// A node of a Blixard cluster: runs microVMs, with their disks in an object store. Without a configuration all is kept in
/// ./blixard-data, and the cluster is this node.
#[derive(Debug, Parser)]
#[command(name = "blixardd", version)]
struct Arguments {
    /// The configuration
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Where everything is kept; goes before `data_dir`
    #[arg(long, value_name = "FOLDER")]
    data: Option<PathBuf>,
    /// Joins a cluster, by what `blixard cluster invite` printed there. Of no effect on a node that is in one
    #[arg(long, value_name = "FILE")]
    join: Option<PathBuf>,
    /// Holds the machines of a folder while nobody hears its node; `blixardd` starts it
    #[arg(long, value_name = "FOLDER", hide = true)]
    guard: Option<PathBuf>,
    /// What the log tells, as `debug` or `orchestrator=debug`
    #[arg(
        long,
        env = "BLIXARD_LOG",
        default_value = "info,openraft=error,openraft::replication=off"
    )]
    log: String,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(&arguments.log))
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("blixardd: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Every client of a machine's port takes two files, and a shell allows 1,024.
fn raise_files_max() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, files) {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    if let Some(folder) = &arguments.guard {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        return Ok(runtime.block_on(daemon::guard(folder))?);
    }
    raise_files_max();
    let mut config = match &arguments.config {
        Some(path) => Config::read(path)?,
        None => Config::default(),
    };
    if let Some(data) = arguments.data {
        config.data_dir = orchestrator::paths::data_dir(&data).map_err(anyhow::Error::msg)?;
    }
    let invitation = match &arguments.join {
        Some(path) => {
            let text = std::fs::read_to_string(path);
            let text = text.with_context(|| path.display().to_string())?;
            let read = serde_json::from_str(&text);
            Some(read.with_context(|| format!("{} is no invitation", path.display()))?)
        }
        None => None,
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let running = daemon::run(config, invitation, |socket| {
        eprintln!(
            "This node is ready. Ask it with `blixard --socket {}`.",
            socket.display()
        );
    });
    let done = runtime.block_on(running);
    // Who waits for a filesystem that does not answer keeps nobody from ending.
    runtime.shutdown_timeout(END_WAIT_MAX);
    Ok(done?)
}
