//! `blixard backup` and `blixard cluster restore`.

use std::collections::BTreeMap;

use blixard_api::model::Name;
use blixard_api::recovery::{ClusterRestored, PolicyStatus, Source};
use blixard_api::resources::Done;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::{Value, json};

use crate::kind::BACKUP;
use crate::wait::{Step, with_progress};
use crate::{Context, Ended, Failure, input, output, recovery};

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
        #[arg(id = crate::deadline::TIMEOUT, long = "timeout", value_name = "DURATION", default_value = "1d", value_parser = input::seconds)]
        timeout: u64,
    },
    /// List the backups of VMs and volumes, also of deleted ones
    #[command(after_help = "Example:\n  blixard backup show db")]
    Show {
        /// Show only this VM or volume
        name: Option<Name>,
    },
    /// Restore a VM with its definition, or a volume, from a backup
    #[command(
        after_help = "Example:\n  blixard backup restore db --at '2026-12-31 03:00' --as db-old"
    )]
    Restore {
        #[command(flatten)]
        restore: recovery::Restore,
        #[command(flatten)]
        copy: recovery::FromCopy,
    },
    /// Set how long a policy's second store keeps what the first one has deleted
    #[command(after_help = "Example:\n  blixard backup keep-deleted nightly 30")]
    KeepDeleted {
        name: Name,
        /// 0 lets deletions reach the second store at the next run (initially 7)
        days: u16,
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
                replace(context, &name, json!({"name": name, "schedule": schedule, "keep": keep, "selector": BTreeMap::from_iter(selector), "copy_to": copy_to})).await?;
                BACKUP.report(context, &name, "scheduled").await
            }
            Self::Run { name, timeout } => run_now(context, &name, timeout).await,
            Self::Show { name } => recovery::list(context, Source::Backup, name.as_ref()).await,
            Self::Restore { restore, copy } => {
                Box::pin(restore.run_with(context, Source::Backup, copy)).await
            }
            Self::KeepDeleted { name, days } => {
                let path = format!("/v1/backups/{name}/keep-deleted");
                context
                    .change::<Done>(Method::POST, &path, json!(days))
                    .await?;
                BACKUP
                    .report(
                        context,
                        &name,
                        &format!("keeps deleted data for {days} days"),
                    )
                    .await
            }
        }
    }
}

/// An omitted option returns to its default.
async fn replace(context: &Context, name: &Name, policy: Value) -> Ended {
    let Some(before) = BACKUP.put(context, name, policy.clone()).await? else {
        return Ok(());
    };
    if policy["keep"].as_u64() < before["policy"]["keep"].as_u64() {
        output::notice(
            "The next run deletes the older backups. To keep them, repeat this command with a higher --keep.",
        );
    }
    Ok(())
}

async fn run_now(context: &Context, name: &Name, timeout: u64) -> Ended {
    BACKUP.post(context, name, "run").await?;
    let step = |PolicyStatus { status, .. }: &PolicyStatus| match status
        .last
        .as_ref()
        .is_some_and(|run| run.handled >= status.requested)
    {
        true => Step::Done,
        false => Step::Waiting("backing up".to_owned()),
    };
    let policy = BACKUP.wait(context, name, timeout, step).await?;
    let run = policy.status.last.expect("the wait ends after a run");
    let mut report = json!(run);
    report["left_out"] = json!(policy.left_out);
    context.print(
        &report,
        &format!(
            "{name}: took {} snapshots, copied {}",
            run.snapshots,
            indicatif::HumanBytes(run.copied_bytes)
        ),
    )?;
    if !policy.left_out.is_empty() {
        output::notice(&format!(
            "Not in the second store: {}",
            policy.left_out.join(", ")
        ));
    }
    run.error.map_or(Ok(()), |error| {
        Err(Failure::refused(format!(
            "the backup is incomplete: {error}"
        )))
    })
}

#[derive(Debug, Args)]
pub(crate) struct RestoreCluster {
    /// Which cluster to restore, if the store has the state of several
    #[arg(long, value_name = "ID")]
    cluster: Option<Name>,
    /// Restore even if the old cluster is alive; that stops its VMs for good
    #[arg(long)]
    force: bool,
    /// Rehearse: restore stopped VMs from forks of the disks, and leave the old cluster alone
    #[arg(long, conflicts_with = "force")]
    drill: bool,
}

impl RestoreCluster {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let mut request = json!({"cluster": self.cluster});
        // An older node rejects these keys.
        for (key, _) in [("force", self.force), ("drill", self.drill)]
            .iter()
            .filter(|it| it.1)
        {
            request[key] = true.into();
        }
        let status = match self.force || self.drill {
            true => "restoring",
            false => "checking that the old cluster is down, then restoring",
        };
        let report: ClusterRestored = with_progress(
            status,
            context.ask(Method::POST, "/v1/restore", Some(&request)),
        )
        .await?;
        let restored = &report.restored;
        if !restored.lost_secrets.is_empty() {
            output::notice(&format!(
                "The store has no password, so it held no keys. Set these again: {}",
                restored.lost_secrets.join(", ")
            ));
        }
        for it in &report.left_out {
            output::notice(&format!("Left out: {it}"));
        }
        let outcome = match self.drill {
            true => "is not affected. The VMs here are stopped and use forks of its disks",
            false => "is fenced in this store",
        };
        context.print(
            &report,
            &format!(
                "Restored {} VMs and {} functions from {}. Cluster {} {outcome}.",
                restored.vms, restored.functions, restored.taken_at, restored.cluster
            ),
        )
    }
}
