//! `blixard vm`: create, control and inspect VMs.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::path::PathBuf;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::resources::Plan;
use blixard_api::resources::VmDocument;
use blixard_api::resources::{Done, Phase, Wanted};
use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::read::{self, Reading};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, console, events, input, snapshot};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List VMs
    #[command(after_help = "Example:\n  blixard vm list --watch")]
    #[command(visible_alias = "ls")]
    List {
        /// Print the list again after each change
        #[arg(short, long)]
        watch: bool,
    },
    /// Show a VM's spec, status and events
    #[command(after_help = "Example:\n  blixard vm show web")]
    #[command(visible_aliases = ["describe", "info"])]
    Show { name: Name },
    /// Create a VM and start it
    #[command(
        visible_alias = "launch",
        after_help = "Example:\n  blixard vm create web --memory 1G --image debian --disk web:10G --port 8080:80"
    )]
    Create(Box<Create>),
    /// Start a stopped, sleeping or suspended VM on the node with the warmest cache
    #[command(visible_aliases = ["wake", "resume"], after_help = "Example:\n  blixard vm wake web")]
    Start(Named),
    /// Shut a VM down; it is killed if the guest takes longer than `stop_wait_s` (default 30)
    #[command(after_help = "Example:\n  blixard vm stop web --now")]
    Stop(Stop),
    /// Shut a VM down and boot it again
    #[command(after_help = "Example:\n  blixard vm restart web")]
    Restart(Stop),
    /// Shut a VM down and release its disks; a connection to one of its ports wakes it
    #[command(after_help = "Example:\n  blixard vm sleep web")]
    Sleep(Named),
    /// Save a VM's memory to the store and release it; it later resumes on any node
    #[command(after_help = "Example:\n  blixard vm suspend web")]
    Suspend(Named),
    /// Live-migrate a VM to another node
    #[command(
        visible_alias = "move",
        after_help = "Example:\n  blixard vm migrate web --to node-2"
    )]
    Migrate {
        #[command(flatten)]
        named: Named,
        /// Target node [default: the best other node]
        #[arg(long, alias = "target", value_name = "NODE")]
        to: Option<Name>,
        /// Target for the pause; a guest that dirties memory faster is throttled
        #[arg(long, value_name = "MS", default_value_t = 300)]
        downtime_max: u32,
    },
    /// Create a VM from copy-on-write forks of another VM's disks
    #[command(visible_aliases = ["copy", "clone"], after_help = "Example:\n  blixard vm fork web web-2 --snapshot v1")]
    Fork {
        name: Name,
        new: Name,
        /// Fork this snapshot instead of the current disks
        #[arg(long, value_name = "SNAPSHOT")]
        snapshot: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create, list and delete VM snapshots
    #[command(
        subcommand,
        after_help = "Example:\n  blixard vm snapshot create web v1"
    )]
    Snapshot(snapshot::Command),
    /// Delete a VM and the disks that it created
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard vm delete web --keep-disks"
    )]
    Delete(Delete),
    /// Attach to a VM's serial console; Ctrl-] detaches
    #[command(after_help = "Example:\n  blixard vm console web")]
    Console { name: Name },
    /// Print a VM's console output
    #[command(after_help = "Example:\n  blixard vm log web")]
    #[command(visible_alias = "logs")]
    Log { name: Name },
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    name: Name,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
pub(crate) struct Stop {
    #[command(flatten)]
    named: Named,
    /// Kill the VM without shutting the guest down
    #[arg(long, visible_alias = "force", short = 'f')]
    now: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    #[command(flatten)]
    named: Named,
    /// Shut the guest down and leave all of its disks in the store
    #[arg(long)]
    keep_disks: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(short, long, alias = "force", short_alias = 'f')]
    yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    name: Name,
    /// Boot a fork of this image. The disk gets the VM's name; enlarge it with `--disk NAME:SIZE`
    #[arg(long, value_name = "IMAGE[:VERSION]")]
    image: Option<blixard_api::image::ImageRef>,
    /// Number of vCPUs
    #[arg(long, alias = "cpu", value_name = "COUNT", default_value_t = 1)]
    cpus: u32,
    /// Memory, such as 512M or 2G; a bare number is MiB
    #[arg(long, visible_alias = "memory-mb", value_name = "SIZE", default_value_t = 512, value_parser = input::memory_mb)]
    memory: u64,
    /// Kernel to boot, at the same path on every node [default: boot the first disk]
    #[arg(long, value_name = "FILE", value_parser = input::file)]
    kernel: Option<PathBuf>,
    /// Initial RAM disk for the kernel
    #[arg(long, value_name = "FILE", requires = "kernel", value_parser = input::file)]
    initrd: Option<PathBuf>,
    /// Kernel command line
    #[arg(long, value_name = "TEXT", default_value = "console=ttyS0")]
    command_line: String,
    /// Add a disk. A bare SIZE is GiB. FROM is an export, EXPORT@SNAPSHOT or image:IMAGE to fork. Repeatable
    #[arg(long = "disk", value_name = "NAME[:SIZE][=FROM]", value_parser = input::disk)]
    disks: Vec<Value>,
    /// Forward a TCP port of every node to the guest. Repeatable
    #[arg(short, long = "port", value_name = "LISTEN:TO", value_parser = input::port)]
    ports: Vec<Value>,
    /// Add a label. Repeatable
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = input::label)]
    labels: Vec<(String, String)>,
    /// Suspend the VM after this long without connections, CPU load or writes
    #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
    idle_after: Option<u64>,
    /// Check the VM and show where it would run, without creating it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    let (named, goal) = match command {
        Command::List { watch } => return list(context, None, watch).await,
        Command::Show { name } => return describe(context, &name).await,
        Command::Create(arguments) => return create(context, &arguments).await,
        Command::Snapshot(command) => return snapshot::run(context, command).await,
        Command::Delete(arguments) => return delete(context, &arguments).await,
        Command::Console { name } => {
            let path = format!("/v1/vms/{name}/console");
            return Box::pin(console::talk(context.node.open(&path).await?, &name)).await;
        }
        Command::Log { name } => return log(context, &name).await,
        Command::Start(named) => want(context, named, Wanted::Running).await?,
        Command::Sleep(named) => want(context, named, Wanted::Asleep).await?,
        Command::Suspend(named) => want(context, named, Wanted::Suspended).await?,
        Command::Stop(Stop { named, now }) => {
            post(
                context,
                &named.name,
                "want",
                json!({"wanted": Wanted::Stopped, "at_once": now}),
            )
            .await?;
            (named, Goal::State(Wanted::Stopped))
        }
        Command::Restart(Stop { named, now }) => {
            let goal = restart(context, &named.name, json!({"at_once": now}), named.wait).await?;
            (named, goal)
        }
        Command::Migrate {
            named,
            to,
            downtime_max,
        } => {
            let before = look(context, &named.name, None).await?;
            post(
                context,
                &named.name,
                "migrate",
                json!({"to": to, "downtime_max_ms": downtime_max}),
            )
            .await?;
            (named, Goal::Migrated(before.generation))
        }
        Command::Fork {
            name,
            new,
            snapshot,
            wait,
        } => {
            post(
                context,
                &name,
                "fork",
                json!({"name": new, "snapshot": snapshot}),
            )
            .await?;
            (Named { name: new, wait }, Goal::State(Wanted::Running))
        }
    };
    wait::report(context, &named.name, goal, named.wait).await
}

async fn post(
    context: &Context,
    name: &Name,
    verb: &str,
    body: Value,
) -> Result<Done, ClientError> {
    context
        .change(Method::POST, &format!("/v1/vms/{name}/{verb}"), body)
        .await
}

async fn want(
    context: &Context,
    named: Named,
    wanted: Wanted,
) -> Result<(Named, Goal), ClientError> {
    post(context, &named.name, "want", json!({"wanted": wanted})).await?;
    Ok((named, Goal::State(wanted)))
}

/// Requests a restart. A suspended guest is resumed first, so that it can save its data while it shuts down.
pub(crate) async fn restart(
    context: &Context,
    name: &Name,
    request: Value,
    wait: Wait,
) -> Result<Goal, Failure> {
    let mut before = look(context, name, None).await?;
    if before.wanted == Wanted::Suspended && request["at_once"] != true {
        post(context, name, "want", json!({"wanted": Wanted::Running})).await?;
        before = wait::until(context, name, Goal::State(Wanted::Running), wait)
            .await?
            .unwrap_or(before);
    }
    post(context, name, "restart", request).await?;
    Ok(Goal::Restarted(before.generation))
}

async fn create(context: &Context, create: &Create) -> Ended {
    let labels: BTreeMap<String, String> = create.labels.iter().cloned().collect();
    let mut spec = json!({
        "name": create.name, "cpus": create.cpus, "memory_mb": create.memory,
        "kernel": create.kernel, "initrd": create.initrd, "disks": create.disks,
        "ports": create.ports, "idle": create.idle_after.map(|it| json!({"after_s": it})),
        "command_line": create.command_line, "labels": labels,
    });
    if let Some(image) = &create.image {
        spec["image"] = json!(image.to_string());
    }
    if create.dry_run {
        let plan = context.node.ask(Method::POST, "/v1/plan", Some(&spec));
        print_plan(context, &plan.await?);
        return Ok(());
    }
    context
        .change::<Done>(Method::POST, "/v1/vms", spec)
        .await?;
    wait::report(
        context,
        &create.name,
        Goal::State(Wanted::Running),
        create.wait,
    )
    .await?;
    if !create.wait.no_wait {
        warn_of_reused_disks(context, &create.name).await;
    }
    Ok(())
}

/// Tells the user which disks of a new VM existed already.
pub(crate) async fn warn_of_reused_disks(context: &Context, name: &Name) {
    let raw = context
        .ask::<Value>(Method::GET, &format!("/v1/vms/{name}"), None)
        .await;
    // Version 0.1.0 of the daemon does not track this.
    let raw = raw.ok().filter(|it| it.get("created_disks").is_some());
    let Some(Ok(vm)) = raw.map(serde_json::from_value::<VmDocument>) else {
        return;
    };
    for disk in vm
        .spec
        .disks
        .iter()
        .filter(|it| !vm.created_disks.contains(&it.name))
    {
        let origin = disk.from.as_ref().map_or_else(String::new, |from| {
            format!(" instead of a new copy of `{from}`")
        });
        output::notice(&format!(
            "Disk `{}` already existed. VM `{}` uses its current content{origin}.",
            disk.name, vm.name
        ));
    }
}

pub(crate) async fn delete(context: &Context, arguments: &Delete) -> Ended {
    let Named { name, wait } = &arguments.named;
    let raw: Value = context
        .ask(Method::GET, &format!("/v1/vms/{name}"), None)
        .await?;
    // Version 0.1.0 of the daemon ignores `keep_disks`, and deletes every disk.
    let deletes_all = raw.get("created_disks").is_none();
    if deletes_all && arguments.keep_disks {
        return Err(Failure::refused(
            "this node's blixardd does not support --keep-disks; upgrade it first",
        ));
    }
    let vm: VmDocument =
        serde_json::from_value(raw).map_err(|error| Failure::unusable(error.to_string()))?;
    let is_purged =
        |disk: &&Name| deletes_all || !arguments.keep_disks && vm.created_disks.contains(disk);
    let (purged, kept): (Vec<&Name>, Vec<&Name>) =
        vm.spec.disks.iter().map(|it| &it.name).partition(is_purged);
    if !arguments.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        let disks = match purged.is_empty() {
            true => String::new(),
            false => format!(
                " and permanently delete these disks with their snapshots: {}",
                joined(purged)
            ),
        };
        if !output::confirm(&format!("Delete VM `{name}`{disks}?")) {
            return Err(Failure::refused("cancelled; nothing was deleted"));
        }
    }
    post(
        context,
        name,
        "want",
        json!({"wanted": Wanted::Deleted, "keep_disks": arguments.keep_disks}),
    )
    .await?;
    if !kept.is_empty() {
        output::notice(&format!(
            "Not deleting these disks: {}. To remove one, run `glidefs export delete DISK --purge`.",
            joined(kept)
        ));
    }
    wait::report(context, name, Goal::State(Wanted::Deleted), *wait).await
}

fn joined<'a>(names: impl IntoIterator<Item = &'a Name>) -> String {
    names
        .into_iter()
        .map(Name::as_str)
        .collect::<Vec<_>>()
        .join(",")
}

pub(crate) async fn log(context: &Context, name: &Name) -> Ended {
    output::bytes(&context.node.bytes(&format!("/v1/vms/{name}/log")).await?);
    Ok(())
}

pub(crate) async fn plan(context: &Context, name: &Name) -> Ended {
    let path = format!("/v1/vms/{name}/plan");
    print_plan(context, &context.node.ask(Method::GET, &path, None).await?);
    Ok(())
}

fn print_plan(context: &Context, plan: &Plan) {
    if context.json {
        return output::json(plan);
    }
    let mut table = Table::new(&["NODE", "CACHED", "CPUS FREE", "MEMORY MB FREE", "VERDICT"]);
    let chosen = plan.chosen().map(|it| it.node);
    for node in &plan.nodes {
        let verdict = match &node.why_not {
            Some(why) => format!("no: {why}"),
            None if chosen == Some(node.node) => "chosen".to_owned(),
            None => "eligible".to_owned(),
        };
        let cached = match node.cached_bytes {
            0 if node.is_warm => "no report yet".to_owned(),
            bytes => format!("{} ({}%)", HumanBytes(bytes), node.cached_percent),
        };
        table.row([
            node.name.to_string(),
            cached,
            node.free.cpus.to_string(),
            node.free.memory_mb.to_string(),
            verdict,
        ]);
    }
    table.print();
}

pub(crate) async fn list(context: &Context, name: Option<&Name>, watch: bool) -> Ended {
    let get = async || match name {
        Some(name) => Ok(get(context, name).await?.map(|vm| vec![vm.clone()])),
        None => read::get(context, "/v1/vms", |known| Some(known.vms)).await,
    };
    read::show(watch, get, |vms| print(context, vms)).await
}

pub(crate) async fn describe(context: &Context, name: &Name) -> Ended {
    let vm = get(context, name).await?;
    if context.json {
        vm.print_json();
    } else {
        output::line(
            &toml::to_string_pretty(&vm.value)
                .map_err(|error| Failure::refused(format!("{error}; use --json")))?,
        );
        events::list(context, Some(name)).await?;
    }
    vm.finish()
}

async fn get(context: &Context, name: &Name) -> Result<Reading<VmDocument>, Failure> {
    read::get(context, &format!("/v1/vms/{name}"), |known| {
        known.vms.into_iter().find(|it| it.name == *name)
    })
    .await
}

fn print(context: &Context, vms: &Reading<Vec<VmDocument>>) {
    if context.json {
        return vms.print_json();
    }
    let mut table = Table::new(&[
        "VM",
        "PHASE",
        "NODE",
        "CPUS",
        "MEMORY MB",
        "DISKS",
        "REASON",
    ]);
    for vm in &vms.value {
        table.row([
            vm.name.to_string(),
            phase(vm.phase).to_owned(),
            vm.node.as_ref().map_or("-", Name::as_str).to_owned(),
            vm.spec.cpus.to_string(),
            vm.spec.memory_mb.to_string(),
            joined(vm.spec.disks.iter().map(|it| &it.name)),
            vm.why.clone().unwrap_or_default(),
        ]);
    }
    table.print();
}

/// The VM's current state. With `after`, the node responds once the VM has changed after that revision.
pub(crate) async fn look(
    context: &Context,
    name: &Name,
    after: Option<u64>,
) -> Result<VmDocument, ClientError> {
    let after = after.map_or_else(String::new, |it| format!("?after={it}"));
    context
        .node
        .ask(Method::GET, &format!("/v1/vms/{name}{after}"), None)
        .await
}

pub(crate) fn phase(phase: Phase) -> &'static str {
    match phase {
        Phase::Waiting => "waiting",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Asleep => "asleep",
        Phase::Suspended => "suspended",
        Phase::Failed => "failed",
    }
}
