//! Nodes of maps on the SSD (rule 26): their plain bytes, among the kept frames. Best effort, as those are.
//!
//! Without them a read of a kept frame would wait for the store whenever its leaf is not in memory: behind each start and each merge, and
//! all the time once the maps of a shard outgrow their bound. `docs/internals/cache.md`.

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

/// How long a node waits for room.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// A run that is written takes one in so many bytes of the cache at most. That of a volume which fits there has less, however it was written.
const RUN_SHARE: u64 = 32;
/// Guesses at where the rows of some pages are, before all of the leaf is read.
const GUESSES_MAX: usize = 3;

/// The place of a node, whether it is there or not.
#[derive(Debug)]
pub(super) struct OnSsd<W: World> {
    cache: Cache<W>,
    key: FillKey,
}

impl<W: World> OnSsd<W> {
    /// By all that it was checked against: the cache is shared, and a bad map may name any object.
    pub(super) fn new(cache: &Cache<W>, key: &Key) -> Self {
        Self {
            cache: cache.clone(),
            key: fill_key(key),
        }
    }

    pub(super) fn is_there(&self) -> bool {
        self.cache.keeps(self.key)
    }

    /// Some of its plain bytes.
    pub(super) async fn read(&self, bytes: Range<usize>) -> Option<Bytes> {
        let (first, end) = (bytes.start / PAGE_BYTES, bytes.end.div_ceil(PAGE_BYTES));
        let pages = u32::try_from(first).ok()?..u32::try_from(end).ok()?;
        // Before memory is taken by what a reference says.
        if pages.is_empty() || !self.cache.keeps_part(self.key, &pages) {
            return None;
        }
        let mut read = vec![0; pages.len() * PAGE_BYTES];
        let is_read = self.cache.filled(self.key, pages, &mut read).await;
        let skip = bytes.start % PAGE_BYTES;
        is_read.then(|| Bytes::from(read).slice(skip..skip + bytes.len()))
    }

    /// A leaf that says of these few pages what the whole one does, by two or three of its pages.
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
        // Who writes needs the room more.
        let gives_up = || self.cache.has_waiting_writers();
        let (node, mut patience) = ([(self.key, plain.into())], ROOM_WAIT_MAX);
        self.cache.fill_within(&node, &mut patience, gives_up).await;
    }
}

/// Keeps the nodes of a run while it is written, for those who are about to look pages up in it.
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
        // With the header of its batch.
        let bytes = plain.len().next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
        if let Some(left) = self.bytes_left.checked_sub(bytes as u64) {
            self.bytes_left = left;
            keep(&self.bucket, Some(&self.cache), &leaf_key(row), plain);
        }
    }

    /// Each one: it also leads to the leaves that were carried over.
    pub(crate) fn directory(&self, part: &Part, plain: Vec<u8>) {
        keep(&self.bucket, Some(&self.cache), &directory_key(part), plain);
    }
}

/// By a task of its own: neither a read nor a publish is to wait for room in the cache.
pub(super) fn keep<W: World>(
    bucket: &Bucket<W>,
    cache: Option<&Cache<W>>,
    key: &Key,
    plain: Vec<u8>,
) {
    let room = Arc::clone(&bucket.nodes().ssd_writes).try_acquire_owned();
    if let (Some(cache), Ok(room)) = (cache, room) {
        let place = OnSsd::new(cache, key);
        bucket.world().spawn(async move {
            place.write(plain).await;
            drop(room);
        });
    }
}

/// `docs/format/log.md`.
pub(super) fn fill_key((object, number, checked): &Key) -> FillKey {
    /// No frame of a segment has it, and no part of one.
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
