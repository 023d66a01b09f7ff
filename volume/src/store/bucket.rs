//! Opens the store prefix and its keyring, and lists, creates and opens volumes.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use blockcache::Id;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use world::sync::Semaphore;
use world::{Store, StoreErrorKind, World};
use zeroize::Zeroizing;

use super::buffer_pool::BufferPool;
use super::hedge::Hedge;
use super::metered::Metered;
use super::prefix_keys::{adopt_plain, open_keyring, unlock};
use super::reader::{Reader, Volumes};
use super::{probe, retry};
use crate::crypto::keyring::{KeyringCost, PrefixKeys};
use crate::crypto::keys::Secret;
use crate::crypto::rollback;
use crate::format::compression::Compression;
use crate::format::container::{Kind, ObjectRef};
use crate::format::extent::Extent;
use crate::format::name::{KEYRING, VOLUMES, VolumeName};
use crate::format::root::{
    Content, DataKey, NamedVolume, Root, RootOwner, State, Stored, TailSegment,
};
use crate::format::segment;
use crate::gc::ledger::Ledger;
use crate::group::GROUPS;
use crate::lineage::ancestry::KnownParents;
use crate::lineage::pins::Childless;
use crate::map::lookup::READS_MAX;
use crate::map::node_cache::{NODES_BYTES_MAX, Nodes};
use crate::map::runs::{Map, MapIndex};
use crate::map::tail::Tail;
use crate::prefetch::boot::{BootReader, ROOM_MIB};
use crate::{Limits, Owner, RootView, Volume, VolumeError};

/// Recommended retention of noncurrent versions: long enough to undo an accidental deletion.
const OLD_VERSION_DAYS: u32 = 7;
const TAIL_AT_ONCE_BYTES_MAX: u64 = 2 << 20;

/// The prefix in the object store: the keyring and all volumes. A cheap handle; one per shard.
#[derive(Clone, Debug)]
pub struct Bucket<W: World> {
    world: W,
    store: Metered<W>,
    shared: Rc<Shared>,
    /// Caches the indexes that an open reads.
    pub(crate) cache: Option<blockcache::Cache<W>>,
    /// Boot object fetches in progress.
    pub(crate) wakes: Rc<RefCell<Vec<Weak<BootReader<W>>>>>,
}

/// How frames are stored.
#[derive(Clone)]
pub struct BucketConfig {
    pub compression: Compression,
    /// With a password, objects are encrypted under the keyring. Without one, they are hash-chained.
    pub password: Option<String>,
    /// Key derivation cost, used if this node creates the keyring.
    pub cost: KeyringCost,
    /// The prefix's path in its bucket, without leading or trailing slashes. Used in hints to the operator.
    pub place: String,
    /// Memory for directories and leaves of maps.
    pub nodes_bytes_max: usize,
    /// A deliberate bug that the simulation must detect.
    #[cfg(feature = "planted")]
    pub planted: Option<crate::Planted>,
}

impl BucketConfig {
    /// Defaults: no password and the standard key derivation cost.
    pub fn new(compression: Compression) -> Self {
        Self {
            compression,
            password: None,
            cost: KeyringCost::default(),
            place: String::new(),
            nodes_bytes_max: NODES_BYTES_MAX,
            #[cfg(feature = "planted")]
            planted: None,
        }
    }
}

impl std::fmt::Debug for BucketConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BucketConfig")
            .field("compression", &self.compression)
            .field("encrypted", &self.password.is_some())
            .finish()
    }
}

/// The result of [`Bucket::look`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Looked {
    pub prefix: Prefix,
    /// The bucket is versioned: see [`versions_hint`].
    pub keeps_versions: bool,
}

/// Advice for a versioned bucket, including ready-to-use lifecycle rules. The bucket may be shared, so the rules cover
/// only the prefix `place`, or only the directories of volumes, groups and journals if `place` is empty.
pub fn versions_hint(place: &str) -> String {
    let folders = match place {
        "" => [VOLUMES, GROUPS, world::store::JOURNALS]
            .map(str::to_owned)
            .to_vec(),
        place => vec![format!("{place}/")],
    };
    let rules = folders.iter().map(|folder| {
        let rule = serde_json::json!({
            "Status": "Enabled",
            "Filter": { "Prefix": folder },
            "NoncurrentVersionExpiration": { "NoncurrentDays": OLD_VERSION_DAYS },
            "Expiration": { "ExpiredObjectDeleteMarker": true },
            "AbortIncompleteMultipartUpload": { "DaysAfterInitiation": 1 },
        });
        rule.to_string()
    });
    let rules: Vec<String> = rules.collect();
    let what = match rules.len() {
        1 => "this lifecycle rule",
        _ => "each of these lifecycle rules",
    };
    format!(
        "old versions of replaced and deleted objects are retained and billed; add {what} to the \
         bucket's existing rules (a PUT replaces all rules, so include the current ones): {} \
         (docs/runbooks/bill-too-high.md)",
        rules.join(" ")
    )
}

/// The weaker guarantee of a store for which [`Store::checks_before_replace`] is true.
pub const IF_MATCH_HINT: &str = "this store's `If-Match` creates a missing key, so a root that another program deletes \
     during a publish may reappear; `storage.strict_conditional_writes` refuses such stores (docs/reference/stores.md)";

/// Whether a prefix is initialized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefix {
    /// The keyring exists and can be unlocked.
    Begun,
    /// There is no keyring. The first start creates it, permanently choosing whether the prefix is encrypted.
    New,
}

#[derive(Debug)]
struct Shared {
    compression: Compression,
    keys: Option<PrefixKeys>,
    nodes: Nodes,
    hedge: Hedge,
    bodies: Rc<BufferPool>,
    /// Memory budget for boot objects, one permit per MiB.
    waking: Arc<Semaphore>,
    childless: Childless,
    parents: KnownParents,
    #[cfg(feature = "planted")]
    planted: Option<crate::Planted>,
}

/// A volume's name, as a LIST found it.
#[derive(Clone, Debug)]
pub struct FoundName {
    pub name: VolumeName,
    /// The root is the only object: the volume is new or purged.
    pub is_bare: bool,
}

/// A root with the parts of its map that are loaded on open.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) stored: Stored,
    pub(crate) volumes: Rc<Volumes>,
    pub(crate) map: Map,
    pub(crate) tail: Tail,
}

impl<W: World> Bucket<W> {
    /// Probes the store's capabilities, then reads or creates the keyring.
    pub async fn open(
        world: W,
        store: Metered<W>,
        mut config: BucketConfig,
    ) -> Result<Self, VolumeError> {
        if probe::probe(&world, &store).await?.keeps_versions {
            tracing::warn!("the bucket is versioned: {}", versions_hint(&config.place));
        }
        if store.checks_before_replace() {
            tracing::warn!("{IF_MATCH_HINT}");
        }
        let password = config.password.take().map(Zeroizing::new);
        let keys = open_keyring(&world, &store, password, config.cost).await?;
        Ok(Self::with_keys(world, store, &config, keys))
    }

    /// Opens a prefix that has a keyring, without any write. The handle refuses writes, so its readers hold no pins, and
    /// fail if the owner deletes the data that they read.
    pub async fn open_to_read(
        world: W,
        store: Metered<W>,
        mut config: BucketConfig,
    ) -> Result<Self, VolumeError> {
        let Some((keyring, _)) = rollback::read(&world, &store).await? else {
            return Err(VolumeError::Key(format!(
                "object `{KEYRING}` is missing: no server has used this store; check its URL"
            )));
        };
        let password = config.password.take().map(Zeroizing::new);
        let keys = unlock(&world, keyring, password).await?;
        Ok(Self::with_keys(world, store.read_only(), &config, keys))
    }

    /// [`Self::open`], or [`Self::open_to_read`] if the store refuses that.
    pub async fn open_as_allowed(
        world: W,
        store: Metered<W>,
        config: BucketConfig,
    ) -> Result<Self, VolumeError> {
        let opening = Self::open(world.clone(), store.clone(), config.clone());
        match Box::pin(opening).await {
            Err(VolumeError::Store(error)) if probe::is_write_denied(&error) => {
                match Box::pin(Self::open_to_read(world, store, config)).await {
                    Ok(bucket) => {
                        tracing::warn!(%error, "the store refuses writes, so it is opened read-only");
                        Ok(bucket)
                    }
                    Err(password @ VolumeError::Password(_)) => Err(password),
                    Err(_) => Err(error.into()),
                }
            }
            opened => opened,
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.store.is_read_only()
    }

    fn with_keys(
        world: W,
        store: Metered<W>,
        config: &BucketConfig,
        keys: Option<PrefixKeys>,
    ) -> Self {
        let shared = Rc::new(Shared {
            compression: config.compression,
            keys,
            nodes: Nodes::new(config.nodes_bytes_max),
            hedge: Hedge::default(),
            bodies: Rc::default(),
            waking: Arc::new(Semaphore::new(ROOM_MIB)),
            childless: Childless::default(),
            parents: KnownParents::default(),
            #[cfg(feature = "planted")]
            planted: config.planted,
        });
        Self {
            world,
            store,
            shared,
            cache: None,
            wakes: Rc::default(),
        }
    }

    /// Checks whether [`Bucket::open`] would succeed. Creates no keyring, so the first start still decides whether a
    /// new prefix is encrypted.
    pub async fn look(
        world: &W,
        store: &impl Store,
        password: Option<String>,
    ) -> Result<Looked, VolumeError> {
        let keeps_versions = probe::probe(world, store).await?.keeps_versions;
        let prefix = Self::look_at_prefix(world, store, password).await?;
        Ok(Looked {
            prefix,
            keeps_versions,
        })
    }

    async fn look_at_prefix(
        world: &W,
        store: &impl Store,
        password: Option<String>,
    ) -> Result<Prefix, VolumeError> {
        if let Some((keyring, _)) = rollback::read(world, store).await? {
            unlock(world, keyring, password.map(Zeroizing::new)).await?;
            return Ok(Prefix::Begun);
        }
        if let Some(found) = first_key(world, store, VOLUMES, None).await? {
            adopt_plain(world, store, &found, password.is_some()).await?;
        }
        Ok(Prefix::New)
    }

    /// Overrides the memory limit for map nodes, so that a test can reach it.
    #[cfg(test)]
    pub(crate) fn with_nodes_bytes(mut self, bytes_max: usize) -> Self {
        self.shared = Rc::new(Shared {
            compression: self.shared.compression,
            keys: self.shared.keys.clone(),
            nodes: Nodes::new(bytes_max),
            hedge: Hedge::default(),
            bodies: Rc::default(),
            waking: Arc::clone(&self.shared.waking),
            childless: Childless::default(),
            parents: KnownParents::default(),
            #[cfg(feature = "planted")]
            planted: self.shared.planted,
        });
        self
    }

    /// Keeps map indexes and segment indexes in `cache` as they are written or read, so that reopening a volume, or
    /// opening its forks and snapshots, fetches only the root.
    #[must_use]
    pub fn caching_metadata(self, cache: &blockcache::Cache<W>) -> Self {
        Self {
            cache: Some(cache.clone()),
            ..self
        }
    }

    pub fn world(&self) -> &W {
        &self.world
    }

    pub fn store(&self) -> &Metered<W> {
        &self.store
    }

    pub(crate) fn compression(&self) -> Compression {
        self.shared.compression
    }

    pub(crate) fn nodes(&self) -> &Nodes {
        &self.shared.nodes
    }

    pub(crate) fn hedge(&self) -> &Hedge {
        &self.shared.hedge
    }

    pub(crate) fn bodies(&self) -> &Rc<BufferPool> {
        &self.shared.bodies
    }

    pub(crate) fn childless(&self) -> &Childless {
        &self.shared.childless
    }

    pub(crate) fn waking(&self) -> Arc<Semaphore> {
        Arc::clone(&self.shared.waking)
    }

    #[cfg(feature = "planted")]
    pub(crate) fn is_planted(&self, rule: crate::Planted) -> bool {
        self.shared.planted == Some(rule)
    }

    pub(crate) fn prefix_keys(&self) -> Option<&PrefixKeys> {
        self.shared.keys.as_ref()
    }

    pub(crate) fn parents(&self) -> &KnownParents {
        &self.shared.parents
    }

    pub(crate) fn root_mac(&self) -> Option<&Secret> {
        Some(&self.shared.keys.as_ref()?.root_mac)
    }

    /// Reads and verifies a volume's root. Returns `None` if the key does not exist.
    pub async fn root(&self, name: &str) -> Result<Option<RootView>, VolumeError> {
        let stored = self.read_root(&VolumeName::parse(name)?).await?;
        Ok(stored.map(|stored| stored.root.view(&stored.etag)))
    }

    pub(crate) async fn first_key(
        &self,
        prefix: &str,
        after: Option<&str>,
    ) -> Result<Option<String>, VolumeError> {
        first_key(&self.world, &self.store, prefix, after).await
    }

    /// The error for a name that has objects but no root. A new volume's sweep would delete them (rule 16).
    pub(crate) async fn remains(
        &self,
        name: &VolumeName,
    ) -> Result<Option<VolumeError>, VolumeError> {
        let Some(found) = self.first_key(&name.prefix(), None).await? else {
            return Ok(None);
        };
        let root = Box::pin(self.read_root(name)).await?;
        Ok(root.is_none().then(|| rootless(name, &found)))
    }

    /// Creates a volume that is open for `owner`. The name must be unused or hold only an unneeded tombstone (rule 16).
    /// The caller must first persist its intent with the root's `nonce`, and may retry with the same nonce.
    pub async fn create(
        &self,
        name: &str,
        size_bytes: u64,
        owner: &Owner,
        nonce: Id,
    ) -> Result<Volume<W>, VolumeError> {
        let name = VolumeName::parse(name)?;
        check_size(size_bytes)?;
        let stored = match self.first_key(&name.prefix(), None).await? {
            None => {
                let root = self.first_root(&name, size_bytes, owner, nonce);
                let stored = Box::pin(self.create_root(&name, root)).await?;
                // The create succeeded, its response was lost, and another owner has since taken the volume.
                if stored.root.nonce != nonce.0 {
                    return Err(exists(&name));
                }
                stored
            }
            Some(found) => match Box::pin(self.read_root(&name)).await? {
                // An earlier call succeeded, but its response was lost.
                Some(stored) if stored.root.nonce == nonce.0 => stored,
                Some(stored) if stored.root.state == State::Deleted => {
                    let tomb = Box::pin(self.vacant(&name)).await?;
                    let root = self.first_root(&name, size_bytes, owner, nonce);
                    let root = root.over(&tomb.root);
                    Box::pin(self.reuse(&name, &tomb, root)).await?
                }
                Some(_) => return Err(exists(&name)),
                None => return Err(rootless(&name, &found)),
            },
        };
        let loaded = Box::pin(self.load(stored)).await?;
        Ok(Volume::new(self.clone(), name, loaded, crate::Hold::Held))
    }

    /// Creates a volume's first root. An existing root with the same nonce or volume ID comes from an earlier attempt
    /// and counts as success.
    pub(crate) async fn create_root(
        &self,
        name: &VolumeName,
        root: Root,
    ) -> Result<Stored, VolumeError> {
        let (nonce, volume) = (root.nonce, root.volume);
        let body = Bytes::from(root.encode(self.root_mac()));
        let key = name.root_key();
        let mut attempt = 0;
        loop {
            let error = match self.store.create(&key, body.clone()).await {
                Ok(etag) => return Ok(Stored::own(root, etag)),
                Err(error) => error,
            };
            let unclear = matches!(
                error.kind,
                StoreErrorKind::Conflict | StoreErrorKind::Unknown
            );
            if unclear && let Some(stored) = self.read_root(name).await? {
                return if stored.root.nonce == nonce || stored.root.volume == volume {
                    Ok(stored)
                } else {
                    Err(exists(name))
                };
            }
            let repeat = unclear || error.kind == StoreErrorKind::Retry;
            if !repeat || retry::is_last(&error, attempt) {
                return Err(error.into());
            }
            retry::back_off(&self.world, attempt, error.retry_after).await;
            attempt += 1;
        }
    }

    fn first_root(&self, name: &VolumeName, size_bytes: u64, owner: &Owner, nonce: Id) -> Root {
        let root = self.empty_root(name, Id(self.world.random_id()), size_bytes);
        Root {
            owner: Some(RootOwner::new(owner)),
            state: State::Open,
            nonce: nonce.0,
            ..root
        }
    }

    /// Builds an empty, unowned root, with a new data key if the prefix is encrypted.
    pub(crate) fn empty_root(&self, name: &VolumeName, volume: Id, size_bytes: u64) -> Root {
        let volume = volume.0;
        let epoch = 1;
        let keys = self.shared.keys.as_ref().map(|keys| {
            let mut data_key = [0; 32];
            self.world.fill_random(&mut data_key);
            let id = self.world.random_id();
            let wrapped = keys.wrap(volume, id, &Secret::new(data_key));
            DataKey {
                id,
                from_epoch: epoch,
                wrapped,
            }
        });
        Root {
            volume,
            name: name.to_string(),
            size_bytes,
            epoch,
            generation: 0,
            owner: None,
            state: State::Detached,
            nonce: [0; 16],
            predecessor: None,
            content: Content {
                cut_epoch: epoch,
                cut_seq: 0,
                cut_time_ms: self.world.unix_time().0,
                map: None,
                tail: Vec::new(),
                inline: crate::format::inline::Inline::default(),
            },
            volumes: vec![NamedVolume {
                volume,
                name: name.to_string(),
                keys: keys.into_iter().collect(),
                unnamed_from: None,
            }],
            snapshots: Vec::new(),
            parent: None,
            boot: None,
            group: None,
            suspend: None,
            limits: Limits::default(),
            durability: None,
        }
    }

    /// Opens a volume for reading at its current cut, without taking ownership. Reads the root, then the map index and
    /// tail in parallel.
    pub async fn open_volume(&self, name: &str) -> Result<Volume<W>, VolumeError> {
        let name = VolumeName::parse(name)?;
        let stored = self.read_root(&name).await?;
        let stored = stored.ok_or_else(|| vanished(&name))?;
        Box::pin(self.opened(name, stored)).await
    }

    /// Opens a volume from a root that was already read.
    pub(crate) async fn opened(
        &self,
        name: VolumeName,
        stored: Stored,
    ) -> Result<Volume<W>, VolumeError> {
        stored.root.check_finished()?;
        let loaded = Box::pin(self.load(stored)).await?;
        Ok(Volume::new(self.clone(), name, loaded, crate::Hold::Free))
    }

    pub(crate) async fn load(&self, stored: Stored) -> Result<Loaded, VolumeError> {
        self.parents().opened(&stored.root);
        let reader = Reader::of(self, &stored.root)?;
        let volumes = Rc::clone(&reader.volumes);
        let content = &stored.root.content;
        let (map, tail) = futures_util::future::try_join(
            load_map(&reader, content.map.as_ref()),
            load_tail(&reader, &content.tail),
        )
        .await?;
        Ok(Loaded {
            stored,
            volumes,
            map,
            tail,
        })
    }
}

pub(crate) async fn load_map<W: World>(
    reader: &Reader<W>,
    map: Option<&ObjectRef>,
) -> Result<Map, VolumeError> {
    let Some(map) = map else {
        return Ok(Map::default());
    };
    let bytes = reader
        .bucket
        .nodes()
        .index(reader, Kind::MapIndex, map)
        .await?;
    let index =
        MapIndex::parse(&bytes).map_err(|what| reader.damaged(Kind::MapIndex, map.name(), what))?;
    let is_own = map.volume == reader.volumes.own().0;
    Ok(Map {
        birth: index.birth,
        runs: index.runs.into_iter().map(Rc::new).collect(),
        ledger: Rc::new(if is_own {
            index.ledger
        } else {
            Ledger::default()
        }),
        forgotten: Rc::default(),
        named: Rc::default(),
        replacements: Rc::default(),
    })
}

/// Loads a root's tail. Its indexes are read at once, unless they are too large to hold together.
async fn load_tail<W: World>(
    reader: &Reader<W>,
    tail: &[TailSegment],
) -> Result<Tail, VolumeError> {
    let reads = tail.iter().map(|segment| async move {
        let extents = load_segment(reader, &segment.object).await?;
        Ok::<_, VolumeError>((*segment, extents))
    });
    let bytes: u64 = tail.iter().map(|it| u64::from(it.object.plain)).sum();
    let concurrency = if bytes <= TAIL_AT_ONCE_BYTES_MAX {
        tail.len().max(1)
    } else {
        READS_MAX
    };
    let mut reads = futures_util::stream::iter(reads).buffered(concurrency);
    let mut tail = Tail::default();
    while let Some((segment, extents)) = reads.try_next().await? {
        tail.push(segment, &extents);
    }
    Ok(tail)
}

/// Reads a segment's extents from its index.
pub(crate) async fn load_segment<W: World>(
    reader: &Reader<W>,
    reference: &ObjectRef,
) -> Result<Vec<Extent>, VolumeError> {
    let bytes = reader
        .bucket
        .nodes()
        .index(reader, Kind::Segment, reference)
        .await?;
    segment::parse(reference.name(), &bytes)
        .map_err(|what| reader.damaged(Kind::Segment, reference.name(), what))
}

pub(super) async fn first_key<W: World>(
    world: &W,
    store: &impl Store,
    prefix: &str,
    after: Option<&str>,
) -> Result<Option<String>, VolumeError> {
    let mut attempt = 0;
    loop {
        match store.list(prefix, after, 1).await {
            Ok(listed) => return Ok(listed.into_iter().next().map(|row| row.key)),
            Err(error) if retry::may_repeat(&error, attempt) => {
                retry::back_off(world, attempt, error.retry_after).await;
                attempt += 1;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

pub(crate) fn check_size(size_bytes: u64) -> Result<(), VolumeError> {
    let pages = size_bytes.div_ceil(blockcache::PAGE_BYTES);
    let whole = size_bytes.is_multiple_of(blockcache::SECTOR_BYTES);
    if size_bytes > 0 && whole && pages <= crate::format::extent::VOLUME_PAGES_MAX {
        return Ok(());
    }
    let text = format!("invalid volume size: {size_bytes} bytes");
    Err(VolumeError::Invalid(text))
}

pub(crate) fn vanished(name: &VolumeName) -> VolumeError {
    VolumeError::Vanished {
        name: name.to_string(),
        key: name.root_key(),
    }
}

fn rootless(name: &VolumeName, found: &str) -> VolumeError {
    VolumeError::Invalid(format!(
        "volume `{name}` has no root, but `{found}` exists: a volume was lost or partially deleted; restore `{}`, or delete everything under `{}`",
        name.root_key(),
        name.prefix()
    ))
}

pub(crate) fn exists(name: &VolumeName) -> VolumeError {
    VolumeError::Exists {
        name: name.to_string(),
    }
}
