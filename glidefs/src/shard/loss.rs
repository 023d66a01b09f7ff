//! Handles unpublished writes that are missing or can never be published. Either kind is abandoned only on an
//! operator's explicit request.

use world::World;

use blockcache::{CacheError, LocalVolume};
use glidefs_volume::{RootView, VolumeState};

use super::answer::Answer;
use crate::control::{AcceptLossDocument, ControlErrorKind, ExportDocument, Reason, RequestError};
use crate::export::Role;
use crate::export::document::{of_export, of_parts};
use crate::export::journal::check_journal;
use crate::export::open::decide::{Plan, Refusal, Seen};
use crate::export::open::options::{IfJournalLost, OpenOptions};
use crate::export::open::refusals::refused;
use crate::export::registry::{Registry, check_name};

/// Accepts the loss of a damaged volume's writes after `kept_seq`, and opens it with the earlier ones (rule 8). Fails
/// if the remaining writes do not end at the `kept_seq` that the operator saw. In a group, all members roll back to the
/// last published cut (rule 30). A journal has every flushed write, so it replaces the log.
pub(super) async fn accept_loss<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &AcceptLossDocument,
    if_journal_lost: IfJournalLost,
) -> Answer<ExportDocument> {
    check_name(name).map_err(super::errors::refusal)?;
    let asked = registry.ask_behind_doors(name).await;
    let (mut door, asked) = asked.map_err(super::errors::refusal)?;
    let context = registry.context();
    let seen = asked.seen;
    let root = match &seen {
        Seen::Root(root) => Some(root),
        Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => None,
    };
    let pending = context.pending_fork(name);
    let is_fork = pending.is_some();
    let Some(local) = pending.or_else(|| context.local_volume(name, root)) else {
        let text = format!("this node's cache has no data for `{name}`");
        return Err(RequestError::new(ControlErrorKind::NotFound, text));
    };
    let conflict = |text: String| {
        RequestError::new(ControlErrorKind::Conflict, text).with_export(of_parts(
            name,
            Some(&local),
            root,
        ))
    };
    match context.plan(name, OpenOptions::default(), &seen) {
        Plan::Damaged { .. } => {}
        // An unpublished fork has no root, so only the log's state matters.
        Plan::Refuse(Refusal::Damaged(_)) if is_fork => {}
        Plan::Refuse(refusal) => return Err(super::errors::refusal(refused(name, refusal))),
        _ => {
            return Err(conflict(format!(
                "`{name}` has no missing writes on this node"
            )));
        }
    }
    if wanted.kept_seq != local.kept.0 {
        return Err(conflict(format!(
            "the remaining data of `{name}` ends with write {}, not {}; inspect it, then accept the loss with that sequence number",
            local.kept, wanted.kept_seq
        )).because(Reason::PreconditionFailed));
    }
    let has_journal = match asked.volume.is_some() && !is_fork {
        true => Box::pin(has_journal(registry, name, if_journal_lost)).await?,
        false => false,
    };
    let accepted = match has_journal {
        true => discard_log(registry, door.together(), &local).await,
        false => context.cache.accept_loss(local.id, local.kept).await,
    };
    accepted.map_err(|error| conflict(error.to_string()))?;
    tracing::warn!(
        export = name,
        kept_seq = local.kept.0,
        has_journal,
        "the operator accepted the loss of writes after `kept_seq`; publishing the earlier writes, or those in the journal"
    );
    // Clients of the damaged export must reconnect, as must those of the other members, which share the loss.
    for name in door.together() {
        if let Some(export) = registry.get(name) {
            export.end(Role::Closed);
        }
        registry.remove(name);
    }
    let opened = Box::pin(registry.opened(&mut door, name, OpenOptions::default())).await;
    // Retry a failed open in the background: no client may ever connect, and the surviving writes are on a disk that
    // has already lost data.
    let opened = opened.inspect_err(|_| context.lineage.want(name));
    let export = opened.map_err(super::errors::refusal)?;
    Ok(of_export(&export))
}

/// Whether a readable journal can replace the log.
async fn has_journal<W: World>(
    registry: &Registry<W>,
    name: &str,
    if_lost: IfJournalLost,
) -> Answer<bool> {
    let context = registry.context();
    let members = async { context.lazy_bucket.bucket().await?.open_members(name).await };
    let members = Box::pin(members)
        .await
        .map_err(|error| RequestError::new(ControlErrorKind::Unavailable, error.to_string()))?;
    match Box::pin(check_journal(context, &members)).await {
        Err(_) if if_lost == IfJournalLost::Continue => Ok(false),
        checked => checked.map_err(super::errors::refusal),
    }
}

/// Makes the next open replay the journal. The damaged volume goes last, so that the operator can retry after a crash.
async fn discard_log<W: World>(
    registry: &Registry<W>,
    members: &[String],
    damaged: &LocalVolume,
) -> Result<(), CacheError> {
    let context = registry.context();
    let others = members
        .iter()
        .filter_map(|name| context.local_volume(name, None))
        .filter(|it| it.id != damaged.id);
    for local in others.chain([damaged.clone()]) {
        context.cache.forget(local.id).await?;
    }
    Ok(())
}

/// Whether this node acknowledged writes that are unpublished, including any that the log has lost.
pub(super) fn is_ahead(local: &LocalVolume) -> bool {
    local.last > local.published || local.damage.is_some()
}

/// Whether this node has, or may have lost, unpublished writes to the volume of `root`. After a partial loss of the
/// log, only opening a volume that this cache owns can tell. Writes to an earlier volume with the same name do not
/// count.
pub(super) fn has_more<W: World>(registry: &Registry<W>, root: &RootView) -> bool {
    let context = registry.context();
    let local = context.cache.volume(root.volume).and_then(|it| it.state());
    let is_ours = root.owner.as_ref().map(|it| it.cache) == Some(context.owner.cache);
    let may_be_forgotten =
        is_ours && root.state == VolumeState::Open && context.cache.has_forgotten();
    may_be_forgotten || local.is_some_and(|it| is_ahead(&it))
}

/// Whether this node has the volume's newest state, so that a fork must drain it first. False for a reader, which a
/// drain must not turn into the owner, and for salvage, which is no longer part of the volume.
pub(super) async fn has_newest<W: World>(
    registry: &Registry<W>,
    name: &str,
    local: Option<LocalVolume>,
) -> bool {
    let (context, open) = (registry.context(), registry.get(name));
    let owns = open.is_some_and(|it| matches!(it.role(), Role::ReadWrite | Role::Leaving));
    if owns || local.as_ref().is_some_and(|it| it.attached) {
        return true;
    }
    if !local.as_ref().is_some_and(is_ahead) && !context.cache.has_forgotten() {
        return false;
    }
    let seen = Box::pin(context.lazy_bucket.ask(name)).await.seen;
    match (context.plan(name, OpenOptions::default(), &seen), &seen) {
        (Plan::ReadOnly | Plan::Refuse(Refusal::Salvage(_)), _) | (_, Seen::Absent) => false,
        (Plan::Resume { .. }, _) => true,
        (_, Seen::Root(root)) => has_more(registry, root),
        // The state is unknown, so let the drain report the error.
        (_, Seen::Unreachable(_) | Seen::Unreadable(_)) => true,
    }
}

/// Whether this node's writes can never be drained, so that dropping them requires an operator to accept the loss.
pub(super) fn is_loss(plan: &Plan) -> bool {
    matches!(
        plan,
        Plan::Damaged { .. }
            | Plan::Refuse(
                Refusal::Vanished
                    | Refusal::Salvage(_)
                    | Refusal::Damaged(_)
                    | Refusal::RolledBack { .. }
            )
    )
}

/// The error for a DELETE that would drop unpublished writes. It also lists those of the other group members.
pub(super) fn not_accepted(
    name: &str,
    local: &LocalVolume,
    others: &[LocalVolume],
) -> RequestError {
    let (bytes, from, to) = (local.dirty_bytes, local.published.next(), local.last);
    let of_others = others.iter().map(|it| {
        let (name, bytes) = (&it.name, it.dirty_bytes);
        format!(
            "{bytes} of `{name}` (writes {} to {})",
            it.published.next(),
            it.last
        )
    });
    let of_others: Vec<String> = of_others.collect();
    let along = match of_others.is_empty() {
        true => String::new(),
        false => format!(
            "; this also discards the unpublished bytes of the other group members, {}, because writes made after a lost write cannot be kept",
            of_others.join(", ")
        ),
    };
    let text = format!(
        "`{name}` cannot be drained, and this node's cache holds {bytes} unpublished bytes of it (writes {from} to {to}, of volume {}), which exist nowhere else; save them with `glidefs salvage export`, then drop them here with `glidefs export delete {name} --accept-loss`{along}",
        local.id
    );
    RequestError::new(ControlErrorKind::Conflict, text)
        .because(Reason::UnpublishedWrites)
        .with_export(of_parts(name, Some(local), None))
}
