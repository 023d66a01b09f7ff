//! `glidefs vhost-user`, `glidefs ublk` and `glidefs attach`: helper processes that serve an export to clients that do
//! not speak NBD or do not reconnect.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use glidefs_doors::kernel::{KernelDevice, Options};
use glidefs_doors::ublk::BlockDevice;
use glidefs_doors::{OpenError, RECORDS, ServeError, Source, vhost_user};
use tokio::signal::unix::{SignalKind, signal};

use super::ConfigArgument;
use crate::config::Environment;
use crate::daemon::start_logging;
use crate::program::config_file::load_quietly;
use crate::program::{Failure, output};

/// Which export.
#[derive(Debug, Args)]
struct What {
    #[command(flatten)]
    config: ConfigArgument,
    /// The server's NBD Unix socket; defaults to `servers.nbd.unix_socket`
    #[arg(long, value_name = "SOCKET")]
    nbd: Option<PathBuf>,
    /// Export name, or EXPORT@SNAPSHOT for a read-only snapshot
    export: String,
}

#[derive(Debug, Args)]
pub(super) struct VhostUser {
    #[command(flatten)]
    what: What,
    /// Socket to create for the hypervisor; an existing socket is replaced
    socket: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct Ublk {
    #[command(flatten)]
    what: What,
    #[command(flatten)]
    host: HostDevice,
}

#[derive(Debug, Args)]
struct HostDevice {
    /// Directory for the record through which a later process adopts the device
    #[arg(long, value_name = "DIRECTORY", default_value = RECORDS)]
    records: PathBuf,
    /// Print the device as JSON
    #[arg(long)]
    json: bool,
}

impl HostDevice {
    fn announce(&self, path: &Path, export: &str, is_adopted: bool) {
        if self.json {
            return output::json(
                &serde_json::json!({"device": path.to_string_lossy(), "export": export, "adopted": is_adopted}),
            );
        }
        let how = if is_adopted {
            " Adopted it from an earlier process."
        } else {
            ""
        };
        output::line(format!(
            "{} is `{export}` until this process stops (SIGTERM, Ctrl-C). Unmount it first.{how}",
            path.display()
        ));
    }
}

#[derive(Debug, Args)]
pub(super) struct Attach {
    #[command(flatten)]
    what: What,
    /// An NBD device, such as /dev/nbd0; defaults to the one that the export has already, or a free one
    device: Option<PathBuf>,
    #[command(flatten)]
    host: HostDevice,
    /// Timeout after which the kernel resends a request; for tests only
    #[arg(long, value_name = "SECONDS", default_value_t = 0, hide = true)]
    request_timeout: u64,
}

pub(super) fn vhost_user(
    arguments: VhostUser,
    environment: &Environment,
) -> Result<ExitCode, Failure> {
    let source = source(arguments.what, environment)?;
    let served = vhost_user::serve(source, arguments.socket, |socket| {
        output::line(format!(
            "Ready at {}: serving the disk to one VM until that VM exits.",
            socket.display()
        ));
    });
    ended(served)
}

pub(super) fn ublk(arguments: Ublk, environment: &Environment) -> Result<ExitCode, Failure> {
    let source = source(arguments.what, environment)?;
    let export = source.export.clone();
    let device = match BlockDevice::open_or_adopt(source, &arguments.host.records) {
        Ok(device) => device,
        Err(error) => return ended(Err(error)),
    };
    let path = device.path();
    let stopper = device.stopper();
    at_a_signal(move || stopper.stop())?;
    arguments.host.announce(&path, &export, device.is_adopted());
    ended(device.wait())
}

pub(super) fn attach(arguments: Attach, environment: &Environment) -> Result<ExitCode, Failure> {
    let source = source(arguments.what, environment)?;
    let export = source.export.clone();
    let mut options = Options::new(arguments.host.records.clone());
    (options.device, options.request_seconds) = (arguments.device, arguments.request_timeout);
    let device = match KernelDevice::attach_or_adopt(source, &options) {
        Ok(device) => device,
        Err(error) => return ended(Err(error)),
    };
    let detacher = device.detacher();
    at_a_signal(move || detacher.detach())?;
    arguments
        .host
        .announce(&device.monitor().path(), &export, device.is_adopted());
    ended(device.wait())
}

fn source(what: What, environment: &Environment) -> Result<Source, Failure> {
    let config = load_quietly(what.config.config.as_deref(), environment)?;
    start_logging(&config.log);
    crate::program::process::prepare_to_serve();
    let server = what.nbd.or(config.base.nbd.unix_socket);
    let server = server.ok_or_else(|| {
        Failure::unusable(
            "the server has no unix socket: set `servers.nbd.unix_socket`, or pass --nbd"
                .to_owned(),
        )
    })?;
    Ok(Source {
        export: what.export,
        server,
    })
}

fn ended(served: Result<(), ServeError>) -> Result<ExitCode, Failure> {
    let Err(error) = served else {
        return Ok(ExitCode::SUCCESS);
    };
    let text = error.to_string();
    Err(match error {
        ServeError::Ended { .. }
        | ServeError::Export {
            why: OpenError::Refused(_),
            ..
        } => Failure::refused(text),
        _ => Failure::unusable(text),
    })
}

/// Calls `stop` on SIGTERM or SIGINT. The default action would end the process and leave the device behind.
fn at_a_signal(stop: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    let no_handler = |error| Failure::unusable(format!("cannot install signal handlers: {error}"));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_io().build().map_err(no_handler)?;
    let (mut terminate, mut interrupt) = {
        let _inside = runtime.enter();
        let heard = |kind| signal(kind).map_err(no_handler);
        (
            heard(SignalKind::terminate())?,
            heard(SignalKind::interrupt())?,
        )
    };
    let wait = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        });
        stop();
    };
    let started = std::thread::Builder::new().name("signals".to_owned());
    started.spawn(wait).map_err(no_handler)?;
    Ok(())
}
