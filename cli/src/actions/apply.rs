//! `blixard apply` and `blixard diff`: their options, output and waits.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use blixard_api::apply::{Action, ApplyRequest, Outcome};
use blixard_api::deployment::DeploymentStatus;
use blixard_api::error::ErrorCode;
use blixard_api::model::Name;
use blixard_api::operations::GitStatus;
use blixard_api::resources::Wanted;
use blixard_manifest::{Apply, Manifest, ManifestError, Observer, Root};
use clap::Args;

use crate::kind::{DEPLOYMENT, GITOPS, VM};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, deployment, output, vm};

#[derive(Debug, Args)]
pub(crate) struct Files {
    /// TOML or Nix file with a table such as `[[vm]]` for each resource, a directory of such files, or `-` for standard input
    #[arg(short, long, alias = "filename", value_name = "FILE")]
    file: PathBuf,
    /// Include the directory's subdirectories
    #[arg(short = 'R', long)]
    recursive: bool,
    /// The owner of these resources; no other source can then declare them. `diff` finds the GitOps source of a checkout
    #[arg(long, value_name = "NAME")]
    source: Option<Name>,
    /// Delete what the source owns and the files no longer declare; disks, volumes, buckets and images stay
    #[arg(long, requires = "source")]
    prune: bool,
    /// Prune even if the source would keep none of its resources
    #[arg(long, requires = "prune")]
    allow_prune_all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    files: Files,
    /// Check the file and show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Reboot running and suspended VMs whose spec changed, one at a time
    #[arg(long)]
    restart: bool,
    /// Import each OCI image again, because its tag may have been pushed again
    #[arg(long)]
    pull: bool,
    #[command(flatten)]
    wait: Wait,
}

/// Prints each step, and waits for VMs and rollouts.
struct Reporter<'a> {
    is_first: bool,
    stale: RefCell<Option<Failure>>,
    context: &'a Context,
    wait: Wait,
}

pub(crate) async fn run(context: &Context, root: &Root, arguments: &Arguments) -> Ended {
    let (mut manifest, mut options) = arguments.files.load(root)?;
    if arguments.pull {
        manifest.pull_images();
    }
    (options.dry_run, options.restart) = (arguments.dry_run, arguments.restart);
    Box::pin(reconcile(context, manifest, options, arguments.wait))
        .await
        .map(drop)
}

pub(crate) async fn diff(context: &Context, root: &Root, mut files: Files) -> Ended {
    let context = &context.within_token().await?;
    files.match_gitops_source(context).await;
    let (manifest, mut options) = files.load(root)?;
    options.dry_run = true;
    let wait = Wait {
        no_wait: true,
        timeout: 0,
    };
    Failure::unless_zero(
        Box::pin(reconcile(context, manifest, options, wait))
            .await?
            .into(),
    )
}

/// Returns whether anything differed.
pub(crate) async fn reconcile(
    context: &Context,
    manifest: Manifest,
    options: ApplyRequest,
    wait: Wait,
) -> Result<bool, Failure> {
    reconcile_again(context, manifest, options, wait, true).await
}

/// Like [`reconcile`], within [`Context::read_modify_write`]. Only the first attempt prints the changes.
pub(crate) async fn reconcile_again(
    context: &Context,
    manifest: Manifest,
    options: ApplyRequest,
    wait: Wait,
    is_first: bool,
) -> Result<bool, Failure> {
    let reporter = Reporter {
        context,
        wait,
        is_first,
        stale: RefCell::new(None),
    };
    let is_dry = options.dry_run;
    let mut apply = Apply::new(context, manifest, options).await?;
    let mut outcomes = apply.plan().await?;
    if outcomes.is_empty() {
        output::notice(
            "The file has no [[vm]] table or other resource, so there is nothing to apply.",
        );
    }
    let writes = !is_dry && outcomes.iter().all(|it| it.error.is_none());
    let has_failed = |it: &&Outcome| it.error.is_some() || writes && it.is_left;
    let mut printed = 0;
    if writes {
        let kept = Vec::from_iter(outcomes.extract_if(.., |it| it.action == Action::Keep));
        outcomes = Box::pin(apply.write(outcomes, &reporter)).await?;
        reporter.stale.take().map_or(Ok(()), Err)?;
        printed = outcomes.len();
        if !outcomes.iter().any(|it| has_failed(&it)) {
            outcomes.extend(apply.finish().await?);
        }
        outcomes.extend(kept);
    }
    outcomes[printed..].iter().for_each(|it| reporter.print(it));
    if context.json {
        output::json(&outcomes);
    }
    if outcomes
        .iter()
        .any(|it| it.code == Some(ErrorCode::ApprovalRequired))
    {
        output::notice(
            "To approve it, use `blixard apply --allow-prune-all` or `blixard gitops approve`.",
        );
    }
    let result = match (writes, is_dry) {
        (true, _) => "are not in the requested state",
        (false, true) => "would be refused",
        (false, false) => "would be refused, so nothing was changed",
    };
    match outcomes.iter().filter(has_failed).count() {
        0 => Ok(outcomes.iter().any(|it| !it.changes.is_empty())),
        count => Err(Failure::refused(format!(
            "{count} of {} resources {result}",
            outcomes.len()
        ))),
    }
}

impl Files {
    fn load(&self, root: &Root) -> Result<(Manifest, ApplyRequest), Failure> {
        let path = if self.recursive && self.file.is_dir() {
            self.file.join("**")
        } else {
            self.file.clone()
        };
        let manifest = Manifest::load(root, &path)
            .map_err(|why| Failure::unusable(format!("{}: {why}", self.file.display())))?;
        let mut options = ApplyRequest::default();
        (options.source, options.prune, options.allow_prune_all) =
            (self.source.clone(), self.prune, self.allow_prune_all);
        Ok((manifest, options))
    }

    /// Takes the settings of the GitOps source that `--source` names, or that follows these files.
    async fn match_gitops_source(&mut self, context: &Context) {
        // Ignore errors: if no node is reachable, the dry run reports it.
        let all: Vec<GitStatus> = context
            .node
            .ask(hyper::Method::GET, &GITOPS.path(), None)
            .await
            .unwrap_or_default();
        let mut sources = all
            .into_iter()
            .map(|it| it.source)
            .filter(|it| it.namespace == context.node.namespace);
        let found = sources.find(|it| match &self.source {
            Some(name) => it.name == *name,
            None => {
                is_checkout(&self.file, &it.url, it.path.as_deref().unwrap_or_default())
                    == Some(true)
            }
        });
        if let Some(source) = found {
            self.recursive |= source.path.is_some_and(|it| it.ends_with("**"));
            (self.source, self.prune) = (Some(source.name), self.prune || source.prune);
        }
    }
}

/// Whether `file` is `path` in the repository at `url`, or in a clone of it over any protocol.
fn is_checkout(file: &Path, url: &str, path: &str) -> Option<bool> {
    let file = file.canonicalize().ok()?;
    let top = file.ancestors().find(|it| it.join(".git").exists())?;
    let identity = |url: &str| {
        let url = url.rsplit("://").next()?.rsplit('@').next()?.trim();
        Some(
            url.trim_end_matches('/')
                .trim_end_matches(".git")
                .replace(':', "/"),
        )
    };
    let config = std::fs::read_to_string(top.join(".git/config")).unwrap_or_default();
    let mut urls = config
        .lines()
        .filter_map(|it| it.trim().strip_prefix("url = "))
        .chain(top.to_str());
    Some(
        top.join(path.trim_end_matches("**")) == file
            && urls.any(|it| identity(it) == identity(url)),
    )
}

impl Observer for Reporter<'_> {
    async fn observe(
        &self,
        planned: &Outcome,
        write: impl Future<Output = Result<(), ManifestError>>,
    ) -> Result<(), ManifestError> {
        if self.is_first {
            self.print(planned);
        }
        Box::pin(self.write_and_wait(planned, write))
            .await
            .map_err(|failure| {
                let error = ManifestError::Failed(failure.message.clone());
                if failure.is_stale {
                    self.stale.replace(Some(failure));
                } else {
                    output::notice(&format!("{}: {}", label(planned), failure.message));
                }
                error
            })
    }
}

impl Reporter<'_> {
    fn print(&self, it: &Outcome) {
        let changes = it.changes.join(", ");
        match (changes.is_empty(), it.is_left) {
            _ if self.context.json => {}
            (true, _) if it.error.is_some() => {}
            (true, _) => output::line(&format!("{}: unchanged", label(it))),
            (false, true) => output::line(&format!(
                "{}: {changes} (needs a reboot: add --restart)",
                label(it)
            )),
            (false, false) => output::line(&format!("{}: {changes}", label(it))),
        }
        if let Some(error) = &it.error {
            output::notice(&format!("{}: {error}", label(it)));
        }
    }

    async fn write_and_wait(
        &self,
        planned: &Outcome,
        write: impl Future<Output = Result<(), ManifestError>>,
    ) -> Ended {
        let (context, wait) = (self.context, self.wait);
        let name: &Name = &planned
            .name
            .parse()
            .expect("the cluster has accepted the name");
        if !wait.no_wait && planned.action == Action::None && planned.kind == DEPLOYMENT.0.name {
            // A repeated apply must not report success for an update that was rolled back.
            return deployment::verdict(&DEPLOYMENT.get(context, name).await?);
        }
        if wait.no_wait || planned.is_left || planned.action == Action::None {
            return Ok(write.await?);
        }
        if planned.action == Action::Restart {
            let before = vm::resume_for_reboot(context, name, wait).await?;
            write.await?;
            let after =
                wait::until(context, name, Goal::Restarted(before.generation), wait).await?;
            return match after.is_some_and(|it| it.definition() != before.definition()) {
                true => Ok(()),
                false => Err(Failure::refused(format!(
                    "the VM runs with its old spec; see `blixard events --of {name}`"
                ))),
            };
        }
        write.await?;
        if planned.kind == VM.0.name && planned.action == Action::Create {
            wait::until(context, name, Goal::State(Wanted::Running), wait).await?;
            vm::warn_of_reused_disks(context, name).await;
        } else if planned.kind == DEPLOYMENT.0.name {
            let spec = DEPLOYMENT
                .get::<DeploymentStatus>(context, name)
                .await?
                .spec;
            // The timeout starts after the time that the rollout itself may take.
            let timeout_s = wait.timeout.saturating_add(
                u64::from(spec.replicas) * u64::from(spec.timeout_s + spec.drain_s),
            );
            deployment::verdict(&deployment::settled(context, name, timeout_s).await?)?;
        }
        Ok(())
    }
}

fn label(it: &Outcome) -> String {
    if it.kind == VM.0.name {
        it.name.clone()
    } else {
        format!("{} {}", it.kind, it.name)
    }
}
