//! GitOps sources. An admin adds them, and a team sees and syncs those of its namespace.

use std::path::{Component, Path};

use blixard_api::access::AccessRole;
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::operations::GitSource;
use blixard_api::requests::Options;
use serde_json::Value;

use super::{Deletion, Host, Link, Localizer, Rules, Visit};
use crate::{ApiError, Node, Result};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{AutomationChange, Change, Done, Kind, ResourceError, State};

impl Rules for kinds::Gitops {
    const WRITER: AccessRole = AccessRole::Admin;
    const SAMPLE: [&str; 2] = [
        r#"{"url": "/repository", "secret": "target"}"#,
        r#"{"prune": true}"#,
    ];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        Vec::from_iter(state.automation.git.get(key).cloned())
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.name(&mut status.name);
        names.spec::<Self>(&mut status.source);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        Some(state.automation.git.get(key)?.source.clone())
    }

    fn namespace_field(spec: &mut Self::Spec) -> Option<&mut Option<Name>> {
        Some(&mut spec.namespace)
    }

    fn references(spec: &mut Self::Spec, visit: Visit<'_>) {
        spec.secret
            .iter_mut()
            .for_each(|it| visit(Link::Uses, Kind::Secret, it));
    }

    /// The admin can keep the repository's password in `default`, where the team cannot read it.
    fn complete(state: &State, spec: &mut Self::Spec, _: Option<&Value>) {
        if let Some(secret) = spec
            .secret
            .as_mut()
            .filter(|it| !state.exists(Kind::Secret, it))
        {
            let kept = Self::current(state, &spec.name)
                .and_then(|it| it.secret)
                .filter(|it| it.local() == secret.local());
            *secret = kept
                .unwrap_or_else(|| state.key_for(None, Kind::Secret, &secret.to_local(), now_ms()));
        }
    }

    fn validate(state: &State, spec: &Self::Spec) -> Result<()> {
        check(spec).map_err(ApiError::invalid)?;
        if Self::current(state, &spec.name).is_some_and(|it| it.namespace != spec.namespace) {
            return Err(ResourceError::NameTaken(Kind::Gitops, spec.name.clone()).into());
        }
        Ok(spec
            .secret
            .iter()
            .try_for_each(|it| state.require(Kind::Secret, it))?)
    }

    fn changes(_: &State, spec: Self::Spec, _: &Host) -> Result<Vec<Change>> {
        Ok(vec![Change::Automation(AutomationChange::PutGit(
            Box::new(spec),
        ))])
    }

    async fn delete(node: &Node, key: Name, _: Deletion, options: &Options) -> Result<Done> {
        node.propose(AutomationChange::Delete(Kind::Gitops, key), options)
            .await
    }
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
