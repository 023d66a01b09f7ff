//! Copies what survives of a damaged volume into a new one, and reports what is lost. The source is not changed.
//!
//! ```text
//! unreadable object   the copy has                                        the report names
//! data frame          zeros                                               the range, as lost
//! tail segment        the data from before its writes                     the writes, by seq
//! map part or leaf    the newest version that any segment holds           the range, as uncertain
//! map index           a map rebuilt from its parts and an earlier index   the whole volume, as uncertain
//! ```

mod rebuild;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use blockcache::{Id, PAGE_BYTES, PageRange, Seq};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use world::World;

use super::bucket::{Loaded, load_map, load_segment, vanished};
use super::reader::{Reader, Volumes};
use crate::format::root::{Content, State};
use crate::map::lookup::{WINDOW_PAGES, add, gaps};
use crate::map::tail::Tail;
use crate::{
    Bucket, DamagedRange, Extent, FrameContent, Hold, Owner, PlainFrame, Publish, Uploaded,
    VerifyReport, Volume, VolumeError, VolumeName, VolumeState,
};

/// Windows of 16 MiB that are copied concurrently, and per publish.
const COPIES_MAX: usize = 4;
const WINDOWS_PER_PUBLISH: usize = 32;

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
        let volumes = Rc::new(Volumes::new(&stored.root, bucket.prefix_keys())?);
        let reader = Reader {
            bucket: bucket.clone(),
            volumes: Rc::clone(&volumes),
            cache: None,
            inline: stored.root.content.inline.clone(),
        };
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
        })
    }

    /// Hold a read pin on this during the copy.
    pub fn source(&self) -> &Volume<W> {
        &self.source
    }

    /// Creates the copy, which no server can write until it is complete. `progress` gets the offset reached.
    pub async fn copy_to(
        &self,
        name: &str,
        progress: &dyn Fn(u64),
    ) -> Result<RepairReport, VolumeError> {
        let (bucket, root) = (&self.reader.bucket, self.source.root());
        let random = || Id(bucket.world().random_id());
        let owner = Owner {
            cache: random(),
            host: "an unfinished glidefs repair".to_owned(),
        };
        let target = Box::pin(bucket.create(name, root.size_bytes, &owner, random())).await?;
        let mut unmapped = Vec::new();
        for window in self.windows() {
            Box::pin(self.extents(window, &BTreeMap::new(), &mut unmapped)).await?;
        }
        unmapped
            .iter()
            .for_each(|(pages, error)| self.uncertain.borrow_mut().add(*pages, error));
        let found = Box::pin(rebuild::extents(
            &self.source,
            unmapped.iter().map(|it| it.0),
        ))
        .await?;

        let (mut windows, mut state) = (self.windows().peekable(), VolumeState::Open);
        while state == VolumeState::Open {
            let copies =
                stream::iter(windows.by_ref().take(WINDOWS_PER_PUBLISH)).map(async |window| {
                    progress(window.start.byte());
                    let extents = Box::pin(self.extents(window, &found, &mut Vec::new())).await?;
                    Box::pin(self.copy(&extents, &target)).await
                });
            let segments = copies.buffered(COPIES_MAX).try_concat().await?;
            state = windows
                .peek()
                .map_or(VolumeState::Detached, |_| VolumeState::Open);
            let change = Publish {
                segments,
                state: Some(state),
                ..Publish::of_cut(random(), Seq(target.root().cut.0 + 1))
            };
            target.install(Box::pin(target.publish(&change)).await?);
            Box::pin(target.compact_map()).await?;
        }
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

    /// The windows that may hold data.
    fn windows(&self) -> impl Iterator<Item = PageRange> {
        let mut rest = PageRange::touched_by(0, self.source.root().size_bytes);
        std::iter::from_fn(move || {
            let start = self.source.first_mapped(rest)?;
            let window = PageRange::new(
                start,
                (start + 1).next_multiple_of(WINDOW_PAGES).min(rest.end.0),
            );
            rest.start = window.end;
            Some(window)
        })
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

    async fn copy(
        &self,
        extents: &[Extent],
        target: &Volume<W>,
    ) -> Result<Vec<Uploaded>, VolumeError> {
        let data = Vec::from_iter(
            extents
                .iter()
                .filter_map(|it| Some((it.pages, self.source.frame_of(it)?))),
        );
        let frames = RefCell::new(Vec::new());
        let byte = |pages: u64| usize::try_from(pages * PAGE_BYTES).expect("within a frame");
        let damaged = self.source.read_frames(&data, |frame, plain| {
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
        for (pages, frame) in &data {
            match damaged.get(&(frame.segment, frame.number)) {
                Some(error) => self.data.borrow_mut().add(*pages, error),
                None => self.data.borrow_mut().verified_bytes += pages.bytes(),
            }
        }
        let frames = frames.into_inner();
        Ok(if frames.is_empty() {
            Vec::new()
        } else {
            vec![Box::pin(target.upload(frames)).await?]
        })
    }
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
fn readable<T>(read: Result<T, VolumeError>) -> Result<Result<T, VolumeError>, VolumeError> {
    match read {
        Err(error) if !error.is_unreadable() => Err(error),
        read => Ok(read),
    }
}
