//! Copies what survives of a damaged volume into a new one, and reports what is lost. The source is not changed.
//!
//! ```text
//! unreadable object   the copy has                                        the report names
//! data frame          zeros                                               the range, as lost
//! tail segment        the data from before its writes                     the writes, by seq
//! map part or leaf    the newest version that any segment holds           the range, as uncertain
//! map index           a map rebuilt from its parts and an earlier index   the whole volume, as uncertain
//! ```

mod heal;
mod rebuild;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use blockcache::{Id, PAGE_BYTES, PageRange, Seq};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use world::{ETag, UnixTime, World};

use super::bucket::{Loaded, load_map, load_segment, vanished};
use super::reader::Reader;
use super::verify::{SEGMENTS_MAX, Suspects, intact};
use crate::format::root::{Content, Root, State, Stored, UNFINISHED};
use crate::map::lookup::{add, gaps};
use crate::map::tail::Tail;
use crate::{
    Bucket, DamagedRange, Extent, FrameContent, Hold, Owner, PlainFrame, Publish,
    SEGMENT_ENTRIES_MAX, Uploaded, VerifyReport, Volume, VolumeError, VolumeName, VolumeState,
};

const SEGMENTS_PER_PUBLISH: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RepairReport {
    pub copied_bytes: u64,
    /// Data that reads as zeros in the copy. At most 10,000 ranges are listed.
    pub lost_bytes: u64,
    pub lost: Vec<DamagedRange>,
    /// Ranges whose map was rebuilt. They may hold older data, or zeros.
    pub uncertain: Vec<DamagedRange>,
    pub lost_writes: Vec<LostWrites>,
    /// The source's last write, and when it was published.
    pub last_seq: u64,
    pub last_published_at: String,
}

/// A period from which writes are missing. Their addresses were in the lost object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LostWrites {
    /// The period follows this write. `None` if the root no longer shows where the sync began.
    pub after_seq: Option<u64>,
    pub until_seq: u64,
    /// How many later syncs the source has.
    pub later_syncs: u64,
    pub bytes: u64,
    pub error: String,
}

/// A damaged volume, opened without the objects that cannot be read.
#[derive(Debug)]
pub struct Repair<W: World> {
    source: Volume<W>,
    reader: Reader<W>,
    lost_writes: Vec<LostWrites>,
    data: RefCell<VerifyReport>,
    uncertain: RefCell<VerifyReport>,
    /// Any damage is an error.
    is_strict: bool,
}

impl<W: World> Repair<W> {
    /// With `rewind`, the writes after a lost tail segment are left out too, so that the copy is an earlier cut.
    pub async fn open(bucket: &Bucket<W>, name: &str, rewind: bool) -> Result<Self, VolumeError> {
        let (name, snapshot) = name
            .split_once('@')
            .map_or((name, None), |(name, it)| (name, Some(it)));
        let name = VolumeName::parse(name)?;
        let mut stored = bucket
            .read_root(&name)
            .await?
            .filter(|it| it.root.state != State::Deleted)
            .ok_or_else(|| vanished(&name))?;
        if let Some(snapshot) = snapshot {
            let found = stored
                .root
                .snapshots
                .iter()
                .find(|it| it.name == snapshot)
                .cloned();
            let found = found.ok_or_else(|| {
                VolumeError::Invalid(format!(
                    "there is no such snapshot; see `glidefs snapshot list {name}`"
                ))
            })?;
            (stored.root.size_bytes, stored.root.content) = (found.size_bytes, found.content);
        }
        Box::pin(Self::of(bucket, name, stored, rewind)).await
    }

    /// Opens `VOLUME` or `VOLUME@SNAPSHOT` in a backup copy: its newest state there, or the newest that was published
    /// `until` a time. That may be one that the source has deleted. [`Self::copy_into`] then fails on any damage.
    pub async fn open_copy(
        copy: &Bucket<W>,
        state: &str,
        until: Option<UnixTime>,
    ) -> Result<Self, VolumeError> {
        let (name, snapshot) = state
            .split_once('@')
            .map_or((state, None), |(name, it)| (name, Some(it)));
        let name = VolumeName::parse(name)?;
        let state_of = |root: &Root| {
            let found = match snapshot {
                None => (root.size_bytes, root.content.clone()),
                Some(name) => {
                    let snapshot = root.snapshots.iter().find(|it| it.name == name)?;
                    (snapshot.size_bytes, snapshot.content.clone())
                }
            };
            until
                .is_none_or(|it| found.1.cut_time_ms <= it.0)
                .then_some(found)
        };
        let found = Box::pin(copy.copied_root(&name, |it| state_of(it).is_some())).await?;
        let mut root = found.ok_or_else(|| {
            let when = until.map(|it| format!(" from {it} or earlier"));
            VolumeError::Invalid(format!(
                "the copy has no `{state}`{}; check the name, and how long the copy keeps deleted data",
                when.unwrap_or_default()
            ))
        })?;
        (root.size_bytes, root.content) = state_of(&root).expect("it was selected");
        // The handle never writes, so it needs no version.
        let stored = Stored::own(root, ETag(String::new()));
        let mut restore = Box::pin(Self::of(copy, name, stored, false)).await?;
        restore.is_strict = true;
        restore.check_strict().map(|()| restore)
    }

    fn check_strict(&self) -> Result<(), VolumeError> {
        let (data, uncertain) = (self.data.borrow(), self.uncertain.borrow());
        let ranges = data.damaged.iter().chain(&uncertain.damaged);
        let mut causes = ranges
            .map(|it| &it.error)
            .chain(self.lost_writes.iter().map(|it| &it.error));
        match causes.next().filter(|_| self.is_strict) {
            None => Ok(()),
            Some(cause) => Err(VolumeError::Invalid(format!(
                "the copy is damaged, so nothing was restored; choose another state: {cause}"
            ))),
        }
    }

    async fn of(
        bucket: &Bucket<W>,
        name: VolumeName,
        stored: Stored,
        rewind: bool,
    ) -> Result<Self, VolumeError> {
        stored.root.check_finished()?;
        let reader = Reader::of(bucket, &stored.root)?;
        let volumes = Rc::clone(&reader.volumes);
        let (map, uncertain) =
            match readable(load_map(&reader, stored.root.content.map.as_ref()).await)? {
                Ok(map) => (map, VerifyReport::default()),
                Err(error) => (
                    Box::pin(rebuild::map(
                        &reader,
                        &stored.root,
                        stored.root.content.map.expect("it failed to load"),
                    ))
                    .await?,
                    VerifyReport::unreadable(stored.root.size_bytes, &error),
                ),
            };
        let (tail, lost_writes) =
            Box::pin(surviving_tail(&reader, &stored.root.content, rewind)).await?;
        let source = Volume::new(
            bucket.clone(),
            name,
            Loaded {
                stored,
                volumes,
                map,
                tail,
            },
            Hold::Free,
        );
        Ok(Self {
            source,
            reader,
            lost_writes,
            data: RefCell::default(),
            uncertain: uncertain.into(),
            is_strict: false,
        })
    }

    /// Hold a read pin on this during the copy.
    pub fn source(&self) -> &Volume<W> {
        &self.source
    }

    /// Creates the copy, which no server can write until it is complete. `progress` gets a position between zero and the
    /// volume's size.
    pub async fn copy_to(
        &self,
        name: &str,
        progress: &dyn Fn(u64),
    ) -> Result<RepairReport, VolumeError> {
        Box::pin(self.copy_into(&self.reader.bucket, name, progress)).await
    }

    /// Like [`Self::copy_to`], in any bucket. Replaces an unfinished copy of that name.
    pub async fn copy_into(
        &self,
        bucket: &Bucket<W>,
        name: &str,
        progress: &dyn Fn(u64),
    ) -> Result<RepairReport, VolumeError> {
        discard_unfinished(bucket, name).await?;
        let (root, random) = (self.source.root(), || Id(bucket.world().random_id()));
        let owner = Owner {
            cache: random(),
            host: UNFINISHED.to_owned(),
        };
        let target = Box::pin(bucket.create(name, root.size_bytes, &owner, random())).await?;
        Box::pin(self.fill(&target, progress)).await?;
        if let Err(error) = self.check_strict() {
            discard_unfinished(bucket, name).await?;
            Box::pin(bucket.bury(name, &|_| ())).await?;
            return Err(error);
        }
        let durability = self.source.durability_setting();
        if durability != durability.map(crate::journal::DurabilitySetting::without_session) {
            tracing::warn!(
                "the copy lacks any flushed writes that are only in the source's journal; to include them, drain or take over the source first"
            );
        }
        target.stage_durability_setting(
            durability.map(crate::journal::DurabilitySetting::without_session),
        );
        Box::pin(publish(&target, Vec::new(), VolumeState::Detached)).await?;
        let mut data = self.data.take();
        data.damaged.sort_by_key(|it| it.offset);
        Ok(RepairReport {
            copied_bytes: data.verified_bytes,
            lost_bytes: data.damaged_bytes,
            lost: data.damaged,
            uncertain: self.uncertain.take().damaged,
            lost_writes: self.lost_writes.clone(),
            last_seq: root.cut.0,
            last_published_at: root.cut_time.to_string(),
        })
    }

    async fn fill(&self, target: &Volume<W>, progress: &dyn Fn(u64)) -> Result<(), VolumeError> {
        let (source, mut unmapped) = (&self.source, Vec::new());
        let scanned = readable(Box::pin(source.live_frames()).await)?;
        let (has_lost_map, mut live) = (scanned.is_err(), scanned.unwrap_or_default());
        for window in source.windows().take_while(|_| has_lost_map) {
            Box::pin(self.extents(window, &BTreeMap::new(), &mut unmapped)).await?;
        }
        for (pages, error) in &unmapped {
            self.uncertain.borrow_mut().add(*pages, error);
        }
        let found = Box::pin(rebuild::extents(source, unmapped.iter().map(|it| it.0))).await?;
        let extents = async |window| Box::pin(self.extents(window, &found, &mut Vec::new())).await;
        for window in source.windows().take_while(|_| has_lost_map) {
            extents(window).await?.iter().for_each(|it| live.add(it));
        }

        let (suspects, segments) = (RefCell::new(Suspects::new()), Vec::from_iter(live.0));
        for (done, batch) in segments.chunks(SEGMENTS_PER_PUBLISH).enumerate() {
            let share = source.root().size_bytes / segments.len() as u64;
            progress(share * (done * SEGMENTS_PER_PUBLISH) as u64);
            let copies = stream::iter(batch).map(async |(name, segment)| {
                let read = Box::pin(segment.read(&self.reader, *name)).await;
                let frames = intact(name.id, read, &mut suspects.borrow_mut())?;
                let frames = frames.unwrap_or_default();
                self.data.borrow_mut().verified_bytes +=
                    frames.iter().map(|it| it.pages.bytes()).sum::<u64>();
                Box::pin(upload(target, frames)).await
            });
            let uploads = copies.buffered(SEGMENTS_MAX).try_concat().await?;
            Box::pin(publish(target, uploads, VolumeState::Open)).await?;
        }

        let (suspects, mut uploads) = (suspects.into_inner(), Vec::new());
        for window in source.windows().take_while(|_| !suspects.is_empty()) {
            let frames = Box::pin(self.salvage(&extents(window).await?, &suspects)).await?;
            uploads.extend(Box::pin(upload(target, frames)).await?);
            if uploads.len() >= SEGMENTS_PER_PUBLISH {
                let uploads = std::mem::take(&mut uploads);
                Box::pin(publish(target, uploads, VolumeState::Open)).await?;
            }
        }
        Box::pin(publish(target, uploads, VolumeState::Open)).await
    }

    /// Looks up a window. Where a map node is unreadable, notes the range in `unmapped` and uses `found` instead.
    async fn extents(
        &self,
        window: PageRange,
        found: &rebuild::Found,
        unmapped: &mut Vec<(PageRange, VolumeError)>,
    ) -> Result<Vec<Extent>, VolumeError> {
        let (runs, mut known) = {
            let state = self.source.inner.state.borrow();
            (
                state.map.runs.clone(),
                Vec::from_iter(state.tail.within(window)),
            )
        };
        let (reader, nodes) = (&self.reader, self.reader.bucket.nodes());
        for part in runs.iter().flat_map(|run| run.within(window)) {
            let leaves = match nodes.directory(reader, part).await {
                Ok(directory) => {
                    join_all(
                        directory
                            .within(window)
                            .iter()
                            .map(async |row| (row.pages, nodes.leaf(reader, row).await)),
                    )
                    .await
                }
                Err(error) => vec![(part.pages(), Err(error))],
            };
            for (pages, leaf) in leaves {
                match readable(leaf)? {
                    Ok(leaf) => add(&[window], &mut known, |gap| leaf.within(gap)),
                    Err(error) => {
                        unmapped.extend(
                            gaps(&[window], &known)
                                .iter()
                                .filter_map(|gap| Some((gap.overlap(pages)?, error.clone()))),
                        );
                        add(&[window], &mut known, |gap| {
                            gap.overlap(pages)
                                .into_iter()
                                .flat_map(|it| rebuild::within(found, it))
                        });
                    }
                }
            }
        }
        Ok(known)
    }

    /// The readable pages of those extents that are in suspect segments.
    async fn salvage(
        &self,
        extents: &[Extent],
        suspects: &Suspects,
    ) -> Result<Vec<PlainFrame>, VolumeError> {
        let mut data = self.source.in_suspects(extents, suspects);
        data.sort_by_key(|it| it.0.start);
        let frames = RefCell::new(Vec::new());
        let byte = |pages: u64| usize::try_from(pages * PAGE_BYTES).expect("within a frame");
        let damaged = self.source.read_frames(&data, suspects, |frame, plain| {
            let near = &data[data.partition_point(|it| it.0.start < frame.pages.start)..];
            for (pages, _) in near
                .iter()
                .take_while(|it| it.0.end <= frame.pages.end)
                .filter(|it| it.1 == *frame)
            {
                let part =
                    &plain[byte(pages.start.0 - frame.pages.start.0)..][..byte(pages.pages())];
                frames.borrow_mut().push(PlainFrame {
                    pages: *pages,
                    content: FrameContent::Data(part.to_vec().into()),
                });
            }
        });
        let damaged = Box::pin(damaged).await?;
        self.data.borrow_mut().add_frames(&data, &damaged);
        Ok(frames.into_inner())
    }
}

async fn discard_unfinished<W: World>(bucket: &Bucket<W>, name: &str) -> Result<(), VolumeError> {
    let name = VolumeName::parse(name)?;
    let stored = Box::pin(bucket.read_root(&name)).await?;
    match stored.filter(|it| it.root.is_unfinished()) {
        Some(stored) => Box::pin(bucket.discard(&name, &stored)).await,
        None => Ok(()),
    }
}

async fn upload<W: World>(
    target: &Volume<W>,
    mut frames: Vec<PlainFrame>,
) -> Result<Vec<Uploaded>, VolumeError> {
    let mut uploads = Vec::new();
    while !frames.is_empty() {
        let batch = frames.split_off(frames.len().saturating_sub(SEGMENT_ENTRIES_MAX));
        uploads.push(Box::pin(target.upload(batch)).await?);
    }
    Ok(uploads)
}

async fn publish<W: World>(
    target: &Volume<W>,
    segments: Vec<Uploaded>,
    state: VolumeState,
) -> Result<(), VolumeError> {
    let nonce = Id(target.inner.bucket.world().random_id());
    let change = Publish {
        segments,
        state: Some(state),
        ..Publish::of_cut(nonce, Seq(target.root().cut.0 + 1))
    };
    target.install(Box::pin(target.publish(&change)).await?);
    Box::pin(target.compact_map()).await.map(drop)
}

async fn surviving_tail<W: World>(
    reader: &Reader<W>,
    content: &Content,
    rewind: bool,
) -> Result<(Tail, Vec<LostWrites>), VolumeError> {
    let (mut tail, mut lost) = (Tail::default(), Vec::new());
    let syncs = Vec::from_iter(content.tail.chunk_by(|a, b| a.birth == b.birth));
    for (at, sync) in syncs.iter().enumerate() {
        let after_seq = syncs[..at].last().map(|it| it[0].birth);
        let mut intact = Vec::new();
        for segment in *sync {
            let error = match readable(load_segment(reader, &segment.object).await)? {
                Ok(extents) => {
                    intact.push((*segment, extents));
                    continue;
                }
                Err(error) => error.to_string(),
            };
            if rewind {
                let bytes = syncs[at..]
                    .concat()
                    .iter()
                    .map(|it| it.pages * PAGE_BYTES)
                    .sum();
                return Ok((
                    tail,
                    vec![LostWrites {
                        after_seq,
                        until_seq: content.cut_seq,
                        later_syncs: 0,
                        bytes,
                        error,
                    }],
                ));
            }
            let later_syncs = (syncs.len() - at - 1) as u64;
            lost.push(LostWrites {
                after_seq,
                until_seq: segment.birth,
                later_syncs,
                bytes: segment.pages * PAGE_BYTES,
                error,
            });
        }
        intact
            .into_iter()
            .for_each(|(segment, extents)| tail.push(segment, &extents));
    }
    Ok((tail, lost))
}

/// Separates damage, which a repair works around, from an outage, which must end it.
pub(super) fn readable<T>(
    read: Result<T, VolumeError>,
) -> Result<Result<T, VolumeError>, VolumeError> {
    match read {
        Err(error) if !error.is_unreadable() => Err(error),
        read => Ok(read),
    }
}
