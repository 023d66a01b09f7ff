//! `blixard vm fork`.

use blixard_api::client::ClientError;
use blixard_api::model::Name;
use blixard_api::resources::Wanted;
use clap::Args;
use futures_util::StreamExt as _;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::{locate, look, post};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, output, snapshot};

const CONCURRENT_FORKS_MAX: usize = 4;

#[derive(Debug, Args)]
pub(crate) struct Fork {
    name: Name,
    new: Name,
    /// Fork this snapshot instead of the current disks
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Also fork the memory, so that the new VM continues instead of booting
    #[arg(long)]
    with_memory: bool,
    /// Create NEW-1 to NEW-N from one snapshot (at most 1000)
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1000))]
    count: Option<u16>,
    #[command(flatten)]
    wait: Wait,
}

impl Fork {
    pub(super) async fn run(self, context: &Context) -> Ended {
        let context = &locate(context, &self.name).await?;
        let names = match self.count {
            Some(count) => (1..=count)
                .map(|it| {
                    format!("{}-{it}", self.new)
                        .parse::<Name>()
                        .map_err(|error| Failure::unusable(error.to_string()))
                })
                .collect::<Result<_, _>>()?,
            None => vec![self.new.clone()],
        };
        let source = look(context, &self.name).await?;
        let (is_suspended, has_several_disks) = (
            source.wanted == Wanted::Suspended,
            source.spec.disks.len() > 1,
        );
        if self.snapshot.is_none() && self.with_memory && is_suspended {
            wait::until(
                context,
                &self.name,
                Goal::State(Wanted::Suspended),
                self.wait,
            )
            .await?;
        }
        match self.snapshot.is_none()
            && (self.count.is_some()
                || if self.with_memory {
                    !is_suspended
                } else {
                    has_several_disks
                }) {
            true => Box::pin(self.fork_now(context, &names)).await?,
            false => {
                self.create(context, &names, self.snapshot.as_deref())
                    .await?;
            }
        }
        let (is_list, mut all) = (
            context.json && self.count.is_some() && !self.wait.no_wait,
            Vec::new(),
        );
        for name in &names {
            match is_list {
                true => all.extend(
                    wait::until(context, name, Goal::State(Wanted::Running), self.wait).await?,
                ),
                false => {
                    wait::report(context, name, Goal::State(Wanted::Running), self.wait).await?;
                }
            }
        }
        if is_list {
            output::json(&all);
        }
        Ok(())
    }

    async fn fork_now(&self, context: &Context, names: &[Name]) -> Ended {
        let path = format!("/v1/vms/{}/forks", self.name);
        let request = json!({"names": names, "with_memory": self.with_memory});
        match wait::with_progress(
            "forking",
            context
                .node
                .ask_patiently::<Value>(Method::POST, &path, Some(&request)),
        )
        .await
        {
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED,
                ..
            }) => self.fork_temporary_snapshot(context, names).await,
            forked => Ok(forked.map(drop)?),
        }
    }

    /// A node up to 0.4.0 leaves the temporary snapshot to its client.
    async fn fork_temporary_snapshot(&self, context: &Context, names: &[Name]) -> Ended {
        let name = format!("fork-{:.40}-{}", self.new.local(), std::process::id());
        match snapshot::create(context, &self.name, &name, self.with_memory).await {
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND | StatusCode::NOT_IMPLEMENTED,
                ..
            }) if self.with_memory => return Box::pin(self.fork_suspended(context, names)).await,
            taken => drop(taken?),
        }
        let forked = self.create(context, names, Some(&name)).await;
        let path = format!("/v1/vms/{}/snapshots/{name}", self.name);
        if let Err(error) = context.node.ask::<Value>(Method::DELETE, &path, None).await {
            output::notice(&format!(
                "The temporary snapshot remains ({error}). Run `blixard vm snapshot delete {} {name}`.",
                self.name
            ));
        }
        forked
    }

    /// A cluster with older nodes can fork only the memory of a suspended VM.
    async fn fork_suspended(&self, context: &Context, names: &[Name]) -> Ended {
        let before = look(context, &self.name).await?.wanted;
        post(
            context,
            &self.name,
            "want",
            json!({"wanted": Wanted::Suspended}),
        )
        .await?;
        let forked = async {
            wait::until(
                context,
                &self.name,
                Goal::State(Wanted::Suspended),
                self.wait,
            )
            .await?;
            self.create(context, names, None).await
        }
        .await;
        post(context, &self.name, "want", json!({"wanted": before})).await?;
        forked
    }

    async fn create(&self, context: &Context, names: &[Name], snapshot: Option<&str>) -> Ended {
        let requests = futures_util::stream::iter(names).map(|name| async move {
            post(
                context,
                &self.name,
                "fork",
                json!({"name": name, "snapshot": snapshot, "with_memory": self.with_memory}),
            )
            .await?;
            if names.len() > 1 {
                output::notice(&format!("{name}: created"));
            }
            Ended::Ok(())
        });
        // All requests end before their snapshot is deleted.
        requests
            .buffered(CONCURRENT_FORKS_MAX)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect()
    }
}
