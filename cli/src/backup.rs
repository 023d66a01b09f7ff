//! `blixard backup` and `blixard cluster restore`.

use std::collections::BTreeMap;

use blixard_api::model::Name;
use blixard_api::operations::{BackupStatus, Restored};
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

use crate::resource::{Kind, text, time};
use crate::wait::{Step, with_progress};
use crate::{Context, Ended, Failure, input, output};

static BACKUP: Kind = Kind {
    name: "backup",
    path: "/v1/backups",
    columns: &[
        ("BACKUP", "name", text),
        ("SCHEDULE", "policy/schedule", text),
        ("KEEP", "policy/keep", text),
        ("COPY TO", "policy/copy_to", text),
        ("LAST SUCCESS (UTC)", "last_success_ms", time),
        ("ERROR", "last/error", text),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or replace a backup policy
    #[command(
        visible_alias = "set",
        after_help = "Example:\n  blixard backup create nightly --keep 7 --copy-to s3://second-bucket/blixard"
    )]
    Create {
        name: Name,
        /// Cron expression, in UTC
        #[arg(long, value_name = "CRON", default_value = "0 3 * * *")]
        schedule: String,
        /// Snapshots to keep of each volume
        #[arg(long, value_name = "COUNT", default_value_t = 7)]
        keep: u8,
        /// Snapshot only the disks of VMs with this label [default: every volume]
        #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = input::label)]
        selector: Vec<(String, String)>,
        /// Also copy the store to this one: a URL, or a GlideFS configuration file on the nodes
        #[arg(long, value_name = "STORE")]
        copy_to: Option<String>,
    },
    /// List backup policies and their last results
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard backup list")]
    List,
    /// Run a backup now and wait for it
    #[command(after_help = "Example:\n  blixard backup run nightly")]
    Run {
        name: Name,
        /// Stop waiting after this long; the backup continues
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = input::seconds)]
        timeout: u64,
    },
    /// Delete a policy; its snapshots and copies stay
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard backup delete nightly"
    )]
    Delete { name: Name },
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::List => BACKUP.list(context).await,
            Self::Delete { name } => BACKUP.delete(context, &name).await,
            Self::Create {
                name,
                schedule,
                keep,
                selector,
                copy_to,
            } => {
                BACKUP.put(context, json!({"name": name, "schedule": schedule, "keep": keep, "selector": BTreeMap::from_iter(selector), "copy_to": copy_to})).await?;
                BACKUP.report(context, &name, "scheduled").await
            }
            Self::Run { name, timeout } => {
                BACKUP.post(context, &name, "run").await?;
                let step = |it: &BackupStatus| {
                    if it
                        .last
                        .as_ref()
                        .is_some_and(|run| run.handled >= it.requested)
                    {
                        Step::Done
                    } else {
                        Step::Waiting("backing up".to_owned())
                    }
                };
                let run = BACKUP
                    .wait(context, &name, timeout, step)
                    .await?
                    .last
                    .expect("the wait ends after a run");
                context.print(
                    &run,
                    &format!(
                        "{name}: took {} snapshots, copied {}",
                        run.snapshots,
                        indicatif::HumanBytes(run.copied_bytes)
                    ),
                )?;
                run.error.map_or(Ok(()), |error| {
                    Err(Failure::refused(format!(
                        "the backup is incomplete: {error}"
                    )))
                })
            }
        }
    }
}

pub(crate) async fn restore(context: &Context, cluster: Option<Name>) -> Ended {
    let restored: Restored = with_progress(
        "restoring",
        context.ask(
            Method::POST,
            "/v1/restore",
            Some(&json!({"cluster": cluster})),
        ),
    )
    .await?;
    if !restored.lost_secrets.is_empty() {
        output::notice(&format!(
            "The store has no password, so it held no keys. Set these again: {}",
            restored.lost_secrets.join(", ")
        ));
    }
    context.print(
        &restored,
        &format!(
            "Restored {} VMs and {} functions from {}. Cluster {} is fenced in this store.",
            restored.vms, restored.functions, restored.taken_at, restored.cluster
        ),
    )
}
