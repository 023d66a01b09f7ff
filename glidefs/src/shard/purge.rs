//! Permanently deletes a volume: closes it here, replaces its root with a tombstone, then deletes its objects in the
//! background.
//!
//! ```text
//! drain, release, drop from the cache -> note in the log -> tombstone -> delete objects -> drop the note
//! ```
//!
//! The note lets the next start resume the purge if the process dies after writing the tombstone. Nothing else would
//! find the remaining objects.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{CacheError, Epoch, Id, LocalVolume, Opened, Seq};
use glidefs_volume::{Bucket, Purged, VolumeError};
use world::World;

use super::answer::{Answer, ids_of_request};
use super::delete::{Deleted, delete};
use super::errors::volume_failure;
use crate::control::{
    CollectedDocument, ControlErrorKind, DeleteQuery, OperationDocument, RequestError,
};
use crate::export::context::ShardContext;
use crate::export::read::frames::is_temporary;
use crate::export::registry::Registry;
use crate::operations::{PURGE, running};

/// Bounds of the poll interval for a purged volume that is still pinned. Each poll costs a LIST.
const HELD_WAIT_MIN: Duration = Duration::from_secs(60);
const HELD_WAIT_MAX: Duration = Duration::from_secs(3600);

/// Returns once the tombstone is written, which is irreversible. A retry with the same request id returns the same
/// operation, even if the name has been reused. After a restart, only the volume id protects the new volume.
pub(super) async fn run<W: World>(
    registry: &Rc<Registry<W>>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<OperationDocument> {
    let context = registry.context();
    let id = match &how.request_id {
        Some(request) => ids_of_request(&[PURGE, name], request)?[0],
        None => Id(context.world.random_id()),
    };
    let id = id.to_string();
    if let Some(known) = context.operations.begun(&id) {
        return Ok(known);
    }
    let operation = begin(registry, id, name)?;
    match Box::pin(entombed(registry, name, how)).await {
        Ok((bucket, volume)) => {
            bury(registry, operation.id.clone(), bucket, name, volume);
            Ok(operation)
        }
        Err(error) => {
            let now = context.world.unix_time().to_string();
            context
                .operations
                .end(&operation.id, Some(error.clone()), now);
            Err(error)
        }
    }
}

/// Resumes a purge that an earlier process left unfinished after writing the tombstone.
pub(super) async fn go_on<W: World>(
    registry: &Rc<Registry<W>>,
    name: &str,
    volume: Id,
) -> Result<(), RequestError> {
    let context = registry.context();
    let bucket = context.lazy_bucket.bucket().await;
    let bucket = bucket.map_err(|error| volume_failure(&error))?;
    let operation = begin(registry, Id(context.world.random_id()).to_string(), name)?;
    tracing::info!(
        export = name,
        "resuming a purge that was interrupted when the server stopped"
    );
    bury(registry, operation.id, bucket, name, volume);
    Ok(())
}

/// Whether the log's only record of the volume is the note of its purge.
pub(super) fn is_note(local: &LocalVolume) -> bool {
    local.epoch == Epoch(0) && !local.attached && !local.intents.is_empty()
}

fn begin<W: World>(registry: &Registry<W>, id: String, name: &str) -> Answer<OperationDocument> {
    let context = registry.context();
    let operation = OperationDocument {
        at: name.to_owned(),
        // The number of objects is not known in advance.
        ..running(id, PURGE, 0, context.world.unix_time())
    };
    context.operations.begin(operation.clone())?;
    Ok(operation)
}

/// Deletes the volume's objects in the background.
fn bury<W: World>(
    registry: &Rc<Registry<W>>,
    id: String,
    bucket: Bucket<W>,
    name: &str,
    volume: Id,
) {
    let (registry, name) = (Rc::clone(registry), name.to_owned());
    let world = registry.context().world.clone();
    world.spawn(async move {
        let context = registry.context();
        let permit = context.reclaiming.acquire().await; let operations = &context.operations;
        let before = Cell::new(0);
        let tell = |purged: &Purged| {
            if purged.deleted_objects == 1 {
                before.set(operations.get(&id).map_or(0, |it| it.done));
            }
            operations.deleted(&id, &purged.name, before.get() + purged.deleted_objects);
        };
        if context.config.guest_users_from.is_some() {
            // After a failure, the pins still expire.
            Box::pin(bucket.evict_readers(&name)).await.ok();
        }
        let buried = Box::pin(bucket.bury(&name, &tell)).await;
        drop(permit); let mut is_held = false;
        let failure = match buried {
            Ok(all) => {
                is_held = is_held_of(&all, &name);
                let mut documents = Vec::from_iter(all.into_iter().map(document));
                if let Some(own) = documents.iter_mut().find(|it| is_held && it.export == name) {
                    let held = async { Box::pin(bucket.open_volume(&name)).await?.stored_bytes().await };
                    own.stored_bytes = Box::pin(held).await.unwrap_or(0);
                    own.held_bytes = own.stored_bytes;
                }
                operations.purged(&id, documents);
                None
            }
            Err(error) => Some(volume_failure(&error).reworded(|_| { format!(
                "`{name}` is deleted, but some of its space was not reclaimed: {error}; purge it again, or the purge resumes when this server restarts"
            ) })),
        };
        let is_over = failure.is_none();
        operations.end(&id, failure, context.world.unix_time().to_string());
        if !is_over || is_held && !let_go(context, &bucket, &name).await {
            return;
        }
        // Drop only the note: the volume may have been brought back and opened meanwhile.
        let local = context.cache.volume(volume).and_then(|it| it.state());
        if local.is_some_and(|it| is_note(&it)) {
            // A failure is harmless: the next start just checks the volume again.
            if let Err(error) = context.cache.forget(volume).await {
                tracing::warn!(export = name, %error, "failed to record the purge in the log");
            }
        }
    });
}

/// Polls until no pin holds the volume, because a reader sends no notice when it leaves or dies. Returns false if the
/// server stops first. The next start then resumes from the note.
async fn let_go<W: World>(context: &ShardContext<W>, bucket: &Bucket<W>, name: &str) -> bool {
    let mut wait = HELD_WAIT_MIN;
    loop {
        context.world.sleep(wait).await;
        if context.closing.get() {
            return false;
        }
        wait = HELD_WAIT_MAX.min(2 * wait);
        match Box::pin(bucket.bury_unless_shared(name)).await {
            Ok(all) if is_held_of(&all, name) => {}
            Ok(all) => {
                let objects: u64 = all.iter().map(|it| it.deleted_objects).sum();
                tracing::info!(
                    export = name,
                    objects,
                    "purged volume is no longer referenced; deleted its remaining objects"
                );
                return true;
            }
            Err(error) => {
                tracing::info!(export = name, %error, "cannot reclaim the space of a deleted volume: the store is unavailable; retrying within an hour");
            }
        }
    }
}

fn is_held_of(all: &[Purged], name: &str) -> bool {
    let mut all = all.iter();
    all.any(|it| it.name == name && it.held_by.is_some())
}

/// Closes the volume and writes its tombstone. Returns its id.
async fn entombed<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<(Bucket<W>, Id)> {
    // Hold the lock to the end. A guest that reconnected before the tombstone exists would write to a log that then
    // drops the volume.
    let deleted = Box::pin(delete(registry, name, how)).await?;
    let Deleted {
        volume,
        door: _door,
        ..
    } = deleted;
    let volume = volume.ok_or_else(|| {
        let text = format!("cannot read the volume ID of `{name}` from the store; try again");
        RequestError::new(ControlErrorKind::Unavailable, text)
    })?;
    let failed = |error: VolumeError| match error {
        VolumeError::Owned { .. } => {
            let mut failure = volume_failure(&error);
            failure.message = format!("{error}; purge it there, or promote it here first");
            failure
        }
        error => volume_failure(&error),
    };
    let context = registry.context();
    let bucket = context.lazy_bucket.bucket().await.map_err(failed)?;
    note(registry, name, volume).await?;
    let entombed = Box::pin(bucket.entomb(name, volume)).await;
    if let Err(error) = entombed {
        // After an ambiguous error the tombstone may exist, so keep the note for the next start.
        let local = context.cache.volume(volume).and_then(|it| it.state());
        if !is_temporary(&error) && local.is_some_and(|it| is_note(&it)) {
            let forgotten = context.cache.forget(volume).await;
            forgotten.map_err(|error| log_failed(&error))?;
        }
        return Err(failed(error));
    }
    tracing::info!(export = name, "volume permanently deleted on request");
    Ok((bucket, volume))
}

/// Records the purge as an intent without an epoch, which makes the next start check the volume in the store. Until the
/// tombstone exists, it looks like any other released volume.
async fn note<W: World>(registry: &Registry<W>, name: &str, volume: Id) -> Answer<()> {
    let context = registry.context();
    let intent = Opened {
        id: volume,
        name: name.to_owned(),
        size_bytes: 0,
        epoch: Epoch(0),
        nonce: Id(context.world.random_id()),
        published: Seq(0),
    };
    let noted = context.cache.intend_open(&intent).await;
    noted.map_err(|error| log_failed(&error))
}

fn log_failed(error: &CacheError) -> RequestError {
    RequestError::new(ControlErrorKind::Failed, error.to_string())
}

pub(super) fn document(purged: Purged) -> CollectedDocument {
    let note = purged.held_by.map(|by| {
        format!(
            "it is purged, but some data is kept while it is needed by {by}; `glidefs gc usage {}` shows how much", purged.name
        )
    });
    CollectedDocument {
        export: purged.name,
        deleted_objects: purged.deleted_objects,
        deleted_bytes: purged.deleted_bytes,
        note,
        ..CollectedDocument::default()
    }
}
