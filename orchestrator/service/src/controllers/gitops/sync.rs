//! One sync of a source: fetch, plan, apply and prune.
//!
//! The sync is a client of this node's socket, so a source with a namespace has exactly the rights of an operator there.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;

use blixard_api::access::OPERATOR_OF;
use blixard_api::apply::{Action, ApplyRequest, Outcome};
use blixard_api::client::{Address, Client};
use blixard_api::deployment::Rollout;
use blixard_api::error::ErrorCode;
use blixard_api::guest::printable;
use blixard_api::operations::{GitSource, GitStatus, GitSync};
use blixard_manifest::{Apply, Manifest, Root};

use crate::Node;
use orchestrator_state::{AutomationChange, Kind, OwnerChange, State};

const DRIFT_LINES_MAX: usize = 50;
const ERRORS_MAX: usize = 3;
/// The status is replicated.
const ERROR_CHARS_MAX: usize = 2000;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub(super) async fn run(node: &Node, status: &GitStatus) -> GitSync {
    let mut sync = status.sync.clone();
    let error = try_run(node, status, &mut sync).await.err();
    let plain = |it: char| {
        if it.is_control() && it != '\n' {
            ' '
        } else {
            it
        }
    };
    sync.error = error.map(|it| {
        it.to_string()
            .chars()
            .map(plain)
            .take(ERROR_CHARS_MAX)
            .collect()
    });
    sync
}

/// The plan comes first, so an invalid commit changes nothing.
async fn try_run(node: &Node, status: &GitStatus, sync: &mut GitSync) -> Result<()> {
    let (source, known) = (&status.source, node.cluster.known());
    let (root, head) = fetch(node, source, source.name.as_str()).await?;
    sync.head = Some(head.clone());
    let client = Client {
        address: Address::Unix(node.config.data_dir.join(blixard_api::paths::SOCKET)),
        token: source
            .namespace
            .as_ref()
            .map(|it| format!("{OPERATOR_OF}{it}")),
    };
    let options = known.look(|state| options(state, source, &head));
    let mut apply = Apply::new(
        &client,
        Manifest::load(&root, path(source))?,
        options.clone(),
    )
    .await?;
    let declared = apply.declared();
    // Before any refusal, so that two sources can swap resources.
    if !options.prune {
        apply.finish().await?;
    }
    let mut plan = apply.plan().await?;
    if plan
        .iter()
        .any(|it| matches!(it.action, Action::Prune | Action::Keep))
    {
        hand_over(node, source, &declared, &options).await?;
        plan = apply.plan().await?;
    }
    sync.drift = drift(&plan);
    check(&plan, source, &head)?;
    known.look(|state| check_not_duplicated(state, &plan, status))?;
    let is_due = sync.revision != sync.head || source.self_heal || status.requested > sync.handled;
    let writes = plan.extract_if(.., |it| {
        it.action != Action::Keep && (is_due || matches!(it.action, Action::None | Action::Prune))
    });
    sync.managed.extend(declared.clone());
    check(&apply.write(writes.collect(), &()).await?, source, &head)?;
    sync.revision = Some(head.clone());
    sync.drift = [
        drift(&plan),
        known.look(|state| rollbacks(state, source, &declared)),
    ]
    .concat();
    check(&apply.finish().await?, source, &head)
        .map_err(|error| format!("cannot prune yet: {error}"))?;
    if source.prune && !options.prune && sync.managed != declared {
        return Err("cannot prune until every node is upgraded".into());
    }
    sync.managed = declared;
    Ok(())
}

fn options(state: &State, source: &GitSource, head: &str) -> ApplyRequest {
    let mut options = ApplyRequest::default();
    options.restart = true;
    if state.schema >= 11 {
        (options.source, options.prune) = (Some(source.name.to_local()), source.prune);
        options.allow_prune_all = state
            .owners
            .approved
            .get(&source.name)
            .is_some_and(|it| it == head);
    }
    options
}

async fn fetch(node: &Node, source: &GitSource, directory: &str) -> Result<(Root, String)> {
    let checkout = node.config.data_dir.join("gitops").join(directory);
    let head = node.check_out(source, &checkout).await?;
    Ok((
        if source.namespace.is_some() {
            Root::confined(checkout).anonymous(node.host.registry.anonymous_for_teams)
        } else {
            Root::new(checkout)
        },
        head,
    ))
}

fn path(source: &GitSource) -> &Path {
    Path::new(source.path.as_deref().unwrap_or("."))
}

/// Releases what another source of the namespace now declares. That source may not have fetched its commit yet.
async fn hand_over(
    node: &Node,
    source: &GitSource,
    declared: &BTreeSet<String>,
    options: &ApplyRequest,
) -> Result<()> {
    let (owned, others) = node.cluster.known().look(|state| {
        let namespace = |it: &GitSource| state.home(Kind::Gitops, &it.name);
        let all = state.automation.git.values().map(|it| it.source.clone());
        (
            state.owned_by(&source.name),
            Vec::from_iter(
                all.filter(|it| it.name != source.name && namespace(it) == namespace(source)),
            ),
        )
    });
    for other in others {
        let fetched = fetch(node, &other, &format!("{}.other", source.name)).await;
        let moved = match fetched
            .and_then(|(root, _)| Ok(Manifest::declared_in(&root, path(&other))?))
        {
            Ok(theirs) => &theirs - declared,
            Err(_) if options.allow_prune_all => continue,
            Err(error) => {
                let other = other.name.local();
                return Err(format!("cannot tell whether the removed resources moved to source `{other}`; repair it, or see `blixard gitops approve --help`: {error}").into());
            }
        };
        let mut keys = owned.clone();
        keys.retain(|(kind, key)| moved.contains(&format!("{}/{}", kind.info().name, key.local())));
        if !keys.is_empty() {
            node.cluster
                .submit(
                    None,
                    OwnerChange::Release {
                        source: source.name.clone(),
                        keys,
                    },
                )
                .await?;
            node.cluster
                .commit(None, AutomationChange::Trigger(Kind::Gitops, other.name))
                .await?;
        }
    }
    Ok(())
}

fn check(outcomes: &[Outcome], source: &GitSource, head: &str) -> Result<()> {
    if outcomes
        .iter()
        .any(|it| it.code == Some(ErrorCode::ApprovalRequired))
    {
        let key = &source.name;
        return Err(format!("this commit would prune everything; if that is intended, run `blixard gitops approve {key} {head:.12}`").into());
    }
    let errors = outcomes
        .iter()
        .filter_map(|it| Some(format!("{} {}: {}", it.kind, it.name, it.error.as_ref()?)));
    match Vec::from_iter(errors.take(ERRORS_MAX)).join("\n") {
        errors if errors.is_empty() => Ok(()),
        errors => Err(errors.into()),
    }
}

/// Before schema 11, a source without a namespace could manage a team's resources. It must not create them again in `default`.
fn check_not_duplicated(state: &State, plan: &[Outcome], status: &GitStatus) -> Result<()> {
    let managed = plan.iter().filter(|it| {
        status.source.namespace.is_none() && status.sync.managed.contains(&it.reference())
    });
    for (kind, key) in
        managed.filter_map(|it| Some((Kind::named(&it.kind)?, it.name.parse().ok()?)))
    {
        let own = state.key_for(None, kind, &key, orchestrator_runtime::clock::now_ms());
        if state.exists(kind, &key)
            && !state.exists(kind, &own)
            && state.source_of(kind, &own).is_none()
        {
            let namespace = state.namespace_of(kind, &key);
            return Err(format!("{kind} `{key}` is in namespace `{namespace}`; move its declaration to a source with --namespace {namespace}").into());
        }
    }
    Ok(())
}

fn drift(plan: &[Outcome]) -> Vec<String> {
    let changed = plan
        .iter()
        .filter(|it| !it.changes.is_empty())
        .take(DRIFT_LINES_MAX);
    changed
        .map(|it| {
            printable(&format!(
                "{} {}: {}",
                it.kind,
                it.name,
                it.changes.join(", ")
            ))
        })
        .collect()
}

fn rollbacks(state: &State, source: &GitSource, declared: &BTreeSet<String>) -> Vec<String> {
    let ours = state.deployments.iter().filter(|(key, _)| {
        state.namespace_of(Kind::Deployment, key) == state.namespace_of(Kind::Gitops, &source.name)
            && declared.contains(&format!("deployment/{}", key.local()))
    });
    let failed = ours
        .map(|it| state.deployment_status(it.1))
        .filter(|it| it.rollout == Rollout::RolledBack);
    failed
        .map(|it| {
            format!(
                "deployment {}: rolled back: {}",
                it.name.local(),
                it.why.unwrap_or_default()
            )
        })
        .collect()
}
