//! Caches the indexes that opening a volume reads: that of its map, and those of its tail segments.

use blockcache::Id;
use bytes::Bytes;
use world::World;

use super::ssd::{self, OnSsd};
use super::{Key, Node, Nodes, short};
use crate::format::container::{INDEX_FRAME, Kind};
use crate::store::reader::Reader;
use crate::{Bucket, ObjectRef, VolumeError};

impl Nodes {
    /// An object's decoded index. A bucket without a cache, as in `glidefs verify`, always reads the store.
    pub(crate) async fn index<W: World>(
        &self,
        reader: &Reader<W>,
        kind: Kind,
        object: &ObjectRef,
    ) -> Result<Bytes, VolumeError> {
        let fetch = || Box::pin(reader.index(kind, object));
        let is_inline = reader.inline.body(Id(object.id)).is_some();
        let Some(cache) = reader.bucket.cache.as_ref().filter(|_| !is_inline) else {
            return Ok(fetch().await?.into());
        };
        let key = key(object);
        let _flight = match self.seen(key, None).await {
            Ok(Node::Index(plain)) => return Ok(plain),
            other => other,
        };
        let on_ssd = Some(OnSsd::new(cache, &key)).filter(OnSsd::is_there);
        if let Some(plain) = Box::pin(self.read_ssd(on_ssd, object.plain, |plain| {
            Ok(Bytes::copy_from_slice(plain))
        }))
        .await
        {
            return Ok(plain);
        }
        let plain = Bytes::from(fetch().await?);
        reader.bucket.keep_index(object, || plain.to_vec());
        // Forks that open together need it before the SSD has it.
        self.keep(key, Node::Index(plain.clone()), plain.len());
        Ok(plain)
    }
}

impl<W: World> Bucket<W> {
    pub(crate) fn keep_index(&self, object: &ObjectRef, plain: impl FnOnce() -> Vec<u8>) {
        if let Some(cache) = &self.cache {
            ssd::keep(self, Some(cache), &key(object), plain());
        }
    }
}

/// No directory has an empty page range, so the keys differ.
fn key(object: &ObjectRef) -> Key {
    (
        Id(object.id),
        INDEX_FRAME,
        Some((short(&object.hash), 0, 0, object.plain, 0)),
    )
}
