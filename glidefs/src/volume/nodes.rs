//! Directories and leaves of maps in memory: one bounded cache for all volumes of a shard, where
//! misses for the same node join.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use blockcache::Id;
use bytes::Bytes;
use world::World;
use world::sync::{Semaphore, SemaphorePermit};

use super::VolumeError;
use super::leaf::{Directory, Leaf, LeafRow};
use super::lru::Lru;
use super::reader::{Reader, Volumes};
use super::runs::Part;
use super::sealed::{INDEX_FRAME, Kind};

/// Memory for directories and leaves, per shard. Beyond it, the least recently used are read again.
pub(crate) const NODES_BYTES_MAX: usize = 24 << 20;

/// What a node takes beside its own bytes, about: its key in two trees that are half full, and its allocations. Most of the memory of
/// one that has a few extents, as those of thinly written volumes do.
const ENTRY_BYTES: usize = 3 * size_of::<(Key, Node)>();

/// A part up to this long comes whole with its directory: that takes a tenth of the round trip that its leaves would.
const WHOLE_BYTES_MAX: u32 = 256 << 10;

/// A node by what refers to it: object, frame, and what it was checked against.
type Key = (Id, u32, Option<Checked>);
/// The hash of its bytes, and its first page and its end: who names it for other pages is not given it unchecked.
type Checked = ([u8; 16], u64, u64);

#[derive(Clone, Debug)]
enum Node {
    Directory(Rc<Directory>),
    Leaf(Rc<Leaf>),
    /// What lies before the directory of a short part, as it is stored.
    Leaves(Bytes),
}

#[derive(Debug)]
pub(crate) struct Nodes {
    kept: RefCell<Lru<Key, Node>>,
    /// Being read. Whoever else wants one waits until the semaphore is closed.
    flights: RefCell<BTreeMap<Key, Rc<Semaphore>>>,
}

impl Nodes {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            kept: RefCell::new(Lru::new(bytes_max)),
            flights: RefCell::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.kept.borrow().bytes()
    }

    pub(crate) async fn directory<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Rc<Directory>, VolumeError> {
        let key = directory_key(part);
        let _right = match self.seen(key, Some(&reader.volumes)).await {
            Ok(Node::Directory(directory)) => return Ok(directory),
            Ok(_) => unreachable!("leaves have other keys"),
            Err(right) => right,
        };
        let reference = &part.directory;
        let end = reference.offset.saturating_add(reference.stored);
        let directory = if end <= WHOLE_BYTES_MAX {
            let whole = reader.stored(Kind::MapPart, reference.name(), 0..end);
            let mut leaves = whole.await?;
            let stored = leaves.split_off(reference.offset.min(end) as usize);
            // A copy: the store's buffer may be much longer.
            let node = Node::Leaves(Bytes::copy_from_slice(&leaves));
            let key = leaves_key(Id(reference.id));
            self.keep(key, node, leaves.len());
            let plain = reader.open(reference.target(Kind::MapPart), stored).await?;
            parse_directory(reader, part, &plain)?
        } else {
            read_directory(reader, part).await?
        };
        let node = Node::Directory(Rc::clone(&directory));
        self.keep(key, node, directory.bytes());
        Ok(directory)
    }

    /// The same for who walks through a whole run, and it is not kept. Most such runs are about to be replaced: a volume that
    /// is only written would fill the whole bound with dead directories.
    pub(crate) async fn directory_in_passing<W: World>(
        &self,
        reader: &Reader<W>,
        part: &Part,
    ) -> Result<Rc<Directory>, VolumeError> {
        let kept = self.kept.borrow_mut().get(directory_key(part));
        match kept {
            Some(Node::Directory(directory)) => Ok(directory),
            _ => read_directory(reader, part).await,
        }
    }

    pub(crate) async fn leaf<W: World>(
        &self,
        reader: &Reader<W>,
        row: &LeafRow,
    ) -> Result<Rc<Leaf>, VolumeError> {
        let checked = (row.hash, row.pages.start.0, row.pages.end.0);
        let key = (row.object.id, row.number, Some(checked));
        // What came with its directory does not stand in line behind what the store is asked for.
        let is_brought = self
            .kept
            .borrow_mut()
            .get(leaves_key(row.object.id))
            .is_some();
        let line = (!is_brought).then_some(&*reader.volumes);
        let _right = match self.seen(key, line).await {
            Ok(Node::Leaf(leaf)) => return Ok(leaf),
            Ok(_) => unreachable!("directories have their own frame number"),
            Err(right) => right,
        };
        let leaf = Rc::new(match self.brought(reader, row).await {
            Some(leaf) => leaf,
            None => read_leaf(reader, row).await?,
        });
        let node = Node::Leaf(Rc::clone(&leaf));
        self.keep(key, node, leaf.bytes());
        Ok(leaf)
    }

    fn keep(&self, key: Key, node: Node, bytes: usize) {
        self.kept.borrow_mut().put(key, node, bytes + ENTRY_BYTES);
    }

    /// The leaf, if it came with its directory and is whole. What was damaged on its way is asked for again.
    async fn brought<W: World>(&self, reader: &Reader<W>, row: &LeafRow) -> Option<Leaf> {
        let Node::Leaves(leaves) = self.kept.borrow_mut().get(leaves_key(row.object.id))? else {
            return None;
        };
        let stored = leaves
            .get(row.offset as usize..)?
            .get(..row.stored as usize)?;
        open_leaf(reader, row, leaves.slice_ref(stored)).await.ok()
    }

    /// The node if it is here, or once somebody else has read it; else the right to read it. After
    /// one wait in vain (an error, or it did not fit) everybody reads for himself: a queue of
    /// failing reads one after another would take for ever.
    ///
    /// Who waits for a turn of `line` has no flight yet, or a quiet fork would stand in the line of a flooding one.
    async fn seen<'a>(&'a self, key: Key, line: Option<&'a Volumes>) -> Result<Node, Right<'a>> {
        let (mut turn, mut has_waited) = (None, false);
        // Two turns and one flight at most.
        loop {
            if let Some(node) = self.kept.borrow_mut().get(key) {
                return Ok(node);
            }
            let flight = self.flights.borrow().get(&key).cloned();
            match (flight, line) {
                (Some(flight), _) if !has_waited => {
                    (turn, has_waited) = (None, true);
                    // It has no permits: this returns when it is closed.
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

/// What is held while a node is read.
type Right<'a> = (Option<Landing<'a>>, Option<SemaphorePermit<'a>>);

/// Ends a flight also when its future is dropped half-way.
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

fn directory_key(part: &Part) -> Key {
    let reference = &part.directory;
    let checked = (short(&reference.hash), part.first, part.end);
    (Id(reference.id), INDEX_FRAME, Some(checked))
}

/// Without a hash: each leaf is checked when it is opened.
fn leaves_key(object: Id) -> Key {
    (object, INDEX_FRAME, None)
}

/// Reads a directory past the cache.
async fn read_directory<W: World>(
    reader: &Reader<W>,
    part: &Part,
) -> Result<Rc<Directory>, VolumeError> {
    let bytes = reader.index(Kind::MapPart, &part.directory).await?;
    parse_directory(reader, part, &bytes)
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

/// Reads a leaf past the cache.
async fn read_leaf<W: World>(reader: &Reader<W>, row: &LeafRow) -> Result<Leaf, VolumeError> {
    let stored = row.offset..row.offset + row.stored;
    let bytes = reader.stored(Kind::MapPart, row.object, stored).await?;
    open_leaf(reader, row, bytes).await
}

/// A leaf of which the stored bytes are here.
pub(crate) async fn open_leaf<W: World>(
    reader: &Reader<W>,
    row: &LeafRow,
    stored: Bytes,
) -> Result<Leaf, VolumeError> {
    let kind = Kind::MapPart;
    let bytes = reader.open(row.target(), stored).await?;
    let leaf = Leaf::parse(row.pages, &bytes);
    let leaf = leaf.map_err(|what| reader.damaged(kind, row.object, what))?;
    if u32::try_from(leaf.len()) == Ok(row.entries) {
        Ok(leaf)
    } else {
        let what = "a leaf has not as many entries as its directory says";
        Err(reader.damaged(kind, row.object, what))
    }
}

fn short(hash: &[u8; 32]) -> [u8; 16] {
    *hash.first_chunk().expect("16 of 32")
}
