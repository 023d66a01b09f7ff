//! `blixard cluster`: creates a cluster, and adds, drains and removes nodes.

mod settings;
mod upgrade;

use std::path::PathBuf;

use blixard_api::failover::NodeStatus;
use blixard_api::model::Name;
use blixard_api::resources::Done;
use blixard_api::resources::Invitation;
use blixard_api::resources::{NodeDocument, Role, VmDocument};
use clap::Subcommand;
use hyper::Method;

use crate::host::{self, Beginning};
use crate::output::{self, Table};
use crate::read::{self, Reading};
use crate::{Context, Ended, Failure, LOOK_EVERY};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start `blixardd` in the background, as a new single-node cluster or from its existing data
    #[command(after_help = "Example:\n  blixard cluster init -c blixard.toml")]
    Init(Beginning),
    /// Start `blixardd` in the background and join an existing cluster
    #[command(after_help = "Example:\n  blixard cluster join invitation.json -c blixard.toml")]
    Join {
        /// File with the output of `blixard cluster invite` [default: find the cluster through Tailscale]
        #[arg(value_name = "INVITATION")]
        invitation: Option<PathBuf>,
        #[command(flatten)]
        beginning: Beginning,
    },
    /// Drain this node, remove it from the cluster, and stop its `blixardd`
    #[command(after_help = "Example:\n  blixard cluster leave")]
    Leave,
    /// Stop this node's `blixardd`; its VMs keep running during the maintenance window
    #[command(after_help = "Example:\n  blixard cluster stop --force")]
    Stop {
        /// Stop even if the node has VMs or the cluster has no quorum
        #[arg(long)]
        force: bool,
    },
    /// Print a single-use invitation; pass it to `blixard cluster join` on the new node
    #[command(after_help = "Example:\n  blixard cluster invite > invitation.json")]
    Invite {
        /// Time until the invitation expires
        #[arg(long, value_name = "MINUTES", default_value_t = 60)]
        minutes: u64,
    },
    /// Live-migrate all VMs off a node and stop placing VMs on it
    #[command(after_help = "Example:\n  blixard cluster drain node-2")]
    Drain {
        /// Node name or ID
        name: Name,
        /// Allow VMs on the node again
        #[arg(long)]
        undo: bool,
    },
    /// Drain, upgrade and return one node after another
    #[command(after_help = "Example:\n  blixard cluster upgrade --exec ./upgrade-node.sh")]
    Upgrade(upgrade::Upgrade),
    /// Load a lost cluster's state from the store into this new, empty cluster, and fence the old one
    #[command(after_help = "Example:\n  blixard cluster restore")]
    Restore(crate::backup::RestoreCluster),
    /// Show or change the cluster's timeouts, the time in the trash and the baseline CPU model
    #[command(after_help = "Example:\n  blixard cluster settings --node-timeout 30s --trash 7d")]
    Settings(settings::Arguments),
    /// Replace the CA that nodes use to authenticate each other
    #[command(after_help = "Example:\n  blixard cluster rotate-ca")]
    RotateCa,
    /// Remove a node that has no VMs from the cluster
    #[command(after_help = "Example:\n  blixard cluster remove node-2")]
    Remove {
        /// Node name or ID
        name: Name,
    },
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    match command {
        Command::Init(beginning) => {
            let ready = beginning.start(None).await?;
            ready.say(context).await;
        }
        Command::Join {
            invitation,
            beginning,
        } => {
            let ready = match invitation {
                Some(invitation) => beginning.start(Some(&invitation)).await?,
                None => {
                    beginning
                        .start(Some(beginning.find_invitation().await?.path()))
                        .await?
                }
            };
            ready.say(context).await;
        }
        Command::Upgrade(arguments) => arguments.run(context).await?,
        Command::Restore(arguments) => arguments.run(context).await?,
        Command::Settings(arguments) => arguments.run(context).await?,
        Command::RotateCa => {
            let done: Done = context
                .change(Method::POST, "/v1/rotate-ca", serde_json::json!({}))
                .await?;
            context.print(&done, "Every node now uses the new CA.")?;
        }
        Command::Leave | Command::Stop { .. } if context.node.context.is_some() => {
            return Err(Failure::unusable(
                "run this on the node's host, with --context local",
            ));
        }
        Command::Leave => leave(context).await?,
        Command::Stop { force } => stop(context, force).await?,
        Command::Invite { minutes } => {
            let body = serde_json::json!({"minutes": minutes});
            let asked = context
                .node
                .ask(Method::POST, "/v1/invitations", Some(&body));
            let invitation: Invitation = asked.await?;
            output::json(&invitation);
        }
        Command::Drain { name, undo } => {
            let done = drain(context, name.as_str(), &name, !undo).await?;
            let is = if undo { "accepts VMs again" } else { "drained" };
            match context.json {
                true => output::json(&done),
                false => output::line(&format!("{name}: {is}")),
            }
        }
        Command::Remove { name } => {
            remove(context, name.as_str()).await?;
            match context.json {
                true => output::json(&serde_json::json!({"left": name})),
                false => output::line(&format!("{name}: removed")),
            }
        }
    }
    Ok(())
}

async fn stop(context: &Context, force: bool) -> Ended {
    let nodes: Vec<NodeDocument> = match context.ask(Method::GET, "/v1/nodes", None).await {
        Ok(nodes) => nodes,
        Err(_cut_off) if force => Vec::new(),
        Err(error) => {
            let text = format!("{error}; use --force to stop this node anyway");
            return Err(Failure::refused(text));
        }
    };
    let is_alone = nodes.len() == 1;
    let me = nodes.iter().find(|it| it.is_asked);
    if let Some(me) = me.filter(|me| !is_alone && !force && me.vms > 0) {
        let (name, id, vms) = (&me.name, me.id, me.vms);
        return Err(Failure::refused(format!(
            "{name} has VMs ({vms}). They keep running during the maintenance window, and then reboot on other nodes. Migrate them with `blixard cluster drain {id}`, or add --force for a short stop"
        )));
    }
    let socket = host::stop(&context.node.client).await?;
    let more = match is_alone {
        true => {
            "VMs and disks keep running; run `blixard cluster init` with this node's -c or --data to manage them again"
        }
        false => "run `blixard cluster init` with this node's -c or --data to rejoin the cluster",
    };
    match context.json {
        true => output::json(&serde_json::json!({"stopped": socket})),
        false => output::line(&format!("stopped; {more}")),
    }
    Ok(())
}

/// Starts or cancels a drain. `node` is a name, or an ID if the name is ambiguous.
async fn drain(
    context: &Context,
    node: &str,
    name: &Name,
    is_draining: bool,
) -> Result<Done, Failure> {
    let path = format!("/v1/nodes/{node}/drain");
    let body = serde_json::json!({"is_draining": is_draining});
    let asked = context.ask(Method::POST, &path, Some(&body));
    let done: Done = asked.await?;
    if is_draining {
        empty(context, node, name).await?;
    }
    Ok(done)
}

async fn remove(context: &Context, node: &str) -> Ended {
    let path = format!("/v1/nodes/{node}");
    Ok(context.node.ask(Method::DELETE, &path, None).await?)
}

async fn leave(context: &Context) -> Ended {
    let nodes: Vec<NodeDocument> = context.node.ask(Method::GET, "/v1/nodes", None).await?;
    if nodes.len() == 1 && nodes[0].is_asked {
        let text = "this is the only node in the cluster; stop it with `blixard cluster stop`. Deleting its data directory deletes the cluster";
        return Err(Failure::refused(text));
    }
    // If this node is not listed, it was already removed, but it may still be a Raft voter.
    if let Some(me) = nodes.iter().find(|it| it.is_asked) {
        // Use the ID, because node names need not be unique.
        drain(context, &me.id.to_string(), &me.name, true).await?;
    }
    let left = context.node.ask::<()>(Method::POST, "/v1/leave", None);
    left.await?;
    host::stop(&context.node.client).await?;
    match context.json {
        true => output::json(&serde_json::json!({"left": true})),
        false => output::line(
            "This node has left the cluster and stopped. To rejoin, it needs an empty data directory and a new invitation.",
        ),
    }
    Ok(())
}

/// Waits until the node has no VMs, and prints how many remain.
async fn empty(context: &Context, node: &str, name: &Name) -> Ended {
    let path = format!("/v1/nodes/{node}/vms");
    let (mut told, mut started) = (usize::MAX, Some(tokio::time::Instant::now()));
    loop {
        let there: Vec<VmDocument> = context.ask(Method::GET, &path, None).await?;
        if there.len() != told && !there.is_empty() {
            told = there.len();
            output::notice(&format!("{name}: {told} VMs remaining"));
        }
        if there.is_empty() {
            return Ok(());
        }
        if there.iter().all(|it| it.moving_to.is_none())
            && started.take_if(|it| it.elapsed().as_secs() >= 60).is_some()
        {
            output::notice(
                "Still waiting. A replica moves only while its deployment has `min_available` ready; see `blixard deployment list`.",
            );
        }
        // Fail only when all VMs are stuck: capacity may still appear while others are migrating.
        let is_stuck = |vm: &VmDocument| vm.moving_to.is_none() && vm.why.is_some();
        if there.iter().all(is_stuck) {
            let vms = there.iter().map(|vm| {
                let why = vm.why.as_deref().unwrap_or_default();
                format!("`{}` stays on {name}: {why}\n", vm.name)
            });
            let again =
                format!("Run `blixard cluster drain {node}` to retry, or add --undo to cancel.");
            return Err(Failure::refused(vms.collect::<String>() + &again));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(crate) async fn nodes(context: &Context, watch: bool) -> Ended {
    let get = async || {
        read::get(context, "/v1/nodes", |known| {
            Some(known.nodes.into_iter().map(NodeStatus::from).collect())
        })
        .await
    };
    read::show(watch, get, |nodes| print(context, nodes)).await
}

pub(crate) fn print(context: &Context, nodes: &Reading<Vec<NodeStatus>>) {
    if context.json {
        return nodes.print_json();
    }
    let mut table = Table::new(&[
        "NODE",
        "STATE",
        "ROLE",
        "VMS",
        "CPUS",
        "MEMORY MB",
        "ID",
        "HYPERVISORS",
    ]);
    for node in &nodes.value {
        let cpus = node.resources.cpus * node.cpu_overcommit;
        table.row([
            node.name.to_string(),
            match (node.is_lost, node.is_draining) {
                _ if nodes.unreachable.contains(&node.id) => "unreachable".to_owned(),
                _ if node.is_in_maintenance => "maintenance".to_owned(),
                (true, _) => "lost".to_owned(),
                _ if !node.conditions.is_empty() => {
                    let conditions = node.conditions.keys().map(ToString::to_string);
                    let draining = node.is_draining.then(|| "draining".to_owned());
                    Vec::from_iter(conditions.chain(draining)).join(", ")
                }
                (false, true) => "draining".to_owned(),
                (false, false) => "ready".to_owned(),
            },
            match node.role {
                Role::Leads => "leader",
                Role::Votes => "voter",
                Role::Listens => "learner",
            }
            .to_owned(),
            node.vms.to_string(),
            format!("{} of {cpus}", node.taken.cpus),
            format!("{} of {}", node.taken.memory_mb, node.resources.memory_mb),
            node.id.to_string(),
            Vec::from_iter(
                node.platform
                    .iter()
                    .flat_map(|it| &it.hypervisors)
                    .map(|it| it.name()),
            )
            .join(","),
        ]);
    }
    table.print();
}
