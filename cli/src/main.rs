//! `blixard`: parses arguments, calls a node's API, and prints text or JSON. All decisions are the cluster's.

mod actions;
mod cluster;
mod connection;
mod context;
mod deadline;
mod host;
mod input;
mod kind;
mod output;
mod read;
mod resources;
mod verbs;
mod wait;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use actions::{
    apply, console, dashboard, dev, doctor, events, guest, login, logs, recovery, snapshot, top,
};
use blixard_api::client::{Address, ClientError};
use blixard_api::model::Name;
use blixard_manifest::Root;
use clap::{FromArgMatches as _, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use context::Context;
use resources::{
    access, backup, deployment, function, generic, gitops, image, network, sandbox, secret,
    storage, vm, volume,
};
/// Polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(300);

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the cluster refused the request, has no quorum, or did not finish in time
  2  nothing was attempted: invalid arguments, an invalid file, or no node is reachable";

/// Run microVMs on a cluster, each on the node that has its disks cached.
#[derive(Debug, Parser)]
#[command(name = "blixard", version, after_help = EXIT_CODES, arg_required_else_help = true)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
}

// The options of every command.
#[derive(Debug, clap::Args)]
struct Options {
    /// The node's socket [default: ./blixard-data/blixard.sock, then /var/lib/blixard/blixard.sock]
    #[arg(long, value_name = "SOCKET", env = "BLIXARD_SOCKET", global = true)]
    socket: Option<PathBuf>,
    /// The cluster to use, from `blixard login` [default: `$BLIXARD_CONTEXT`, then the current context]
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<Name>,
    /// Work only in this namespace; NAMESPACE/NAME does the same [default: see all, and create in `default`]
    #[arg(
        short,
        long,
        value_name = "NAME",
        env = "BLIXARD_NAMESPACE",
        global = true
    )]
    namespace: Option<Name>,
    /// Act as an operator of this namespace, and read no file outside the working directory
    #[arg(long, hide = true, value_name = "NAMESPACE", requires = "socket")]
    confine: Option<Name>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// Output format
    #[arg(short, long, alias = "format", value_name = "FORMAT", global = true)]
    output: Option<Format>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Json,
    #[value(alias = "wide")]
    Table,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, control and delete VMs
    #[command(
        subcommand,
        alias = "vms",
        after_help = "Example:\n  blixard vm create web --memory 1G --image debian"
    )]
    Vm(vm::Command),
    /// Import, list, export and delete images
    #[command(
        subcommand,
        alias = "images",
        after_help = "Example:\n  blixard image import debian ./debian.qcow2"
    )]
    Image(image::Command),
    /// Create, attach, grow, snapshot and restore volumes
    #[command(
        subcommand,
        alias = "volumes",
        after_help = "Example:\n  blixard volume create data --size 20G"
    )]
    Volume(volume::Command),
    /// Connect Ceph, manage its pools and show its health
    #[command(subcommand, after_help = "Example:\n  blixard storage status")]
    Storage(storage::Command),
    /// Manage S3 buckets for applications, on Ceph
    #[command(
        subcommand,
        alias = "buckets",
        after_help = "Example:\n  blixard bucket create uploads"
    )]
    Bucket(storage::BucketCommand),
    /// Create, list and delete networks on which VMs reach each other
    #[command(
        subcommand,
        alias = "networks",
        after_help = "Example:\n  blixard network create app"
    )]
    Network(network::NetworkCommand),
    /// Create, list and delete services, which balance over VMs with a label
    #[command(subcommand, aliases = ["services", "svc"], after_help = "Example:\n  blixard service create web --selector app=web --port 80")]
    Service(network::ServiceCommand),
    /// Create, list and delete HTTP routes to services
    #[command(
        subcommand,
        alias = "ingresses",
        after_help = "Example:\n  blixard ingress create site --host example.com --service web"
    )]
    Ingress(network::IngressCommand),
    /// Deploy, invoke and scale functions
    #[command(subcommand, aliases = ["function", "functions"], after_help = "Example:\n  blixard fn deploy hello serverless-function.nix")]
    Fn(function::Command),
    /// Connect the E2B SDKs to the cluster
    #[command(subcommand, after_help = "Example:\n  blixard sandbox env")]
    Sandbox(sandbox::Command),
    /// Store secrets for VMs, functions and GitOps
    #[command(
        subcommand,
        alias = "secrets",
        after_help = "Example:\n  blixard secret set token < token.txt"
    )]
    Secret(secret::Command),
    /// Same as `blixard vm exec`
    Exec(guest::Exec),
    /// Open a shell in a throwaway VM that shares the current directory; needs no cluster
    #[command(after_help = "Example:\n  blixard dev -- ls /workspace")]
    Dev(dev::Arguments),
    /// Create or change resources to match a TOML file
    #[command(after_help = "Example:\n  blixard apply -f vms.toml --dry-run")]
    Apply(apply::Arguments),
    /// Show what `blixard apply` would change; exits with 1 if there is a difference
    #[command(after_help = "Example:\n  blixard diff -f vms.toml")]
    Diff(apply::Files),
    /// Watch, scale, restart and roll back replicated VMs
    #[command(subcommand, aliases = ["deployments", "deploy"], after_help = "Example:\n  blixard deployment status web")]
    Deployment(deployment::Command),
    /// Keep resources in sync with a git branch
    #[command(subcommand, after_help = "Example:\n  blixard gitops list")]
    Gitops(gitops::Command),
    /// Schedule snapshots, and copies to a second store
    #[command(
        subcommand,
        alias = "backups",
        after_help = "Example:\n  blixard backup create nightly"
    )]
    Backup(backup::Command),
    /// List, restore and purge deleted VMs and volumes
    #[command(subcommand, after_help = "Example:\n  blixard trash restore web")]
    Trash(recovery::Trash),
    /// Restore or dismiss the writes that a failover left on a node
    #[command(subcommand, after_help = "Example:\n  blixard salvage list")]
    Salvage(recovery::Salvage),
    /// Connect to a remote cluster; reads the token from standard input
    #[command(
        after_help = "Example:\n  blixard login https://node-1:8443 --ca api.crt < token.txt"
    )]
    Login(login::Login),
    /// List, choose and forget remote clusters
    #[command(
        subcommand,
        alias = "contexts",
        after_help = "Example:\n  blixard context list"
    )]
    Context(login::ContextCommand),
    /// Create, list and revoke API tokens
    #[command(
        subcommand,
        alias = "tokens",
        after_help = "Example:\n  blixard token create ci --role operator"
    )]
    Token(access::TokenCommand),
    /// Manage namespaces and their quotas
    #[command(subcommand, aliases = ["namespaces", "ns"], after_help = "Example:\n  blixard namespace create shop --vms 20")]
    Namespace(access::NamespaceCommand),
    /// Show who changed what, newest first
    #[command(after_help = "Example:\n  blixard audit --user ci")]
    Audit {
        /// Show only the requests of this token; `local` is the nodes' sockets
        #[arg(long, value_name = "NAME")]
        user: Option<Name>,
        /// Most records to show
        #[arg(long, value_name = "COUNT", default_value_t = 100)]
        limit: usize,
    },
    /// Check the cluster and its nodes, and say how to fix what they lack
    #[command(after_help = "Example:\n  blixard doctor --self-test")]
    Doctor {
        /// Instead, try a throwaway VM and function on this cluster, and print how long each step takes
        #[arg(long)]
        self_test: bool,
    },
    /// Open the web dashboard
    #[command(after_help = "Example:\n  blixard dashboard --no-open")]
    Dashboard(dashboard::Arguments),
    /// List resources of one kind
    #[command(visible_aliases = ["list", "ls"], after_help = "Example:\n  blixard get vms -o json")]
    Get(generic::Get),
    /// Show a resource's spec, status and events
    #[command(after_help = "Example:\n  blixard describe web")]
    Describe {
        /// `KIND NAME`, `KIND/NAME`, `node NAME`, or a VM's name
        #[arg(required = true, num_args = 1..=2)]
        name: Vec<String>,
    },
    /// Delete a resource
    #[command(subcommand, after_help = "Example:\n  blixard delete vm web")]
    Delete(generic::Delete),
    /// Print a VM's console output
    #[command(after_help = "Example:\n  blixard logs web")]
    Logs(logs::Arguments),
    /// Show where a VM would start, how much of it each node has cached, and why nodes are ruled out
    #[command(after_help = "Example:\n  blixard plan web")]
    Plan { name: Name },
    /// List the nodes and their reserved resources
    #[command(after_help = "Example:\n  blixard nodes --watch")]
    Nodes {
        /// Print again after each change
        #[arg(short, long)]
        watch: bool,
    },
    /// Create a cluster, and add, drain or remove nodes
    #[command(
        subcommand,
        after_help = "Example:\n  blixard cluster init -c blixard.toml"
    )]
    Cluster(cluster::Command),
    /// List recent events, oldest first
    #[command(after_help = "Example:\n  blixard events --of web --follow")]
    Events {
        /// Show only the events of this VM or node
        #[arg(long, alias = "for", value_name = "NAME")]
        of: Option<Name>,
        /// Keep printing new events
        #[arg(short, long, alias = "watch", short_alias = 'w')]
        follow: bool,
    },
    /// Show each VM's CPU use, write rate and connections
    #[command(after_help = "Example:\n  blixard top --watch")]
    Top {
        /// Print again every second
        #[arg(short, long)]
        watch: bool,
    },
    /// Write man pages into a directory
    #[command(after_help = "Example:\n  blixard man ./man")]
    Man {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Print a shell completion script
    #[command(after_help = "Example:\n  blixard completions bash > blixard.bash")]
    #[command(alias = "completion")]
    Completions { shell: Shell },
}

/// Why a command failed, and the exit code that says how.
#[derive(Debug)]
struct Failure {
    code: u8,
    message: String,
    /// The resource was changed after the command had read it.
    is_stale: bool,
}

impl Failure {
    fn refused(message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            code: 1,
            message,
            is_stale: false,
        }
    }

    /// Exits silently with the code of a command in a guest.
    fn unless_zero(code: u8) -> Ended {
        if code == 0 {
            Ok(())
        } else {
            Err(Self {
                code,
                message: String::new(),
                is_stale: false,
            })
        }
    }

    fn unusable(message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            code: 2,
            message,
            is_stale: false,
        }
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Refused { message, status } => Self {
                is_stale: status == hyper::StatusCode::PRECONDITION_FAILED,
                ..Self::refused(message)
            },
            ClientError::Unreachable {
                address: Address::Node { .. },
                ..
            } => Self::unusable(format!(
                "cannot reach the cluster at {error}; check the URL and --ca of `blixard login`, or pass --context local for the node on this host"
            )),
            ClientError::Unreachable {
                address: Address::Unix(ref socket),
                ..
            } if login::remembered_socket().as_ref() == Some(socket) => Self::unusable(format!(
                "cannot reach your node at {error}; start it again with `blixard cluster init --data {}` (or with its -c)",
                socket.parent().unwrap_or(socket).display()
            )),
            ClientError::Unreachable {
                address: Address::Unix(ref socket),
                ..
            } if login::is_forbidden(socket) => Self::unusable(format!(
                "cannot use the node at {error}; use sudo, or `blixard login` with a token"
            )),
            ClientError::Unreachable { .. } => Self::unusable(format!(
                "cannot reach a node at {error}; if it runs as a service, wait a few seconds or see `systemctl status blixardd`. Otherwise start it with `blixard cluster init` (add its -c or --data if it has one), or pass --socket"
            )),
        }
    }
}

impl From<blixard_manifest::ManifestError> for Failure {
    fn from(error: blixard_manifest::ManifestError) -> Self {
        match error {
            blixard_manifest::ManifestError::Api(error) => error.into(),
            blixard_manifest::ManifestError::Input(why) => Self::unusable(why),
            other => Self::refused(other.to_string()),
        }
    }
}

type Ended = Result<(), Failure>;

fn main() -> ExitCode {
    let matches = verbs::parse(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    deadline::enforce(&matches);
    match run(&matches) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.message.is_empty() {
                output::notice(&format!("blixard: {}", failure.message));
            }
            ExitCode::from(failure.code)
        }
    }
}

fn run(matches: &clap::ArgMatches) -> Ended {
    let shared = verbs::Shared::of(matches);
    let arguments = Options::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let command = match &shared {
        Some(it) if it.replaces_command() => None,
        _ => Some(Command::from_arg_matches(matches).unwrap_or_else(|error| error.exit())),
    };
    if let Some(Command::Completions { shell }) = command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut verbs::command(), "blixard", &mut script);
        output::bytes(&script);
        return Ok(());
    }
    if let Some(Command::Man { folder }) = &command {
        let written = std::fs::create_dir_all(folder)
            .and_then(|()| clap_mangen::generate_to(verbs::command(), folder));
        return written
            .map_err(|error| Failure::unusable(format!("{}: {error}", folder.display())));
    }
    let mut node = match &command {
        // These must work even if the current context is broken.
        Some(Command::Login(_) | Command::Context(_)) => login::local(None)?,
        _ => login::choose(arguments.context, arguments.socket)?,
    };
    if arguments.namespace.is_some()
        && matches!(
            command,
            Some(Command::Cluster(_) | Command::Storage(_) | Command::Doctor { self_test: false })
        )
    {
        output::notice(
            "This command concerns the whole cluster, and not only the chosen namespace.",
        );
    }
    node.namespace = arguments.namespace.or(node.namespace);
    let mut root = Root::working_directory();
    if let Some(namespace) = arguments.confine {
        root = Root::confined(
            std::env::current_dir().map_err(|error| Failure::unusable(error.to_string()))?,
        );
        node.client.token = Some(format!("{}{namespace}", blixard_api::access::OPERATOR_OF));
        node.namespace = Some(namespace);
    }
    let context = Context {
        node,
        json: arguments.json || arguments.output == Some(Format::Json),
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    let runtime = runtime.map_err(|error| Failure::unusable(error.to_string()))?;
    let own = async {
        match command {
            Some(command) => answer(&context, &root, command).await,
            None => Ok(()),
        }
    };
    match shared {
        Some(shared) => runtime.block_on(shared.run(&context, &root, Box::pin(own))),
        None => runtime.block_on(own),
    }
}

async fn answer(context: &Context, root: &Root, command: Command) -> Ended {
    match command {
        Command::Vm(command) => Box::pin(vm::run(context, command)).await,
        Command::Image(command) => Box::pin(image::run(context, command)).await,
        Command::Apply(arguments) => Box::pin(apply::run(context, root, &arguments)).await,
        Command::Diff(files) => Box::pin(apply::diff(context, root, files)).await,
        Command::Deployment(command) => Box::pin(command.run(context)).await,

        Command::Gitops(command) => Box::pin(command.run(context)).await,
        Command::Backup(command) => Box::pin(command.run(context)).await,
        Command::Trash(command) => Box::pin(command.run(context)).await,
        Command::Salvage(command) => Box::pin(command.run(context)).await,
        Command::Login(arguments) => arguments.run(context).await,
        Command::Context(command) => command.run(context),
        Command::Token(command) => command.run(context).await,
        Command::Namespace(command) => command.run(context).await,
        Command::Audit { user, limit } => access::audit(context, user, limit).await,
        Command::Doctor { self_test } => doctor::run(context, self_test).await,
        Command::Dashboard(arguments) => arguments.run(context).await,
        Command::Get(arguments) => Box::pin(arguments.run(context)).await,
        Command::Describe { name } => Box::pin(generic::describe(context, &name)).await,
        Command::Delete(arguments) => Box::pin(arguments.run(context)).await,
        Command::Volume(command) => Box::pin(command.run(context)).await,
        Command::Storage(command) => Box::pin(command.run(context)).await,
        Command::Bucket(command) => Box::pin(command.run(context)).await,
        Command::Fn(command) => Box::pin(command.run(context)).await,
        Command::Sandbox(command) => Box::pin(command.run(context)).await,
        Command::Secret(command) => command.run(context).await,
        Command::Network(command) => command.run(context).await,
        Command::Service(command) => command.run(context).await,
        Command::Ingress(command) => command.run(context).await,
        Command::Exec(arguments) => Box::pin(arguments.run(context)).await,
        Command::Dev(arguments) => Box::pin(arguments.run(context)).await,
        Command::Logs(arguments) => Box::pin(arguments.of_vm(context)).await,
        Command::Plan { name } => vm::plan(context, &name).await,
        Command::Nodes { watch } => cluster::nodes(context, watch).await,
        Command::Cluster(command) => Box::pin(cluster::run(context, command)).await,
        Command::Events { of, follow: false } => events::list(context, of.as_ref()).await,
        Command::Events { of, follow: true } => events::follow(context, of.as_ref()).await,
        Command::Top { watch } => top::run(context, watch).await,
        Command::Completions { .. } | Command::Man { .. } => {
            unreachable!("answered without a node")
        }
    }
}
