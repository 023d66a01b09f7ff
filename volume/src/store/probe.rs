//! Checks the store's capabilities before first use, and rejects it with an error that names the missing one.
//!
//! A store that ignores preconditions would let two owners publish (promise 4) or recreate a vanished root (promise 7).
//! One that rejects valid preconditions would block every publish. Stale reads or ignored ranges would make opening a
//! volume incorrect or slow.

use bytes::Bytes;
use world::store::Part;
use world::{ETag, Object, Store, StoreError, StoreErrorKind, World};

use super::retry;
use crate::VolumeError;

/// Extra keys for the check of listing order. They are written in neither ascending nor descending order.
const ORDER_SUFFIXES: [&str; 3] = ["-b", "-c", "-a"];
/// Consecutive rejections of a valid precondition before the probe fails. Some stores and gateways report occasional
/// spurious conflicts.
const REFUSALS_MAX: u32 = 6;

/// The probe object's initial and replacement contents.
const FIRST: &[u8] = b"written first";
const SECOND: &[u8] = b"replaces what was written first";
/// The range used to test ranged reads.
const PART: std::ops::Range<u64> = 9..17;

/// A missing store capability.
#[derive(Clone, Copy, Debug)]
enum Lack {
    CreateOnly,
    ReplaceOnly,
    /// A conditional replace recreates a deleted object.
    ReplaceAbsent,
    /// A conditional replace fails even with the current ETag.
    Replace,
    /// Reads and writes report different ETags for the same version.
    Versions,
    ListAfterWrite,
    ListOrder,
    ReadAfterWrite,
    Parts,
}

/// Properties of a store that passed the probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probed {
    /// Replaced and deleted objects are retained and billed.
    pub(crate) keeps_versions: bool,
}

/// Each step is retried by itself. Restarting the whole probe would never succeed on a store that fails every few
/// requests.
pub(crate) async fn probe<W: World>(world: &W, store: &impl Store) -> Result<Probed, VolumeError> {
    Box::pin(super::foreign::refuse_earlier_format(world, store)).await?;
    let key = format!("probe/{}", blockcache::Id(world.random_id()));
    let outcome = Box::pin(abilities(world, store, &key)).await;
    if matches!(outcome, Ok(None)) {
        Box::pin(store.probe_checksums(&key)).await;
    }
    // A store that asked for a pause gets no further request. A leftover probe object is harmless.
    if !outcome.as_ref().is_err_and(|it| it.retry_after.is_some())
        && store.delete(&key).await.is_err_and(|it| it.is_throttling())
    {
        drop(retry::delete(world, store, &key).await);
    }
    let keeps_versions = store.keeps_versions();
    match outcome.map_err(as_temporary)? {
        None => Ok(Probed { keeps_versions }),
        Some(lack) => Err(lack.error(key, keeps_versions).into()),
    }
}

/// Whether the store refused the probe's write, which is not the same as lacking a capability.
pub(crate) fn is_write_denied(error: &StoreError) -> bool {
    error.kind == StoreErrorKind::Refused && error.operation == "create"
}

/// Probe keys are unique, so a conflict means that requests are being duplicated in transit. That is transient, not a
/// missing capability.
fn as_temporary(error: StoreError) -> StoreError {
    let kind = match error.kind {
        StoreErrorKind::Conflict => StoreErrorKind::Retry,
        kind => kind,
    };
    StoreError { kind, ..error }
}

async fn abilities<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
) -> Result<Option<Lack>, StoreError> {
    let first = match retry::read(world, || store.create(key, Bytes::from_static(FIRST))).await {
        // An earlier attempt may have succeeded without a response.
        Err(error) if error.kind == StoreErrorKind::Conflict => {
            retry::create(world, store, key, Bytes::from_static(FIRST)).await?;
            retry::get(world, store, key, Part::All).await?.etag
        }
        created => created?,
    };
    let (lack, is_sorted) = futures_util::future::join(
        Box::pin(preconditions(world, store, key, first)),
        Box::pin(lists_in_order(world, store, key)),
    )
    .await;
    match lack? {
        None => Ok((!is_sorted?).then_some(Lack::ListOrder)),
        lack => Ok(lack),
    }
}

/// Checks conditional writes and consistency on the probe object, whose version is `first`.
async fn preconditions<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    first: ETag,
) -> Result<Option<Lack>, StoreError> {
    match retry::read(world, || store.create(key, Bytes::from_static(b"again"))).await {
        Err(error) if error.kind == StoreErrorKind::Conflict => {}
        Err(error) => return Err(error),
        Ok(_) => return Ok(Some(Lack::CreateOnly)),
    }
    if !retry::read(world, || is_listed(store, key)).await? {
        return Ok(Some(Lack::ListAfterWrite));
    }
    let second = match replace(world, store, key, &first).await? {
        Ok(second) => second,
        Err(lack) => return Ok(Some(lack)),
    };
    match retry::read(world, || {
        store.replace(key, &first, Bytes::from_static(b"late"))
    })
    .await
    {
        Err(error) if error.kind == StoreErrorKind::Conflict => {}
        Err(error) => return Err(error),
        Ok(_) => return Ok(Some(Lack::ReplaceOnly)),
    }
    if let Some(lack) = retry::read(world, || part(store, key, &second)).await? {
        return Ok(Some(lack));
    }

    makes_again(world, store, key, &second).await
}

/// Replaces the probe object. Its key is random, so no other writer can have changed it.
async fn replace<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    first: &ETag,
) -> Result<Result<ETag, Lack>, StoreError> {
    let mut refusals = 0;
    loop {
        match retry::read(world, || {
            store.replace(key, first, Bytes::from_static(SECOND))
        })
        .await
        {
            Ok(etag) => return Ok(Ok(etag)),
            Err(error) if error.kind == StoreErrorKind::Conflict => {}
            Err(error) => return Err(error),
        }
        match retry::get(world, store, key, Part::All).await {
            // An earlier attempt succeeded without a response.
            Ok(Object { bytes, etag, .. }) if bytes == SECOND => return Ok(Ok(etag)),
            Ok(Object { etag, .. }) if etag != *first => return Ok(Err(Lack::Versions)),
            Ok(_) => refusals += 1,
            Err(error) if error.kind == StoreErrorKind::NotFound => {
                return Ok(Err(Lack::ReadAfterWrite));
            }
            Err(error) => return Err(error),
        }
        if refusals == REFUSALS_MAX {
            return Ok(Err(Lack::Replace));
        }
        retry::back_off(world, refusals, None).await;
    }
}

/// Checks whether a conditional replace recreates a deleted object, as it would a vanished root. Without permission to
/// delete, uses a key that never existed.
async fn makes_again<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    last: &ETag,
) -> Result<Option<Lack>, StoreError> {
    let gone = match retry::delete(world, store, key).await {
        Ok(()) => key.to_owned(),
        Err(error) if error.kind == StoreErrorKind::Refused => format!("{key}-absent"),
        Err(error) => return Err(error),
    };
    let again = Bytes::from_static(b"made again");
    match retry::read(world, || store.replace(&gone, last, again.clone())).await {
        Ok(_) => {
            store.enable_check_before_replace();
            Ok((!store.checks_before_replace()).then_some(Lack::ReplaceAbsent))
        }
        Err(error) => match error.kind {
            StoreErrorKind::NotFound | StoreErrorKind::Conflict => Ok(None),
            _ => Err(error),
        },
    }
}

/// Whether a LIST shows the key just written. Starts right before the key, to skip leftovers of other probes.
async fn is_listed<S: Store>(store: &S, key: &str) -> Result<bool, StoreError> {
    let before = &key[..key.len() - 1];
    let rows = store
        .list(before, Some(before), 1 + ORDER_SUFFIXES.len())
        .await?;
    let size = u64::try_from(FIRST.len()).expect("short");
    Ok(rows.iter().any(|row| row.key == key && row.size == size))
}

/// Checks a ranged read of the latest write.
async fn part<S: Store>(store: &S, key: &str, last: &ETag) -> Result<Option<Lack>, StoreError> {
    let [start, end] = [PART.start, PART.end].map(|at| usize::try_from(at).expect("short"));
    match store.get(key, Part::Range(PART)).await {
        Ok(object) if object.bytes == SECOND[start..end] => {
            Ok((object.etag != *last).then_some(Lack::Versions))
        }
        Ok(object) if FIRST.get(start..) == Some(&object.bytes) => Ok(Some(Lack::ReadAfterWrite)),
        Ok(_) => Ok(Some(Lack::Parts)),
        Err(error) => match error.kind {
            StoreErrorKind::Unsupported => Ok(Some(Lack::Parts)),
            StoreErrorKind::NotFound => Ok(Some(Lack::ReadAfterWrite)),
            _ => Err(error),
        },
    }
}

/// Whether a listing returns a few new keys in ascending order.
async fn lists_in_order<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
) -> Result<bool, StoreError> {
    let mut keys = ORDER_SUFFIXES.map(|suffix| format!("{key}{suffix}"));
    for key in &keys {
        retry::create(world, store, key, Bytes::from_static(FIRST)).await?;
    }
    let rows = retry::list(world, store, key, Some(key), keys.len()).await;
    let deletes = keys.iter().map(|key| retry::delete(world, store, key));
    drop(futures_util::future::join_all(deletes).await);
    keys.sort();
    Ok(rows?.iter().map(|row| &row.key).eq(&keys))
}

impl Lack {
    fn error(self, key: String, keeps_versions: bool) -> StoreError {
        let (operation, message) = match self {
            Self::CreateOnly => (
                "conditional create",
                "this store accepts a PUT with `If-None-Match: *` on a key that exists, so two \
                 servers could both own a volume; use a store that honours it",
            ),
            Self::ReplaceOnly => (
                "conditional replace",
                "this store accepts a PUT with an `If-Match` that is out of date, so two servers \
                 could overwrite each other; use a store that honours it",
            ),
            Self::ReplaceAbsent => (
                "conditional replace",
                "this store accepts a PUT with `If-Match` on a key that does not exist, so a volume \
                 whose root was lost could be recreated without its data; use a store that honours it, \
                 or turn off `storage.strict_conditional_writes` (docs/reference/stores.md)",
            ),
            Self::Replace => (
                "conditional replace",
                "this store refuses a PUT whose `If-Match` is the object's current ETag, so \
                 nothing could be published; if a proxy changes ETags (compression does), turn \
                 that off, or use a store that honours it",
            ),
            Self::Versions => (
                "conditional replace",
                "this store returns different ETags for a write and a read of the same object, so \
                 a sole owner would detect a false conflict; if a proxy changes ETags \
                 (compression does), disable that, or use a store with consistent ETags",
            ),
            Self::ListAfterWrite => (
                "list after write",
                "this store does not list a key that was just written, so volumes would be \
                 overlooked; use a store with strongly consistent listings",
            ),
            Self::ListOrder => (
                "sorted list",
                "this store does not list keys in order, so garbage collection could delete data that a fork needs; use a store with sorted listings",
            ),
            Self::ReadAfterWrite => (
                "read after write",
                "this store does not return what was just written, so a volume could be opened at \
                 an older state; use a store with strongly consistent reads (no caching proxy)",
            ),
            Self::Parts => (
                "range get",
                "this store does not return exactly the bytes that a GET with `Range` asks for, so \
                 every read would fetch whole objects; use a store (or proxy) that honours it",
            ),
        };
        // Ceph RGW 16.2 enforces preconditions in unversioned buckets but not in versioned ones. Garage 2.5 does not
        // enforce them, and returns version IDs although it keeps no versions.
        let hint = if keeps_versions {
            " (the store returns version IDs: if the bucket is versioned, try one that is not)"
        } else {
            ""
        };
        StoreError {
            operation,
            key,
            kind: StoreErrorKind::Unsupported,
            message: format!("{message}{hint}"),
            retry_after: None,
        }
    }
}
