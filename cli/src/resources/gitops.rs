//! `blixard gitops`.

use blixard_api::model::Name;
use blixard_api::operations::GitStatus;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::{Value, json};

use crate::kind::GITOPS;
use crate::wait::{Step, Wait};
use crate::{Context, Ended, Failure, input};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Follow a git branch of TOML or Nix resource files, or replace a source's settings
    #[command(
        after_help = "Example:\n  blixard gitops add shop https://git.example.com/shop.git --path deploy"
    )]
    Add {
        #[command(flatten)]
        source: Box<Source>,
        #[command(flatten)]
        wait: Wait,
    },
    /// List sources with their revisions
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard gitops list")]
    List,
    /// Show a source's revision and drift; exits with 1 if its last sync failed
    #[command(after_help = "Example:\n  blixard gitops status shop")]
    Status { name: Name },
    /// Apply the branch now, which also undoes drift
    #[command(after_help = "Example:\n  blixard gitops sync shop")]
    Sync {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Let the newest commit prune everything, or prune while another source of the namespace cannot be read
    #[command(after_help = "Example:\n  blixard gitops approve shop 3f2a9c1d")]
    Approve {
        name: Name,
        /// The head that `blixard gitops status` shows
        commit: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stop following a branch; its resources stay
    #[command(visible_aliases = ["delete", "rm"], after_help = "Example:\n  blixard gitops remove shop")]
    Remove { name: Name },
}

#[derive(Debug, Args, Serialize)]
pub(crate) struct Source {
    name: Name,
    /// A repository that every node can fetch
    url: String,
    /// Branch or tag [default: the repository's default branch]
    #[arg(long)]
    branch: Option<String>,
    /// Directory or file in the repository; `DIR/**` includes subdirectories [default: its root]
    #[arg(long, value_name = "DIR")]
    path: Option<String>,
    /// Secret with USER:PASSWORD for HTTPS
    #[arg(long, value_name = "NAME")]
    secret: Option<Name>,
    /// Time between fetches
    #[arg(long = "interval", value_name = "DURATION", default_value = "60s", value_parser = input::seconds)]
    interval_s: u64,
    /// Delete resources that are removed from the files; volumes, buckets and images stay
    #[arg(long)]
    prune: bool,
    /// Undo drift without waiting for a commit
    #[arg(long)]
    self_heal: bool,
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let (name, wait) = match self {
            Self::List => return GITOPS.list(context).await,
            Self::Remove { name } => return GITOPS.delete(context, &name).await,
            Self::Status { name } => return report(context, &GITOPS.get(context, &name).await?),
            Self::Sync { name, wait } => GITOPS
                .post(context, &name, "sync")
                .await
                .map(|()| (name, wait))?,
            Self::Approve { name, commit, wait } => {
                context
                    .change::<Value>(
                        hyper::Method::POST,
                        &format!("{}/{name}/approve", GITOPS.path()),
                        commit.into(),
                    )
                    .await?;
                (name, wait)
            }
            Self::Add { source, wait } => {
                let mut body = json!(source);
                body["namespace"] = json!(context.node.namespace);
                GITOPS.put(context, &source.name, body).await?;
                (source.name, wait)
            }
        };
        if wait.no_wait {
            return GITOPS.report(context, &name, "syncing").await;
        }
        let step = |it: &GitStatus| {
            if it.sync.handled >= it.requested {
                Step::Done
            } else {
                Step::Waiting("syncing".to_owned())
            }
        };
        report(
            context,
            &GITOPS.wait(context, &name, wait.timeout, step).await?,
        )
    }
}

fn report(context: &Context, status: &GitStatus) -> Ended {
    let GitStatus { name, sync, .. } = status;
    let drift: String = sync
        .drift
        .iter()
        .map(|it| format!("\n  drift: {it}"))
        .collect();
    context.print(
        status,
        &format!(
            "{name}: applied {}, head {}{drift}",
            commit(&json!(sync.revision)),
            commit(&json!(sync.head))
        ),
    )?;
    sync.error.as_ref().map_or(Ok(()), |error| {
        Err(Failure::refused(format!(
            "the last sync failed, and will be retried: {error}"
        )))
    })
}

fn commit(hash: &Value) -> String {
    crate::kind::cell(blixard_api::resource::Format::Commit, hash)
}
