//! A volume in the object store: its root, its map, its segments (DESIGN sections 5 and 6).
//!
//! One [`Bucket`] per shard stands for the prefix; one [`Volume`] per open export. Everything in
//! the store is immutable but the root, and the root changes only by compare-and-swap: so whatever
//! dies, the store holds an exact cut (promise 3), and of two writers one is fenced (promise 4).
//! Every byte read is bound to its place by hash, and by AEAD where a password is set (promise 5).
//!
//! ```text
//! root -> tail: up to 64 segments, one extent map in memory          tail.rs
//!      -> map index -> runs -> parts -> leaves, read when needed     runs.rs leaf.rs nodes.rs
//!                                        |
//!                        segments: frames of pages                   segment.rs sealed.rs
//! ```
//!
//! Volumes may be changed together, as a group (`group.rs`): then one object holds the roots of all, and only `home.rs`
//! knows where a root lies.
//!
//! Deciding is pure (`merge.rs`, `runs.rs`, `tail.rs`, all formats); acting is `bucket.rs`, `home.rs`, `members.rs`,
//! `publish.rs`, `lookup.rs`, `compact.rs`. Deliberately absent: any cache of data (blockcache; `warmth.rs` only feeds it),
//! any clock that decides, deletion of anything.

mod crypto;
mod error;
mod format;
mod gc;
mod group;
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

/// Which rule of the store a build for tests breaks.
#[cfg(feature = "planted")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Rule 13: a failed condition is taken for a fence, and nobody reads back whose write it was.
    OwnConflict,
    /// Rule 20: the collector goes by pins that it listed before the root was published.
    ListBeforePublish,
    /// Rule 20: the forker reads the root first, and pins then.
    PinAfterRoot,
    /// Rule 20: a volume is purged whoever needs it.
    PurgeHeld,
    /// Rule 20: a volume that is flat lets go of others, whoever reads what it was.
    FlattenBlind,
    /// Rule 21: whatever the root does not name is swept.
    SweepByAge,
    /// Rule 21: also of a tombstone, which names nothing.
    SweepTombstone,
    /// Rule 30: a reader believes what it read of the members of a group at several moments.
    ReadsApart,
    /// Rule 30: whoever takes a group raises the epoch of the member that was asked for alone.
    EpochOfOne,
    /// Rule 30: a member of a group that is forming changes hands, and that is not given up.
    OpensForming,
}

pub use crypto::keyring::{KeyringCost, SlotView};
pub use crypto::rotation::{DataKeyView, NewDataKey, Renewal};
pub use crypto::slots::{Changed, InUse, KeyChange, Keyslots};
pub use error::VolumeError;
pub use format::boot::{BOOT_BYTES_MAX, BootBuilder, BootExtent, BootIndex, BootPart};
pub use format::compression::Compression;
pub use format::limits::{BURST_MS_DEFAULT, BURST_MS_MAX, BYTES_PER_S_MIN, Limits};
pub use format::name::VolumeName;
pub use format::root::SNAPSHOTS_MAX;
pub use format::segment::{SEGMENT_BYTES_MAX, SEGMENT_ENTRIES_MAX};
pub use gc::audit::Audit;
pub use gc::collect::{Collected, Deletes};
pub use gc::ledger::Totals;
pub use gc::maintenance::{MaintenanceConfig, MaintenanceReport};
pub use gc::purge::Purged;
pub use gc::repack::Repacked;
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
pub use prefetch::boot::{BootReader, Layout, Worth};
pub use prefetch::recent::{in_place, openings, span_bytes, together};
pub use store::bucket::{Bucket, BucketConfig, FoundName, Looked, Prefix, versions_hint};
pub use store::metered::Metered;
pub use store::publish::Published;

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

/// Each machine is the user that the generation of its placement, modulo this, is behind the first. So one that has broken out of its guest
/// has the disks of its placement, and no other.
pub const GUESTS_MAX: u32 = 0x0fff_0000;

/// The part of a root that others look at. The rest (map pointer, tail, keys) stays inside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootView {
    pub volume: Id,
    pub name: String,
    pub size_bytes: u64,
    pub epoch: Epoch,
    pub state: VolumeState,
    /// Who may publish: a cache folder's id and a host name for people.
    pub owner: Option<Owner>,
    /// Of the newest placement by an orchestrator that was carried out; 0: none (rule 19).
    pub generation: u64,
    /// The volume that it was forked from.
    pub parent: Option<String>,
    pub cut: Seq,
    /// The epoch whose owner published the cut (it may be older than `epoch`).
    pub cut_epoch: Epoch,
    pub cut_time: UnixTime,
    /// Of the last change.
    pub nonce: Id,
    /// The last change before the volume was taken by whoever published since.
    pub before_taken: Option<Change>,
    /// Of the object that says so: the volume's own, or that of its group.
    pub etag: ETag,
    /// The group that it is a member of. None while that is forming, and once it is dissolved.
    pub group: Option<GroupName>,
    /// Of its clients.
    pub limits: Limits,
}

/// What became of a change of a root: the cut that the volume had with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub nonce: Id,
    pub cut: Seq,
}

/// A group, as its members name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupName {
    pub id: Id,
    /// For people.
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

/// A volume opened from a root that was read. A cheap handle.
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
    /// Objects that this handle made, or is making, and that no root is known to name.
    fresh: Fresh,
    /// One pass of [`Volume::tidy`] at a time.
    tidying: Semaphore,
    /// What the guest read first last time, on its way.
    wake: RefCell<Option<Rc<BootReader<W>>>>,
    /// A boot object that was found to be gone or damaged.
    spoiled_boot: Cell<Option<ObjectRef>>,
    /// Where its frames are kept, if it is served.
    cache: OnceCell<Cache<W>>,
    /// Reads of clients that have found a frame by this handle.
    frame_reads: Cell<u64>,
}

/// Names that were given out.
type Fresh = Rc<RefCell<BTreeMap<ObjectId, ObjectName>>>;

/// What the volume is now, as far as this handle knows.
#[derive(Debug)]
struct Now {
    stored: Stored,
    volumes: Rc<Volumes>,
    map: Map,
    tail: Tail,
    /// Finished work on the map, for the next publish to carry.
    edits: Vec<Edit>,
    /// Objects that were deleted in the store, and their bytes, until the ledger has forgotten them.
    gone: BTreeMap<ObjectId, u64>,
    round: Round,
    flattening: Flattening,
    hold: Hold,
    /// The store has said so: this handle opened or published the volume. Until then nothing is deleted (rule 14).
    is_proved: bool,
    /// An epoch that did not end with a detach: uploads of it may lie about.
    leavings: Option<Epoch>,
    /// Changes of root and map.
    installs: u64,
    /// What the boot object holds that the root names, where that is known.
    boot: Option<Rc<BootIndex>>,
    /// The one that it does not name any more.
    left_boot: Option<Boot>,
}

impl Now {
    /// Whether what has the epoch of the root is this handle's alone: while it holds that, and once it has given the volume up,
    /// for as long as nobody took it since.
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

/// Where the bytes of some pages are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// Nothing was ever written, or it was trimmed.
    Zero,
    /// In a frame; `skip` pages of it come before the first page of the range.
    Frame { frame: FrameRef, skip: u32 },
}

/// One frame of one segment: all that is needed to get and to check it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameRef {
    /// The segment's id and the frame's number: the key of the fill cache.
    pub segment: Id,
    pub number: u32,
    /// The pages of the volume that it was made for.
    pub pages: PageRange,
    pub epoch: Epoch,
    /// Where in the object.
    pub bytes: Range<u64>,
    /// Index into the volumes that this map names (0 is the volume itself; others are parents).
    pub volume: u16,
    pub codec: u8,
    /// BLAKE3 of the stored bytes, first half.
    pub hash: [u8; 16],
}

impl FrameRef {
    /// Whether an extent, of whichever volume, lies in this frame.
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
    /// The pages are zero from now on: costs an entry, no bytes. May be longer than a frame.
    Zero,
}

/// A segment that is in the store and that no root names yet.
#[derive(Clone, Debug)]
pub struct Uploaded {
    reference: ObjectRef,
    extents: Rc<[Extent]>,
}

impl Uploaded {
    /// Bytes of the object.
    pub fn bytes(&self) -> u64 {
        self.reference.bytes
    }

    /// As the root of the cut that names it first has it in its tail.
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
    /// Intents of this log that may still land.
    pub ours: Vec<Id>,
    pub cut: Seq,
    pub segments: Vec<Uploaded>,
    /// None: as it is. Set: the new size (grow), state or limits.
    pub size_bytes: Option<u64>,
    pub state: Option<VolumeState>,
    pub limits: Option<Limits>,
    /// Of the placement that wants the volume where it is. A lower one than the root's changes nothing.
    pub generation: Option<u64>,
    /// In this order, at the cut.
    pub snapshots: Vec<SnapshotChange>,
    /// What is sealed behind this publish is sealed under it.
    pub data_key: Option<NewDataKey>,
    /// Set: it takes the place of the one that the root names.
    pub boot: Option<BootObject>,
}

/// A boot object that is in the store and that no root names yet.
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
            fresh: Fresh::default(),
            tidying: Semaphore::new(1),
            wake: RefCell::default(),
            spoiled_boot: Cell::new(None),
            cache: OnceCell::new(),
            frame_reads: Cell::new(0),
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

    /// What is published now, for reading, whatever is published later. Only what a snapshot or a pin holds of it stays
    /// in the store.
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

    /// A number that changes with the map: what a look-up found before may be gone by now.
    pub fn version(&self) -> u64 {
        self.inner.state.borrow().installs
    }

    /// Bytes in the store of what the map names and named. Segments of the tail are counted as live.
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

    /// Whether the next publish would bring finished work on the map, or what came of it.
    pub fn has_edits(&self) -> bool {
        let state = self.inner.state.borrow();
        !state.edits.is_empty() || state.flattening.has_news()
    }

    #[cfg(test)]
    pub(crate) fn stored(&self) -> Stored {
        self.inner.state.borrow().stored.clone()
    }

    /// Where the bytes of the pages are, as runs in order that cover the range. Reads the map from
    /// the store where it is not in memory. All of it is the answer of one cut.
    pub async fn lookup(&self, pages: PageRange) -> Result<Vec<(PageRange, Source)>, VolumeError> {
        self.lookup_among(&[pages]).await
    }

    /// The same of several stretches in order, which lie near each other: by one look-up, or each would wait for the same leaves by itself.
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

    /// The frame of one of its extents. None of zeros.
    pub fn frame_of(&self, extent: &Extent) -> Option<FrameRef> {
        match source(&self.reader(&self.inner.state.borrow()), extent).ok()? {
            Source::Frame { frame, .. } => Some(frame),
            Source::Zero => None,
        }
    }

    /// The volume in whose folder a frame lies that this one has looked up.
    pub fn maker_of(&self, frame: &FrameRef) -> Id {
        let maker = self.inner.state.borrow().volumes.id(frame.volume);
        maker.expect("the look-up found it in the list")
    }

    /// A look-up without waiting, for a few pages: `takes` is given their extents in order. False as soon as it refuses one, or the next is
    /// not known from memory.
    pub fn lookup_now(&self, pages: PageRange, mut takes: impl FnMut(Extent) -> bool) -> bool {
        let now = self.inner.state.borrow();
        let mut found = |extent: Extent| {
            if let Some(spot) = extent.spot {
                // A bad map: the cache may have that frame, of somebody else.
                now.volumes.number(spot.segment.volume)?;
            }
            takes(extent).then_some(())
        };
        let nodes = self.inner.bucket.nodes();
        map::lookup::from_memory(nodes, (&now.tail, &now.map.runs), pages, &mut found).is_some()
    }

    /// In order. They cover these stretches, and may reach in between them.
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

    /// For a segment whose frames are about to be read.
    pub fn loan(&self) -> Loan {
        self.inner.bucket.bodies().lend()
    }

    /// Compresses and seals frames as one segment. The frames must be disjoint, and within
    /// [`SEGMENT_ENTRIES_MAX`] and [`SEGMENT_BYTES_MAX`].
    pub async fn seal(&self, frames: Vec<PlainFrame>, loan: Loan) -> (Sealed, Loan) {
        assert!(!frames.is_empty(), "a segment without frames");
        let maker = self.maker(&self.inner.state.borrow());
        let (name, compression) = (maker.fresh_name(), maker.compression());
        let key = maker.key();
        let room = loan.room();
        let sealing = move || format::segment::seal(name, key.as_ref(), compression, frames, room);
        (self.inner.bucket.world().compute(sealing).await, loan)
    }

    /// Uploads a segment. Temporary failures are retried within a bound; an upload that fails for good
    /// is abandoned with its id.
    pub async fn put(&self, (sealed, loan): (Sealed, Loan)) -> Result<Uploaded, VolumeError> {
        let maker = self.maker(&self.inner.state.borrow());
        let body = sealed.body.clone();
        maker.put(Kind::Segment, &sealed.reference, body).await?;
        loan.give_back(sealed.body);
        Ok(Uploaded {
            reference: sealed.reference,
            extents: sealed.extents.into(),
        })
    }

    /// Both, one after the other.
    pub async fn upload(&self, frames: Vec<PlainFrame>) -> Result<Uploaded, VolumeError> {
        let sealed = self.seal(frames, self.loan()).await;
        self.put(sealed).await
    }

    fn reader(&self, now: &Now) -> Reader<W> {
        Reader {
            bucket: self.inner.bucket.clone(),
            volumes: Rc::clone(&now.volumes),
            cache: self.inner.cache.get().cloned(),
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
                .filter(|_| self.inner.frame_reads.get() > 0)
                .cloned(),
        }
    }
}

impl Now {
    /// What is known to be dead, and not to be gone.
    fn dead(&self) -> Totals {
        let totals = self.map.ledger.totals();
        let gone: u64 = self.gone.values().sum();
        Totals {
            dead_objects: totals.dead_objects.saturating_sub(self.gone.len() as u64),
            dead_bytes: totals.dead_bytes.saturating_sub(gone),
            ..totals
        }
    }

    /// Runs and tail as they will be once the finished work is published, and what that counted.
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

/// A frame as its segment has it.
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
