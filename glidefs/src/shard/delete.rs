//! Closing an export for good here: drained, detached, and dropped from the cache. What the store has stays. A member of
//! a group is given up with all others, whose pages stay in the cache.

use std::rc::Rc;

use blockcache::{Id, LocalVolume};
use world::World;

use super::answer::{Answer, check_seen, check_unused, closed, conflict, leave, refusal};
use super::loss::{is_ahead, is_loss, not_accepted};
use crate::control::{ControlError, ControlErrorKind, DeleteQuery, ExportDocument};
use crate::export::decide::{Claim, Plan, Refusal, Seen, claim};
use crate::export::document::{of_parts, owner_text};
use crate::export::group::Door;
use crate::export::registry::{Registry, check_name};
use crate::export::wish::Wish;
use crate::export::{Export, Role};
use crate::volume::RootView;

pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<ExportDocument> {
    let deleted = Box::pin(delete(registry, name, how)).await?;
    Ok(deleted.before)
}

/// An export that is closed here.
pub(super) struct Deleted {
    pub(super) before: ExportDocument,
    /// The volume that it was. None: only the store knows, and it was not to be asked.
    pub(super) volume: Option<Id>,
    /// Nobody opens it again as long as this is held.
    pub(super) door: Door,
}

/// Refused while clients are connected, where unpublished writes would go that nobody else has, and where another log
/// has the volume under the id of this cache.
pub(super) async fn delete<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<Deleted> {
    check_name(name).map_err(refusal)?;
    // Behind the door a store that is silent is waited for, and who connects waits with it.
    check_clients(registry, name)?;
    let (mut door, asked) = registry.ask_behind_doors(name).await.map_err(refusal)?;
    check_clients(registry, name)?;
    let site = registry.site();
    let open = registry.get(name);
    let seen = asked.seen;
    let root = root_of(&seen);
    check_alone(name, root.filter(|_| how.purge))?;
    let pending = site.pending_fork(name);
    check_meant(name, how, root, pending.as_ref())?;
    if site.cache.has_forgotten() && !how.accept_loss {
        // Only the root can tell that writes of it are missing, and nobody asks for one that was forgotten on purpose.
        check_seen(&seen)?;
    }
    let plan = site.plan(name, Wish::default(), &seen);
    let locals = site.local_volumes(name, root);
    // What the store said may be older than what was published here meanwhile: of an export that still
    // syncs only its own task can say that it is lost.
    let role = open.as_ref().map(|it| it.role());
    let syncs = matches!(role, Some(Role::ReadWrite | Role::Leaving));
    let is_deleted = plan == Plan::Refuse(Refusal::Deleted);
    // A fork that is not in the store may wait for something that never comes: who accepts the loss need not wait with it.
    let is_given_up = pending.is_some() && how.accept_loss;
    let is_over = is_given_up || !syncs && (is_loss(&plan) || is_deleted);
    // Ours is also one whose detach was given up, its answer lost: the log has noted it, the root has not.
    let claim = claim(root, &locals, site.owner.cache);
    let drains = syncs || !is_over && claim == Claim::Ours;
    // Of an earlier volume of the name, which nobody can publish any more.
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
    // The last root that this node published.
    let mut left = None;
    let is_copied = claim == Claim::Copied && open.is_none() && !is_over;
    if let Some(root) = root.filter(|_| is_copied && !how.accept_loss) {
        return Err(copied(name, locals.first(), root));
    }
    if takes_others {
        Box::pin(forget_others(registry, &door, name)).await?;
    }
    if is_over {
        // It can never be drained: the operator says that the local copy may go, or there is nothing to lose.
        end(open.filter(|_| is_given_up));
        registry.remove(name);
    } else if open.is_some() || drains {
        let root = Box::pin(closed_behind(registry, &mut door, name)).await?;
        left = root.filter(|_| drains).map(Seen::Root);
    }
    let locals = site.local_volumes(name, root);
    // The drain may not have been this node's to make: another has taken the volume meanwhile, or opening it has shown a loss.
    let lost = locals.iter().find(|local| is_ahead(local));
    if let Some(lost) = lost.filter(|_| !is_over && !how.accept_loss) {
        return Err(not_accepted(name, lost, &[]));
    }
    let mut before = closed(registry, name, left.as_ref().unwrap_or(&seen))?;
    let volume = volume_of(root, locals.first());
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

/// Whatever was open is closed; the root as it is then.
async fn closed_behind<W: World>(
    registry: &Registry<W>,
    door: &mut Door,
    name: &str,
) -> Answer<Option<RootView>> {
    let export = Box::pin(registry.opened(door, name, Wish::default())).await;
    let export = export.map_err(refusal)?;
    close(registry, &export).await?;
    Ok(export.root())
}

fn check_clients<W: World>(registry: &Registry<W>, name: &str) -> Answer<()> {
    match registry.get(name) {
        Some(export) => check_unused(&export),
        None => Ok(()),
    }
}

/// Writes of it go, and the others of its group could be published without them. Those of a group that was fenced never are.
fn takes_others(plan: &Plan, locals: &[LocalVolume]) -> bool {
    match plan {
        Plan::Damaged { .. } | Plan::Refuse(Refusal::Damaged(_) | Refusal::RolledBack { .. }) => {
            true
        }
        Plan::Refuse(Refusal::Vanished) => locals.iter().any(|it| it.last > it.published),
        _ => false,
    }
}

/// Nothing is kept of one member of a group that was written behind what is lost of another (rule 30): what is not
/// published of the others goes as well. First, so that a crash in between leaves this one for the operator to ask again.
async fn forget_others<W: World>(registry: &Registry<W>, door: &Door, name: &str) -> Answer<()> {
    for other in door.together().iter().filter(|other| *other != name) {
        let open = registry.get(other);
        let open = open.filter(|it| matches!(it.role(), Role::ReadWrite | Role::Leaving));
        if let Some(export) = open {
            let text = "is open here without the others of its group; it finds that out by itself: ask again in a moment";
            return Err(conflict(&export, text));
        }
        registry.remove(other);
        if let Some(local) = lost_of(registry, other) {
            forget(registry, &local).await?;
        }
    }
    Ok(())
}

/// What goes with such a member, of the others of its group.
fn lost_with<W: World>(registry: &Registry<W>, door: &Door, name: &str) -> Vec<LocalVolume> {
    let others = door.together().iter().filter(|other| *other != name);
    let lost = others.filter_map(|other| lost_of(registry, other));
    lost.collect()
}

/// One that is not held has nothing that could be published.
fn lost_of<W: World>(registry: &Registry<W>, name: &str) -> Option<LocalVolume> {
    let local = registry.site().local_volume(name, None);
    local.filter(|it| it.attached && (it.damage.is_some() || it.last > it.published))
}

/// Drained and detached, if this node owns it; forgotten by the registry.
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

/// A member of a group is not deleted out of it.
fn check_alone(name: &str, root: Option<&RootView>) -> Answer<()> {
    let Some(group) = root.and_then(|root| root.group.as_ref()) else {
        return Ok(());
    };
    let group = &group.name;
    let text = format!(
        "`{name}` is a member of group `{group}`, and is not purged out of it: end the group first, with `glidefs group end {group}`"
    );
    Err(ControlError::new(ControlErrorKind::Conflict, text))
}

/// Of a fork that is given up: its task does nothing more in its name, whatever it is waiting for.
fn end<W: World>(export: Option<Rc<Export<W>>>) {
    if let Some(export) = export {
        export.end(Role::Closed);
    }
}

/// The refusal where only the id of the cache says that the volume is ours.
fn copied(name: &str, local: Option<&LocalVolume>, root: &RootView) -> ControlError {
    let (owner, epoch) = (owner_text(root.owner.as_ref()), root.epoch);
    ControlError {
        kind: ControlErrorKind::Conflict,
        message: format!(
            "`{name}` is open at epoch {epoch} by {owner}: that is the id of this cache too, and its log did not make the volume's last change. Another server has a copy of this cache folder, or the folder is older than it was, or this server died as it opened the volume. Delete it there; if there is no other server, promote it here first; or drop what is here of it, and leave the volume as it is, with `glidefs export delete {name} --accept-loss`"
        ),
        export: Some(Box::new(of_parts(name, local, Some(root)))),
        members: Vec::new(),
    }
}

/// Of a fork that the store does not have yet the log alone knows which it is.
fn volume_of(root: Option<&RootView>, local: Option<&LocalVolume>) -> Option<Id> {
    root.map(|root| root.volume).or(local.map(|it| it.id))
}

fn check_meant(
    name: &str,
    how: &DeleteQuery,
    root: Option<&RootView>,
    pending: Option<&LocalVolume>,
) -> Answer<()> {
    match volume_of(root, pending).filter(|there| !is_meant(how, *there)) {
        Some(other) => Err(not_meant(name, other)),
        None => Ok(()),
    }
}

fn not_meant(name: &str, other: Id) -> ControlError {
    let text =
        format!("`{name}` is volume {other} by now, not the one that was to be deleted; it stays");
    ControlError::new(ControlErrorKind::Conflict, text)
}

/// Whether who asks means this volume of the name.
fn is_meant(how: &DeleteQuery, volume: Id) -> bool {
    let wanted = how.volume.as_ref();
    wanted.is_none_or(|wanted| *wanted == volume.to_string())
}

async fn forget<W: World>(registry: &Registry<W>, local: &LocalVolume) -> Answer<()> {
    if local.last > local.published {
        tracing::warn!(export = %local.name, bytes = local.dirty_bytes, from_seq = local.published.0 + 1, to_seq = local.last.0, "unpublished writes dropped from the cache log, as the operator asked");
    }
    let forgotten = registry.site().cache.forget(local.id).await;
    forgotten.map_err(|error| ControlError::new(ControlErrorKind::Failed, error.to_string()))?;
    registry.site().siblings.forget(&local.name);
    if let Some(base) = &local.base {
        // What its parent holds for it goes with the next publish.
        registry.site().lineage.left(base);
    }
    Ok(())
}
