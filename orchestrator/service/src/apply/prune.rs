//! Decides what becomes of the resources that a source owns and no longer declares.

use blixard_api::apply::{Action, Outcome};
use blixard_api::error::ErrorCode;
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{Planner, Step};
use crate::ApiError;
use crate::resources::{Deletion, Operations};
use orchestrator_state::{Kind, OwnerChange, ResourceError};

/// Returns the steps, with dependents first, and the resources that the source only releases.
pub(super) fn plan<'a>(planner: &Planner<'a>) -> (Vec<Step<'a>>, Vec<(Kind, Name)>) {
    let (request, mut steps, mut released) = (planner.request, Vec::new(), Vec::new());
    let Some(source) = planner.source.as_ref().filter(|_| !request.partial) else {
        return (steps, released);
    };
    let mut keeps_any = false;
    planner.node.cluster.known().look(|state| {
        let namespace = planner
            .caller
            .namespace
            .as_ref()
            .map_or(blixard_api::namespace::DEFAULT, Name::as_str);
        let mut owned = state.owned_by(source);
        owned.retain(|(kind, key)| state.namespace_of(*kind, key) == namespace);
        owned.sort_by_key(|it| std::cmp::Reverse(it.0.info().stage));
        for (kind, key) in owned {
            let mut outcome = Outcome::new(kind.info().name, key.local());
            let exists =
                state.contains(kind, &key) && !(Operations::of(kind).is_deleting)(state, &key);
            // A manifest declares this network only while its flakes lack it.
            let is_implicit =
                kind == Kind::Network && key.local() == blixard_manifest::nix::DEFAULT_NETWORK;
            let is_pruned = exists && request.prune && kind.info().is_pruned && !is_implicit;
            if planner.declared.contains(&(kind, key.clone())) {
                keeps_any |= exists && kind.info().is_pruned;
            } else if request.keep.contains(&outcome.reference()) {
                keeps_any |= exists && kind.info().is_pruned;
                outcome.action = Action::Keep;
                steps.extend(is_pruned.then_some(Step {
                    is_stale: false,
                    outcome,
                    write: None,
                }));
            } else if is_pruned {
                (outcome.action, outcome.changes) = (Action::Prune, vec!["pruned".to_owned()]);
                let mut step = delete(planner, outcome, source.clone(), (kind, key.clone()));
                if let Some((by, user)) = planner.users.get(&(kind, key.clone())).cloned() {
                    planner.fail(&mut step, ResourceError::InUse(kind, key, by, user).into());
                }
                steps.push(step);
            } else {
                released.push((kind, key));
            }
        }
    });
    for step in steps
        .iter_mut()
        .filter(|_| !keeps_any && !request.allow_prune_all)
    {
        let error = ApiError::conflict(
            "the source would keep none of its resources, which needs an approval",
        );
        planner.fail(step, error.with_code(ErrorCode::ApprovalRequired));
    }
    (steps, released)
}

/// Disks stay as volumes, so that declaring the VM again brings it back with its data.
fn delete<'a>(
    planner: &Planner<'a>,
    outcome: Outcome,
    source: Name,
    (kind, key): (Kind, Name),
) -> Step<'a> {
    let node = planner.node;
    let write = async move {
        let how = Deletion {
            purge: false,
            keep_disks: true,
        };
        // A concurrent apply may have pruned it.
        if let Err(error) =
            (Operations::of(kind).delete)(node, key.clone(), how, &Options::default()).await
            && error.code != ErrorCode::NotFound
        {
            return Err(error);
        }
        Ok(node
            .cluster
            .submit(
                None,
                OwnerChange::Release {
                    source,
                    keys: vec![(kind, key)],
                },
            )
            .await?)
    };
    Step {
        is_stale: false,
        outcome,
        write: Some(Box::pin(write)),
    }
}
