//! A CSI driver for GlideFS. `docs/internals/csi.md` explains the design.
//!
//! ```text
//! sidecars, Nomad ─► controller ─► the API of any node's server ─► the bucket
//! kubelet, Nomad  ─► node ───────► this node's API, a kernel NBD device, mounts
//! ```
//!
//! The driver has no database. It derives everything from the bucket, the kernel's devices and the mount table, so any call
//! can be interrupted and repeated. No I/O passes through it.

mod api;
mod calls;
mod client;
mod controller;
mod identity;
mod names;
mod node;
mod request;

#[expect(
    unreachable_pub,
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::too_many_lines,
    reason = "generated"
)]
mod proto {
    tonic::include_proto!("csi.v1");

    pub mod registration {
        tonic::include_proto!("pluginregistration");
    }
}

use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{Parser, ValueEnum};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::service::Routes;
use tracing_subscriber::EnvFilter;

use proto::controller_server::ControllerServer;
use proto::identity_server::IdentityServer;
use proto::node_server::NodeServer;
use proto::registration::registration_server::RegistrationServer;

type Result<T> = std::result::Result<T, tonic::Status>;

const AFTER_HELP: &str = "\
Example:
  glidefs-csi --endpoint /run/csi.sock --nbd /run/glidefs/nbd.sock

Exit codes:
  0  Stopped by SIGTERM or SIGINT; devices and mounts remain for the next process
  2  Invalid usage, or the driver could not start";

/// Serve GlideFS volumes to Kubernetes or Nomad
#[derive(Debug, Parser)]
#[command(name = "glidefs-csi", version, after_help = AFTER_HELP)]
struct Arguments {
    /// Unix socket to listen on. In kubelet's plugins_registry directory, the driver also registers itself; the name then needs an @
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT")]
    endpoint: String,
    /// Services to offer
    #[arg(long, value_enum, default_value_t = Services::All)]
    services: Services,
    /// Driver name, as in a StorageClass
    #[arg(long, default_value = "glidefs.csi")]
    name: String,
    /// Must equal `servers.api.advertised_host` of this node's server. Both default to the host name
    #[arg(long, value_name = "HOST", env = "GLIDEFS_NODE_ID")]
    node_id: Option<String>,
    /// API of this node's server. Other nodes must use the same scheme, port and token
    #[arg(
        long,
        value_name = "URL",
        env = "GLIDEFS_API",
        default_value = "http://127.0.0.1:8080"
    )]
    api: url::Url,
    #[command(flatten)]
    credentials: client::Credentials,
    /// NBD socket of this node's server
    #[arg(long, value_name = "SOCKET", default_value = "/run/glidefs/nbd.sock")]
    nbd: PathBuf,
    /// Directory for the records through which the next process adopts the devices. No other program may use it
    #[arg(long, value_name = "DIRECTORY", default_value = "/run/glidefs-csi")]
    records: PathBuf,
    /// Number of volumes that the scheduler may put on this node; 0 for no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    max_volumes: u32,
    /// Log as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Services {
    All,
    Controller,
    Node,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(std::io::stderr);
    match arguments.json {
        true => logs.json().init(),
        false => logs.init(),
    }
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    // Each volume takes two descriptors.
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files,
            maximum: files,
        },
    )
    .ok();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async { serve(arguments, routes(arguments)?).await });
    // A call may be waiting for a server that is stopping too. Its caller will repeat it.
    runtime.shutdown_background();
    outcome
}

fn routes(arguments: &Arguments) -> anyhow::Result<Routes> {
    let node_id = arguments.node_id.clone().unwrap_or_else(|| {
        rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned()
    });
    let api = api::Api::new(&arguments.api, &node_id, arguments.credentials.clone())?;
    let identity = identity::Identity {
        name: arguments.name.clone(),
        api: api.clone(),
    };
    let mut routes = Routes::new(IdentityServer::new(identity.clone()));
    if arguments.services != Services::Node {
        let controller =
            controller::Controller::new(api.clone(), std::env::var_os("NOMAD_ALLOC_ID").is_some());
        routes = routes.add_service(ControllerServer::new(controller));
    }
    if arguments.services != Services::Controller {
        let devices = node::Devices::adopt_all(&arguments.nbd, &arguments.records)?;
        tokio::spawn(api.clone().allow_formats());
        routes = routes
            .add_service(NodeServer::new(node::Node::new(
                api,
                devices,
                arguments.max_volumes,
            )))
            .add_service(RegistrationServer::new(identity));
    }
    Ok(routes)
}

async fn serve(arguments: &Arguments, routes: Routes) -> anyhow::Result<()> {
    let (mut terminate, mut interrupt) = (
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
    );
    let path = Path::new(
        arguments
            .endpoint
            .strip_prefix("unix://")
            .unwrap_or(&arguments.endpoint),
    );
    let listener = listen(path).with_context(|| format!("cannot listen at {}", path.display()))?;
    tracing::info!(endpoint = %path.display(), "ready");
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        };
        match accepted {
            Ok((stream, _)) => {
                let service = TowerToHyperService::new(routes.clone());
                let mut http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(
                    http2
                        .max_concurrent_streams(calls::CALLS_MAX)
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
    drop(listener);
    // An `umount` that waits for its device would keep this container from ending, and only this process reconnects the device.
    tokio::select! {
        () = calls::finish_blocking() => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    if path.to_string_lossy().contains("://") {
        bail!("only Unix sockets are supported; pass a path or unix:///PATH");
    }
    // kubelet's registration sends the percent-encoded path as the authority. `h2` accepts escapes only in the part before an @.
    if path
        .parent()
        .is_some_and(|it| it.ends_with("plugins_registry"))
        && !path
            .file_name()
            .is_some_and(|it| it.to_string_lossy().contains('@'))
    {
        bail!(
            "kubelet cannot register a socket with this name; use one with an @, such as csi@glidefs.sock"
        );
    }
    if path
        .symlink_metadata()
        .is_ok_and(|it| it.file_type().is_socket())
    {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            bail!("another process is listening there; stop it first");
        }
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
