//! Publishes a small cut with one PUT, by carrying its segment in the root (rule 51).
//!
//! ```text
//! small cut ─► inline ── the next small cut ──► replaced by one inline segment with the pages of both
//!                └── full, or the root needs plain objects ──► spilled: PUT under its own key, unchanged
//! ```
//!
//! An inline segment is an ordinary tail segment whose body is not an object yet. A root drops the body only after the
//! object exists, or together with the segment. Nothing but the current tail refers to one: snapshots and runs do not, and a
//! fork or a reader has its own copy of the body. So the collector never hears of a segment that was replaced.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use blockcache::{Id, PAGE_BYTES, PageRange};
use bytes::Bytes;
use futures_util::future::join_all;
use world::World;
use world::sync::Semaphore;

use crate::format::container::{Kind, ObjectRef};
use crate::format::inline::Inline;
use crate::format::root::{Home, Root, State, Stored};
use crate::gc::ledger::ObjectId;
use crate::map::tail::overlaid;
use crate::store::reader::{FramePart, Reader};
use crate::{
    Extent, FRAME_PAGES_MAX, FrameContent, FrameRef, PlainFrame, Publish, SnapshotChange, Source,
    Uploaded, Volume, VolumeError, format, source, target,
};

/// An inline segment of this size takes no further cut. Each publish uploads it again, and each export keeps it in memory.
const FULL_BYTES: u64 = 96 << 10;
/// The same for data that compresses well, which each publish has to compress again.
const FULL_PAGES: u64 = 256;
/// A publish spills the segments itself if the root would carry more. The members of a group share this.
const ROOT_BYTES_MAX: usize = 1 << 20;

/// A handle's state.
#[derive(Debug)]
pub(crate) struct Inlining {
    is_allowed: Cell<bool>,
    /// The inline segments whose objects are known to exist.
    spilled: RefCell<BTreeSet<ObjectId>>,
    spilling: Semaphore,
}

impl Default for Inlining {
    fn default() -> Self {
        Self {
            is_allowed: Cell::new(false),
            spilled: RefCell::default(),
            spilling: Semaphore::new(1),
        }
    }
}

/// How a publish changes the end of the tail.
pub(crate) struct TailChange {
    /// The number of segments that it drops. The first of `new` has all of their pages.
    pub(crate) replaced: usize,
    pub(crate) new: Vec<Uploaded>,
    /// The tail would grow beyond its bound, so it is folded into the map.
    pub(crate) folds: bool,
}

impl<W: World> Volume<W> {
    /// Whether later publishes may leave inline segments in the root. Releases before root format 4 cannot read those.
    pub fn allow_inline(&self, is_allowed: bool) {
        self.inner.inlining.is_allowed.set(is_allowed);
    }

    /// Whether the root, or that of another member of the group, has inline segments.
    pub fn has_inline(&self) -> bool {
        let stored = &self.inner.state.borrow().stored;
        match &stored.home {
            Home::Group(group) => group.group.roots().any(|it| !it.content.inline.is_empty()),
            Home::Own | Home::Forming(_) => !stored.root.content.inline.is_empty(),
        }
    }

    /// Whether [`Self::fetch`] needs no request for this frame. The next publish may replace its segment.
    pub fn is_inline(&self, frame: &FrameRef) -> bool {
        self.inner
            .state
            .borrow()
            .stored
            .root
            .content
            .inline
            .body(frame.segment)
            .is_some()
    }

    /// Seals a few frames without uploading them. Their publish carries them in the root, or else uploads them.
    pub async fn seal_inline(&self, frames: Vec<PlainFrame>) -> Uploaded {
        let maker = self.maker(&self.inner.state.borrow());
        let (name, key, compression) = (maker.fresh_name(), maker.key(), maker.compression());
        maker.unused(name);
        let seal =
            move || format::segment::seal(name, key.as_ref(), compression, frames, Vec::new());
        let sealed = self.inner.bucket.world().compute(seal).await;
        // The buffer has room for data that does not compress.
        Uploaded {
            reference: sealed.reference,
            extents: sealed.extents.into(),
            body: Some(Bytes::copy_from_slice(&sealed.body)),
        }
    }

    /// Whether [`Self::spill_full`] has work.
    pub fn has_full_inline(&self) -> bool {
        !self.unspilled(is_full).is_empty()
    }

    /// Uploads the inline segments that are full, so that no publish has to wait for that. Call it after each publish.
    pub async fn spill_full(&self) -> Result<(), VolumeError> {
        self.spill(&self.unspilled(is_full)).await
    }

    /// Uploads the inline segments ahead of a publish that cannot keep them.
    pub async fn spill_all(&self) -> Result<(), VolumeError> {
        self.spill(&self.unspilled(|_, _| true)).await
    }

    fn unspilled(&self, is_due: impl Fn(&Root, &ObjectRef) -> bool) -> Vec<(ObjectRef, Bytes)> {
        let root = &self.inner.state.borrow().stored.root;
        let segments = root.content.inline.segments().iter();
        segments
            .filter(|(it, _)| it.volume == root.volume && !self.is_spilled(it) && is_due(root, it))
            .cloned()
            .collect()
    }

    fn is_spilled(&self, segment: &ObjectRef) -> bool {
        self.inner.inlining.spilled.borrow().contains(&segment.id)
    }

    /// A repeat, also by a later owner, sends the same bytes to the same key (rule 12).
    pub(crate) async fn spill(&self, segments: &[(ObjectRef, Bytes)]) -> Result<(), VolumeError> {
        if segments.is_empty() {
            return Ok(());
        }
        let _turn = self.inner.inlining.spilling.acquire().await;
        let (maker, reader) = {
            let state = self.inner.state.borrow();
            (self.maker(&state), self.reader(&state))
        };
        let reader = Reader {
            inline: segments.iter().cloned().collect(),
            ..reader
        };
        let uploads =
            segments
                .iter()
                .filter(|it| !self.is_spilled(&it.0))
                .map(async |(segment, body)| {
                    assert_eq!(
                        segment.volume, maker.volume.0,
                        "a fork seals its parent's segments again"
                    );
                    // Keeps the sweep away from a segment that no root names yet.
                    maker.fresh.borrow_mut().insert(segment.id, segment.name());
                    Box::pin(maker.put(Kind::Segment, segment, body.clone())).await?;
                    self.inner.inlining.spilled.borrow_mut().insert(segment.id);
                    let index = Box::pin(reader.index(Kind::Segment, segment)).await?;
                    maker.bucket.keep_index(segment, || index);
                    Ok(())
                });
        join_all(uploads).await.into_iter().collect()
    }

    /// Joins a small cut with the inline segments that have room. Those that a fork inherited are sealed again in any
    /// case, because their keys are in the directory of its parent.
    pub(crate) async fn merge_inline(
        &self,
        base: &Root,
        mut new: Vec<Uploaded>,
    ) -> Result<TailChange, VolumeError> {
        let youngest = base.content.inline.segments().iter().rev();
        let has_room =
            |it: &ObjectRef| it.volume != base.volume || !is_full(base, it) && !self.is_spilled(it);
        let replaced = youngest.take_while(|it| has_room(&it.0)).count();
        let is_small = matches!(&new[..], [only] if only.body.is_some());
        if replaced == 0 || !is_small && !inherits_inline(base) {
            return Ok(TailChange {
                replaced: 0,
                new,
                folds: false,
            });
        }
        let (mut reader, mut extents) = {
            let state = self.inner.state.borrow();
            (
                self.reader(&state),
                Vec::from_iter(state.tail.since(base.content.tail.len() - replaced)),
            )
        };
        if let Some(cut) = new.pop_if(|_| is_small) {
            extents = overlaid(&extents, &cut.extents);
            reader.inline = reader
                .inline
                .segments()
                .iter()
                .cloned()
                .chain(cut.inline())
                .collect();
        }
        let frames = Box::pin(decode(&reader, &extents)).await?;
        new.insert(0, self.seal_inline(frames).await);
        Ok(TailChange {
            replaced,
            new,
            folds: false,
        })
    }

    /// The bodies for the next root. Returns none, after uploading them, if that root must refer only to objects.
    pub(crate) async fn carry_or_spill(
        &self,
        base: &Stored,
        next: &Root,
        change: &Publish,
        tail: &TailChange,
    ) -> Result<Inline, VolumeError> {
        let old = &base.root.content.inline;
        self.inner
            .inlining
            .spilled
            .borrow_mut()
            .retain(|it| old.body(Id(*it)).is_some());
        let kept = old.segments()[..old.len() - tail.replaced]
            .iter()
            .skip_while(|it| self.is_spilled(&it.0));
        let carried: Inline = kept
            .cloned()
            .chain(tail.new.iter().filter_map(Uploaded::inline))
            .collect();
        let members = match &base.home {
            Home::Group(group) => group.group.members.len(),
            Home::Own | Home::Forming(_) => 1,
        };
        let fits = carried
            .segments()
            .iter()
            .map(|it| it.1.len())
            .sum::<usize>()
            <= ROOT_BYTES_MAX / members;
        let ends_tail = !tail.folds && tail.new.iter().all(|it| it.body.is_some());
        let takes_snapshot = change
            .snapshots
            .iter()
            .any(|it| matches!(it, SnapshotChange::Take { .. }));
        if self.inner.inlining.is_allowed.get()
            && next.state == State::Open
            && fits
            && ends_tail
            && !takes_snapshot
        {
            return Ok(carried);
        }
        self.spill(carried.segments()).await?;
        Ok(Inline::default())
    }
}

impl Uploaded {
    fn inline(&self) -> Option<(ObjectRef, Bytes)> {
        Some((self.reference, self.body.clone()?))
    }
}

/// Whether the root is that of a fork which has not published since it got inline segments from its parent.
pub(crate) fn inherits_inline(root: &Root) -> bool {
    root.content
        .inline
        .segments()
        .iter()
        .any(|it| it.0.volume != root.volume)
}

fn is_full(root: &Root, segment: &ObjectRef) -> bool {
    segment.bytes >= FULL_BYTES
        || root
            .content
            .tail
            .iter()
            .any(|it| it.id() == segment.id && it.pages >= FULL_PAGES)
}

/// Reads extents of inline segments, and joins neighbours within one 128 KiB block into one frame.
async fn decode<W: World>(
    reader: &Reader<W>,
    extents: &[Extent],
) -> Result<Vec<PlainFrame>, VolumeError> {
    let byte = |pages: u64| usize::try_from(pages * PAGE_BYTES).expect("within a frame");
    let mut parts = Vec::new();
    for extent in extents {
        if let Source::Frame { frame, skip } = source(reader, extent)? {
            let (target, start) = (target(reader, &frame), byte(skip.into()));
            let stored = Box::pin(reader.stored(
                target.kind,
                target.object,
                target.offset..target.offset + target.stored,
            ))
            .await?;
            parts.push(Ok(FramePart {
                target,
                stored,
                wanted: start..start + byte(extent.pages.pages()),
            }));
        }
    }
    let mut data = reader.open_parts(parts).await.into_iter();
    let mut frames: Vec<(PageRange, Option<Vec<u8>>)> = Vec::new();
    for Extent { pages, spot } in extents {
        let plain = spot.and_then(|_| data.next()).transpose()?;
        let block = (pages.end.0 - 1) / FRAME_PAGES_MAX;
        match (
            frames.last_mut().filter(|it| it.0.end == pages.start),
            plain,
        ) {
            (Some((last, None)), None) => last.end = pages.end,
            (Some((last, Some(joined))), Some(plain))
                if last.start.0 / FRAME_PAGES_MAX == block =>
            {
                joined.extend(plain);
                last.end = pages.end;
            }
            (_, plain) => frames.push((*pages, plain)),
        }
    }
    let content = |plain: Option<Vec<u8>>| {
        plain.map_or(FrameContent::Zero, |it| FrameContent::Data(it.into()))
    };
    Ok(frames
        .into_iter()
        .map(|(pages, plain)| PlainFrame {
            pages,
            content: content(plain),
        })
        .collect())
}
