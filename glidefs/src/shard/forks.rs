//! Control requests that create and list forks.

use std::rc::Rc;

use blockcache::{CacheError, Epoch, FORKS_MAX, Id, LocalVolume, NewFork};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Fork, ForkView, RootView, VolumeError, VolumeState};
use world::World;

use super::answer::{Answer, drain, ids_of_request};
use super::errors::{no_export, refusal, unavailable, volume_failure};
use super::loss::has_newest;
use super::snapshots::source_failure;
use crate::control::{
    ControlErrorKind, DurabilityLevel, ForkDocument, ForkWait, ForkedDocument, MakeForkDocument,
    Reason, RequestError,
};
use crate::export::journal::Journal;
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

/// Forks per page. The client requests the next page with the last ID.
const PAGE_MAX: usize = 200;

const SHORT_DRAIN_BYTES_MAX: u64 = 16 << 20;

/// Forks an export. If this node owns it, the fork has its state at one instant between request and response. Otherwise
/// the fork has the last published state.
///
/// With [`ForkWait::Local`] and a parent that is writable here, this can return once the fork is in the local log, even
/// during a store outage. Otherwise it returns once the fork is in the store.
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
    // Prefer the parent's shard, so that they share cached data. An unpublished fork must be on that shard.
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
        // An earlier request created this fork locally. This retry waits until it is published.
        drain(registry, &wanted.name).await?;
        return Ok(local_document(name, &pending, true));
    }
    if is_lost(registry, id) {
        let text = format!(
            "fork `{}` from this request failed before it was published; inspect its data with `glidefs salvage`, remove it with DELETE, then fork again with a new request ID",
            wanted.name
        );
        return Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::WritesLost));
    }
    let is_taken = is_taken(registry, &wanted.name, id);
    let failed = |error: VolumeError| volume_failure(&error);
    let snapshot = wanted.snapshot.clone();
    let fork = Fork::new(name, snapshot, &wanted.name, id, nonce).map_err(failed)?;
    let mut fork = fork.inheriting_journal(context.journal.store.is_some());
    if is_taken {
        // The name may belong to this same fork, which gets a different ID when it replaces a purged volume.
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
        Box::pin(drain_parent(registry, name, &mut fork)).await?;
    }
    let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
    if wanted.request_id.is_some() {
        // The store may create the fork even if its response is lost.
        context.lineage.sent(id, context.world.now());
    }
    if let Some(parent) = registry.owned_volume(name) {
        parent.expect_fork(&fork);
    }
    let source = wanted.snapshot.as_deref();
    let child = match Box::pin(bucket.fork(&fork)).await {
        Ok(child) => child,
        Err(error) => return Err(Box::pin(source_failure(registry, name, source, error)).await),
    };
    tracing::info!(export = name, fork = %wanted.name, cut = %child.cut, "forked");
    Ok(document(name, wanted, child))
}

/// Pins the parent meanwhile if the drain is short. A pin without its fork blocks garbage collection.
async fn drain_parent<W: World>(registry: &Registry<W>, name: &str, fork: &mut Fork) -> Answer<()> {
    let is_short = registry
        .context()
        .local_volume(name, None)
        .is_some_and(|it| (1..=SHORT_DRAIN_BYTES_MAX).contains(&it.dirty_bytes));
    let pinned = async {
        if let Some(parent) = registry.owned_volume(name).filter(|_| is_short) {
            parent.pin_for(fork).await;
        }
    };
    futures_util::future::join(Box::pin(drain(registry, name)), Box::pin(pinned))
        .await
        .0
        .map(drop)
}

/// Fails early if neither the open export nor the store has the snapshot. Starting the fork would leave a pin that
/// retains the parent's garbage for an hour. Returns the fork if an earlier attempt created it before the snapshot was
/// deleted.
async fn made_of<W: World>(
    registry: &Registry<W>,
    name: &str,
    fork: &Fork,
    wanted: &MakeForkDocument,
) -> Answer<Option<RootView>> {
    let Some(snapshot) = &wanted.snapshot else {
        return Ok(None);
    };
    let Some(volume) = registry.owned_volume(name) else {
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
    // An idle export does not notice that another node has taken the volume, and made snapshots since.
    let stored = Box::pin(bucket.open_snapshot(name, snapshot)).await;
    if stored.map_err(failed)?.is_some() {
        return Ok(None);
    }
    let text = format!("`{name}` has no snapshot `{snapshot}`; see `glidefs snapshot list {name}`");
    Err(RequestError::new(ControlErrorKind::Conflict, text).because(Reason::SnapshotNotFound))
}

/// Whether another local volume with this name would hide the fork from this node's clients. Remnants of a purged
/// volume do not count.
fn is_taken<W: World>(registry: &Registry<W>, name: &str, id: Id) -> bool {
    let stays = |local: &LocalVolume| {
        local.attached || local.last > local.published || local.base.is_some()
    };
    let mut known = registry.context().cache.volumes_named(name).into_iter();
    known.any(|local| local.id != id && stays(&local))
}

/// Whether another volume with this name was ever open here. It may still be in the store, and its clients would get
/// the fork instead.
fn was_here<W: World>(registry: &Registry<W>, name: &str, id: Id) -> bool {
    let mut known = registry.context().cache.volumes_named(name).into_iter();
    known.any(|local| local.id != id && local.epoch > Epoch(0))
}

/// A fork that is here, and not in the store yet.
fn pending<W: World>(registry: &Registry<W>, id: Id) -> Option<LocalVolume> {
    let cache = &registry.context().cache;
    let state = cache.volume(id)?.state();
    state.filter(|_| cache.is_pending_fork(id))
}

/// Whether the fork is in the log but failed before it was published.
fn is_lost<W: World>(registry: &Registry<W>, id: Id) -> bool {
    let cache = &registry.context().cache;
    let state = cache.volume(id).and_then(|volume| volume.state());
    state.is_some_and(|state| state.base.is_some()) && !cache.is_pending_fork(id)
}

/// The name of a fork of `parent` that cannot be published until an operator accepts its lost writes.
pub(super) fn damaged<W: World>(registry: &Registry<W>, parent: &Export<W>) -> Option<String> {
    let cache = &registry.context().cache;
    let forks = parent.local_state()?.forks;
    forks.iter().find_map(|fork| {
        let state = cache.volume(fork.child)?.state()?;
        let is_due = state.damage.is_some() && cache.is_pending_fork(fork.child);
        is_due.then_some(state.name)
    })
}

/// Rejects forking an unpublished fork, which cannot publish a cut or snapshot until its own root exists.
fn not_pending<W: World>(registry: &Registry<W>, name: &str) -> Answer<()> {
    let open = registry.get(name);
    if open.is_some_and(|export| export.is_pending_fork()) {
        return Err(unavailable(format!(
            "`{name}` is an unpublished fork and cannot be forked yet; try again when its status shows `published`, or drain it first"
        )));
    }
    Ok(())
}

/// Records the fork in the log and opens it. Returns `None` if it must be created through the store instead.
async fn fork_live<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: &MakeForkDocument,
    id: Id,
) -> Answer<Option<ForkDocument>> {
    let context = registry.context();
    // Lock the name, so that a duplicate request finds the fork that the first one created.
    let mut door = registry.door(&wanted.name).await;
    if context.closing.get() {
        return Err(refusal(ConnectError::ShuttingDown));
    }
    if let Some(made) = pending(registry, id) {
        // The first request may have failed while making the fork durable.
        let checked = context.cache.check();
        checked.map_err(|error| unavailable(error.to_string()))?;
        return Ok(Some(local_document(name, &made, false)));
    }
    not_pending(registry, name)?;
    if wanted.request_id.is_some() && Box::pin(may_be_retry(registry, name, &wanted.name, id)).await
    {
        return Ok(None);
    }
    let parent = registry.get(name).filter(|it| it.role() == Role::ReadWrite);
    let Some(parent) = parent.filter(|it| may_be_live(registry, it)) else {
        return Ok(None);
    };
    let is_known = context.cache.volume(id).is_some() || context.lineage.was_sent(id);
    let is_known = is_known || context.siblings.is_elsewhere(&wanted.name);
    let is_known = is_known || was_here(registry, &wanted.name, id);
    if is_known || is_taken(registry, &wanted.name, id) || registry.get(&wanted.name).is_some() {
        // Only the store can distinguish a retry from a name conflict.
        return Ok(None);
    }
    let Some(local) = parent.local() else {
        return Ok(None);
    };
    // Keep the parent's sync task alive until the fork is recorded, because that task must publish the fork's cut.
    let forking = parent.orders.forking();
    if parent.role() != Role::ReadWrite {
        return Ok(None);
    }
    // Use a random nonce, not one derived from the request. If this fork is lost, a retry creates one in the store with
    // different content, which must not match this log's records (rule 11).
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
    // The fork now exists even if this response is lost. If it is later published and removed from this node, a retry
    // must look for it in the store.
    if wanted.request_id.is_some() {
        context.lineage.sent(id, context.world.now());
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

/// Whether the store may have the fork of an earlier request that this process does not remember. Asks the store only if
/// there can be such a request.
async fn may_be_retry<W: World>(registry: &Registry<W>, parent: &str, name: &str, id: Id) -> bool {
    let context = registry.context();
    let parent = registry.get(parent).and_then(|it| it.local_state());
    if parent.is_none_or(|it| context.lineage.knows_requests(it.id, context.world.now())) {
        return false;
    }
    let root = async { context.lazy_bucket.bucket().await?.root(name).await };
    let is_free = |it: RootView| it.state == VolumeState::Deleted && it.volume != id;
    !root.await.is_ok_and(|it| it.is_none_or(is_free))
}

/// Whether the log can hold the fork's cut throughout a store outage. Never true for a group member: recovered writes
/// whose order is unknown must go into a single cut, and a fork point among them would block the group's cuts forever.
fn may_be_live<W: World>(registry: &Registry<W>, parent: &Export<W>) -> bool {
    // The flushes of a journaled fork would wait for its root anyway.
    let is_journaled = |it: &(Rc<Journal<W>>, u8)| it.0.mode() != DurabilityLevel::Local;
    if parent.has_fellows() || parent.journal.get().is_some_and(is_journaled) {
        return false;
    }
    let Some(state) = parent.local_state() else {
        return false;
    };
    // After a restart during an outage, it is unknown whether the root has room for the fork's snapshot.
    let Some(volume) = parent.frames().volume() else {
        return false;
    };
    let most = registry.context().config.sync.cut_extents_max;
    let records = usize::try_from(state.last.0.saturating_sub(state.published.0));
    let noted = state.forks.iter().filter(|fork| !fork.is_carried).count();
    records.is_ok_and(|records| records <= most)
        && state.forks.len() < FORKS_MAX
        && volume.has_room_for_fork(noted)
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
            RequestError::new(ControlErrorKind::Invalid, text)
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
    // An empty list may also mean that the volume does not exist.
    let is_asked = forks.is_empty() && after.is_none();
    if is_asked && Box::pin(bucket.root(name)).await.map_err(failed)?.is_none() {
        return Err(no_export(name));
    }
    Ok(forks.into_iter().map(document).collect())
}

/// Parses an ID from its 32 hex digits.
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

fn taken(name: &str) -> RequestError {
    let text = format!("export `{name}` already exists; choose another name for the fork");
    RequestError::new(ControlErrorKind::Conflict, text).because(Reason::AlreadyExists)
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
