//! Forks, as an operator asks for them.

use std::rc::Rc;

use blockcache::{CacheError, Epoch, FORKS_MAX, Id, LocalVolume, NewFork};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Fork, ForkView, RootView, VolumeError};
use world::World;

use super::answer::{
    Answer, drain, ids_of_request, no_export, refusal, unavailable, volume_failure,
};
use super::loss::has_newest;
use crate::control::{
    ControlError, ControlErrorKind, DurabilityMode, ForkDocument, ForkWait, ForkedDocument,
    MakeForkDocument,
};
use crate::export::journal::Journal;
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

/// Forks in one answer. Who wants more asks again, from the last id on.
const PAGE_MAX: usize = 200;

/// The state of the export at one moment between question and answer, where this node has it; of one that another node
/// has, what that node had published.
///
/// Where it is open for writing here, and nobody waits for more, the answer is that the fork is in this node's log,
/// beside its parent, whatever the store does; else that it is in the store.
pub(super) async fn fork<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &MakeForkDocument,
) -> Answer<ForkDocument> {
    check_name(name).map_err(refusal)?;
    check_name(&wanted.name).map_err(refusal)?;
    if let Some(snapshot) = &wanted.snapshot {
        check_name(snapshot).map_err(refusal)?;
    }
    let context = registry.context();
    let ids = ids(registry, name, wanted)?;
    let is_local = wanted.wait == Some(ForkWait::Local) && wanted.snapshot.is_none();
    let siblings = &context.siblings;
    // Where its parent is, so that they share what is cached of it. One that is not in the store yet can be nowhere else.
    if is_local || !siblings.is_crowded() {
        siblings.remember(&wanted.name);
    }
    if is_local {
        let live = Box::pin(fork_live(registry, name, wanted, ids[0])).await?;
        if let Some(made) = live {
            return Ok(made);
        }
    }
    let [id, nonce] = ids;
    if let Some(pending) = pending(registry, id) {
        // Asked for before, and now it is to be waited for.
        drain(registry, &wanted.name).await?;
        return Ok(local_document(name, &pending, true));
    }
    if is_lost(registry, id) {
        let text = format!(
            "fork `{}` from this request failed before it was published; inspect its data with `glidefs salvage`, remove it with DELETE, then fork again with a new request ID",
            wanted.name
        );
        return Err(ControlError::new(ControlErrorKind::Conflict, text));
    }
    let is_taken = is_taken(registry, &wanted.name, id);
    let failed = |error: VolumeError| volume_failure(&error);
    let snapshot = wanted.snapshot.clone();
    let fork = Fork::new(name, snapshot, &wanted.name, id, nonce).map_err(failed)?;
    let fork = fork.inheriting_journal(context.journal.store.is_some());
    if is_taken {
        // By this very fork perhaps, which has an id of its own in the place of one that was purged.
        let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
        let made = bucket.made(&fork).await.map_err(failed)?;
        let child = made.ok_or_else(|| taken(&wanted.name))?;
        return Ok(document(name, wanted, child));
    }
    let live = wanted.snapshot.is_none();
    not_pending(registry, name)?;
    if let Some(child) = Box::pin(made_of(registry, name, &fork, wanted)).await? {
        return Ok(document(name, wanted, child));
    }
    let local = context.local_volume(name, None);
    if live && has_newest(registry, name, local).await {
        drain(registry, name).await?;
    }
    let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
    if wanted.request_id.is_some() {
        // The answer may be lost, and the fork be made all the same.
        context.lineage.sent(id);
    }
    let child = Box::pin(bucket.fork(&fork)).await;
    let child = child.map_err(|error| match error {
        // Nobody here has seen it either.
        VolumeError::Vanished { .. } if context.local_volume(name, None).is_none() => {
            no_export(name)
        }
        error => failed(error),
    })?;
    tracing::info!(export = name, fork = %wanted.name, cut = %child.cut, "forked");
    Ok(document(name, wanted, child))
}

/// Of a snapshot that is not there no fork is begun, where this node knows that without asking: its pin would stay, and keep
/// what the parent lets go for an hour. One that was made before the snapshot was deleted is the answer.
async fn made_of<W: World>(
    registry: &Registry<W>,
    name: &str,
    fork: &Fork,
    wanted: &MakeForkDocument,
) -> Answer<Option<RootView>> {
    let Some(snapshot) = &wanted.snapshot else {
        return Ok(None);
    };
    let open = registry.get(name);
    let owner = open.filter(|export| export.role() == Role::ReadWrite);
    let Some(volume) = owner.and_then(|export| export.frames().volume()) else {
        return Ok(None);
    };
    if volume.snapshots().iter().any(|it| it.name == *snapshot) {
        return Ok(None);
    }
    let failed = |error: VolumeError| volume_failure(&error);
    let bucket = registry
        .context()
        .lazy_bucket
        .bucket()
        .await
        .map_err(failed)?;
    if let Some(child) = bucket.made(fork).await.map_err(failed)? {
        return Ok(Some(child));
    }
    let text = format!("`{name}` has no snapshot `{snapshot}`; see `glidefs snapshot list {name}`");
    Err(ControlError::new(ControlErrorKind::Conflict, text))
}

/// What is only here would hide the fork from who connects here. What is left of one that was purged does not.
fn is_taken<W: World>(registry: &Registry<W>, name: &str, id: Id) -> bool {
    let stays = |local: &LocalVolume| local.attached || local.last > local.published;
    let mut known = registry.context().cache.volumes().into_iter();
    known.any(|local| local.name == name && local.id != id && stays(&local))
}

/// Another volume of this name was open here once, and may be in the store still: who connects to it would get the fork.
fn was_here<W: World>(registry: &Registry<W>, name: &str, id: Id) -> bool {
    let mut known = registry.context().cache.volumes().into_iter();
    known.any(|local| local.name == name && local.id != id && local.epoch > Epoch(0))
}

/// A fork that is here, and not in the store yet.
fn pending<W: World>(registry: &Registry<W>, id: Id) -> Option<LocalVolume> {
    let cache = &registry.context().cache;
    let state = cache.volume(id)?.state();
    state.filter(|_| cache.is_pending_fork(id))
}

/// A fork that is here and never came into the store.
fn is_lost<W: World>(registry: &Registry<W>, id: Id) -> bool {
    let cache = &registry.context().cache;
    let state = cache.volume(id).and_then(|volume| volume.state());
    state.is_some_and(|state| state.base.is_some()) && !cache.is_pending_fork(id)
}

/// One of its forks that is not in the store, and does not get there before somebody accepts a loss.
pub(super) fn damaged<W: World>(registry: &Registry<W>, parent: &Export<W>) -> Option<String> {
    let cache = &registry.context().cache;
    let forks = parent.local_state()?.forks;
    forks.iter().find_map(|fork| {
        let state = cache.volume(fork.child)?.state()?;
        let is_due = state.damage.is_some() && cache.is_pending_fork(fork.child);
        is_due.then_some(state.name)
    })
}

/// Its cut and its snapshot would have to wait for its own root.
fn not_pending<W: World>(registry: &Registry<W>, name: &str) -> Answer<()> {
    let open = registry.get(name);
    if open.is_some_and(|export| export.is_pending_fork()) {
        return Err(unavailable(format!(
            "`{name}` is an unpublished fork and cannot be forked yet; try again when its status shows `published`, or drain it first"
        )));
    }
    Ok(())
}

/// Notes the fork in the log and opens it. None: it has to go through the store.
async fn fork_live<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &MakeForkDocument,
    id: Id,
) -> Answer<Option<ForkDocument>> {
    let context = registry.context();
    // One at a time: the second of two equal requests finds what the first has made.
    let mut door = registry.door(&wanted.name).await;
    if context.closing.get() {
        return Err(refusal(ConnectError::ShuttingDown));
    }
    if let Some(made) = pending(registry, id) {
        // The first request may have failed as it made this durable.
        let checked = context.cache.check();
        checked.map_err(|error| unavailable(error.to_string()))?;
        return Ok(Some(local_document(name, &made, false)));
    }
    not_pending(registry, name)?;
    let parent = registry.get(name).filter(|it| it.role() == Role::ReadWrite);
    let Some(parent) = parent.filter(|it| may_be_live(registry, it)) else {
        return Ok(None);
    };
    let is_known = context.cache.volume(id).is_some() || context.lineage.was_sent(id);
    let is_known = is_known || context.siblings.is_elsewhere(&wanted.name);
    let is_known = is_known || was_here(registry, &wanted.name, id);
    if is_known || is_taken(registry, &wanted.name, id) || registry.get(&wanted.name).is_some() {
        // The store tells what was made before from what is in the way.
        return Ok(None);
    }
    let Some(local) = parent.local() else {
        return Ok(None);
    };
    // Until it is noted, which the sync task of the parent must live to publish.
    let forking = parent.orders.forking();
    if parent.role() != Role::ReadWrite {
        return Ok(None);
    }
    // Not the one that follows from the request: should this fork be lost and the request come again, what the store makes
    // of it then is not what this log holds (rule 11).
    let nonce = Id(context.world.random_id());
    let new = NewFork {
        child: id,
        name: wanted.name.clone(),
        nonce,
    };
    let noted = local.fork(new).await;
    drop(forking);
    let cut = match noted {
        Ok(cut) => cut,
        Err(CacheError::TooManyForks(_) | CacheError::KnownVolume(_) | CacheError::Fenced) => {
            return Ok(None);
        }
        Err(error) => return Err(unavailable(format!("`{name}` cannot be forked: {error}"))),
    };
    // From here on it is there, whether this very answer arrives or not. Should it be published and then given up here,
    // the same request finds it in the store.
    if wanted.request_id.is_some() {
        context.lineage.sent(id);
    }
    let opened = registry.opened(&mut door, &wanted.name, OpenOptions::default());
    Box::pin(opened).await.map_err(refusal)?;
    tracing::info!(export = name, fork = %wanted.name, %cut, "forked; publishing in the background");
    Ok(Some(ForkDocument {
        name: wanted.name.clone(),
        parent: name.to_owned(),
        snapshot: None,
        size_bytes: parent.size_bytes(),
        cut_seq: cut.0,
        published: false,
    }))
}

/// Whether the log can hold the cut as long as the store does not answer. Not that of a member of a group: what a start
/// finds of one may have to be cut at once, where the order of its writes is not known any more, and a fork that begins in
/// the middle of that would bound each cut of the group for ever.
fn may_be_live<W: World>(registry: &Registry<W>, parent: &Export<W>) -> bool {
    // The flushes of a journaled fork would wait for its root anyway.
    let is_journaled = |it: &(Rc<Journal<W>>, u8)| it.0.mode() == DurabilityMode::Ceph;
    if parent.has_fellows() || parent.journal.get().is_some_and(is_journaled) {
        return false;
    }
    let Some(state) = parent.local_state() else {
        return false;
    };
    let volume = parent.frames().volume();
    // Resumed in an outage, by itself: the log may know others of its group that it cannot go on with.
    if volume.is_none() && registry.context().cache.together_with(state.id).len() > 1 {
        return false;
    }
    let most = registry.context().config.sync.cut_extents_max;
    let records = usize::try_from(state.last.0.saturating_sub(state.published.0));
    let noted = state.forks.iter().filter(|fork| !fork.is_carried).count();
    records.is_ok_and(|records| records <= most)
        && state.forks.len() < FORKS_MAX
        && volume.is_none_or(|volume| volume.has_room_for_fork(noted))
}

fn local_document(parent: &str, fork: &LocalVolume, published: bool) -> ForkDocument {
    let cut = fork.base.as_ref().map_or(fork.published, |base| base.cut);
    ForkDocument {
        name: fork.name.clone(),
        parent: parent.to_owned(),
        snapshot: None,
        size_bytes: fork.size_bytes,
        cut_seq: cut.0,
        published,
    }
}

fn document(parent: &str, wanted: &MakeForkDocument, child: RootView) -> ForkDocument {
    ForkDocument {
        name: child.name,
        parent: parent.to_owned(),
        snapshot: wanted.snapshot.clone(),
        size_bytes: child.size_bytes,
        cut_seq: child.cut.0,
        published: true,
    }
}

/// Forks of a volume, a page at a time, by id.
pub(super) async fn list<W: World>(
    registry: &Registry<W>,
    name: &str,
    after: &str,
) -> Answer<Vec<ForkedDocument>> {
    check_name(name).map_err(refusal)?;
    let after = match after {
        "" => None,
        id => Some(parsed(id).ok_or_else(|| {
            let text = format!("`after={id}`: invalid fork ID; expected 32 hex digits");
            ControlError::new(ControlErrorKind::Invalid, text)
        })?),
    };
    let failed = |error: VolumeError| volume_failure(&error);
    let bucket = registry
        .context()
        .lazy_bucket
        .bucket()
        .await
        .map_err(failed)?;
    let forks = Box::pin(bucket.forks_after(name, after, PAGE_MAX)).await;
    let document = |fork: ForkView| ForkedDocument {
        name: fork.name,
        id: fork.id.to_string(),
        direct: fork.is_direct,
        error: fork.error,
    };
    let forks = forks.map_err(failed)?;
    // A name that was misspelt has none either.
    let is_asked = forks.is_empty() && after.is_none();
    if is_asked && Box::pin(bucket.root(name)).await.map_err(failed)?.is_none() {
        return Err(no_export(name));
    }
    Ok(forks.into_iter().map(document).collect())
}

/// As ids are shown.
pub(super) fn parsed(hex: &str) -> Option<Id> {
    let is_id = hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = u128::from_str_radix(hex, 16).ok().filter(|_| is_id);
    number.map(|number| Id(number.to_be_bytes()))
}

/// The child's volume, and the nonce of its first root.
fn ids<W: World>(registry: &Registry<W>, name: &str, wanted: &MakeForkDocument) -> Answer<[Id; 2]> {
    let world = &registry.context().world;
    let Some(request) = &wanted.request_id else {
        return Ok([Id(world.random_id()), Id(world.random_id())]);
    };
    let snapshot = wanted.snapshot.as_deref().unwrap_or_default();
    ids_of_request(&["fork", name, snapshot, &wanted.name], request)
}

fn taken(name: &str) -> ControlError {
    let text = format!("export `{name}` already exists; choose another name for the fork");
    ControlError::new(ControlErrorKind::Conflict, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_they_are_shown() {
        let id = Id([0x1f; 16]);
        assert_eq!(parsed(&id.to_string()), Some(id));
        for bad in [
            "",
            "1f",
            "+1f1f1f1f1f1f1f1f1f1f1f1f1f1f1f1",
            &"z".repeat(32),
        ] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
    }
}
