//! Deleting a volume for good: closed here, a tombstone in the store, and then its objects go, which may take a while.
//!
//! ```text
//! drained, given up, forgotten here -> noted in the log -> tombstone -> objects go -> forgotten again
//! ```
//!
//! The note is for a process that dies behind the tombstone: nobody else would ever look for what is left then. The next
//! start finds the note, and goes on.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use blockcache::{CacheError, Epoch, Id, LocalVolume, Opened, Seq};
use glidefs_volume::{Bucket, Purged, VolumeError};
use world::World;

use super::answer::{Answer, ids_of_request, volume_failure};
use super::delete::{Deleted, delete};
use crate::control::{
    CollectedDocument, ControlError, ControlErrorKind, DeleteQuery, OperationDocument,
};
use crate::export::context::ShardContext;
use crate::export::read::frames::is_temporary;
use crate::export::registry::Registry;
use crate::operations::{PURGE, running};

/// Between two looks at a volume that others need: a LIST each.
const HELD_WAIT_MIN: Duration = Duration::from_secs(60);
const HELD_WAIT_MAX: Duration = Duration::from_secs(3600);

/// Returns once the volume is a tombstone, which is for good. Asked again with the same request id, it is the same
/// operation, also if another volume has the name by then; after a restart only the volume's id tells those apart.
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
                .end(&operation.id, Some(error.message.clone()), now);
            Err(error)
        }
    }
}

/// A purge that an earlier process of this cache began, and did not bring to its end. Its tombstone is in the store.
pub(super) async fn go_on<W: World>(
    registry: &Rc<Registry<W>>,
    name: &str,
    volume: Id,
) -> Result<(), ControlError> {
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

/// What the log has of the volume is the note of its purge, and nothing else.
pub(super) fn is_note(local: &LocalVolume) -> bool {
    local.epoch == Epoch(0) && !local.attached && !local.intents.is_empty()
}

fn begin<W: World>(registry: &Registry<W>, id: String, name: &str) -> Answer<OperationDocument> {
    let context = registry.context();
    let operation = OperationDocument {
        at: name.to_owned(),
        // Nobody knows before how many objects there are.
        ..running(id, PURGE, 0, context.world.unix_time())
    };
    context.operations.begin(operation.clone())?;
    Ok(operation)
}

/// In the background.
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
        let operations = &context.operations;
        let before = Cell::new(0);
        let tell = |purged: &Purged| {
            if purged.deleted_objects == 1 {
                before.set(operations.get(&id).map_or(0, |it| it.done));
            }
            operations.deleted(&id, &purged.name, before.get() + purged.deleted_objects);
        };
        let buried = Box::pin(bucket.bury(&name, &tell)).await;
        let mut is_held = false;
        let failure = match buried {
            Ok(all) => {
                is_held = is_held_of(&all, &name);
                operations.purged(&id, all.into_iter().map(document).collect());
                None
            }
            Err(error) => Some(format!(
                "`{name}` is deleted, but some of its space was not reclaimed: {error}; purge it again, or the purge resumes when this server restarts"
            )),
        };
        let is_over = failure.is_none();
        operations.end(&id, failure, context.world.unix_time().to_string());
        if !is_over || is_held && !let_go(context, &bucket, &name).await {
            return;
        }
        // Not where somebody has brought the volume back meanwhile, and it is open.
        let local = context.cache.volume(volume).and_then(|it| it.state());
        if local.is_some_and(|it| is_note(&it)) {
            // Or the next start looks for it once more, which does no harm.
            if let Err(error) = context.cache.forget(volume).await {
                tracing::warn!(export = name, %error, "failed to record the purge in the log");
            }
        }
    });
}

/// Looks again and again whether those are done with it that needed it: a reader says nothing when it leaves, or dies. False if the
/// server ends first; its next start goes on, by the note.
async fn let_go<W: World>(context: &ShardContext<W>, bucket: &Bucket<W>, name: &str) -> bool {
    let mut wait = HELD_WAIT_MIN;
    loop {
        context.world.sleep(wait).await;
        if context.closing.get() {
            return false;
        }
        wait = HELD_WAIT_MAX.min(2 * wait);
        match Box::pin(bucket.bury(name, &|_| {})).await {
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

/// The volume that was purged: it is a tombstone.
async fn entombed<W: World>(
    registry: &Registry<W>,
    name: &str,
    how: &DeleteQuery,
) -> Answer<(Bucket<W>, Id)> {
    // The door is held to the end: a guest that came back before there is a tombstone would write to a log that forgets it.
    let deleted = Box::pin(delete(registry, name, how)).await?;
    let Deleted {
        volume,
        door: _door,
        ..
    } = deleted;
    let volume = volume.ok_or_else(|| {
        let text = format!("cannot read the volume ID of `{name}` from the store; try again");
        ControlError::new(ControlErrorKind::Unavailable, text)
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
        // After an unclear answer it may be one all the same, and only the next start would know.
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

/// An intent without an epoch: a start that finds it asks the store what became of the volume. Before the tombstone is
/// there it is a volume like any other that this log has given up.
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

fn log_failed(error: &CacheError) -> ControlError {
    ControlError::new(ControlErrorKind::Failed, error.to_string())
}

fn document(purged: Purged) -> CollectedDocument {
    let note = purged.held_by.map(|by| {
        format!(
            "its data is kept while it is needed by {by}; this server checks at least once an hour and deletes the data once it is unreferenced"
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
