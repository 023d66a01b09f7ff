//! `blixard deployment`. Deployments are created and updated by `blixard apply`.

use blixard_api::deployment::{DeploymentStatus, Rollout};
use blixard_api::model::Name;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::kind::DEPLOYMENT;
use crate::wait::Step;
use crate::{Context, Ended, Failure, input};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List deployments
    #[command(
        visible_alias = "ls",
        after_help = "Example:\n  blixard deployment list"
    )]
    List,
    /// Wait for a rollout; exits with 1 if it was rolled back
    #[command(after_help = "Example:\n  blixard deployment status web")]
    Status(Target),
    /// Print the output of all replicas, and of those replaced in the last 24 hours
    #[command(
        visible_alias = "log",
        after_help = "Example:\n  blixard deployment logs web --since 10m"
    )]
    Logs(crate::logs::Arguments),
    /// Change the number of replicas
    #[command(after_help = "Example:\n  blixard deployment scale web 5")]
    Scale {
        #[command(flatten)]
        target: Target,
        replicas: u32,
    },
    /// Replace all replicas with the template that was applied last, even after a rollback
    #[command(after_help = "Example:\n  blixard deployment restart web")]
    Restart(Target),
    /// Return to the previous revision in a rolling update
    #[command(
        visible_alias = "undo",
        after_help = "Example:\n  blixard deployment rollback web"
    )]
    Rollback(Target),
    /// Delete a deployment, its replicas and their disks
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard deployment delete web"
    )]
    Delete { name: Name },
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    name: Name,
    /// Print the status without waiting
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting after this long; the rollout continues
    #[arg(id = crate::deadline::TIMEOUT, long = "timeout", value_name = "DURATION", default_value = "30m", value_parser = input::seconds)]
    timeout: u64,
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let accepts_rollback = matches!(self, Self::Rollback(_) | Self::Scale { .. });
        let target = match self {
            Self::List => return DEPLOYMENT.list(context).await,
            Self::Delete { name } => return DEPLOYMENT.delete(context, &name).await,
            Self::Logs(arguments) => return Box::pin(arguments.of(DEPLOYMENT, context)).await,
            Self::Status(target) => target,
            Self::Restart(target) => DEPLOYMENT
                .post(context, &target.name, "restart")
                .await
                .map(|()| target)?,
            Self::Rollback(target) => DEPLOYMENT
                .post(context, &target.name, "rollback")
                .await
                .map(|()| target)?,
            Self::Scale { target, replicas } => {
                context
                    .change::<serde_json::Value>(
                        hyper::Method::POST,
                        &format!("{}/{}/scale", DEPLOYMENT.path(), target.name),
                        json!(replicas),
                    )
                    .await?;
                target
            }
        };
        let status = match target.no_wait {
            true => DEPLOYMENT.get(context, &target.name).await?,
            false => settled(context, &target.name, target.timeout).await?,
        };
        context.print(&status, &format!("{}: {}", status.name, summary(&status)))?;
        if accepts_rollback {
            Ok(())
        } else {
            verdict(&status)
        }
    }
}

pub(crate) async fn settled(
    context: &Context,
    name: &Name,
    timeout_s: u64,
) -> Result<DeploymentStatus, Failure> {
    Box::pin(
        DEPLOYMENT.wait(context, name, timeout_s, |it: &DeploymentStatus| {
            let is_whole = it.vms.len() == it.updated && it.updated == it.replicas as usize;
            if it.rollout != Rollout::Progressing && is_whole {
                Step::Done
            } else {
                Step::Waiting(summary(it))
            }
        }),
    )
    .await
}

pub(crate) fn verdict(status: &DeploymentStatus) -> Ended {
    match status.rollout {
        Rollout::RolledBack => Err(Failure::refused(format!(
            "the update was rolled back: {}",
            status.why.as_deref().unwrap_or("see `blixard events`")
        ))),
        _ => Ok(()),
    }
}

fn summary(it: &DeploymentStatus) -> String {
    format!(
        "{} of {} replicas ready at revision {}{}",
        it.updated,
        it.replicas,
        it.revision,
        it.why
            .as_ref()
            .map(|why| format!(" ({why})"))
            .unwrap_or_default()
    )
}
