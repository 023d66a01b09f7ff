//! Nodes that begin, come and go.

use std::path::PathBuf;

use clap::Subcommand;
use hyper::Method;
use orchestrator::api::{NodeDocument, Role, VmDocument};
use orchestrator::invitation::Invitation;
use orchestrator::model::Name;
use orchestrator::state::Done;

use crate::host::{self, Beginning};
use crate::output::{self, Table};
use crate::read::{self, Reading};
use crate::{Context, Ended, Failure, LOOK_EVERY};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Begin a cluster of this machine alone: start its `blixardd`, or the one that was there, in the background
    Init(Beginning),
    /// Join a cluster, by what `blixard cluster invite` printed there
    Join {
        #[arg(value_name = "INVITATION")]
        invitation: PathBuf,
        #[command(flatten)]
        beginning: Beginning,
    },
    /// Move the machines of this node to others, let it go, and stop its `blixardd`
    Leave,
    /// Stop this node's `blixardd`; its VMs keep running during the maintenance window
    Stop {
        /// Stop even if the node has VMs or the cluster has no quorum
        #[arg(long)]
        force: bool,
    },
    /// Print what one more node needs to come in: bring it there, and `blixard cluster join FILE`
    Invite {
        /// It is good for so long
        #[arg(long, value_name = "MINUTES", default_value_t = 60)]
        minutes: u64,
    },
    /// Move all machines of a node to others while they run, and let none come
    Drain {
        /// The node
        name: Name,
        /// Use it again
        #[arg(long)]
        undo: bool,
    },
    /// Let a node go that no machine is on
    Remove {
        /// The node
        name: Name,
    },
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    match command {
        Command::Init(beginning) => {
            let ready = beginning.start(None).await?;
            ready.say(context);
        }
        Command::Join {
            invitation,
            beginning,
        } => {
            let ready = beginning.start(Some(&invitation)).await?;
            ready.say(context);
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
            let done = drain(context, name.as_str(), !undo).await?;
            let is = if undo { "is used again" } else { "is empty" };
            match context.json {
                true => output::json(&done),
                false => output::line(&format!("{name}: {is}")),
            }
        }
        Command::Remove { name } => {
            remove(context, name.as_str()).await?;
            match context.json {
                true => output::json(&serde_json::json!({"left": name})),
                false => output::line(&format!("{name}: has left")),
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
            let text = format!("{error}; --force stops this node all the same");
            return Err(Failure::refused(text));
        }
    };
    let is_alone = nodes.len() == 1;
    let me = nodes.iter().find(|it| it.is_asked);
    if let Some(me) = me.filter(|me| !is_alone && !force && me.vms > 0) {
        let (name, id, vms) = (&me.name, me.id, me.vms);
        return Err(Failure::refused(format!(
            "{name} has {vms} VMs. They keep running during the maintenance window, and then reboot on other nodes. Migrate them with `blixard cluster drain {id}`, or add --force for a short stop"
        )));
    }
    let socket = host::stop(&context.node).await?;
    let more = match is_alone {
        true => "machines and disks go on, and `blixard cluster init` finds them again",
        false => "`blixard cluster init` has it take part again",
    };
    match context.json {
        true => output::json(&serde_json::json!({"stopped": socket})),
        false => output::line(&format!("stopped; {more}")),
    }
    Ok(())
}

/// A node by its name, or its id where others have that too.
async fn drain(context: &Context, node: &str, is_draining: bool) -> Result<Done, Failure> {
    let path = format!("/v1/nodes/{node}/drain");
    let body = serde_json::json!({"is_draining": is_draining});
    let asked = context.node.ask(Method::POST, &path, Some(&body));
    let done: Done = asked.await?;
    if is_draining {
        empty(context, node).await?;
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
        let text = "this node is all of its cluster: `blixard cluster stop` stops it, and who deletes its data folder deletes the cluster";
        return Err(Failure::refused(text));
    }
    // None: somebody has let it go, and its vote may count still.
    if let Some(me) = nodes.iter().find(|it| it.is_asked) {
        // Others may have its name.
        drain(context, &me.id.to_string(), true).await?;
    }
    let left = context.node.ask::<()>(Method::POST, "/v1/leave", None);
    left.await?;
    host::stop(&context.node).await?;
    match context.json {
        true => output::json(&serde_json::json!({"left": true})),
        false => output::line(
            "this node has left, and is stopped. To join again, it needs an empty data folder and a new invitation.",
        ),
    }
    Ok(())
}

/// Waits until no machine is on a node, and says how many are.
async fn empty(context: &Context, node: &str) -> Ended {
    let path = format!("/v1/nodes/{node}/vms");
    let mut told = usize::MAX;
    loop {
        let there: Vec<VmDocument> = context.node.ask(Method::GET, &path, None).await?;
        if there.len() != told {
            told = there.len();
            output::notice(&format!("{node}: {told} machines"));
        }
        if there.is_empty() {
            return Ok(());
        }
        // While others move, there may be room for these.
        let is_stuck = |vm: &VmDocument| vm.moving_to.is_none() && vm.why.is_some();
        if there.iter().all(is_stuck) {
            let vms = there.iter().map(|vm| {
                let why = vm.why.as_deref().unwrap_or_default();
                format!("`{}` stays on {node}: {why}\n", vm.name)
            });
            let again =
                format!("`blixard cluster drain {node}` tries again, and --undo uses it again.");
            return Err(Failure::refused(vms.collect::<String>() + &again));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(crate) async fn nodes(context: &Context, watch: bool) -> Ended {
    let get = async || read::get(context, "/v1/nodes", |known| Some(known.nodes)).await;
    read::show(watch, get, |nodes| print(context, nodes)).await
}

fn print(context: &Context, nodes: &Reading<Vec<NodeDocument>>) {
    if context.json {
        return nodes.print_json();
    }
    let mut table = Table::new(&[
        "NODE",
        "STATE",
        "ROLE",
        "MACHINES",
        "CPUS",
        "MEMORY MB",
        "ID",
    ]);
    for node in &nodes.value {
        let cpus = node.resources.cpus * node.cpu_overcommit;
        table.row([
            node.name.to_string(),
            match (node.is_lost, node.is_draining) {
                _ if nodes.unreachable.contains(&node.id) => "unreachable".to_owned(),
                _ if node.is_in_maintenance => "maintenance".to_owned(),
                (true, _) => "lost".to_owned(),
                (false, true) => "draining".to_owned(),
                (false, false) => "ready".to_owned(),
            },
            match node.role {
                Role::Leads => "leads",
                Role::Votes => "votes",
                Role::Listens => "listens",
            }
            .to_owned(),
            node.vms.to_string(),
            format!("{} of {cpus}", node.taken.cpus),
            format!("{} of {}", node.taken.memory_mb, node.resources.memory_mb),
            node.id.to_string(),
        ]);
    }
    table.print();
}
