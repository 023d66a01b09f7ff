//! Caches decoded map nodes on the SSD (rule 26). Like the frame cache, this is best effort.
//!
//! Otherwise, reading a cached frame would wait for the store whenever its leaf is not in memory: after every start and
//! merge, and constantly once a shard's maps exceed their memory limit. See `docs/internals/cache.md`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use blockcache::{Cache, FillKey, Id, PageRange};
use bytes::Bytes;
use world::World;
use world::buf::PAGE_BYTES;

use super::search::Search;
use super::{Key, directory_key, leaf_key};
use crate::Bucket;
use crate::map::leaf::{Excerpt, Leaf, LeafRow};
use crate::map::runs::Part;

/// How long a node write waits for cache space.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// A new run may fill at most 1/`RUN_SHARE` of the cache. A volume that fits in the cache needs less, whatever its
/// write pattern.
const RUN_SHARE: u64 = 32;
/// Search attempts before falling back to reading the whole leaf.
const GUESSES_MAX: usize = 3;

/// A node's cache entry, which may be absent.
#[derive(Debug)]
pub(super) struct OnSsd<W: World> {
    cache: Cache<W>,
    key: FillKey,
}

impl<W: World> OnSsd<W> {
    /// The cache key covers every value the node was verified against, because the cache is shared and a corrupt map
    /// can refer to any object.
    pub(super) fn new(cache: &Cache<W>, key: &Key) -> Self {
        Self {
            cache: cache.clone(),
            key: fill_key(key),
        }
    }

    pub(super) fn is_there(&self) -> bool {
        self.cache.keeps(self.key)
    }

    /// Reads a byte range of the decoded node.
    pub(super) async fn read(&self, bytes: Range<usize>) -> Option<Bytes> {
        let (first, end) = (bytes.start / PAGE_BYTES, bytes.end.div_ceil(PAGE_BYTES));
        let pages = u32::try_from(first).ok()?..u32::try_from(end).ok()?;
        // Check before allocating: the length comes from an untrusted reference.
        if pages.is_empty() || !self.cache.keeps_part(self.key, &pages) {
            return None;
        }
        let mut read = vec![0; pages.len() * PAGE_BYTES];
        let is_read = self.cache.filled(self.key, pages, &mut read).await;
        let skip = bytes.start % PAGE_BYTES;
        is_read.then(|| Bytes::from(read).slice(skip..skip + bytes.len()))
    }

    /// Builds a partial leaf that covers `pages`, reading only two or three pages of the cached leaf.
    pub(super) async fn excerpt(&self, row: &LeafRow, pages: PageRange) -> Option<Leaf> {
        let mut search = Search::new(row, pages)?;
        for _ in 0..GUESSES_MAX {
            let guessed = self.read(search.guess()).await?;
            if let Some(rows) = search.narrow(&guessed) {
                let excerpt = Excerpt::new(rows, pages)?;
                let objects = match excerpt.objects() {
                    Some(bytes) => self.read(bytes).await?,
                    None => Bytes::new(),
                };
                return excerpt.leaf(&objects);
            }
        }
        None
    }

    async fn write(&self, mut plain: Vec<u8>) {
        let len = plain.len().next_multiple_of(PAGE_BYTES);
        plain.reserve_exact(len - plain.len());
        plain.resize(len, 0);
        // Client writes have priority for cache space.
        let gives_up = || self.cache.has_waiting_writers();
        let (node, mut patience) = ([(self.key, plain.into())], ROOM_WAIT_MAX);
        self.cache.fill_within(&node, &mut patience, gives_up).await;
    }
}

/// Caches the nodes of a run as it is written, because lookups will soon need them.
#[derive(Debug)]
pub(crate) struct RunKeeper<W: World> {
    bucket: Bucket<W>,
    cache: Cache<W>,
    bytes_left: u64,
}

impl<W: World> RunKeeper<W> {
    pub(crate) fn new(bucket: &Bucket<W>, cache: &Cache<W>) -> Self {
        Self {
            bucket: bucket.clone(),
            cache: cache.clone(),
            bytes_left: cache.clean_room_bytes() / RUN_SHARE,
        }
    }

    pub(crate) fn leaf(&mut self, row: &LeafRow, plain: Vec<u8>) {
        // The extra page is the batch header.
        let bytes = plain.len().next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
        if let Some(left) = self.bytes_left.checked_sub(bytes as u64) {
            self.bytes_left = left;
            keep(&self.bucket, Some(&self.cache), &leaf_key(row), plain);
        }
    }

    /// Directories are exempt from the budget, because they also point to leaves reused from older runs.
    pub(crate) fn directory(&self, part: &Part, plain: Vec<u8>) {
        keep(&self.bucket, Some(&self.cache), &directory_key(part), plain);
    }
}

/// Caches a node in a background task, so that reads and publishes never wait for cache space.
pub(super) fn keep<W: World>(
    bucket: &Bucket<W>,
    cache: Option<&Cache<W>>,
    key: &Key,
    plain: Vec<u8>,
) {
    let pages = u32::try_from(plain.len().div_ceil(PAGE_BYTES)).unwrap_or(u32::MAX);
    let room = Arc::clone(&bucket.nodes().ssd_writes).try_acquire_many_owned(pages);
    if let (Some(cache), Ok(room)) = (cache, room) {
        let place = OnSsd::new(cache, key);
        bucket.world().spawn(async move {
            place.write(plain).await;
            drop(room);
        });
    }
}

/// Derives a node's cache key as specified in `docs/format/log.md`.
pub(super) fn fill_key((object, number, checked): &Key) -> FillKey {
    /// A number that no segment frame or partial frame uses.
    const NODE_FRAME: u32 = 1 << 30;
    let (hash, start, end, plain, entries) = checked.unwrap_or_default();
    let mut all = blake3::Hasher::new();
    all.update(&object.0).update(&number.to_le_bytes());
    all.update(&hash).update(&start.to_le_bytes());
    all.update(&end.to_le_bytes()).update(&plain.to_le_bytes());
    all.update(&entries.to_le_bytes());
    FillKey {
        object: Id(super::short(all.finalize().as_bytes())),
        frame: NODE_FRAME,
    }
}
