//! Boot objects in use: laid out when a volume is drained or given up, and got when it is opened, beside its map (rule 28).
//!
//! ```text
//! root -> boot object: its end, with the index and what was read first ─► readers, the cache
//!     |              '-> the rest in a few pieces, at the same time ────► readers, the cache
//!     '-> map index, tail
//! ```
//!
//! Promises: what it gives are the bytes that the map names now, for it is asked by segment and frame; whoever looks
//! something up, or reads it, waits for a boot object that is on its way, and no longer than [`WAIT_MAX`]. One that is
//! gone, late or damaged is one that there is not. Absent: what is worth laying out, and where it is kept.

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

/// Of boot objects in memory, all together, in MiB. Those beyond wait, and their guests read as if there were none.
pub(crate) const ROOM_MIB: usize = 256;
/// From the first request on. A store that takes longer for this may be as slow for single frames, but those are asked
/// for again, and by those who need them.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The end of the object comes by requests of its own, the last bytes alone, so that the guest's first reads do not wait for the
/// others: a connection of 100 MB/s takes 10 ms for a MiB.
const ENDS_BYTES: [u32; 2] = [256 << 10, 1 << 20];
/// Nothing is cut off what is not so many times as long: two pieces share the longest part.
const CUT_FROM: u32 = 4;
/// The rest comes in pieces of at most so much, at the same time: what bounds a wake is what one connection gives.
const PIECE_BYTES_MAX: u32 = 4 << 20;
/// The longest part: what lies across two pieces is whole in the first.
const PART_BYTES_MAX: u32 = (128 << 10) + 16;

// The largest object has room.
const _: () = assert!((ROOM_MIB as u64) << 20 > 2 * BOOT_BYTES_MAX);

/// A boot object on its way, and until its parts are where they are kept.
#[derive(Debug)]
pub struct BootReader<W: World> {
    reader: Reader<W>,
    object: ObjectRef,
    /// One behind the other. The last is the end of the object.
    pieces: Vec<Piece>,
    /// It has room. Nobody waits for one that has none yet.
    has_begun: Cell<bool>,
    room: RefCell<Option<OwnedSemaphorePermit>>,
    index: Arrival<Rc<BootIndex>>,
    /// Its damage was told.
    is_told: Cell<bool>,
    /// It is gone or damaged, and not only late.
    is_spoiled: Cell<bool>,
}

/// What comes by one request.
#[derive(Debug)]
struct Piece {
    start: u32,
    bytes: Arrival<Bytes>,
}

/// Where the pieces of an object begin whose index is at `index`.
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

/// What many may wait for; none if it does not come.
#[derive(Debug)]
struct Arrival<T> {
    value: OnceCell<Option<T>>,
    come: Notify,
}

/// What a volume's pages are now, for a boot object.
#[derive(Clone, Debug)]
pub struct Layout {
    map: Option<ObjectRef>,
    /// In the order that was asked for.
    pub extents: Vec<(Extent, MapLevel)>,
}

/// A boot object beside a [`Layout`]. Of one whose index was never read only the size in the store is known.
#[derive(Clone, Copy, Debug)]
pub struct Worth {
    /// Of its parts.
    pub bytes: u64,
    /// Of those that were written or moved since.
    pub stale_bytes: u64,
    /// Of the layout's bytes, those that it has; a half where that is not known.
    pub useful_bytes: u64,
    /// It has all that the layout has, and spares whoever reads that the map as a new one would.
    pub has_all: bool,
}

impl Layout {
    /// Without zeros.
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
            // Made before the look: what comes in between wakes it.
            let come = self.come.notified();
            if let Some(value) = self.value.get() {
                return value.clone();
            }
            come.await;
        }
    }
}

impl<W: World> BootReader<W> {
    /// Begins to get the boot object that a root names. None if there is none, or it is of a volume that the root does
    /// not name any more.
    pub(crate) fn begin(bucket: &Bucket<W>, root: &Root) -> Option<Rc<Self>> {
        let object = root.boot.as_ref()?.object;
        if object.bytes > 2 * BOOT_BYTES_MAX {
            return None;
        }
        let volumes = Volumes::new(root, bucket.prefix_keys()).ok()?;
        volumes.number(Id(object.volume))?;
        let mut wakes = bucket.wakes.borrow_mut();
        wakes.retain(|it| it.strong_count() > 0);
        // Forks of one image begin together.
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
            // Whoever wanted it is gone.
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

    /// What it holds, once that is known. None if it does not come, or waits for room.
    pub async fn index(&self) -> Option<Rc<BootIndex>> {
        match self.has_begun.get() {
            true => self.index.wait().await,
            false => None,
        }
    }

    /// The same for whoever has time.
    pub async fn arrives(&self) -> Option<Rc<BootIndex>> {
        self.index.wait().await
    }

    /// The bytes of a part, once they are here.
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
            // Its volume has a newer one by now: this is a fork, or a reader of an older root.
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

/// Whatever holds the stored bytes of an index, and more behind them.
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

    /// The same, if what it holds is not known.
    pub fn unknown_boot(&self) -> Option<ObjectRef> {
        self.boot()
            .filter(|_| self.inner.state.borrow().boot.is_none())
    }

    /// Begins to get it, unless it is on its way.
    pub fn wake(&self) -> Option<Rc<BootReader<W>>> {
        let mut wake = self.inner.wake.borrow_mut();
        if wake.is_none() {
            let root = self.inner.state.borrow().stored.root.clone();
            *wake = BootReader::begin(&self.inner.bucket, &root);
        }
        wake.clone()
    }

    /// The one that is on its way.
    pub fn waking(&self) -> Option<Rc<BootReader<W>>> {
        self.inner.wake.borrow().clone()
    }

    /// All of it is where it is kept, as far as it came.
    pub fn awake(&self) {
        self.inner.spoiled_boot.set(self.spoiled_boot());
        self.inner.wake.take();
    }

    fn spoiled_boot(&self) -> Option<ObjectRef> {
        let spoiled = self.waking().filter(|wake| wake.is_spoiled.get());
        let spoiled = spoiled.map(|wake| wake.object);
        spoiled.or(self.inner.spoiled_boot.get())
    }

    /// Whether the boot object brings all of these pages, or has brought them and each extent `is_kept` still. A guess that waits
    /// for nothing: it goes by addresses, whatever was written there since, and an index that is on its way is trusted.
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

    /// Waits for the index of a boot object that is on its way: it spares most look-ups their requests.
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

    /// Learns the index from its stored bytes, which were kept.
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

    /// The stored bytes of the index of the boot object that is on its way, to be kept.
    pub async fn boot_index_bytes(&self) -> Option<Bytes> {
        let wake = self.waking()?;
        let head = wake.pieces.last()?;
        let start = usize::try_from(wake.object.offset - head.start).ok()?;
        let head = head.bytes.wait().await?;
        head.get(start..).map(|_| head.slice(start..))
    }

    /// Some pages of a frame, if a boot object that is on its way has them.
    pub async fn woken(&self, frame: &FrameRef, pages: Range<u32>) -> Option<Bytes> {
        let (wake, index) = self.wait_for_boot().await?;
        let part = index.find(frame.segment, frame.number, &pages)?;
        let bytes = wake.part(&index, &part).await?;
        let page = |number: u32| usize::try_from(u64::from(number) * blockcache::PAGE_BYTES).ok();
        let from = page(pages.start - part.extent.in_frame().start)?;
        let to = from + page(pages.end - pages.start)?;
        bytes.get(from..to).map(|_| bytes.slice(from..to))
    }

    /// Whether the map still names what a part of a boot object has, or a piece of it.
    pub async fn names(&self, part: &BootPart) -> Result<bool, VolumeError> {
        let spot = part.extent.spot.as_ref();
        let frame = spot.map(|spot| (spot.segment, spot.number));
        let now = self.extents(&[part.extent.pages]).await?;
        let mut now = now.iter().filter_map(|extent| extent.spot);
        Ok(now.any(|spot| Some((spot.segment, spot.number)) == frame))
    }

    /// Whether the map has all of these pages there still.
    pub async fn has(&self, extent: &Extent) -> Result<bool, VolumeError> {
        // In pieces, where the index of a boot object answers for some of them.
        let mut now = self.extents(&[extent.pages]).await?.into_iter();
        let whole = now
            .next()
            .and_then(|first| now.try_fold(first, |all, next| all.join(&next)));
        Ok(whole == Some(*extent))
    }

    /// Where these pages are now, as many as one boot object can have.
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
                // Behind a publish the runs may be others than those of `map`, and the tail another than was asked.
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

    /// What the boot object that there is would be to a guest that reads this. None if there is none, or it cannot be read.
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
        // With the next publish a new one would be of a map that is gone as well.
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

    /// Begins a boot object of these pages, or of some of them.
    pub fn begin_boot(&self, layout: &Layout) -> BootBuilder {
        let maker = self.maker(&self.inner.state.borrow());
        let (name, key, compression) = (maker.fresh_name(), maker.key(), maker.compression());
        let extents = layout.extents.iter().map(|(extent, _)| *extent);
        let map = layout.map.map(|map| map.id);
        BootBuilder::new(name, key.as_ref(), compression, map, extents)
    }

    /// [`BootBuilder::push`] beside the shard.
    pub async fn add_to_boot(&self, mut boot: BootBuilder, laid: Vec<BootExtent>) -> BootBuilder {
        let sealing = move || {
            boot.push(laid);
            boot
        };
        self.inner.bucket.world().compute(sealing).await
    }

    /// Its bytes, and how the next publish may name it once it is uploaded.
    pub async fn seal_boot(&self, boot: BootBuilder) -> (Bytes, BootObject) {
        let (body, object) = self.inner.bucket.world().compute(|| boot.finish()).await;
        (body, BootObject(object))
    }

    pub async fn put_boot(&self, body: Bytes, boot: &BootObject) -> Result<(), VolumeError> {
        let maker = self.maker(&self.inner.state.borrow());
        maker.put(Kind::Boot, &boot.0, body).await
    }

    /// The boot object that the last publish did not name any more, to be deleted.
    pub fn take_left_boot(&self) -> Option<BootObject> {
        let left = self.inner.state.borrow_mut().left_boot.take();
        left.map(|left| BootObject(left.object))
    }

    /// Deletes one that no root names, and none will.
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
