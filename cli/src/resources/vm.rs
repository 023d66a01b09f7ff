//! `blixard vm`: create, control and inspect VMs.

mod create;
mod export_flake;
mod fork;
mod settings;
mod update;

use std::io::IsTerminal as _;

use blixard_api::client::ClientError;
use blixard_api::definition::Health;
use blixard_api::failover::VmStatus;
use blixard_api::model::Name;

use blixard_api::resource::Namespaced;
use blixard_api::resources::PlanDetails;
use blixard_api::resources::VmDocument;
use blixard_api::resources::{Done, Phase, Wanted};
use clap::{Args, Subcommand};
use hyper::Method;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::read::{self, Reading};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, console, events, guest, snapshot};
use create::Create;
pub(crate) use update::unset;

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
    /// Change a VM with the options of `vm create`; those that are left out keep their values
    #[command(
        visible_alias = "set",
        after_help = "Example:\n  blixard vm update web --memory 2G --unset env.DEBUG --restart"
    )]
    Update(Box<update::Update>),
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
        /// Cancel the VM's migration; it keeps running where it is
        #[arg(long, conflicts_with = "to")]
        cancel: bool,
    },
    /// Restart a VM elsewhere now, if its node is lost or broken
    #[command(after_help = "Example:\n  blixard vm failover db --accept-loss")]
    Failover(Failover),
    /// Create a VM from copy-on-write forks of another VM's disks
    #[command(visible_aliases = ["copy", "clone"], after_help = "Example:\n  blixard vm fork web web-2 --snapshot v1")]
    Fork(fork::Fork),
    /// Create, list, restore and delete VM snapshots
    #[command(
        subcommand,
        after_help = "Example:\n  blixard vm snapshot create web v1"
    )]
    Snapshot(snapshot::Command),
    /// Delete a VM, and move the disks that it created to the trash
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard vm delete web --keep-disks"
    )]
    Delete(Delete),
    /// Print a microvm.nix flake with a VM's hardware and settings
    #[command(after_help = "Example:\n  blixard vm export-flake web > flake.nix")]
    ExportFlake { name: Name },
    /// Attach to a VM's serial console; Ctrl-] detaches
    #[command(after_help = "Example:\n  blixard vm console web")]
    Console { name: Name },
    /// Print a VM's console output, from all nodes that it has run on
    #[command(after_help = "Example:\n  blixard vm log web")]
    #[command(visible_alias = "logs")]
    Log(crate::logs::Arguments),
    /// Run a command in a VM through its guest agent
    #[command(visible_alias = "shell")]
    Exec(guest::Exec),
    /// List a VM's detached commands
    Ps(guest::jobs::List),
    /// Connect to a detached command
    Attach(guest::jobs::Attach),
    /// Show or replace a VM's egress policy, without a reboot
    Egress(super::egress::Change),
    /// Copy a file or directory to or from a VM through its guest agent
    #[command(after_help = "Example:\n  blixard vm cp ./site web:/srv")]
    Cp(guest::Copy),
    /// Log in to a VM with OpenSSH; it needs no published port
    #[command(after_help = "Example:\n  blixard vm ssh debian@db -- uptime")]
    Ssh(guest::Ssh),
    /// Connect standard input and output to a TCP port of a VM
    #[command(after_help = "Example:\n  blixard vm connect db 22")]
    Connect(guest::Connect),
}

#[derive(Debug, Args)]
pub(crate) struct Failover {
    #[command(flatten)]
    named: Named,
    /// Continue without flushed writes that exist only on that node; see `blixard salvage`
    #[arg(long)]
    accept_loss: bool,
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
    /// Delete the disks permanently, without the trash; backups stay
    #[arg(long, conflicts_with = "keep_disks")]
    purge: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(short, long, alias = "force", short_alias = 'f')]
    yes: bool,
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    let (named, goal) = match command {
        Command::List { watch } => return list(context, None, watch).await,
        Command::ExportFlake { name } => return export_flake::run(context, &name).await,
        Command::Show { name } => return describe(context, &name).await,
        Command::Create(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Update(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Snapshot(command) => return snapshot::run(context, command).await,
        Command::Delete(arguments) => return delete(context, &arguments).await,
        Command::Console { name } => {
            let path = format!("/v1/vms/{name}/console");
            return Box::pin(console::talk(context.node.open(&path).await?, &name)).await;
        }
        Command::Log(arguments) => return Box::pin(arguments.of_vm(context)).await,
        Command::Ps(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Attach(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Egress(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Exec(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Cp(arguments) => return Box::pin(arguments.run(context)).await,
        Command::Ssh(arguments) => return arguments.run(context),
        Command::Connect(arguments) => return arguments.run(context).await,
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
            cancel: true,
            ..
        } => (
            cancel_migration(context, named).await?,
            Goal::State(Wanted::Running),
        ),
        Command::Migrate {
            named,
            to,
            downtime_max,
            ..
        } => {
            Box::pin(migrate(
                context,
                named,
                json!({"to": to, "downtime_max_ms": downtime_max}),
            ))
            .await?
        }
        Command::Failover(arguments) => Box::pin(fail_over(context, arguments)).await?,
        Command::Fork(arguments) => return Box::pin(arguments.run(context)).await,
    };
    wait::report(context, &named.name, goal, named.wait).await
}

async fn migrate(
    context: &Context,
    named: Named,
    request: Value,
) -> Result<(Named, Goal), ClientError> {
    let before = look(context, &named.name).await?;
    post(context, &named.name, "migrate", request).await?;
    Ok((named, Goal::Migrated(before.generation)))
}

async fn fail_over(
    context: &Context,
    Failover { named, accept_loss }: Failover,
) -> Result<(Named, Goal), ClientError> {
    post(
        context,
        &named.name,
        "failover",
        json!({"accept_loss": accept_loss}),
    )
    .await?;
    let wanted = look(context, &named.name).await?.wanted;
    Ok((named, Goal::State(wanted)))
}

async fn cancel_migration(context: &Context, named: Named) -> Result<Named, ClientError> {
    context
        .change::<Done>(
            Method::DELETE,
            &format!("/v1/vms/{}/migrate", named.name),
            json!({}),
        )
        .await
        .map(|_| named)
}

/// The context in the namespace of the VM.
pub(super) async fn locate(context: &Context, name: &Name) -> Result<Context, ClientError> {
    let vm: Value = context
        .ask(Method::GET, &format!("/v1/vms/{name}"), None)
        .await?;
    Ok(context.within(vm["namespace"].as_str().and_then(|it| it.parse().ok())))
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
    let before = match request["at_once"] == true {
        true => look(context, name).await?.generation,
        false => {
            Box::pin(resume_for_reboot(context, name, wait))
                .await?
                .generation
        }
    };
    post(context, name, "restart", request).await?;
    Ok(Goal::Restarted(before))
}

/// Returns the VM, after resuming it if it was suspended.
pub(crate) async fn resume_for_reboot(
    context: &Context,
    name: &Name,
    wait: Wait,
) -> Result<VmDocument, Failure> {
    if look(context, name).await?.wanted == Wanted::Suspended {
        post(context, name, "want", json!({"wanted": Wanted::Running})).await?;
        wait::until(context, name, Goal::State(Wanted::Running), wait).await?;
    }
    Ok(look(context, name).await?)
}

/// Tells the user which disks of a new VM existed already, and what puts their data at risk.
pub(crate) async fn warn_of_reused_disks(context: &Context, name: &Name) {
    let raw = context
        .ask::<Value>(Method::GET, &format!("/v1/vms/{name}"), None)
        .await;
    // Version 0.1.0 of the daemon does not track this.
    let raw = raw.ok().filter(|it| it.get("created_disks").is_some());
    let Some(Ok(vm)) = raw.map(serde_json::from_value::<VmStatus>) else {
        return;
    };
    vm.warnings
        .iter()
        .for_each(|it| output::notice(&format!("Warning: {it}.")));
    for disk in vm
        .spec
        .disks
        .iter()
        .filter(|it| !vm.created_disks.contains(&it.name))
        // A mounted disk becomes a volume, and is meant to be used again.
        .filter(|it| it.from.is_some() || !vm.settings.mounts.values().any(|disk| *disk == it.name))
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
        .ask(
            Method::GET,
            &format!("/v1/vms/{name}?for_change=true"),
            None,
        )
        .await?;
    let home = raw["namespace"].as_str().and_then(|it| it.parse().ok());
    if arguments.purge || crate::recovery::trash_s(context).await == 0 {
        context.check_purge(name, home.as_ref()).await?;
    }
    let context = &context.within(home);
    let place = context
        .node
        .namespace
        .as_ref()
        .map_or_else(String::new, |it| format!(" in namespace `{it}`"));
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
    if vm.wanted == Wanted::Suspended {
        output::notice("The trash keeps disks, but not the memory of a suspended VM.");
    }
    if !arguments.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        let disks = match purged.is_empty() {
            true => String::new(),
            false => format!(
                " and {}",
                crate::recovery::fate(context, arguments.purge, &joined(purged)).await
            ),
        };
        if !output::confirm(&format!("Delete VM `{name}`{place}{disks}?")) {
            return Err(Failure::refused("cancelled; nothing was deleted"));
        }
    }
    crate::kind::VM.announce_deletion(context, name);
    post(
        context,
        name,
        if arguments.purge {
            "want?purge=true"
        } else {
            "want"
        },
        json!({"wanted": Wanted::Deleted, "keep_disks": arguments.keep_disks}),
    )
    .await?;
    if !kept.is_empty() {
        output::notice(&format!(
            "Not deleting these disks: {}. To remove one, run `blixard volume delete DISK`.",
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

pub(crate) async fn plan(context: &Context, name: &Name) -> Ended {
    let path = format!("/v1/vms/{name}/plan");
    print_plan(context, &context.node.ask(Method::GET, &path, None).await?);
    Ok(())
}

fn print_plan(context: &Context, details: &PlanDetails) {
    if context.json {
        return output::json(details);
    }
    let plan = &details.plan;
    let mut table = Table::new(&[
        "NODE",
        "CACHED",
        "CPUS FREE",
        "MEMORY MB FREE",
        "HOT CACHED",
        "ZONE",
        "VERDICT",
    ]);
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
            hot_text(details, &node.name).unwrap_or_else(|| "-".to_owned()),
            details
                .zones
                .get(&node.name)
                .map_or("-", String::as_str)
                .to_owned(),
            verdict,
        ]);
    }
    table.print();
    if let (Some(node), Some(reason)) = (plan.chosen(), &details.reason) {
        output::notice(&format!("Chose {}, because {reason}.", node.name));
    }
}

/// How much of a VM's hot data a node has cached, if the VM has any.
fn hot_text(details: &PlanDetails, node: &Name) -> Option<String> {
    let percent = details.hot_cached_percent.get(node).copied().unwrap_or(0);
    (details.hot_bytes > 0).then(|| format!("{percent}% of {}", HumanBytes(details.hot_bytes)))
}

pub(crate) async fn list(context: &Context, name: Option<&Name>, watch: bool) -> Ended {
    let get = async || match name {
        Some(name) => Ok(get(context, name).await?.map(|vm| vec![vm.clone()])),
        None => {
            read::get(context, "/v1/vms", |known| {
                Some(
                    known
                        .vms
                        .into_iter()
                        .map(|it| Namespaced::new(None, VmStatus::from(it)))
                        .collect(),
                )
            })
            .await
        }
    };
    read::show(watch, get, |vms| print(context, vms)).await
}

pub(crate) async fn describe(context: &Context, name: &Name) -> Ended {
    let vm = get(context, name).await?;
    if context.json {
        vm.print_json();
    } else {
        // The class stands once, as its user wrote it.
        let mut shown = vm.value.clone();
        shown.item.storage_class = shown.settings.backing().map(|it| it.to_string().into());
        let settings = &mut shown.item.vm.settings;
        (settings.storage_class, settings.storage_pool) = (None, None);
        output::line(
            &toml::to_string_pretty(&shown)
                .map_err(|error| Failure::refused(format!("{error}; use --json")))?,
        );
        if shown.settings.runner.is_some() && shown.settings.flake_notes.is_empty() {
            output::line(
                "# It boots through its runner, so it cannot suspend or migrate live. To convert it: blixard vm update NAME --flake FLAKE --boot image --restart\n",
            );
        }
        let context = &context.within(vm.value.namespace.clone());
        // Without a quorum there is no plan.
        if let Some(node) = shown
            .node
            .as_ref()
            .or(shown.warm_on.as_ref())
            .filter(|_| vm.unreachable.is_empty())
            && let Ok(plan) = context
                .ask(Method::GET, &format!("/v1/vms/{name}/plan"), None)
                .await
            && let Some(text) = hot_text(&plan, node)
        {
            output::line(&format!("# Hot data cached on {node}: {text}\n"));
        }
        events::list(context, Some(name)).await?;
    }
    vm.finish()
}

async fn get(context: &Context, name: &Name) -> Result<Reading<Namespaced<VmStatus>>, Failure> {
    read::get(context, &format!("/v1/vms/{name}"), |known| {
        known
            .vms
            .into_iter()
            .find(|it| it.name == *name)
            .map(|it| Namespaced::new(None, VmStatus::from(it)))
    })
    .await
}

pub(crate) fn print(context: &Context, vms: &Reading<Vec<Namespaced<VmStatus>>>) {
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
        "ADDRESS",
        "REASON",
    ]);
    for vm in &vms.value {
        let workload = vm.workload.as_ref().map(ToString::to_string);
        table.row([
            vm.name.to_string(),
            phase(vm.phase).to_owned(),
            vm.node.as_ref().map_or("-", Name::as_str).to_owned(),
            vm.spec.cpus.to_string(),
            vm.spec.memory_mb.to_string(),
            joined(vm.spec.disks.iter().map(|it| &it.name)),
            vm.address.map_or("-".to_owned(), |it| it.to_string()),
            match (&vm.why, vm.health) {
                (Some(why), _) => why,
                (None, Some(Health::Starting)) => "its health check has not passed yet",
                (None, Some(Health::Unhealthy)) => "its health check fails",
                (None, _) => vm
                    .salvage
                    .last()
                    .or(vm.warnings.first())
                    .or(workload.as_ref())
                    .map_or("", String::as_str),
            }
            .to_owned(),
        ]);
    }
    table.add_namespaces(
        context.node.namespace.as_ref(),
        vms.value
            .iter()
            .map(|it| it.namespace.as_ref().map(Name::as_str)),
    );
    table.print();
}

/// The VM's current state.
pub(crate) async fn look(context: &Context, name: &Name) -> Result<VmDocument, ClientError> {
    context
        .ask(Method::GET, &format!("/v1/vms/{name}"), None)
        .await
}

/// Like [`look`], for any type that the VM's status has the fields of. It does not wait for an unavailable cluster. With
/// `after`, the node responds once the VM has changed after that revision.
pub(crate) async fn look_as<T: serde::de::DeserializeOwned>(
    context: &Context,
    name: &Name,
    after: Option<u64>,
) -> Result<T, ClientError> {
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
