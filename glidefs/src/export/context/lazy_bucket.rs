//! Opens the bucket on first use, so that a restart does not block on a store outage (rule 14).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use blockcache::{Cache, Id};
use world::sync::Semaphore;
use world::{Instant, StoreError, StoreErrorKind, World};

use glidefs_volume::{
    Beside, Bucket, BucketConfig, Members, Metered, RootView, Volume, VolumeError,
};
use world::meter::store::StoreMeter;
use world::race::{First, race};

use crate::export::open::decide::Seen;

/// A shard's handle to the store.
#[derive(Debug)]
pub struct LazyBucket<W: World> {
    world: W,
    store: Metered<W>,
    config: BucketConfig,
    cache: Option<Cache<W>>,
    bucket: RefCell<Option<Bucket<W>>>,
    /// One caller opens the bucket; the others wait for its result.
    opening: Semaphore,
    /// The time and message of the last password failure.
    locked_out: RefCell<Option<(Instant, String)>>,
    /// The number of store errors while opening. `failed` holds the latest.
    failures: Cell<u64>,
    failed: RefCell<Option<StoreError>>,
    /// The store sent `Retry-After`: no caller probes it again before this time.
    retry_at: Cell<Option<Instant>>,
    /// When a caller last timed out waiting for the bucket.
    silent_at: Cell<Option<Instant>>,
    /// A store that refuses writes is opened read-only, instead of counting as unavailable.
    may_be_read_only: bool,
    /// When a read-only bucket last tried to write.
    probed_at: Cell<Instant>,
}

/// How often a read-only bucket that is in use checks whether it may write.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// How long guests wait for the bucket to open. With dropped packets the store takes minutes to fail, but a guest's
/// disk times out after 30 s.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// After a timeout, other callers fail immediately for this long.
const SILENT_FOR: Duration = Duration::from_secs(30);

/// Delay before retrying the password. Key derivation is deliberately expensive, and every export would repeat it.
const LOCKED_OUT: Duration = Duration::from_secs(30);

/// The result of a lookup in the store. If the root exists, includes the volume or its group, opened at its cut.
#[derive(Debug)]
pub(crate) struct Asked<T> {
    pub(crate) seen: Seen,
    pub(crate) volume: Option<T>,
    /// The cause, if the lookup failed.
    pub(crate) trouble: Trouble,
    /// The store's `Retry-After`, if any.
    pub(crate) retry_after: Option<Duration>,
}

impl<T> From<VolumeError> for Asked<T> {
    fn from(error: VolumeError) -> Self {
        Self {
            trouble: match &error {
                VolumeError::Store(error) if error.kind == StoreErrorKind::Refused => {
                    Trouble::Refused
                }
                VolumeError::Store(_) => Trouble::Passing,
                VolumeError::Password(_) => Trouble::Keys,
                _ => Trouble::Content,
            },
            retry_after: error.retry_after(),
            // Distinguish an outage from unreadable data: resuming from the log despite an unreadable root could serve
            // data that a newer owner has replaced.
            seen: match error {
                VolumeError::Store(error) => Seen::Unreachable(error.to_string()),
                error => Seen::Unreadable(error.to_string()),
            },
            volume: None,
        }
    }
}

/// Why a root could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    Passing,
    /// The store denied access, for example due to credentials or clock skew.
    Refused,
    /// The configured password does not decrypt the data.
    Keys,
    Content,
}

impl<W: World> LazyBucket<W> {
    pub fn new(world: W, store: W::Store, config: BucketConfig) -> Self {
        Self {
            store: Metered::new(world.clone(), store),
            world,
            config,
            cache: None,
            bucket: RefCell::default(),
            opening: Semaphore::new(1),
            locked_out: RefCell::default(),
            failures: Cell::default(),
            failed: RefCell::default(),
            retry_at: Cell::default(),
            silent_at: Cell::default(),
            may_be_read_only: false,
            probed_at: Cell::default(),
        }
    }

    /// See [`Bucket::caching_metadata`].
    pub(crate) fn caching_metadata(self, cache: &Cache<W>) -> Self {
        Self {
            cache: Some(cache.clone()),
            ..self
        }
    }

    pub(crate) fn may_be_read_only(self, may_be_read_only: bool) -> Self {
        Self {
            may_be_read_only,
            ..self
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.bucket
            .borrow()
            .as_ref()
            .is_some_and(Bucket::is_read_only)
    }

    pub(crate) fn throttled_until(&self) -> Instant {
        self.store.throttled_until()
    }

    /// Store request metrics since startup.
    pub(crate) fn meter(&self) -> &StoreMeter {
        self.store.meter()
    }

    /// The bucket; its keyring is read and its store is probed on the first call that succeeds.
    pub async fn bucket(&self) -> Result<Bucket<W>, VolumeError> {
        if self.is_read_only() && self.world.now() - self.probed_at.get() >= PROBE_INTERVAL {
            Box::pin(self.reopen_writable()).await;
        }
        if let Some(bucket) = self.bucket.borrow().clone() {
            return Ok(bucket);
        }
        let before = self.failures.get();
        let _turn = self.opening.acquire().await.expect("never closed");
        if let Some(bucket) = self.bucket.borrow().clone() {
            return Ok(bucket);
        }
        // Share a failure that occurred while waiting. Serial attempts by all exports at startup could take hours.
        if let Some(error) = self.failed.borrow().clone()
            && self.failures.get() > before
        {
            return Err(error.into());
        }
        if let Some(error) = self.failed.borrow().clone()
            && let Some(until) = self.retry_at.get().filter(|at| *at > self.world.now())
        {
            let retry_after = Some(until - self.world.now());
            return Err(StoreError {
                retry_after,
                ..error
            }
            .into());
        }
        if let Some((at, why)) = &*self.locked_out.borrow()
            && self.world.now() - *at < LOCKED_OUT
        {
            return Err(VolumeError::Password(why.clone()));
        }
        let (world, store) = (self.world.clone(), self.store.clone());
        let opened = match self.may_be_read_only {
            true => Box::pin(Bucket::open_as_allowed(world, store, self.config.clone())).await,
            false => Box::pin(Bucket::open(world, store, self.config.clone())).await,
        };
        self.probed_at.set(self.world.now());
        if let Err(VolumeError::Password(why)) = &opened {
            *self.locked_out.borrow_mut() = Some((self.world.now(), why.clone()));
        }
        if let Err(VolumeError::Store(error)) = &opened {
            self.failures.set(self.failures.get() + 1);
            self.retry_at
                .set(error.retry_after.map(|wait| self.world.now() + wait));
            *self.failed.borrow_mut() = Some(error.clone());
        }
        Ok(self.install(opened?))
    }

    fn install(&self, bucket: Bucket<W>) -> Bucket<W> {
        let bucket = match &self.cache {
            Some(cache) => bucket.caching_metadata(cache),
            None => bucket,
        };
        *self.bucket.borrow_mut() = Some(bucket.clone());
        bucket
    }

    async fn reopen_writable(&self) {
        self.probed_at.set(self.world.now());
        let opening = Bucket::open(self.world.clone(), self.store.clone(), self.config.clone());
        if let Ok(bucket) = Box::pin(opening).await
            && self.is_read_only()
        {
            tracing::info!("the store accepts writes now");
            self.install(bucket);
        }
    }

    /// Like [`Self::bucket`], but treats a slow store as down. For callers that can proceed without it.
    pub(crate) async fn bucket_soon(&self) -> Result<Bucket<W>, VolumeError> {
        let lately = |at| self.world.now() - at < SILENT_FOR;
        if self.bucket.borrow().is_some() || !self.silent_at.get().is_some_and(lately) {
            match race(Box::pin(self.bucket()), self.world.sleep(SILENCE_MAX)).await {
                First::Left(bucket) => return bucket,
                First::Right(()) => self.silent_at.set(Some(self.world.now())),
            }
        }
        Err(VolumeError::Store(StoreError {
            operation: "get",
            key: "keyring".to_owned(),
            kind: StoreErrorKind::Retry,
            message: format!(
                "timed out after {} s opening the store",
                SILENCE_MAX.as_secs()
            ),
            retry_after: None,
        }))
    }

    /// Reads a root and opens its volume for reading, without the rest of its group. Only "no such key" means absent
    /// (rule 16); any other failure means unknown.
    pub(crate) async fn ask(&self, name: &str) -> Asked<Volume<W>> {
        let opening = async |bucket: Bucket<W>| Box::pin(bucket.open_volume(name)).await;
        Box::pin(self.ask_store(name, opening, Volume::root)).await
    }

    /// Like [`Self::ask`], but opens the whole group at one point in time. On return, the `beside` work has started or
    /// finished.
    pub(crate) async fn ask_all(&self, name: &str, beside: &impl Beside) -> Asked<Members<W>> {
        let opening = async |bucket: Bucket<W>| Box::pin(bucket.open_waking(name, beside)).await;
        let root = |members: &Members<W>| members.asked().root();
        Box::pin(self.ask_store(name, opening, root)).await
    }

    /// Like [`Self::ask_all`], without the maps: see [`Bucket::open_roots`].
    pub(crate) async fn ask_roots(&self, name: &str, group: Option<Id>) -> Asked<Members<W>> {
        let opening = async |bucket: Bucket<W>| Box::pin(bucket.open_roots(name, group)).await;
        let root = |members: &Members<W>| members.asked().root();
        Box::pin(self.ask_store(name, opening, root)).await
    }

    /// Returns the lookup result, or just the root if only objects it references were unreadable. The flag tells
    /// whether the root or such an object is missing or damaged.
    pub(crate) async fn root_beneath<T>(&self, name: &str, asked: Asked<T>) -> (Seen, bool) {
        if asked.trouble != Trouble::Content {
            return (asked.seen, false);
        }
        match async { self.bucket().await?.root(name).await }.await {
            Ok(Some(root)) => (Seen::Root(root), true),
            Err(VolumeError::Store(error)) => (Seen::Unreachable(error.to_string()), false),
            Ok(None) | Err(_) => (asked.seen, true),
        }
    }

    async fn ask_store<T>(
        &self,
        name: &str,
        opening: impl AsyncFn(Bucket<W>) -> Result<T, VolumeError>,
        root: impl Fn(&T) -> RootView,
    ) -> Asked<T> {
        match self.opened(name, opening).await {
            Ok(volume) => Asked {
                seen: volume
                    .as_ref()
                    .map_or(Seen::Absent, |it| Seen::Root(root(it))),
                volume,
                trouble: Trouble::Passing,
                retry_after: None,
            },
            Err(error) => error.into(),
        }
    }

    /// Returns `None` if the volume does not exist.
    async fn opened<T>(
        &self,
        name: &str,
        opening: impl AsyncFn(Bucket<W>) -> Result<T, VolumeError>,
    ) -> Result<Option<T>, VolumeError> {
        let bucket = self.bucket().await?;
        match opening(bucket.clone()).await {
            Ok(opened) => Ok(Some(opened)),
            // Read the root alone, because the missing object may be a different one.
            Err(error) if may_be_absent(&error) => match bucket.root(name).await? {
                None => Ok(None),
                // Another node may have created the volume between the two requests.
                Some(_) => opening(bucket).await.map(Some),
            },
            Err(error) => Err(error),
        }
    }
}

fn may_be_absent(error: &VolumeError) -> bool {
    if let VolumeError::Store(error) = error {
        return error.kind == StoreErrorKind::NotFound;
    }
    matches!(error, VolumeError::Vanished { .. })
}
