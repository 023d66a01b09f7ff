//! Reconstructs lost parts of a map from the other objects. Objects do not record their order, so this is a best guess.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blockcache::{Epoch, Id, PageRange};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use world::{StoreErrorKind, World};

use super::readable;
use crate::format::container::{Kind, TRAILER_BYTES, reference_of};
use crate::format::extent::VOLUME_PAGES_MAX;
use crate::format::name::{VOLUMES, object_key};
use crate::format::root::Root;
use crate::gc::ledger::{Dead, Ledger, ObjectId};
use crate::gc::ledger_store::entries;
use crate::map::leaf::Directory;
use crate::map::lookup::{READS_MAX, gaps};
use crate::map::runs::{Map, Part, Run};
use crate::store::bucket::{load_map, load_segment};
use crate::store::reader::Reader;
use crate::store::retry;
use crate::{Bucket, Extent, ObjectRef, Volume, VolumeError, VolumeName};

const LIST_PAGE_KEYS: usize = 1000;

/// Disjoint extents, by their end.
pub(super) type Found = BTreeMap<u64, Extent>;

pub(super) fn within(found: &Found, pages: PageRange) -> impl Iterator<Item = Extent> {
    found
        .range(pages.start.0 + 1..)
        .map_while(move |(_, extent)| {
            extent
                .pages
                .overlap(pages)
                .map(|it| extent.part(it.start.0, it.end.0))
        })
}

/// The damaged volume or one of its ancestors.
struct Layer<W: World> {
    root: Root,
    reader: Reader<W>,
    /// An ancestor's later writes do not belong to the fork.
    cut: u64,
}

impl<W: World> Layer<W> {
    /// The volume first, then its ancestors.
    async fn all(bucket: &Bucket<W>, root: &Root) -> Result<Vec<Self>, VolumeError> {
        let layer = |root: Root, cut| {
            Ok::<_, VolumeError>(Self {
                reader: Reader::of(bucket, &root)?,
                root,
                cut,
            })
        };
        let mut layers = vec![layer(root.clone(), root.content.cut_seq)?];
        for ancestor in root.volumes.iter().skip(1) {
            if let Ok(Some(stored)) =
                readable(Box::pin(bucket.read_root(&VolumeName::parse(&ancestor.name)?)).await)?
                && stored.root.volume == ancestor.volume
                && let Ok((_, cut)) =
                    readable(bucket.forked_cut(root, ancestor, &BTreeMap::new()).await)?
            {
                layers.push(layer(stored.root, cut)?);
            }
        }
        Ok(layers)
    }

    fn indexes(&self, all: Vec<ObjectRef>) -> impl Stream<Item = Result<Map, VolumeError>> {
        stream::iter(all)
            .map(async |it| readable(load_map(&self.reader, Some(&it)).await))
            .buffered(READS_MAX)
            .try_filter_map(|it| std::future::ready(Ok(it.ok())))
    }

    async fn newest_index(&self, cut_max: u64) -> Result<Option<Map>, VolumeError> {
        let mut maps = Box::pin(self.indexes(self.objects(Kind::MapIndex).await?));
        let mut newest: Option<Map> = None;
        while let Some(map) = maps.try_next().await? {
            newest = newest
                .into_iter()
                .chain(Some(map).filter(|it| it.birth <= cut_max))
                .max_by_key(|it| (it.birth, has_predecessor(it)));
        }
        Ok(newest)
    }

    /// The objects of repacked snapshots. Their maps were written late, but have old contents.
    async fn repacked(&self) -> Result<BTreeSet<ObjectId>, VolumeError> {
        let mut maps = Box::pin(self.indexes(self.objects(Kind::MapIndex).await?));
        let mut objects = BTreeSet::new();
        while let Some(map) = maps.try_next().await? {
            if !has_predecessor(&map) {
                let live = Box::pin(entries(&self.reader, &map.ledger)).await?.live;
                objects.extend(live.iter().map(|it| it.id));
            }
        }
        Ok(objects)
    }

    /// Every object that the tail or the ledger lists, with the cuts that reference it.
    async fn history(&self) -> Result<Vec<Dead>, VolumeError> {
        let map = match readable(load_map(&self.reader, self.root.content.map.as_ref()).await)? {
            Ok(map) if self.root.content.map.is_some() => map,
            _ => self.newest_index(u64::MAX).await?.unwrap_or_default(),
        };
        let table = entries(&self.reader, &map.ledger).await?;
        let tail = self
            .root
            .content
            .tail
            .iter()
            .map(|it| Dead::of(Kind::Segment, &it.object, it.birth, u64::MAX));
        Ok(table
            .live
            .iter()
            .map(|it| it.into_dead(u64::MAX))
            .chain(table.dead)
            .chain(tail)
            .collect())
    }

    async fn objects(&self, kind: Kind) -> Result<Vec<ObjectRef>, VolumeError> {
        Box::pin(list_objects(
            &self.reader,
            (&self.root.name, self.root.volume),
            kind,
        ))
        .await
    }
}

/// Each index lists the previous one as dead. Only a volume's first, and that of a repacked snapshot, have no dead objects.
fn has_predecessor(map: &Map) -> bool {
    map.ledger.totals().dead_objects > 0
}

/// Replaces the `lost` map index: the runs of the newest surviving index, under the map parts that were written since.
pub(super) async fn map<W: World>(
    reader: &Reader<W>,
    root: &Root,
    lost: ObjectRef,
) -> Result<Map, VolumeError> {
    let (mut layers, mut map) = (
        Box::pin(Layer::all(&reader.bucket, root)).await?,
        Map::default(),
    );
    layers.drain(
        ..layers
            .iter()
            .take_while(|it| it.root.volume != lost.volume)
            .count(),
    );
    for layer in &layers {
        if let Some(older) = layer.newest_index(layer.cut).await? {
            map = older;
            break;
        }
    }
    let mut parts = match layers.first() {
        Some(layer) => Box::pin(newer_parts(layer, &map.ledger)).await?,
        None => Vec::new(),
    };
    if parts.is_empty() && map.runs.is_empty() {
        // An unreadable part sends every lookup to the segments.
        parts.push(Part {
            first: 0,
            end: VOLUME_PAGES_MAX,
            entries: 0,
            directory: lost,
        });
    }
    let runs = parts.into_iter().map(|part| {
        Rc::new(Run {
            id: part.directory.id,
            level: 0,
            hides_bytes: 0,
            parts: vec![part],
        })
    });
    map.runs.splice(0..0, runs);
    Ok(map)
}

/// The map parts that `ledger` does not know, newest first.
async fn newer_parts<W: World>(
    layer: &Layer<W>,
    ledger: &Ledger,
) -> Result<Vec<Part>, VolumeError> {
    let reader = &layer.reader;
    let later: BTreeSet<_> = Box::pin(layer.history())
        .await?
        .iter()
        .filter(|it| it.birth > layer.cut)
        .map(|it| it.id)
        .collect();
    let older = entries(reader, ledger).await?;
    let mut known = Box::pin(layer.repacked()).await?;
    known.extend(older.live.iter().map(|it| it.id));
    known.extend(older.dead.iter().map(|it| it.id));
    let mut parts = Vec::new();
    'parts: for directory in layer.objects(Kind::MapPart).await? {
        if !known.contains(&directory.id)
            && let Ok(plain) = readable(reader.index(Kind::MapPart, &directory).await)?
            && let Ok(Directory { leaves, .. }) =
                Directory::parse(PageRange::new(0, VOLUME_PAGES_MAX), &plain)
            && let Some((first, last)) = leaves.first().zip(leaves.last())
        {
            for row in leaves.iter().filter(|_| !later.is_empty()) {
                let leaf = readable(reader.bucket.nodes().leaf(reader, row).await)?;
                if leaf.is_ok_and(|it| {
                    it.within(row.pages)
                        .filter_map(|it| it.spot)
                        .any(|it| later.contains(&it.segment.id.0))
                }) {
                    continue 'parts;
                }
            }
            let entries = leaves.iter().map(|it| u64::from(it.entries)).sum();
            parts.push(Part {
                first: first.pages.start.0,
                end: last.pages.end.0,
                entries,
                directory,
            });
        }
    }
    // Merging makes older runs larger.
    parts.sort_by_key(|it| (Reverse(it.directory.epoch), it.entries));
    Ok(parts)
}

/// Replaces lost map nodes: the newest version of each `wanted` page in the segments of the volume and its ancestors.
pub(super) async fn extents<W: World>(
    volume: &Volume<W>,
    wanted: impl Iterator<Item = PageRange>,
) -> Result<Found, VolumeError> {
    let mut found = Found::new();
    let Some(wanted) = wanted.reduce(|a, b| PageRange {
        start: a.start.min(b.start),
        end: a.end.max(b.end),
    }) else {
        return Ok(found);
    };
    let (reader, root) = {
        let state = volume.inner.state.borrow();
        (volume.reader(&state), state.stored.root.clone())
    };
    let mut keys = Vec::new();
    for layer in Box::pin(Layer::all(&reader.bucket, &root)).await? {
        let mut segments = Box::pin(layer.history()).await?;
        if layer.root.volume == root.volume
            && segments.len() == root.content.tail.len()
            && root.content.map.is_some_and(|it| it.volume == root.volume)
        {
            // No ledger survives, so only the epochs order the segments.
            segments = layer
                .objects(Kind::Segment)
                .await?
                .iter()
                .map(|it| Dead::of(Kind::Segment, it, 0, u64::MAX))
                .collect();
        }
        segments.retain(|it| {
            it.kind == Kind::Segment
                && (it.birth..=it.last).contains(&layer.cut)
                && root.content.tail.iter().all(|tail| tail.id() != it.id)
        });
        segments.sort_by_key(|it| Reverse((it.birth, it.epoch)));
        keys.extend(segments.iter().map(|it| {
            object_key(
                &layer.root.name,
                it.kind.folder(),
                Epoch(it.epoch),
                Id(it.id),
            )
        }));
    }
    let indexes =
        stream::iter(keys).map(
            async |key| match reference(&reader, &key, Kind::Segment).await? {
                Some(segment) => {
                    readable(load_segment(&reader, &segment).await).map(Result::unwrap_or_default)
                }
                None => Ok(Vec::new()),
            },
        );
    let mut indexes = indexes.buffered(READS_MAX);
    while let Some(extents) = indexes.try_next().await? {
        for extent in extents
            .iter()
            .filter(|it| it.pages.overlap(wanted).is_some())
        {
            for gap in gaps(
                &[extent.pages],
                &Vec::from_iter(within(&found, extent.pages)),
            ) {
                found.insert(gap.end.0, extent.part(gap.start.0, gap.end.0));
            }
        }
    }
    Ok(found)
}

async fn list_objects<W: World>(
    reader: &Reader<W>,
    (name, id): (&str, [u8; 16]),
    kind: Kind,
) -> Result<Vec<ObjectRef>, VolumeError> {
    let (prefix, mut after, mut objects) = (
        format!("{VOLUMES}{name}/{}/", kind.folder()),
        None::<String>,
        Vec::new(),
    );
    loop {
        let page = retry::list(
            reader.bucket.world(),
            reader.bucket.store(),
            &prefix,
            after.as_deref(),
            LIST_PAGE_KEYS,
        )
        .await?;
        let Some(last) = page.last() else {
            return Ok(objects);
        };
        after = Some(last.key.clone());
        let read: Vec<_> = stream::iter(&page)
            .map(|it| reference(reader, &it.key, kind))
            .buffered(READS_MAX)
            .try_collect()
            .await?;
        objects.extend(read.into_iter().flatten().filter(|it| it.volume == id));
    }
}

async fn reference<W: World>(
    reader: &Reader<W>,
    key: &str,
    kind: Kind,
) -> Result<Option<ObjectRef>, VolumeError> {
    let trailer = world::store::Part::Suffix(TRAILER_BYTES as u64);
    match retry::get(reader.bucket.world(), reader.bucket.store(), key, trailer).await {
        Ok(object) => Ok(reference_of(&object.bytes, kind, object.size)),
        Err(error) if error.kind == StoreErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}
