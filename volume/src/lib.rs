//! A volume in the object store: its root, map and segments.
//!
//! Each shard has one [`Bucket`] for the prefix, and each open export has one [`Volume`]. Only the root is mutable, and
//! only by compare-and-swap. So the store holds an exact cut after any crash (promise 3), and one of two competing
//! writers is fenced (promise 4). Every byte read is bound to its location by a hash, and by AEAD if a password is set
//! (promise 5).
//!
//! ```text
//! root -> tail: up to 64 segments, one extent map in memory          map/tail.rs
//!      -> map index -> runs -> parts -> leaves, read on demand       map/{runs,leaf,node_cache}.rs
//!                                        │
//!                        segments: frames of pages                   format/{segment,container}.rs
//! ```
//!
//! In a group (`group.rs`), one object holds the roots of several volumes. `store/root_swap.rs` resolves where a root
//! is stored.
//!
//! Decision logic does no I/O (`map/{merge,runs,tail}.rs`, `format/`). I/O is in modules such as `store/`,
//! `group/members.rs` and `map/{lookup,compact}.rs`. Data caching belongs to `blockcache`; `gc/cache_transfer.rs` only
//! feeds it. Ownership and publishing never depend on a clock.

mod crypto;
mod error;
mod format;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gc;
mod group;
mod inline;
pub mod journal;
mod lineage;
mod map;
mod prefetch;
mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use blockcache::{Cache, Epoch, Id, PageRange, Seq};
use bytes::Bytes;
use world::sync::Semaphore;
use world::{ETag, UnixTime, World};

/// A bug that a test build injects to violate one rule.
#[cfg(feature = "planted")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Rule 13: a failed precondition counts as fencing, without reading back whose write won.
    OwnConflict,
    /// Rule 20: the collector uses pins that it listed before the root was published.
    ListBeforePublish,
    /// Rule 20: a fork reads the root before it writes its pin.
    PinAfterRoot,
    /// Rule 20: a volume is purged while still needed.
    PurgeHeld,
    /// Rule 20: flattening drops ancestors that snapshots or readers still need.
    FlattenBlind,
    /// Rule 21: every unreferenced object is swept, regardless of epoch.
    SweepByAge,
    /// Rule 21: a tombstoned volume is swept, although its root references nothing.
    SweepTombstone,
    /// Rule 30: a reader accepts group members read at different times.
    ReadsApart,
    /// Rule 30: taking a group raises only the requested member's epoch.
    EpochOfOne,
    /// Rule 30: a member of a forming group is taken without aborting the group.
    OpensForming,
}

pub use crypto::keyring::{KeyringCost, SlotView};
pub use crypto::rotation::{DataKeyView, NewDataKey, Renewal};
pub use crypto::slots::{Changed, InUse, KeyChange, Keyslots};
pub use error::VolumeError;
pub use format::boot::{BOOT_BYTES_MAX, BootBuilder, BootExtent, BootIndex, BootPart};
pub use format::compression::Compression;
pub use format::hint::Hint;
pub use format::limits::{BURST_MS_DEFAULT, BURST_MS_MAX, BYTES_PER_S_MIN, Limits};
pub use format::name::VolumeName;
pub use format::root::{FORMAT_INLINE, SNAPSHOTS_MAX};
pub use format::segment::{SEGMENT_BYTES_MAX, SEGMENT_ENTRIES_MAX};
pub use gc::audit::Audit;
pub use gc::collect::{Collected, Deletes};
pub use gc::ledger::Totals;
pub use gc::maintenance::{MaintenanceConfig, MaintenanceReport};
pub use gc::purge::Purged;
pub use gc::repack::Repacked;
pub use gc::space::Space;
pub use gc::sweep::{KeptAll, Scope, Swept};
pub use group::fork::GroupFork;
pub use group::members::Members;
pub use group::members::{Alone, Beside, Taker};
pub use group::membership::Form;
pub use group::{GROUP_MEMBERS_MAX, GROUP_MEMBERS_MIN, GroupState, GroupView, MemberView};
pub use lineage::flatten::Flattened;
pub use lineage::fork::Born;
pub use lineage::fork::{Fork, ForkView};
pub use lineage::read_pins::{RENEW_AFTER, ReadPin};
pub use lineage::restore::Restore;
pub use lineage::snapshots::{SnapshotChange, SnapshotView};
pub use lineage::snapshots::{fork_snapshot, is_of_fork};
pub use map::lookup::SHORT_LOOKUP_PAGES_MAX;
pub use map::offline::OfflineMap;
pub use prefetch::boot::{BootReader, Layout, Worth};
pub use prefetch::hot_set::{HotBlock, HotSet};
pub use prefetch::recent::{in_place, openings, span_bytes, together};
pub use store::backup::{BackupOptions, BackupReport};
pub use store::bucket::IF_MATCH_HINT;
pub use store::bucket::{Bucket, BucketConfig, FoundName, Looked, Prefix, versions_hint};
pub use store::files::Files;
pub use store::metered::Metered;
pub use store::publish::Published;
pub use store::repair::{LostWrites, Repair, RepairReport};
pub use store::scrub::{Damage, Scrub};
pub use store::verify::{DamagedRange, VerifyReport};

pub use format::container::ObjectRef;
use format::container::{Frame, Hash, Kind, Target};
use format::extent::ObjectName;
pub use format::extent::{Extent, FRAME_PAGES_MAX};
use format::root::{Boot, Stored, TailSegment};
use format::segment::Sealed;
use gc::collect::Round;
use gc::ledger::{ObjectId, Tally};
use lineage::flatten::Flattening;
use lineage::pins::PinCache;
use map::reserved_runs::ReservedRuns;
use map::runs::{Edit, Map, Shape};
use map::tail::Tail;
use map::writer::Maker;
pub use prefetch::sample::{Point, Sample};
use store::bucket::Loaded;
use store::buffer_pool::Loan;
use store::reader::{Reader, Volumes};

/// Size of the VM uid range. A VM runs as the first uid plus its placement generation modulo this value, so an escaped
/// guest can access only its own placement's disks.
pub const GUESTS_MAX: u32 = 0x0fff_0000;

/// Public view of a root. Omits the map pointer, tail and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootView {
    pub volume: Id,
    pub name: String,
    pub size_bytes: u64,
    pub epoch: Epoch,
    pub state: VolumeState,
    /// The server allowed to publish: its cache id, and a host name for display.
    pub owner: Option<Owner>,
    /// The latest orchestrator placement applied, or 0 if none (rule 19).
    pub generation: u64,
    /// The volume that it was forked from.
    pub parent: Option<String>,
    pub cut: Seq,
    /// The epoch whose owner published the cut (it may be older than `epoch`).
    pub cut_epoch: Epoch,
    pub cut_time: UnixTime,
    /// Identifies the last change.
    pub nonce: Id,
    /// The last change before the most recent publisher took ownership.
    pub before_taken: Option<Change>,
    /// ETag of the authoritative root object: the volume's or its group's.
    pub etag: ETag,
    /// The volume's group. `None` while the group is forming and after it is dissolved.
    pub group: Option<GroupName>,
    /// Client I/O rate limits.
    pub limits: Limits,
}

/// A root change and the cut that resulted from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub nonce: Id,
    pub cut: Seq,
}

/// Identifies a member's group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupName {
    pub id: Id,
    /// Display name.
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cache: Id,
    pub host: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeState {
    Open,
    Detached,
    Pending,
    Suspended,
    Deleted,
}

/// A handle to an open volume. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Volume<W: World> {
    inner: Rc<Inner<W>>,
}

#[derive(Debug)]
struct Inner<W: World> {
    bucket: Bucket<W>,
    name: VolumeName,
    state: RefCell<Now>,
    /// One change of the root at a time.
    publishing: Semaphore,
    /// One fold or merge at a time.
    compacting: Semaphore,
    aside: Rc<ReservedRuns>,
    /// One round of the collector at a time.
    collecting: Semaphore,
    pins: PinCache,
    /// Repacking skips the segments that existed at this cut, because a snapshot or pin would keep them beside the copy.
    held_until: Cell<Option<u64>>,
    /// Objects that this handle created or is creating, and that no root is known to reference.
    fresh: Fresh,
    /// One pass of [`Volume::tidy`] at a time.
    tidying: Semaphore,
    /// The boot object prefetch in progress.
    wake: RefCell<Option<Rc<BootReader<W>>>>,
    /// A boot object that was found to be gone or damaged.
    spoiled_boot: Cell<Option<ObjectRef>>,
    /// The cache for the volume's frames, if it is exported.
    cache: OnceCell<Cache<W>>,
    /// Number of client reads that resolved to a frame through this handle.
    frame_reads: Cell<u64>,
    offline: map::offline::Saved,
    /// If set, replaces the root's durability at each publish.
    staged_durability: Cell<Option<Option<journal::DurabilitySetting>>>,
    inlining: inline::Inlining,
    staged_map: RefCell<Option<store::publish::StagedMap>>,
}

/// Newly allocated object names.
type Fresh = Rc<RefCell<BTreeMap<ObjectId, ObjectName>>>;

/// This handle's view of the volume's current state.
#[derive(Debug)]
struct Now {
    stored: Stored,
    volumes: Rc<Volumes>,
    map: Map,
    tail: Tail,
    /// Finished map edits awaiting the next publish.
    edits: Vec<Edit>,
    /// Sizes of deleted objects that the ledger still lists.
    gone: BTreeMap<ObjectId, u64>,
    round: Round,
    flattening: Flattening,
    hold: Hold,
    /// The store confirmed ownership when this handle took or published the volume. Required for deletes (rule 14).
    is_proved: bool,
    /// An epoch that ended without a detach and may have left orphaned uploads.
    leavings: Option<Epoch>,
    /// Number of root and map changes.
    installs: u64,
    /// Index of the root's boot object, if known.
    boot: Option<Rc<BootIndex>>,
    /// The previous boot object, which the root no longer references.
    left_boot: Option<Boot>,
    /// The snapshot that this handle reads.
    snapshot: Option<[u8; 16]>,
}

impl Now {
    /// Whether all objects of the root's epoch belong to this handle. True while it owns the volume, and after release
    /// until another owner takes over.
    fn is_own(&self) -> bool {
        let is_given_up = self.stored.root.state == format::root::State::Detached;
        self.is_proved && (self.hold == Hold::Held || is_given_up)
    }
}

/// Whether this handle may publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hold {
    Free,
    Held,
}

/// Where the data of a page range is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// Nothing was ever written, or it was trimmed.
    Zero,
    /// In a frame; `skip` pages of it come before the first page of the range.
    Frame { frame: FrameRef, skip: u32 },
}

/// Everything needed to fetch and verify one frame of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameRef {
    /// The segment's id and the frame's number: the key of the fill cache.
    pub segment: Id,
    pub number: u32,
    /// The volume pages that the frame was written for.
    pub pages: PageRange,
    pub epoch: Epoch,
    /// Byte range within the segment.
    pub bytes: Range<u64>,
    /// Index into the root's volume list: 0 is the volume itself, the rest are ancestors.
    pub volume: u16,
    pub codec: u8,
    /// BLAKE3 of the stored bytes, first half.
    pub hash: [u8; 16],
}

impl FrameRef {
    /// Whether an extent of any volume points into this frame.
    pub fn holds(&self, extent: &Extent) -> bool {
        extent.spot.is_some_and(|it| {
            let pages = it.frame_range(extent.pages.start);
            (it.segment.id, it.number, pages, it.hash)
                == (self.segment, self.number, self.pages, self.hash)
        })
    }
}

/// A frame to be stored: whole pages of the volume, at most 128 KiB.
#[derive(Clone, Debug)]
pub struct PlainFrame {
    pub pages: PageRange,
    pub content: FrameContent,
}

#[derive(Clone, Debug)]
pub enum FrameContent {
    Data(Bytes),
    /// Zeroes the pages. Costs an entry but no data, and may exceed the frame size limit.
    Zero,
}

/// An uploaded segment that no root references yet.
#[derive(Clone, Debug)]
pub struct Uploaded {
    reference: ObjectRef,
    extents: Rc<[Extent]>,
    /// Set if the segment is only sealed, to be published inline.
    body: Option<Bytes>,
}

impl Uploaded {
    /// Size of the stored object.
    pub fn bytes(&self) -> u64 {
        self.reference.bytes
    }

    /// The segment's tail entry, given the first cut that references it.
    fn in_tail(&self, cut: u64) -> TailSegment {
        let data = self.extents.iter().filter(|extent| extent.spot.is_some());
        TailSegment {
            object: self.reference,
            birth: cut,
            pages: data.map(|extent| extent.pages.pages()).sum(),
        }
    }
}

/// A change of the root.
#[derive(Clone, Debug)]
pub struct Publish {
    pub nonce: Id,
    /// Nonces of this log's publish attempts that may still succeed.
    pub ours: Vec<Id>,
    pub cut: Seq,
    pub segments: Vec<Uploaded>,
    /// New size (growth only). Here and in `state` and `limits`, `None` means unchanged.
    pub size_bytes: Option<u64>,
    pub state: Option<VolumeState>,
    pub limits: Option<Limits>,
    /// Generation of the requesting placement. Ignored if lower than the root's.
    pub generation: Option<u64>,
    /// Applied in order, at the cut.
    pub snapshots: Vec<SnapshotChange>,
    /// New key for objects encrypted after this publish.
    pub data_key: Option<NewDataKey>,
    /// If set, replaces the root's boot object.
    pub boot: Option<BootObject>,
}

/// An uploaded boot object that no root references yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootObject(pub ObjectRef);

impl<W: World> Volume<W> {
    fn new(bucket: Bucket<W>, name: VolumeName, loaded: Loaded, hold: Hold) -> Self {
        let now = Now {
            stored: loaded.stored,
            volumes: loaded.volumes,
            map: loaded.map,
            tail: loaded.tail,
            edits: Vec::new(),
            gone: BTreeMap::new(),
            round: Round::default(),
            flattening: Flattening::default(),
            hold,
            is_proved: hold == Hold::Held,
            leavings: None,
            installs: 0,
            boot: None,
            left_boot: None,
            snapshot: None,
        };
        let inner = Inner {
            bucket,
            name,
            state: RefCell::new(now),
            publishing: Semaphore::new(1),
            compacting: Semaphore::new(1),
            aside: Rc::default(),
            collecting: Semaphore::new(1),
            pins: PinCache::default(),
            held_until: Cell::new(None),
            fresh: Fresh::default(),
            tidying: Semaphore::new(1),
            wake: RefCell::default(),
            spoiled_boot: Cell::new(None),
            cache: OnceCell::new(),
            frame_reads: Cell::new(0),
            offline: map::offline::Saved::default(),
            staged_durability: Cell::new(None),
            inlining: inline::Inlining::default(),
            staged_map: RefCell::default(),
        };
        Self {
            inner: Rc::new(inner),
        }
    }

    /// The root as last read or published.
    pub fn root(&self) -> RootView {
        let now = self.inner.state.borrow();
        now.stored.root.view(&now.stored.etag)
    }

    /// A read-only handle fixed at the current published cut. Only a snapshot or pin protects its data from garbage
    /// collection.
    pub fn frozen(&self) -> Self {
        let loaded = {
            let now = self.inner.state.borrow();
            Loaded {
                stored: now.stored.clone(),
                volumes: Rc::clone(&now.volumes),
                map: now.map.clone(),
                tail: now.tail.clone(),
            }
        };
        let (bucket, name) = (self.inner.bucket.clone(), self.inner.name.clone());
        Self::new(bucket, name, loaded, Hold::Free)
    }

    /// A counter that changes with the map. After a change, earlier lookup results may point to deleted objects.
    pub fn version(&self) -> u64 {
        self.inner.state.borrow().installs
    }

    /// Stored bytes that the map references or used to reference. Tail segments count as live.
    pub fn totals(&self) -> Totals {
        let state = self.inner.state.borrow();
        let tail = &state.stored.root.content.tail;
        let own = tail
            .iter()
            .filter(|it| it.object.volume == state.stored.root.volume);
        let tail_bytes: u64 = own.map(|it| it.object.bytes).sum();
        let dead = state.dead();
        Totals {
            named_bytes: dead.named_bytes + tail_bytes,
            live_bytes: dead.live_bytes + tail_bytes,
            ..dead
        }
    }

    /// Whether map edits or flattening results await the next publish.
    pub fn has_edits(&self) -> bool {
        let state = self.inner.state.borrow();
        !state.edits.is_empty()
            || state.must_forget()
            || state.flattening.has_news()
            || inline::inherits_inline(&state.stored.root)
    }

    #[cfg(test)]
    pub(crate) fn stored(&self) -> Stored {
        self.inner.state.borrow().stored.clone()
    }

    /// Resolves pages to their sources, as ordered ranges that cover `pages`, all from one cut. Loads map nodes that
    /// are not in memory.
    pub async fn lookup(&self, pages: PageRange) -> Result<Vec<(PageRange, Source)>, VolumeError> {
        self.lookup_among(&[pages]).await
    }

    /// Like [`Self::lookup`] for several sorted, nearby ranges, so that they wait for shared leaves only once.
    pub async fn lookup_among(
        &self,
        wanted: &[PageRange],
    ) -> Result<Vec<(PageRange, Source)>, VolumeError> {
        let extents = self.extents(wanted).await?;
        let reader = self.reader(&self.inner.state.borrow());
        let mut sources: Vec<(PageRange, Source)> = Vec::with_capacity(extents.len());
        for pages in wanted {
            let mut covered = pages.start;
            for extent in &extents[extents.partition_point(|it| it.pages.end <= pages.start)..] {
                let Some(run) = extent.pages.overlap(*pages) else {
                    break;
                };
                assert_eq!(run.start, covered, "a lookup covers {pages} without gaps");
                covered = run.end;
                let source = source(&reader, &extent.part(run.start.0, run.end.0))?;
                match sources.last_mut() {
                    Some((before, Source::Zero))
                        if source == Source::Zero && before.end == run.start =>
                    {
                        before.end = run.end;
                    }
                    _ => sources.push((run, source)),
                }
            }
            assert_eq!(covered, pages.end, "a lookup covers {pages} to its end");
        }
        Ok(sources)
    }

    /// The frame that holds one of this volume's extents. `None` for zeros.
    pub fn frame_of(&self, extent: &Extent) -> Option<FrameRef> {
        match source(&self.reader(&self.inner.state.borrow()), extent).ok()? {
            Source::Frame { frame, .. } => Some(frame),
            Source::Zero => None,
        }
    }

    /// The volume whose directory stores `frame`, which must come from a lookup on this volume.
    pub fn maker_of(&self, frame: &FrameRef) -> Id {
        let maker = self.inner.state.borrow().volumes.id(frame.volume);
        maker.expect("the look-up found it in the list")
    }

    /// The name of [`Self::maker_of`].
    pub fn maker_name(&self, frame: &FrameRef) -> Option<String> {
        self.inner
            .state
            .borrow()
            .volumes
            .name(frame.volume)
            .map(str::to_owned)
    }

    /// Non-blocking lookup of a few pages. Passes their extents to `takes` in order. Returns false as soon as `takes`
    /// does, or a needed map node is not in memory.
    pub fn lookup_now(&self, pages: PageRange, mut takes: impl FnMut(Extent) -> bool) -> bool {
        let now = self.inner.state.borrow();
        let mut found = |extent: Extent| {
            if let Some(spot) = extent.spot {
                // A corrupt map could otherwise expose an unrelated volume's cached frame.
                now.volumes.number(spot.segment.volume)?;
            }
            takes(extent).then_some(())
        };
        let nodes = self.inner.bucket.nodes();
        map::lookup::from_memory(nodes, (&now.tail, &now.map.runs), pages, &mut found).is_some()
    }

    /// Sorted extents that cover `wanted` and may extend into the gaps between its ranges.
    async fn extents(&self, wanted: &[PageRange]) -> Result<Vec<Extent>, VolumeError> {
        let Some((first, last)) = wanted.first().zip(wanted.last()) else {
            return Ok(Vec::new());
        };
        let pages = PageRange::new(first.start.0, last.end.0);
        if self.inner.wake.borrow().is_some() {
            Box::pin(self.wait_for_boot()).await;
        }
        let mut found = Vec::new();
        let takes = |extent| {
            found.push(extent);
            true
        };
        if pages.pages() <= SHORT_LOOKUP_PAGES_MAX && self.lookup_now(pages, takes) {
            return Ok(found);
        }
        let (reader, runs, known) = {
            let now = self.inner.state.borrow();
            let (mut known, map) = (Vec::new(), now.stored.root.content.map.as_ref());
            map::lookup::add(wanted, &mut known, |gap| now.tail.within(gap));
            if let Some(boot) = &now.boot {
                map::lookup::add(wanted, &mut known, |gap| boot.said_by_runs(map, gap));
            }
            (self.reader(&now), now.map.runs.clone(), known)
        };
        Box::pin(map::lookup::complete(&reader, &runs, wanted, known)).await
    }

    /// Gets, checks and decodes a frame: `frame.pages.bytes()` bytes.
    pub async fn fetch(&self, frame: &FrameRef) -> Result<Bytes, VolumeError> {
        let reader = self.reader(&self.inner.state.borrow());
        let plain = reader.frame(target(&reader, frame)).await?;
        Ok(Bytes::from(plain))
    }

    /// Borrows from the buffer pool for a segment whose frames are about to be read.
    pub fn loan(&self) -> Loan {
        self.inner.bucket.bodies().lend()
    }

    /// Compresses and seals frames as one segment. The frames must be disjoint, and within
    /// [`SEGMENT_ENTRIES_MAX`] and [`SEGMENT_BYTES_MAX`].
    pub async fn seal(&self, frames: Vec<PlainFrame>, loan: Loan) -> (Sealed, Loan) {
        (
            self.inner
                .bucket
                .world()
                .compute(self.sealing(frames, &loan))
                .await,
            loan,
        )
    }

    /// Like [`Volume::seal`], but uses only idle CPU time until `is_urgent`.
    pub async fn seal_when_idle(
        &self,
        frames: Vec<PlainFrame>,
        loan: Loan,
        is_urgent: impl Fn() -> bool,
    ) -> (Sealed, Loan) {
        match self
            .inner
            .bucket
            .world()
            .compute_when_idle(|| self.sealing(frames.clone(), &loan), is_urgent)
            .await
        {
            Some(sealed) => (sealed, loan),
            None => self.seal(frames, loan).await,
        }
    }

    /// Each call takes a new object name, so an abandoned run shares no key with the next.
    fn sealing(
        &self,
        frames: Vec<PlainFrame>,
        loan: &Loan,
    ) -> impl FnOnce() -> Sealed + Send + use<W> {
        assert!(!frames.is_empty(), "a segment without frames");
        let maker = self.maker(&self.inner.state.borrow());
        let (name, compression) = (maker.fresh_name(), maker.compression());
        let key = maker.key();
        let room = loan.room();
        move || format::segment::seal(name, key.as_ref(), compression, frames, room)
    }

    /// Uploads a segment, with bounded retries of transient errors. The id of a failed upload is not reused.
    pub async fn put(&self, (sealed, loan): (Sealed, Loan)) -> Result<Uploaded, VolumeError> {
        let maker = self.maker(&self.inner.state.borrow());
        let body = sealed.body.clone();
        maker.put(Kind::Segment, &sealed.reference, body).await?;
        loan.give_back(sealed.body);
        Ok(Uploaded {
            reference: sealed.reference,
            extents: sealed.extents.into(),
            body: None,
        })
    }

    /// [`Self::seal`] followed by [`Self::put`].
    pub async fn upload(&self, frames: Vec<PlainFrame>) -> Result<Uploaded, VolumeError> {
        let sealed = self.seal(frames, self.loan()).await;
        self.put(sealed).await
    }

    fn reader(&self, now: &Now) -> Reader<W> {
        Reader {
            bucket: self.inner.bucket.clone(),
            volumes: Rc::clone(&now.volumes),
            cache: self.inner.cache.get().cloned(),
            inline: now.stored.root.content.inline.clone(),
        }
    }

    fn maker(&self, now: &Now) -> Maker<W> {
        Maker {
            bucket: self.inner.bucket.clone(),
            name: self.inner.name.to_string(),
            volume: Id(now.stored.root.volume),
            epoch: Epoch(now.stored.root.epoch),
            volumes: Rc::clone(&now.volumes),
            fresh: Rc::clone(&self.inner.fresh),
            made: Fresh::default(),
            cache: self
                .inner
                .cache
                .get()
                .filter(|_| self.inner.frame_reads.get() > 0 || self.inner.offline.is_enabled.get())
                .cloned(),
        }
    }
}

impl Now {
    /// Ledger totals, excluding dead objects that are already deleted.
    fn dead(&self) -> Totals {
        let totals = self.map.ledger.totals();
        let gone: u64 = self.gone.values().sum();
        Totals {
            dead_objects: totals.dead_objects.saturating_sub(self.gone.len() as u64),
            dead_bytes: totals.dead_bytes.saturating_sub(gone),
            ..totals
        }
    }

    /// The runs and tail after applying the pending edits, and the tallies of those edits.
    fn shape(&self) -> (Shape, Vec<&Tally>) {
        let mut shape = Shape {
            runs: self.map.runs.clone(),
            tail: self.tail.segments().copied().collect(),
        };
        let mut tallies = Vec::with_capacity(self.edits.len());
        for edit in &self.edits {
            if shape.apply(edit) {
                tallies.push(edit.tally());
            }
        }
        (shape, tallies)
    }
}

/// Locates a frame within its segment.
fn target<W: World>(reader: &Reader<W>, frame: &FrameRef) -> Target {
    let volume = reader.volumes.id(frame.volume);
    let volume = volume.expect("a frame is fetched through the volume that looked it up");
    let stored = frame.bytes.end.saturating_sub(frame.bytes.start);
    let place = (u32::try_from(frame.bytes.start), u32::try_from(stored));
    let (Ok(offset), Ok(stored)) = place else {
        panic!("a frame is fetched as it was looked up, and lies below 4 GiB");
    };
    Target {
        kind: Kind::Segment,
        object: ObjectName {
            volume,
            epoch: frame.epoch,
            id: frame.segment,
        },
        offset,
        stored,
        frame: Frame {
            number: frame.number,
            pages: frame.pages,
            codec: frame.codec,
            plain: format::segment::plain_len(frame.pages),
        },
        hash: Hash::Half(frame.hash),
    }
}

fn source<W: World>(reader: &Reader<W>, extent: &Extent) -> Result<Source, VolumeError> {
    let Some(spot) = extent.spot else {
        return Ok(Source::Zero);
    };
    let segment = spot.segment;
    let volume = reader.volumes.number(segment.volume);
    let Some(volume) = volume else {
        let what = "it refers to a volume not listed in the root";
        return Err(reader.damaged(Kind::Segment, segment, what));
    };
    let start = u64::from(spot.offset);
    let frame = FrameRef {
        segment: segment.id,
        number: spot.number,
        pages: spot.frame_range(extent.pages.start),
        epoch: segment.epoch,
        bytes: start..start + u64::from(spot.stored),
        volume,
        codec: spot.codec,
        hash: spot.hash,
    };
    let skip = u32::from(spot.skip);
    Ok(Source::Frame { frame, skip })
}
