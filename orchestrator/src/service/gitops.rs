//! Follows git branches. The leader checks out each one and runs `blixard diff` and `blixard apply` on it, so that a commit
//! means exactly what its files mean on the command line.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use blixard_api::model::Name;
use blixard_api::operations::{GitSource, GitStatus, GitSync};
use blixard_api::requests::Options;
use serde::Deserialize;
use tokio::process::Command as Process;
use tokio::time::{Instant, sleep};

use super::{ApiError, Node, Result};
use crate::program;
use crate::state::{
    Command, DeploymentChange, Done, FunctionChange, Kind, OperationsChange, RouteChange,
};
use crate::tasks::{self, Task};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_S: u32 = 60;
const GIT_WAIT_MAX: Duration = Duration::from_secs(300);
/// An apply may import images and build functions.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(3600);
const DRIFT_LINES_MAX: usize = 50;
/// Dependents first. Volumes, buckets and images hold data, and are never pruned.
const PRUNED: [Kind; 6] = [
    Kind::Ingress,
    Kind::Service,
    Kind::Function,
    Kind::Deployment,
    Kind::Vm,
    Kind::Network,
];

/// One entry of `blixard apply --json`.
#[derive(Deserialize)]
struct Difference {
    kind: String,
    name: String,
    changes: Vec<String>,
}

impl Node {
    pub(crate) async fn put_git_source(
        &self,
        source: Box<GitSource>,
        options: &Options,
    ) -> Result<Done> {
        check(&source).map_err(ApiError::invalid)?;
        self.read(|state| {
            source
                .secret
                .iter()
                .try_for_each(|it| state.require(Kind::Secret, it))?;
            source
                .namespace
                .iter()
                .try_for_each(|it| state.require(Kind::Namespace, it))
        })
        .await??;
        self.change_operations(OperationsChange::PutGit(source), options)
            .await
    }

    pub(crate) async fn change_operations(
        &self,
        change: OperationsChange,
        options: &Options,
    ) -> Result<Done> {
        Box::pin(self.propose(Command::Operations(change), options)).await
    }

    /// A node that loses the leadership stops its syncs.
    pub(crate) async fn run_gitops(&self) {
        let mut running = BTreeMap::new();
        loop {
            let is_leader = self.cluster.is_leader();
            let wanted = self.cluster.known().look(|state| {
                state
                    .operations
                    .git
                    .keys()
                    .filter(|_| is_leader && !state.operations.is_fenced)
                    .cloned()
                    .collect()
            });
            tasks::reconcile(&mut running, wanted, |name| {
                Task::spawn(self.clone().follow(name.clone()))
            })
            .await;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow(self, name: Name) {
        let mut due = Instant::now();
        while let Some(status) = self
            .cluster
            .known()
            .look(|state| state.operations.git.get(&name).cloned())
        {
            if Instant::now() >= due || status.requested > status.sync.handled {
                let mut sync = GitSync {
                    handled: status.requested,
                    ..status.sync.clone()
                };
                sync.error = Box::pin(self.sync(&status, &mut sync))
                    .await
                    .err()
                    .map(|it| it.to_string());
                if sync != status.sync {
                    self.change_operations(
                        OperationsChange::GitSynced(name.clone(), Box::new(sync)),
                        &Options::default(),
                    )
                    .await
                    .ok();
                }
                due = Instant::now()
                    + Duration::from_secs(status.source.interval_s.unwrap_or(INTERVAL_S).into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The dry run comes first, so an invalid commit changes nothing.
    async fn sync(&self, status: &GitStatus, sync: &mut GitSync) -> io::Result<()> {
        let (source, checkout) = (
            &status.source,
            self.config
                .data_dir
                .join("gitops")
                .join(status.name.as_str()),
        );
        if Box::pin(self.notice_fence()).await.unwrap_or(false) {
            return Ok(());
        }
        let head = Box::pin(self.check_out(source, &checkout)).await?;
        sync.head = Some(head.clone());
        let differences = self.apply(source, &checkout, &["--dry-run"]).await?;
        let defined: BTreeSet<String> = differences
            .iter()
            .map(|it| format!("{}/{}", it.kind, it.name))
            .collect();
        let drift = differences
            .iter()
            .filter(|it| !it.changes.is_empty())
            .take(DRIFT_LINES_MAX);
        sync.drift = drift
            .map(|it| {
                blixard_api::guest::printable(&format!(
                    "{} {}: {}",
                    it.kind,
                    it.name,
                    it.changes.join(", ")
                ))
            })
            .collect();
        if !sync.drift.is_empty()
            && (sync.revision != sync.head
                || source.self_heal
                || status.requested > status.sync.handled)
        {
            sync.managed.extend(defined.clone());
            self.apply(source, &checkout, &["--restart", "--no-wait"])
                .await?;
            sync.drift.clear();
            let (caller, request) = (
                super::Caller::local(),
                format!("GITOPS {} {head}", source.name),
            );
            self.audit(&caller, request, &[], hyper::StatusCode::OK);
        }
        sync.revision = Some(head);
        if source.prune {
            Box::pin(self.prune(source, &(&sync.managed - &defined)))
                .await
                .map_err(|error| io::Error::other(format!("cannot prune yet: {}", error.1)))?;
        }
        sync.drift.extend(self.rollbacks(&defined));
        sync.managed = defined;
        Ok(())
    }

    fn rollbacks(&self, defined: &BTreeSet<String>) -> Vec<String> {
        self.cluster.known().look(|state| {
            let ours = state
                .deployments
                .values()
                .filter(|it| defined.contains(&format!("deployment/{}", it.spec.name)))
                .map(|it| state.deployment_status(it));
            ours.filter(|it| it.rollout == blixard_api::deployment::Rollout::RolledBack)
                .map(|it| {
                    format!(
                        "deployment {}: rolled back: {}",
                        it.name,
                        it.why.unwrap_or_default()
                    )
                })
                .collect()
        })
    }

    /// Returns the commit. Symbolic links become plain files.
    async fn check_out(&self, source: &GitSource, directory: &Path) -> io::Result<String> {
        let mut header = String::new();
        if let Some(name) = &source.secret {
            let sealed = self
                .cluster
                .known()
                .look(|state| state.functions.secrets.get(name).cloned())
                .ok_or_else(|| io::Error::other(format!("secret `{name}` was deleted")))?;
            header = format!(
                "Authorization: Basic {}",
                base64::prelude::BASE64_STANDARD.encode(
                    self.cluster
                        .unseal(&sealed.0)
                        .await
                        .map_err(io::Error::other)?
                )
            );
        }
        std::fs::create_dir_all(directory)?;
        // An interrupted sync leaves these behind.
        for lock in [".git/index.lock", ".git/shallow.lock"] {
            std::fs::remove_file(directory.join(lock)).ok();
        }
        let steps: [&[&str]; 5] = [
            &["init", "--quiet"],
            &[
                "fetch",
                "--quiet",
                "--depth=1",
                "--",
                &source.url,
                source.branch.as_deref().unwrap_or("HEAD"),
            ],
            &[
                "-c",
                "core.symlinks=false",
                "checkout",
                "--quiet",
                "--force",
                "--detach",
                "FETCH_HEAD",
            ],
            &["clean", "--quiet", "-ffdx"],
            &["rev-parse", "HEAD"],
        ];
        let environment = [
            ("GIT_TERMINAL_PROMPT", "0"),
            ("GIT_ALLOW_PROTOCOL", "https:http:ssh:git:file"),
            ("GIT_CONFIG_COUNT", "1"),
            ("GIT_CONFIG_KEY_0", "http.extraHeader"),
            ("GIT_CONFIG_VALUE_0", &header),
        ];
        let mut output = String::new();
        for arguments in steps {
            output = Box::pin(program::run(
                Process::new("git")
                    .current_dir(directory)
                    .envs(environment)
                    .args(arguments),
                "",
                GIT_WAIT_MAX,
            ))
            .await?;
        }
        Ok(output.trim().to_owned())
    }

    async fn apply(
        &self,
        source: &GitSource,
        checkout: &Path,
        flags: &[&str],
    ) -> io::Result<Vec<Difference>> {
        let mut cli = Process::new(cli_path());
        cli.current_dir(checkout)
            .env_remove("BLIXARD_NAMESPACE")
            .env_remove("BLIXARD_CONTEXT")
            .arg("--socket")
            .arg(self.config.data_dir.join(blixard_api::paths::SOCKET));
        cli.args(source.namespace.iter().map(|it| format!("--confine={it}")))
            .args(["--json", "apply", "--file"])
            .arg(Path::new(".").join(source.path.as_deref().unwrap_or_default()))
            .args(flags);
        Ok(serde_json::from_str(
            &Box::pin(program::run(&mut cli, "", APPLY_WAIT_MAX)).await?,
        )?)
    }

    /// Disks stay as volumes. A resource that moved to another source or namespace is left alone.
    async fn prune(&self, source: &GitSource, removed: &BTreeSet<String>) -> Result<()> {
        for kind in PRUNED {
            for entry in removed {
                let Some(Ok(name)) = entry
                    .strip_prefix(&format!("{kind}/").to_lowercase())
                    .map(str::parse::<Name>)
                else {
                    continue;
                };
                let is_ours = self
                    .read(|state| {
                        let is_shared =
                            state.operations.git.values().any(|it| {
                                it.name != source.name && it.sync.managed.contains(entry)
                            });
                        !is_shared
                            && state.exists(kind, &name)
                            && source
                                .namespace
                                .as_ref()
                                .is_none_or(|it| state.is_visible(it, kind, &name))
                    })
                    .await?;
                let command = match kind {
                    _ if !is_ours => continue,
                    // `blixard apply` lists this network only when it creates it for a flake.
                    Kind::Network if name.as_str() == "default" => continue,
                    Kind::Ingress => Command::Route(RouteChange::DeleteIngress(name)),
                    Kind::Service => Command::Route(RouteChange::DeleteService(name)),
                    Kind::Function => Command::Function(FunctionChange::Delete { name }),
                    Kind::Deployment => Command::Deployment(DeploymentChange::Delete {
                        name,
                        keep_disks: true,
                    }),
                    Kind::Vm => Command::DeleteKeepingDisks { vm: name },
                    _ => Command::Network(crate::state::NetworkChange::Delete { name }),
                };
                self.cluster.ask(None, command).await?;
                self.audit(
                    &super::Caller::local(),
                    format!("GITOPS {} prune {entry}", source.name),
                    &[],
                    hyper::StatusCode::OK,
                );
            }
        }
        Ok(())
    }
}

fn cli_path() -> PathBuf {
    std::env::current_exe()
        .ok()
        .map(|it| it.with_file_name("blixard"))
        .filter(|it| it.exists())
        .unwrap_or_else(|| "blixard".into())
}

fn check(source: &GitSource) -> Result<(), &'static str> {
    let is_plain = |text: &String| {
        (1..=1000).contains(&text.len())
            && !text.starts_with('-')
            && !text.contains(char::is_control)
    };
    if !source
        .branch
        .iter()
        .chain(&source.path)
        .chain([&source.url])
        .all(is_plain)
        || source
            .branch
            .as_ref()
            .is_some_and(|it| it.contains([':', '*']))
    {
        Err(
            "the URL, branch and path must be plain text of 1 to 1000 characters that does not start with `-`",
        )
    } else if source.url.starts_with("http")
        && source
            .url
            .split('/')
            .nth(2)
            .is_some_and(|it| it.contains('@'))
    {
        Err("the URL has credentials; put USER:PASSWORD into a secret, and name it with --secret")
    } else if source
        .path
        .iter()
        .flat_map(|it| Path::new(it).components())
        .any(|it| !matches!(it, Component::Normal(_) | Component::CurDir))
    {
        Err("the path must be relative and stay inside the repository")
    } else if source.interval_s == Some(0) {
        Err("the interval must be at least 1 s")
    } else {
        Ok(())
    }
}
