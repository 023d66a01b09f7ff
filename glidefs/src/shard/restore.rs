//! Restores a snapshot on request.

use std::rc::Rc;

use blockcache::{Id, LocalVolume};
use glidefs_volume::{Restore, VolumeError};
use world::World;

use super::answer::{Answer, check_unused, ids_of_request, leave, open_locked};
use super::errors::{conflict, not_writable, refusal, volume_failure};
use super::snapshots::{BEFORE, check_is_free, dated};
use crate::control::{ExportDocument, Reason, RestoreDocument};
use crate::export::document::of_parts;
use crate::export::group::Door;
use crate::export::open::decide::{Claim, Seen, claim};
use crate::export::open::options::OpenOptions;
use crate::export::registry::{Registry, check_name};
use crate::export::{Export, Role};

/// Drains and releases the export, then restores the snapshot and keeps the replaced state as another snapshot. Fails
/// while clients are connected, because a filesystem must not change under its user.
pub(super) async fn restore<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: RestoreDocument,
) -> Answer<ExportDocument> {
    check_name(name).map_err(refusal)?;
    check_name(&wanted.snapshot).map_err(refusal)?;
    let world = &registry.context().world;
    let asked = wanted.before.clone().unwrap_or_default();
    let before = before_name(world, wanted.before)?;
    let failed = |error: VolumeError| volume_failure(&error);
    let id = match &wanted.request_id {
        Some(request) => {
            let [id, _] = ids_of_request(&["restore", name, &wanted.snapshot, &asked], request)?;
            // Check for a retry before releasing the export or rejecting it as busy. If only the response was lost, the
            // guest may already be running again.
            let bucket = registry
                .context()
                .lazy_bucket
                .bucket()
                .await
                .map_err(failed)?;
            if let Some(root) = bucket.made_by(name, id).await.map_err(failed)? {
                return Ok(of_parts(name, None, Some(&root)));
            }
            id
        }
        None => Id(world.random_id()),
    };
    // Keep the export from being opened meanwhile.
    let mut door = registry.door(name).await;
    if let Some(export) = registry.get(name) {
        check_alone(&export)?;
    }
    if let Some(export) = held(registry, &mut door, name).await? {
        check_alone(&export)?;
        leave(registry, &export).await?;
        registry.remove(name);
    }
    let snapshot = wanted.snapshot;
    let restore = Restore {
        snapshot,
        id,
        before,
    };
    let bucket = registry
        .context()
        .lazy_bucket
        .bucket()
        .await
        .map_err(failed)?;
    let root = match Box::pin(bucket.restore(name, &restore)).await {
        Ok(root) => root,
        Err(error) => {
            return Err(Box::pin(super::snapshots::source_failure(
                registry,
                name,
                Some(&restore.snapshot),
                error,
            ))
            .await);
        }
    };
    tracing::info!(
        export = name,
        snapshot = restore.snapshot,
        before = restore.before,
        "restored"
    );
    Ok(of_parts(name, None, Some(&root)))
}

/// Whether this node still owns the volume. The log records a detach before the store does, so if an interrupted detach
/// left an intent, the root decides.
async fn may_own<W: World>(registry: &Registry<W>, name: &str, local: Option<LocalVolume>) -> bool {
    let Some(local) = local else {
        return false;
    };
    if local.attached || local.intents.is_empty() {
        return local.attached;
    }
    let context = registry.context();
    let root = match Box::pin(context.lazy_bucket.ask(name)).await.seen {
        Seen::Root(root) => root,
        Seen::Absent | Seen::Unreachable(_) | Seen::Unreadable(_) => return false,
    };
    let locals = context.local_volumes(name, Some(&root));
    claim(Some(&root), &locals, context.owner.cache) == Claim::Ours
}

/// The name of the snapshot that keeps the replaced state.
pub(super) fn before_name<W: World>(world: &W, wanted: Option<String>) -> Answer<String> {
    let before = wanted.unwrap_or_else(|| {
        let moment = dated(&world.unix_time().to_string());
        format!("{BEFORE}{moment}")
    });
    check_name(&before).map_err(refusal)?;
    check_is_free(&before)?;
    Ok(before)
}

/// Restoring a single member would make its group inconsistent.
fn check_alone<W: World>(export: &Rc<Export<W>>) -> Answer<()> {
    let Some(group) = export.root().and_then(|root| root.group) else {
        return Ok(());
    };
    let name = &group.name;
    let text = format!(
        "is a member of group `{name}`, which is restored as a whole: `glidefs group restore {name} SNAPSHOT`; to inspect a single member, fork it"
    );
    Err(conflict(export, &text).because(Reason::InGroup))
}

/// The writable export that this node must release before the stored volume can be changed, or `None` if this node does
/// not hold the volume. Fails if a client is connected or another node owns it.
pub(super) async fn held<W: World>(
    registry: &Registry<W>,
    door: &mut Door,
    name: &str,
) -> Answer<Option<Rc<Export<W>>>> {
    let local = registry.context().local_volume(name, None);
    let open = registry.get(name);
    if let Some(export) = &open {
        check_unused(export)?;
    }
    if open.is_none() && !Box::pin(may_own(registry, name, local)).await {
        return Ok(None);
    }
    let export = open_locked(registry, door, name, OpenOptions::default()).await?;
    match export.role() {
        Role::ReadWrite => Ok(Some(export)),
        Role::ReadOnly => Err(not_writable(
            &export,
            "is owned by another node; send the request to that node, or promote it here first",
        )),
        Role::Prepared
        | Role::Damaged
        | Role::Leaving
        | Role::Fenced
        | Role::Vanished
        | Role::Closed => {
            let why = export.halted().unwrap_or_else(|| "is not open".to_owned());
            Err(not_writable(&export, &format!("cannot be released: {why}")))
        }
    }
}
