//! Builds a boot object when a volume is drained or released, and fetches it in parallel with the map when the volume
//! opens (rule 28).
//!
//! ```text
//! root -> boot object: its end, with the index and what was read first ─► readers, the cache
//!     |              '-> the rest in a few pieces, at the same time ────► readers, the cache
//!     '-> map index, tail
//! ```
//!
//! Data is looked up by segment and frame, so it always matches the current map. Lookups and reads wait for an
//! in-flight boot object for at most [`WAIT_MAX`]. A missing, late or corrupt object is treated as absent. The caller
//! chooses the pages to include and where to cache them.

use std::cell::{Cell, OnceCell, RefCell};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use blockcache::{Id, PageRange};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use world::World;
use world::race::{First, race};
use world::sync::{Notify, OwnedSemaphorePermit};

use crate::format::boot::{
    BOOT_BYTES_MAX, BootBuilder, BootExtent, BootIndex, BootPart, MapLevel, PARTS_MAX,
};
use crate::format::container::{Kind, ObjectRef};
use crate::format::extent::Extent;
use crate::format::name::object_key;
use crate::format::root::Root;
use crate::store::bucket::Bucket;
use crate::store::reader::{Reader, Volumes};
use crate::store::retry;
use crate::{BootObject, FrameRef, Volume, VolumeError};

/// Total memory for boot objects. Further fetches wait, and their guests read on demand.
pub(crate) const ROOM_MIB: usize = 256;
/// Timeout, measured from the first request. Reads of single frames may be just as slow, but the readers that need them
/// retry.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Sizes of separate requests for the end of the object, last piece first, so that the guest's first reads do not wait
/// for the rest. One MiB takes 10 ms on a 100 MB/s connection.
const ENDS_BYTES: [u32; 2] = [256 << 10, 1 << 20];
/// An end piece is split off only if the remainder is over this many times its size, because each split fetches up to
/// `PART_BYTES_MAX` twice.
const CUT_FROM: u32 = 4;
/// The rest is fetched in parallel pieces of at most this size, because per-connection throughput is the bottleneck.
const PIECE_BYTES_MAX: u32 = 4 << 20;
/// Maximum part size. Pieces overlap by this much, so a part that crosses a boundary is complete in the earlier piece.
const PART_BYTES_MAX: u32 = (128 << 10) + 16;

// The largest object must fit in the memory budget.
const _: () = assert!((ROOM_MIB as u64) << 20 > 2 * BOOT_BYTES_MAX);

/// Fetches a boot object and holds it in memory until its parts are cached.
#[derive(Debug)]
pub struct BootReader<W: World> {
    reader: Reader<W>,
    object: ObjectRef,
    /// Sorted by offset. The last piece is the end of the object.
    pieces: Vec<Piece>,
    /// Memory is reserved. Until then, readers do not wait for the object.
    has_begun: Cell<bool>,
    room: RefCell<Option<OwnedSemaphorePermit>>,
    index: Arrival<Rc<BootIndex>>,
    /// An error has already been logged.
    is_told: Cell<bool>,
    /// The object is missing or corrupt, not just late.
    is_spoiled: Cell<bool>,
}

/// The range fetched by one request.
#[derive(Debug)]
struct Piece {
    start: u32,
    bytes: Arrival<Bytes>,
}

/// Start offsets of the pieces of an object whose index is at offset `index`.
fn starts(index: u32) -> Vec<u32> {
    let (mut rest, mut ends) = (index, Vec::new());
    for bytes in ENDS_BYTES {
        if rest > CUT_FROM * bytes {
            rest -= bytes;
            ends.push(rest);
        }
    }
    let count = rest.div_ceil(PIECE_BYTES_MAX).max(1);
    let starts = (0..count).map(|number| rest / count * number);
    starts.chain(ends.into_iter().rev()).collect()
}

/// A one-time result that many tasks can await. `None` means that the fetch failed.
#[derive(Debug)]
struct Arrival<T> {
    value: OnceCell<Option<T>>,
    come: Notify,
}

/// The current locations of the pages selected for a boot object.
#[derive(Clone, Debug)]
pub struct Layout {
    map: Option<ObjectRef>,
    /// In the requested order.
    pub extents: Vec<(Extent, MapLevel)>,
}

/// How well an existing boot object matches a [`Layout`]. If its index was never read, only its stored size is known.
#[derive(Clone, Copy, Debug)]
pub struct Worth {
    /// Total size of the object's parts.
    pub bytes: u64,
    /// Size of the parts that have since been overwritten or moved.
    pub stale_bytes: u64,
    /// Bytes of the layout that the object contains. Estimated at half if unknown.
    pub useful_bytes: u64,
    /// The object covers the whole layout and avoids as many map reads as a new one would.
    pub has_all: bool,
}

impl Layout {
    /// Data size, excluding zero extents.
    pub fn bytes(&self) -> u64 {
        let data = self.extents.iter().filter(|(it, _)| it.spot.is_some());
        data.map(|(extent, _)| extent.pages.bytes()).sum()
    }
}

impl<T: Clone> Arrival<T> {
    fn new() -> Self {
        Self {
            value: OnceCell::new(),
            come: Notify::new(),
        }
    }

    fn set(&self, value: Option<T>) {
        let set = self.value.set(value);
        assert!(set.is_ok(), "it comes once");
        self.come.notify_waiters();
    }

    async fn wait(&self) -> Option<T> {
        loop {
            // Register before checking, to avoid a lost wakeup.
            let come = self.come.notified();
            if let Some(value) = self.value.get() {
                return value.clone();
            }
            come.await;
        }
    }
}

impl<W: World> BootReader<W> {
    /// Starts fetching the root's boot object. Returns `None` if there is none, it is too large, or it belongs to a
    /// volume that the root no longer lists.
    pub(crate) fn begin(bucket: &Bucket<W>, root: &Root) -> Option<Rc<Self>> {
        let object = root.boot.as_ref()?.object;
        if object.bytes > 2 * BOOT_BYTES_MAX {
            return None;
        }
        let volumes = Volumes::new(root, bucket.prefix_keys()).ok()?;
        volumes.number(Id(object.volume))?;
        let mut wakes = bucket.wakes.borrow_mut();
        wakes.retain(|it| it.strong_count() > 0);
        // Forks of one image often start together, so share the fetch.
        let is_same = |it: &Rc<Self>| it.object == object && !it.has_failed();
        if let Some(same) = wakes.iter().filter_map(Weak::upgrade).find(is_same) {
            return Some(same);
        }
        let pieces = starts(object.offset).into_iter().map(|start| Piece {
            start,
            bytes: Arrival::new(),
        });
        let wake = Rc::new(Self {
            reader: Reader {
                bucket: bucket.clone(),
                volumes: Rc::new(volumes),
                cache: None,
                inline: root.content.inline.clone(),
            },
            object,
            pieces: pieces.collect(),
            has_begun: Cell::new(false),
            room: RefCell::default(),
            index: Arrival::new(),
            is_told: Cell::new(false),
            is_spoiled: Cell::new(false),
        });
        wakes.push(Rc::downgrade(&wake));
        let ours = Rc::clone(&wake);
        bucket.world().spawn(async move { ours.bring().await });
        Some(wake)
    }

    fn has_failed(&self) -> bool {
        let is_lost = |piece: &Piece| matches!(piece.bytes.value.get(), Some(None));
        self.is_told.get() || self.pieces.iter().any(is_lost)
    }

    async fn bring(self: Rc<Self>) {
        let mib = u32::try_from(self.object.bytes >> 20).expect("it is not larger than that");
        let room = self.reader.bucket.waking();
        let room = room.acquire_many_owned(mib + 1).await;
        self.room
            .replace(Some(room.expect("nobody closes the semaphore")));
        if Rc::strong_count(&self) == 1 {
            // No volume needs the object any more.
            return;
        }
        self.has_begun.set(true);
        join(self.bring_head(), self.bring_rest()).await;
    }

    async fn bring_head(&self) {
        let head = self.pieces.last().expect("there is one at least");
        let end = self.object.offset + self.object.stored;
        let bytes = self.get(head.start..end).await;
        head.bytes.set(bytes.clone());
        let index = match bytes {
            Some(bytes) => self.parse(head.start, &bytes).await,
            None => None,
        };
        self.index.set(index);
    }

    async fn bring_rest(&self) {
        let pairs = self.pieces.iter().zip(self.pieces.iter().skip(1));
        let bring = pairs.map(|(piece, next)| async {
            let range = piece.start..next.start + PART_BYTES_MAX;
            piece.bytes.set(self.get(range).await);
        });
        join_all(bring).await;
    }

    async fn get(&self, range: Range<u32>) -> Option<Bytes> {
        let got = self
            .reader
            .stored(Kind::Boot, self.object.name(), range.clone());
        let late = self.reader.bucket.world().sleep(WAIT_MAX);
        match race(got, late).await {
            First::Left(Ok(bytes)) => Some(bytes),
            First::Left(Err(error)) => {
                self.tell(&error);
                None
            }
            First::Right(()) => {
                tracing::info!(object = %Id(self.object.id), waited_s = WAIT_MAX.as_secs(), "boot object prefetch is slow; reading on demand");
                None
            }
        }
    }

    async fn parse(&self, from: u32, head: &Bytes) -> Option<Rc<BootIndex>> {
        let start = usize::try_from(self.object.offset - from).ok()?;
        let stored = head.get(start..).map(|_| head.slice(start..))?;
        let index = open_index(&self.reader, &self.object, stored).await;
        index.inspect_err(|error| self.tell(error)).ok()
    }

    /// Waits for the index. Returns `None` if the fetch fails or is still waiting for memory.
    pub async fn index(&self) -> Option<Rc<BootIndex>> {
        match self.has_begun.get() {
            true => self.index.wait().await,
            false => None,
        }
    }

    /// Like [`Self::index`], but also waits for a fetch that has not started.
    pub async fn arrives(&self) -> Option<Rc<BootIndex>> {
        self.index.wait().await
    }

    /// Waits for a part and decodes it.
    pub async fn part(&self, index: &BootIndex, part: &BootPart) -> Option<Bytes> {
        let target = index.target(&self.object, part);
        let mut pieces = self.pieces.iter().rev();
        let piece = pieces.find(|piece| piece.start <= target.offset)?;
        let bytes = piece.bytes.wait().await?;
        let start = usize::try_from(target.offset - piece.start).ok()?;
        let end = start + usize::try_from(target.stored).ok()?;
        let stored = bytes.get(start..end).map(|_| bytes.slice(start..end))?;
        let opened = self.reader.open(target, stored).await;
        let plain = opened.inspect_err(|error| self.tell(error)).ok()?;
        Some(Bytes::from(plain))
    }

    fn tell(&self, error: &VolumeError) {
        if !matches!(error, VolumeError::Store(_)) {
            self.is_spoiled.set(true);
        }
        if self.is_told.replace(true) {
            return;
        }
        match error {
            // Expected for a fork or a reader of an older root: the owning volume has replaced the object.
            VolumeError::Missing { .. } => {
                tracing::debug!(%error, "the boot object no longer exists");
            }
            VolumeError::Store(_) => {
                tracing::info!(%error, "cannot prefetch the boot object; reading on demand");
            }
            _ => {
                tracing::error!(%error, "the boot object cannot be read: the volume is intact and is read on demand; the object is rebuilt when the volume is next released. If this recurs, check the store for corruption");
            }
        }
    }
}

/// Decodes the index at the start of `stored`, ignoring trailing bytes.
async fn open_index<W: World>(
    reader: &Reader<W>,
    object: &ObjectRef,
    stored: Bytes,
) -> Result<Rc<BootIndex>, VolumeError> {
    let damaged = |what| reader.damaged(Kind::Boot, object.name(), what);
    let len = usize::try_from(object.stored).unwrap_or(usize::MAX);
    if stored.len() < len {
        return Err(damaged("its index is truncated"));
    }
    let plain = reader
        .open(object.target(Kind::Boot), stored.slice(..len))
        .await?;
    let index = BootIndex::parse(object, &plain).map_err(damaged)?;
    Ok(Rc::new(index))
}

impl<W: World> Volume<W> {
    /// The boot object that the root names.
    pub fn boot(&self) -> Option<ObjectRef> {
        let state = self.inner.state.borrow();
        state.stored.root.boot.as_ref().map(|boot| boot.object)
    }

    /// The root's boot object, if its index is not loaded.
    pub fn unknown_boot(&self) -> Option<ObjectRef> {
        self.boot()
            .filter(|_| self.inner.state.borrow().boot.is_none())
    }

    /// Starts fetching the boot object, unless a fetch is in progress.
    pub fn wake(&self) -> Option<Rc<BootReader<W>>> {
        let mut wake = self.inner.wake.borrow_mut();
        if wake.is_none() {
            let root = self.inner.state.borrow().stored.root.clone();
            *wake = BootReader::begin(&self.inner.bucket, &root);
        }
        wake.clone()
    }

    /// The boot object fetch in progress.
    pub fn waking(&self) -> Option<Rc<BootReader<W>>> {
        self.inner.wake.borrow().clone()
    }

    /// Ends the fetch. Call this once all received parts are cached.
    pub fn awake(&self) {
        self.inner.spoiled_boot.set(self.spoiled_boot());
        self.inner.wake.take();
    }

    fn spoiled_boot(&self) -> Option<ObjectRef> {
        let spoiled = self.waking().filter(|wake| wake.is_spoiled.get());
        let spoiled = spoiled.map(|wake| wake.object);
        spoiled.or(self.inner.spoiled_boot.get())
    }

    /// Whether the boot object will supply all of `pages`, or has supplied them and `is_kept` still holds for each
    /// extent. This is a non-blocking estimate: it ignores later writes, and returns true while the index is in flight.
    pub fn is_foreseen(&self, pages: PageRange, is_kept: impl Fn(&Extent) -> bool) -> bool {
        if let Some(wake) = self.waking().filter(|wake| wake.has_begun.get()) {
            return match wake.index.value.get() {
                Some(Some(index)) => index.covers(pages, |_| true),
                Some(None) => false,
                None => true,
            };
        }
        let index = self.inner.state.borrow().boot.clone();
        index.is_some_and(|index| index.covers(pages, is_kept))
    }

    /// Waits for the index of an in-flight boot object, which lets most lookups avoid store requests.
    pub(crate) async fn wait_for_boot(&self) -> Option<(Rc<BootReader<W>>, Rc<BootIndex>)> {
        let wake = self.waking()?;
        let index = wake.index().await?;
        self.learn(&wake.object, &index);
        Some((wake, index))
    }

    fn learn(&self, object: &ObjectRef, index: &Rc<BootIndex>) {
        let mut state = self.inner.state.borrow_mut();
        let boot = state.stored.root.boot.as_ref();
        if state.boot.is_none() && boot.is_some_and(|boot| boot.object == *object) {
            state.boot = Some(Rc::clone(index));
        }
    }

    /// Loads the index from a copy of its stored bytes.
    pub async fn recall(
        &self,
        object: &ObjectRef,
        stored: Bytes,
    ) -> Result<Rc<BootIndex>, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let index = open_index(&reader, object, stored).await?;
        self.learn(object, &index);
        Ok(index)
    }

    /// The stored bytes of the in-flight boot object's index, for caching.
    pub async fn boot_index_bytes(&self) -> Option<Bytes> {
        let wake = self.waking()?;
        let head = wake.pieces.last()?;
        let start = usize::try_from(wake.object.offset - head.start).ok()?;
        let head = head.bytes.wait().await?;
        head.get(start..).map(|_| head.slice(start..))
    }

    /// Reads pages of a frame from the in-flight boot object, if it contains them.
    pub async fn woken(&self, frame: &FrameRef, pages: Range<u32>) -> Option<Bytes> {
        let (wake, index) = self.wait_for_boot().await?;
        let part = index.find(frame.segment, frame.number, &pages)?;
        let bytes = wake.part(&index, &part).await?;
        let page = |number: u32| usize::try_from(u64::from(number) * blockcache::PAGE_BYTES).ok();
        let from = page(pages.start - part.extent.in_frame().start)?;
        let to = from + page(pages.end - pages.start)?;
        bytes.get(from..to).map(|_| bytes.slice(from..to))
    }

    /// Whether the map still references any of this part's data.
    pub async fn names(&self, part: &BootPart) -> Result<bool, VolumeError> {
        let spot = part.extent.spot.as_ref();
        let frame = spot.map(|spot| (spot.segment, spot.number));
        let now = self.extents(&[part.extent.pages]).await?;
        let mut now = now.iter().filter_map(|extent| extent.spot);
        Ok(now.any(|spot| Some((spot.segment, spot.number)) == frame))
    }

    /// Whether all pages of `extent` still map to the same location.
    pub async fn has(&self, extent: &Extent) -> Result<bool, VolumeError> {
        // The result is split if the boot index resolves only some of the pages.
        let mut now = self.extents(&[extent.pages]).await?.into_iter();
        let whole = now
            .next()
            .and_then(|first| now.try_fold(first, |all, next| all.join(&next)));
        Ok(whole == Some(*extent))
    }

    /// Looks up the current locations of `wanted`, up to the size limits of a boot object.
    pub async fn lay_out(&self, wanted: &[PageRange]) -> Result<Layout, VolumeError> {
        let map = self.inner.state.borrow().stored.root.content.map;
        let version = self.version();
        let mut extents = Vec::new();
        let mut bytes = 0;
        'all: for pages in wanted {
            for extent in self.extents(&[*pages]).await? {
                bytes += extent.spot.map_or(0, |_| extent.pages.bytes());
                if bytes > BOOT_BYTES_MAX || extents.len() == PARTS_MAX {
                    break 'all;
                }
                let state = self.inner.state.borrow();
                // After a concurrent publish, the runs may differ from `map` and the tail from the one just queried.
                let is_same = self.version() == version;
                let said_by = match is_same && state.tail.within(extent.pages).next().is_none() {
                    true => MapLevel::Runs,
                    false => MapLevel::Tail,
                };
                extents.push((extent, said_by));
            }
        }
        Ok(Layout { map, extents })
    }

    /// Compares the current boot object with `layout`. Returns `None` if it is absent or unreadable.
    pub async fn boot_worth(&self, layout: &Layout) -> Result<Option<Worth>, VolumeError> {
        let Some(object) = self.boot().filter(|it| Some(*it) != self.spoiled_boot()) else {
            return Ok(None);
        };
        let Some(index) = self.inner.state.borrow().boot.clone() else {
            return Ok(Some(Worth {
                bytes: object.bytes,
                stale_bytes: 0,
                useful_bytes: layout.bytes() / 2,
                has_all: false,
            }));
        };
        let wanted = layout.extents.iter();
        let useful_bytes = wanted.clone().map(|(it, _)| index.bytes_of(it)).sum();
        let needs_runs = wanted.clone().any(|(_, by)| *by == MapLevel::Runs);
        // With pending edits, the next publish would outdate a new object's map too.
        let spares_map = !needs_runs || self.has_edits() || index.is_of(layout.map.as_ref());
        let mut worth = Worth {
            bytes: 0,
            stale_bytes: 0,
            useful_bytes,
            has_all: useful_bytes == layout.bytes() && spares_map,
        };
        for extent in index.extents().filter(|extent| extent.spot.is_some()) {
            worth.bytes += extent.pages.bytes();
            if !self.has(&extent).await? {
                worth.stale_bytes += extent.pages.bytes();
            }
        }
        Ok(Some(worth))
    }

    /// Starts building a boot object for all or part of `layout`.
    pub fn begin_boot(&self, layout: &Layout) -> BootBuilder {
        let maker = self.maker(&self.inner.state.borrow());
        let (name, key, compression) = (maker.fresh_name(), maker.key(), maker.compression());
        let extents = layout.extents.iter().map(|(extent, _)| *extent);
        let map = layout.map.map(|map| map.id);
        BootBuilder::new(name, key.as_ref(), compression, map, extents)
    }

    /// Runs [`BootBuilder::push`] off the shard thread.
    pub async fn add_to_boot(&self, mut boot: BootBuilder, laid: Vec<BootExtent>) -> BootBuilder {
        let sealing = move || {
            boot.push(laid);
            boot
        };
        self.inner.bucket.world().compute(sealing).await
    }

    /// Returns the object's bytes and the reference to publish after uploading them.
    pub async fn seal_boot(&self, boot: BootBuilder) -> (Bytes, BootObject) {
        let (body, object) = self.inner.bucket.world().compute(|| boot.finish()).await;
        (body, BootObject(object))
    }

    pub async fn put_boot(&self, body: Bytes, boot: &BootObject) -> Result<(), VolumeError> {
        let maker = self.maker(&self.inner.state.borrow());
        maker.put(Kind::Boot, &boot.0, body).await
    }

    /// Takes the boot object that the last publish replaced, for deletion.
    pub fn take_left_boot(&self) -> Option<BootObject> {
        let left = self.inner.state.borrow_mut().left_boot.take();
        left.map(|left| BootObject(left.object))
    }

    /// Deletes a boot object. No current or future root may reference it.
    pub async fn delete_boot(&self, boot: &BootObject) -> Result<(), VolumeError> {
        let (bucket, name) = (&self.inner.bucket, boot.0.name());
        let volume = self.inner.name.as_str();
        let key = object_key(volume, Kind::Boot.folder(), name.epoch, name.id);
        Ok(retry::delete(bucket.world(), bucket.store(), &key).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_are_of_one_size_and_the_end_comes_by_itself() {
        const KIB: u32 = 1 << 10;
        assert_eq!(starts(0), [0]);
        assert_eq!(starts(1024 * KIB), [0], "a small one comes whole");
        assert_eq!(starts(4096 * KIB), [0, 3840 * KIB]);
        let long = [0, 2986, 5973, 8960, 9984].map(|kib| kib * KIB);
        let found = starts(10 * 1024 * KIB);
        let off = found
            .iter()
            .zip(long)
            .map(|(found, wanted)| found.abs_diff(wanted));
        assert_eq!(found.len(), long.len());
        assert!(off.max() < Some(KIB), "{found:?}");
        for index in (1024 * KIB + 1..64 * 1024 * KIB).step_by(777_777) {
            let starts = starts(index);
            let lengths = starts.windows(2).map(|pair| pair[1] - pair[0]);
            let longest = lengths.max().expect("two pieces at least");
            assert!(
                longest <= PIECE_BYTES_MAX + 16,
                "{longest} bytes of {index}"
            );
            assert_eq!(starts.last(), Some(&(index - ENDS_BYTES[0])));
        }
    }
}
