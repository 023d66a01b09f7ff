//! Deletes an export from this node: drains it, detaches it and drops it from the cache. The stored volume remains.
//! Deleting a member of a group releases all members, but the others stay cached.

use std::rc::Rc;

use blockcache::{Id, LocalVolume};
use glidefs_volume::{RootView, VolumeState};
use world::World;

use super::answer::{Answer, check_seen, check_unused, closed, leave, open_locked, wait_for};
use super::errors::{conflict, refusal, volume_failure};
use super::loss::{is_ahead, is_loss, not_accepted};
use crate::control::{ControlErrorKind, DeleteQuery, ExportDocument, Reason, RequestError};
use crate::export::context::ShardContext;
use crate::export::document::{of_parts, owner_text};
use crate::export::group::Door;
use crate::export::open::decide::{Claim, Plan, Refusal, Seen, claim};
use crate::export::open::options::OpenOptions;
use crate::export::open::refusals::check_no_lost_fork;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<ExportDocument> {
    let deleted = Box::pin(delete(registry, name, how)).await?;
    Ok(deleted.before)
}

/// An export that was deleted from this node.
pub(super) struct Deleted {
    pub(super) before: ExportDocument,
    /// The volume's id. `None` if only the store knows it and the store was unavailable.
    pub(super) volume: Option<Id>,
    /// Keeps the export from being reopened.
    pub(super) door: Door,
}

/// Fails while clients are connected, if the only copy of unpublished writes would be lost, or if another log owns the
/// volume under this cache's id.
pub(super) async fn delete<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<Deleted> {
    check_name(name).map_err(refusal)?;
    // Check before locking too, because a hung store would block connecting clients while the lock is held.
    check_clients(registry, name)?;
    let (mut door, asked) = registry.ask_behind_doors(name).await.map_err(refusal)?;
    check_clients(registry, name)?;
    let context = registry.context();
    let open = registry.get(name);
    let plan = context.plan(name, OpenOptions::default(), &asked.seen);
    let (seen, is_broken) = Box::pin(context.lazy_bucket.root_beneath(name, asked)).await;
    let root = root_of(&seen);
    check_asked(context, name, how, &seen)?;
    let released = Box::pin(release_undrained(context, open.as_deref(), how, &seen)).await?;
    if let Some(root) = released {
        registry.remove(name);
        return forget_all(registry, name, &Seen::Root(root), door).await;
    }
    let locals = context.local_volumes(name, root);
    // The root that was read may predate a concurrent publish. While an export syncs, only its sync task can declare it
    // lost.
    let role = open.as_ref().map(|it| it.role());
    let syncs = matches!(role, Some(Role::ReadWrite | Role::Leaving));
    let is_deleted = plan == Plan::Refuse(Refusal::Deleted);
    // An unpublished fork, or a volume with a missing object, may never drain. Accepting the loss skips the wait.
    let is_given_up =
        how.accept_loss && (context.pending_fork(name).is_some() || is_broken && !syncs);
    let is_over = is_given_up || !syncs && (is_loss(&plan) || is_deleted);
    // This includes an abandoned detach, which the log has recorded but the root has not.
    let claim = claim(root, &locals, context.owner.cache);
    let drains = syncs || !is_over && claim == Claim::Ours;
    // Writes to an earlier volume with this name can no longer be published.
    let is_of_another = |local: &LocalVolume| root.is_some_and(|root| root.volume != local.id);
    let mut dirty = locals.iter().filter(|local| local.last > local.published);
    let lost = match is_over {
        true if is_deleted => dirty.next(),
        true => locals.first(),
        false => dirty.find(|local| !drains || is_of_another(local)),
    };
    let takes_others = is_over && takes_others(&plan, &locals);
    if let Some(lost) = lost.filter(|_| !how.accept_loss) {
        let others = takes_others.then(|| lost_with(registry, &door, name));
        return Err(not_accepted(name, lost, &others.unwrap_or_default()));
    }
    let is_copied = claim == Claim::Copied && open.is_none() && !is_over;
    if let Some(root) = root.filter(|_| is_copied && !how.accept_loss) {
        return Err(copied(name, locals.first(), root));
    }
    if takes_others {
        Box::pin(forget_others(registry, &door, name)).await?;
    }
    // The last root that this node published.
    let mut left = None;
    if is_over {
        // It can never be drained, and either the operator accepted the loss or there is nothing to lose.
        end(open.filter(|_| is_given_up));
        registry.remove(name);
        Box::pin(abort_fork(context, name, &seen)).await?;
        left = release(context, root.filter(|_| is_broken && claim == Claim::Ours)).await?;
    } else if open.is_some() || drains {
        let root = Box::pin(closed_behind(registry, &mut door, name)).await?;
        left = root.filter(|_| drains);
    }
    let locals = context.local_volumes(name, root);
    // The drain may not have happened, because another node took the volume meanwhile or opening it revealed a loss.
    let lost = locals.iter().find(|local| is_ahead(local));
    if let Some(lost) = lost.filter(|_| !is_over && !how.accept_loss) {
        return Err(not_accepted(name, lost, &[]));
    }
    if let Some(left) = &left {
        check_meant(name, how, left.volume)?;
    }
    forget_all(registry, name, &left.map_or(seen, Seen::Root), door).await
}

/// With the loss accepted, releases a volume that is to be purged but cannot be drained. Returns its root in that case.
async fn release_undrained<W: World>(
    context: &ShardContext<W>,
    open: Option<&Export<W>>,
    how: &DeleteQuery,
    seen: &Seen,
) -> Answer<Option<RootView>> {
    let is_drainable = |it: &&Export<W>| it.role() == Role::ReadWrite && !it.has_fellows();
    let Some(export) = open
        .filter(|_| how.accept_loss && how.purge && root_of(seen).is_some())
        .filter(is_drainable)
    else {
        return Ok(None);
    };
    let Some(last) = export
        .local_state()
        .map(|it| it.last)
        .filter(|_| export.root().is_some())
    else {
        return Ok(None);
    };
    let forks = export.local_state().map(|it| it.forks).unwrap_or_default();
    // They need the writes.
    if forks
        .iter()
        .any(|it| context.cache.is_pending_fork(it.child))
    {
        return Ok(None);
    }
    let failures = export.orders.failures();
    export.orders.abandon(true);
    export.orders.drain(last);
    let is_over = || {
        export.role() != Role::ReadWrite
            || export.local_state().is_none_or(|it| it.published >= last)
    };
    // A failure ends the sync task, which is the other way to succeed.
    wait_for(export, failures, is_over).await.ok();
    export.orders.abandon(false);
    match export.role() {
        Role::Closed => release(context, export.root().as_ref()).await,
        _ => Ok(None),
    }
}

/// Keeps a closed, unpublished fork out of the store. Its root may be on its way as soon as its parent has published its cut.
async fn abort_fork<W: World>(context: &ShardContext<W>, name: &str, seen: &Seen) -> Answer<()> {
    let Some(fork) = context.pending_fork(name) else {
        return Ok(());
    };
    let parent = fork
        .base
        .as_ref()
        .and_then(|it| context.cache.volume(it.parent)?.state());
    let is_early = parent.is_some_and(|it| {
        it.forks
            .iter()
            .any(|it| it.child == fork.id && !it.is_carried)
    });
    if matches!(seen, Seen::Unreadable(_)) || is_early && matches!(seen, Seen::Unreachable(_)) {
        return Ok(());
    }
    let aborted = async {
        let bucket = context.lazy_bucket.bucket().await?;
        Box::pin(bucket.abort_live_fork(&fork.name, fork.id, fork.nonce)).await
    };
    aborted.await.map_err(|error| {
        context.lineage.want(name);
        volume_failure(&error).reworded(|why| format!("the fork may be in the store already, so discarding it needs the store: {why}; try again"))
    })
}

/// Drops the closed volume from the cache. `seen` is the last known state of the store.
async fn forget_all<W: World>(
    registry: &Registry<W>,
    name: &str,
    seen: &Seen,
    door: Door,
) -> Answer<Deleted> {
    let locals = registry.context().local_volumes(name, root_of(seen));
    let mut before = closed(registry, name, seen)?;
    let volume = volume_of(root_of(seen), locals.first());
    for local in &locals {
        forget(registry, local).await?;
    }
    before.dirty_bytes = 0;
    Ok(Deleted {
        before,
        volume,
        door,
    })
}

/// Checks that the request may proceed and targets the volume that now has the name, as far as the store shows.
fn check_asked<W: World>(
    context: &ShardContext<W>,
    name: &str,
    how: &DeleteQuery,
    seen: &Seen,
) -> Answer<()> {
    let root = root_of(seen);
    check_alone(name, root.filter(|_| how.purge))?;
    if how.purge && root.is_some_and(|it| it.state != VolumeState::Deleted) {
        check_no_lost_fork(name, &context.cache.volumes_named(name)).map_err(refusal)?;
    }
    let pending = context.pending_fork(name);
    if how.purge
        && let Some(fork) = &pending
        && let Some(root) = root.filter(|it| it.state != VolumeState::Deleted)
        && root.volume != fork.id
    {
        let text = format!(
            "`{name}` is an unpublished fork here, but another volume in the store; discard the fork without `--purge`"
        );
        return Err(RequestError::new(ControlErrorKind::Conflict, text));
    }
    // The log's volume with this name may be a successor of the requested one.
    let is_unsure = how.volume.is_some() && pending.is_none();
    // After a partial loss of the log, only the root can reveal missing writes, and it is not checked once the volume
    // is deleted.
    if is_unsure || context.cache.has_forgotten() && !how.accept_loss {
        check_seen(seen)?;
    }
    // An unpublished fork takes precedence over a tombstone.
    let root = root.filter(|it| pending.is_none() || it.state != VolumeState::Deleted);
    let local = pending.or_else(|| context.local_volume(name, root));
    volume_of(root, local.as_ref()).map_or(Ok(()), |there| check_meant(name, how, there))
}

/// Releases a volume that this node owns but cannot open, because it cannot be restored or purged while its root is
/// open. Skips group members, which share their epoch.
async fn release<W: World>(
    context: &ShardContext<W>,
    root: Option<&RootView>,
) -> Answer<Option<RootView>> {
    let Some(root) = root.filter(|it| it.state == VolumeState::Open && it.group.is_none()) else {
        return Ok(None);
    };
    let failed = |error| volume_failure(&error);
    let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
    let released = Box::pin(bucket.release(root)).await.map_err(failed)?;
    Ok(Some(released))
}

/// Opens the export if needed, then closes it. Returns the final root.
async fn closed_behind<W: World>(
    registry: &Registry<W>,
    door: &mut Door,
    name: &str,
) -> Answer<Option<RootView>> {
    let export = open_locked(registry, door, name, OpenOptions::default()).await?;
    close(registry, &export).await?;
    Ok(export.root())
}

fn check_clients<W: World>(registry: &Registry<W>, name: &str) -> Answer<()> {
    match registry.get(name) {
        Some(export) => check_unused(&export),
        None => Ok(()),
    }
}

/// Whether the delete drops writes that the rest of the group could then be published without. A fenced group is never
/// published.
fn takes_others(plan: &Plan, locals: &[LocalVolume]) -> bool {
    match plan {
        Plan::Damaged { .. } | Plan::Refuse(Refusal::Damaged(_) | Refusal::RolledBack { .. }) => {
            true
        }
        Plan::Refuse(Refusal::Vanished | Refusal::Unreadable(_)) => locals.iter().any(is_ahead),
        _ => false,
    }
}

/// Drops the unpublished writes of the other group members, because they may depend on the lost ones (rule 30). This
/// happens first, so that after a crash the damaged member remains and the operator can retry.
async fn forget_others<W: World>(registry: &Registry<W>, door: &Door, name: &str) -> Answer<()> {
    for other in door.together().iter().filter(|other| *other != name) {
        let open = registry.get(other);
        let open = open.filter(|it| matches!(it.role(), Role::ReadWrite | Role::Leaving));
        if let Some(export) = open {
            let text = "is open on this node without the rest of its group; this resolves automatically, so try again shortly";
            return Err(conflict(&export, text));
        }
        registry.remove(other);
        if let Some(local) = lost_of(registry, other) {
            forget(registry, &local).await?;
        }
    }
    Ok(())
}

/// The other group members whose writes are dropped along with this one's.
fn lost_with<W: World>(registry: &Registry<W>, door: &Door, name: &str) -> Vec<LocalVolume> {
    let others = door.together().iter().filter(|other| *other != name);
    let lost = others.filter_map(|other| lost_of(registry, other));
    lost.collect()
}

/// The volume, if it is attached and dirty or damaged. A detached one has nothing that could be published.
fn lost_of<W: World>(registry: &Registry<W>, name: &str) -> Option<LocalVolume> {
    let local = registry.context().local_volume(name, None);
    local.filter(|it| it.attached && (it.damage.is_some() || it.last > it.published))
}

/// Drains and detaches the export if this node owns it, and removes it from the registry.
async fn close<W: World>(registry: &Registry<W>, export: &Rc<Export<W>>) -> Answer<()> {
    match export.role() {
        Role::ReadWrite => leave(registry, export).await?,
        Role::Prepared => export.end(Role::Closed),
        _ => {}
    }
    registry.remove(export.name());
    Ok(())
}

fn root_of(seen: &Seen) -> Option<&RootView> {
    match seen {
        Seen::Root(root) => Some(root),
        Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => None,
    }
}

/// A group member cannot be purged.
fn check_alone(name: &str, root: Option<&RootView>) -> Answer<()> {
    let Some(group) = root.and_then(|root| root.group.as_ref()) else {
        return Ok(());
    };
    let group = &group.name;
    let text = format!(
        "`{name}` is a member of group `{group}` and cannot be purged; dissolve the group first with `glidefs group end {group}`"
    );
    Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::InGroup))
}

/// Closes an abandoned fork, so that its sync task stops whatever it is waiting for.
fn end<W: World>(export: Option<Rc<Export<W>>>) {
    if let Some(export) = export {
        export.end(Role::Closed);
    }
}

/// The error for a root that names this cache as its owner, although this log did not write it.
fn copied(name: &str, local: Option<&LocalVolume>, root: &RootView) -> RequestError {
    let (owner, epoch) = (owner_text(root.owner.as_ref()), root.epoch);
    let text = format!(
        "`{name}` is open at epoch {epoch} by {owner}. This cache has the same ID, but its log does not contain the volume's last change. Either another server has a copy of this cache directory, the directory was rolled back, or this server crashed while opening the volume. Delete the export on the other server. If there is no other server, promote it here first. To discard only the local data and leave the volume unchanged, run `glidefs export delete {name} --accept-loss`"
    );
    RequestError::new(ControlErrorKind::Conflict, text)
        .because(Reason::NotOwner)
        .with_export(of_parts(name, local, Some(root)))
}

/// For an unpublished fork, only the log knows the id.
fn volume_of(root: Option<&RootView>, local: Option<&LocalVolume>) -> Option<Id> {
    root.map(|root| root.volume).or(local.map(|it| it.id))
}

/// Fails if the request names a volume id other than `there`.
fn check_meant(name: &str, how: &DeleteQuery, there: Id) -> Answer<()> {
    let meant = how.volume.as_ref();
    if meant.is_none_or(|meant| *meant == there.to_string()) {
        return Ok(());
    }
    let text = format!(
        "`{name}` now refers to volume {there}, not the requested volume; it was not deleted"
    );
    Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::PreconditionFailed))
}

async fn forget<W: World>(registry: &Registry<W>, local: &LocalVolume) -> Answer<()> {
    if local.last > local.published {
        tracing::warn!(export = %local.name, bytes = local.dirty_bytes, from_seq = local.published.0 + 1, to_seq = local.last.0, "unpublished writes dropped from the cache log at the operator's request");
    }
    let forgotten = registry.context().cache.forget(local.id).await;
    forgotten.map_err(|error| RequestError::new(ControlErrorKind::Failed, error.to_string()))?;
    registry.context().siblings.forget(&local.name);
    registry.context().residency.remove(&local.name);
    if let Some(base) = &local.base {
        // The parent's next publish drops the snapshot that it kept for this fork.
        registry.context().lineage.left(base);
    }
    Ok(())
}
