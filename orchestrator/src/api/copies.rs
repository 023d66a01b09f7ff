//! Snapshots of machines, and machines that begin as others.
//!
//! Disks are taken one after the other: of several that are written to, that would be several moments, and what a database has on two
//! of them would not fit together. So a machine with several disks has to stand still.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Answer, Asked, Node, Problem, elsewhere};
use crate::client::{Client, ClientError};
use crate::disks::Snapshot;
use crate::model::{Name, NodeId};
use crate::raft::AskError;
use crate::state::{Command, Done, Phase, Refused, Vm};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Called {
    name: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Fork {
    name: Name,
    /// None: as it is now.
    snapshot: Option<String>,
    /// Of who asked, where another node passes it on.
    request_id: Option<String>,
}

/// Returns when the snapshot is in the store, for any node.
pub(super) async fn take(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
    Json(called): Json<Called>,
) -> Answer<Called> {
    let (vm, there) = source(&node, &name, &asked).await?;
    let several = vm.spec.disks.len() > 1;
    if several && !matches!(vm.phase, Phase::Stopped | Phase::Asleep) {
        let text = format!(
            "VM `{name}` has {} disks and is not stopped, so the snapshot would be inconsistent; run `blixard vm stop {name}` first",
            vm.spec.disks.len()
        );
        return Err(Problem(StatusCode::CONFLICT, text));
    }
    if let Some(there) = there {
        let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
        let body = json!(called);
        let taken = there.ask(Method::POST, &path, Some(&body)).await;
        return Ok(Json(
            taken.map_err(|error| unclear(error, "blixard vm snapshot list"))?,
        ));
    }
    // One disk may have it already, of another moment, and the two would look like one snapshot.
    for disk in &vm.spec.disks {
        let its = node.disks.snapshots(&disk.name).await?;
        if its.iter().any(|it| it.name == called.name) {
            let text = format!(
                "disk `{0}` already has a snapshot `{1}`; choose another name, or run `blixard vm snapshot delete {name} {1}` first",
                disk.name, called.name
            );
            return Err(Problem(StatusCode::CONFLICT, text));
        }
    }
    let mut taken = Vec::new();
    let done = async {
        for disk in &vm.spec.disks {
            node.disks.snapshot(&disk.name, &called.name).await?;
            taken.push(&disk.name);
        }
        let (now, _) = source(&node, &name, &asked).await?;
        if several && now.changed != vm.changed {
            let text =
                format!("VM `{name}` was started during the snapshot; stop it and try again");
            return Err(Problem(StatusCode::CONFLICT, text));
        }
        Ok(())
    };
    if let Err(problem) = done.await {
        for disk in taken {
            if let Err(error) = node.disks.delete_snapshot(disk, &called.name).await {
                tracing::warn!(%disk, snapshot = called.name, %error, "cannot clean up an incomplete snapshot; delete it manually");
            }
        }
        return Err(problem);
    }
    Ok(Json(called))
}

/// Those that all of its disks have.
pub(super) async fn list(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
) -> Answer<Vec<Snapshot>> {
    let (vm, there) = source(&node, &name, &asked).await?;
    if let Some(there) = there {
        let path = format!("/v1/vms/{name}/snapshots?passed_on=true");
        return Ok(Json(there.ask(Method::GET, &path, None).await?));
    }
    let mut common: Option<Vec<Snapshot>> = None;
    for disk in &vm.spec.disks {
        let its = node.disks.snapshots(&disk.name).await?;
        common = Some(match common {
            None => its,
            Some(mut common) => {
                common.retain(|it| its.iter().any(|other| other.name == it.name));
                common
            }
        });
    }
    Ok(Json(common.unwrap_or_default()))
}

pub(super) async fn delete(
    State(node): State<Node>,
    Path((name, snapshot)): Path<(Name, String)>,
    Query(asked): Query<Asked>,
) -> Answer<()> {
    let (vm, there) = source(&node, &name, &asked).await?;
    if let Some(there) = there {
        let path = format!("/v1/vms/{name}/snapshots/{snapshot}?passed_on=true");
        return Ok(Json(there.ask(Method::DELETE, &path, None).await?));
    }
    let mut missing = None;
    let mut deleted = 0;
    for disk in &vm.spec.disks {
        match node.disks.delete_snapshot(&disk.name, &snapshot).await {
            Ok(()) => deleted += 1,
            // An earlier try may have come so far.
            Err(error) if error.is_absent() => missing = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    match missing {
        Some(error) if deleted == 0 => Err(error.into()),
        _ => Ok(Json(())),
    }
}

/// Its disks begin now, and where those of the machine are: when it starts, or elsewhere, they would be another moment's.
pub(super) async fn fork(
    State(node): State<Node>,
    Path(name): Path<Name>,
    Query(asked): Query<Asked>,
    Json(mut fork): Json<Fork>,
) -> Answer<Done> {
    fork.request_id = fork.request_id.or_else(|| asked.request_id.clone());
    // If it is made, its disks are there: they would be in the way.
    if let Some(done) = super::answered(&node, fork.request_id.as_deref()).await? {
        return Ok(Json(done));
    }
    let (vm, there) = source(&node, &name, &asked).await?;
    if vm.spec.disks.len() > 1 && fork.snapshot.is_none() {
        let text = format!(
            "VM `{name}` has {} disks, which cannot be forked atomically; fork a snapshot instead (see `blixard vm snapshot --help`)",
            vm.spec.disks.len()
        );
        return Err(Problem(StatusCode::CONFLICT, text));
    }
    if let Some(there) = there {
        let path = format!("/v1/vms/{name}/fork?passed_on=true");
        let forked = there.ask(Method::POST, &path, Some(&json!(fork))).await;
        return Ok(Json(
            forked.map_err(|error| unclear(error, "blixard vm list"))?,
        ));
    }
    let spec = vm.spec.fork(&fork.name, fork.snapshot.as_deref());
    let spec = spec.map_err(|error| Problem(StatusCode::BAD_REQUEST, error.to_string()))?;
    let replica = node.cluster.current().await?;
    replica
        .look(|state| state.may_create(&spec))
        .map_err(AskError::from)?;
    let id = match fork.request_id {
        Some(id) => id,
        None => super::chance()?,
    };
    let mut begun = Vec::new();
    let done = async {
        for disk in &spec.disks {
            // One that is there already may be anybody's, unless it was made for this very request.
            node.disks.fork(disk, &id).await?;
            begun.push(disk.name.clone());
        }
        let command = match replica.look(|state| state.schema) {
            6.. => Command::CreateFork { spec: spec.clone() },
            _ => Command::Create { spec: spec.clone() },
        };
        Ok(node.cluster.ask(Some(id), command).await?)
    };
    match done.await {
        Ok(done) => Ok(Json(done)),
        // Whoever cannot tell may have created it.
        Err(Problem(status, text)) if status == StatusCode::SERVICE_UNAVAILABLE => {
            Err(Problem(status, text))
        }
        Err(problem) => {
            for disk in begun {
                if let Err(error) = node.disks.take_back(&disk).await {
                    tracing::warn!(%disk, %error, "cannot clean up the disk of a failed fork; run `glidefs export delete {disk} --purge`");
                }
            }
            Err(problem)
        }
    }
}

/// Another node may have done what it has not answered.
fn unclear(error: ClientError, look: &str) -> Problem {
    let is_unclear = matches!(error, ClientError::Unreachable { .. });
    let Problem(status, text) = error.into();
    match is_unclear {
        true => Problem(
            status,
            format!("{text}; the operation may still have succeeded: check with `{look}`"),
        ),
        false => Problem(status, text),
    }
}

/// A machine with disks, and who has them if that is another node.
async fn source(node: &Node, name: &Name, asked: &Asked) -> Result<(Vm, Option<Client>), Problem> {
    let replica = node.cluster.current().await?;
    let found = replica.look(|state| {
        let vm = state.vms.get(name)?;
        let is_heard = |on: &NodeId| state.nodes.get(on).is_some_and(|it| !it.is_lost);
        Some((vm.clone(), vm.disks_are_on().map(|on| (on, is_heard(&on)))))
    });
    let (vm, on) = found.ok_or_else(|| AskError::Refused(Refused::NoVm(name.clone())))?;
    let refused = |text| Err(Problem(StatusCode::CONFLICT, text));
    if vm.spec.disks.is_empty() {
        return refused(format!("VM `{name}` has no disks to snapshot or fork"));
    }
    if vm.wanted == crate::state::Wanted::Deleted {
        return Err(AskError::Refused(Refused::Deleted(name.clone())).into());
    }
    if let Some(disk) = vm
        .spec
        .disks
        .iter()
        .find(|it| !vm.made.contains(&it.name) && !vm.created.contains(&it.name))
    {
        return refused(format!(
            "VM `{name}` has not run with disk `{}` yet; start it first",
            disk.name
        ));
    }
    let on = match on {
        // Nobody has them: all is in the store.
        _ if vm.phase == Phase::Asleep => None,
        Some((_, false)) => {
            return refused(format!(
                "the node with the disks of VM `{name}` is lost; run `blixard vm start {name}` to open them on another node"
            ));
        }
        on => on.map(|(on, _)| on),
    };
    Ok((vm, elsewhere(node, on, asked)?))
}
