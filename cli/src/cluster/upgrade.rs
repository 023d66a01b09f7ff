//! `blixard cluster upgrade`: takes each node in turn through a drain, the user's upgrade step and its return.

use std::io::IsTerminal as _;
use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::operations::{Diagnosis, SUSPENDED_CHECK};
use blixard_api::resources::{LastKnown, NodeDocument, Role};
use clap::Args;
use hyper::Method;
use serde_json::json;

use crate::wait::{self, Step};
use crate::{Context, Ended, Failure, input, output};

#[derive(Debug, Args)]
pub(crate) struct Upgrade {
    /// Nodes to upgrade, by name or ID [default: all]
    nodes: Vec<Name>,
    /// Shell command, run here, that upgrades and restarts the node in `$BLIXARD_NODE`
    #[arg(long, value_name = "COMMAND")]
    exec: String,
    /// Leave the VMs running on the node; for a step that only restarts the daemons
    #[arg(long)]
    no_drain: bool,
    /// How long a node may take to drain, and to return
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = input::seconds)]
    timeout: u64,
}

impl Upgrade {
    pub(super) async fn run(self, context: &Context) -> Ended {
        let mut nodes: Vec<NodeDocument> = context.ask(Method::GET, "/v1/nodes", None).await?;
        let matches = |node: &NodeDocument, name: &Name| {
            node.name == *name || node.id.to_string() == name.as_str()
        };
        if let Some(name) = self
            .nodes
            .iter()
            .find(|name| !nodes.iter().any(|it| matches(it, name)))
        {
            return Err(Failure::refused(format!(
                "node `{name}` does not exist; see `blixard nodes`"
            )));
        }
        if let Step::Waiting(why) = health(context).await? {
            return Err(Failure::refused(format!(
                "{why}; start or remove it first, so that the upgrade cannot cost the quorum"
            )));
        }
        let checks = context
            .node
            .ask::<Vec<Diagnosis>>(Method::GET, "/v1/doctor", None)
            .await;
        let risk = checks
            .into_iter()
            .flatten()
            .find(|it| it.check == SUSPENDED_CHECK)
            .and_then(|it| it.advice);
        if let Some(risk) = risk {
            output::notice(&format!("Warning: {risk}."));
            if std::io::stdin().is_terminal() && !output::confirm("Upgrade anyway?") {
                return Err(Failure::refused("cancelled; nothing was upgraded"));
            }
        }
        nodes.retain(|it| self.nodes.is_empty() || self.nodes.iter().any(|name| matches(it, name)));
        // The node that we call goes first, because an older release cannot report unreachable peers.
        nodes.sort_by_key(|it| (!it.is_asked, it.role == Role::Leads));
        let names = Vec::from_iter(nodes.iter().map(|it| it.name.as_str()));
        for (index, node) in nodes.iter().enumerate() {
            output::notice(&format!(
                "Upgrading {} ({} of {})",
                node.name,
                index + 1,
                nodes.len()
            ));
            Box::pin(self.upgrade(context, node)).await.map_err(|failure| {
                let undo = match self.no_drain {
                    true => String::new(),
                    false => format!(" run `blixard cluster drain {} --undo`,", node.name),
                };
                Failure::refused(format!("{}\nThe upgrade stopped at {name}. Fix the cause,{undo} and repeat the command for: {}", failure.message, names[index..].join(" "), name = node.name))
            })?;
        }
        context.print(
            &json!({"upgraded": names}),
            &format!("Upgraded {}.", names.join(", ")),
        )
    }

    #[expect(clippy::disallowed_methods, reason = "runs the user's upgrade step")]
    async fn upgrade(&self, context: &Context, node: &NodeDocument) -> Ended {
        let id = node.id.to_string();
        if !self.no_drain {
            tokio::time::timeout(
                Duration::from_secs(self.timeout),
                Box::pin(super::drain(context, &id, &node.name, true)),
            )
            .await
            .map_err(|_late| Failure::refused("the drain did not finish in time"))??;
        }
        let mut step = std::process::Command::new("sh");
        context.node.pass_to(&mut step);
        let status = step
            .args(["-c", &self.exec])
            .env("BLIXARD_NODE", node.name.as_str())
            .env("BLIXARD_NODE_ID", &id)
            .stdout(std::io::stderr())
            .status()
            .map_err(|error| Failure::refused(format!("cannot run sh: {error}")))?;
        if !status.success() {
            return Err(Failure::refused(format!(
                "the upgrade step failed ({status})"
            )));
        }
        Box::pin(wait::repeat(&node.name, self.timeout, async || {
            Ok((
                health(context)
                    .await
                    .unwrap_or_else(|error| Step::Waiting(error.to_string())),
                (),
            ))
        }))
        .await?;
        if !self.no_drain && !node.is_draining {
            super::drain(context, &id, &node.name, false).await?;
        }
        Ok(())
    }
}

async fn health(context: &Context) -> Result<Step, ClientError> {
    let nodes: Vec<NodeDocument> = context.node.ask(Method::GET, "/v1/nodes", None).await?;
    let unreachable = match context
        .node
        .ask::<LastKnown>(Method::GET, "/v1/last-known", None)
        .await
    {
        Err(error) if error.is_absent() => [].into(),
        known => known?.unreachable,
    };
    Ok(nodes
        .iter()
        .find(|it| it.is_lost || it.is_in_maintenance || unreachable.contains_key(&it.id))
        .map_or(Step::Done, |it| {
            Step::Waiting(format!("node {} is down", it.name))
        }))
}
