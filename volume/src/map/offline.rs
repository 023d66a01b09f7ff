//! Keeps the top of a volume's map in the fill cache, so that a server that starts during a store outage can find holes and
//! cached frames (rule 14). Best effort: without the copy, those reads wait for the store.
//!
//! A manifest, keyed by the root's version, lists the runs and the tail. The tail is stored as content-addressed layers, so
//! that a publish writes only its own extents. `docs/format/log.md` has the format.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use blockcache::{Cache, Epoch, FillKey, Id, LocalVolume, PageRange, Seq};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use world::World;
use world::buf::PAGE_BYTES;

use super::leaf::{Leaf, LeafBuilder};
use super::lookup::{add, gaps};
use super::node_cache::leaves_on_ssd;
use super::runs::Run;
use crate::format::extent::{Extent, VOLUME_PAGES_MAX};
use crate::{Now, Volume};

/// A frame number that no segment, partial frame or map node uses.
const FRAME: u32 = (1 << 30) + 1;
/// Keeps a blob within one short cache write.
const BLOB_EXTENTS_MAX: usize = 1024;
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);

type BlobId = [u8; 16];
/// Encoded leaves, each with its first and end page.
type Blob = Vec<(u64, u64, Vec<u8>)>;

#[derive(Serialize, Deserialize)]
struct Manifest {
    /// The volumes that the root lists.
    volumes: Vec<[u8; 16]>,
    /// Later blobs shadow earlier ones, and all shadow the runs.
    blobs: Vec<BlobId>,
    runs: Vec<Run>,
}

/// What a handle has saved.
#[derive(Debug, Default)]
pub(crate) struct Saved {
    pub(crate) is_enabled: Cell<bool>,
    is_running: Cell<bool>,
    layers: RefCell<Layers>,
}

#[derive(Debug, Default)]
struct Layers {
    /// The map index and then the tail segments that `blobs` describe.
    objects: Vec<Option<[u8; 16]>>,
    has_boot: bool,
    blobs: Vec<BlobId>,
    /// The last blobs describe the inline segments, which the next publish may replace.
    inline_blobs: usize,
    manifest: BlobId,
}

impl<W: World> Volume<W> {
    /// Saves the current map in the background, unless the cache has it. Call this after each publish, and now and then
    /// to undo evictions.
    pub fn keep_map_offline(&self) {
        let saved = &self.inner.offline;
        saved.is_enabled.set(true);
        let Some(cache) = self.inner.cache.get().cloned() else {
            return;
        };
        if saved.is_running.replace(true) {
            return;
        }
        let volume = self.clone();
        self.inner.bucket.world().spawn(async move {
            let mut version = None;
            while version.replace(volume.version()) != version {
                let fills = volume
                    .inner
                    .offline
                    .layers
                    .borrow_mut()
                    .update(&volume.inner.state.borrow(), |id| cache.keeps(key(id)));
                let mut patience = ROOM_WAIT_MAX;
                cache
                    .fill_within(&fills, &mut patience, || cache.has_waiting_writers())
                    .await;
            }
            volume.inner.offline.is_running.set(false);
        });
    }
}

impl Layers {
    /// Returns the cache entries that are missing for `now`.
    fn update(&mut self, now: &Now, is_cached: impl Fn(BlobId) -> bool) -> Vec<(FillKey, Bytes)> {
        let root = &now.stored.root;
        let version = (
            Id(root.volume),
            Epoch(root.epoch),
            Id(root.nonce),
            Seq(root.content.cut_seq),
        );
        let is_intact =
            self.blobs.iter().all(|it| is_cached(*it)) && self.has_boot == now.boot.is_some();
        if is_intact
            && manifest_ids(version).any(|it| it == self.manifest)
            && is_cached(self.manifest)
        {
            return Vec::new();
        }
        // Cache entries are immutable, so a second copy needs another key.
        let Some(manifest_id) = manifest_ids(version).find(|it| !is_cached(*it)) else {
            return Vec::new();
        };
        let objects: Vec<_> = [root.content.map.map(|it| it.id)]
            .into_iter()
            .chain(root.content.stored_tail().iter().map(|it| Some(it.id())))
            .collect();
        let mut fills = Vec::new();
        if !is_intact || self.objects.is_empty() || !objects.starts_with(&self.objects) {
            *self = Self {
                has_boot: now.boot.is_some(),
                ..Self::default()
            };
            // Frames from a boot object were found without reading their leaves.
            let all = PageRange::new(0, VOLUME_PAGES_MAX);
            fills.extend(blobs(
                now.boot
                    .iter()
                    .flat_map(|it| it.said_by_runs(root.content.map.as_ref(), all)),
            ));
        }
        let stored = root.content.stored_tail().len();
        fills.extend(blobs(
            now.tail
                .of_segments(self.objects.len().saturating_sub(1)..stored),
        ));
        let inline = Vec::from_iter(blobs(now.tail.since(stored)));
        self.blobs.truncate(self.blobs.len() - self.inline_blobs);
        self.inline_blobs = inline.len();
        fills.extend(inline);
        self.blobs.extend(fills.iter().map(|(key, _)| key.object.0));
        (self.objects, self.manifest) = (objects, manifest_id);
        let manifest = Manifest {
            volumes: root.volumes.iter().map(|it| it.volume).collect(),
            blobs: self.blobs.clone(),
            runs: now.map.runs.iter().map(|it| Run::clone(it)).collect(),
        };
        fills.push((key(manifest_id), encode(&manifest)));
        fills
    }
}

fn blobs(mut extents: impl Iterator<Item = Extent>) -> impl Iterator<Item = (FillKey, Bytes)> {
    std::iter::from_fn(move || {
        let (mut builder, mut leaves) = (LeafBuilder::default(), Vec::new());
        for extent in extents.by_ref().take(BLOB_EXTENTS_MAX) {
            while builder.push(extent).is_err() {
                leaves.extend(builder.take());
            }
        }
        leaves.push(builder.take()?);
        let bytes = encode(&Blob::from_iter(
            leaves
                .into_iter()
                .map(|it| (it.pages.start.0, it.pages.end.0, it.bytes)),
        ));
        Some((key(hash(&bytes)), bytes))
    })
}

/// A volume's published map, read from the cache alone.
#[derive(Debug)]
pub struct OfflineMap<W: World> {
    cache: Cache<W>,
    volumes: Vec<[u8; 16]>,
    leaves: Vec<(PageRange, Leaf)>,
    runs: Vec<Run>,
}

impl<W: World> OfflineMap<W> {
    /// Loads the map of the last publish that the log has recorded, or of one that it intended. Either is right for every
    /// page that the log lacks, because the log holds all later writes.
    pub async fn load(cache: &Cache<W>, local: &LocalVolume) -> Option<Self> {
        let intended = local
            .intents
            .iter()
            .rev()
            .filter(|it| (local.published..=local.last).contains(&it.cut))
            .map(|it| (it.nonce, it.cut));
        for (nonce, cut) in intended.chain([(local.nonce, local.published)]) {
            for id in manifest_ids((local.id, local.epoch, nonce, cut)).rev() {
                if let Some(map) = Self::from_manifest(cache, id).await {
                    return Some(map);
                }
            }
        }
        None
    }

    async fn from_manifest(cache: &Cache<W>, id: BlobId) -> Option<Self> {
        let Manifest {
            volumes,
            blobs,
            runs,
        } = read(cache, id).await?;
        let mut leaves = Vec::new();
        for id in blobs.into_iter().rev() {
            for (start, end, bytes) in read::<W, Blob>(cache, id).await? {
                let pages = PageRange::new(start, end.max(start));
                leaves.push((pages, Leaf::parse(pages, &bytes).ok()?));
            }
        }
        Some(Self {
            cache: cache.clone(),
            volumes,
            leaves,
            runs,
        })
    }

    /// The sorted extents that cover `pages`, including zeros. `None` if a map node that is needed is not cached.
    pub async fn lookup(&self, pages: PageRange) -> Option<Vec<Extent>> {
        let (wanted, mut known) = (&[pages], Vec::new());
        for (_, leaf) in self
            .leaves
            .iter()
            .filter(|it| it.0.overlap(pages).is_some())
        {
            add(wanted, &mut known, |gap| leaf.within(gap));
        }
        for part in self.runs.iter().flat_map(|run| run.within(pages)) {
            let open = gaps(wanted, &known)
                .into_iter()
                .filter_map(|it| it.overlap(part.pages()));
            if let Some(around) =
                open.reduce(|first, last| PageRange::new(first.start.0, last.end.0))
            {
                for leaf in leaves_on_ssd(&self.cache, part, around).await? {
                    add(wanted, &mut known, |gap| leaf.within(gap));
                }
            }
        }
        add(wanted, &mut known, |pages| [Extent { pages, spot: None }]);
        // A corrupt map must not expose an unrelated volume's cached frame.
        known
            .iter()
            .filter_map(|it| it.spot)
            .all(|it| self.volumes.contains(&it.segment.volume.0))
            .then_some(known)
    }
}

/// The keys under which the manifests of one root version are stored.
fn manifest_ids(
    (volume, epoch, nonce, cut): (Id, Epoch, Id, Seq),
) -> impl DoubleEndedIterator<Item = BlobId> {
    (0..8).map(move |slot| {
        hash(
            &[
                &volume.0[..],
                &epoch.0.to_le_bytes(),
                &nonce.0,
                &cut.0.to_le_bytes(),
                &[slot],
            ]
            .concat(),
        )
    })
}

fn hash(bytes: &[u8]) -> BlobId {
    *blake3::hash(bytes)
        .as_bytes()
        .first_chunk()
        .expect("16 of 32")
}

fn key(id: BlobId) -> FillKey {
    FillKey {
        object: Id(id),
        frame: FRAME,
    }
}

fn encode(value: &impl Serialize) -> Bytes {
    let mut bytes = postcard::to_vec(value).expect("plain data always encodes");
    bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
    bytes.into()
}

async fn read<W: World, T: DeserializeOwned>(cache: &Cache<W>, id: BlobId) -> Option<T> {
    let pages = (1..=256)
        .take_while(|end| cache.keeps_part(key(id), &(0..*end)))
        .last()?;
    let mut bytes = vec![0; pages as usize * PAGE_BYTES];
    cache
        .filled(key(id), 0..pages, &mut bytes)
        .await
        .then_some(())?;
    postcard::from_bytes(&bytes).ok()
}
