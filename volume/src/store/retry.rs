//! Retries idempotent requests: reads, deletes, and creation of uniquely named objects. For root updates, see
//! `root_swap.rs`.

use std::time::Duration;

use bytes::Bytes;
use world::race::{First, race};
use world::store::Part;
use world::{Listed, Object, Store, StoreError, StoreErrorKind, World};

/// Attempts per request, including the first. Further retries are up to the caller.
pub(crate) const ATTEMPTS_MAX: u32 = 5;
/// A request that gets nothing but throttling responses for this long is treated as in an outage.
const THROTTLED_MAX: Duration = Duration::from_secs(180);
const WAIT_MIN: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Sleeps after `attempt` (from 0) with exponential backoff. Half of the delay is jitter, to spread out simultaneous
/// retries. Waits at least as long as the store `asked`.
pub(crate) async fn back_off<W: World>(world: &W, attempt: u32, asked: Option<Duration>) {
    let whole = WAIT_MIN.saturating_mul(1 << attempt.min(10)).min(WAIT_MAX);
    let mut chance = [0; 1];
    world.fill_random(&mut chance);
    let half = whole / 2;
    let scatter = half * u32::from(chance[0]) / 255;
    let least = half.max(asked.unwrap_or_default());
    world.sleep(least + scatter).await;
}

pub(crate) async fn get<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    part: Part,
) -> Result<Object, StoreError> {
    read(world, || store.get(key, part.clone())).await
}

/// Retries a read-only request.
pub(crate) async fn read<W: World, T, F>(
    world: &W,
    request: impl Fn() -> F,
) -> Result<T, StoreError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let mut attempt = 0;
    loop {
        match request().await {
            Err(error) if may_repeat(&error, attempt) => {
                back_off(world, attempt, error.retry_after).await;
            }
            outcome => return outcome,
        }
        attempt += 1;
    }
}

/// Creates an object whose key contains a new random ID, so only this call writes it. Retries send the same bytes, so
/// nothing is sealed twice (rule 12).
///
/// A conflict normally means that an attempt succeeded but was duplicated or lost its response. The object is still
/// read back, because some stores return spurious 409s and a root must never reference a missing object.
pub(crate) async fn create<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    body: Bytes,
) -> Result<(), StoreError> {
    let mut attempt = 0;
    loop {
        let Err(error) = store.create(key, body.clone()).await else {
            return Ok(());
        };
        let conflict = error.kind == StoreErrorKind::Conflict;
        if conflict && holds(world, store, key, &body).await? {
            return Ok(());
        }
        if !conflict && !may_repeat(&error, attempt) || is_last(&error, attempt) {
            return Err(Box::pin(find_cause(world, store, key, error)).await);
        }
        back_off(world, attempt, error.retry_after).await;
        attempt += 1;
    }
}

/// A store that refuses a large upload may close the connection before the client can read why. A request without a body
/// gets that response.
async fn find_cause<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    error: StoreError,
) -> StoreError {
    if error.kind != StoreErrorKind::Unknown {
        return error;
    }
    let read = store.get(key, Part::Suffix(1));
    match race(read, world.sleep(WAIT_MAX)).await {
        First::Left(Err(cause)) if cause.kind == StoreErrorKind::Refused => StoreError {
            operation: error.operation,
            ..cause
        },
        _ => error,
    }
}

/// Returns true if the object equals `body`, and false if it is absent. Different contents are an error, since no other
/// writer uses the key.
async fn holds<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    body: &Bytes,
) -> Result<bool, StoreError> {
    // A segment may be larger than the limit for `Part::All`.
    let len = body.len() as u64;
    let part = if len > world::store::WHOLE_BYTES_MAX {
        Part::Suffix(len)
    } else {
        Part::All
    };
    match get(world, store, key, part).await {
        Ok(object) if object.size == len && object.bytes == body => Ok(true),
        Ok(_) => Err(StoreError {
            operation: "create",
            key: key.to_owned(),
            kind: StoreErrorKind::Conflict,
            message: "the store has different data at a key that only this server writes"
                .to_owned(),
            retry_after: None,
        }),
        Err(error) if error.kind == StoreErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

pub(crate) fn may_repeat(error: &StoreError, attempt: u32) -> bool {
    let temporary = matches!(error.kind, StoreErrorKind::Retry | StoreErrorKind::Unknown);
    temporary && !is_last(error, attempt)
}

/// Whether to stop retrying after `attempt` failed with `error`. Throttling is waited out. In an outage, a requested
/// delay above [`WAIT_MAX`] goes straight to the caller, which knows its deadline.
pub(crate) fn is_last(error: &StoreError, attempt: u32) -> bool {
    if error.is_throttling() {
        return WAIT_MAX.max(error.retry_after.unwrap_or_default()) * attempt >= THROTTLED_MAX;
    }
    // Throttled attempts may have raised the count beyond the limit.
    error.retry_after > Some(WAIT_MAX) || (attempt + 1).is_multiple_of(ATTEMPTS_MAX)
}

/// Deletes an object, succeeding if it is absent. Names are never reused, so a delayed DELETE is harmless.
pub(crate) async fn delete<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
) -> Result<(), StoreError> {
    let mut attempt = 0;
    loop {
        match store.delete(key).await {
            Err(error) if may_repeat(&error, attempt) => {
                back_off(world, attempt, error.retry_after).await;
            }
            Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(()),
            outcome => return outcome,
        }
        attempt += 1;
    }
}

/// A page of a listing.
pub(crate) async fn list<W: World>(
    world: &W,
    store: &impl Store,
    prefix: &str,
    after: Option<&str>,
    count_max: usize,
) -> Result<Vec<Listed>, StoreError> {
    read(world, || store.list(prefix, after, count_max)).await
}

/// All keys below a prefix.
pub(crate) async fn list_all<W: World>(
    world: &W,
    store: &impl Store,
    prefix: &str,
) -> Result<Vec<Listed>, StoreError> {
    const PAGE: usize = 1000;
    let mut all: Vec<Listed> = Vec::new();
    loop {
        let page = list(
            world,
            store,
            prefix,
            all.last().map(|it| it.key.as_str()),
            PAGE,
        )
        .await?;
        let is_last = page.len() < PAGE;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use world::Instant;

    use super::*;
    use crate::testing::{Fault, TestStore, TestWorld};

    const SECOND: Duration = Duration::from_secs(1);

    /// Reads an object under `faults`. Returns the result, the request count and the elapsed time.
    fn read(faults: &[Fault]) -> (Result<Object, StoreError>, usize, Duration) {
        let (world, store) = (TestWorld::new(1), TestStore::default());
        store.set("key", Bytes::from_static(b"there"));
        store.fail("get", faults.iter().copied());
        let (ours, asked) = (world.clone(), store.clone());
        let outcome = world.run(async move { get(&ours, &asked, "key", Part::All).await });
        (
            outcome,
            store.counts().gets,
            world.now().since(Instant::default()),
        )
    }

    #[test]
    fn the_store_is_left_alone_for_as_long_as_it_asks() {
        let (outcome, gets, took) = read(&[Fault::Asks(2 * SECOND)]);
        outcome.expect("it is there");
        assert_eq!(gets, 2);
        assert!((2 * SECOND..3 * SECOND).contains(&took), "{took:?}");
        // A requested delay below the normal backoff has no effect.
        let (_, _, unasked) = read(&[Fault::Before(StoreErrorKind::Retry)]);
        let (_, _, asked) = read(&[Fault::Asks(Duration::from_millis(1))]);
        assert_eq!(asked, unasked);
    }

    #[test]
    fn who_waits_is_told_if_the_store_asks_for_more_patience() {
        let asks = Fault::Asks(60 * SECOND);
        let (outcome, gets, took) = read(&[asks; 5]);
        let error = outcome.expect_err("it is told");
        assert_eq!((error.retry_after, gets), (Some(60 * SECOND), 1));
        assert!(took < SECOND, "{took:?}");
        let failures = Fault::Before(StoreErrorKind::Retry);
        let (outcome, gets, took) = read(&[failures, failures, asks]);
        outcome.expect_err("not after others that failed");
        assert!(gets == 3 && took < SECOND, "{gets} {took:?}");
        // Short requested delays use the normal attempt limit.
        let (outcome, gets, _) = read(&[Fault::Asks(SECOND); 5]);
        outcome.expect_err("it asks for ever");
        assert_eq!(gets, usize::try_from(ATTEMPTS_MAX).expect("few"));
    }
}
