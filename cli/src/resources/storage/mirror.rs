//! `blixard volume mirror`.

use blixard_api::model::Name;
use blixard_api::storage::{MirrorAction, MirrorStatus};
use clap::{Args, ValueEnum};
use hyper::Method;

use crate::{Context, Ended, Failure};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// What to do
    action: Action,
    /// Volume name
    name: Name,
    /// Time between mirror snapshots, for enable and promote
    #[arg(long, value_name = "MINUTES", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    interval: u16,
    /// Promote although the other site was not demoted, or confirm a disable or resync
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    /// Show the role and the lag
    Status,
    /// Start copying the volume to the paired site
    Enable,
    /// Stop mirroring, and delete the other site's copy
    Disable,
    /// Make this site's copy writable
    Promote,
    /// Make this site's copy read-only
    Demote,
    /// Replace this site's copy with the primary
    Resync,
}

impl Arguments {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let Self {
            action,
            name,
            interval: interval_minutes,
            force,
        } = self;
        let action = match action {
            Action::Disable | Action::Resync if !force => {
                return Err(Failure::unusable(
                    "this deletes the secondary copy; add --force to confirm",
                ));
            }
            Action::Status => MirrorAction::Status,
            Action::Enable => MirrorAction::Enable { interval_minutes },
            Action::Disable => MirrorAction::Disable,
            Action::Promote => MirrorAction::Promote {
                force,
                interval_minutes,
            },
            Action::Demote => MirrorAction::Demote,
            Action::Resync => MirrorAction::Resync,
        };
        let method = if action == MirrorAction::Status {
            Method::GET
        } else {
            Method::POST
        };
        let status: MirrorStatus = context
            .node
            .ask(
                method,
                &format!("/v1/volumes/{name}/mirror"),
                Some(&serde_json::json!(action)),
            )
            .await?;
        let (role, state) = (
            if status.is_primary {
                "primary"
            } else {
                "secondary"
            },
            status.state.as_deref().unwrap_or("no report yet"),
        );
        let text = match (status.is_enabled, status.lag_s) {
            (false, _) => "not mirrored".to_owned(),
            (true, None) => format!("{role}, {state}"),
            (true, Some(lag_s)) => format!("{role}, {state}, lag {lag_s} s"),
        };
        context.print(&status, &format!("volume {name}: {text}"))
    }
}
