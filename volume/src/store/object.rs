//! Reads an immutable object whole, and checks it against its own trailer and index. This needs no reference to the object,
//! so one request covers it, however many states share it.

use blockcache::PageRange;
use bytes::Bytes;
use world::store::Part;
use world::{Listed, Object, Store, StoreError, StoreErrorKind, World};

use super::reader::Reader;
use super::retry;
use crate::VolumeError;
use crate::format::container::{Kind, OBJECT_BYTES_MAX, Target, reference_of};
use crate::format::extent::{Extent, VOLUME_PAGES_MAX};
use crate::format::segment;
use crate::gc::sweep;
use crate::map::leaf::Directory;

const KINDS: [Kind; 5] = [
    Kind::Segment,
    Kind::MapPart,
    Kind::MapIndex,
    Kind::Ledger,
    Kind::Boot,
];

/// Returns `None` if the store has no such object. Reads at most the last `bytes_max` bytes.
pub(crate) async fn get<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    bytes_max: Option<u64>,
) -> Result<Option<Object>, StoreError> {
    let part = Part::Suffix(bytes_max.unwrap_or(OBJECT_BYTES_MAX as u64));
    match retry::get(world, store, key, part).await {
        Err(error) if error.kind == StoreErrorKind::NotFound => Ok(None),
        object => Ok(Some(object?)),
    }
}

/// Creates an object, or replaces one with other content.
pub(crate) async fn put<W: World>(
    world: &W,
    store: &impl Store,
    key: &str,
    bytes: Bytes,
) -> Result<(), StoreError> {
    match retry::create(world, store, key, bytes.clone()).await {
        Err(error) if error.kind == StoreErrorKind::Conflict => {
            let old = retry::get(world, store, key, Part::Range(0..0)).await?;
            let replace = || store.replace(key, &old.etag, bytes.clone());
            retry::read(world, replace).await.map(drop)
        }
        created => created,
    }
}

/// The ID in the key of a segment, map or boot object.
pub(crate) fn id_of(key: &str) -> Option<[u8; 16]> {
    let key = key.to_owned();
    Some(sweep::parse(&Listed { key, size: 0 })?.id)
}

impl<W: World> Reader<W> {
    /// Reads and checks an object of this reader's bucket. Also returns its frames.
    pub(crate) async fn whole(&self, key: &str) -> Result<(Bytes, Vec<Target>), VolumeError> {
        let object = get(self.bucket.world(), self.bucket.store(), key, None).await?;
        let bytes = object.ok_or_else(|| self.missing(key))?.bytes;
        let frames = Box::pin(self.check(key, &bytes)).await?;
        Ok((bytes, frames))
    }

    /// Checks the hash of each frame, and returns the frames. Without the keys of the object's volume, only its trailer is
    /// checked. Pins and other objects without a trailer pass.
    pub(crate) async fn check(&self, key: &str, bytes: &Bytes) -> Result<Vec<Target>, VolumeError> {
        let Some(id) = id_of(key) else {
            return Ok(Vec::new());
        };
        let damaged = |what: &str| VolumeError::damaged(key, what);
        let (kind, reference) = KINDS
            .into_iter()
            .find_map(|kind| Some((kind, reference_of(bytes, kind, bytes.len() as u64)?)))
            .ok_or_else(|| damaged("it is truncated, or its trailer is invalid"))?;
        if reference.id != id {
            return Err(damaged("it has the content of another object"));
        }
        let name = reference.name();
        if self.volumes.number(name.volume).is_none() {
            return Ok(Vec::new());
        }
        let index = reference.target(kind);
        let stored = index.within(bytes).expect("the reference is checked");
        let index = self.open(index, stored).await?;
        let frames: Vec<Target> = match kind {
            Kind::Segment => {
                let extents = segment::parse(name, &index).map_err(damaged)?;
                extents.iter().filter_map(Extent::frame).collect()
            }
            Kind::MapPart => {
                let everywhere = PageRange::new(0, VOLUME_PAGES_MAX);
                let directory = Directory::parse(everywhere, &index).map_err(damaged)?;
                let own = directory.leaves.iter().filter(|it| it.object == name);
                own.map(|it| it.target()).collect()
            }
            Kind::MapIndex | Kind::Ledger | Kind::Boot => Vec::new(),
        };
        let bytes = bytes.clone();
        let hashing = self.bucket.world().compute(move || {
            let is_intact = |it: &Target| it.within(&bytes).is_some_and(|at| it.hash.fits(&at));
            frames.iter().all(is_intact).then_some(frames)
        });
        let frames = hashing.await;
        frames.ok_or_else(|| damaged("the checksum of a frame does not match its index (hash)"))
    }
}
