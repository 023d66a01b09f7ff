//! Schedules map compaction and space reclamation in the background.

use std::rc::Rc;
use std::time::Duration;

use glidefs_volume::{
    Deletes, MaintenanceReport, Members, Scope, Volume, VolumeError, VolumeState,
};
use world::World;

use super::{BACKOFF, count};
use crate::export::context::ShardContext;
use crate::export::read::frames::is_temporary;
use crate::export::{Export, Role};

/// A volume that is migrating or restarting is open again within this time.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Spaces the root updates of a detached volume, so that a concurrent open can load its map and win the root.
const DETACHED_PAUSE: Duration = Duration::from_secs(2);

const DETACHED_PASSES_MAX: u32 = 1000;
const DETACHED_ATTEMPTS_MAX: u32 = 20;

/// Starts a pass over an open export, unless one is queued. Later syncs publish the result.
pub(super) fn after_publish<W: World>(context: &Rc<ShardContext<W>>, export: &Rc<Export<W>>) {
    let Some(volume) = export.frames().volume() else {
        return;
    };
    let (export, context) = (Rc::clone(export), Rc::clone(context));
    context.world.clone().spawn(async move {
        while export.role() == Role::ReadWrite && !export.is_to_be_tidied.replace(true) {
            let Err(error) = Box::pin(run_pass(&context, &export, &volume)).await else { return; };
            if export.causes.raise("map", context.world.now()) {
                tracing::warn!(export = %export.name(), %error, "background maintenance of the stored volume failed; it will be retried");
            }
            // An idle volume has no next sync that would repeat the pass.
            let version = volume.version();
            context.world.sleep(BACKOFF.longest.max(error.retry_after().unwrap_or_default())).await;
            if !is_temporary(&error) || volume.version() != version {
                return;
            }
        }
    });
}

async fn run_pass<W: World>(
    context: &ShardContext<W>,
    export: &Export<W>,
    volume: &Volume<W>,
) -> Result<(), VolumeError> {
    let sync = &context.config.sync;
    let mut permit = context.light_tidying.acquire().await;
    if volume.has_heavy_maintenance(&sync.tidy) {
        drop(permit);
        permit = context.tidying.acquire().await;
    }
    export.is_to_be_tidied.set(false);
    // This node can no longer publish, so any data that it moved would be garbage.
    if export.role() != Role::ReadWrite {
        return Ok(());
    }
    let report = Box::pin(volume.tidy(&sync.tidy)).await?;
    drop(permit);
    export.causes.settle("map");
    count(export, &report);
    if needs_publish(context, volume, &report).await && export.role() == Role::ReadWrite {
        export.orders.carry();
    }
    Ok(())
}

async fn needs_publish<W: World>(
    context: &ShardContext<W>,
    volume: &Volume<W>,
    report: &MaintenanceReport,
) -> bool {
    // Repacked data is stored twice until it is published, so publish at once if more remains. With only one pass per
    // sync, heavy overwriting would grow the waste until each pass frees as much as is overwritten.
    if report.repacked.goes_on {
        return true;
    }
    if !report.uncovers && report.repacked.victims == 0 {
        return false;
    }
    // A busy volume syncs again within this time. One that goes idle after trims or overwrites needs a forced publish,
    // or its dead data would stay in the store.
    context.world.sleep(2 * context.config.sync.delay).await;
    volume.has_edits()
}

/// Reclaims the garbage that a volume or group has at its detach, unless a node opens it first.
pub(super) fn after_detach<W: World>(context: &Rc<ShardContext<W>>, members: &Members<W>) {
    if !members
        .volumes()
        .iter()
        .any(|it| it.may_have_garbage(&context.config.sync.tidy))
    {
        return;
    }
    let (context, name) = (Rc::clone(context), members.volumes()[0].root().name);
    context.world.clone().spawn(async move {
        for attempt in 0..DETACHED_ATTEMPTS_MAX {
            context.world.sleep(SETTLE_TIME + BACKOFF.longest * attempt).await;
            match Box::pin(reclaim_detached(&context, &name)).await {
                Err(error) if is_temporary(&error) => {}
                Err(error) => return tracing::info!(export = name, %error, "did not reclaim the space of a detached volume; `glidefs gc run` tries again"),
                Ok(_) => return,
            }
        }
    });
}

async fn reclaimable_bytes<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> Result<u64, VolumeError> {
    let (_permit, mut bytes) = (context.light_tidying.acquire().await, 0);
    for volume in members.volumes() {
        bytes += Box::pin(volume.reclaimable_bytes(&context.config.sync.tidy)).await?;
    }
    Ok(bytes)
}

/// Opens a detached volume and its group for reading, if they have enough garbage. Also returns an estimate of its size.
pub(crate) async fn find_garbage<W: World>(
    context: &ShardContext<W>,
    name: &str,
) -> Result<Option<(Members<W>, u64)>, VolumeError> {
    let bucket = context.lazy_bucket.bucket().await?;
    if context.closing.get()
        || bucket
            .root(name)
            .await?
            .is_none_or(|it| it.state != VolumeState::Detached)
    {
        return Ok(None);
    }
    let members = Box::pin(bucket.open_members(name)).await?;
    // A group is handled once, under the name of its first member.
    if members.volumes()[0].root().name != name {
        return Ok(None);
    }
    let bytes = reclaimable_bytes(context, &members).await?;
    Ok((bytes > 0).then_some((members, bytes)))
}

/// Maintains a detached volume and its group. Returns `None` if they have too little garbage, or a node opens them.
pub(crate) async fn reclaim_detached<W: World>(
    context: &ShardContext<W>,
    name: &str,
) -> Result<Option<(Members<W>, MaintenanceReport)>, VolumeError> {
    let Some((members, _)) = Box::pin(find_garbage(context, name)).await? else {
        return Ok(None);
    };
    let outcome = Box::pin(maintain_detached(context, &members)).await;
    let bucket = context.lazy_bucket.bucket().await?;
    if outcome.is_err()
        && bucket
            .root(name)
            .await?
            .is_some_and(|it| it.state == VolumeState::Deleted)
    {
        // The purge may have listed the objects before the last uploads arrived.
        return Box::pin(bucket.bury(name, &|_| ())).await.map(|_| None);
    }
    // After any other error, a publish that references the uploads may still arrive.
    if matches!(outcome, Ok(_) | Err(VolumeError::Fenced { .. })) {
        for volume in members.volumes() {
            volume.resign();
            Box::pin(volume.discard_fresh()).await?;
        }
    }
    match outcome {
        Err(VolumeError::Fenced { .. } | VolumeError::Owned { .. }) => Ok(None),
        outcome => Ok(Some((members, outcome?))),
    }
}

async fn maintain_detached<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> Result<MaintenanceReport, VolumeError> {
    let mut total = MaintenanceReport::default();
    // No write will add garbage, and a second claim would cost more than finishing the job.
    let config = context.config.sync.tidy.thorough();
    members.claim_detached().await?;
    for _pass in 0..DETACHED_PASSES_MAX {
        context.world.sleep(DETACHED_PAUSE).await;
        let _permit = context.tidying.acquire().await;
        if context.closing.get() {
            break;
        }

        let mut has_edits = false;
        for volume in members.volumes() {
            volume.keep_frames_in(&context.cache);
            add_up(&mut total, &Box::pin(volume.tidy(&config)).await?);
            has_edits |= volume.has_edits();
        }
        Box::pin(members.publish_maintenance()).await?;
        if !has_edits {
            break;
        }
    }
    // An earlier claim may have ended in a crash.
    for volume in members.volumes() {
        Box::pin(volume.sweep(Scope::All, Deletes::Really)).await?;
    }
    Ok(total)
}

pub(crate) fn add_up(total: &mut MaintenanceReport, pass: &MaintenanceReport) {
    total.repacked.moved_bytes += pass.repacked.moved_bytes;
    total.collected.deleted_objects += pass.collected.deleted_objects;
    total.collected.deleted_bytes += pass.collected.deleted_bytes;
}
