//! `blixard vm snapshot`: create, list and delete VM snapshots.

use blixard_api::model::Name;
use blixard_api::resources::Snapshot;
use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

use crate::output::{self, Table};
use crate::{Context, Ended};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Snapshot a VM's disks; the VM can keep running unless it has several disks
    #[command(after_help = "Example:\n  blixard vm snapshot create web v1")]
    Create {
        #[arg(value_name = "VM")]
        machine: Name,
        snapshot: String,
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
        Command::Create { machine, snapshot } => {
            let path = format!("/v1/vms/{machine}/snapshots");
            let body = json!({"name": snapshot});
            let taken: Value = context.node.ask(Method::POST, &path, Some(&body)).await?;
            match context.json {
                true => output::json(&taken),
                false => output::line(&format!(
                    "{machine}@{snapshot}: created; fork it with `blixard vm fork {machine} NEW --snapshot {snapshot}`"
                )),
            }
        }
        Command::List { machine } => {
            let path = format!("/v1/vms/{machine}/snapshots");
            let all: Vec<Snapshot> = context.node.ask(Method::GET, &path, None).await?;
            if context.json {
                output::json(&all);
                return Ok(());
            }
            let mut table = Table::new(&["SNAPSHOT", "TAKEN AT"]);
            for it in all {
                table.row([it.name, it.taken_at]);
            }
            table.print();
        }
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
