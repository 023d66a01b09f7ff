//! `blixard vm snapshot`: create, list, restore and delete VM snapshots.

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::resources::Snapshot;
use blixard_api::resources::Wanted;
use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Snapshot a VM's disks while it keeps running
    #[command(after_help = "Example:\n  blixard vm snapshot create web v1")]
    Create {
        #[arg(value_name = "VM")]
        machine: Name,
        snapshot: String,
        /// Also save the memory; the guest pauses while the pages that it has changed are copied
        #[arg(long)]
        with_memory: bool,
    },
    /// Roll a stopped VM back to the disks, settings and any memory of a snapshot, and start it
    #[command(after_help = "Example:\n  blixard vm snapshot restore web v1")]
    Restore {
        vm: Name,
        snapshot: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// List a VM's snapshots, oldest first
    #[command(after_help = "Example:\n  blixard vm snapshot list web")]
    List {
        #[arg(value_name = "VM")]
        machine: Name,
    },
    /// Delete a snapshot
    #[command(after_help = "Example:\n  blixard vm snapshot delete web v1")]
    Delete {
        #[arg(value_name = "VM")]
        machine: Name,
        snapshot: String,
    },
}

pub(crate) async fn run(context: &Context, command: Command) -> Ended {
    match command {
        Command::Restore { vm, snapshot, wait } => {
            let restored: blixard_api::recovery::VmRestored = context
                .change(
                    Method::POST,
                    &format!("/v1/vms/{vm}/restore"),
                    json!({"name": snapshot}),
                )
                .await?;
            restored
                .notes
                .iter()
                .for_each(|it| output::notice(&format!("Note: {it}.")));
            wait::report(context, &vm, Goal::State(Wanted::Running), wait).await?;
        }
        Command::Create {
            machine,
            snapshot,
            with_memory,
        } => {
            let taken = create(context, &machine, &snapshot, with_memory).await?;
            let flag = if with_memory { " --with-memory" } else { "" };
            match context.json {
                true => output::json(&taken),
                false => output::line(&format!(
                    "{machine}@{snapshot}: created; fork it with `blixard vm fork {machine} NEW --snapshot {snapshot}{flag}`"
                )),
            }
        }
        Command::List { machine } => list(context, &machine).await?,
        Command::Delete { machine, snapshot } => {
            let path = format!("/v1/vms/{machine}/snapshots/{snapshot}");
            let gone: Value = context.node.ask(Method::DELETE, &path, None).await?;
            match context.json {
                true => output::json(&gone),
                false => output::line(&format!("{machine}@{snapshot}: deleted")),
            }
        }
    }
    Ok(())
}

pub(crate) async fn create(
    context: &Context,
    vm: &Name,
    name: &str,
    with_memory: bool,
) -> Result<Value, ClientError> {
    let path = format!(
        "/v1/vms/{vm}/{}",
        if with_memory {
            "checkpoints"
        } else {
            "snapshots"
        }
    );
    context
        .node
        .ask(Method::POST, &path, Some(&json!({"name": name})))
        .await
}

async fn list(context: &Context, vm: &Name) -> Ended {
    let all: Vec<Snapshot> = context
        .node
        .ask(Method::GET, &format!("/v1/vms/{vm}/snapshots"), None)
        .await?;
    let checkpoints: Vec<String> = match context
        .node
        .ask(Method::GET, &format!("/v1/vms/{vm}/checkpoints"), None)
        .await
    {
        Err(error) if error.is_absent() => Vec::new(),
        listed => listed?,
    };
    let (mut table, mut rows) = (Table::new(&["SNAPSHOT", "TAKEN AT", "MEMORY"]), Vec::new());
    for it in all {
        let has_memory = checkpoints.contains(&it.name);
        rows.push(json!({"name": it.name, "taken_at": it.taken_at, "has_memory": has_memory}));
        table.row([
            it.name,
            it.taken_at,
            if has_memory { "yes" } else { "no" }.to_owned(),
        ]);
    }
    context.print_table(&rows, &table)
}
