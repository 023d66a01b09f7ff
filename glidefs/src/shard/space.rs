//! Reports what keeps a volume's space, and reclaims that of the volumes that no node has open.

use futures_util::{StreamExt, TryStreamExt, stream};
use glidefs_volume::{Bucket, Deletes, MaintenanceReport, Volume, VolumeError, VolumeState};
use world::World;

use super::answer::Answer;
use super::errors::{no_export, refusal, volume_failure};
use super::gc::EXPORTS_MAX;
use crate::control::{CollectedDocument, HolderDocument, SpaceDocument};
use crate::export::Role;
use crate::export::context::ShardContext;
use crate::export::registry::{Registry, check_name};
use crate::sync::maintenance::{find_garbage, reclaim_detached};

pub(super) async fn report<W: World>(registry: &Registry<W>, name: &str) -> Answer<SpaceDocument> {
    check_name(name).map_err(refusal)?;
    match Box::pin(measure(registry, name)).await {
        Ok(Some(space)) => Ok(space),
        Ok(None) => Err(no_export(name)),
        Err(error) => Err(volume_failure(&error)),
    }
}

async fn measure<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Result<Option<SpaceDocument>, VolumeError> {
    let Some(volume) = current(registry, name).await? else {
        return Ok(None);
    };
    let space = Box::pin(volume.space()).await?;
    if volume.root().state == VolumeState::Deleted && space.stored_bytes == 0 {
        return Ok(None);
    }
    let old_bytes = space.shared_bytes
        + space.unheld_bytes
        + space
            .snapshots
            .values()
            .chain(space.forks.values())
            .sum::<u64>();
    let forks = stream::iter(space.forks).map(async |(name, held_bytes)| {
        let own_bytes = match current(registry, &name).await? {
            Some(fork) => fork.stored_bytes().await?,
            None => 0,
        };
        Ok::<_, VolumeError>(HolderDocument::new(name, held_bytes, own_bytes))
    });
    let mut document = SpaceDocument::default();
    document.name = name.to_owned();
    document.stored_bytes = space.stored_bytes;
    document.current_bytes = space.stored_bytes.saturating_sub(old_bytes);
    document.shared_bytes = space.shared_bytes;
    document.garbage_bytes = space.unheld_bytes;
    let snapshots = space.snapshots.into_iter();
    document.snapshots = snapshots
        .map(|(name, held_bytes)| HolderDocument::new(name, held_bytes, 0))
        .collect();
    document.forks = forks.buffered(EXPORTS_MAX).try_collect().await?;
    for name in volume.ancestors() {
        let ancestor = current(registry, &name).await?;
        if let Some(purged) = ancestor.filter(|it| it.root().state == VolumeState::Deleted) {
            let own_bytes = purged.stored_bytes().await?;
            document
                .purged_ancestors
                .push(HolderDocument::new(name, 0, own_bytes));
        }
    }
    Ok(Some(document))
}

/// `None` if the name has no root.
async fn current<W: World>(
    registry: &Registry<W>,
    name: &str,
) -> Result<Option<Volume<W>>, VolumeError> {
    if let Some(volume) = registry.owned_volume(name) {
        return Ok(Some(volume));
    }
    let bucket = registry.context().lazy_bucket.bucket().await?;
    match Box::pin(bucket.open_volume(name)).await {
        Err(VolumeError::Vanished { .. }) => Ok(None),
        volume => volume.map(Some),
    }
}

/// Visits all volumes in the store as part of `operation`. Continues after a failure, and returns the last one.
pub(super) async fn reclaim_all<W: World>(
    registry: &Registry<W>,
    operation: &str,
    deletes: Deletes,
) -> Answer<()> {
    let context = registry.context();
    let found = async {
        context
            .lazy_bucket
            .bucket()
            .await?
            .volumes_after("", usize::MAX)
            .await
    };
    let found = Box::pin(found).await.map_err(|error| {
        volume_failure(&error).reworded(|_| format!("cannot list the detached volumes: {error}"))
    })?;
    let mut names = Vec::from_iter(found.iter().map(|it| it.name.to_string()));
    names.retain(|name| {
        registry
            .get(name)
            .is_none_or(|it| it.role() != Role::ReadWrite)
    });
    context.operations.extend(operation, names.len() as u64);
    let runs = stream::iter(names)
        .map(async |name| (Box::pin(reclaim(context, &name, deletes)).await, name));
    let (mut runs, mut result) = (runs.buffer_unordered(EXPORTS_MAX), Ok(()));
    while let Some((outcome, name)) = runs.next().await {
        context.operations.at(operation, &name);
        match outcome {
            Ok(Some(collected)) => context.operations.collected(operation, collected),
            Ok(None) => context.operations.passed(operation),
            Err(error) => {
                tracing::warn!(export = name, %error, "cannot collect a detached volume");
                result = Err(volume_failure(&error).reworded(|_| {
                    format!("`{name}`: {error}; the server's log names any other failed volumes")
                }));
            }
        }
    }
    result
}

async fn reclaim<W: World>(
    context: &ShardContext<W>,
    name: &str,
    deletes: Deletes,
) -> Result<Option<CollectedDocument>, VolumeError> {
    let bucket = context.lazy_bucket.bucket().await?;
    match bucket.root(name).await?.map(|it| it.state) {
        Some(VolumeState::Deleted) => return Box::pin(finish_purge(&bucket, name, deletes)).await,
        Some(VolumeState::Detached) => {}
        _ => return Ok(None),
    }
    let outcome = match deletes {
        Deletes::Really => Box::pin(reclaim_detached(context, name)).await?,
        Deletes::Not => Box::pin(find_garbage(context, name))
            .await?
            .map(|(members, bytes)| {
                let mut estimate = MaintenanceReport::default();
                estimate.collected.deleted_bytes = bytes;
                (members, estimate)
            }),
    };
    Ok(outcome.map(|(members, report)| {
        let totals = members.asked().totals();
        CollectedDocument {
            export: name.to_owned(),
            repacked_bytes: report.repacked.moved_bytes,
            deleted_objects: report.collected.deleted_objects,
            deleted_bytes: report.collected.deleted_bytes,
            stored_bytes: totals.named_bytes + totals.dead_bytes,
            live_bytes: totals.live_bytes,
            note: (deletes == Deletes::Not)
                .then(|| "the volume is detached, so this is an estimate".to_owned()),
            ..CollectedDocument::default()
        }
    }))
}

/// Continues the purge of a volume that forks have held, or that an interrupted server or an older release has left.
async fn finish_purge<W: World>(
    bucket: &Bucket<W>,
    name: &str,
    deletes: Deletes,
) -> Result<Option<CollectedDocument>, VolumeError> {
    let mut document = CollectedDocument {
        export: name.to_owned(),
        ..CollectedDocument::default()
    };
    if deletes == Deletes::Really {
        let all = Box::pin(bucket.bury(name, &|_| {})).await?;
        let own = all.into_iter().find(|it| it.name == name);
        document = own.map_or(document, super::purge::document);
        if document.note.is_none() {
            return Ok((document.deleted_objects > 0).then_some(document));
        }
    }
    let volume = Box::pin(bucket.open_volume(name)).await?;
    document.stored_bytes = volume.stored_bytes().await?;
    document.held_bytes = document.stored_bytes;
    if deletes == Deletes::Not && document.stored_bytes > 0 {
        document.deleted_bytes = Box::pin(volume.space()).await?.unheld_bytes;
        document.held_bytes = document.stored_bytes.saturating_sub(document.deleted_bytes);
    }
    Ok((document.stored_bytes > 0).then_some(document))
}
