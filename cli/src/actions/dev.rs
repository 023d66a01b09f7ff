//! `blixard dev`: a throwaway VM on a temporary node.

use blixard_api::image::ImageRef;
use blixard_api::resources::Done;
use blixard_manifest::image::{base, import};
use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::host::TemporaryNode;
use crate::{Context, Ended, Failure, guest, input};

const WORKSPACE: &str = "/workspace";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// An image source, as for `blixard image import` [default: the base image]
    #[arg(long, value_name = "SOURCE")]
    image: Option<String>,
    /// Number of vCPUs
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    cpus: u32,
    /// Memory, such as 512M or 2G
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = input::memory_mb)]
    memory: u64,
    /// The command to run in /workspace
    #[arg(trailing_var_arg = true, default_value = "sh")]
    command: Vec<String>,
}

impl Arguments {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let failed = |error| Failure::refused(format!("cannot start a temporary node: {error}"));
        let (mut hangup, mut terminate) = (
            signal(SignalKind::hangup()).map_err(failed)?,
            signal(SignalKind::terminate()).map_err(failed)?,
        );
        let work = async {
            let node = TemporaryNode::start().await.map_err(failed)?;
            Box::pin(self.run_on(&Context {
                node: node.client().into(),
                json: context.json,
            }))
            .await
        };
        tokio::select! {
            ended = work => return ended,
            _ = tokio::signal::ctrl_c() => {}
            _ = hangup.recv() => {}
            _ = terminate.recv() => {}
        }
        Err(Failure::refused("interrupted"))
    }

    async fn run_on(self, context: &Context) -> Ended {
        let image: ImageRef = "base".parse().expect("a valid name");
        match self.image {
            Some(source) => {
                let arguments =
                    serde_json::from_value(json!({"name": image.name, "source": source}))
                        .map_err(|error| Failure::unusable(error.to_string()))?;
                Box::pin(import::run(context, arguments, None)).await?;
            }
            None => base::import_if_needed(context, &image).await?,
        }
        let vm = json!({
            "name": "dev", "image": image.name, "cpus": self.cpus, "memory_mb": self.memory,
            "disks": [{"name": "dev", "size_gb": 8}],
            // The VM would power off when an OCI image's own command ends.
            "command": ["sleep", "2147483647"],
            "shares": [{"source": input::file(".").map_err(Failure::unusable)?, "target": WORKSPACE}],
        });
        context.change::<Done>(Method::POST, "/v1/vms", vm).await?;
        let name = "dev".parse().expect("a valid name");
        let running = crate::wait::Goal::State(blixard_api::resources::Wanted::Running);
        crate::wait::until(
            context,
            &name,
            running,
            crate::wait::Wait {
                no_wait: false,
                timeout: 120,
            },
        )
        .await?;
        guest::Exec::in_directory(name, self.command, WORKSPACE)
            .run(context)
            .await
    }
}
