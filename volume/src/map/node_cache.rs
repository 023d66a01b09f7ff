//! A bounded cache of map nodes (directories and leaves), shared by all volumes of a shard. Reads try memory, then the
//! SSD ([`ssd`]), then the store. Concurrent misses for one node share a read.

mod indexes;
mod search;
mod ssd;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use blockcache::{Cache, Id, PageRange};
use bytes::Bytes;
use world::World;
use world::sync::{Semaphore, SemaphorePermit};

pub(crate) use ssd::RunKeeper;

use super::leaf::{Directory, Leaf, LeafRow};
use super::lookup::SHORT_LOOKUP_PAGES_MAX;
use super::lru::Lru;
use super::runs::{Part, Run};
use crate::VolumeError;
use crate::format::container::{INDEX_FRAME, Kind};
use crate::store::reader::{Reader, Volumes};
use ssd::OnSsd;

/// Memory limit for nodes, per shard, enforced by LRU eviction.
pub(crate) const NODES_BYTES_MAX: usize = 24 << 20;

/// Approximate overhead per node: key, LRU list and table entries, and allocations. Dominates for the small nodes of
/// sparse volumes.
const ENTRY_BYTES: usize = 3 * size_of::<(Key, Node)>();

/// A part up to this size is fetched whole with its directory, which costs a tenth of the round trip it saves.
const WHOLE_BYTES_MAX: u32 = 256 << 10;

/// Maximum concurrent reads of whole nodes from the SSD. Further reads wait.
const SSD_READS_MAX: usize = 16;
/// Pages of nodes that may wait for the SSD. Further writes are dropped.
const SSD_WRITE_PAGES_MAX: usize = 2048;
/// A shorter leaf is read from the SSD as a whole.
const EXCERPT_FROM_BYTES: u32 = 12 << 10;
/// While memory is full, one in this many short lookups caches its whole leaf, so hot leaves are eventually admitted.
const WHOLE_ONE_IN: u64 = 61;

/// Object id, frame number, and the values that the node was validated against.
type Key = (Id, u32, Option<Checked>);
/// Hash, first page, end page, decoded size and entry count. A reference with other values misses the cache, so it
/// cannot bypass validation.
type Checked = ([u8; 16], u64, u64, u32, u32);

#[derive(Clone, Debug)]
enum Node {
    Directory(Rc<Directory>),
    Leaf(Rc<Leaf>),
    /// The stored bytes that precede a small part's directory.
    Leaves(Bytes),
    /// The decoded index of a segment or a map.
    Index(Bytes),
}

#[derive(Debug)]
pub(crate) struct Nodes {
    kept: RefCell<Lru<Key, Node>>,
    /// Reads in flight. Other readers of the node wait until its semaphore is closed.
    flights: RefCell<BTreeMap<Key, Rc<Semaphore>>>,
    ssd_reads: Semaphore,
    ssd_writes: Arc<Semaphore>,
    /// Number of lookups so far that qualified for an excerpt.
    excerpts: Cell<u64>,
}

impl Nodes {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            kept: RefCell::new(Lru::new(bytes_max)),
            flights: RefCell::default(),
            ssd_reads: Semaphore::new(SSD_READS_MAX),
            ssd_writes: Arc::new(Semaphore::new(SSD_WRITE_PAGES_MAX)),
            excerpts: Cell::new(0),
        }
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.kept.borrow().bytes()
    }

    /// The directory, if it is in memory.
    pub(crate) fn directory_now(&self, part: &Part) -> Option<Rc<Directory>> {
        match self.kept.borrow_mut().get(directory_key(part))? {
            Node::Directory(directory) => Some(directory),
            Node::Leaf(_) | Node::Leaves(_) | Node::Index(_) => None,
        }
    }

    pub(crate) async fn directory<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Rc<Directory>, VolumeError> {
        match self.directory_now(part) {
            Some(directory) => Ok(directory),
            // Boxed to keep every lookup's future small.
            None => Box::pin(self.load_directory(reader, part)).await,
        }
    }

    async fn load_directory<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Rc<Directory>, VolumeError> {
        let key = directory_key(part);
        let ssd = on_ssd(reader, &key);
        let has_turn = ssd.is_none();
        let _right = match self.seen(key, has_turn.then_some(&reader.volumes)).await {
            Ok(Node::Directory(directory)) => return Ok(directory),
            Ok(_) => unreachable!("leaves have other keys"),
            Err(right) => right,
        };
        let parse = |plain: &[u8]| parse_directory(reader, part, plain);
        let directory = match self.read_ssd(ssd, part.directory.plain, parse).await {
            Some(directory) => directory,
            None => {
                let _turn = late_turn(reader, !has_turn).await;
                let plain = Box::pin(self.fetch_directory(reader, part)).await?;
                parse(&plain)
                    .inspect(|_| ssd::keep(&reader.bucket, reader.cache.as_ref(), &key, plain))?
            }
        };
        let node = Node::Directory(Rc::clone(&directory));
        self.keep(key, node, directory.bytes());
        Ok(directory)
    }

    /// Fetches a directory's decoded bytes. For a small part, also caches the stored leaves.
    async fn fetch_directory<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Vec<u8>, VolumeError> {
        let reference = &part.directory;
        let end = reference.offset.saturating_add(reference.stored);
        if end > WHOLE_BYTES_MAX {
            return reader.index(Kind::MapPart, reference).await;
        }
        let whole = reader.stored(Kind::MapPart, reference.name(), 0..end);
        let mut leaves = whole.await?;
        let stored = leaves.split_off(reference.offset.min(end) as usize);
        // Copy, because a slice would keep the store's larger buffer allocated.
        let node = Node::Leaves(Bytes::copy_from_slice(&leaves));
        self.keep(leaves_key(Id(reference.id)), node, leaves.len());
        reader.open(reference.target(Kind::MapPart), stored).await
    }

    /// Reads a directory for a full scan of a run, without caching it. Most scanned runs are about to be replaced, so a
    /// write-only volume would fill the cache with dead directories.
    pub(crate) async fn directory_in_passing<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Rc<Directory>, VolumeError> {
        if let Some(directory) = self.directory_now(part) {
            return Ok(directory);
        }
        let plain = reader.index(Kind::MapPart, &part.directory).await?;
        parse_directory(reader, part, &plain)
    }

    /// The leaf, if it is in memory.
    pub(crate) fn leaf_now(&self, row: &LeafRow) -> Option<Rc<Leaf>> {
        match self.kept.borrow_mut().get(leaf_key(row))? {
            Node::Leaf(leaf) => Some(leaf),
            Node::Directory(_) | Node::Leaves(_) | Node::Index(_) => None,
        }
    }

    /// The leaf, or an excerpt that covers `pages`. Without excerpts, once maps outgrow memory, reading one page would
    /// read twenty pages of map per run.
    pub(crate) async fn leaf_about<W: World>(
        &self,
        reader: &Reader<W>,
        row: &LeafRow,
        pages: PageRange,
    ) -> Result<Rc<Leaf>, VolumeError> {
        if let Some(leaf) = self.leaf_now(row) {
            return Ok(leaf);
        }
        // Both are boxed to keep every lookup's future small.
        if self.prefers_excerpt(row, pages)
            && let Some(ssd) = on_ssd(reader, &leaf_key(row))
            && let Some(excerpt) = Box::pin(ssd.excerpt(row, pages)).await
        {
            return Ok(Rc::new(excerpt));
        }
        Box::pin(self.leaf(reader, row)).await
    }

    fn prefers_excerpt(&self, row: &LeafRow, pages: PageRange) -> bool {
        let is_little = pages.pages() <= SHORT_LOOKUP_PAGES_MAX && row.plain >= EXCERPT_FROM_BYTES;
        if !is_little
            || self
                .kept
                .borrow()
                .has_room(row.plain as usize + ENTRY_BYTES)
        {
            return false;
        }
        self.excerpts.update(|count| count + 1);
        !self.excerpts.get().is_multiple_of(WHOLE_ONE_IN)
    }

    pub(crate) async fn leaf<W: World>(
        &self,
        reader: &Reader<W>,
        row: &LeafRow,
    ) -> Result<Rc<Leaf>, VolumeError> {
        let key = leaf_key(row);
        let (ssd, brought) = (on_ssd(reader, &key), self.brought(row));
        // Locally available leaves do not queue behind store requests.
        let line = (ssd.is_none() && brought.is_none()).then_some(&*reader.volumes);
        let _right = match self.seen(key, line).await {
            Ok(Node::Leaf(leaf)) => return Ok(leaf),
            Ok(_) => unreachable!("directories have their own frame number"),
            Err(right) => right,
        };
        let parse = |plain: &[u8]| parse_leaf(reader, row, plain);
        let leaf = Rc::new(match self.read_ssd(ssd, row.plain, parse).await {
            Some(leaf) => leaf,
            None => {
                let _turn = late_turn(reader, line.is_none() && brought.is_none()).await;
                let plain = Box::pin(fetch_leaf(reader, row, brought)).await?;
                parse(&plain)
                    .inspect(|_| ssd::keep(&reader.bucket, reader.cache.as_ref(), &key, plain))?
            }
        });
        let node = Node::Leaf(Rc::clone(&leaf));
        self.keep(key, node, leaf.bytes());
        Ok(leaf)
    }

    /// Reads a node from the SSD. Returns `None` on any failure, so that the caller falls back to the store.
    async fn read_ssd<W: World, T>(
        &self,
        ssd: Option<OnSsd<W>>,
        plain_bytes: u32,
        parse: impl Fn(&[u8]) -> Result<T, VolumeError>,
    ) -> Option<T> {
        let ssd = ssd?;
        let _turn = self.ssd_reads.acquire().await;
        parse(&ssd.read(0..plain_bytes as usize).await?).ok()
    }

    /// Marks the nodes of `pages` as recently read on the SSD. The hottest nodes are always served from memory, so the
    /// SSD would otherwise evict them first.
    pub(crate) fn renew<W: World>(&self, cache: &Cache<W>, runs: &[Rc<Run>], pages: PageRange) {
        for part in runs.iter().flat_map(|run| run.within(pages)) {
            let directory = self.directory_now(part);
            let rows = directory.iter().flat_map(|it| it.within(pages));
            for key in rows.map(leaf_key).chain([directory_key(part)]) {
                cache.renew(ssd::fill_key(&key));
            }
        }
    }

    fn keep(&self, key: Key, node: Node, bytes: usize) {
        self.kept.borrow_mut().put(key, node, bytes + ENTRY_BYTES);
    }

    /// A leaf's stored bytes, if they were fetched together with its directory.
    fn brought(&self, row: &LeafRow) -> Option<Bytes> {
        let Node::Leaves(leaves) = self.kept.borrow_mut().get(leaves_key(row.object.id))? else {
            return None;
        };
        let stored = leaves
            .get(row.offset as usize..)?
            .get(..row.stored as usize)?;
        Some(leaves.slice_ref(stored))
    }

    /// Returns the cached node, waiting for a read in flight if there is one, or else the right to read it. After one
    /// unsuccessful wait (the read failed or the node did not fit), each waiter reads independently, because
    /// serializing failing reads would take too long.
    ///
    /// A read is registered only after it has a permit from `line`. Otherwise a quiet fork could wait in the queue of a
    /// saturated one.
    async fn seen<'a>(&'a self, key: Key, line: Option<&'a Volumes>) -> Result<Node, Right<'a>> {
        let (mut turn, mut has_waited) = (None, false);
        // Waits at most twice for a permit and once for another read.
        loop {
            if let Some(node) = self.kept.borrow_mut().get(key) {
                return Ok(node);
            }
            let flight = self.flights.borrow().get(&key).cloned();
            match (flight, line) {
                (Some(flight), _) if !has_waited => {
                    (turn, has_waited) = (None, true);
                    // The semaphore has no permits, so this waits until it is closed.
                    drop(flight.acquire().await);
                }
                (_, Some(line)) if turn.is_none() => turn = Some(line.turn().await),
                (Some(_), _) => return Err((None, turn)),
                (None, _) => {
                    let flight = Rc::new(Semaphore::new(0));
                    self.flights.borrow_mut().insert(key, flight);
                    return Err((Some(Landing { nodes: self, key }), turn));
                }
            }
        }
    }
}

/// Guards held while a node is read.
type Right<'a> = (Option<Landing<'a>>, Option<SemaphorePermit<'a>>);

/// Unregisters a read in flight and wakes its waiters, even on cancellation.
#[derive(Debug)]
struct Landing<'a> {
    nodes: &'a Nodes,
    key: Key,
}

impl Drop for Landing<'_> {
    fn drop(&mut self) {
        if let Some(flight) = self.nodes.flights.borrow_mut().remove(&self.key) {
            flight.close();
        }
    }
}

/// The leaves of `part` that overlap `wanted`, if the SSD has them all.
pub(crate) async fn leaves_on_ssd<W: World>(
    cache: &Cache<W>,
    part: &Part,
    wanted: PageRange,
) -> Option<Vec<Leaf>> {
    let directory = OnSsd::new(cache, &directory_key(part))
        .read(0..part.directory.plain as usize)
        .await?;
    let mut leaves = Vec::new();
    for row in Directory::parse(part.pages(), &directory)
        .ok()?
        .within(wanted)
    {
        let plain = OnSsd::new(cache, &leaf_key(row))
            .read(0..row.plain as usize)
            .await?;
        leaves.push(Leaf::parse(row.pages, &plain).ok()?);
    }
    Some(leaves)
}

fn directory_key(part: &Part) -> Key {
    let reference = &part.directory;
    let checked = (
        short(&reference.hash),
        part.first,
        part.end,
        reference.plain,
        0,
    );
    (Id(reference.id), INDEX_FRAME, Some(checked))
}

/// The key has no hash, because each leaf is verified when it is decoded.
fn leaves_key(object: Id) -> Key {
    (object, INDEX_FRAME, None)
}

fn leaf_key(row: &LeafRow) -> Key {
    let checked = (
        row.hash,
        row.pages.start.0,
        row.pages.end.0,
        row.plain,
        row.entries,
    );
    (row.object.id, row.number, Some(checked))
}

/// Acquires a store read permit, if `is_due`, after an SSD read failed.
async fn late_turn<W: World>(reader: &Reader<W>, is_due: bool) -> Option<SemaphorePermit<'_>> {
    Some(is_due.then(|| reader.volumes.turn())?.await)
}

/// The node on the SSD, if it is there.
fn on_ssd<W: World>(reader: &Reader<W>, key: &Key) -> Option<OnSsd<W>> {
    Some(OnSsd::new(reader.cache.as_ref()?, key)).filter(OnSsd::is_there)
}

fn parse_directory<W: World>(
    reader: &Reader<W>,
    part: &Part,
    plain: &[u8],
) -> Result<Rc<Directory>, VolumeError> {
    let directory = Directory::parse(part.pages(), plain)
        .map_err(|what| reader.damaged(Kind::MapPart, part.directory.name(), what))?;
    Ok(Rc::new(directory))
}

/// Fetches a leaf's decoded bytes. Uses the prefetched copy in `brought` unless it is corrupt.
async fn fetch_leaf<W: World>(
    reader: &Reader<W>,
    row: &LeafRow,
    brought: Option<Bytes>,
) -> Result<Vec<u8>, VolumeError> {
    if let Some(stored) = brought
        && let Ok(plain) = reader.open(row.target(), stored).await
    {
        return Ok(plain);
    }
    reader.frame(row.target()).await
}

/// Decodes and validates a leaf from its stored bytes.
pub(crate) async fn open_leaf<W: World>(
    reader: &Reader<W>,
    row: &LeafRow,
    stored: Bytes,
) -> Result<Leaf, VolumeError> {
    parse_leaf(reader, row, &reader.open(row.target(), stored).await?)
}

fn parse_leaf<W: World>(
    reader: &Reader<W>,
    row: &LeafRow,
    plain: &[u8],
) -> Result<Leaf, VolumeError> {
    let kind = Kind::MapPart;
    let leaf = Leaf::parse(row.pages, plain);
    let leaf = leaf.map_err(|what| reader.damaged(kind, row.object, what))?;
    if u32::try_from(leaf.len()) == Ok(row.entries) {
        Ok(leaf)
    } else {
        let what = "a leaf's entry count does not match its directory";
        Err(reader.damaged(kind, row.object, what))
    }
}

fn short(hash: &[u8; 32]) -> [u8; 16] {
    *hash.first_chunk().expect("16 of 32")
}
